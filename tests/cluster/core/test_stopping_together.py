"""Several real servers get SIGTERM together, with and without --leave-on-stop, and `health` says what is left."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.cluster import Cluster
from tests.support.server import Server, start_ready
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


def add(cluster: Cluster, count: int, *options: str) -> list[Server]:
    """More servers, which are ready."""
    servers = [cluster.add(*options) for _ in range(count)]
    start_ready(*servers)
    return servers


def stop(servers: list[Server], at_once: int = 5) -> None:
    """End them by SIGTERM."""
    with ThreadPoolExecutor(at_once) as pool:
        assert set(pool.map(Server.stop, servers)) == {0}


@pytest.mark.slow
def test_health_warns_of_no_tolerance_and_fails_no_probe(cluster: Cluster) -> None:
    """The warning names the voter that is down, and ends when the cluster is meant to be small."""
    first, second, third = add(cluster, 3, "--leave-on-stop")
    wait_until("there is no warning", lambda: not first.ask("health")["warnings"])
    third.kill()
    second.wait_member(third, "failed")

    health = wait_until("its probe passes", lambda: (said := second.cli("health", "--ready")).code == 0 and said)
    assert "[!]warning: the cluster would not survive the failure of one more voter: start or replace s2" in health.out

    start_ready(third)
    stop([first, second])
    third.wait_voters("s2")
    wait_until("the warning ends", lambda: third.ask("health")["warnings"] == [])


@pytest.mark.long
@pytest.mark.parametrize("at_once", [1, 2, 5])
@pytest.mark.parametrize("options", [(), ("--max-voters", "3"), ("--leave-on-stop",)], ids=" ".join)
def test_a_cluster_comes_back_after_all_have_stopped(cluster: Cluster, options: tuple[str, ...], at_once: int) -> None:
    """The server that stopped first, and knows least, starts first."""
    servers = add(cluster, 5, *options)
    assert servers[0].cli("kv", "put", "kept", "yes").code == 0
    stop(servers, at_once)
    start_ready(*servers)

    assert servers[0].cli("kv", "get", "kept").out.strip() == "yes"
    cluster.same_state()


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--max-voters", "3"), ("--leave-on-stop",)], ids=" ".join)
def test_three_new_servers_replace_all_old_ones_at_once(cluster: Cluster, options: tuple[str, ...]) -> None:
    """The old ones are a majority of the voters, and one of them leads."""
    old = add(cluster, 3, *options)
    assert old[0].cli("kv", "put", "kept", "yes").code == 0
    new = add(cluster, 3, *options)
    stop(old)

    assert new[0].cli("kv", "get", "kept").out.strip() == "yes"
    wait_until("only the new ones vote", lambda: sorted(new[0].status()["voters"]) == ["s3", "s4", "s5"])


@pytest.mark.long
def test_servers_come_and_leave_under_an_earlier_release(cluster: Cluster, previous: tuple[str, str]) -> None:
    """Two newcomers get votes, and the third is ready as a standby.  A leader of 0.2.0 knows no notice of a stop."""
    today, cluster.program = cluster.program, previous
    leader = cluster.form(3).leader()
    cluster.program = today
    stop(add(cluster, 3, "--leave-on-stop"))

    assert sorted(peer["name"] for peer in leader.ask("raft.peers")) == ["s0", "s1", "s2"]
