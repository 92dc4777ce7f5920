"""A span for each call of a client, over all its attempts.  Imported only where requests are traced."""

from __future__ import annotations

from typing import Any, Final

from transport.client.own_reads import OWN
from transport.client.requests import COMMANDS, SESSION_COMMANDS, WATCH, Call, Promise
from transport.protocol import LINEARIZABLE, SESSION_OPEN, STALE
from transport.telemetry.spans import as_parents, begin_call, fail

_NAMES: Final = {
    COMMANDS: "write",
    SESSION_COMMANDS: "write",
    LINEARIZABLE: "read",
    STALE: "stale read",
    OWN: "own read",
}


def trace(call: Call) -> None:
    """Begin the span of a call.  A watch waits for long, and a session is no caller's own: these get none."""
    if call.op not in (WATCH, SESSION_OPEN):
        call.promise = promise = _TracedPromise(call.promise, _NAMES.get(call.op, call.op))
        call.traces = as_parents(*promise.spans)


class _TracedPromise:
    """Ends its spans with the call."""

    def __init__(self, promise: Promise, operation: str) -> None:
        self._promise = promise
        self.spans = begin_call(operation)

    def done(self) -> bool:
        if is_done := self._promise.done():
            self._end("cancelled")
        return is_done

    def set_result(self, result: Any, /) -> None:
        self._end("")
        self._promise.set_result(result)

    def set_exception(self, exception: BaseException, /) -> None:
        self._end(type(exception).__name__)
        self._promise.set_exception(exception)

    def _end(self, error: str) -> None:
        for span in self.spans:
            if span.is_recording():
                if error:
                    fail(span, error)
                span.end()
