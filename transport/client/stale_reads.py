"""Sends stale reads to the server on the client's own host, while own_server.py allows that.

If that server refuses a read, answers late or has an old copy, the read goes the usual way, through the client's
`PendingCalls` (requests.py).

A circuit breaker then keeps further reads away from that server. Now and then, a read is also sent to it as a probe,
and a good answer brings the server back into use.
"""

from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple

from transport.client.frames import encode_request
from transport.client.own_server import CALLERS_FAULTS, PATIENCE_S, PROBE_S, CircuitBreaker
from transport.client.requests import Call, PendingCalls, decode_values
from transport.protocol import STALE, Code, Request, Response, Stale, encode_payload
from transport.telemetry import tracing
from transport.wire import WireError

OLD_S: Final = 1.5
"""A copy of this age has missed three heartbeats of the slowest profile: its server is cut off, or behind."""


class _SentStaleReads(NamedTuple):
    """The reads of one request to the own server. due: when we stop waiting for the answer."""

    calls: list[Call]
    is_probe: bool
    """Whether the calls have taken the usual way too."""
    due: float


class StaleReads:
    """The stale reads of one client. One request is under way at a time, and the reads that wait share the next."""

    def __init__(self, calls: PendingCalls) -> None:
        self._calls = calls
        self._address = ""
        self._waiting: list[Call] = []
        """The reads that have come while a request is under way."""
        self.asked: dict[int, _SentStaleReads] = {}
        """The requests that await an answer, by their ids. The client passes responses with these ids to `answered`."""
        self._breaker = CircuitBreaker()

    def begin(self, now: float, call: Call, address: str) -> bool:
        """Take a read for the own server at this address; False if it has to take the usual way."""
        self._address = address
        if not self._breaker.is_usable:
            if self._breaker.take_probe(now):
                self._send(_SentStaleReads([call], is_probe=True, due=now + PROBE_S))
            return False
        if self.asked:
            self._waiting.append(call)
            return True
        return self._ask(now, [call])

    def answered(self, now: float, response: Response) -> None:
        """Take the answer to a request in `asked`."""
        calls, is_probe, _ = self.asked.pop(response.id)
        # A read gets its result here only if its value is a `Stale`, which is an answer with the age of the copy. Any
        # other read is sent again the usual way. `is_fit` says whether the server should stay in use.
        values: Any = [None] * len(calls)
        if response.code == Code.OK:
            with suppress(WireError, ValueError):
                values = decode_values(calls, response.payload)
        is_fit = (response.code == Code.OK or response.code in CALLERS_FAULTS) and not any(map(_is_old, values))
        if is_fit:
            self._breaker.worked()
        else:
            self._breaker.refused(now)
        # A probe's call has also gone the usual way, and gets its answer from there.
        for call, value in () if is_probe else zip(calls, values, strict=True):
            if not is_fit or type(value) is not Stale:
                self._calls.add(call)
            elif not call.promise.done():
                call.promise.set_result(value)
        self._go_on(now)

    def expire(self, now: float) -> None:
        """If an answer is overdue, stop using the server, and have all reads take the usual way."""
        if any(asked.due <= now for asked in self.asked.values()):
            self._breaker.timed_out(now)
            self.hand_over()
        self._go_on(now)

    def hand_over(self) -> None:
        """Have all reads take the usual way."""
        calls = [call for asked in self.asked.values() if not asked.is_probe for call in asked.calls] + self._waiting
        self.asked, self._waiting = {}, []
        for call in calls:
            self._calls.add(call)

    def _go_on(self, now: float) -> None:
        """Send the next batch of waiting reads, unless a request is under way."""
        if self.asked or not self._waiting:
            return
        limits, calls, size = self._calls.limits, list[Call](), 0
        # `for_store` applies to a whole request, so the batch ends where that flag changes.
        for call in next(groupby(self._waiting[: limits.batch_commands_max], attrgetter("for_store")))[1]:
            size += len(call.body)
            if calls and size > limits.batch_bytes_max:
                break
            calls.append(call)
        if self._breaker.is_usable and self._ask(now, calls):
            del self._waiting[: len(calls)]
        else:
            self.hand_over()

    def _ask(self, now: float, calls: list[Call]) -> bool:
        """Send reads that are not a probe. Returns False if they could not be sent."""
        # We wait for at most a quarter of a call's remaining time, so that it can still try another server.
        patience_s = min(PATIENCE_S, (min(call.deadline for call in calls) - now) / 4)
        return self._send(_SentStaleReads(calls, is_probe=False, due=now + patience_s))

    def _send(self, asked: _SentStaleReads) -> bool:
        calls, first = self._calls, asked.calls[0]
        payload = encode_payload([[call.body for call in asked.calls], STALE])
        traces = tracing.chosen(tuple(parent for call in asked.calls for parent in call.traces)) if first.traces else ()
        request = Request(calls.next_id(), "read", payload, round(PROBE_S * 1000), traces, "", first.for_store)
        if not calls.send(self._address, encode_request(request, calls.origin, calls.grant)):
            return False
        self.asked[request.id] = asked
        return True


def _is_old(value: object) -> bool:
    return type(value) is Stale and (value.age_s is None or value.age_s > OLD_S)
