"""A singleton's work runs in one place at a time, and cannot write without its lock."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue

import pytest

from quorate import Client, LeaseLost, SyncClient, singleton
from quorate.replicated.workers import singletons
from quorate.testing import Servers
from tests.support.bank import Bank
from tests.support.waiting import wait_until


async def test_the_next_coroutine_begins_after_the_first_has_cleaned_up(quorate_servers: Servers) -> None:
    events: asyncio.Queue[str] = asyncio.Queue()

    async def work(name: str) -> None:
        events.put_nowait(f"{name} begins")
        try:
            await asyncio.Event().wait()
        finally:
            for _ in range(10):
                await client.kv.put("cleaning", name)
            events.put_nowait(f"{name} ends")

    async with Client(*quorate_servers.addresses, timeout_s=30) as client:
        first = await singleton(client, "shared", lambda: work("a")).__aenter__()
        assert await events.get() == "a begins"
        async with singleton(client, "shared", partial(work, "b")):
            await first.__aexit__()
            assert [await events.get(), await events.get()] == ["a ends", "b begins"]

        assert events.get_nowait() == "b ends"
        assert await client.holder("shared") is None


def test_a_function_starts_again_after_an_error_and_is_woken_at_the_end(
    quorate_servers: Servers, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(singletons, "RESTART_S", 0)
    seen: list[str | None] = []

    def send() -> None:
        try:
            for mail in bank.next_mail.watch():
                seen.append(mail)
                if len(seen) == 1:
                    raise OSError("the mail server is down")
                if mail:
                    bank.mark_sent()
        except LeaseLost:
            seen.append("ended")
            raise

    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client:
        bank = Bank.on(client, "mail")
        bank.post("a", "b")
        with singleton(client, "mailer", send):
            wait_until("the outbox is empty", lambda: None in seen)
        assert seen == ["a", "a", "b", None, "ended"]

    assert caplog.text.count("singleton 'mailer' failed") == 1


def test_the_store_refuses_work_that_has_not_noticed_its_loss(quorate_servers, monkeypatch):
    monkeypatch.setattr("quorate.lock._UNWATCHED_S", 80_000)
    results: SimpleQueue[object] = SimpleQueue()

    async def work() -> None:
        await bank.set.aio({1: 1})
        client.kv.delete(client.kv.list("lock/fenced/").items[0].key)
        calls = bank.set.aio({1: 2}), asyncio.to_thread(bank.set, {1: 3})
        results.put([type(result) for result in await asyncio.gather(*calls, return_exceptions=True)])

    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client:
        bank = Bank.on(client, "fenced")
        with singleton(client, "fenced", work):
            assert results.get(timeout=30) == [LeaseLost, LeaseLost]
            assert bank.balances(1) == [1]


def test_work_is_told_of_its_loss_and_its_jobs_in_other_threads_are_fenced(
    quorate_servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(singletons, "RESTART_S", 0)
    jobs: SimpleQueue[Callable[[Callable[[], object]], object]] = SimpleQueue()
    answers: SimpleQueue[bool] = SimpleQueue()

    def work() -> None:
        answers.put(singleton.wait_until_lost(0.01))
        jobs.put(singleton.fenced(lambda step: step()))
        answers.put(singleton.wait_until_lost())

    def lose_and_write() -> None:
        client.kv.revoke(int(client.kv.list("lock/jobs/").items[0].key.rpartition("/")[2], 16))
        bank.set({1: 2})

    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client, ThreadPoolExecutor(1) as pool:
        bank = Bank.on(client, "jobs")
        with singleton(client, "jobs", work, ttl_s=4):
            first = jobs.get(timeout=30)
            assert not answers.get(timeout=30)
            pool.submit(first, partial(bank.set, {1: 1})).result()
            with pytest.raises(LeaseLost):
                pool.submit(first, lose_and_write).result()
            assert pool.submit(bank.balances, 1).result() == [1], "the fence does not stay on the thread"
            assert answers.get(timeout=30)

            assert jobs.get(timeout=30)(lambda: "runs") == "runs"
            with pytest.raises(LeaseLost):
                first(pytest.fail)
        assert [answers.get_nowait(), answers.get_nowait()] == [False, True]


def test_a_fenced_coroutine_cannot_write_from_another_loop_without_the_lock(quorate_servers, monkeypatch):
    monkeypatch.setattr("quorate.lock._UNWATCHED_S", 80_000)
    results: SimpleQueue[object] = SimpleQueue()

    async def job() -> None:
        client.kv.delete(client.kv.list("lock/loops/").items[0].key)
        await bank.set.aio({1: 1})

    async def work() -> None:
        with pytest.raises(RuntimeError, match="would block the event loop"):
            singleton.wait_until_lost()
        fenced = singleton.fenced(job)
        assert inspect.iscoroutinefunction(fenced)
        with ThreadPoolExecutor(1) as pool:
            results.put(type(pool.submit(asyncio.run, fenced()).exception()))

    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client:
        bank = Bank.on(client, "loops")
        with singleton(client, "loops", work):
            assert results.get(timeout=30) is LeaseLost


def test_mistakes_are_raised_to_the_caller(quorate_servers: Servers) -> None:
    client = Client(*quorate_servers.addresses)

    with pytest.raises(TypeError, match="Write `work`, not"):
        singleton(client, "job", None)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="without arguments"):
        singleton(client, "job", len)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="ttl_s must be"):
        singleton(client, "job", dict, ttl_s=0)
    with pytest.raises(TypeError, match="async with"):
        singleton(client, "job", dict).start()
    with pytest.raises(RuntimeError, match="called outside a singleton's work"):
        singleton.fenced(dict)
    with pytest.raises(RuntimeError, match="called outside a singleton's work"):
        singleton.wait_until_lost()
