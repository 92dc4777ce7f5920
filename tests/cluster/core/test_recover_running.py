"""`recover --address`: a survivor makes a new cluster without ending its process, unless it knows better."""

from __future__ import annotations

import asyncio
import gc
import re
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from quorate import ClientError, Node, NodeConfig, NotFound, hosted
from storage.disk.quarantine import QUARANTINE_FILE
from storage.disk.serf_db import SerfDb, SerfWrite
from storage.errors import WriteError
from storage.kv.messages.protocol import get, put
from storage.kv.state.keyspace import Keyspace
from tests.cluster.harness import lose, recover
from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.guests import APP, Guests
from tests.support.pages import commands
from tests.support.server import HOST, Server
from tests.support.terminal import Terminal
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def keyed(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster with a key, without servers yet."""
    assert run("keys", "generate", str(tmp_path / "key")).code == 0
    cluster = Cluster(tmp_path, key=tmp_path / "key")
    yield cluster
    cluster.close()


def is_leaderless(status: Mapping[str, Any]) -> bool:
    """A survivor that has led goes on leading for a moment, and would still add a server."""
    return not status["quorum"] and status["role"] != "leader"


def refusal(server: Server, words: str) -> None:
    """Wait until a server refuses its recovery for this reason.  It must not agree meanwhile."""

    def refuses() -> bool:
        outcome = server.cli("recover", "--yes")
        assert outcome.code != 0, outcome
        return words in outcome.err

    wait_until(f"{server} refuses, since {words}", refuses)


def wait_empty(server: Server) -> None:
    """Wait until a replacement has joined the old cluster, in which nobody can add it."""
    server.wait_status("it waits", lambda status: "has no data yet" in status["why_no_quorum"])


def test_a_running_survivor_is_recovered_and_its_replacements_join(keyed: Cluster, tmp_path: Path) -> None:
    """Every server says what is the matter.  It takes the role operate, is audited, and can be undone."""
    survivor, *replaced = keyed.form(3).servers
    survivor.put("seat", "ann")
    keyed.same_state()
    old = survivor.status()["cluster_id"]
    lose(*replaced)
    survivor.wait_status("it cannot give its data to a replacement", is_leaderless)
    for server in replaced:
        server.start()
    for server in replaced:
        wait_empty(server)
    pids = [server.pid for server in keyed.servers]
    empty, why = replaced[0], "s1 has no data yet, and is waiting for a leader"
    wait_until("it names the survivor", lambda: f"s0 at {survivor.address}" in empty.status()["why_no_quorum"])
    for waiting in empty.cli("status"), empty.cli("health"), empty.fails_with(why, "kv", "get", "seat"):
        assert why in waiting.out + waiting.err
        assert f"s0 at {survivor.address}" in waiting.out + waiting.err
    survivor.wait_status("it explains", lambda status: status["why_no_quorum"].count("replaced by a new server") == 2)
    survivor.wait_report("recover --address")
    assert "recover it with --address" in run("recover", "--data-dir", str(survivor.data_dir)).error
    refusal(replaced[0], f"recover --address {survivor.address}")
    for server, why in (replaced[0], "has no data yet"), (survivor, "s1 could not be read: another server"):
        compared = server.cli("replicas", "diff")
        assert (compared.code, why in compared.err) == (1, True), compared
        assert "no key differs" not in compared.out + compared.err
    for role in ("write", "operate"):
        run("keys", "generate", str(tmp_path / role), "--client-of", str(keyed.key), "--role", role)
    line = "recover", "--yes", "--address", survivor.address, "--key", str(tmp_path / "write")
    assert "may write, not operate" in run(*line).error

    done = recover(survivor.address, "--key", str(tmp_path / "operate"))

    assert done.code == 0, done
    assert "will join automatically: s1, s2" in done.out
    (copy,) = survivor.data_dir.glob("before-recovery-*")
    assert f"keeps its old data in {copy}" in done.out
    keyed.agree()
    assert [server.pid for server in keyed.servers] == pids
    assert [server.get("seat") for server in keyed.servers] == [b"ann"] * 3
    assert replaced[0].status()["cluster_id"] != old
    assert "action=recover.begin outcome=ok who=key:operate" in survivor.log_text()
    survivor.wait_log("action=recover outcome=ok")
    replaced[0].wait_log(r"action=recover\.follow outcome=ok")
    assert [server.ask("health")["other_clusters"] for server in keyed.servers] == [[]] * 3
    survivor.kill()
    replaced[0].put("seat", "bob")
    assert old in run("recover", "--undo", "--yes", "--data-dir", str(survivor.data_dir)).out


def test_a_living_majority_forbids_it(cluster: Cluster) -> None:
    """Also one that this server is cut off from, and one that only stands still."""
    server, *others = cluster.form(3).servers
    refusal(server, "its cluster has a quorum")
    cluster.isolate(server)
    refusal(server, "repair the network between them")
    for other in others:
        other.pause()
    refusal(server, "does not answer")
    assert not [*server.data_dir.glob("before-recovery-*")]


def test_only_the_best_of_two_survivors_is_recovered(cluster: Cluster) -> None:
    """Its last entry was never committed, and is kept.  The other survivor's data is left alone."""
    founder = cluster.add()
    founder.start()
    cluster.form(3)
    best, (behind, *lost) = cluster.leader(), cluster.followers()
    cluster.isolate(behind)
    best.put("acknowledged", "1")
    for server in lost:
        server.pause()
    with suppress(ClientError), best.client() as client:
        client.propose(put("stored", b"2"), timeout_s=3)
    best.wait_status("it has stored the entry", lambda said: said["durable_index"] > said["commit_index"])
    lose(*lost)
    refusal(behind, f"{best.name} has a more recent log")

    done = recover(best.address)

    assert (done.code, f"still run    {behind.name}" in done.out) == (0, True), done
    assert (best.get("acknowledged"), best.get("stored")) == (b"1", b"2")
    refusal(behind, f"{best.name} at {best.address} was chosen for the recovery instead")
    cluster.heal()
    told = behind.wait_status("it is told to join", lambda status: "join it with an empty" in status["why_no_quorum"])
    assert "recover --address" not in told["why_no_quorum"]
    assert behind.status()["cluster_id"] != best.status()["cluster_id"]


def test_a_recovery_that_fails_leaves_the_server_running(cluster: Cluster) -> None:
    """The refusal comes only after its actors have stopped."""
    survivor, lost = cluster.form(2).servers
    survivor.put("seat", "ann")
    cluster.same_state()
    lose(lost)
    old, mark = survivor.status()["cluster_id"], survivor.data_dir / QUARANTINE_FILE
    mark.write_text("it differed")

    assert "s0 was not recovered: the store in" in recover(survivor.address).error

    assert survivor.status()["cluster_id"] == old
    survivor.wait_log("action=recover outcome=refused")


def test_a_survivor_with_damaged_files_keeps_its_memory(cluster: Cluster, tmp_path: Path) -> None:
    """It would not start again, so it does not stop, and can still be backed up."""
    survivor, lost = cluster.form(2).servers
    survivor.put("seat", "a passenger")
    cluster.same_state()
    lose(lost)
    for path in survivor.data_dir.glob("raft.db*"):
        content = path.read_bytes()
        with path.open("r+b") as file:
            for found in re.finditer(b"a passenger", content):
                file.seek(found.start())
                file.write(b"A")

    assert "raft.db" in recover(survivor.address).error

    assert survivor.cli("backup", str(tmp_path / "backup"), "--consistency", "stale").code == 0
    assert survivor.get_stale("seat").answer == b"a passenger"


async def test_a_program_with_a_node_goes_on(cluster: Cluster) -> None:
    """It keeps its own state machine, its watch and its `wait`."""
    lost = cluster.add(*APP)
    lost.start()
    address = f"{HOST}:{cluster.port(1)}"
    config = NodeConfig(data_dir=cluster.folder / "node", name="node", bind=address, peers=(lost.address,))
    async with Node(config, Guests) as node, asyncio.timeout(3 * DEADLINE_S):
        await asyncio.to_thread(lost.wait_status, "both vote", lambda status: len(status["voters"]) == 2)
        assert await node.propose(b"ann") == b"1"

        async def leads_alone() -> None:
            async for status in node.watch_status():
                if status.has_quorum and len(status.members) == 1:
                    return
            raise AssertionError("the watch has ended")

        watching, ending = asyncio.create_task(leads_alone()), asyncio.create_task(node.wait())
        lose(lost)
        assert (await asyncio.to_thread(recover, address)).code == 0
        await watching
        assert await node.propose(b"bob") == b"2"
        assert not ending.done()
        node.request_stop()
        assert await ending == 0


async def test_a_node_frees_its_old_store_when_its_actors_start_again(cluster: Cluster) -> None:
    async with Node(NodeConfig(data_dir=cluster.folder / "node", bind=f"{HOST}:{cluster.port(0)}")) as node:
        await node.propose(put("seat", b"ann"))
        gc.unfreeze()  # The count would miss the stores of earlier tests if they were frozen.
        gc.collect()
        before = sum(type(one) is Keyspace for one in gc.get_objects())
        gc.freeze()  # as in a server's process
        try:
            await node._restart(lambda _path: None)
            await node.read(get("seat"))
            gc.collect()
            gc.unfreeze()
            assert sum(type(one) is Keyspace for one in gc.get_objects()) <= before
        finally:
            gc.freeze()  # as conftest.py left it


def test_hosted_programs_go_on_with_their_clients(cluster: Cluster) -> None:
    """On the survivor, and on an empty replacement.  A lease of before cannot be renewed."""
    lost = cluster.add()
    lost.start()
    first, second = (f"{HOST}:{cluster.port(index)}" for index in (1, 2))

    host = hosted(NodeConfig(cluster.folder / "a", name="a", bind=first, peers=(lost.address,)), timeout_s=60)
    spare = hosted(NodeConfig(cluster.folder / "b", name="b", bind=second, peers=(first,)), timeout_s=60)
    with host as client:
        wait_until("it votes", host.is_ready)
        client.kv.put("A7", "ann")
        lease = client.kv.grant(600)
        lose(lost)
        wait_until("it cannot give its data to a replacement", lambda: is_leaderless(client.status()))
        with spare as waiting:
            wait_until("it has joined", lambda: waiting.status()["cluster_id"])
            assert recover(first).code == 0

            wait_until("both are ready", lambda: host.is_ready() and spare.is_ready())
            client.kv.put("A8", "bob")
            waiting.kv.put("A9", "bob")
            assert [item.value for item in waiting.kv.list("A").items] == [b"ann", b"bob", b"bob"]
            with pytest.raises(NotFound, match="recovery"):
                client.kv.renew(lease)


async def test_a_node_survives_a_failed_write_and_stops_amid_a_recovery(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk fills between the two files, which are put back.  The next recovery is written whole before the stop."""
    lost = cluster.add()
    lost.start()
    address = f"{HOST}:{cluster.port(1)}"
    node = Node(NodeConfig(data_dir=cluster.folder / "node", name="node", bind=address, peers=(lost.address,)))
    write, is_full, is_writing, may_write = SerfDb.write, True, threading.Event(), threading.Event()

    def faulty(db: SerfDb, change: SerfWrite) -> None:
        if change.remove and is_full:
            raise WriteError("serf.db: the disk is full")
        if change.remove:
            is_writing.set()
            may_write.wait(DEADLINE_S)
        write(db, change)

    async with node, asyncio.timeout(3 * DEADLINE_S):
        await asyncio.to_thread(lost.wait_status, "both vote", lambda status: len(status["voters"]) == 2)
        await node.propose(put("seat", b"ann"))
        old = node.identity.cluster_id
        lose(lost)
        monkeypatch.setattr(SerfDb, "write", faulty)
        assert "the disk is full" in (await asyncio.to_thread(recover, address)).error
        assert (await node.status()).cluster_id == old

        is_full = False
        recovering = asyncio.create_task(asyncio.to_thread(recover, address))
        await asyncio.to_thread(is_writing.wait, DEADLINE_S)
        stopping = asyncio.create_task(node.stop())
        await asyncio.sleep(0)
        may_write.set()
        await stopping
        await node.start()
        assert (await recovering).code == 0
        assert b"ann" in await node.read(get("seat"))


def test_the_commands_of_the_pages_save_a_survivor(cluster: Cluster, tmp_path: Path) -> None:
    """The question is answered at a terminal."""
    survivor, lost = cluster.form(2).servers
    terminal = Terminal(tmp_path, cluster)
    survivor.put("seat", "ann")
    lose(lost)
    wait_until("it would recover", lambda: "--yes to confirm" in survivor.cli("recover").err)
    backup, recovery = commands("docs/operations/recovery.md", "Recover a running server")

    terminal.type(*commands("docs/operations/backups.md", "Back up without a quorum"), backup)
    terminal.type(recovery, answer="y")

    assert survivor.get("seat") == b"ann"
