"""A fault that passes by itself leaves the cluster as it was, whatever the servers have done in the meantime."""

import asyncio

import pytest

from tests.simulation.life.bucket import Fate
from tests.simulation.life.service import is_ready, until
from tests.simulation.life.story import Story

pytestmark = pytest.mark.slow

FAULT_S = 40.0
"""Longer than the ownership lease and the --dead-server-timeout of these tests."""


async def reboot(hosts):
    for host in hosts:
        host.switch_off()
    await asyncio.sleep(FAULT_S)
    for host in hosts:
        host.start()


async def pause(hosts):
    for host in hosts:
        host.process.loop.pause()
    await asyncio.sleep(FAULT_S)
    for host in hosts:
        host.process.resume()


async def cut_off(hosts):
    for host in hosts:
        host.island, host.reaches_bucket = 1, False
    await asyncio.sleep(FAULT_S)
    for host in hosts:
        host.island, host.reaches_bucket = 0, True


async def found(world, size, **settings):
    """The hosts of a new cluster, with the leader's first."""
    await world.found(size, dead_server_timeout=5, **settings)
    await asyncio.sleep(3)
    await world.write("before")
    return [one.host for one in sorted(world.servers, key=lambda one: one is not world.leader)]


def identities(hosts):
    return [(host.process.node.identity.cluster_id, host.process.node.identity.id) for host in hosts]


async def assert_whole(world, hosts):
    world.servers = [host.process for host in hosts]

    def all_vote():
        return world.leader and sum(one.voter for one in world.leader.raft.state.configuration.servers) == len(hosts)

    assert await until(all_vote, 60)
    await world.write("after")
    async with asyncio.timeout(60):
        while not (await world.is_shipped_after(1) and all([await is_ready(host) for host in hosts])):
            pass


@pytest.mark.parametrize("fault", [reboot, pause, cut_off])
def test_servers_that_were_removed_as_dead_get_their_votes_back(fault):
    world = Story()

    async def run():
        hosts = await found(world, 5)
        before = identities(hosts)
        await fault(hosts[:2])
        assert len(hosts[-1].process.raft.state.configuration.servers) == 3
        await assert_whole(world, hosts)
        assert identities(hosts) == before

    world.run(run)


@pytest.mark.parametrize("count", [2, 3], ids=["a majority", "all"])
@pytest.mark.parametrize("fault", [reboot, pause, cut_off])
def test_a_cluster_returns_while_dns_and_the_bucket_are_still_away(fault, count):
    world = Story()

    async def run():
        hosts = await found(world, 3, leave_on_stop=True, erase_on_stop=True)
        before = identities(hosts)
        world.dns_hangs, world.bucket.outage = True, Fate.LOST
        await fault(hosts[:count])
        world.servers = [host.process for host in hosts]
        await world.write("during the outage")
        world.dns_hangs, world.bucket.outage = False, None
        await assert_whole(world, hosts)
        assert identities(hosts) == before

    world.run(run)


@pytest.mark.parametrize("fault", [reboot, pause, cut_off])
def test_empty_servers_that_arrive_while_the_majority_is_away_join_it_later(fault):
    world = Story()

    async def run():
        hosts = await found(world, 3)
        before = identities(hosts)
        away = asyncio.create_task(fault(hosts[:2]))
        await asyncio.sleep(1)
        empty = [world.add_host(hosts[0].service, bootstrap_expect=3).start().host for _ in range(2)]
        await away
        await assert_whole(world, hosts + empty)
        assert identities(hosts) == before

    world.run(run)
