"""A lost lock stops the commands of its body, and a released lock stops nothing."""

import asyncio
from contextlib import ExitStack, suppress
from contextvars import Context, copy_context
from queue import SimpleQueue
from unittest.mock import Mock
from uuid import uuid4

import pytest

from quorate import Client, Counter, LeaseLost, Queue, Replicated, SyncClient, command, consume, query
from quorate.lock import Lock
from quorate.testing import MemoryClient, Servers
from tests.support.waiting import wait_until


class Till(Replicated, name="till"):
    sold: Counter
    jobs: Queue[int]

    @command
    def sell(self, meanwhile=None):
        self.sold.add()
        if meanwhile:
            meanwhile()

    @command
    def order(self):
        self.jobs.append(1)

    @query
    def count(self):
        return self.sold.value


@pytest.fixture(autouse=True)
def unnoticed(monkeypatch):
    """A holder does not hear that its key is gone, as when it was paused. So only the store can refuse it."""
    monkeypatch.setattr(Lock, "_watch_own_key", lambda _: asyncio.sleep(0))


@pytest.fixture(params=["memory", "server"])
def client(request):
    with MemoryClient() if request.param == "memory" else connect(request.getfixturevalue("quorate_servers")) as client:
        yield client


@pytest.fixture
def till(client):
    return Till.on(client, uuid4().hex)


def connect(servers, kind=SyncClient):
    return kind(*servers.addresses, timeout_s=30)


@pytest.mark.parametrize("lost", [0, 1])
def test_a_command_needs_every_lock_around_it(client, till, lost):
    with client.lock("outer", ttl_s=600) as outer, client.lock("inner", ttl_s=600) as inner:
        till.sell()
        client.kv.delete((outer, inner)[lost].key)
        with pytest.raises(LeaseLost) as caught:
            till.sell()
        assert caught.value.certainly_not_applied
        assert till.count() == 1
    till.sell()
    assert till.count() == 2


def test_the_commit_itself_checks_the_lock(quorate_servers):
    with connect(quorate_servers) as client, client.lock("commit", ttl_s=600) as lock:
        till = Till.on(client, uuid4().hex)
        with pytest.raises(LeaseLost):
            till.sell(Mock(side_effect=lambda: client.kv.delete(lock.key)))
        assert till.count() == 0


@pytest.mark.parametrize("lost", ["lock", "claim", None])
def test_a_lock_inside_a_job_needs_the_lock_and_the_claim(client, till, lost):
    outcomes = SimpleQueue()

    def handle(_):
        with client.lock("job", ttl_s=600) as lock:
            claims = [one.key for one in client.kv.list(vars(till)["_quorate_backend"].prefix + "~queue/").items]
            for key in {"lock": [lock.key], "claim": claims, None: []}[lost]:
                client.kv.delete(key)
            with suppress(LeaseLost):
                till.sell()
        outcomes.put(Context().run(till.count))

    till.order()
    with consume(till.jobs, handle):
        assert outcomes.get(timeout=30) == (lost is None)


async def test_the_bodys_tasks_go_on_after_a_release(client, till):
    async def sell_later():
        await is_released.wait()
        await till.sell.aio()

    is_released = asyncio.Event()
    async with client.lock("tasks"):
        task = asyncio.create_task(sell_later())
    is_released.set()
    await task
    assert till.count() == 1


def test_a_release_does_not_fail_a_command_that_is_under_way(quorate_servers):
    with connect(quorate_servers) as client, ExitStack() as stack:
        till, body = Till.on(client, uuid4().hex), copy_context()
        body.run(stack.enter_context, client.lock("under way"))
        body.copy().run(till.sell, Mock(side_effect=lambda: body.run(stack.close)))
        assert (till.count(), client.holder("under way")) == (1, None)


def test_the_bodys_tasks_stay_fenced_after_a_loss(client, till):
    with pytest.raises(LeaseLost) as caught, client.lock("lost", ttl_s=1) as lock:  # noqa: PT012
        task = copy_context()
        client.kv.revoke(int(lock.key.rpartition("/")[2], 16))
        wait_until("the loss is noticed", lambda: not lock.is_held)
    assert not caught.value.certainly_not_applied
    with pytest.raises(LeaseLost, match="the lock 'lost' is no longer held"):
        task.run(till.sell)
    till.sell()
    assert till.count() == 1


async def test_a_lock_fences_a_new_client_of_its_cluster(quorate_servers):
    async with connect(quorate_servers, Client) as holder, holder.lock("shared", ttl_s=600) as lock:
        await holder.kv.delete(lock.key)
        with connect(quorate_servers) as other, pytest.raises(LeaseLost):
            await Till.on(other).sell.aio()


@pytest.mark.slow
@pytest.mark.parametrize("is_awaited", [False, True])
def test_a_lock_of_another_cluster_does_not_refuse_commands(client, till, is_awaited):
    with Servers() as servers, connect(servers) as holder, holder.lock("foreign"):
        asyncio.run(till.sell.aio()) if is_awaited else till.sell()
    assert till.count() == 1
