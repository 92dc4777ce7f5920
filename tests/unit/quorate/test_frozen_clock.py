"""The tools of quorate.testing work while freezegun has stopped the clock."""

import asyncio
import threading
from unittest.mock import patch

import pytest
from freezegun import freeze_time

from quorate import Queue, Replicated, SyncClient, command, consume
from quorate.testing import MemoryClient, Servers

pytestmark = pytest.mark.timeout(120)


class Shop(Replicated, name="shop"):
    outbox: Queue[str]

    @command
    def mail(self, delay_s=0):
        self.outbox.append("ann", delay_s=delay_s)


def test_drain_aio_runs_a_delayed_job():
    shop, sent = Shop.on(client := MemoryClient()), []

    async def send(item):
        sent.append(item)

    async def drain():
        async with consume(shop.outbox, send):
            await shop.mail.aio(600)
            await client.drain_aio(600)

    with client, freeze_time("2024-01-14"):
        asyncio.run(drain())
    assert sent == ["ann"]


async def test_drain_aio_does_not_call_a_mock_of_sleep():
    shop, may_end = Shop.on(client := MemoryClient()), threading.Event()
    with client, consume(shop.outbox, lambda _: may_end.wait()):
        await shop.mail.aio()
        with patch("time.sleep") as sleep, pytest.raises(TimeoutError):
            await client.drain_aio(timeout_s=0.05)
        may_end.set()
    sleep.assert_not_called()


def test_drain_gives_up_on_a_handler_that_hangs():
    shop, may_end = Shop.on(client := MemoryClient()), threading.Event()
    with client, consume(shop.outbox, lambda _: may_end.wait()), freeze_time("2024-01-14"):
        shop.mail()
        with pytest.raises(TimeoutError, match="still has work"):
            client.drain(timeout_s=0.05)
        may_end.set()
        client.drain()


@pytest.mark.slow
@pytest.mark.parametrize("day", ["2024-01-14", "2037-01-14"])
def test_servers_start_under_a_frozen_clock_and_keep_their_timers(day):
    (frozen := freeze_time(day)).start()
    with Servers(2) as servers, SyncClient(*servers.addresses, timeout_s=60) as client:
        try:
            (shop := Shop.on(client)).mail()
        finally:
            frozen.stop()
        sent = threading.Semaphore(0)
        with consume(shop.outbox, lambda _: sent.release()):
            shop.mail(0.1)
            assert all(sent.acquire(timeout=30) for _ in range(2))
