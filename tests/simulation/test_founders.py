"""When founders go ahead after a second failure, and when they must not."""

import asyncio
from math import inf

import pytest
from attrs import evolve

from actors.edge.backups.founding import Restorer
from actors.edge.backups.lease import NAME, decode
from actors.edge.backups.lease_io import LeaseClient
from tests.simulation.life.bucket import Fate
from tests.simulation.life.service import cluster_of, has_data, is_ready, until
from tests.simulation.life.steps import come_back, copies, lose, serve, start, stay_out, stays, write_unshipped
from tests.simulation.life.story import story

pytestmark = pytest.mark.slow


async def recover(server, *, force=False):
    before = cluster_of(server.host)
    for _ in range(30):
        await asyncio.sleep(1)
        if plan := await server.ask("recover.plan", force=force):
            await server.ask("recover.begin", cluster_id=before, last_index=plan["own"]["last_index"], force=force)
            break
    assert await until(lambda: cluster_of(server.host) != before, 10)


@story
async def test_founders_wait_while_a_hidden_survivor_lives(world):
    *lost, survivor = await serve(world)
    survivor.host.island = 1
    lose(world, lost)
    new = start(world)
    await stay_out(new)
    survivor.host.listed_until = world.now
    await asyncio.sleep(20)
    assert "`recover`" in str(await new[0].ask("health"))
    survivor.host.switch_off()
    await come_back(world, new)


@story
async def test_founders_pass_no_address_at_a_target_that_was_not_probed(world):
    world.patch(LeaseClient, "probe", lambda _: asyncio.sleep(0))
    await serve(world)
    world.lose_all()
    await stay_out(start(world))


@story
async def test_founders_pass_an_address_that_a_neighbour_has_taken(world):
    lose(world, await serve(world, cluster_name="shop"))
    neighbour = world.add_host("app0", peers=(), backup_to="", cluster_name="blog").start()
    await come_back(world, start(world, cluster_name="shop"))
    assert cluster_of(neighbour.host) != cluster_of(world.leader.host)


@story
async def test_a_founder_that_loses_the_others_before_the_restore_begins_anew(world):
    lose(world, await serve(world))
    restore = Restorer.run
    world.patch(Restorer, "run", lambda *_: asyncio.sleep(1))
    last, *lost = world.servers = start(world)
    assert await until(lambda: world.leader and has_data(last.host), 60)
    await asyncio.sleep(2)
    lose(world, lost)
    await asyncio.sleep(5)
    world.patch(Restorer, "run", restore)
    await come_back(world, [last, *start(world, 2)])


@story
async def test_founders_that_lose_the_lease_before_the_restore_join_its_returning_owner(world):
    owners = await serve(world)
    lose(world, owners)
    world.patch(Restorer, "run", lambda *_: asyncio.sleep(1))
    founders = world.servers = start(world)
    assert await until(lambda: world.leader and all(has_data(one.host) for one in founders), 60)
    for one in founders:
        one.host.reaches_bucket = False
    for one in owners:
        one.host.is_off, one.host.listed_until = False, inf
    owners = world.servers = [one.host.start() for one in owners]
    await world.write("after the return")
    for one in founders:
        one.host.reaches_bucket = True
    await come_back(world, [*owners, *founders])


@story
async def test_a_replacement_that_got_a_log_without_a_majority_follows_the_recovery(world):
    leader, *lost = await serve(world)
    lose(world, lost)
    (new,) = start(world, 1)
    assert await until(lambda: has_data(new.host), 5)
    await recover(leader)
    await come_back(world, [leader, new])
    assert any(new.host.config.data_dir.glob("before-recovery-*"))


@story
async def test_a_cluster_that_was_recovered_twice_takes_the_lease_without_any_of_its_servers(world):
    *lost, survivor = await serve(world)
    world.bucket.outage = Fate.REFUSED
    for _ in range(2):
        lose(world, lost)
        await recover(survivor, force=True)
        servers = [survivor, *start(world, 2)]
        await asyncio.sleep(20)
        *lost, survivor = servers
    named = decode((await world.bucket.sound_target().read(NAME)).data, "it").servers
    assert not any(server.node.identity.id in named for server in servers)
    world.bucket.outage = None
    await come_back(world, servers)


@story
async def test_an_empty_replica_that_has_missed_the_recovered_survivor_joins_its_cluster(world):
    *lost, survivor = await serve(world)
    lose(world, lost)
    (late,) = start(world, 1)
    assert await until(lambda: cluster_of(late.host), 10)
    late.host.island = 1
    await recover(survivor)
    new = start(world, 2)
    await come_back(world, [survivor, *new])
    lose(world, [survivor])
    late.host.island = 0
    await come_back(world, [late, *new])


@story
async def test_staging_remembers_production_across_restarts_and_says_how_to_take_over(world):
    production = await serve(world)
    witness, *others = start(world, service="staging")
    await asyncio.sleep(6)
    lose(world, [*production, *others])
    witness.kill()
    staging = [witness.host.start(), *start(world, 2, "staging")]
    await stay_out(staging)
    assert f"stop it permanently and remove {NAME}" in str(await staging[0].ask("health"))
    await world.bucket.sound_target().delete(NAME)
    await come_back(world, staging)


@story
async def test_replicas_return_from_zero_under_a_new_dns_name(world):
    lose(world, await serve(world))
    await asyncio.sleep(1)
    await come_back(world, start(world, service="moved"))


@story
async def test_two_founders_that_name_each_other_restore_whichever_has_taken_the_lease(world):
    lose(world, await serve(world))
    await asyncio.sleep(1)
    restore = Restorer.run
    world.patch(Restorer, "run", lambda *_: asyncio.sleep(1))
    pair = [world.add_host(own, peers=f"{other}.internal:7946", bootstrap_expect=2) for own, other in ("ab", "ba")]
    world.servers = [host.start() for host in pair]
    assert await until(lambda: world.leader, 60)
    await asyncio.sleep(3)
    await world.change_leader()
    world.patch(Restorer, "run", restore)
    await come_back(world, world.servers)


@story
async def test_a_standby_keeps_a_write_that_a_recovery_lacks_although_a_replacement_was_being_added(world):
    settings = {"backup_to": "", "max_voters": 3}
    await world.found(**settings)
    (standby,) = start(world, 1, **settings)
    await asyncio.sleep(6)
    leader, other, survivor = sorted(world.servers, key=lambda server: server is not world.leader)
    survivor.host.island, survivor.host.listed_until = 1, world.now
    await world.write("later")
    lose(world, [other])
    (new,) = start(world, 1, **settings)
    assert await until(lambda: len(standby.raft.state.configuration.servers) == 5, 5)
    await asyncio.sleep(1)
    lose(world, [leader, standby, new])
    await recover(survivor)
    survivor.host.island = 0
    standby.host.start()
    assert not await until(lambda: cluster_of(standby.host) == cluster_of(survivor.host), 15)


@story
async def test_replicas_come_back_when_all_are_lost_while_one_catches_up(world):
    old = await serve(world)
    for number in range(24):
        await world.write("large", bytes([number]) * 500_000)
    assert await world.is_shipped_after(3)
    (late,) = start(world, 1)
    for _ in range(10_000):
        await asyncio.sleep(0.001)
        if has_data(late.host) and not late.raft.state.configuration.restoring:
            break
    lose(world, old)
    await asyncio.sleep(1)
    assert has_data(late.host)
    assert not late.raft.state.configuration.get(late.node.identity.id), "`recover` refuses such a server"
    await come_back(world, [late, *start(world, 2)])
    assert any(late.host.config.data_dir.glob("before-recovery-*"))


@pytest.mark.parametrize("can_ship", [True, False])
def test_a_replacement_with_the_log_of_a_lone_leader_ships_it_and_begins_anew(monkeypatch, can_ship):
    """The leader has not yet noticed the loss of its majority, and is then lost too."""

    async def tell(world):
        leader, *lost = await serve(world)
        await write_unshipped(world, world.servers)
        lose(world, lost)
        (late,) = start(world, 1)
        assert await until(lambda: has_data(late.host), 3)
        await asyncio.sleep(0.5)
        state = late.raft.state
        assert state.configuration.get(state.self_id)
        assert state.configurations.is_newcomer(state.self_id, state.engine.commit)
        lose(world, [leader])
        late.host.reaches_bucket = can_ship
        servers = [late, *start(world, 2)]
        if not can_ship:
            await stays(late, "")
            late.host.reaches_bucket = True
        await come_back(world, servers)
        assert copies(late)

    story(tell)(monkeypatch)


@story
async def test_a_copy_that_was_recovered_in_staging_leaves_the_target_to_production(world):
    *production, copy = await serve(world)
    lose(world, [copy])
    copy.host.island, copy.host.config = 1, evolve(copy.host.config, peers="staging.internal:7946")
    copy.host.start()
    await asyncio.sleep(1)
    await recover(copy.host.process)
    await world.write("later")
    assert await world.is_shipped_after(8)
    lose(world, [*production, copy.host.process])
    await asyncio.sleep(1)
    copy.host.start()
    await asyncio.sleep(5)
    await come_back(world, start(world))


@story
async def test_a_replaced_cluster_does_not_take_a_removed_lease_from_its_living_successor(world):
    old = await serve(world)
    lose(world, old)
    new = start(world)
    await come_back(world, new)
    for server in old:
        server.host.start()
    await asyncio.sleep(10)
    for server in new:
        server.host.reaches_bucket = False  # so that the old cluster looks first
    await world.bucket.sound_target().delete(NAME)
    await asyncio.sleep(2)
    for server in new:
        server.host.reaches_bucket = True
    await asyncio.sleep(10)
    assert not any([await is_ready(server.host) for server in old])
    await world.write("still")
    assert await world.is_shipped_after(10)
