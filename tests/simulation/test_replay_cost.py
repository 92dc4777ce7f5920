"""Snapshots after slow entries, on real servers in virtual time."""

import asyncio

from actors.raft.apply_loop import ApplyLoop
from tests.simulation.life.story import story


@story
async def test_every_server_saves_slow_entries_once_they_have_ended(world):
    world.patch("actors.raft.snapshot_tasks._START_S", 0.5)
    await world.found(3, backup_to="")
    apply_entry = ApplyLoop._apply_entry

    def slowly(loop, entry):
        world.time.now += 0.02
        apply_entry(loop, entry)

    def saved():
        return [server.raft.state.snapshot.index for server in world.servers]

    world.patch(ApplyLoop, "_apply_entry", slowly)
    before = saved()
    for number in range(60):
        await world.write(str(number), b"")
        await asyncio.sleep(0.1)
    assert saved() == before

    await asyncio.sleep(10)
    after = saved()
    assert after == [world.leader.raft.applied_index] * 3

    await world.write("one more", b"")
    await asyncio.sleep(10)
    assert saved() == after
