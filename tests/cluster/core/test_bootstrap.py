"""`start --bootstrap-expect N` with real servers (cases B)."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.harness import equals
from tests.support.cluster import Cluster
from tests.support.command import PROGRAM
from tests.support.releases import PREVIOUS, VERSIONS, level_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


@pytest.mark.slow
def test_three_equal_servers_are_one_cluster(cluster: Cluster) -> None:
    """B1, B2, B7: nothing with two; three voters with the third, one leader; a fourth joins and moves no term."""
    first, second, third = equals(cluster, 3)
    first.start()
    second.start()
    first.wait_log("asking")
    waiting = wait_until("the first answers", first.status)
    assert (waiting["cluster_id"], waiting["leader"]) == ("", "")
    put = first.refuses(4, "kv", "put", "k", "v", "--timeout", "1")
    assert f"has not started a cluster yet (127.0.0.1:{second.port}: " in put.error
    assert f"127.0.0.1:{third.port}: no answer yet" in put.error

    third.start()
    cluster.agree()
    second.put("k", "v")
    terms = {server.status()["term"] for server in cluster.servers}
    peers = first.ask("raft.peers")
    assert [peer["voter"] for peer in peers] == [True] * 3
    assert sum("starting cluster" in server.log_text() for server in cluster.servers) >= 1

    fourth = cluster.add()
    fourth.options = third.options
    fourth.start()
    cluster.agree()
    assert {server.status()["term"] for server in cluster.servers} == terms
    assert "starting cluster" not in fourth.log_text()

    for server in cluster.servers[:3]:
        server.kill()
    for server in cluster.servers[:3]:
        server.program = PROGRAM
        server.start()
    cluster.agree()
    assert third.get("k") == b"v"


def test_servers_that_expect_different_numbers_found_nothing(cluster: Cluster) -> None:
    """B3: neither founds, and both say why."""
    one, other, third = equals(cluster, 3)
    other.options = (*other.options[:-1], "2")
    for server in (one, other, third):
        server.start()

    one.wait_log("expects 2 servers but this server expects 3")
    third.wait_log("expects 2 servers but this server expects 3")
    other.wait_log("expects 3 servers but this server expects 2")
    assert {server.status()["cluster_id"] for server in cluster.servers} == {""}


@pytest.mark.slow
@pytest.mark.parametrize("old", [1, 2])
def test_servers_of_two_releases_found_one_cluster(cluster: Cluster, previous: tuple[str, str], old: int) -> None:
    """With a list of exactly the founders, both releases plan the same cluster."""
    servers = equals(cluster, 3)
    for server in servers[:old]:
        server.program = previous
    for server in servers:
        server.start()

    cluster.agree()
    assert servers[0].status()["version"] == VERSIONS[Path(previous[1]).parent.name]
    assert [peer["voter"] for peer in servers[2].ask("raft.peers")] == [True] * 3


@pytest.mark.slow
def test_founders_of_two_releases_with_a_backup_target_found_one_cluster(cluster, previous, tmp_path):
    """It stays at the level that all know, and each of them serves."""
    servers, target = equals(cluster, 3), tmp_path / "backups"
    target.mkdir()
    servers[0].program = previous
    for server in servers:
        server.options = [*server.options, "--backup-to", str(target)]
        server.start()

    cluster.agree()
    assert servers[1].cli("kv", "put", "k", "v").code == 0
    level = level_of(PREVIOUS)
    for server in servers:
        server.wait_status("the level rises", lambda status: status["level"] >= level)
    assert [(server.get("k") is not None, server.status()["level"]) for server in servers] == [(True, level)] * 3
