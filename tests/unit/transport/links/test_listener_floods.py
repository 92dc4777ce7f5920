"""Clients that send more than the server reads: what ZeroMQ keeps of it is bounded in bytes."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack, suppress

import pytest

from tests.unit.transport.links.harness import RawPeer, Server, port_of, request, until
from transport import keys
from transport.keys import Ring
from transport.limits import LIMITED_BYTES_MAX, LinkLimits
from transport.links.unread import UnreadRequests
from transport.protocol import LIMITED_REQUEST, Code
from transport.wire import decode_body

MIB = 1 << 20
TIGHT = LinkLimits(unread_request_bytes_max=4 * MIB, all_unread_request_bytes_max=8 * MIB)
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
READY = b"\x04\x1c\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER"
DROPPED = "dropped the client 127.0.0.1:"


@pytest.fixture
def always_measured(monkeypatch):
    """The test's process holds the clients too, and memory of earlier tests: its size says nothing."""
    monkeypatch.setattr(UnreadRequests, "has_grown", lambda _: True)
    monkeypatch.setattr("transport.links.listener._REQUEST_CHECK_S", 0.01)


def new_key():
    """A cluster's key."""
    return keys.parse(keys.generate().encode(), "key")


def part(size, *, sent, more=False):
    """The first bytes of one part of a message, as RFC 23 of ZeroMQ frames it."""
    return bytes([2 + more]) + size.to_bytes(8) + bytes(sent)


async def connected(server, stack, opening=GREETING + READY):
    """A plain connection that has sent its opening."""
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", port_of(server.address))))
    connection.setblocking(False)
    await send(connection, opening)
    return connection


async def send(connection, data):
    """Returns whether the server took all of it."""
    try:
        await asyncio.get_running_loop().sock_sendall(connection, data)
    except ConnectionError:
        return False
    return True


def has_ended(connection):
    """Whether the server has closed it."""
    try:
        while connection.recv(4096):
            pass
    except BlockingIOError:
        return False
    except ConnectionError:
        pass
    return True


async def test_a_message_of_endless_parts_ends_its_connection(caplog):
    """With the real limits and the real trigger.  ZeroMQ hands over no part before the last one."""
    async with Server() as server:
        with ExitStack() as stack:
            endless, one = await connected(server, stack), part(MIB, sent=MIB, more=True)

            async def flood():
                for _ in range(1_000):
                    if not await send(endless, one):
                        return
                    await asyncio.sleep(0.002)
                pytest.fail("the server holds a gigabyte")

            # A sender whose window is full can take two minutes to notice the end, while a reader sees it at once.
            flooding = asyncio.create_task(flood())
            await until(lambda: flooding.done() or has_ended(endless), "the connection ends")
            flooding.cancel()
            with suppress(asyncio.CancelledError):
                await flooding

    assert DROPPED in caplog.text
    assert "of its requests wait to be read" in caplog.text


@pytest.mark.usefixtures("always_measured")
@pytest.mark.parametrize("opening", [GREETING + READY, GREETING], ids=["as requests", "in place of a handshake"])
async def test_of_a_crowd_with_unfinished_frames_the_largest_are_dropped(opening):
    """Each is below its own limit.  The small one stays, and so do as many large ones as there is room for."""
    async with Server(limits=TIGHT) as server:
        with ExitStack() as stack:
            small, *large = [await connected(server, stack, opening) for _ in range(6)]
            await send(small, part(15 * MIB, sent=1_000))
            for connection in large:
                await send(connection, part(15 * MIB, sent=3 * MIB))

            await until(lambda: sum(map(has_ended, large)) == 3, "two large ones are left")
            assert not has_ended(small)


@pytest.mark.slow_after(1)
@pytest.mark.usefixtures("always_measured")
@pytest.mark.parametrize("secured", ["no key", "one key", "during a rotation"])
async def test_what_has_been_read_does_not_count(caplog, secured):
    """A client may send many times its limit, in frames large and tiny."""
    key = None if secured == "no key" else new_key()
    ring = Ring(key).installed(new_key()) if secured == "during a rotation" else None
    async with Server(key=key, ring=ring, limits=LinkLimits(unread_request_bytes_max=MIB // 4)) as server:
        with RawPeer(server.address, key=key and (key.server_public, key.client.public, key.client.secret)) as client:
            for sizes in [[100_000]] * 20 + [[0] * 500] * 40:
                server.frames.clear()
                for size in sizes:
                    client.send(request(bytes(size)))
                await until(lambda: len(server.frames) == len(sizes), "they arrive")  # noqa: B023

    assert DROPPED not in caplog.text


@pytest.mark.usefixtures("always_measured")
async def test_a_server_is_bounded_by_its_window_and_never_dropped(caplog):
    """It sends snapshots in frames that no client would."""
    async with Server("s1") as one, Server("s2", limits=TIGHT) as two:
        assert one.tell(two, b"hello")
        await until(lambda: two.frames, "it is known")
        for count in range(2, 12):
            await until(lambda: one.tell(two, bytes(15 * MIB)), "the window is open")
            await until(lambda: len(two.frames) == count, "it arrives")  # noqa: B023

    assert DROPPED not in caplog.text


def test_heartbeats_of_a_year_are_no_unread_requests(monkeypatch):
    """The kernel counts them, and no frame is handed over for them."""
    year_s = 365 * 86_400
    monkeypatch.setattr("transport.links.unread.bytes_read", lambda _: 50 * year_s)
    requests = UnreadRequests(LinkLimits())
    with socket.socket() as quiet:
        connection = requests.connection(quiet.fileno(), 0.0)
        requests.drop_excess(year_s)
        assert not connection.is_dropped

    requests.ended(connection.fd)
    assert not requests.connections


@pytest.mark.usefixtures("always_measured")
async def test_a_socket_that_inherits_a_descriptor_is_not_taken_for_a_client():
    """The news of a connection may be read after its end, when an upload to the HTTP port has its number."""
    async with Server(limits=TIGHT) as server:
        (listener,) = server.links._acceptor._listeners.values()
        with socket.create_server(("127.0.0.1", 0)) as http, socket.create_connection(http.getsockname()) as upload:
            assert not listener._connection(upload.fileno()).is_open()
            assert not listener._requests.connections


async def test_the_checks_go_on_after_a_shortage_of_memory(monkeypatch):
    """That is when they are needed."""
    looks = []

    def has_grown(_):
        looks.append(None)
        raise MemoryError

    monkeypatch.setattr(UnreadRequests, "has_grown", has_grown)
    async with Server():
        await until(lambda: len(looks) > 2, "it looks again")


async def test_a_limited_client_is_told_of_its_limit_and_dropped_in_a_flood(caplog):
    """A client with full rights keeps the limit of 16 MiB."""
    key, large = new_key(), request(bytes(LIMITED_BYTES_MAX), kind=LIMITED_REQUEST, ask=7)
    async with Server(key=key) as server:
        with RawPeer(server.address, key=(key.server_public, key.limited.public, key.limited.secret)) as limited:
            limited.send(large)
            header, body = await limited.receive()
            answer = decode_body(header.kind, body)
            assert (answer.id, answer.code) == (7, Code.TOO_LARGE)
            assert f"limited rights is {LIMITED_BYTES_MAX}" in answer.message
            assert DROPPED not in caplog.text

            for _ in range(10):
                limited.send(large)
            await until(lambda: DROPPED in caplog.text, "it is dropped")
        assert not server.frames

        with RawPeer(server.address, key=(key.server_public, key.client.public, key.client.secret)) as trusted:
            trusted.send(large)
            await until(lambda: server.frames, "it arrives")
