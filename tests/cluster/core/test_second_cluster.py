"""The servers that `--peer` names lose their disks, while other members live on."""

from __future__ import annotations

import shutil
from urllib.request import urlopen

import pytest

from tests.support.cluster import Cluster
from tests.support.command import PROGRAM
from tests.support.server import Server
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def wipe_the_named(cluster: Cluster) -> tuple[list[Server], list[Server]]:
    """Five servers with one command line, of which the three that it names are stopped and emptied."""
    servers = [cluster.add() for _ in range(5)]
    named, others = servers[:3], servers[3:]
    peers = [word for server in named for word in ("--peer", server.address)]
    for server in servers:
        server.options = ("--bootstrap-expect", "3", "--leave-on-stop", *peers)
        server.start()
    cluster.agree()
    others[0].put("seat", "ann")
    for server in named:
        assert server.stop() == 0
        shutil.rmtree(server.data_dir)
        cluster.leader()
    return named, others


@pytest.mark.parametrize("are_others_older", [False, True])
def test_an_empty_founder_joins_the_members_that_call_it(
    cluster: Cluster, previous: tuple[str, str], are_others_older: bool
) -> None:
    """None of its peers has a cluster or even runs."""
    cluster.program = previous if are_others_older else PROGRAM
    named, others = wipe_the_named(cluster)

    for server in named:
        server.program = PROGRAM
        server.start()
        cluster.agree()

    assert {server.status()["cluster_id"] for server in named} == {others[0].status()["cluster_id"]}
    assert {server.get("seat") for server in named} == {b"ann"}
    wait_until("it is healthy", lambda: named[0].cli("health").code == 0)


def test_two_clusters_that_meet_say_so_until_the_wrong_one_is_emptied(cluster: Cluster) -> None:
    """The living members stood still while the founders listened. Probes pass: a restart would repair nothing."""
    named, others = wipe_the_named(cluster)
    for server in others:
        server.pause()
    for server in named:
        server.start()
    cluster.agree(named)
    for server in others:
        server.resume()
    cluster.agree(others)

    for server, other in ((named[0], others[0]), (others[0], named[0])):
        server.wait_log("two clusters have met")
        health = server.wait_report("[-]cluster: ")
        assert health.code == 5
        assert f"belongs to cluster {other.status()['cluster_id']}" in health.out
        # The pause counts against a server's event loop for a moment.
        wait_until("its probe passes", lambda server=server: server.cli("health", "--ready").code == 0)
        assert "[-]cluster: " in server.cli("health").out
        with urlopen(f"http://{server.http}/metrics") as page:
            assert b"\nquorate_gossip_other_clusters 1" in page.read()

    for server in named:
        server.kill()
        shutil.rmtree(server.data_dir)
    for server in named:
        server.start()
        cluster.agree()
    assert named[0].get("seat") == b"ann"
    wait_until("the report ends", lambda: not others[0].ask("health")["other_clusters"])
