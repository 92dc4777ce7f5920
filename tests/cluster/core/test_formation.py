"""A cluster forms itself: alone, three together, and again after every process was gone."""

from __future__ import annotations

import pytest

from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


def test_one_server_is_a_cluster(cluster: Cluster) -> None:
    """`start` with no peer and an empty directory founds a cluster of one that serves; the banner says where it is."""
    server = cluster.add()
    server.start()
    cluster.agree()

    assert server.cli("kv", "put", "greeting", "hello").code == 0
    assert server.cli("kv", "get", "greeting").out == "hello"
    banner = server.log_text()
    assert server.address in banner
    assert server.http in banner
    assert str(server.data_dir) in banner
    assert server.stop() == 0


@pytest.mark.slow
def test_three_servers_agree(cluster: Cluster) -> None:
    """Each of three lists three alive members and three voters; on a quiet machine 2 s after the last start."""
    first, second, third = cluster.add(), cluster.add(), cluster.add()
    first.start()
    cluster.agree([first])
    second.start()
    cluster.agree([first, second])
    third.start()
    print(f"three servers agree {cluster.agree():.2f} s after the last start")

    for server in cluster.servers:
        members = server.cli("members", "--format", "json").json
        peers = server.cli("raft", "peers", "--format", "json").json
        assert sorted((row["name"], row["status"]) for row in members) == [(f"s{i}", "alive") for i in range(3)]
        assert [row["voter"] for row in peers] == [True] * 3
        assert sorted(row["role"] for row in peers) == ["follower", "follower", "leader"]


@pytest.mark.long
def test_a_server_waits_for_its_peer(cluster: Cluster) -> None:
    """A joiner whose peer is not there founds no second cluster: it says whom it tries, and joins when it comes."""
    founder, joiner = cluster.add(), cluster.add()
    joiner.start()
    joiner.wait_log(f"cannot reach {founder.address}")
    said = wait_until("the joiner answers", joiner.status)
    assert said["leader"] in (None, "")
    assert joiner.cli("health").code == 5
    assert f"{founder.address} (" in joiner.cli("status").out
    assert "connection refused" in joiner.cli("info", "--format", "json").json["seeking"][founder.address]
    put = joiner.refuses(4, "kv", "put", "k", "v", "--timeout", "1")
    assert f"has not joined a cluster yet ({founder.address}: connection refused)" in put.error

    founder.start()
    cluster.agree()
    assert joiner.status()["cluster_id"] == founder.status()["cluster_id"]


def test_a_joined_server_comes_by_command(cluster: Cluster) -> None:
    """`join` has a running server join another's cluster; a server with a cluster of its own is refused."""
    member, loner = cluster.add(), cluster.add()
    loner.options = ()
    member.start()
    loner.start()
    cluster.agree([member])
    cluster.agree([loner])

    outcome = loner.cli("join", member.address)

    assert outcome.code == 1
    assert "two clusters never merge" in outcome.out + outcome.err
    for server in (member, loner):
        server.wait_log("two clusters never merge")
        assert [row["name"] for row in server.ask("members")] == [server.name]
    assert member.status()["cluster_id"] != loner.status()["cluster_id"]
    unreachable = loner.cli("join", f"127.0.0.1:{cluster.port(9)}")
    assert unreachable.code == 1
    assert unreachable.error


@pytest.mark.slow
def test_the_same_lines_start_it_all_again(cluster: Cluster) -> None:
    """A server stopped, killed, and all of them killed: the same command lines bring everything back.

    F16, F17: who is back before anybody has taken its vote costs no change of the configuration.
    """
    cluster.form(3)
    changed_at = cluster.servers[0].status()["configuration_index"]
    cluster.servers[1].put("before", "kept")
    stopped, killed, _ = cluster.servers
    assert stopped.stop() == 0
    cluster.leader()
    stopped.start()
    cluster.agree()
    killed.kill()
    cluster.leader()
    killed.start()
    cluster.agree()
    cluster_id = killed.status()["cluster_id"]

    for server in cluster.servers:
        server.kill()
    for server in cluster.servers:
        server.start()
    cluster.agree()

    for server in cluster.servers:
        assert server.get("before") == b"kept"
        assert server.status()["cluster_id"] == cluster_id
        assert server.status()["configuration_index"] == changed_at
    cluster.servers[2].put("after", "works")
    assert set(cluster.same_state()) == {"before", "after"}
