"""A handler's surroundings: its error is in the log, its item keeps newer fields, and its process pool works."""

import asyncio
import multiprocessing
import threading
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from queue import SimpleQueue

import pytest

from actors.edge.gateway.operations.log_tap import entry_of
from quorate import Counter, LeaseLost, Queue, Replicated, SyncClient, Table, command, consume, query, singleton
from quorate.testing import MemoryClient
from tests.support.waiting import DEADLINE_S, wait_until

WHY = "the daily limit is reached"


@dataclass
class OldPayment:
    amount: int


@dataclass
class Payment:
    amount: int
    currency: str = "EUR"


class Old(Replicated, name="till"):
    waiting: Queue[OldPayment]
    later: Queue[OldPayment]
    filed: Table[int, OldPayment]

    @command
    def put_off(self, payment: OldPayment) -> None:
        self.later.append(payment)

    @command
    def file(self, payment: OldPayment) -> None:
        payment.amount += 1
        self.filed[payment.amount] = payment

    @command
    def file_failed(self) -> None:
        for one in self.waiting.failed():
            assert one.item
            self.file(one.item)


class New(Replicated, name="till"):
    waiting: Queue[Payment]
    later: Queue[Payment]
    filed: Table[int, Payment]
    total: Counter

    @command
    def submit(self, payment: Payment) -> None:
        self.waiting.append(payment)

    @command
    def count(self) -> int:
        self.total.add(1)
        return self.total.value

    @query
    def handled(self) -> list[Payment]:
        return [*self.later, *self.filed.values()]


@pytest.fixture
def memory():
    with MemoryClient() as client:
        New.on(client).submit(Payment(987_654, "JPY"))
        yield client


def fail(*_):
    raise ValueError(WHY + "\nERROR forged\x1b[2J")


@pytest.mark.parametrize(("name", "added"), [("put_off", 0), ("file", 1)])
def test_an_old_command_as_handler_keeps_the_new_fields_of_its_item(memory, name, added):
    old = Old.on(memory)
    with consume(old.waiting, getattr(old, name)):
        memory.drain()
    assert New.on(memory).handled() == [Payment(987_654 + added, "JPY")]


def test_a_failed_item_that_old_code_moves_keeps_its_new_fields(memory):
    old = Old.on(memory)
    with consume(old.waiting, fail, attempts=1):
        memory.drain()
    old.file_failed()
    assert New.on(memory).handled() == [Payment(987_655, "JPY")]


@pytest.mark.parametrize(("setting", "is_shown"), [("", True), ("false", False), ("flase", False)])
@pytest.mark.parametrize("is_job", [True, False])
def test_an_errors_text_is_in_the_programs_log_and_in_no_servers(
    memory, caplog, monkeypatch, is_job, setting, is_shown
):
    monkeypatch.setenv("QUORATE_LOG_ERROR_TEXT", setting)
    with consume(New.on(memory).waiting, fail) if is_job else singleton(memory, "mailer", fail):
        wait_until("the failure is logged", lambda: "ValueError" in caplog.text)
    assert (WHY in caplog.text) == is_shown
    assert ("neither true nor false" in caplog.text) == (setting == "flase")
    assert not any(text in caplog.text for text in ("987654", "\nERROR forged", "\x1b"))
    assert WHY not in str([entry_of(record) for record in caplog.records])


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError])
@pytest.mark.parametrize("place", ["function", "coroutine", "subtask"])
def test_a_base_exception_fails_only_its_own_job(memory, caplog, kind, place):
    handled, till = SimpleQueue(), New.on(memory)

    def function(payment):
        if payment.currency == "JPY":
            raise kind
        handled.put(payment)

    async def coroutine(payment):
        function(payment)

    async def subtask(payment):
        await asyncio.create_task(coroutine(payment))

    till.submit(Payment(1))
    with consume(till.waiting, locals()[place], attempts=1):
        assert handled.get(timeout=DEADLINE_S) == Payment(1)
    assert "attempt 1 of 1, and is dead-lettered" in caplog.text
    assert kind.__name__ in caplog.text


def count(client):
    return New.on(client).count()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_job", [True, False])
def test_a_pool_that_forks_inside_the_work_serves_it_and_later_callers(quorate_servers, is_job):
    counts = SimpleQueue()
    with (
        SyncClient(*quorate_servers.addresses, timeout_s=30) as client,
        ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool,
    ):

        def work(*_):
            counts.put(pool.submit(count, client))

        till = New.on(client)
        till.submit(Payment(1))
        with consume(till.waiting, work) if is_job else singleton(client, "pooled", work):
            first = counts.get(timeout=DEADLINE_S).result(DEADLINE_S)
        assert pool.submit(count, client).result(DEADLINE_S) == first + 1


def test_a_singleton_ends_without_a_renewal_when_its_lease_is_revoked(memory):
    began, ended = threading.Event(), threading.Event()

    def work():
        began.set()
        singleton.wait_until_lost()
        with pytest.raises(LeaseLost):
            count(memory)
        ended.set()

    with singleton(memory, "mailer", work, ttl_s=80_000):
        assert began.wait(DEADLINE_S)
        memory.kv.revoke(int(memory.holder("mailer").key[-16:], 16))
        assert ended.wait(DEADLINE_S)
