"""Three servers delete a large tenant with indexes while another tenant makes calls.

QUORATE_TENANT_ROWS sets the size of the large tenant.
"""

from __future__ import annotations

import os
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from signal import SIGKILL
from threading import Event

import pytest

from quorate import Replicated, SyncClient, Table, command, delete_instance, list_instances, query
from tests.support.cluster import Cluster
from tests.support.fatal_steps import kill_at, killable
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S, wait_until

ROWS = int(os.environ.get("QUORATE_TENANT_ROWS", "20000"))
BATCH = 500
PATIENCE_S = DEADLINE_S + ROWS / 200
"""For all that takes longer with more rows."""

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(5 * PATIENCE_S)]


@dataclass
class User:
    email: str
    team: int
    token: str


class Site(Replicated, name="site"):
    users: Table[int, User] = Table(index=["email", "token", ("team", "email")])

    @command
    def put(self, users: dict[int, User]) -> None:
        self.users.update(users)

    @query
    def user(self, key: int) -> User:
        return self.users[key]

    @query
    def sizes(self) -> list[int]:
        indexes = ["email"], ["token"], ["team", "email"]
        return [len(self.users), *(self.users.by(*index).count() for index in indexes)]


def user(key: int) -> User:
    """The order of each index has nothing to do with that of the keys."""
    rng = random.Random(key)
    return User(f"{rng.getrandbits(48):x}@example.org", rng.randrange(5_000), f"{rng.getrandbits(128):x}")


def keep_calling(site: Site, written: list[int], is_over: Event) -> None:
    """Write users and read them back. A call that fails ends this with its exception."""
    while not is_over.wait(0.01):
        key = len(written)
        site.put({key: user(key)})
        written.append(key)
        assert site.user(key) == user(key)


def has_applied(server: Server, index: int) -> bool:
    status = server.look()
    return status is not None and status["applied_index"] >= index


@pytest.mark.parametrize("kills_leader", [False, True], ids=["calm", "killed"])
def test_deleting_a_tenant_causes_no_election_and_fails_no_call(cluster: Cluster, kills_leader: bool) -> None:
    """The other tenant's client has the default timeout. Only the killed leader may cause an election."""
    # A larger store is packed anyway.
    cluster.program = killable("tests.support.packing" if ROWS < 200_000 else "cli")
    cluster.form(3)
    written, is_over = list[int](), Event()
    with (
        SyncClient(*cluster.addresses, timeout_s=PATIENCE_S) as admin,
        SyncClient(*cluster.addresses) as client,
        ThreadPoolExecutor() as threads,
    ):
        large, other = Site.on(admin, "large"), Site.on(client, "other")
        for first in range(0, ROWS, BATCH):
            large.put({key: user(key) for key in range(first, min(first + BATCH, ROWS))})
        assert large.sizes() == [ROWS] * 4
        other.put({-1: user(-1)})
        assert other.sizes() == [1] * 4
        cluster.agree()
        leader = cluster.leader()
        term = leader.status()["term"]

        calls = threads.submit(keep_calling, other, written, is_over)
        try:
            wait_until("the calls have begun", lambda: written or calls.done())
            before = len(written)
            if kills_leader:
                kill_at(leader, "unfinished delete", keys_below=ROWS // 2)
            deletion = threads.submit(delete_instance, large)
            if kills_leader:
                assert leader.wait_exit(PATIENCE_S) == -SIGKILL
                assert max(logged for logged, _ in leader.leaders_logged()) == term
                leader = cluster.leader()
                term = leader.status()["term"]
            deletion.result()
            assert len(written) > before or calls.done(), "no call was answered during the deletion"
        finally:
            is_over.set()
        calls.result()
        assert {server.status()["term"] for server in cluster.running} == {term}

        assert list_instances(Site, admin) == ["other"]
        assert admin.kv.list("replicated/site/large/").items == []
        assert other.sizes() == [1 + len(written)] * 4
        assert all(other.user(key) == user(key) for key in [-1, *written])

    for server in cluster.servers:
        if not server.is_running:
            server.start()
    applied = leader.status()["applied_index"]
    for server in cluster.servers:
        wait_until(f"{server} has caught up", partial(has_applied, server, applied), PATIENCE_S)
    cluster.agree()
    leader.check_replicas_agree()
    cluster.check_no_alarm()
