"""`run` stops, and the program does not tell its consumers, since a request is still open."""

import asyncio
import threading
import time

import pytest

from quorate import consume, singleton
from quorate.replicated.workers import draining
from quorate.testing import MemoryClient
from tests.support.consumer import Tally
from tests.support.waiting import DEADLINE_S, wait_until
from transport.system import grace

LEFT_S = 1_000


@pytest.fixture
def memory():
    with MemoryClient() as client:
        yield client


@pytest.fixture
def announce(monkeypatch):
    notice = grace.GraceNotice()
    monkeypatch.setenv(grace.VARIABLE, notice.path)
    monkeypatch.setattr(draining, "OFFER_S", 0.01)

    def announce(left_s, *consumers):
        notice.give(time.monotonic() + left_s)
        wait_until("they have heard it", lambda: all(one._consumer.stop.is_announced for one in consumers))

    yield announce
    notice.remove()


def ready(client):
    """The ready items, each with the marks of its failures."""
    found = client.kv.list("replicated/tally/default/jobs/").items
    return [one.value.decode() + one.key.partition("~")[2] for one in found]


def wait_idle(consumer):
    wait_until("it has found its queue empty", lambda: consumer._consumer._claims.queues.is_empty)


def test_a_lone_consumer_does_a_new_job_though_an_earlier_one_was_long(memory, announce):
    tally = Tally.on(memory)
    with consume(tally.jobs, tally.count) as consumer:
        wait_idle(consumer)
        for seconds in (1, LEFT_S):
            consumer._consumer._drain_policy.note_length(seconds)
        announce(LEFT_S, consumer)
        tally.add(1, 2)
        wait_until("both are done", lambda: tally.counted() == 3)


@pytest.mark.parametrize(("longest_s", "left"), [(1, []), (LEFT_S, ["2", "3"])])
def test_a_backlog_is_taken_only_while_the_longest_job_would_fit(memory, announce, monkeypatch, longest_s, left):
    tally, release, looks = Tally.on(memory), threading.Event(), []
    monkeypatch.setattr(draining, "time_for_jobs_s", lambda: looks.append(1) or LEFT_S)
    tally.add(1, 2, 3)
    with consume(tally.jobs, lambda _: release.wait(DEADLINE_S)) as consumer:
        wait_until("the first runs", lambda: ready(memory) == ["2", "3"])
        consumer._consumer._drain_policy.note_length(longest_s)
        announce(LEFT_S, consumer)
        release.set()
        wait_until("it has decided", lambda: len(looks) > 10 or not ready(memory))
        assert ready(memory) == left


def test_jobs_are_left_to_a_replica_that_stays(memory, announce, monkeypatch):
    monkeypatch.setattr(draining, "OFFER_S", LEFT_S)
    tally, late = Tally.on(memory), []
    with consume(tally.jobs, late.append) as consumer:
        wait_idle(consumer)
        announce(LEFT_S, consumer)
        tally.add(1, 2)
        with monkeypatch.context() as elsewhere:
            elsewhere.setattr(draining, "time_for_jobs_s", lambda: LEFT_S)
            elsewhere.delenv(grace.VARIABLE)
            with consume(tally.jobs, tally.count):
                wait_until("both are done", lambda: late or tally.counted() == 3)
    assert not late


def test_a_long_job_goes_back_and_a_singleton_ends_before_the_kill(memory, announce):
    tally, events = Tally.on(memory), []

    async def hang(*_):
        events.append("began")
        try:
            await asyncio.Event().wait()
        finally:
            events.append("cancelled")

    tally.add(1)
    with consume(tally.jobs, hang), singleton(memory, "clock", hang):
        wait_until("both run", lambda: len(events) == 2)
        announce(0.3)
        wait_until("both have let go", lambda: events.count("cancelled") == 2 and ready(memory) == ["1"])
