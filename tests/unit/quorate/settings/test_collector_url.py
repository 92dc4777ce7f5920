"""A collector's URL reaches the exporter only if the exporter will not quote it in an error."""

from unittest.mock import Mock

import pytest

from quorate.settings import trace_setup


@pytest.mark.parametrize(
    ("url", "protocol", "is_used"),
    [
        ("shop:secret@collector.invalid:4318", "", False),
        ("htp://shop:secret@collector.invalid", "", False),
        ("http://shop:secret@collector.invalid:port", "", False),
        ("http://shop:12/secret@collector.invalid", "", False),
        ("http://shop:secret@", "", False),
        ("HTTPS://shop:secret%2F@collector.invalid/otlp", "", True),
        ("http://[::1]:4318", "", True),
        ("collector.invalid:4317", "grpc", True),
    ],
)
def test_a_wrong_url_is_reported_without_its_password(monkeypatch, caplog, url, protocol, is_used):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", url)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", protocol)
    monkeypatch.setattr(trace_setup, "_export", export := Mock())
    with trace_setup.exported_traces():
        assert export.called == is_used
    assert ("is not a URL" in caplog.text) != is_used
    assert "secret" not in caplog.text
