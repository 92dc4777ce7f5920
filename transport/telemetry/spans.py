"""Spans of OpenTelemetry.  They name operations, routes and codes; an error's text stays out, as it may have a key.

A request carries its parent spans as texts (`Parents`). Each is a W3C traceparent, and its tracestate follows from the
offset `STATE_AT` on. `as_parents` writes such texts, and `begin` reads one.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from opentelemetry.context import Context, attach
from opentelemetry.trace import Span, SpanKind, StatusCode, get_current_span, get_tracer, set_span_in_context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from transport.telemetry.tracing import STATE_AT, Parents, parents

_STATE_CHARS_MAX: Final = 512
"""How much of a tracestate W3C asks to pass on."""

_tracer = get_tracer("quorate")
_w3c = TraceContextTextMapPropagator()
_callers: Final[ContextVar[list[Callable[[], list[Span]]]]] = ContextVar("quorate_callers")
"""Holds the function that `on_behalf_of` was given. It is in a list, so that emptying the list also affects the tasks
that have inherited the context.
"""


def begin_call(operation: str) -> list[Span]:
    """Start a client span as a child of the program's current span, or of each span that shares the request."""
    attributes = {"db.system.name": "quorate", "db.operation.name": operation}
    callers = [set_span_in_context(span) for spans in _callers.get(()) for span in spans()]
    return [
        _tracer.start_span(f"quorate {operation}", context, SpanKind.CLIENT, attributes)
        for context in callers or (None,)
    ]


@contextmanager
def on_behalf_of(spans: Callable[[], list[Span]]) -> Iterator[None]:
    """Make some spans the parents of this task's requests, as when it works for a batch of calls.

    `spans` is called again for each request, so its result may change.
    """
    # The list is emptied instead of resetting the variable. A coroutine that is garbage collected runs its `finally` in
    # another context, where `reset` would raise.
    _callers.set(callers := [spans])
    try:
        yield
    finally:
        callers.clear()


def begin_method(label: str) -> Span:
    """Start the span of a replicated method. Call it in the method's own context, where the span stays current."""
    span = _tracer.start_span(f"quorate {label}", attributes={"quorate.method": label})
    attach(set_span_in_context(span))
    return span


def begin_job(queue: str, attempt: int) -> Span:
    """Start the span of a job. Call it in the job's own context, where the span stays current."""
    attributes: dict[str, str | int] = {
        "messaging.system": "quorate",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": queue,
        "quorate.attempt": attempt,
    }
    span = _tracer.start_span(f"quorate process {queue}", kind=SpanKind.CONSUMER, attributes=attributes)
    attach(set_span_in_context(span))
    return span


def end_method(span: Span, attributes: Mapping[str, str | int], error: BaseException | None) -> None:
    """End the span of a replicated method or of a job."""
    span.set_attributes(attributes)
    if error is not None:
        fail(span, type(error).__name__)
    span.end()


def begin(name: str, parent: str, attributes: Mapping[str, str]) -> Span:
    """Start a server span below `parent`, a text from `as_parents`. An empty or invalid one begins a new trace."""
    headers = {"traceparent": parent[:STATE_AT]}
    if state := parent[STATE_AT : STATE_AT + _STATE_CHARS_MAX]:
        headers["tracestate"] = state
    return begin_in(_w3c.extract(headers), name, attributes)


def begin_in(context: Context, name: str, attributes: Mapping[str, str]) -> Span:
    """Start a server span as a child of the context's span."""
    return _tracer.start_span(name, context, SpanKind.SERVER, attributes)


def fail(span: Span, error: str) -> None:
    """Mark a span with the code of its error."""
    span.set_attribute("error.type", error)
    span.set_status(StatusCode.ERROR)


def as_parents(*spans: Span) -> Parents:
    """The spans as W3C traceparents."""
    found = []
    for span in spans:
        headers: dict[str, str] = {}
        _w3c.inject(headers, set_span_in_context(span))
        if state := headers.get("tracestate"):
            # A tracestate is a list with commas. If it is too long, cut it after the last member that fits.
            whole_members = f"{state},"[: _STATE_CHARS_MAX + 1].rpartition(",")[0]
            found.append(headers["traceparent"].ljust(STATE_AT) + whole_members)
        elif headers:
            found.append(headers["traceparent"])
    return tuple(found)


def present() -> Parents:
    """The program's current span as a parent, or () if there is none."""
    return as_parents(get_current_span())


@contextmanager
def within(span: Span) -> Iterator[Span]:
    """In a server: make a span the parent of this task's requests to the gateway, and end it after the `with` block."""
    token = parents.set(as_parents(span))
    try:
        yield span
    except Exception as error:
        fail(span, type(error).__name__)
        raise
    finally:
        parents.reset(token)
        span.end()
