"""Whether this process traces requests.  OpenTelemetry is imported only if it does (spans.py)."""

from __future__ import annotations

import os
import sys
from contextvars import ContextVar
from typing import Final

Parents = tuple[str, ...]
"""The spans on whose behalf a request is made, as W3C traceparents.  Calls of several traces may share a request."""

STATE_AT: Final = 128
"""A tracestate follows its traceparent at this offset, behind spaces.  Release 0.2.0 reads no further."""

PARENTS_MAX: Final = 64
"""For one request: a server makes a span for each, within one turn."""

parents: ContextVar[Parents] = ContextVar("parents", default=())
"""Those of the present task, for what it asks the gateway."""


def is_on() -> bool:
    """Whether the program, or `start`, has loaded OpenTelemetry's SDK, and wants spans of Quorate."""
    disabled = map(str.strip, os.getenv("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "").split(","))
    return "opentelemetry.sdk.trace" in sys.modules and "quorate" not in disabled


def chosen(given: Parents) -> Parents:
    """Those that travel: the sampled ones.  If none is, one of the others keeps the server from beginning a trace."""
    sampled = tuple(one for one in given if one[:STATE_AT].rstrip().endswith(tuple("13579bdf")))
    return sampled[:PARENTS_MAX] or given[:1]
