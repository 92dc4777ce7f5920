"""Stale reads stay on the client's host while its server's copy is young."""

from __future__ import annotations

from concurrent.futures import Future

import pytest

from transport.client.own_server import PATIENCE_S, PROBE_S
from transport.client.requests import Call, CallLimits, PendingCalls
from transport.client.stale_reads import StaleReads
from transport.protocol import AGE_UNKNOWN_MS, STALE, Code, Response, Stale, encode_payload


class Host:
    """A client's stale reads, with the time and the server in the hands of the test."""

    def __init__(self):
        self.calls = PendingCalls(CallLimits(), lambda *_: True, lambda _: 1.0)
        self.reads = StaleReads(self.calls)

    def ask(self, now, query=b"query"):
        call = Call(STALE, query, now + 5, Future())
        return call if self.reads.begin(now, call, "own") else None

    def answer(self, now, code=Code.OK, age_ms=0):
        ((number, asked),) = self.reads.asked.items()
        self.reads.answered(now, Response(number, code, encode_payload([[one.body for one in asked.calls], 1, age_ms])))


def test_reads_that_wait_share_one_request():
    """Each gets its own answer."""
    host, queries = Host(), [b"a", b"b", b"c", b"d"]
    calls = [host.ask(0, query) for query in queries]
    host.answer(0)
    host.answer(0)
    assert [call.promise.result(0) for call in calls] == [Stale(query, 0) for query in queries]
    assert host.calls.is_idle


@pytest.mark.parametrize(
    "fail",
    [
        lambda host: host.reads.expire(PATIENCE_S),
        lambda host: host.answer(0, Code.DIVERGED),
        lambda host: host.answer(0, age_ms=60_000),
        lambda host: host.answer(0, age_ms=AGE_UNKNOWN_MS),
    ],
    ids=["silent", "in doubt", "cut off", "just started"],
)
def test_an_unfit_server_is_left_out_until_it_gives_a_young_answer(fail):
    """No read is lost, and none waits for the probe."""
    host = Host()
    calls = [host.ask(0), host.ask(0)]
    fail(host)
    assert [*host.calls._queues[STALE]] == calls
    assert not any(call.promise.done() for call in calls)

    for now, age_ms in ((PROBE_S, 60_000), (2 * PROBE_S, 0)):
        assert not host.ask(now)
        host.answer(now, age_ms=age_ms)
    assert host.ask(2 * PROBE_S)
