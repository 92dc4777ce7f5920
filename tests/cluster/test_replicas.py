"""Real servers whose stores differ: `verify`, the quarantine, the evidence and the refill."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from storage.disk.data_check import check_files
from storage.disk.quarantine import begin_quarantine
from tests.cluster.test_divergence import get
from tests.support.bad_memory import BAD_MEMORY, FRAGILE
from tests.support.cluster import Cluster
from tests.support.server import Server
from tests.support.waiting import wait_until
from transport.client.errors import ClientError, Diverged

pytestmark = pytest.mark.cluster


def with_bad_memory(cluster: Cluster, count: int) -> Server:
    """Form a cluster whose founder stores a wrong value; returns that server."""
    cluster.may_differ = True
    for _ in range(count):
        cluster.add()
    bad = cluster.servers[0]
    bad.program = BAD_MEMORY
    for server in cluster.servers:
        server.start()
    for server in cluster.servers:
        server.wait_status("it is compared", lambda said: said["compared_index"] and not said["starting"])
    if count > 2:
        cluster.agree()
    bad.put("k", FRAGILE)
    return bad


def test_a_store_that_differs_is_kept_as_evidence_and_refilled(cluster: Cluster) -> None:
    """No operator does anything, and the server keeps its identity."""
    bad = with_bad_memory(cluster, 3)
    status = bad.wait_status("it is refilled", lambda said: bool(said["evidence"]) and not said["quarantine"])
    assert bad.get_stale("k").answer == FRAGILE
    (evidence,) = map(Path, status["evidence"])
    assert "differs from the majority's in the state" in (evidence / "quarantine").read_text()
    assert not check_files(evidence).findings
    assert not (bad.data_dir / "quarantine").exists()
    assert any(str(evidence) in line for line in bad.ask("health")["warnings"])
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


@pytest.mark.long
def test_a_quarantine_holds_until_a_leader_refills(cluster: Cluster) -> None:
    """Started alone, the server gives out nothing of its store."""
    other, third, marked = cluster.form(3).servers
    other.put("k", "v")
    cluster.same_state()
    for server in (marked, other, third):
        server.kill()
    begin_quarantine(marked.data_dir, "it differs")
    marked.start()
    marked.wait_status("it is in quarantine", lambda said: said["quarantine"] == "it differs")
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
    marked.wait_status("it is refilled", lambda said: not said["quarantine"])
    assert marked.get_stale("k").answer == b"v"
    assert f"{third.name} could not be compared" in marked.refuses(1, "verify").error
