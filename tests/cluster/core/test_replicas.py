"""Real servers whose stores differ: `verify`, the quarantine, the evidence, the resync, and an operator's decision."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import pytest

from storage.disk.data_check import check_files
from storage.disk.quarantine import begin_quarantine
from tests.cluster.harness import get
from tests.support.bad_memory import BAD_MEMORY, FRAGILE, with_bad_memory_of
from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.pages import commands
from tests.support.server import Server
from tests.support.waiting import wait_until
from transport.client.errors import ClientError, Diverged

pytestmark = pytest.mark.cluster


def with_bad_memory(
    cluster: Cluster,
    count: int,
    release: tuple[str, str] | None = None,
    *,
    options: tuple[str, ...] = (),
) -> Server:
    """Form a cluster, of this or an earlier release, whose founder stores a wrong value; returns that server."""
    cluster.may_differ = True
    for _ in range(count):
        server = cluster.add(*options)
        server.program = release or server.program
    bad = cluster.servers[0]
    bad.program = with_bad_memory_of(release) if release else BAD_MEMORY
    for server in cluster.servers:
        server.start()
    for server in cluster.servers:
        server.wait_status("it is compared", lambda said: said["compared_index"] and not said["starting"])
    if count > 2:
        cluster.agree()
    bad.put("k", FRAGILE)
    return bad


def add_from_snapshot(cluster: Cluster, source: Server, *options: str) -> Server:
    """Start a server that gets this one's copy."""
    for number in range(1100):  # more than the log keeps
        wait_until("a put is acknowledged", partial(source.put, "other", str(number)))
    wait_until("it leads", lambda: cluster.leader() is source or not source.cli("raft", "transfer", source.name))
    source.ask("raft.snapshot")
    heir = cluster.add(*options)
    heir.start()
    cluster.agree()
    return heir


@pytest.mark.slow
def test_a_store_that_differs_is_kept_as_evidence_and_resynced(cluster: Cluster) -> None:
    """No operator does anything, and the server keeps its identity."""
    bad = with_bad_memory(cluster, 3)
    status = bad.wait_status("it is resynced", lambda said: bool(said["evidence"]) and not said["quarantine"])
    assert bad.get_stale("k").answer == FRAGILE
    (evidence,) = map(Path, status["evidence"])
    assert "differs from the majority's in the state" in (evidence / "quarantine").read_text()
    assert not check_files(evidence).findings
    assert not (bad.data_dir / "quarantine").exists()
    bad.wait_health("it names the evidence", lambda health: any(str(evidence) in line for line in health["warnings"]))
    assert "quorate_replica_evidence 1" in get(bad, "/metrics")[1]
    wait_until("all agree", lambda: bad.cli("verify").code == 0)


@pytest.mark.long
def test_two_servers_that_differ_tell_and_serve_on(cluster: Cluster) -> None:
    """Neither is a majority. `health` fails, and no probe does."""
    bad = with_bad_memory(cluster, 2)
    verified = cluster.servers[1].refuses(5, "verify", "--format", "json")
    assert [row["result"] for row in json.loads(verified.out)["servers"]] == ["differs"] * 2
    for server in cluster.servers:
        assert "no majority agrees among s0, s1" in server.refuses(5, "health").out
        assert (server.cli("health", "--ready").code, get(server, "/health")[0]) == (0, 200)
    assert (bad.get_stale("k").answer, cluster.servers[1].get_stale("k").answer) == (b"broken", FRAGILE)


@pytest.mark.slow
def test_a_replacement_outvotes_nobody_and_an_operator_decides(cluster: Cluster, tmp_path: Path) -> None:
    """It came from the damaged leader's snapshot. The doubt is in backups, and outlasts a restart of all."""
    bad = with_bad_memory(cluster, 2)
    good = cluster.servers[1]
    heir = add_from_snapshot(cluster, bad)
    good.wait_status("the heir has a side", lambda said: said["sides"] == [["s0", "s2"], ["s1"]])
    for server in cluster.servers:
        server.stop()
    bad.program = good.program
    for server in cluster.servers:
        server.start()
    cluster.agree()
    heir.refuses(5, "verify")

    (key,) = json.loads(heir.refuses(5, "replicas", "diff", "--format", "json").out)["keys"]
    assert (key["key"], [row["value"] for row in key["servers"]]) == ("k", ["broken", "fragile", "broken"])
    assert heir.cli("replicas", "diff", "other").code == 0
    assert "only this server has its version of the store" in good.refuses(1, "leave").error
    assert "no server named s9" in good.refuses(1, "replicas", "keep", "s9").error
    made = heir.cli("backup", str(tmp_path / "backups"), "--keep", "1")
    (doubted,) = (tmp_path / "backups").glob("*-doubt.backup")
    assert "the backup is in doubt" in made.err

    assert commands("docs/operations/recovery.md", "Choose a store when replicas differ") == [
        "quorate replicas diff",
        "quorate replicas keep s1",
    ]
    assert "k    s1      1         fragile" in heir.refuses(5, "replicas", "diff").out
    assert "resyncing s0, s2" in heir.cli("replicas", "keep", "s1").out
    heir.wait_log("action=replicas.keep outcome=ok")
    wait_until("all agree", lambda: good.cli("verify").code == 0)
    assert [server.get_stale("k").answer for server in cluster.servers] == [FRAGILE] * 3
    assert [bool(server.status()["evidence"]) for server in cluster.servers] == [True, False, True]
    assert "no store was chosen" in good.refuses(1, "replicas", "keep", bad.name).error
    assert not good.cli("backup", str(tmp_path / "backups"), "--keep", "1").err
    assert "the backup is in doubt" in run("check", str(doubted)).err
    assert "the backup is in doubt" in good.cli("restore", str(doubted), "--replace").err


@pytest.mark.long
def test_the_good_store_can_be_kept_after_its_server_has_lost_its_vote(cluster: Cluster) -> None:
    """It was stopped, and a standby with the damaged store took over."""
    options = "--max-voters", "3"
    bad = with_bad_memory(cluster, 2, options=options)
    good = cluster.servers[1]
    add_from_snapshot(cluster, bad, *options)
    cluster.add(*options).start()
    bad.wait_status("all have a side", lambda said: said["sides"] == [["s0", "s2", "s3"], ["s1"]])
    good.stop()
    bad.wait_status("the standby votes", lambda said: sorted(said["voters"]) == ["s0", "s2", "s3"])
    good.start()
    bad.wait_status("its side has a vote", lambda said: good.name in said["voters"] and len(said["voters"]) == 3)
    wait_until("it is kept", lambda: "resyncing s0, s2, s3" in good.cli("replicas", "keep", good.name).out)
    wait_until("all agree", lambda: good.cli("verify").code == 0)
    assert [server.get_stale("k").answer for server in cluster.servers] == [FRAGILE] * 4


@pytest.mark.long
def test_a_dispute_outlasts_a_recovery_until_an_operator_decides(cluster: Cluster, tmp_path: Path) -> None:
    """The survivor has the damaged store. The plan says so, and so does a stale backup."""
    bad = with_bad_memory(cluster, 2)
    bad.wait_status("it knows of the dispute", lambda said: bool(said["sides"]))
    cluster.servers[1].kill()
    wait_until("it would recover", lambda: "--yes to confirm" in bad.cli("recover").err)
    warned = bad.cli("backup", str(tmp_path / "stale"), "--consistency", "stale").err
    assert ("the backup is stale" in warned, "the backup is in doubt" in warned) == (True, True)

    assert "in doubt     replicas differ" in bad.cli("recover", "--yes").out

    assert "the copy of s1 has left the cluster" in bad.refuses(5, "health").out
    bad.stop()
    assert "in doubt     replicas differ" in run("recover", "--yes", "--data-dir", str(bad.data_dir)).out
    bad.start()
    bad.wait_status("it leads", lambda said: said["quorum"] and said["caught_up"])
    assert "the backup is in doubt" in bad.cli("backup", str(tmp_path / "recovered")).err
    assert "the store of s0 is kept" in bad.cli("replicas", "keep", bad.name).out
    wait_until("the doubt has ended", lambda: not bad.status()["doubt"] and bad.cli("health").code == 0)


@pytest.mark.long
def test_a_quarantine_holds_until_a_leader_resyncs(cluster: Cluster) -> None:
    """Started alone, the server gives out nothing of its store."""
    other, third, marked = cluster.form(3).servers
    other.put("k", "v")
    cluster.same_state()
    for server in (marked, other, third):
        server.kill()
    begin_quarantine(marked.data_dir, "it differs")
    marked.start()
    marked.wait_status("it is in quarantine", lambda said: said["quarantine"] == "it differs")
    assert [peer["name"] for peer in marked.ask("raft.peers", {}) if peer["quarantined"]] == [marked.name]
    marked.wait_status("it replays nothing", lambda said: "in quarantine" in str(said["progress"]))
    with pytest.raises(Diverged, match="it differs"):
        marked.get_stale("k")
    wait_until("it serves HTTP", lambda: not marked.status()["starting"])
    for path in ("/v1/kv/k?consistency=stale", "/v1/watch?prefix=k&since=1", "/ready"):
        status, text = get(marked, path)
        assert (status, "it differs" in text) == (503, True)
    for operation, arguments in (("backup", {"view": 1}), ("raft.snapshot", {})):
        with pytest.raises(ClientError):
            marked.ask(operation, arguments)
    other.start()
    marked.wait_status("it is resynced", lambda said: not said["quarantine"])
    assert marked.get_stale("k").answer == b"v"
    assert f"{third.name} could not be compared" in marked.refuses(1, "verify").error
