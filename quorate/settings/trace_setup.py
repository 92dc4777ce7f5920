"""Exports the traces of a server's process with OpenTelemetry's SDK, as the standard OTEL_* variables say.

Platforms set these variables for all their programs, so they may not be meant for us. A server that cannot trace
therefore only warns, and runs without traces. The variables may contain secrets, which the SDK would log if they are
malformed, so we check the headers and the endpoint first. A program with a `Node` sets up tracing itself.
"""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from threading import Thread
from typing import Final
from urllib.parse import unquote, urlsplit

from transport.telemetry.logs import describe_error, logger
from transport.version import __version__

FLUSH_S: Final = 0.5
"""How long the end of the process waits for the collector.  The SDK would wait for half a minute."""

_OTLP: Final = {"http/protobuf": "otlp_proto_http", "grpc": "otlp_proto_grpc"}
"""For each value of OTEL_EXPORTER_OTLP_PROTOCOL, the name of the entry point that provides its exporter."""

_log = logger("quorate.start")


@contextmanager
def exported_traces() -> Iterator[None]:
    """Export spans, if the environment names a collector or an exporter.  The last ones are sent at the end."""
    with ExitStack() as at_end:
        _configure(at_end)
        yield


def _configure(at_end: ExitStack) -> None:
    # This is a list of exporters with commas between them. Without one, an endpoint alone asks for OTLP.
    wanted = (os.getenv("OTEL_TRACES_EXPORTER") or ("otlp" if _otlp("ENDPOINT") else "none")).lower()
    if wanted == "none" or os.getenv("OTEL_SDK_DISABLED", "").lower() == "true":
        return
    # We check the headers first, because the exporter's HTTP client would log an invalid one, with its secret. A header
    # may contain only tabs and the printable characters of Latin-1.
    if any(re.search(r"[^\t -~\xa0-\xff]", unquote(header).strip()) for header in (_otlp("HEADERS") or "").split(",")):
        _log.warning(
            "no traces: OTEL_EXPORTER_OTLP_HEADERS contains a character that is not allowed in a header, such as a "
            "line break"
        )
        return
    protocol = _otlp("PROTOCOL") or "http/protobuf"
    names = [_OTLP.get(protocol, protocol) if name == "otlp" else name for name in map(str.strip, wanted.split(","))]
    # The exporter would also quote a URL that it cannot use, with its password.
    if _OTLP["http/protobuf"] in names and (endpoint := _otlp("ENDPOINT")) and not _is_http_url(endpoint):
        _log.warning(
            "no traces: OTEL_EXPORTER_OTLP_ENDPOINT or OTEL_EXPORTER_OTLP_TRACES_ENDPOINT is not a URL such as "
            "http://HOST:4318. Begin it with http:// or https://, and percent-encode any punctuation in its password"
        )
        return
    try:
        at_end.callback(_flush, _export(names))
    except ImportError:
        _log.warning(
            "no traces: OpenTelemetry is missing; add the extra otel "
            "(pip install opentelemetry-exporter-otlp-proto-http opentelemetry-sdk)"
        )
    except KeyError as error:  # No entry point has that name.
        _log.warning(
            "no traces: the exporter %s is not installed. The extra otel provides only OTLP over http/protobuf", error
        )
    except Exception as error:
        _log.warning(
            "no traces: OpenTelemetry rejected its settings. Check the OTEL_* variables: %s", describe_error(error)
        )
    else:
        _log.info("traces are exported: %s", wanted)


def _is_http_url(text: str) -> bool:
    try:
        url = urlsplit(text.lstrip())
        has_address = bool(url.hostname) and url.port != 0  # Reading `port` raises ValueError if it is no number.
    except ValueError:
        return False
    # A slash or a backslash in the password ends the address early, and the rest would be logged as the path.
    is_whole = url.netloc.count("@") == text.count("@") and "\\" not in url.netloc
    return url.scheme in ("http", "https") and has_address and is_whole


def _otlp(setting: str) -> str | None:
    """The value of an OTLP setting. The variable for traces wins over the general one."""
    return os.getenv(f"OTEL_EXPORTER_OTLP_TRACES_{setting}") or os.getenv(f"OTEL_EXPORTER_OTLP_{setting}")


def _export(exporters: list[str]) -> Callable[[], object]:
    """Start the exporters; returns what shuts them down."""
    from importlib.metadata import entry_points

    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor
    from opentelemetry.trace import set_tracer_provider

    own = Resource.create({"service.name": "quorate", "service.version": __version__})
    # The merge lets variables such as OTEL_SERVICE_NAME win over our names. The SDK's own exit hook stays off, because
    # `_flush` does that work with a time limit.
    provider = TracerProvider(resource=own.merge(OTELResourceDetector().detect()), shutdown_on_exit=False)
    for name in exporters:
        exporter = entry_points(group="opentelemetry_traces_exporter")[name].load()
        provider.add_span_processor(BatchSpanProcessor(exporter()))
    set_tracer_provider(provider)
    return provider.shutdown


def _flush(shut_down: Callable[[], object]) -> None:
    """Send the last spans in a thread, so that we can stop waiting for a collector that does not answer."""
    thread = Thread(target=shut_down, daemon=True)
    thread.start()
    thread.join(FLUSH_S)
    if thread.is_alive():
        _log.warning("the collector did not answer within %g s, so the last spans are lost", FLUSH_S)
