"""Gives each call of a client an OpenTelemetry span, which covers all its attempts.

A call ends when its promise gets a result or an error. So `trace` wraps the promise in one that also ends the span.
This module is imported only if requests are traced.
"""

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
"""The names of spans by the kind of call. An own read goes to the server on the client's host."""


def trace(call: Call) -> None:
    """Begin the span of a call, and have its requests name that span as their parent.

    A watch gets no span because it waits for a long time, and the opening of a session because all callers share it.
    """
    if call.op not in (WATCH, SESSION_OPEN):
        call.promise = promise = _TracedPromise(call.promise, _NAMES.get(call.op, call.op))
        call.traces = as_parents(*promise.spans)


class _TracedPromise:
    """A promise that ends its spans with the call. A call that serves several callers has a span for each of them."""

    def __init__(self, promise: Promise, operation: str) -> None:
        self._promise = promise
        self.spans = begin_call(operation)

    def done(self) -> bool:
        # After a result or an error, the spans have ended already. If they are still open, the caller has given up.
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
        """End the spans that are still open. `error` is "" for a success."""
        for span in self.spans:
            if span.is_recording():
                if error:
                    fail(span, error)
                span.end()
