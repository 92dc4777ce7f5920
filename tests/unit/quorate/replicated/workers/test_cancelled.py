"""The items of a cancelled consumer go back at once, and lose no attempt."""

import asyncio
import threading
from contextlib import nullcontext, suppress

import pytest

from quorate import Client, ClientError, SyncClient, consume
from tests.support.consumer import Tally
from tests.support.waiting import DEADLINE_S, wait_until

PATIENT = {"ttl_s": 3_600, "stop_s": 3_600}


@pytest.fixture
def observer(quorate_servers, monkeypatch):
    monkeypatch.setattr("quorate.client._FINISH_S", DEADLINE_S)
    with SyncClient(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:
        yield client


def keys(client, name):
    return [
        one.key.removeprefix(f"replicated/tally/{name}/") for one in client.kv.list(f"replicated/tally/{name}/").items
    ]


def is_back(client, name):
    return any(key.startswith("jobs/") and "~" not in key for key in keys(client, name))


async def cancel_as_anyio_does(task):
    """At each of its awaits."""
    while task.cancel():  # noqa: ASYNC110 - once in each turn of the loop
        await asyncio.sleep(0)
    assert task.cancelled()


async def write(client):
    with suppress(ClientError):
        while True:
            await client.kv.put("busy", "1")


@pytest.mark.parametrize("name", ["client-stays", "client-closes", "only-client-closes"])
async def test_a_consumer_that_is_cancelled_beside_other_writes_gives_its_item_back(quorate_servers, observer, name):
    began = asyncio.Event()

    async def hang(_):
        began.set()
        await asyncio.Event().wait()

    async def serve():
        try:
            async with nullcontext() if name == "only-client-closes" else consumer:
                await asyncio.Event().wait()
        finally:
            if name != "client-stays":
                await client.close()

    Tally.on(observer, name).add(1)
    async with asyncio.TaskGroup() as group, Client(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:
        consumer = consume(Tally.on(client, name).jobs, hang, **PATIENT)
        async with consumer if name == "only-client-closes" else nullcontext():
            for _ in range(4):
                group.create_task(write(client))
            serving = asyncio.create_task(serve())
            await began.wait()
            await cancel_as_anyio_does(serving)
            await asyncio.to_thread(wait_until, "it is back", lambda: is_back(observer, name))


async def test_a_function_keeps_its_item_through_the_cancellation_and_finishes_it(quorate_servers, observer):
    began, may_end = threading.Event(), threading.Event()

    def handle(_):
        began.set()
        may_end.wait(DEADLINE_S)

    async def serve():
        async with (
            Client(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client,
            consume(Tally.on(client, "function").jobs, handle, **PATIENT),
        ):
            await asyncio.Event().wait()

    Tally.on(observer, "function").add(1)
    serving = asyncio.create_task(serve())
    await asyncio.to_thread(began.wait, DEADLINE_S)
    await cancel_as_anyio_does(serving)
    may_end.set()
    wait_until("it is done", lambda: not any("jobs/" in key for key in keys(observer, "function")))


def test_the_end_of_the_loop_does_not_drop_an_item_on_its_way_back(quorate_servers, observer):
    async def main():
        began, is_sending = asyncio.Event(), asyncio.Event()

        async def hang(_):
            began.set()
            await asyncio.Event().wait()

        async def serve():
            async with Client(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:

                async def wait_in_queue(*_, **__):
                    del client.propose
                    is_sending.set()
                    await asyncio.Event().wait()

                async with consume(Tally.on(client, "loop").jobs, hang, ttl_s=3_600, stop_s=0):
                    await began.wait()
                    client.propose = wait_in_queue

        serving = asyncio.create_task(serve())
        await is_sending.wait()
        return serving

    Tally.on(observer, "loop").add(1)
    asyncio.run(main())
    assert is_back(observer, "loop")
