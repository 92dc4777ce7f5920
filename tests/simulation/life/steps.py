"""Steps of the stories in which servers are lost and replaced."""

import asyncio

import pytest

from storage.kv.messages.protocol import put
from tests.simulation.life.service import cluster_of, is_ready, until

AUTO = {"auto_recover": True}
BEYOND_RETURN_S = 35.0
BEYOND_STALE_S = 30.0


def start(world, count=3, service="app0", **settings):
    return [world.add_host(service, bootstrap_expect=3, **settings).start() for _ in range(count)]


def lose(world, servers):
    for server in servers:
        server.host.switch_off()
        server.host.listed_until = world.now


async def become_ready(servers):
    async with asyncio.timeout(60):
        for server in servers:
            while not await is_ready(server.host):  # noqa: ASYNC110 - a probe
                await asyncio.sleep(0.1)


async def stop(servers):
    """Send SIGTERM and wait for the end.  DNS then drops the hosts."""
    for server in servers:
        server.stop()
    assert await until(lambda: not any(server.host.process for server in servers), 60)
    for server in servers:
        server.host.listed_until = server.world.now


async def serve(world, **settings):
    await world.found(**settings)
    assert await world.is_shipped_after(3)
    return sorted(world.servers, key=lambda server: server is not world.leader)


async def come_back(world, servers):
    world.servers = servers
    await world.write("afterwards")
    for _ in range(40):
        if await world.is_shipped_after(1) and all([await is_ready(server.host) for server in servers]):
            return
    pytest.fail("the servers are not all ready, or the target lacks a write")


async def stay_out(servers):
    assert not await until(lambda: any(cluster_of(server.host) for server in servers), BEYOND_STALE_S)


def copies(server):
    return [*server.host.config.data_dir.glob("before-recovery-*")]


async def stays(server, why):
    assert not await until(lambda: copies(server), BEYOND_RETURN_S)
    assert why in str((await server.ask("health"))["warnings"])


async def write_unshipped(world, servers):
    """One more write, which all apply and these servers cannot ship."""
    for server in servers:
        server.host.reaches_bucket = False
    await world.write(f"unshipped at {world.now}")
    assert not await world.is_shipped_after(1)


async def grow_to_five(world):
    await serve(world, **AUTO)
    world.servers += start(world, 2, **AUTO)
    assert await until(lambda: len(world.leader.raft.state.configuration.voters) == 5, 60)
    await asyncio.sleep(1)
    return sorted(world.servers, key=lambda server: server is not world.leader)


async def grow_to_six(world):
    """Returns three voters, and the other servers."""
    servers = [*await grow_to_five(world), *start(world, 1, **AUTO)]
    await come_back(world, servers)
    voters = [one for one in servers if one.raft.state.is_voter][:3]
    return voters, [one for one in servers if one not in voters]


def cut_off(hosts):
    for host in hosts:
        host.island, host.reaches_bucket = 1, False


async def restart(hosts):
    for host in hosts:
        host.switch_off()
        host.start()
    await until(lambda: all(host.process.has_started for host in hosts))


async def writes(host, within_s=12):
    return await host.process.call(lambda node: node.propose(put("seat", b"x"), timeout_s=within_s), within_s)
