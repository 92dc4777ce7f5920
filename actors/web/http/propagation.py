"""Finds the trace that a request's headers name, so that the server's span becomes a part of the client's trace.

The variable OTEL_PROPAGATORS chooses the formats, such as W3C's `traceparent`.  Only the tracing of HTTP (traced.py)
and of etcd's API imports this module, because OpenTelemetry is optional.
"""

from collections.abc import Collection

from opentelemetry.context import Context
from opentelemetry.propagators.textmap import Getter, TextMapPropagator
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from transport.telemetry.logs import logger

Headers = Collection[tuple[bytes, bytes]]

try:
    # The import itself loads the propagators that the variable names.
    from opentelemetry.propagate import get_global_textmap
except ValueError:
    logger("quorate.http").warning(
        "OTEL_PROPAGATORS names a propagator that is not installed, so tracecontext is used instead"
    )

    def get_global_textmap() -> TextMapPropagator:
        """The default.  A platform's variable must not keep a server from starting."""
        return TraceContextTextMapPropagator()


class _Getter(Getter[Headers]):
    """Lets a propagator look up headers among raw pairs of bytes, whatever their case."""

    def get(self, carrier: Headers, key: str) -> list[str] | None:
        wanted = key.lower().encode()
        return [value.decode("latin-1") for name, value in carrier if name.lower() == wanted] or None

    def keys(self, carrier: Headers) -> list[str]:
        return [name.lower().decode("latin-1") for name, _ in carrier]


def context_of(headers: Headers) -> Context:
    """The caller's context.  It is empty if the headers name no trace, or are malformed."""
    try:
        return get_global_textmap().extract(headers, Context(), _Getter())
    except ValueError:
        return Context()
