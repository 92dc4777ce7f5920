"""More HTTP connections than the limit: idle ones make room for those with a request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from actors.web.http.actor import Connections, HttpActor
from actors.web.http.limits import IDLE_S
from tests.ports import free_ports
from tests.unit.actors.runtime.harness import Stage
from tests.unit.actors.runtime.virtual_time import story

LIMIT = 3
Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Door:
    """HTTP with room for few."""

    def __init__(self, stage: Stage, port: int) -> None:
        self.stage = stage
        self._port = port
        self._opened: list[Connection] = []

    async def connect(self, sent: bytes = b"") -> Connection:
        """A connection over which this was sent."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        writer.write(sent)
        self._opened.append((reader, writer))
        return reader, writer

    async def ask(self, path: str) -> tuple[int, bytes]:
        """The status and the body of a request with a connection of its own."""
        reader, _ = await self.connect(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
        return int(head.split()[1]), body

    async def stay(self) -> Connection:
        """A connection that has asked, and is kept."""
        reader, writer = await self.connect(b"GET /nothing HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert b" 404 " in await reader.readuntil(b"\r\n\r\n")
        return reader, writer

    def close(self) -> None:
        """All that is left."""
        for _, writer in self._opened:
            writer.close()


@asynccontextmanager
async def opened(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Door]:
    """HTTP that lets few in."""
    monkeypatch.setattr("actors.web.http.actor.connections_max", lambda: LIMIT)
    port = free_ports(1)
    async with Stage() as stage:
        await stage.play(("http", lambda context: HttpActor(context, f"127.0.0.1:{port}")))
        door = Door(stage, port)
        yield door
        door.close()


@story
async def test_a_connection_without_a_request_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """The one that has waited longest, whether it has sent nothing or half of a head."""
    async with opened(monkeypatch) as door:
        waiting = [await door.connect(half) for half in (b"", b"GET / HTTP/1.1\r\nHost:", b"G", b"", b"GET")]
        assert [(await door.ask("/nothing"))[0] for _ in range(3)] == [404] * 3
        assert await waiting[0][0].read() == b""


@story
async def test_a_crowd_that_has_asked_is_let_be(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Further ones are told to come back, but hear how the server is; the log says so once."""
    async with opened(monkeypatch) as door:
        crowd = [await door.stay() for _ in range(LIMIT)]
        assert [await door.ask("/v1/kv/a") for _ in range(2)] == [(503, b"")] * 2
        assert all([(await door.ask(path))[1] for path in ("/health", "/ready", "/metrics")])
        browser, _ = await door.connect(b"GET /v1/watch HTTP/1.0\r\nAccept: text/event-stream\r\n\r\n")
        assert b"\r\n\r\nretry: 1000\n" in await browser.read(), "an EventSource would not come back after a 503"
        assert len([record for record in caplog.records if "limit" in record.getMessage()]) == 1

        crowd[0][1].close()
        await door.stage.settle(1)
        assert (await door.ask("/nothing"))[0] == 404


@story
async def test_a_connection_that_says_nothing_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a while, also in the middle of a head, and behind a request."""
    async with opened(monkeypatch) as door:
        silent = [await door.connect(), await door.connect(b"GET / HTTP/1.1\r\nHost: "), await door.stay()]
        await door.stage.settle(IDLE_S + 1)
        for reader, _ in silent:
            await asyncio.wait_for(reader.read(), 1)


def test_a_flood_does_not_have_all_connections_looked_at_for_each(monkeypatch: pytest.MonkeyPatch) -> None:
    """A full port would spend a millisecond on each newcomer."""
    monkeypatch.setattr("actors.web.http.actor.monotonic", lambda: 1.0)
    held, connections = Mock(**{"fileno.return_value": 7}), Connections("HTTP", asyncio.Protocol, 200)
    for _ in range(250):
        assert connections.let_in(Mock(get_extra_info=lambda _: held)) is not None
    assert held.fileno.call_count == 200
