"""A server whose loop stands still, or reads too slowly: it lives on, its memory is bounded, and nothing is lost."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress

import pytest
import zmq

from tests.unit.transport.links.harness import PATIENCE_S, RawPeer, Server, port_of, request, until
from transport.address import parse_address
from transport.client.dealer import MONITORED, make_client_socket
from transport.keys import generate, parse
from transport.limits import LinkLimits
from transport.links.sockets import make_dealer, make_router
from transport.system import filters
from transport.system.tcp import bytes_moved, bytes_queued
from transport.wire import OutgoingMessage

MIB = 1 << 20
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
READY = b"\x04\x1c\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER"
PING = b"\x04\x07\x04PING\x00\x00"
FRAME = bytes([0, len(request())]) + request()

STALLED = """
import asyncio, sys
from tests.unit.transport.links.harness import Server, until
from transport.limits import LinkLimits

async def main():
    async with Server(limits=LinkLimits(caller_heartbeat_ms=int(sys.argv[1]))) as server:
        print(server.address, flush=True)
        frames = int(sys.stdin.readline())
        await until(lambda: len(server.frames) == frames, "all has arrived")
asyncio.run(main())
"""
CLOSING = """
import asyncio, os, sys
from tests.unit.transport.links.harness import Server, until
from transport.limits import LinkLimits
from transport.wire import OutgoingMessage

async def main():
    async with Server(limits=LinkLimits(caller_heartbeat_ms=20, heartbeat_ms=20)) as server:
        print(server.address, flush=True)
        await until(lambda: server.frames, "a request has arrived")
        for peer in sys.argv[1:]:
            server.tell(peer)
            await until(lambda: server.link(peer)["state"] == "up", "the link is up")
        for _ in range(8):
            for peer in sys.argv[1:]:
                assert server.tell(peer, bytes(2 << 20))
            assert server.links.reply(server.frames[0][3], OutgoingMessage("", "test.note", bytes(2 << 20), ""))
        server.links.close(linger_ms=2_000)
        print("closing", flush=True)
        sys.stdin.readline()
        os._exit(0)
asyncio.run(main())
"""


@asynccontextmanager
async def running(program: str, *arguments: str) -> AsyncIterator[tuple[asyncio.subprocess.Process, str]]:
    """A server's process and its address."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, *arguments, stdin=pipe, stdout=pipe, stderr=pipe
    )
    try:
        assert process.stdout is not None
        yield process, (await process.stdout.readline()).decode().strip()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def connect(address: str) -> socket.socket:
    """A plain connection that has done ZeroMQ's handshake."""
    connection = socket.create_connection(("127.0.0.1", port_of(address)), PATIENCE_S)
    return shake_hands(connection)


def shake_hands(connection: socket.socket) -> socket.socket:
    """Greet as a DEALER."""
    with ExitStack() as on_error:
        on_error.enter_context(connection)
        connection.sendall(GREETING)
        received = b""
        while b"READY" not in received:
            if len(received) == len(GREETING):
                connection.sendall(READY)
            received += connection.recv(1) or pytest.fail("the server has hung up")
        on_error.pop_all()
    return connection


def block_until(condition: Callable[[], object], what: str) -> None:
    """Wait, and keep the loop from running."""
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"never happened: {what}"
        time.sleep(0.002)


def is_held_back(connection: socket.socket) -> bool:
    """Send a little, and say whether the other kernel leaves it unacknowledged."""
    connection.sendall(FRAME * 200)
    deadline = time.monotonic() + 0.5
    while bytes_queued(connection.fileno()) and time.monotonic() < deadline:
        time.sleep(0.002)
    return bool(bytes_queued(connection.fileno()))


def takes_no_connection(server: Server) -> bool:
    """Whether an attempt to connect gets no answer."""
    try:
        socket.create_connection(("127.0.0.1", port_of(server.address)), 0.5).close()
    except TimeoutError:
        return True
    return False


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("heartbeat_ms", "theirs"), [(20, b""), (3_600_000, PING)], ids=["its own heartbeat", "the client's heartbeat"]
)
async def test_a_stalled_server_survives_a_reset_behind_many_requests(heartbeat_ms, theirs):
    """libzmq would abort if it had stopped reading that connection."""
    async with running(STALLED, str(heartbeat_ms)) as (process, address):
        with connect(address) as client:
            client.sendall((FRAME + theirs) * 1_200)
            await until(lambda: not bytes_queued(client.fileno()), "the server's kernel has it all")
            await asyncio.sleep(0.1)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await asyncio.sleep(0.1)  # heartbeats fall due

        _, errors = await process.communicate(b"1200\n")

        assert process.returncode == 0, errors


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("who", ["client", "server"])
async def test_a_closing_server_survives_a_reset_by_one_that_has_not_read(who):
    """ZeroMQ also stops reading while the last frames leave."""
    with socket.create_server(("127.0.0.1", 0)) as port, ExitStack() as stack:
        peers = [f"127.0.0.1:{port.getsockname()[1]}"] * (who == "server")
        async with running(CLOSING, *peers) as (process, address):
            other = stack.enter_context(connect(address))
            other.sendall(FRAME)
            if peers:
                other = stack.enter_context(shake_hands(port.accept()[0]))
            assert await process.stdout.readline() == b"closing\n"
            await asyncio.sleep(0.1)
            with suppress(ConnectionError):
                other.sendall(FRAME)
            await asyncio.sleep(0.1)
            other.close()
            await asyncio.sleep(0.1)  # heartbeats fall due

            _, errors = await process.communicate(b"\n")

            assert process.returncode == 0, errors


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_packets_are_discarded_if_the_kernel_refuses_a_filter(host):
    class Unprivileged(socket.socket):
        def setsockopt(self, level, option, value):
            if (level, option) == (socket.SOL_SOCKET, filters._SO_ATTACH_FILTER):
                raise PermissionError
            super().setsockopt(level, option, value)

    with (
        socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET) as port,
        socket.create_connection(port.getsockname()[:2]) as client,
        Unprivileged(fileno=port.accept()[0].detach()) as accepted,
    ):
        filters.set_filter(accepted, filters.DISCARD_ALL)
        assert is_held_back(client)
        with suppress(FileNotFoundError):  # There is no filter to remove.
            filters.set_filter(accepted, None)
        block_until(lambda: not bytes_queued(client.fileno()), "the packets pass again")


async def test_a_client_that_reads_gets_its_last_answer_if_the_kernel_refuses_a_filter(monkeypatch, caplog):
    monkeypatch.setattr("transport.links.backpressure._filter", lambda *_: False)
    async with Server() as server:
        with RawPeer(server.address) as client:
            client.send(request())
            await until(lambda: server.frames, "the request has arrived")
            assert server.links.reply(server.frames[0][3], OutgoingMessage("", "test.note", bytes(8 * MIB), ""))
            server.links.close(linger_ms=int(1_000 * PATIENCE_S))
            assert "dropped the client" not in caplog.text
            assert len((await client.receive())[1]) == 8 * MIB


async def test_the_sockets_of_the_program_are_left_as_they_are(monkeypatch):
    """With a default timeout, Python unblocks each descriptor that it wraps."""
    sizes = iter(range(0, 1 << 60, 200 * MIB))
    monkeypatch.setattr("transport.links.backpressure.resident_bytes", lambda: next(sizes))
    async with Server() as server:
        with socket.create_server(("127.0.0.2", port_of(server.address))) as theirs, ExitStack() as stack:
            stack.callback(socket.setdefaulttimeout, None)
            socket.setdefaulttimeout(PATIENCE_S)
            block_until(lambda: takes_no_connection(server), "the backpressure acts")

            socket.create_connection(theirs.getsockname()).close()
            assert os.get_blocking(theirs.fileno())


@pytest.mark.parametrize("key", [None, parse(generate().encode(), "the test")], ids=["no key", "a key"])
def test_no_socket_has_a_limit_at_which_zeromq_stops_reading(key):
    """That of clients, the listener, and the links of both lanes."""
    with zmq.Context() as ctx, ExitStack() as stack:
        client, monitor = make_client_socket(ctx, parse_address("127.0.0.1:9"), key, MONITORED)
        stack.enter_context(monitor)
        links = [make_dealer(ctx, key, LinkLimits(), urgent=urgent) for urgent in (True, False)]
        sockets = [stack.enter_context(one) for one in (client, make_router(ctx, key, LinkLimits()), *links)]

        assert [one.get(zmq.RCVHWM) for one in sockets] == [0, 0, 0, 0]


@pytest.mark.slow
async def test_a_stalled_server_holds_a_busy_client_back_and_loses_nothing():
    """The client connects during the stall, so the loop has never heard of it.  A quiet one is left alone."""
    async with Server() as server:
        with connect(server.address) as busy, connect(server.address) as quiet:
            sent = []
            block_until(lambda: sent.append(200) or is_held_back(busy), "it is held back")
            quiet.sendall(FRAME)
            block_until(lambda: not bytes_queued(quiet.fileno()), "the quiet client is heard")
            assert bytes_queued(busy.fileno())

            await until(lambda: len(server.frames) == sum(sent) + 1, "all arrives")


@pytest.mark.slow
async def test_a_stalled_server_whose_memory_is_full_takes_no_connection_until_it_has_read(monkeypatch):
    """What a client has sent stays in memory when it hangs up, so to hold each connection back is not enough."""
    sizes = iter(range(0, 1 << 60, 200 * MIB))
    monkeypatch.setattr("transport.links.backpressure.resident_bytes", lambda: next(sizes))

    async with Server() as server:
        block_until(lambda: takes_no_connection(server), "it takes no connection")

        with RawPeer(server.address) as client:
            client.send(request(b"later"))
            await until(lambda: server.bodies == [b"later"], "it serves again")


async def test_a_client_that_outruns_a_running_server_is_held_back_and_others_are_served():
    """The other one's frame is far larger than what a client may be ahead."""
    async with Server(limits=LinkLimits(batch_frames=4)) as server:
        with connect(server.address) as flood, RawPeer(server.address) as other:
            flood.setblocking(False)
            acknowledged, since = 0, time.monotonic()

            def keeps_flooding() -> None:
                time.sleep(0.01)  # a busy loop
                with suppress(BlockingIOError):
                    flood.send(bytes(2_000))  # empty frames

            def is_flood_held() -> bool:
                nonlocal acknowledged, since
                keeps_flooding()
                if acknowledged != (acknowledged := bytes_moved(flood.fileno())[0]):
                    since = time.monotonic()
                return time.monotonic() - since > 0.5

            await until(is_flood_held, "the flood is held back")
            other.send(request(bytes(4 * MIB)))
            await until(lambda: keeps_flooding() or server.frames, "the other is served")


async def test_a_link_to_something_that_sends_unasked_is_made_anew():
    """Its queue has no limit."""
    async with Server() as server:
        with zmq.Context() as ctx, ctx.socket(zmq.ROUTER) as stranger:
            stranger.linger = stranger.sndhwm = 0
            server.tell(f"127.0.0.1:{stranger.bind_to_random_port('tcp://127.0.0.1')}")
            await until(lambda: stranger.poll(0), "it is connected")
            link, _ = stranger.recv_multipart()

            def is_made_anew() -> int:
                for _ in range(2_000):
                    stranger.send_multipart([link, b""])
                return server.dropped("stalled link")

            await until(is_made_anew, "the link is made anew")
