"""A time limit does not multiply the work of handlers that run on beyond it."""

import asyncio
import threading
from contextlib import suppress
from math import inf

import pytest

from quorate import SyncClient, command, consume
from quorate.replicated.workers import consumers, overdue
from quorate.testing import MemoryClient
from tests.support.consumer import Tally
from tests.support.waiting import DEADLINE_S, wait_until

LIMIT = {"time_limit_s": 0.05, "retry_s": 0, "stop_s": 0}


class Partner:
    """It answers calls with a number above 0 only once it has recovered."""

    def __init__(self):
        self.calls, self.recovered = [], threading.Event()

    def call(self, job):
        self.calls.append(job)
        if job > 0:
            self.recovered.wait(DEADLINE_S)

    async def call_stubbornly(self, job):
        self.calls.append(job)
        while not self.recovered.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)


@pytest.fixture
def partner():
    yield (partner := Partner())
    partner.recovered.set()


@pytest.fixture
def memory():
    with MemoryClient() as client:
        yield client


@pytest.fixture
def slow_day(monkeypatch):
    """No handler counts as hung, however busy the machine is."""
    monkeypatch.setattr(overdue, "HUNG_LIMITS", inf)
    monkeypatch.setattr(consumers, "_OFFER_EVERY_S", 0.01)


def wait_for_offers(client, name="default"):
    """Wait until an item has gone back twice after its first failure, at no further cost."""
    seen = set()

    def count():
        claims = client.kv.list(f"replicated/tally/{name}/~queue/jobs/claimed/").items
        seen.update(one.key for one in claims if one.key.endswith("~failures=1"))
        return len(seen)

    wait_until("it is offered to others", lambda: count() >= 3)


@pytest.mark.usefixtures("slow_day")
@pytest.mark.parametrize("kind", ["function", "coroutine", "command"])
def test_a_slow_day_at_most_doubles_the_load(quorate_servers, partner, kind):
    class Calling(Tally, name="tally"):
        @command
        def call(self, job: int) -> None:
            partner.call(job)

    with SyncClient(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:
        tally = Calling.on(client, f"slow-{kind}")
        tally.add(*range(1, 7))
        handler = {"function": partner.call, "coroutine": partner.call_stubbornly, "command": tally.call}[kind]
        with consume(tally.jobs, handler, concurrency=2, attempts=1, **LIMIT) as consumer:
            wait_until("it pauses", lambda: len(tally.failed()) >= 4 and not consumer._consumer._slots)
            most = len(partner.calls)
            partner.recovered.set()
            assert most <= 4
            wait_until("it goes on", lambda: not client.kv.list(f"replicated/tally/slow-{kind}/jobs/").items)


@pytest.mark.usefixtures("slow_day")
def test_a_retry_waits_for_the_overdue_function_and_other_jobs_pass_it(memory, partner):
    tally = Tally.on(memory)
    tally.add(1)
    with consume(tally.jobs, partner.call, **LIMIT):
        wait_for_offers(memory)
        tally.add(0)
        wait_until("the next job runs", lambda: {0, 1} <= {*partner.calls})
        assert partner.calls.count(1) == 1
        partner.recovered.set()
        wait_until("it runs again", lambda: partner.calls.count(1) > 1)


@pytest.mark.usefixtures("slow_day")
def test_a_retry_also_waits_for_the_function_of_a_closed_client(quorate_servers, partner):
    for jobs in ([1], []):
        with SyncClient(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:
            tally = Tally.on(client, "reopened")
            tally.add(*jobs)
            with consume(tally.jobs, partner.call, **LIMIT):
                wait_for_offers(client, "reopened")
    assert partner.calls == [1]


@pytest.mark.usefixtures("slow_day")
def test_the_same_key_in_another_store_is_another_job(partner):
    for count in (1, 2):
        with MemoryClient() as client, consume((tally := Tally.on(client)).jobs, partner.call, attempts=1, **LIMIT):
            tally.add(1)
            wait_until("it runs", lambda: len(partner.calls) == count)  # noqa: B023 - it is called at once


def test_jobs_that_hang_for_ever_run_twice_are_dead_lettered_and_do_not_stop_the_queue(memory, partner, monkeypatch):
    monkeypatch.setattr(overdue, "HUNG_LIMITS", 3)
    tally = Tally.on(memory)
    tally.add(1, 2, 3)
    with consume(tally.jobs, partner.call, attempts=5, **LIMIT):
        wait_until("all are dead-lettered", lambda: len(tally.failed()) == 3 and len(partner.calls) >= 6)
    assert sorted(partner.calls) == [1, 1, 2, 2, 3, 3]
    assert {(one.error, one.attempts) for one in tally.failed()} == {(overdue.STILL_HUNG, 5)}


def test_too_many_hung_functions_pause_the_consumer_until_they_end(memory, partner, monkeypatch, caplog):
    monkeypatch.setattr(overdue, "HUNG_LIMITS", 0)
    monkeypatch.setattr(overdue, "HUNG_MAX", 2)
    tally = Tally.on(memory)
    tally.add(1, 2, 3)
    with consume(tally.jobs, partner.call, attempts=1, **LIMIT):
        wait_until("it says so", lambda: "2 of its functions hang" in caplog.text and len(tally.failed()) >= 2)
        assert len(memory.kv.list("replicated/tally/default/jobs/").items) == 1
        partner.recovered.set()
        wait_until("it goes on", lambda: 3 in partner.calls)
