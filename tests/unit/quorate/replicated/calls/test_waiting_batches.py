"""A batch that sleeps for a contested row holds up only the calls for that row."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from quorate import Compacted, Conflict, SyncClient
from quorate.replicated.calls import batchers, thread_batcher
from quorate.replicated.calls.call import Invocation
from quorate.replicated.calls.guards import Guard
from quorate.replicated.calls.links import BlockingLink
from quorate.replicated.calls.read_snapshot import ReadSnapshot
from quorate.replicated.calls.runner import runner_of
from quorate.testing import Servers
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import CommitConflict
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.quorate.replicated.rivals import (
    HOP_S,
    ROW_A,
    Process,
    World,
    bump,
    pause_in_reservation,
    value_of_a,
)
from transport.system.greenlets import hub_of_caller


def increment(key):
    def method(transaction):
        value = int(transaction.get(key) or 0) + 1
        transaction.put(key, b"%d" % value)
        return value

    return method


async def start_sleeping(process, row):
    """Start a call whose first commit is turned back, and whose first look at the queue takes half a second."""

    async def read_slowly(query, **_):
        del process.read
        await asyncio.sleep(0.5)
        return await process.read(query)

    async def turn_back(*_, **__):
        del process.propose
        process.read = read_slowly
        return kv.encode(CommitConflict(wait_ms=500, is_blocked=True))

    process.propose = turn_back
    task = asyncio.create_task(process.call(bump(row)))
    await asyncio.sleep(0.05)
    return task


@pytest.mark.parametrize("rows", ["a", "abc"])
@story
async def test_other_rows_go_on_and_each_contested_row_shares_a_commit(rows, monkeypatch):
    world = World(monkeypatch, 1)
    process = Process(world, timeout_s=30)
    calls = [await start_sleeping(process, row) for row in rows]
    reads = world.reads
    for row in rows * 10:
        calls.append(asyncio.create_task(process.call(bump(row))))
        await asyncio.sleep(0.005)
    assert (world.reads, world.commits) == (reads, 0)
    await process.call(bump("m"))
    assert process.took_s == [pytest.approx(6 * HOP_S, rel=0.3)]
    await asyncio.gather(*calls)
    assert world.commits == 1 + 2 * len(rows)
    assert value_of_a(world) == 11


@story
async def test_a_parked_call_can_be_cancelled_and_keeps_its_chained_calls(monkeypatch):
    world = World(monkeypatch, 1)
    world.store.apply(kv.put("claim", b""))
    process = Process(world, timeout_s=30)
    await start_sleeping(process, "a")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(process.call(bump("a")), 0.05)
    follower = Invocation(increment(ROW_A), "job", is_query=False)
    first = Invocation(increment(ROW_A), "job", is_query=False, chained=[(follower, Guard("claim", None))])
    await runner_of(process).run_async(first, "replicated/bank/default/")
    assert (value_of_a(world), world.commits) == (3, 2)


@story
async def test_parked_calls_name_the_row_when_they_time_out(monkeypatch):
    world = World(monkeypatch, 1)
    await pause_in_reservation(world, bump("a", 4), bump("a"))
    process, calls = Process(world, timeout_s=2), []
    for _ in range(12):
        calls.append(asyncio.create_task(process.call(bump("a"))))
        await asyncio.sleep(0.2)
        await process.call(bump("m"))
        assert process.took_s[-1] < 0.05
    for call in calls:
        with pytest.raises(Conflict, match=r"bank\.accounts") as caught:
            await call
        assert caught.value.key == ROW_A


@story
async def test_a_batch_closes_its_view_although_its_only_call_needs_a_contested_row(monkeypatch):
    async def read(query, **_):
        queries.append(query)
        if len(queries) == 1:
            raise Compacted("the revision is gone", 1)
        return await Process.read(process, query)

    async def close(view):
        await original_close(view)
        closed.append(view)

    def follow_pointer(transaction):
        return increment(transaction.get("pointer").decode())(transaction)

    world, queries, closed, original_close = World(monkeypatch, 1), [], [], ReadSnapshot.close
    monkeypatch.setattr(ReadSnapshot, "close", close)
    world.store.apply(kv.put("pointer", ROW_A.encode()))
    process = Process(world, timeout_s=30)
    sleeping = await start_sleeping(process, "a")
    process.read = read
    await runner_of(process).run_async(follow_pointer, "replicated/bank/default/")
    await sleeping
    assert (value_of_a(world), len(closed)) == (2, 1)


def check_blocking_calls(address):
    """The first commit is turned back, and its batch sleeps until a call for another row has returned."""
    is_asleep, may_wake = threading.Event(), threading.Event()

    async def turn_back(*_):
        patch.setattr(BlockingLink, "propose", propose)
        return kv.encode(CommitConflict(wait_ms=1, is_blocked=True))

    async def sleep(*_):
        is_asleep.set()
        assert may_wake.wait(10)

    with (
        pytest.MonkeyPatch.context() as patch,
        SyncClient(address, timeout_s=120) as client,
        ThreadPoolExecutor(6) as pool,
    ):
        propose = BlockingLink.propose
        patch.setattr(batchers, "PERMIT_MAX_S", 30)
        patch.setattr(thread_batcher, "has_local_socket", lambda _: False)
        patch.setattr(thread_batcher, "blocking_link", BlockingLink)
        patch.setattr(BlockingLink, "propose", turn_back)
        patch.setattr(BlockingLink, "_sleep", sleep)
        client.kv.put("busy", "0")
        runner = runner_of(client)
        first = pool.submit(runner.run, increment("busy"))
        assert is_asleep.wait(10)
        later = [pool.submit(runner.run, increment("busy")) for _ in range(5)]
        assert runner.run(increment("quiet")).value == 1
        (waiting_batch,) = (
            runner._batchers.of_commands(thread_batcher.ThreadBatcher, "", hub_of_caller())
            .own("")
            .waiting_batches.values()
        )
        while len(waiting_batch.parked) < len(later):
            assert not first.done()
            time.sleep(0.001)
        may_wake.set()
        assert sorted(call.result().value for call in [first, *later]) == [1, 2, 3, 4, 5, 6]
        assert len({call.result().revision for call in later}) == 1


def test_threads_pass_a_sleeping_batch():
    with Servers() as servers:
        check_blocking_calls(servers.addresses[0])
