"""--auto-recover keeps the writes that survivors have only stored, and old servers keep their committed writes."""

import asyncio
import shutil
from math import inf
from unittest.mock import patch

import pytest
from attrs import evolve

from actors.server.survivor import Survivor
from storage.kv.messages.protocol import decode_result, grant, put
from tests.simulation.life.service import cluster_of, until
from tests.simulation.life.steps import (
    AUTO,
    come_back,
    copies,
    grow_to_five,
    grow_to_six,
    lose,
    serve,
    start,
    stays,
    write_unshipped,
)
from tests.simulation.life.story import Story, story

pytestmark = pytest.mark.slow


def bring_back(servers):
    for server in servers:
        server.host.listed_until, server.host.island, server.host.reaches_bucket = inf, 0, True
    return [server.host.process or server.host.start() for server in servers]


@story
async def test_a_write_that_one_survivor_has_only_stored_is_kept_and_the_old_majority_rejoins(world):
    lost, (*behind, ahead) = await grow_to_six(world)
    for server in behind:
        server.host.island = 1
    await world.write("acknowledged at the last moment")
    lose(world, lost)
    await asyncio.sleep(1)
    assert ahead.raft.applied_index < ahead.raft.state.journal.last_index
    await come_back(world, [*bring_back(behind), ahead])
    await come_back(world, [*world.servers, *bring_back(lost)])
    assert len({cluster_of(server.host) for server in world.servers}) == 1


@story
async def test_a_survivor_that_restarts_before_it_ships_keeps_its_last_write(world):
    *lost, survivor = await serve(world, **AUTO)
    await world.write("acknowledged at the last moment")
    lose(world, [*lost, survivor])
    await come_back(world, [*bring_back([survivor]), *start(world, 2, **AUTO)])


@story
async def test_a_whole_cluster_rejoins_although_its_leases_expire_meanwhile(world):
    old = await serve(world, **AUTO)
    lease = decode_result(await world.propose(grant(4000)))
    await world.propose(put("leased", b"x", lease.lease))
    await asyncio.sleep(2)
    revision = old[0].store.revision
    lose(world, old)
    await come_back(world, start(world, **AUTO))
    for server in (old := bring_back(old)):
        server.host.island = 1
    await stays(old[0], "no server of the successor answers")
    assert old[0].store.revision > revision
    await come_back(world, [*world.servers, *bring_back(old)])


async def replace_all_after_a_write(world, after_s):
    """The successor lacks an acknowledged write, which the leader and the first follower have stored."""
    old = await serve(world, **AUTO)
    old[-1].host.island = 1
    for server in old:
        server.host.reaches_bucket = False
    await world.propose(put("acknowledged", b"x"))
    await asyncio.sleep(after_s)
    lose(world, old)
    await come_back(world, start(world, **AUTO))
    return old


@story
async def test_old_servers_keep_a_write_that_the_successor_lacks_alone_and_together(world):
    """No later entry has taken the commit index to the disk, but the restarted leader must still know it."""
    leader, follower, behind = old = await replace_all_after_a_write(world, 1.1)
    await stays(bring_back([leader])[0], "the successor is missing writes")
    await stays(bring_back([follower, behind])[1], "the successor is missing writes")
    assert not any(map(copies, old))


@story
async def test_a_returning_majority_finds_out_that_its_last_write_was_committed(world):
    leader, _, behind = old = await replace_all_after_a_write(world, 0)
    await stays(bring_back([leader, behind])[0], "the successor is missing writes")
    assert not any(map(copies, old))


@pytest.mark.parametrize(("restarts", "writes"), [(False, True), (True, True), (True, False)])
def test_a_former_leader_joins_and_warns_if_it_has_an_unacknowledged_write(restarts, writes):
    async def tell():
        former, lost, survivor = await serve(world, **AUTO)
        former.host.island, former.host.reaches_bucket = 1, False
        lose(world, [lost])
        if writes:
            assert not await former.call(lambda node: node.propose(put("never committed", b"x"), timeout_s=1), 10)
        if restarts:
            lose(world, [former])
        await come_back(world, successor := [survivor, *start(world, 2, **AUTO)])
        with patch("actors.server.survivor._log") as log:
            await come_back(world, [*successor, *bring_back([former])])
        (copy,) = copies(former)
        assert str(copy) in str(log.warning.mock_calls)
        assert ("recover --data-dir" in str(log.warning.mock_calls)) == writes

    world = Story()
    world.run(tell)


async def warnings_of(server):
    return str((await server.ask("health"))["warnings"])


@story
async def test_a_copy_with_unshipped_writes_is_named_and_kept_until_a_person_deletes_it(world):
    former, *_ = await replace_all_after_a_write(world, 0)
    await come_back(world, [*world.servers, former := bring_back([former])[0]])
    (copy,) = copies(former)
    assert f"{copy} may hold writes" in await warnings_of(former)

    assert await until(lambda: former.raft.state.is_voter, 60)
    lose(world, world.servers[:-1])
    await come_back(world, [former, *start(world, 2, **AUTO)])
    (later,) = {*copies(former)} - {copy}
    assert copy.exists()
    assert str(later) not in await warnings_of(former)

    former.kill()
    former.host.config = evolve(former.host.config, auto_recover=False)
    await come_back(world, [*world.servers[1:], former := former.host.start()])
    assert f"{copy} may hold writes" in await warnings_of(former)
    assert (await former.ask("health"))["healthy"]
    shutil.rmtree(copy)
    await asyncio.sleep(4)
    assert "may hold writes" not in await warnings_of(former)


@story
async def test_a_survivor_decides_anew_if_a_successor_appears_during_its_trial(world):
    former, lost, behind = old = await serve(world, **AUTO)
    behind.host.island, former.host.reaches_bucket, lost.host.reaches_bucket = 1, False, False
    await world.propose(put("acknowledged", b"x"))
    lose(world, old)
    why_trial_fails, is_due, has_successor = Survivor._why_trial_fails, [], []

    async def slow_trial(survivor):
        is_due.append(True)
        await until(lambda: has_successor)
        return await why_trial_fails(survivor)

    world.patch(Survivor, "_why_trial_fails", slow_trial)
    (former,), new = bring_back([former]), start(world, 2, **AUTO)
    assert await until(lambda: is_due, 60)
    lose(world, new)
    former.host.island, former.host.listed_until = 1, world.now
    await come_back(world, start(world, **AUTO))
    bring_back([former])
    await asyncio.sleep(5)
    has_successor.append(True)
    await come_back(world, [*world.servers, former])
    assert f"{copies(former)[0]} may hold writes" in await warnings_of(former)


async def diverge(world):
    """The old leader stores one write, and the lost majority commits another with the same revision."""
    survivor, *majority = await serve(world, **AUTO)
    for server in majority:
        server.host.island, server.host.reaches_bucket = 1, False
    assert not await survivor.call(lambda node: node.propose(put("never committed", b"x"), timeout_s=1), 10)
    world.servers = majority
    await write_unshipped(world, majority)
    lose(world, majority)
    return survivor, majority


@story
async def test_a_returning_majority_keeps_another_write_with_the_same_revision(world):
    survivor, majority = await diverge(world)
    world.written.popitem()
    world.written["never committed"] = b"x"
    await come_back(world, [survivor, *start(world, 2, **AUTO)])
    await stays(bring_back(majority)[0], "the successor is missing writes")


@story
async def test_a_majority_that_returns_at_the_last_moment_takes_the_uncommitted_write_back(world):
    survivor, majority = await diverge(world)
    is_due = []
    world.patch(Survivor, "_step_aside", lambda *_, **__: asyncio.sleep(0, is_due.append(True)))
    new = start(world, 2, **AUTO)
    assert await until(lambda: is_due, 40)
    assert "never committed" in await world.at_target()
    lose(world, new)
    await come_back(world, [survivor, *bring_back(majority)])
    assert len({server.store.revision for server in world.servers}) == 1


@story
async def test_a_returning_pair_and_a_new_server_do_not_replace_a_successor_that_reboots(world):
    *pair, survivor = await serve(world, **AUTO)
    lose(world, pair)
    await come_back(world, successor := [survivor, *start(world, 2, **AUTO)])
    await write_unshipped(world, successor)
    world.lose_all()
    others = [*bring_back(pair), *start(world, 1, **AUTO)]
    await stays(others[0], "no server of the successor answers")
    await come_back(world, [*bring_back(successor), *others])


@story
async def test_a_former_leader_with_overruled_writes_joins_the_successor(world):
    former, *world.servers = await serve(world, **AUTO)
    former.host.island = 1
    writes = (former.call(lambda node: node.propose(put("never committed", b"x"), timeout_s=1)) for _ in range(5))
    assert not any(await asyncio.gather(*writes))
    lose(world, [former])
    await world.write("in the next term")
    await asyncio.sleep(2)
    lost, survivor = world.servers
    lose(world, [lost])
    await come_back(world, successor := [survivor, *start(world, 2, **AUTO)])
    await come_back(world, [*successor, *bring_back([former])])


@story
async def test_the_overruled_writes_of_a_former_leader_do_not_block_the_recovery(world):
    former, *world.servers = await grow_to_five(world)
    former.host.island = 1
    writes = (former.call(lambda node: node.propose(put("never committed", b"x"), timeout_s=1)) for _ in range(5))
    assert not any(await asyncio.gather(*writes))
    await world.write("in the next term")
    await write_unshipped(world, world.servers)
    term = world.leader.raft.state.engine.term
    lose(world, [world.leader])
    # The majority is lost in the middle of an election, so the survivor ships in a term that has no entries.
    async with asyncio.timeout(10):
        while not (voted := [one for one in world.servers if one.raft and one.raft.state.engine.term > term]):  # noqa: ASYNC110
            await asyncio.sleep(0.0005)
    lose(world, [one for one in world.servers if one is not voted[0]])
    await come_back(world, [*bring_back([former, voted[0]]), *start(world, 3, **AUTO)])
