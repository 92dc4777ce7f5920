"""Clients that have connected and then say nothing for ever: their connections end, and slow ones stay."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress

import pytest

from tests.support.slow_way import PART_BYTES, slow_way
from tests.unit.transport.links.harness import RawPeer, Server, port_of, request, until
from transport.keys import ClusterKey, Ring, RotationStage, generate, parse
from transport.limits import FRAME_BYTES_MAX, SLOW_BYTES_PER_S, LinkLimits

CLIENT = """
import sys, zmq
dealer = zmq.Context().socket(zmq.DEALER)
if sys.argv[2:]:
    dealer.curve_serverkey, dealer.curve_publickey, dealer.curve_secretkey = map(str.encode, sys.argv[2:])
monitor = dealer.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
dealer.connect(sys.argv[1])
monitor.recv_multipart()
print("connected", flush=True)
sys.stdin.read()
"""

SHORT = LinkLimits(caller_heartbeat_ms=100, caller_timeout_ms=2_000)
OLD, NEW = (parse(generate().encode(), "the test") for _ in range(2))

RINGS = pytest.mark.parametrize(
    "ring", [None, Ring(OLD), Ring(OLD, NEW, RotationStage.USING)], ids=["no key", "a key", "two keys"]
)


@asynccontextmanager
async def client_of(server: Server, key: ClusterKey | None) -> AsyncIterator[asyncio.subprocess.Process]:
    """A process that has connected, with its handshake."""
    keys = [] if key is None else [key.server_public, key.client.public, key.client.secret]
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-c", CLIENT, f"tcp://{server.address}", *(part.decode() for part in keys)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        assert process.stdout is not None
        assert await process.stdout.readline() == b"connected\n"
        yield process
    finally:
        process.kill()
        await process.communicate()


def accepted(server: Server) -> Iterator[socket.socket]:
    """Each connection that the server has accepted and not closed, as a copy."""
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # the descriptor that listed them is closed
            if not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                continue
            with socket.socket(fileno=os.dup(int(name))) as one:
                if one.family == socket.AF_INET and one.getsockname()[1] == port_of(server.address):
                    one.getpeername()
                    yield one


def connections(server: Server) -> int:
    """How many there are."""
    return sum(1 for _ in accepted(server))


@pytest.mark.slow
@RINGS
async def test_the_connection_of_a_client_that_stands_still_ends(ring: Ring | None) -> None:
    """Its kernel goes on taking what is sent there.  One that lives may be silent for as long as it likes."""
    key = ring.key if ring else None
    async with (
        Server(ring=ring, limits=SHORT) as server,
        client_of(server, key),
        client_of(server, key) as still,
    ):
        assert connections(server) == 2
        still.send_signal(signal.SIGSTOP)

        await until(lambda: connections(server) < 2, "the server lets go of it")
        await asyncio.sleep(1.5 * SHORT.caller_timeout_ms / 1_000)

        assert connections(server) == 1


async def test_a_large_frame_of_a_client_may_take_as_long_as_a_slow_link_needs() -> None:
    """The answers to heartbeats wait behind it; the server's patience is that of the largest frame."""
    limits = LinkLimits(caller_heartbeat_ms=100)
    assert limits.caller_timeout_ms >= 1_000 * FRAME_BYTES_MAX // SLOW_BYTES_PER_S
    async with Server(limits=limits) as server, slow_way(server.address) as way:
        with RawPeer(way.address) as client:
            client.send(request(b"small"))
            await until(lambda: server.bodies, "it is connected")
            way.pause_s = 0.02
            large = bytes(60 * PART_BYTES)
            client.send(request(large))

            await until(lambda: server.bodies[-1] == large, "it arrives")

        assert way.connections == 1


@RINGS
async def test_the_kernel_watches_over_the_hosts_of_callers(ring: Ring | None) -> None:
    """A host that is gone answers no probe: after a minute its connection ends, also with answers under way."""
    async with Server(ring=ring) as server, client_of(server, ring.key if ring else None):
        for one in accepted(server):
            assert one.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert one.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) < 60
            assert one.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 60_000
        assert connections(server) == 1
