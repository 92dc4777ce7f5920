"""A cluster that was replaced stops, and no other does."""

import asyncio
from math import inf

import pytest
from attrs import evolve

from actors.edge.backups.lease import NAME
from actors.edge.backups.lease_io import FILE_NAME
from actors.edge.backups.ownership_actor import OwnershipActor
from storage.kv.messages.protocol import list_keys
from tests.simulation.life.bucket import Fate
from tests.simulation.life.service import cluster_of, has_data, is_ready, leads, until
from tests.simulation.life.steps import cut_off, restart, writes
from tests.simulation.life.story import story

pytestmark = pytest.mark.slow


async def serve(world, **settings):
    await world.found(**settings)
    assert await world.is_shipped_after(3)
    return [server.host for server in world.servers]


async def replace(world, old, service="app0", **settings):
    for host in old:
        host.listed_until = world.now
    world.servers = [world.add_host(service, bootstrap_expect=3, **settings).start() for _ in range(3)]
    await world.write("seat")
    await asyncio.sleep(3)
    return [server.host for server in world.servers]


async def reach_bucket(hosts):
    for host in hosts:
        host.reaches_bucket = True
    await asyncio.sleep(25)


async def assert_stopped(hosts):
    reads = [host.process.call(lambda node: node.read(list_keys(), timeout_s=12), 12) for host in hosts]
    assert not any(await asyncio.gather(*map(writes, hosts), *reads))
    assert not any([await is_ready(host) for host in hosts])


async def states(hosts):
    return {(await host.process.ask("status"))["ownership"] for host in hosts}


async def kill_actor(host, name):
    async def kill(node):
        node.system.kill(name, incarnation=1)

    await host.process.call(kill, 1)
    await asyncio.sleep(4)


async def alarms(host):
    return str((await host.process.ask("health"))["alarms"])


@story
async def test_old_disks_count_what_is_lacking_and_stay_stopped_without_the_bucket(world):
    old = await serve(world)
    cut_off(old)
    await world.write("one")
    await world.write("two")
    world.lose_all()
    await replace(world, old)
    await reach_bucket(old)
    await restart(old)
    await assert_stopped(old)
    for host in old:
        assert "is missing 2 writes" in await alarms(host)
    cut_off(old)
    # A server that has led has a note of its own.  The seal must do without that.
    for host in old:
        (host.config.data_dir / FILE_NAME).unlink(missing_ok=True)
    *followers, leader = sorted(old, key=leads)
    leader.switch_off()
    await restart(followers)
    await assert_stopped(followers)


@story
async def test_a_leader_that_thaws_answers_no_call_that_has_waited_for_it(world):
    (old,) = await serve(world, size=1)
    old.process.loop.pause()
    await replace(world, [old])
    world.time.loop.call_later(0.5, old.process.resume)
    await assert_stopped([old])


@story
async def test_a_replaced_cluster_takes_the_target_back_and_then_its_successor_is_the_replaced_one(world):
    old, servers = await serve(world), world.servers
    cut_off(old)
    await world.write("unshipped")
    new = await replace(world, old)
    await reach_bucket(old)
    await assert_stopped(old)
    world.lose_all()
    await world.bucket.sound_target().delete(NAME)
    world.servers = servers
    await world.write("seat", b"ours")
    assert await world.is_shipped_after(10)
    await restart(new)
    await assert_stopped(new)


@story
async def test_a_running_cluster_does_not_yield_to_another_deployment_until_it_has_paused(world):
    old = await serve(world)
    cut_off(old)
    await replace(world, [], "staging")
    await reach_bucket(old)
    for host in old:
        await restart([host])
        await asyncio.sleep(8)
        assert await writes(host)
        assert "belongs to cluster" in await alarms(host)
    await restart(old)
    await assert_stopped(old)


@story
async def test_a_running_cluster_yields_to_its_namesake_under_another_dns_name(world):
    old = await serve(world, cluster_name="shop")
    cut_off(old)
    await replace(world, [], "moved", cluster_name="shop")
    await reach_bucket(old)
    await assert_stopped(old)


@story
async def test_a_cluster_that_is_pointed_at_a_strangers_target_serves_on(world):
    (owner,) = await serve(world, size=1)
    await world.found(size=1, backup_to="")
    host = world.leader.host
    host.config = evolve(host.config, backup_to=owner.config.backup_to)
    await restart([host])
    assert await writes(host)
    assert await is_ready(host)


@story
async def test_a_silent_bucket_delays_a_start_by_seconds_and_no_change_of_leader(world):
    hosts = await serve(world)
    world.bucket.outage = Fate.LOST
    await restart(hosts)
    assert await writes(hosts[0])
    world.servers = [host.process for host in hosts]
    await asyncio.sleep(20)
    await world.change_leader()
    assert await writes(world.leader.host, 0.5)
    world.leader.host.switch_off()
    await until(lambda: world.leader)
    assert await writes(world.leader.host, 0.5)


@story
async def test_replicas_return_from_zero_although_a_replaced_cluster_is_in_their_name(world):
    old = await serve(world)
    world.lose_all()
    new = await replace(world, old)
    for host in old:
        host.listed_until = inf
    await restart(old)
    world.lose_all()
    third = await replace(world, new)
    assert cluster_of(old[0]) not in map(cluster_of, third)
    await assert_stopped(old)


@story
async def test_servers_that_saw_the_successor_without_a_quorum_stay_stopped_without_the_bucket(world):
    old = await serve(world)
    world.lose_all()
    await replace(world, old)
    for island, host in enumerate(old, 1):
        host.island = island
    await restart(old)
    await reach_bucket(old)
    cut_off(old)
    await restart(old)
    await assert_stopped(old)


@story
async def test_an_empty_server_gets_no_log_before_the_cluster_has_asked_its_target(world):
    old = await serve(world)
    world.bucket.outage = Fate.LOST
    await restart(old)
    new = world.add_host("app0", peers=old[0].address)
    new.start()
    assert await until(lambda: cluster_of(new) and any(map(leads, old)), 10)
    assert not await until(lambda: has_data(new), 1.5)
    assert await until(lambda: has_data(new), 15)


@story
async def test_status_shows_the_state_at_every_server(world):
    old = await serve(world)
    assert await states(old) == {"owner"}
    cut_off(old)
    await asyncio.sleep(60)
    assert await states(old) == {"cut off"}
    await reach_bucket(old)
    assert await states(old) == {"owner"}
    cut_off(old)
    await replace(world, old)
    await reach_bucket(old)
    assert await states(old) == {"replaced"}
    # The verdict does not change any more, so a restarted actor gets it only if it is sent again.
    await kill_actor(old[0], "gateway")
    assert (await old[0].process.ask("status"))["is_replaced"]


@story
async def test_a_renewal_that_is_refused_for_its_own_first_try_keeps_the_lease(world):
    hosts = await serve(world)
    before = await states(hosts)
    world.bucket.outage = Fate.REPEATED
    for _ in range(6):
        await asyncio.sleep(10)
        assert await writes(hosts[0], within_s=1)
    world.bucket.outage = None
    await world.write("seat")
    assert await world.is_shipped_after(15)
    assert await states(hosts) == before


@story
async def test_a_hung_actor_prolongs_no_verdict(world):
    (host,) = await serve(world, size=1)
    world.patch(OwnershipActor, "_ask_raft", lambda _: asyncio.sleep(999))
    assert await writes(host)
    await kill_actor(host, "raft")
    assert await writes(host)
    await asyncio.sleep(11)
    assert not await writes(host)


@story
async def test_a_restarted_actor_takes_its_verdict_back(world):
    (host,) = await serve(world, size=1)
    world.patch(OwnershipActor, "_ask_raft", lambda _: asyncio.sleep(999))
    await kill_actor(host, "mark")
    assert not await writes(host)
