"""Connections that carry little, and connections that carry nothing: only the second kind is given up."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from quorate import Client
from storage.envelope import wrap_queries
from storage.kv.messages.protocol import Changes, decode_result
from tests.support.slow_way import PART_BYTES, SlowWay, slow_way
from tests.unit.transport.client.fakes import FakeServer, Script, Served, ok, row
from tests.unit.transport.client.harness import until
from transport.client import connection as link
from transport.client import requests as calls
from transport.liveness import ConnectionProgress
from transport.protocol import Request, decode_payload


class Told(Script):
    """A server that tells a watch what was changed, and keeps the question when nothing was."""

    def __call__(self, request: Request) -> Served:
        """Answer one request."""
        if request.op != "watch":
            return super().__call__(request)
        (answer,) = decode_payload(self.machine.read(wrap_queries([decode_payload(request.payload)])))
        changes = decode_result(answer)
        return ok(request, answer) if isinstance(changes, Changes) and changes.changes else None


@asynccontextmanager
async def slow_client(script: Script | None = None) -> AsyncIterator[tuple[SlowWay, Client]]:
    """A client whose only server is behind a slow link."""
    script = script or Script()
    with FakeServer(script) as server:
        async with slow_way(server.address) as way:
            script.rows = [row(server, "leader") | {"address": way.address}]
            async with Client(way.address, timeout_s=30) as client:
                yield way, client


@pytest.mark.slow
async def test_a_large_answer_arrives_however_long_it_takes() -> None:
    """As long as some of it comes, the server lives: the connection lasts."""
    async with slow_client() as (way, client):
        value = b"x" * 50 * PART_BYTES
        await client.kv.put("large", value)
        connections = way.connections
        way.pause_s = 0.1

        found = await client.kv.get("large")

        assert found is not None
        assert found.value == value
        assert way.connections == connections


def test_a_connection_that_was_closed_meanwhile_is_not_called_silent() -> None:
    """ZeroMQ's thread closes it, and says so a moment later."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        progress = ConnectionProgress(ours.fileno(), 0.0)
    assert progress.silent_s(0.1) == 0.0


@pytest.mark.slow
async def test_a_watch_leaves_a_server_that_stands_still(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its kernel goes on taking what is sent there; that nothing comes back, not even a heartbeat's answer, tells."""
    monkeypatch.setattr(link, "SILENCE_MS", 1_500)
    async with slow_client() as (way, client):
        connection = client._servers.links[way.address]
        question = asyncio.create_task(client.call("watch", {}, timeout_s=30))
        await asyncio.sleep(0)
        way.is_open.clear()

        await until(lambda: not connection.is_up)

        question.cancel()
        way.is_open.set()
        await until(lambda: connection.is_up)


@pytest.mark.slow
async def test_a_watch_is_told_however_long_it_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    """What comes when the server was asked again already counts: the next answer would take as long."""
    monkeypatch.setattr(calls, "WATCH_S", 0.5)
    async with slow_client(Told()) as (way, client):
        await client.kv.put("large", b"x" * 50 * PART_BYTES)
        watch = await client.kv.watch("large", after=0)
        way.pause_s = 0.04

        async with asyncio.timeout(20):
            update = await anext(aiter(watch))

        assert [change.key for change in update.changes] == ["large"]
