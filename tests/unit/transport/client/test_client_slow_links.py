"""Slow links: a client gives an answer the time that its way takes, and what still travels is not sent again."""

from __future__ import annotations

import pytest

from tests.unit.transport.client.harness import A, B, Bench, result_of
from transport.client.requests import STALL_S, WATCH
from transport.limits import SLOW_BYTES_PER_S
from transport.protocol import STALE

MEGABYTE = b"x" * 1_000_000
TRAVEL_S = 3 * len(MEGABYTE) / SLOW_BYTES_PER_S
"""To the leader, and from there to two followers."""


def test_a_megabyte_is_given_the_time_that_it_travels() -> None:
    """It is on its way for seconds on a link of ten megabits; what is behind it waits as long."""
    bench = Bench(attempt_s=2.0, batch_commands_max=1)
    bench.open()
    bench.put(MEGABYTE, 60.0)
    bench.put(b"small", 60.0)
    bench.flush(A)

    for _, request in bench.sent:
        assert request.timeout_ms == pytest.approx((TRAVEL_S + 2.0) * 1000, rel=0.01)
    assert bench.calls.expire(TRAVEL_S + 1.9, "") == set()
    assert bench.calls.expire(TRAVEL_S + 2.5, "") == {A}


def test_an_attempt_after_silence_has_twice_the_time() -> None:
    """Whether nothing was heard at all, or a server that its time was over."""
    bench = Bench(attempt_s=2.0)
    bench.open()
    bench.put(b"a", 60.0)
    bench.flush(A, now=0.0)
    bench.calls.expire(3.0, "")
    bench.flush(B, now=3.0)
    bench.answer(None, code="outcome_unknown", now=7.1)
    bench.flush(A, now=8.0)

    assert [request.timeout_ms for _, request in bench.sent] == pytest.approx([2_000, 4_000, 8_000], abs=2)


def test_a_leader_that_is_gone_costs_no_time_of_the_next() -> None:
    """What is known at once is no silence: the next attempt is as short as the first."""
    bench = Bench(attempt_s=2.0)
    bench.open()
    bench.put(b"a", 60.0)
    bench.flush(A, now=0.0)
    bench.calls.lost(A, "the connection broke")
    bench.flush(B, now=0.1)
    bench.answer(None, code="outcome_unknown", now=0.2)
    bench.flush(A, now=1.0)

    assert [request.timeout_ms for _, request in bench.sent] == pytest.approx([2_000] * 3, abs=2)


def test_the_first_answer_counts_though_others_were_asked_since() -> None:
    """It was slow, not lost; the second one is an answer to nobody."""
    bench = Bench()
    bench.open()
    call, question = bench.put(b"a"), bench.call(STALE, b"q")
    bench.flush(A, now=0.0)
    bench.calls.expire(3.0, "")
    bench.flush(B, now=3.0)

    bench.answer([b"A"], back=4, now=3.1)
    bench.answer([[b"Q"], 1, 0], back=3, now=3.1)

    assert result_of(call) == b"A"
    assert question.result.answer == b"Q"
    bench.answer([b"B"], back=2, now=3.2)
    bench.answer([[b"B"], 1, 0], back=1, now=3.2)
    assert bench.calls.is_idle


def test_slow_answers_are_given_more_time() -> None:
    """Large ones: how long they take shows only when they are there.  Quick ones take the time back."""
    bench = Bench(attempt_s=2.0)
    bench.call(STALE, b"q", 60.0)
    bench.flush(A, now=0.0)
    bench.answer([[b"Q"], 1, 0], now=1.5)
    bench.call(STALE, b"q", 60.0)
    bench.flush(A, now=2.0)
    assert bench.sent[-1][1].timeout_ms > 4_000

    for _ in range(20):
        bench.answer([[b"Q"], 1, 0], now=2.0)
        bench.call(STALE, b"q", 60.0)
        bench.flush(A, now=2.0)

    assert bench.sent[-1][1].timeout_ms < 2_100


@pytest.mark.parametrize(("leads", "after_s"), [(True, STALL_S), (False, STALL_S + TRAVEL_S)])
def test_who_has_lost_its_office_is_left_at_once(leads: bool, after_s: float) -> None:
    """A leader's successor is known: what it was asked goes there, large or small.  To a follower it may travel yet."""
    bench = Bench()
    bench.open()
    bench.put(MEGABYTE, 60.0)
    bench.calls.flush(0.0, A, leads=leads)

    bench.calls.leave(after_s - 0.1, A)
    assert not bench.calls.has_queued
    bench.calls.leave(after_s + 0.1, A)
    assert bench.calls.has_queued


def test_a_question_behind_a_megabyte_is_no_sign_of_silence() -> None:
    """Who leads is asked on the same connection, with a second for the answer."""
    bench = Bench()
    bench.open()
    bench.put(MEGABYTE, 60.0)
    bench.call("members", {}, 1.0)
    bench.flush(A)

    assert bench.calls.expire(1.1, "") == set()


def test_a_watch_is_answered_by_whom_it_was_asked_first() -> None:
    """A server keeps the question as long as ever; what there is to tell may travel for longer."""
    bench = Bench()
    question = bench.call(WATCH, {}, 1_000.0)
    bench.flush(A)
    assert bench.calls.expire(19.9, "") == set()
    assert bench.calls.expire(20.1, "") == {A}
    bench.flush(B, now=20.1)
    assert bench.calls.expire(60.0, "") == set(), "twice the time"

    bench.answer({"told": "late"}, back=2, now=60.0)

    assert question.result == {"told": "late"}
    assert [request.timeout_ms for _, request in bench.sent] == [19_000, 19_000]
