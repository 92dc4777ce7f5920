"""With --auto-recover, a partition between the servers never gives two serving clusters."""

import asyncio
from functools import partial
from itertools import product

import pytest

from actors.config import OWNERSHIP_S
from tests.simulation.life.bucket import Fate
from tests.simulation.life.faults import _cut
from tests.simulation.life.service import cluster_of, is_ready, until
from tests.simulation.life.steps import cut_off, restart, serve, stop, writes
from tests.simulation.life.story import story

pytestmark = pytest.mark.slow

SETTINGS = {"auto_recover": True}
LONG_S = 40.0
"""More than three times as long as the ownership lease lasts in the simulator."""


def add(world, count):
    return [world.add_host("app0", bootstrap_expect=3, **SETTINGS).start().host for _ in range(count)]


async def hosts_of(world):
    """Found a cluster. Its leader's host comes first."""
    return [server.host for server in await serve(world, **SETTINGS)]


@pytest.mark.parametrize("twist", ["none", "the leader is the survivor", "a standby takes the vote", "and all restart"])
def test_the_old_side_stops_before_its_successor_begins(monkeypatch, twist):
    story(partial(partition, twist=twist))(monkeypatch)


async def partition(world, twist):
    hosts = await hosts_of(world)
    *old, survivor = reversed(hosts) if twist == "the leader is the survivor" else hosts
    if twist in ("a standby takes the vote", "and all restart"):
        old += add(world, 1)
        await asyncio.sleep(5)
    former = cluster_of(survivor)
    cut_off(old)
    for host in old:
        host.listed_until = world.now
    new = add(world, 2)

    await until(lambda: all(host.process and cluster_of(host) not in ("", former) for host in (survivor, *new)), 60)
    assert not await writes(old[0], within_s=1)
    assert await writes(survivor)
    if twist == "and all restart":
        await restart(old)
    await asyncio.sleep(LONG_S)
    assert not any([await writes(host) or await is_ready(host) for host in old])
    assert "reaches neither its backup target" in str([await host.process.ask("health") for host in old])


def test_a_short_dead_server_timeout_does_not_forget_a_server_that_is_cut_off(monkeypatch):
    monkeypatch.setitem(OWNERSHIP_S, "local", OWNERSHIP_S["lan"])  # so that gossip sees the failure before the pause
    story(partition_with_a_short_timeout)(monkeypatch)


async def partition_with_a_short_timeout(world):
    *old, survivor = [server.host for server in await serve(world, dead_server_timeout=1, **SETTINGS)]
    old.append(world.add_host("app0", bootstrap_expect=3, dead_server_timeout=1, **SETTINGS).start().host)
    await asyncio.sleep(5)
    former = cluster_of(survivor)
    cut_off(old)
    for host in old:
        host.listed_until = world.now
    new = add(world, 2)

    await until(lambda: all(host.process and cluster_of(host) not in ("", former) for host in (survivor, *new)), 60)
    assert await writes(survivor)
    assert not await writes(old[0], within_s=1)


@story
async def test_the_pause_ends_when_the_server_or_the_bucket_is_back(world):
    hosts = await hosts_of(world)
    for returns in ("the server", "the bucket"):
        world.bucket.outage, hosts[-1].island = Fate.REFUSED, 1
        await asyncio.sleep(LONG_S)
        assert not await writes(hosts[0])
        if returns == "the server":
            hosts[-1].island = hosts[0].island
        else:
            world.bucket.outage = None
        assert await writes(hosts[0])


@pytest.mark.parametrize(("is_removed", "prune"), [(True, False), (True, True), (False, False)])
def test_only_the_operators_word_ends_a_pause_for_a_dead_server(monkeypatch, is_removed, prune):
    async def tell(world):
        settings = SETTINGS | {"dead_server_timeout": 1}
        *hosts, dead = [server.host for server in await serve(world, **settings)]
        if is_removed:  # The leader removes a dead server only if three voters remain.
            hosts.append(world.add_host("app0", bootstrap_expect=3, **settings).start().host)
            await asyncio.sleep(5)
        world.bucket.outage = Fate.REFUSED
        dead.switch_off()
        await asyncio.sleep(LONG_S)
        assert (dead.name not in str(await hosts[0].process.ask("raft.peers"))) == is_removed
        assert not await writes(hosts[0])
        assert f"nor {dead.name}, so" in str(await hosts[0].process.ask("health"))

        assert await hosts[1].process.ask("force_leave", name=dead.name, prune=prune)
        assert all([await writes(host) for host in hosts])
        await restart(hosts)
        await asyncio.sleep(LONG_S)
        assert await writes(hosts[0])

    story(tell)(monkeypatch)


@story
async def test_a_server_that_leaves_during_a_pause_is_not_waited_for(world):
    hosts = await hosts_of(world)
    leaver = world.add_host("app0", bootstrap_expect=3, leave_on_stop=True, **SETTINGS).start()
    await asyncio.sleep(5)
    world.bucket.outage, hosts[-1].island = Fate.REFUSED, 1
    await asyncio.sleep(LONG_S)
    assert not await writes(hosts[0])
    await stop([leaver])
    hosts[-1].island = 0
    assert await writes(hosts[0])


@story
async def test_an_outage_of_the_bucket_pauses_nothing_beside_a_server_that_was_replaced(world):
    *others, dead = await hosts_of(world)
    dead.switch_off()
    hosts = [*others, *add(world, 1)]
    await asyncio.sleep(LONG_S)

    world.bucket.outage = Fate.LOST
    for _ in range(int(LONG_S)):
        assert await writes(hosts[1], within_s=1)
        await asyncio.sleep(1)
    for host in hosts:
        await restart([host])
        await asyncio.sleep(5)
    await restart(hosts)
    await asyncio.sleep(LONG_S)
    assert await writes(hosts[1])


@story
async def test_founders_wait_for_an_old_server_that_calls_more_often_than_the_lease_lasts(world):
    """It never runs long enough to write to the target, and only its disk has the last write."""
    old = await hosts_of(world)
    for host in old:
        host.reaches_bucket = False
    await world.write("unshipped")
    for host in old:
        host.switch_off()
        host.listed_until = world.now
    new = add(world, 3)
    with _cut([*product(new, old)]):  # The old servers end before anybody can join them.
        for _ in range(8):
            await asyncio.sleep(8)
            for host in old:
                host.start()
            await asyncio.sleep(0.5)
            for host in old:
                host.switch_off()

    assert not any([await is_ready(host) for host in new])
