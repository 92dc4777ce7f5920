"""Maintenance/Snapshot by JSON and gRPC, on a server inside the test.  tests/etcd/ saves one with etcdctl."""

from __future__ import annotations

import asyncio
from base64 import b64decode
from contextlib import aclosing
from hashlib import sha256
from io import BytesIO

import pytest

from actors.raft.apply.backups import VIEWS_MAX
from actors.web.etcd.backend import Backend
from quorate import Client
from storage.backup.file_format import BackupError, BackupReader
from tests.support.api_adapters import Grpc, Json, Refusal, Secured
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster

PATH = "maintenance/snapshot"
VALUES = {f"big/{number}": bytes([number]) * 600_000 for number in range(5)} | {"till": b"0"}


@pytest.fixture
async def server(tmp_path):
    """A server whose backup has three pages."""
    server = Secured(tmp_path)
    async with server.stack, asyncio.timeout(DEADLINE_S):
        await server.start()
        for key, value in VALUES.items():
            await server.kv.put(key, value)
        yield server


@pytest.fixture(params=[Json, Grpc])
async def reader(request, server):
    """A client that may read all keys."""
    return await server.connect(request.param, "reader", "read")


def between_pages(monkeypatch, act):
    """Await `act` before each page that is sent, but the first."""
    backend_ask = Backend.ask

    async def act_and_ask(backend, op, payload, *more):
        if op == "backup" and payload["start"] > "\0" and not payload["keep"]:
            await act()
        return await backend_ask(backend, op, payload, *more)

    monkeypatch.setattr(Backend, "ask", act_and_ask)


def keys_of(data):
    """What a whole backup holds."""
    return {key: value for page in BackupReader(BytesIO(data), "file").pairs() for key, value in page}


async def receive(reader, file):
    """Save a snapshot; returns its messages."""
    messages = []
    async with aclosing(reader.stream(PATH)) as stream:
        async for message in stream:
            file += b64decode(message["blob"])
            messages.append(message)
    return messages


async def ask(server, op, arguments):
    """An operation at Quorate's own port."""
    async with Client(server.native, key=server.folder / "key", timeout_s=DEADLINE_S) as client:
        return await client.call(op, arguments)


async def backed_up_at(server):
    """The metric of the latest backup."""
    return (await ask(server, "metrics", {}))["backup_timestamp_seconds"][0][1]


@pytest.mark.slow_after(1)
async def test_a_snapshot_is_a_backup_of_one_revision(server, reader, monkeypatch):
    """All is deleted and compacted meanwhile.  It ends as etcd's clients expect, and counts as a backup."""
    writer, file, held = await server.connect(Json, "writer"), bytearray(), []
    revision = (await writer.call("kv/range", key=b"till"))["header"]["revision"]

    async def delete_all():
        held.append(server.memory.budget.answers.used)
        await writer.call("kv/deleterange", key=b"\0", range_end=b"\0")
        await writer.call("kv/compaction", revision=(await writer.call("kv/put", key=b"new"))["header"]["revision"])

    between_pages(monkeypatch, delete_all)
    *pieces, last = await receive(reader, file)

    assert keys_of(file) == VALUES
    assert BackupReader(BytesIO(file), "file").head.revision == int(revision) == int(last["header"]["revision"])
    assert b64decode(last["blob"]) == sha256(file[:-32]).digest()
    left = len(file)
    for piece in pieces:
        left -= (size := len(b64decode(piece["blob"])))
        assert (size % 512, int(piece["remaining_bytes"])) == (0, left)
    assert "remaining_bytes" not in last
    assert held[0] == held[1] > 2 * 600_000
    assert await backed_up_at(server)


@pytest.mark.slow_after(1)
async def test_a_snapshot_that_loses_its_view_fails(server, reader, monkeypatch):
    """Newer backups push it out.  What has arrived passes neither for a backup nor with etcdctl."""
    file = bytearray()

    async def begin_others():
        for view in range(VIEWS_MAX):
            await ask(server, "backup", {"view": view})

    between_pages(monkeypatch, begin_others)
    with pytest.raises(Exception, match="try saving it again"):
        await receive(reader, file)

    assert len(file) % 512 == 0
    with pytest.raises(BackupError, match="cut off"):
        keys_of(file)
    assert not await backed_up_at(server)
    assert not server.memory.budget.answers.used


async def test_a_snapshot_needs_all_keys_to_its_end(server, reader, monkeypatch):
    """Its token is narrowed after the first page."""

    async def narrow():
        await asyncio.shield(asyncio.create_task(server.allow("reader", "write", "big/")))

    between_pages(monkeypatch, narrow)
    for size_max in (1_300_000, 0):
        file = bytearray()
        with pytest.raises(Refusal, match="forbidden"):
            await receive(reader, file)
        assert len(file) <= size_max


async def test_json_needs_no_body(server):
    """As `curl -X POST` asks."""
    reader = await server.connect(Json, "reader", "read")
    async with reader.session.post(f"/v3/{PATH}") as response:
        assert (await response.text()).count('"blob"') > 90
