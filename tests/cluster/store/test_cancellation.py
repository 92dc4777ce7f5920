"""A cancelled task leaves no lock, place in a queue, lease or watch behind, also if its client closes at once."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from itertools import count

import anyio
import pytest

from quorate import Client, ClientError, NoLeader, NotFound, Replicated, Unreachable, query, singleton
from quorate.internals import feeds_of
from quorate.testing import Servers
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster

TTL_S = 3_600
"""No lease expires during a test."""


@pytest.fixture(scope="module")
def address():
    with Servers() as servers:
        yield servers.addresses[0]


@pytest.fixture(autouse=True)
def patient_close(monkeypatch):
    monkeypatch.setattr("quorate.client._FINISH_S", DEADLINE_S)


@pytest.fixture
async def other(address):
    async with Client(address, timeout_s=DEADLINE_S) as client:
        yield client


@asynccontextmanager
async def busy_client(address):
    """A client with other writes under way, behind which each call has to queue."""

    async def write():
        with suppress(ClientError):
            while True:
                await client.kv.put("seen", "x")

    async with Client(address, timeout_s=DEADLINE_S) as client:
        writers = asyncio.gather(write(), write())
        await client.kv.put("seen", "x")
        yield client
    await writers


async def hold(client, name):
    async with client.lock(name, ttl_s=TTL_S):
        await anyio.sleep_forever()


async def queue_length(client, name):
    return len((await client.kv.list(f"lock/{name}/")).items)


async def until_queued(client, name, length):
    async with asyncio.timeout(DEADLINE_S):
        while await queue_length(client, name) != length:  # noqa: ASYNC110 - the server knows
            await asyncio.sleep(0.01)


async def test_a_cancelled_holder_and_its_waiters_leave_the_queue(address, other):
    async with busy_client(address) as client:
        async with anyio.create_task_group() as group:
            for _ in range(3):
                group.start_soon(hold, client, "report")
            await until_queued(other, "report", 3)
            group.cancel_scope.cancel()
        await until_queued(other, "report", 0)


async def test_no_lease_is_left_whichever_request_is_cancelled(address, other):
    """The grant, the key, the look at the queue, the revoke.  The cancellation hits the client's close too."""

    async def is_cancelled_at(request):
        with anyio.CancelScope() as scope:
            async with Client(address, timeout_s=DEADLINE_S) as client:
                await client.kv.put("seen", "x")
                begin, numbers = client._begin, count()

                def begin_and_cancel(call):
                    begin(call)
                    if next(numbers) == request:
                        scope.cancel()

                vars(client)["_begin"] = begin_and_cancel
                async with client.lock("steps", ttl_s=TTL_S):
                    pass
        assert not client.is_open
        return scope.cancelled_caught

    first = await other.kv.grant(TTL_S)
    for request in range(4):
        assert await is_cancelled_at(request)
    leases = range(first + 1, await other.kv.grant(TTL_S))
    assert leases
    for lease in leases:
        with pytest.raises(NotFound):
            await other.kv.lease(lease)


async def test_a_close_waits_for_a_cancelled_holder_that_cleans_up(address, other):
    is_held = asyncio.Event()

    async def work():
        async with client.lock("tidy", ttl_s=TTL_S):
            try:
                is_held.set()
                await anyio.sleep_forever()
            finally:
                await client.kv.put("tidied", "yes")

    async with busy_client(address) as client:
        holder = asyncio.create_task(work())
        await is_held.wait()
        holder.cancel()
    assert await other.holder("tidy") is None
    assert await other.kv.get("tidied")


async def test_a_close_removes_waiters_and_leaves_a_working_holder_its_lock(address, other):
    async with busy_client(address) as client, client.lock("close", ttl_s=TTL_S) as lock:
        waiter = asyncio.create_task(hold(client, "close"))
        await until_queued(other, "close", 2)
        await client.close()
        with pytest.raises(Unreachable, match="closed"):
            await waiter
        assert [one.key for one in (await other.kv.list("lock/close/")).items] == [lock.key]


async def test_a_singleton_that_is_cancelled_with_its_client_passes_its_lock_on(address, other):
    async def work():
        scope.cancel()
        await anyio.sleep_forever()

    with anyio.CancelScope() as scope:
        async with busy_client(address) as client, singleton(client, "elected", work, ttl_s=TTL_S):
            await anyio.sleep_forever()
    assert await other.holder("elected") is None


async def test_a_waiting_singleton_ends_quietly_with_its_client(address, other, caplog):
    async with (
        other.lock("quiet", ttl_s=TTL_S),
        busy_client(address) as client,
        singleton(client, "quiet", anyio.sleep_forever, ttl_s=TTL_S),
    ):
        await until_queued(other, "quiet", 2)
        await client.close()
        assert await queue_length(other, "quiet") == 1
    assert not [record for record in caplog.records if record.name == "quorate.singleton"]


async def test_a_release_that_times_out_goes_on_in_the_background(other):
    async def fail_once(_lease):
        del other.kv.revoke
        raise NoLeader("no leader")

    async with other.lock("outage", ttl_s=TTL_S):
        other.kv.revoke = fail_once
    await until_queued(other, "outage", 0)


class Board(Replicated, name="board"):
    text: str = ""

    @query
    def shown(self) -> str:
        return self.text


async def test_a_cancelled_watched_query_ends_its_poll(address, monkeypatch):
    monkeypatch.setattr("quorate.replicated.following.change_feed.LINGER_S", 0.01)

    async def follow():
        async for _ in Board.on(client).shown.watch():
            pass

    async with busy_client(address) as client, asyncio.timeout(DEADLINE_S):
        async with anyio.create_task_group() as group:
            group.start_soon(follow)
            group.start_soon(follow)
            while not feeds_of(client):
                await client.status()
            group.cancel_scope.cancel()
        while feeds_of(client) or client._tasks:
            await client.status()
