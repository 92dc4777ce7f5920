"""A stall of half a minute, of one server and of all at once (Lifeguard: a slow member must not accuse the others)."""

from __future__ import annotations

from functools import partial

import pytest

from actors.gossip.config import LAN, LOCAL, GossipConfig
from actors.gossip.messages import Gossip
from tests.unit.actors.gossip.core_harness import SUSPECT, Lone, record, sent
from tests.unit.actors.gossip.simnet import Host, Net

STALL_S = 30.0
WHOLE_MAX_S = 10.0
SEEDS = range(4)


def blamed(hosts: list[Host]) -> set[str]:
    """Everybody who was ever shown as failed by any."""
    return {name for host in hosts for _, name, status in host.changes() if status == "failed"}


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("config", [LAN, LOCAL], ids=["lan", "local"])
@pytest.mark.parametrize("size", [3, 5, 9])
def test_one_server_stands_still(config: GossipConfig, size: int) -> None:
    """The others take it for failed, it takes nobody for failed, and soon after it goes on all are alive to all."""
    for seed in SEEDS:
        net = Net(seed, config)
        hosts = net.cluster(size)
        sleeper = net.rng.choice(hosts)
        sleeper.is_paused = True
        net.run(STALL_S)
        assert blamed(hosts) == {sleeper.name}, seed
        sleeper.resume()
        assert net.until(partial(net.agree, hosts), WHOLE_MAX_S), seed
        assert blamed(hosts) == {sleeper.name}, seed


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("config", [LAN, LOCAL], ids=["lan", "local"])
@pytest.mark.parametrize("size", [3, 5, 9])
def test_the_whole_machine_stands_still(config: GossipConfig, size: int) -> None:
    """All stop and go on one after the other: nobody is called failed by anybody."""
    for seed in SEEDS:
        net = Net(seed, config)
        hosts = net.cluster(size)
        for host in hosts:
            host.is_paused = True
        net.run(STALL_S)
        for host in hosts:
            host.resume()
            net.run(net.rng.uniform(0, 0.05))
        net.run(WHOLE_MAX_S)
        assert net.agree(hosts), seed
        assert not blamed(hosts), seed


@pytest.mark.parametrize("config", [LAN, LOCAL], ids=["lan", "local"])
def test_servers_take_different_times_for_a_long_entry(config: GossipConfig) -> None:
    """All stop at once. Two of them continue after 1 s, and the third after 3 s."""
    for seed in SEEDS:
        net = Net(seed, config)
        hosts = net.cluster(3)
        for host in hosts:
            host.is_paused = True
        for host, pause_s in zip(hosts, (1.0, 0.0, 2.0), strict=True):
            net.run(pause_s)
            host.resume()
        net.run(WHOLE_MAX_S)
        assert not blamed(hosts), seed


def test_no_time_runs_out_while_a_server_stands_still() -> None:
    """A suspect has as long to object as if nothing had been, and the next round of gossip keeps its distance."""
    lone = Lone("a", "b", "c")
    lone.hear(record("a", liveness=SUSPECT, accusers=("b",)))
    lone.wait(5)
    lone.now = lone.core.next_deadline() + STALL_S

    assert not sent(lone.do(lone.core.tick(lone.now)), Gossip)
    lone.wait(LAN.suspicion_s(4, 0) - 6)
    assert lone.status("a") == "suspect"
    lone.wait(2)
    assert lone.status("a") == "failed"
