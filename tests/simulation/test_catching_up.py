"""Real servers in virtual time, of which one has little memory. Its memory is its log and what its snapshot keeps."""

import asyncio
import os
from itertools import count

import pytest
from attrs import evolve

from actors import config
from actors.raft.memory.budget import RESERVE_SHARE
from actors.raft.memory.headroom import SHORT_SHARE, Headroom
from actors.raft.snapshot_tasks import PAUSE_AFTER_FAILURE_S, SnapshotMaker, SnapshotRestorer, _Replaced
from storage.disk.raft_messages import SnapshotRead
from tests.simulation.life.stand_ins import RAFT
from tests.simulation.life.story import story
from transport.system.memory import MemoryReading, MemoryUse

MIB = 1 << 20
LIMIT = 8 * MIB
SHORT_AT = int(LIMIT * (1 - RESERVE_SHARE - SHORT_SHARE))
ROWS, ROW_BYTES = 30, 20_000


def raft_of(process):
    return process.node.system._cells["raft"]._life.actor


def _unless_replaced(chunk):
    if chunk is None:
        raise _Replaced
    return chunk


class SmallServer:
    """A server that is short of memory once its log and its snapshot take more than `free` bytes."""

    def __init__(self, world, free, *, leads):
        self.world, self.free, self.peak = world, free, 0
        self.host = next(one.host for one in world.servers if (one is world.leader) == leads)
        self.held_two_stores = self.was_sent_a_snapshot = False
        self._numbers = count()
        world.patch("actors.raft.parts.Headroom", lambda _: Headroom(self))
        raft_of(self.host.process)._headroom._meter = self
        world.patch("actors.raft.memory.budget.RESERVE_BYTES", 0)
        world.patch("actors.raft.memory.headroom.trim_heap", lambda: None)
        world.patch("actors.raft.core.leader.WINDOW_BYTES", 2 * ROW_BYTES)
        world.patch("actors.raft.core.leader.BATCH_BYTES", ROW_BYTES)

    def _is_running_now(self):
        return asyncio.get_running_loop().owner is self.host.process

    def read(self):
        """Stand in for the meter of the headroom alone, so that the budget refuses no write."""
        return MemoryReading((MemoryUse(SHORT_AT - self.free + self.taken(), LIMIT),) if self._is_running_now() else ())

    def taken(self):
        raft = raft_of(self.host.process)
        kept = 0 if raft._snapshots.in_progress is None else raft._applier.bytes_since_snapshot
        return kept + sum(len(data) for data, _, _ in raft._core.state.journal[:])

    def write_slowly(self, step_s):
        next_step = SnapshotMaker._next_step

        async def slow(*arguments):
            if self._is_running_now():
                await asyncio.sleep(step_s)
            return await next_step(*arguments)

        self.world.patch(SnapshotMaker, "_next_step", slow)

    def load_slowly(self, chunk_s):
        """The simulator has no thread that could wait for a chunk, so all chunks are read first."""
        restore = SnapshotRestorer._restore

        async def slow(restorer, snapshot):
            self.held_two_stores |= raft_of(self.host.process)._snapshots.in_progress is not None
            self.was_sent_a_snapshot |= snapshot.received
            chunks = []
            for number in range(snapshot.total):
                await asyncio.sleep(chunk_s)
                chunks.append(await restorer._read(SnapshotRead(snapshot.index, number)))
            restorer._chunks = lambda *_: map(_unless_replaced, chunks)
            await restore(restorer, snapshot)

        self.world.patch(SnapshotRestorer, "_restore", slow)

    async def overwrite(self, times):
        """Overwrite 20 rows a second. No write may wait for this server."""
        for _ in range(times):
            began = self.world.now
            await self.world.write(f"row {next(self._numbers) % ROWS}", os.urandom(ROW_BYTES))
            assert self.world.now - began < 0.05
            await asyncio.sleep(0.05)
            if self.host.process and self.host.process.raft:
                self.peak = max(self.peak, self.taken())

    async def catch_up(self):
        goal = self.world.leader.raft.state.engine.commit
        async with asyncio.timeout(60):
            while not self.host.process.raft or raft_of(self.host.process)._applier.applied < goal:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        ours, theirs = (one.store.keyspace.stored_values for one in (self.host.process, self.world.leader))
        assert [*ours.freeze()] == [*theirs.freeze()]


async def small_server(world, free, *, leads=False):
    config.RAFT_TIMING["local"] = evolve(RAFT, snapshot_entries=20, tail_entries=2)  # This dict is the world's own.
    await world.found(backup_to="")
    await asyncio.sleep(3)
    small = SmallServer(world, SHORT_AT, leads=leads)
    await small.overwrite(ROWS)
    small.free = free
    return small


@pytest.mark.slow
@story
async def test_a_follower_takes_little_while_it_writes_a_snapshot(world):
    small = await small_server(world, free=40 * ROW_BYTES)
    small.write_slowly(0.8)
    small.load_slowly(0)
    await small.overwrite(120)
    assert small.peak < 60 * ROW_BYTES
    assert not any(one.lag.is_stalled for one in world.leader.raft.leader.progress.values())
    await small.catch_up()


@pytest.mark.slow
@story
async def test_a_follower_takes_little_while_it_loads_a_snapshot(world):
    small = await small_server(world, free=0)
    small.host.switch_off()
    await small.overwrite(60)
    small.load_slowly(0.5)
    small.host.start()
    await small.overwrite(120)
    assert small.was_sent_a_snapshot
    assert small.peak < 40 * ROW_BYTES
    await small.catch_up()


@story
async def test_its_own_snapshot_is_given_up_before_the_leaders_is_loaded(world):
    """Its own snapshot holds the old store. Giving it up is no failure, so the next snapshot is not put off."""
    small = await small_server(world, free=SHORT_AT)
    small.write_slowly(2)
    small.load_slowly(0)
    raft = raft_of(small.host.process)
    while raft._snapshots.in_progress is None:
        await small.overwrite(1)
    small.host.island = 1
    await small.overwrite(60)
    small.host.island = 0
    await small.catch_up()
    assert small.was_sent_a_snapshot
    assert not small.held_two_stores
    async with asyncio.timeout(PAUSE_AFTER_FAILURE_S / 2):
        while raft._snapshots.in_progress is None:
            await small.overwrite(1)


@story
async def test_a_leader_without_memory_holds_large_writes_until_its_snapshot_ends(world):
    small = await small_server(world, free=SHORT_AT, leads=True)
    small.write_slowly(2)
    raft = raft_of(small.host.process)
    while (index := raft._snapshots.in_progress) is None:
        await small.overwrite(1)
    small.free = -LIMIT // 16
    await asyncio.sleep(1.5)
    large = asyncio.create_task(world.write("large", os.urandom(ROW_BYTES)))
    await asyncio.sleep(0.5)
    await world.write("small")
    assert (raft._snapshots.in_progress, large.done()) == (index, False)
    await large
    assert raft._core.state.snapshot.index >= index
