"""Keys with a deadline at real servers: they end by real time, also while nobody leads."""

from __future__ import annotations

import time

import pytest

from storage.kv.messages.commit_protocol import TimedCommit
from storage.kv.messages.protocol import encode
from tests.support.cluster import Cluster
from tests.support.server import Server
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


def expire(server: Server, expiries: dict[str, int]) -> float:
    """Write keys that expire; returns a time after the write."""
    with server.client() as client:
        client.propose(encode(TimedCommit(writes=dict.fromkeys(expiries, b"1"), expiries=expiries)))
    return time.time()


@pytest.mark.slow
def test_an_outage_counts_towards_a_deadline(cluster: Cluster) -> None:
    """The first read afterwards finds only the key that has time left. Keys go without a read too."""
    cluster.form(3)
    cluster.leader().wait_status("level 4", lambda status: status["level"] >= 4)
    written = expire(cluster.leader(), {"kept": 3_600_000} | {f"login/{number}": 1_000 for number in range(3_000)})
    for server in cluster.servers:
        server.kill()
    wait_until("the deadline", lambda: time.time() > written + 1)
    for server in cluster.servers:
        server.start()
    leader = cluster.leader()
    assert [server.get("login/999") for server in cluster.servers] == [None] * 3
    assert [*cluster.same_state()] == ["kept"]
    expire(leader, {"short": 100})
    for server in cluster.servers:
        server.wait_status("the keys to go", lambda status: status["store_keys"] == 1)
