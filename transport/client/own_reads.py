"""Reads through the port of the own server, which own_server.py has chosen.

A read is sent only once. If it is refused or late, its result is None, and the caller asks the leader. These reads
bypass the queue of requests.py, because their refusals must not pause other calls or make the client doubt the leader.

After such a failure, a circuit breaker ends all reads with None at once, until the server has answered a probe, for
which we copy a caller's read. It is linearizable, so its answer also shows that the server is in touch with the leader.
"""

from typing import Final, NamedTuple

from transport.client import own_server
from transport.client.frames import encode_request
from transport.client.own_server import CALLERS_FAULTS, PROBE_S, CircuitBreaker
from transport.client.requests import Call, PendingCalls
from transport.protocol import LINEARIZABLE, Code, Request, Response, decode_payload, encode_payload
from transport.util.decoding import decoder

OWN: Final = "own"
"""The kind of such a call. Its arguments are a query for the store and a consistency."""


_decode_answer = decoder(tuple[bytes, int, int])
"""Decodes the answer to a read, whose first item is the value."""


class _SentRead(NamedTuple):
    call: Call | None
    """None for a probe."""
    is_linearizable: bool
    began: float
    ends: float
    """When the caller stops waiting."""
    due: float
    """When the server counts as silent. That is later than `ends` if the caller's timeout is short, which is not the
    server's fault.
    """


class OwnReads:
    """The reads of one client at its own server."""

    def __init__(self, calls: PendingCalls) -> None:
        self._calls = calls
        self.address = ""
        """The own server, or "" if there is none."""
        self.asked: dict[int, _SentRead] = {}
        """The reads that await an answer, by the id of their request."""
        self._breaker = CircuitBreaker()
        self._trip_s = 0.0
        """How long the server's last linearizable read took."""

    def use(self, address: str) -> None:
        """Send further reads to this server, or to no server if the address is empty."""
        if address != self.address:
            self.end()
            self.address, self._breaker = address, CircuitBreaker()

    def begin(self, now: float, call: Call) -> None:
        """Send a read, or end it with None."""
        query, consistency = decode_payload(bytes(call.body))
        if self._breaker.is_usable:
            is_linearizable = consistency == LINEARIZABLE
            patience_s = own_server.PATIENCE_S
            if is_linearizable:
                patience_s += 2 * self._trip_s  # The server has to ask the leader.
            # Wait for at most a quarter of the timeout, so that the caller still has time to ask the leader.
            ends = now + min(patience_s, (call.deadline - now) / 4)
            if self._send(bytes(call.body), _SentRead(call, is_linearizable, now, ends, now + patience_s), patience_s):
                return
        elif self._breaker.take_probe(now):
            self._send(encode_payload([query, LINEARIZABLE]), _SentRead(None, True, now, now, now + PROBE_S), PROBE_S)
        _finish(call, None)

    def _send(self, payload: bytes, asked: _SentRead, timeout_s: float) -> bool:
        calls, traces = self._calls, asked.call.traces if asked.call else ()
        request = Request(calls.next_id(), "read", payload, max(1, round(timeout_s * 1000)), traces, for_store=True)
        if not calls.send(self.address, encode_request(request, calls.origin, calls.grant)):
            return False
        self.asked[request.id] = asked
        return True

    def answered(self, now: float, response: Response) -> None:
        """Take the answer to a request in `asked`."""
        call, is_linearizable, began, _, _ = self.asked.pop(response.id)
        try:
            answer = _decode_answer(response.payload)[0] if response.code == Code.OK else None
        except ValueError:
            answer = None
        if answer is None:
            if response.code not in CALLERS_FAULTS:  # A missing right, for example, is not the server's fault.
                self._breaker.refused(now)
        elif is_linearizable:
            self._breaker.worked()
            self._trip_s = now - began
        _finish(call, answer)

    def expire(self, now: float) -> None:
        """End the reads that have waited too long with None, and stop using the server if it is silent."""
        for number, asked in [*self.asked.items()]:
            if asked.due <= now:
                del self.asked[number]
                if asked.call:  # During a probe, the breaker keeps calls away already.
                    self._breaker.timed_out(now)
            if asked.ends <= now:
                _finish(asked.call, None)

    def end(self) -> None:
        """End all reads, and forget the server."""
        self.address = ""
        while self.asked:
            _finish(self.asked.popitem()[1].call, None)


def _finish(call: Call | None, answer: bytes | None) -> None:
    if call and not call.promise.done():
        call.promise.set_result(answer)
