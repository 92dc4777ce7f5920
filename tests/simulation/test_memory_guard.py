"""The memory guard of a real server in virtual time, in a container whose use the story sets."""

import asyncio
import os
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

import pytest

from actors.raft.apply_loop import ApplyLoop
from actors.raft.core.messages import Propose, RaftContinue, RaftStatusRequest
from actors.raft.snapshot_tasks import SnapshotMaker
from storage.envelope import RAW
from storage.kv.messages.protocol import Grant, Put, Txn, decode_result, delete, encode, put
from storage.kv.state.sorted_map import HOT_BUDGET
from tests.simulation.life.story import story
from transport.system.memory import MemoryUse

MIB = 1 << 20
LIMIT = 140 * MIB


@contextmanager
def container(limit=LIMIT):
    memory = SimpleNamespace(mib=50, others=0)
    with mock.patch.multiple(
        "transport.system.memory",
        _limits=lambda _: [MemoryUse((memory.mib + memory.others) * MIB, limit)],
        anonymous_bytes=lambda: memory.mib * MIB,
        thread_time=lambda: 0,
    ):
        try:
            yield memory
        finally:
            HOT_BUDGET.withhold(0)


async def status(world):
    await asyncio.sleep(3)
    return (await world.ask("raft", RaftStatusRequest())).to_json()


async def fill(world, memory):
    await world.found(1, backup_to="")
    for number in range(30):
        await world.write(str(number), bytes(100_000))
    memory.mib = 120
    assert (await status(world))["store_full"]


@story
async def test_a_full_store_takes_no_burst_while_its_leader_replays_the_log(world):
    with container() as memory:
        await fill(world, memory)
        world.patch("actors.raft.apply_loop.APPLY_ENTRIES_PER_TURN", 1)
        world.patch(ApplyLoop, "ask_for_turn", lambda loop: loop._context.after(0.05, RaftContinue()))
        host = world.leader.host
        host.switch_off()
        world.servers = [host.start()]
        await asyncio.gather(*(world.propose(put(f"more {number}", bytes(100_000))) for number in range(20)))
        assert (await status(world))["store_keys"] == len(world.written)


@story
async def test_a_store_is_full_by_its_data_and_deleting_a_tenth_ends_that(world):
    """The process keeps its size throughout."""
    with container():
        await world.found(1, backup_to="")
        count = 0
        while not (await status(world))["store_full"]:
            await world.propose(put(f"row {count}", os.urandom(100_000)))
            count += 1
        for number in range(count // 10):
            await world.propose(delete(f"row {number}"))
        after = await status(world)
        assert not after["store_full"]
        assert 0.88 < after["store_budget_ratio"] < 0.95


@story
async def test_status_shows_the_budget_of_an_empty_store(world):
    with container():
        await world.found(1, backup_to="")
        assert 0 < (await status(world))["store_budget_ratio"] < 0.01


@story
async def test_the_peak_of_another_program_leaves_no_trace(world):
    with container(256 * MIB) as memory:
        await world.found(1, backup_to="", history_size=None)
        for number in range(22):
            await world.propose(put(f"row {number % 7}", os.urandom(1_000_000)))
        raft = world.leader.node.system._cells["raft"]._life.actor
        history = raft._applier.keyspace().history

        async def sizes_after(seconds, others):
            memory.others = others
            await asyncio.sleep(seconds)
            assert bool((await status(world))["store_full"]) == bool(others)
            return history.retention.size, raft._snapshots._log_bytes, -HOT_BUDGET.withheld

        before = await sizes_after(0, 0)
        assert await sizes_after(3, 190) == await sizes_after(0, 0) == before
        assert history.floor == 0
        assert all(now < then for now, then in zip(await sizes_after(12, 190), before, strict=True))
        assert await sizes_after(0, 0) == before


@story
async def test_a_peak_leaves_a_history_of_many_small_changes_alone(world):
    with container(512 * MIB) as memory:
        await world.found(1, backup_to="", history_size=None)
        for _ in range(80):
            await world.propose(encode(Txn([], [Put(f"row {number}", b"x") for number in range(100)], [])))
        memory.others = 440
        await asyncio.sleep(15)
        await world.propose(delete("nothing"))
        history = world.leader.node.system._cells["raft"]._life.actor._applier.keyspace().history
        assert history.retention.size == 8 * MIB
        assert history.floor == 0
        assert len(history) >= 8_000


@story
async def test_waiting_for_a_processor_does_not_put_off_the_return_of_freed_memory(world):
    with container() as memory:
        await fill(world, memory)
        guard = world.leader.node.system._cells["raft"]._life.actor._parts.guard
        clock, waits = guard._now, []
        world.patch(guard, "_now", lambda: clock() + sum(waits))
        world.patch("actors.raft.memory.guard.trim_heap", lambda: waits.append(0.4) or 0.001)
        assert (await status(world))["store_full"]
        assert waits
        world.patch("actors.raft.memory.guard.trim_heap", lambda: setattr(memory, "mib", 50) or 0.001)
        assert not (await status(world))["store_full"]


@pytest.mark.slow
@story
async def test_a_peak_during_the_start_drops_no_history(world):
    world.patch(SnapshotMaker, "make", lambda _: None)  # Loading a snapshot needs a real thread.
    with container(256 * MIB) as memory:
        await world.found(1, backup_to="", history_size=None)
        for number in range(22):
            await world.propose(put(f"row {number % 7}", os.urandom(1_000_000)))
        host, memory.others = world.leader.host, 190
        host.switch_off()
        world.servers = [host.start()]
        for is_dropped in False, True:
            for _ in range(8):
                await asyncio.sleep(1)
                await world.propose(delete("nothing"))
            history = world.leader.node.system._cells["raft"]._life.actor._applier.keyspace().history
            assert (history.floor > 0) == is_dropped


async def overwrite_beside_an_application(world, own_mib):
    """Send 60 large writes at once to a server that has 188 MiB of 2 GiB, and whose snapshots take a minute."""
    with container(2048 * MIB) as memory:
        memory.others = 1860
        await world.found(1, backup_to="")
        for number in range(128):
            await world.propose(put(f"row {number}", os.urandom(256 << 10)))
        next_step = SnapshotMaker._next_step

        async def slow(*arguments):
            await asyncio.sleep(60)
            return await next_step(*arguments)

        world.patch(SnapshotMaker, "_next_step", slow)
        raft = world.leader.node.system._cells["raft"]._life.actor
        raft._snapshots.make()
        memory.mib = own_mib
        await asyncio.sleep(2)
        before = raft._applier.keyspace().revision
        writes = [(-1 - number, RAW + put(f"row {number}", os.urandom(256 << 10))) for number in range(60)]
        raft.context.me.tell(Propose(writes))
        await asyncio.sleep(3)
        return {"applied": raft._applier.keyspace().revision - before, "waiting": len(raft._proposals.waiting)}


@pytest.mark.slow
@story
async def test_a_burst_beside_a_large_application_does_not_wait_while_memory_is_free(world):
    assert await overwrite_beside_an_application(world, 135) == {"applied": 60, "waiting": 0}


@pytest.mark.slow
@story
async def test_writes_do_not_pile_up_just_before_the_kill(world):
    assert await overwrite_beside_an_application(world, 165) == {"applied": 0, "waiting": 0}


@story
async def test_a_lock_works_during_a_peak_after_a_full_store_has_used_its_overdraft(world):
    async def result_of(command):
        return decode_result(await world.propose(encode(command)))

    with container() as memory:
        await fill(world, memory)
        lease = (await result_of(Grant(3_600_000))).lease
        for first in range(0, 700, 20):
            await result_of(Txn([], [Put(f"visit {first + one}", os.urandom(200), lease) for one in range(20)], []))
        before = await status(world)
        assert before["store_keys"] < 700

        lease = (await result_of(Grant(60_000))).lease
        await result_of(Put(f"lock/{lease:x}", b"", lease))
        assert (await status(world))["store_keys"] == before["store_keys"] + 1

        # A flood of locks is still stopped.
        for first in range(0, 1_000, 100):
            await result_of(Txn([], [Put(f"{first + one:x<2000}/{lease:x}", b"", lease) for one in range(100)], []))
        assert (await status(world))["store_keys"] <= before["store_keys"] + 501
