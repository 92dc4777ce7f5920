"""Whether this process traces requests, and which parent spans a request carries.

A request names the spans on whose behalf it is made, so that a server's spans join the traces of its callers. Their ids
(`parents`) are plain strings, so passing them on does not need OpenTelemetry, which only a process that traces imports
(spans.py).
"""

import os
import sys
from contextvars import ContextVar
from typing import Final

Parents = tuple[str, ...]
"""The spans on whose behalf a request is made, as W3C traceparents.  Calls of several traces may share a request."""

STATE_AT: Final = 128
"""If a parent has a W3C tracestate, its traceparent is padded with spaces to this length, and the state follows."""

PARENTS_MAX: Final = 64
"""The limit on parents per request: a server makes a span for each, within one turn."""

parents: ContextVar[Parents] = ContextVar("parents", default=())
"""The current task's parent spans, for its requests to the gateway."""


def is_on() -> bool:
    """Whether the program, or `quorate start`, has loaded OpenTelemetry's SDK, and wants spans of Quorate."""
    if "opentelemetry.sdk.trace" not in sys.modules:
        return False
    return "quorate" not in map(str.strip, os.getenv("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "").split(","))


def chosen(given: Parents) -> Parents:
    """The parents to send with a request, which are the sampled ones.

    If none is sampled, one is sent anyway, because a server would begin its own trace for a request without a parent.
    """
    # A traceparent ends with its flags in hex, whose lowest bit means "sampled".
    sampled = tuple(one for one in given if one[:STATE_AT].rstrip().endswith(tuple("13579bdf")))
    return sampled[:PARENTS_MAX] or given[:1]
