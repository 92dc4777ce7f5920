"""Founders with empty disks join a cluster that lives on, and two clusters that meet all the same say so."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from attrs import evolve
from msgspec.structs import replace

from actors.gossip.config import LAN, LOCAL, WAN, GossipConfig
from actors.gossip.context import Source
from actors.gossip.messages import FoundCluster, Join
from actors.gossip.second_cluster import ADDRESSES_MAX
from tests.unit.actors.gossip.simnet import Host, Net

NAMED = ["a:7946", "b:7946", "c:7946"]


class NamingNet(Net):
    """A network with host names."""

    def __init__(self, seed: int, config: GossipConfig = LOCAL) -> None:
        super().__init__(seed, config)
        self.names: dict[str, str] = {}

    def send(self, sender: Host, address: str, message: object) -> None:
        super().send(sender, self.names.get(address, address), message)

    def point(self, hosts: str) -> list[str]:
        """Let three names stand for these hosts."""
        self.names = {f"app-{number}:7946": f"{host}:7946" for number, host in enumerate(hosts)}
        return list(self.names)


def founders(net: Net, names: str = "abc", peers: Iterable[str] = NAMED) -> list[Host]:
    """Servers with empty disks and new ids."""
    return [net.add(name, peers=peers, expect=3, member_id=f"{name}-{net.now}") for name in names]


def five(net: Net, named: list[str] = NAMED, *, has_other_settings: bool = False) -> tuple[list[Host], list[Host]]:
    """A cluster of three named servers, and two more."""
    first = founders(net, "abc", named)
    assert net.until(lambda: net.agree(first), 60)
    others = [net.add(name, peers=named[:1]) for name in "de"] if has_other_settings else founders(net, "de", named)
    assert net.until(lambda: net.agree(first + others), 60)
    net.run(net.config.probe_interval_s)
    return first, others


def remove(net: Net, hosts: list[Host], how: str = "leave") -> None:
    """End these servers: by `leave`, `kill` or `vanish`."""
    for host in hosts:
        if how == "leave":
            host.call(host.core.leave, "left")
            net.run(1)
        net.vanish(host) if how == "vanish" else net.kill(host)


def clusters(hosts: list[Host]) -> set[str]:
    """The ids of their clusters, "" for none."""
    return {host.disk.cluster_id for host in hosts}


def assert_joined(net: Net, empty: list[Host], living: list[Host]) -> None:
    """The empty servers end up in the cluster of the living, and none has founded anything."""
    assert net.until(lambda: "" not in clusters(empty), 120)
    assert clusters(empty) == clusters(living)
    assert not any(isinstance(effect, FoundCluster) for host in empty for _, effect in host.effects)


def reports(net: Net, host: Host) -> list[str]:
    """What a server says of other clusters."""
    return host.core.report.other_clusters(net.now)


@pytest.mark.slow_after(4)
@pytest.mark.parametrize("config", [LOCAL, LAN, WAN], ids=["local", "lan", "wan"])
@pytest.mark.parametrize("how", ["leave", "kill", "vanish"])
@pytest.mark.parametrize("away_s", [0, 100])
def test_wiped_founders_join_the_cluster_that_lives_on(config: GossipConfig, how: str, away_s: int) -> None:
    """They start at the same moment, so they find each other before any call arrives."""
    net = Net(away_s, config)
    named, others = five(net)
    remove(net, named, how)
    net.run(away_s)

    assert_joined(net, founders(net), others)


@pytest.mark.parametrize("has_key", [True, False])
def test_a_restarted_member_with_other_settings_calls_too(has_key: bool) -> None:
    """It learns the addresses again from the first member that it meets, and is then the only one left."""
    net = Net(1)
    net.has_key = has_key
    named, (last, other) = five(net, has_other_settings=True)
    remove(net, named)
    last.peers = (other.address,)
    last.start()
    net.run(5)
    remove(net, [other])

    assert_joined(net, founders(net), [last])


def test_a_lone_restarted_member_calls_by_its_own_settings() -> None:
    """Members that have left are not on its disk, and nobody can tell it of them."""
    net = Net(2)
    named, (last, other) = five(net)
    remove(net, [*named, other])
    last.start()
    net.run(30)

    assert_joined(net, founders(net), [last])


def test_founders_are_called_at_names_that_resolve_anew() -> None:
    """The new servers have addresses that no member has ever seen."""
    net = NamingNet(3)
    named, others = five(net, net.point("abc"))
    remove(net, named)
    net.run(30)

    assert_joined(net, founders(net, "xyz", net.point("xyz")), others)


def test_a_call_to_one_founder_holds_all_back_even_if_the_caller_is_gone() -> None:
    """The cluster's data exists somewhere, so they wait for its return."""
    net = Net(4)
    named, others = five(net)
    remove(net, named)
    (first,) = founders(net, "a")
    net.until(lambda: "has invited this server" in first.notes(), 10)
    remove(net, others, "kill")
    empty = [first, *founders(net, "bc")]
    net.run(60)

    assert clusters(empty) == {""}
    assert f"is joining its cluster {others[0].disk.cluster_id}" in first.core.report.status(net.now)["mustering"][0]
    others[0].start()
    others[1].start()
    assert_joined(net, empty, others)


@pytest.mark.slow_after(4)
@pytest.mark.parametrize("seed", range(20))
def test_founders_that_are_restarted_while_they_found_make_one_cluster(seed: int) -> None:
    """One has founded, and calls those that have forgotten that they were ready."""
    net = Net(seed, loss=0.1)
    hosts = founders(net)
    assert net.until(lambda: clusters(hosts) != {""}, 60)
    for host in net.rng.sample(hosts, 2):
        net.kill(host)
        host.start()

    assert net.until(lambda: net.agree(hosts), 60)
    assert len(clusters(hosts)) == 1
    assert not any(reports(net, host) for host in hosts)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("seed", range(10))
def test_a_peer_with_a_recovered_cluster_comes_before_an_old_server_that_calls(seed: int) -> None:
    """The old server and the recovered one report each other."""
    net = Net(seed)
    named, (old, other) = five(net)
    remove(net, [*named, other], "kill")
    recovered = net.add("a", cluster_id="recovered", member_id=named[0].id)
    net.run(net.rng.uniform(5, 6))

    assert_joined(net, founders(net, "bc"), [recovered])
    assert "cluster recovered" in reports(net, old)[0]
    assert old.disk.cluster_id in reports(net, recovered)[0]


def test_an_old_server_that_restarts_beside_a_recovered_one_is_reported() -> None:
    """Neither has peers.  The old one looks for the very server that answers."""
    net = Net(12)
    old, other = net.cluster(2)
    net.kill(other)
    net.took(lambda: net.see([old], other, "failed"), 30)
    old.start()
    recovered = net.add(other.name, cluster_id="recovered")

    assert net.until(lambda: bool(reports(net, old) and reports(net, recovered)), 30)


def test_a_server_that_only_joins_follows_no_caller() -> None:
    """Its peer may be a recovered server that has not been started yet."""
    net = Net(5)
    named, _ = five(net)
    remove(net, named, "kill")
    joiner = net.add("b", peers=["z:7946"], member_id="new")
    net.run(30)

    assert clusters([joiner]) == {""}


def test_without_keys_a_cluster_that_reuses_one_port_stays_apart() -> None:
    """The first cluster still looks for its dead member there."""
    net = Net(6)
    net.has_key = False
    named, _ = five(net)
    remove(net, named[:1], "kill")
    unrelated = founders(net, "axy", ["a:7946", "x:7946", "y:7946"])

    assert net.until(lambda: net.agree(unrelated), 30)
    assert clusters(unrelated).isdisjoint(clusters(named))


def test_a_cluster_at_one_address_of_anothers_list_is_not_joined_or_reported():
    """They have one key.  A member that has restarted knows the dead one only from its disk."""
    net = Net(6)
    named, _ = five(net)
    remove(net, named[:1], "kill")
    net.run(5)
    named[1].start()
    unrelated = founders(net, "axy", ["a:7946", "x:7946", "y:7946"])
    net.run(15)

    assert net.agree(unrelated)
    assert not any(reports(net, host) for host in net.up())


def test_a_cluster_of_another_app_holds_no_founder_back() -> None:
    """It would never let them in."""
    net = Net(7)
    named, _ = five(net)
    remove(net, named)
    empty = founders(net)
    for host in empty:
        host.app = "other"
        host.start()

    assert net.until(lambda: net.agree(empty), 30)


@pytest.mark.slow
@pytest.mark.parametrize("are_names", [False, True])
def test_two_clusters_that_meet_report_each_other_until_one_is_gone(are_names: bool) -> None:
    """Founders were cut off from all living members, or got the names of members that still live."""
    net = NamingNet(8)
    named, others = five(net, net.point("abc") if are_names else NAMED)
    if are_names:
        net.run(1)
        second = founders(net, "xyz", net.point("xyz"))
    else:
        remove(net, named)
        second = founders(net)
        net.split(second, others)
    assert net.until(lambda: net.agree(second), 30)
    net.heal()
    net.run(60)

    for host, other in ((others[0], second[0]), (second[0], others[0])):
        (line,) = reports(net, host)
        assert f"belongs to cluster {other.disk.cluster_id}" in line
        assert host.notes().count("two clusters have met") == 1
    remove(net, second, "kill")
    assert net.until(lambda: not reports(net, others[0]), 60)


def test_a_whole_cluster_calls_nobody() -> None:
    """Calls cost nothing while members live at all the addresses."""
    net = Net(9)
    five(net)
    before = net.sent["gossip.join"]
    net.run(60)

    assert net.sent["gossip.join"] == before


def test_an_address_that_is_in_no_settings_any_more_is_forgotten() -> None:
    """Members that keep telling each other of it do not keep it alive."""
    net = Net(10, evolve(LOCAL, failed_reap_s=30.0))
    named, others = five(net, has_other_settings=True)
    remove(net, named)
    for step in range(8):
        others[step % 2].peers = (others[1 - step % 2].address,)
        others[step % 2].start()
        net.run(5)
    before = net.sent["gossip.join"]
    net.run(20)

    assert net.sent["gossip.join"] == before


def test_unsound_and_countless_addresses_are_not_kept() -> None:
    """A server passes on a bounded number of printable addresses."""
    net = Net(11)
    host, other = net.cluster(2)
    join = Join(1, "c0", other.core.own)
    unsound = {"": 0, "x" * 5_000: 0, "a\nb:1": 0, "past:1": 2**62, "future:1": -1}
    for addresses in (unsound, *({f"{batch}-{number}:1": 0 for number in range(500)} for batch in "pq")):
        host.call(host.core.handle, Source(other.id, other.address), replace(join, founders=addresses))
        told = [getattr(effect, "message", None) for _, effect in host.effects]
        known = [message.founders for message in told if hasattr(message, "founders")][-1]

        assert len(known) == (0 if addresses is unsound else ADDRESSES_MAX)
