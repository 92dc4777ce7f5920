"""A restore knows which times the log cannot resolve, and a recovery which writes only the target has."""

import asyncio
import tempfile
import time

from actors.edge.backups.messages import ShipTail
from actors.edge.backups.recovery_point import GIVEN_UP, TARGET_AHEAD, TARGET_MAY_BE_AHEAD, WAYS_TO_KNOW
from actors.raft.core.messages import TransferLeadership
from actors.raft.recovery import RecoveryError
from storage.backup.replay import fetched
from tests.simulation.life.bucket import Fate
from tests.simulation.life.story import story


async def follower_of(world):
    await world.found()
    await asyncio.sleep(8)
    return next(one for one in world.servers if one is not world.leader)


async def outcomes_after_a_lag(world, follower, hold, release):
    """Of restores to before, within and after the lag of a follower, which leads when an outage ends."""
    revisions = {}

    async def write(key, wait_s):
        revision = await world.write(key)
        await asyncio.sleep(2.5)
        revisions[time.time()] = revision
        await asyncio.sleep(wait_s)

    world.bucket.outage = Fate.REFUSED
    await write("before", 2)
    hold()
    await write("within", 2)
    release()
    await asyncio.sleep(5)
    await write("after", 0)
    assert (await world.ask("raft", TransferLeadership(follower.host.name))).value["ok"]
    await asyncio.sleep(1)
    world.bucket.outage, outcomes = None, []
    assert await world.is_shipped_after(8)
    for at, revision in revisions.items():
        async with fetched(world.bucket.sound_target(), tempfile.TemporaryFile, at) as found:
            outcomes.append("warns" if found.lacks else "exact" if found.head.revision == revision else "silent")
    return outcomes


@story
async def test_only_a_time_in_which_the_next_leader_was_cut_off_draws_a_warning(world):
    follower = await follower_of(world)
    cut, heal = lambda: setattr(follower.host, "island", 1), lambda: setattr(follower.host, "island", 0)
    assert await outcomes_after_a_lag(world, follower, cut, heal) == ["exact", "warns", "exact"]


@story
async def test_only_a_time_in_which_the_next_leader_was_paused_draws_a_warning(world):
    follower = await follower_of(world)
    outcomes = await outcomes_after_a_lag(world, follower, follower.loop.pause, follower.resume)
    assert outcomes == ["exact", "warns", "exact"]


@story
async def test_a_leader_tells_since_when_the_target_lacks_writes_and_whether_waiting_may_help(world):
    await world.found(1)
    await asyncio.sleep(5)
    world.bucket.outage, began = Fate.REFUSED, time.time()
    await world.write("unshipped")
    await asyncio.sleep(5)
    tail = await world.ask("shipper", ShipTail())
    assert began <= tail.lacks_from < began + 1.5
    assert not tail.is_slow
    world.bucket.outage = Fate.LOST
    assert (await world.ask("shipper", ShipTail())).is_slow


@story
async def test_a_survivor_behind_the_target_waits_for_a_slow_one_and_is_not_recovered_without_an_answer(world):
    survivor = await follower_of(world)
    survivor.host.island = 1
    await world.write("shipped")
    assert await world.is_shipped_after(2)
    world.servers.remove(survivor)
    world.lose_all()
    await asyncio.sleep(15)

    async def said(outage, *, force=False):
        async def examine(node):
            try:
                return (await node.survivor.examine(30, force=force))["warning"]
            except RecoveryError as refusal:
                return str(refusal)

        world.bucket.outage = outage
        return await survivor.call(examine, 30)

    assert f": {TARGET_AHEAD}. Stop this server" in await said(Fate.SLOW)
    for outage in Fate.REFUSED, Fate.LOST:
        assert (await said(outage)).endswith(WAYS_TO_KNOW)
        assert (await said(outage, force=True)).startswith(TARGET_MAY_BE_AHEAD)
    assert await said(None, force=True) == GIVEN_UP
    before = survivor.node.identity.cluster_id
    last_index = (await survivor.ask("status"))["last_index"]
    await survivor.ask("recover.begin", cluster_id=before, last_index=last_index, force=True)
    await asyncio.sleep(10)
    assert survivor.node.identity.cluster_id != before
