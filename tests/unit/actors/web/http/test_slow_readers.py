"""A client that reads slowly shows progress even if the kernel counts no bytes, as under gVisor."""

import asyncio
import socket
from types import SimpleNamespace

import pytest

from actors.web.etcd.grpc.connection import GrpcCall
from actors.web.http.sending import ResponseWriter
from tests.unit.transport.links.harness import until


def http(transport):
    return ResponseWriter(SimpleNamespace(transport=transport), None, None).taken


def grpc(transport):
    connection = SimpleNamespace(transport=transport, sent=transport.get_write_buffer_size(), is_paused=True)
    call = SimpleNamespace(connection=connection, _sent=0, _stalled_at=(-1, 0, 0))
    return lambda: GrpcCall.taken(call)


@pytest.mark.parametrize("api", [http, grpc])
async def test_only_reading_counts_as_progress(api):
    ours, client = socket.socketpair()  # No kernel has TCP's counts for such a pair.
    transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=ours)
    with client:
        transport.write(bytes(4 << 20))
        taken = api(transport)
        before = taken()
        await asyncio.sleep(0)
        assert taken() == before

        client.recv(1 << 20)
        await until(lambda: taken() != before, "the progress shows")
        transport.abort()
