"""Watches as server-sent events: for programs, which read a status, and for browsers, whose EventSource cannot."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from actors.runtime.actor import Timeout
from actors.web.http import api as http_api
from storage.kv.messages.protocol import decode_query, put
from tests.unit.actors.web.http.fakes import Http
from transport.protocol import decode_payload

BROWSER = {"Accept": "text/event-stream"}
"""What every EventSource sends."""


async def stream(http: Http, path: str, until: bytes, headers: dict[str, str]) -> tuple[int, dict[str, str], bytes]:
    """Status, headers, and the body up to there."""
    async with asyncio.timeout(5):
        reader, writer = await asyncio.open_connection("127.0.0.1", http.port)
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        writer.write(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n{lines}\r\n".encode())
        first, *rest = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        body = await (reader.readuntil(until) if until else reader.read())
        writer.close()
    return int(first.split()[1]), dict(line.split(": ", 1) for line in rest), body


@pytest.fixture
def forgetful(http: Http, monkeypatch: pytest.MonkeyPatch) -> None:
    """A store that has forgotten its first changes."""
    monkeypatch.setattr("storage.kv.state.history.CHANGES_MAX", 2)
    for _ in range(9):
        http.gateway.store.apply(put("k", b"v"))


async def test_proxies_pass_events_on_at_once(http: Http) -> None:
    """nginx keeps an answer back until it has a few kilobytes, unless the answer asks it not to."""
    status, headers, _ = await stream(http, "/v1/watch", b"\n\n", {})

    assert (status, headers["Content-Type"], headers["X-Accel-Buffering"]) == (200, "text/event-stream", "no")


async def test_the_head_of_a_stream_ends(http: Http) -> None:
    """It has no body (RFC 9110, section 9.3.2), and the next request on the connection is answered."""
    async with asyncio.timeout(5):
        reader, writer = await asyncio.open_connection("127.0.0.1", http.port)
        writer.write(
            b"HEAD /v1/watch HTTP/1.1\r\nHost: localhost\r\n\r\nGET /health HTTP/1.0\r\nHost: localhost\r\n\r\n"
        )
        first, second, _ = (await reader.read()).split(b"\r\n\r\n")
        writer.close()

    assert b" 200 " in first.splitlines()[0]
    assert b"Content-Type: text/event-stream" in first
    assert b" 200 " in second.splitlines()[0]


@pytest.mark.parametrize(("since", "status"), [("", 200), ("&since=1", 200), ("&since=9", 400)])
async def test_a_watch_begins_without_reading_a_value(http: Http, since: str, status: int) -> None:
    """A thousand watches that each read a megabyte would hold up other clients' reads for seconds."""
    store = http.gateway.store
    store.apply(put("k", b"x" * 1_000_000))

    assert await http.status_of("GET", f"/v1/watch?key=k{since}") == status

    queries = [decode_payload(request.payload)[0] for request in http.gateway.requests if request.op == "read"]
    assert max(len(store.read(query)) for query in queries) < 1_000
    # `quorate page` sends these with a key file that may allow nothing else.
    assert all(decode_query(query).prefix.startswith("k") for query in queries)


@pytest.mark.usefixtures("forgetful")
async def test_a_watch_from_too_long_ago(http: Http) -> None:
    """410, and the revision to start again from, which is right."""
    status, body = await http("GET", "/v1/watch?since=1")
    assert (status, body["error"]) == (410, "compacted")

    assert await http.status_of("GET", f"/v1/watch?since={body['revision']}") == 200


@pytest.mark.usefixtures("forgetful")
async def test_a_browser_that_was_away_for_too_long(http: Http) -> None:
    """It hears so by an event, since an EventSource stops for good at a 410; its id is where the browser goes on."""
    status, _, body = await stream(http, "/v1/watch?key=k", b"", BROWSER | {"Last-Event-ID": "1"})
    lines = dict(line.split(b": ", 1) for line in body.splitlines() if line)
    assert (status, lines[b"event"]) == (200, b"compacted")

    again = await stream(http, "/v1/watch?key=k", b"\n\n", BROWSER | {"Last-Event-ID": lines[b"id"].decode()})
    assert again[2].startswith(b"event: update\n")


@pytest.mark.parametrize("failure", [("no_leader", "no\nleader"), ("timeout", "late"), Timeout("no answer"), None])
async def test_a_browser_comes_back_after_trouble(http: Http, monkeypatch: pytest.MonkeyPatch, failure: Any) -> None:
    """By itself, after the `retry` of a stream that ends: it would never after a 503.  Programs get that."""
    http.gateway.failure = failure
    if failure is None:
        monkeypatch.setattr(http_api, "STREAMS_MAX", 0)
    status, headers, body = await stream(http, "/v1/watch", b"", BROWSER)

    assert (status, headers["Content-Type"]) == (200, "text/event-stream")
    retry, why = body.decode().splitlines()
    assert (retry, why[:2]) == ("retry: 1000", ": ")
    assert await http.status_of("GET", "/v1/watch") in (503, 504)


async def test_a_browser_does_not_come_back_in_vain(http: Http) -> None:
    """What is wrong with the request stays wrong."""
    assert await http.status("/v1/watch?since=x", BROWSER) == 400
    assert await http.status("/v1/watch", BROWSER | {"Host": "evil.example"}) == 421
