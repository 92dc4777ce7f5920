"""Reads at the server on the client's own host.

Such a read is a short cut, and never the only way. It is sent once. If it is refused, or not answered soon, its result
is None, and the caller asks the leader. The server is then left out until it has answered a linearizable read, which
no caller waits for. So a server that is dead, paused or cut off delays only the calls that were under way.

These reads are apart from requests.py: their refusals must not pause other calls, nor make the client doubt the leader.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from transport.client.connection import ClientLink
from transport.client.frames import encode_request
from transport.client.requests import Call, Calls
from transport.protocol import LINEARIZABLE, Code, Request, Response, decode_payload, encode_payload
from transport.util.decoding import decoder

OWN: Final = "own"
"""The kind of such a call. Its arguments are a query for the store and a consistency."""

PATIENCE_S: Final = 0.1
"""How long the server may take, beyond the trip of a linearizable read."""
PROBE_S: Final = 1.0
"""How often a server that is left out is tried."""

_decode_answer = decoder(tuple[bytes, int, int])


class _Asked(NamedTuple):
    call: Call | None
    """None for a probe."""
    is_linearizable: bool
    began: float
    ends: float
    """When the caller stops waiting."""
    due: float
    """When the server counts as silent. A caller's short timeout does not bring that forward."""


class OwnReads:
    """The reads of one client at its own server."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self.address = ""
        """The own server, or "" if there is none."""
        self.asked: dict[int, _Asked] = {}
        self._probe_at: float | None = None
        """When to try the server again; None unless it is left out."""
        self._trip_s = 0.0
        """How long its last linearizable read took."""

    def choose(self, links: Sequence[ClientLink], leader: str) -> None:
        """Take one of these servers that is on this host. The leader's copy is the newest."""
        here = [link.address for link in links if link.is_up and link.is_on_this_host]
        address = leader if leader in here else self.address if self.address in here else next(iter(here), "")
        if address != self.address:
            self.end()
            self.address, self._probe_at = address, None

    def begin(self, now: float, call: Call) -> None:
        """Send a read, or end it with None."""
        query, consistency = decode_payload(bytes(call.body))
        if self._probe_at is None:
            is_linearizable = consistency == LINEARIZABLE
            patience_s = PATIENCE_S + 2 * self._trip_s * is_linearizable
            # Most of a short timeout is left for the leader.
            ends = now + min(patience_s, (call.deadline - now) / 4)
            if self._send(bytes(call.body), _Asked(call, is_linearizable, now, ends, now + patience_s), patience_s):
                return
        elif self._probe_at <= now:
            self._probe_at = now + PROBE_S
            self._send(encode_payload([query, LINEARIZABLE]), _Asked(None, True, now, now, self._probe_at), PROBE_S)
        _finish(call, None)

    def _send(self, payload: bytes, asked: _Asked, timeout_s: float) -> bool:
        calls, traces = self._calls, asked.call.traces if asked.call else ()
        request = Request(calls.next_id(), "read", payload, max(1, round(timeout_s * 1000)), traces, "", True)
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
            if response.code != Code.REFUSED:  # a missing right is the query's fault, and the leader will say so
                self._probe_at = now + PROBE_S
        elif is_linearizable:
            self._probe_at, self._trip_s = None, now - began
        _finish(call, answer)

    def expire(self, now: float) -> None:
        """End the reads that have waited too long, and leave out a server that is overdue."""
        for number, asked in [*self.asked.items()]:
            if asked.due <= now and self.asked.pop(number).call:
                self._probe_at = now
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
