"""The locks, leases and watches of a SyncClient in asynchronous code, as in an async view of Django."""

import asyncio
from contextlib import suppress

import pytest

from quorate import Bookmark, LeaseLost, LockBusy, SyncClient, Unreachable
from quorate.internals import async_client
from quorate.testing import MemoryClient, Servers
from tests.support.chat import Room
from tests.support.waiting import DEADLINE_S, wait_until


@pytest.fixture(scope="module")
def servers():
    with Servers() as servers:
        yield servers


@pytest.fixture(params=["memory", "server"])
def client(request, servers):
    with (
        SyncClient(*servers.addresses, timeout_s=DEADLINE_S) if request.param == "server" else MemoryClient() as client
    ):
        yield client


async def test_tasks_of_one_loop_take_turns(client):
    async def work():
        async with client.lock("turns") as lock:
            tokens.append(lock.token)
            await asyncio.to_thread(client.kv.put, "turn", "taken")
            assert lock.is_held
            assert tokens[-1] == lock.token
        assert not lock.is_held

    tokens = []
    await asyncio.gather(*(work() for _ in range(4)))
    assert (tokens, client.holder("turns")) == (sorted({*tokens}), None)


async def test_errors_pass_through_the_block(client):
    with pytest.raises(LockBusy):
        async with client.lock("busy"), client.lock("busy", timeout_s=0):
            pass
    assert client.holder("busy") is None


@pytest.mark.parametrize("keys", range(3))
def test_tasks_that_are_cancelled_again_and_again_leave_no_lock_even_if_their_loop_ends(client, keys):
    async def hold():
        async with client.lock("door", ttl_s=3_600):
            await asyncio.Event().wait()

    async def main():
        tasks = [asyncio.create_task(hold()) for _ in range(2)]
        await asyncio.to_thread(wait_until, "they queue", lambda: len(client.kv.list("lock/door/").items) >= keys)
        while sum(task.cancel() for task in tasks):  # noqa: ASYNC110 - anyio cancels each await like this
            await asyncio.sleep(0)
        assert all(task.cancelled() for task in tasks)

    asyncio.run(main())
    with client.lock("door", timeout_s=DEADLINE_S) as lock:
        assert lock.is_held


async def test_a_lost_lock_cancels_the_body(client):
    async def lose():
        async with client.lock("lost") as lock:
            client.kv.delete(lock.key)
            await asyncio.Event().wait()

    with pytest.raises(LeaseLost):
        await lose()
    assert not asyncio.current_task().cancelling()


async def test_a_lease_ends_with_its_block_and_a_lock_doubts_the_bookmark(client):
    with Bookmark() as seen:
        await Room.on(client).page.aio()
        async with client.lease() as lease, client.lock("marked"):
            client.kv.put("present", "yes", lease=lease.id)
            assert not str(seen)
    assert client.kv.get("present") is None


async def test_a_watch_lets_other_tasks_run_and_continues_after_a_cancellation(client):
    watch = client.kv.watch("event")
    with suppress(TimeoutError):
        await asyncio.wait_for(anext(aiter(watch)), 0.01)
    for value in b"1", b"2":
        update, _ = await asyncio.gather(anext(aiter(watch)), asyncio.to_thread(client.kv.put, "event", value))
        assert (update.changes[0].value, update.revision) == (value, watch.revision)
    with pytest.raises(Unreachable):
        await asyncio.gather(anext(aiter(watch)), asyncio.to_thread(client.close))


async def test_a_cancelled_watch_does_not_cost_the_client_its_session(servers):
    with SyncClient(*servers.addresses, timeout_s=DEADLINE_S) as client:
        client.kv.put("visitor", "came")
        assert (session := async_client(client)._calls.session)
        for _ in range(3):
            with suppress(TimeoutError):
                await asyncio.wait_for(anext(aiter(client.kv.watch("quiet"))), 0.01)
            client.kv.put("visitor", "left")
        assert async_client(client)._calls.session is session
