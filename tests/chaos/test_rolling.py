"""A running cluster of the previous release is replaced server by server, and nobody who uses it notices.

Writers, watchers and holders of locks go on all the while, and checkers hold every answer against what was promised
(tests/histories).  In the end each server has applied the same log, one with the old release and the others with the
new one.  What they hold must be the same then: not only the keys, but all that decides about commands to come.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from actors.raft.core.configuration import Configuration
from storage.disk.raft_db import FILE_NAME, RaftDb
from storage.kv.snapshot import read_snapshot
from storage.levels import LEVEL
from storage.sessions import read_sessions
from tests.chaos.audience import Audience
from tests.chaos.fight import Fight
from tests.chaos.judged import judged
from tests.histories.watch_history import WRITE
from tests.support.cluster import Cluster
from tests.support.command import PROGRAM, environment
from tests.support.server import Server
from tests.support.waiting import wait_until

pytestmark = pytest.mark.chaos

WRITES = 20
"""At least so many are acknowledged between two steps."""

Program = tuple[str, str]


class Rolling:
    """A cluster in use whose servers are replaced one by one; `more` waits for so many more writes."""

    def __init__(self, cluster: Cluster, more: Callable[[int], None]) -> None:
        self._cluster = cluster
        self._more = more

    def replace(self, server: Server, program: Program) -> None:
        """Stop a server in order and start it with another release."""
        assert server.stop() == 0
        server.program = program
        server.start()
        self._settled()

    def lead(self, server: Server) -> None:
        """Make this server the leader."""

        def leads() -> bool:
            if server.status()["role"] != "leader":
                server.cli("raft", "transfer", server.name)
            return self._cluster.leader() is server

        wait_until(f"{server} leads", leads)
        self._more(WRITES)

    def join(self, program: Program) -> Server:
        """One more server, of this release."""
        server = self._cluster.add(index=len(list(self._cluster.folder.glob("*.log"))))
        server.program = program
        server.start()
        self._settled()
        return server

    def leave(self, server: Server) -> None:
        """A server leaves for good."""
        assert server.cli("leave").code == 0
        assert server.wait_exit() == 0
        self._cluster.servers.remove(server)
        self._settled()

    def _settled(self) -> None:
        self._cluster.agree()
        self._more(WRITES)


def start(cluster: Cluster, old: Program) -> None:
    """Three servers of the release before."""
    for _ in range(3):
        server = cluster.add()
        server.program = old
        server.start()
    cluster.agree()


@contextmanager
def holding(server: Server, old: Program) -> Iterator[tuple[str, str, int]]:
    """Somebody holds a lock all the while, by the command line of an earlier release; gives key, value and token."""
    says = "echo $QUORATE_LOCK_KEY $QUORATE_LOCK_TOKEN; cat"
    command = [*old, "lock", "rolling", "--ttl", "12", "--address", server.address, "--", "sh", "-c", says]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment()) as holder:
        assert holder.stdout is not None
        key, token = holder.stdout.readline().decode().split()
        yield key, (server.get(key) or b"").decode(), int(token)
        holder.communicate()
        assert holder.returncode == 0, "the lock was lost"


def same_content(cluster: Cluster) -> None:
    """Stop all servers, and compare what each has made of the log, by a snapshot of the same index."""
    cluster.same_state()

    def snapshots() -> bool:
        for server in cluster.running:
            server.ask("raft.snapshot")
        return len({server.status()["snapshot_index"] for server in cluster.running}) == 1

    wait_until("all have a snapshot of the same index", snapshots)
    servers = cluster.running
    for server in servers:
        server.kill()
    first, *rest = map(content, servers)
    for other in rest:
        assert other == first


def content(server: Server) -> dict[str, Any]:
    """What the state machine of a stopped server held when it made its snapshot."""
    file = RaftDb(server.data_dir / FILE_NAME)
    try:
        snapshot = file.load().snapshot
        assert snapshot is not None
        chunks = [file.chunk(snapshot.index, number) or b"" for number in range(snapshot.staged)]
    finally:
        file.close()
    last_number, time_ms, sessions, rest = read_sessions(chunks, list)
    # How far a server remembers past changes is its own affair.
    keys = read_snapshot(rest)
    return {
        "configuration": Configuration.decode(snapshot.configuration),
        "sessions": (last_number, time_ms, sessions),
        "store": (keys.revision, keys.compacted, list(keys.stored_values.freeze())),
        "leases": (keys.time_ms, keys.leases.last_id, keys.leases.rows()),
    }


def equal_without_alarm(cluster: Cluster) -> None:
    """At this release's level `verify` finds the replicas equal, and no server has said otherwise before."""
    for server in cluster.servers:
        server.wait_status("the level rises", lambda status: status["level"] == LEVEL)
    cluster.leader().check_replicas_agree()
    cluster.check_no_alarm()


@pytest.mark.slow
def test_a_cluster_is_replaced_server_by_server(cluster: Cluster, previous: Program, seed: int, tmp_path: Path) -> None:
    """An old server leads a new one, then the other way round; a lock is held from before to after."""
    start(cluster, previous)
    first, second, third = cluster.servers
    audience = Audience(cluster.servers, seed)
    with holding(first, previous) as (key, note, token), audience:
        with audience.recorder.operation("holder", "", WRITE, key, note) as operation:
            operation.result = token
        rolling = Rolling(cluster, audience.more)
        rolling.replace(third, PROGRAM)
        rolling.lead(third)
        rolling.replace(second, PROGRAM)
        history = audience.told()
    judged(history, tmp_path)
    same_content(cluster)
    first.program = PROGRAM
    for server in cluster.servers:
        server.start()
    cluster.agree()
    cluster.same_state()
    equal_without_alarm(cluster)


@pytest.mark.long
def test_a_rollback_and_servers_that_come_and_go(
    cluster: Cluster, previous: Program, seed: int, tmp_path: Path
) -> None:
    """One goes back to the release before, after it has led; either release takes in a server of the other."""
    start(cluster, previous)
    first, second, third = cluster.servers
    with Audience(cluster.servers, seed) as audience:
        rolling = Rolling(cluster, audience.more)
        rolling.replace(third, PROGRAM)
        rolling.lead(third)
        rolling.replace(third, previous)
        rolling.lead(first)
        rolling.join(PROGRAM)
        rolling.leave(third)
        rolling.replace(second, PROGRAM)
        rolling.lead(second)
        newcomer = rolling.join(previous)
        rolling.lead(newcomer)
        rolling.lead(second)
        history = audience.told()
    judged(history, tmp_path)
    same_content(cluster)


@pytest.mark.long
def test_a_fight_for_a_lock_goes_on(cluster: Cluster, previous: Program, tmp_path: Path) -> None:
    """Every hand-over of the lock holds, whichever release leads, and the lead goes back and forth."""
    start(cluster, previous)
    first, second, third = cluster.servers
    with Fight(cluster, tmp_path) as fight:
        rolling = Rolling(cluster, fight.bystander.more)
        for server in (third, second):
            rolling.replace(server, PROGRAM)
            rolling.lead(server)
            rolling.lead(first)
        rolling.lead(third)
        history = fight.told()
    judged(history, tmp_path)
    same_content(cluster)


@pytest.mark.long
def test_the_level_rises_under_writes(cluster: Cluster, previous: Program, seed: int, tmp_path: Path) -> None:
    """Each server goes on from an old snapshot of another age, with a lease and sessions in it."""
    start(cluster, previous)
    audience = Audience(cluster.servers, seed)
    with holding(cluster.servers[0], previous) as (key, note, token), audience:
        with audience.recorder.operation("holder", "", WRITE, key, note) as operation:
            operation.result = token
        rolling = Rolling(cluster, audience.more)
        for server in cluster.servers:
            server.ask("raft.snapshot")
            rolling.replace(server, PROGRAM)
        equal_without_alarm(cluster)
        history = audience.told()
    judged(history, tmp_path)
    same_content(cluster)
