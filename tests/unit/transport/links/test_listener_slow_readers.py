"""Clients that do not read: what waits for them is bounded in bytes, and leaves room for the others."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack

import pytest

from tests.unit.transport.links.harness import RawPeer, Server, request, until
from transport.limits import LinkLimits
from transport.links.unread import Connection, UnreadAnswers, inode_of
from transport.wire import OutgoingMessage

MIB = 1 << 20
SOCKETS_HOLD = 64
"""More megabytes than the kernel and a client that takes one frame keep of one connection."""


async def introduced(server: Server, client: RawPeer) -> bytes:
    """Have the server hear a client; returns where its answers go."""
    heard = len(server.frames)
    client.send(request())
    await until(lambda: len(server.frames) > heard, "the request arrives")
    routing_id = server.frames[-1][3]
    assert routing_id is not None
    return routing_id


async def fill(server: Server, routing_id: bytes, size: int, limit: int, key_file: str = "") -> int:
    """Send answers of this size until the client is full; returns how many that took."""
    for count in range((limit + SOCKETS_HOLD * MIB) // size):
        if server.links.is_full(routing_id, key_file):
            return count
        assert server.links.reply(routing_id, OutgoingMessage("", "client.response", bytes(size)))
        await asyncio.sleep(0.001)
    raise AssertionError("more waits for it than one may have")


@pytest.mark.parametrize("size", [MIB, 40_000])
async def test_who_does_not_read_is_full_until_it_does(size: int) -> None:
    """Large answers or many small ones.  Others are not full by that."""
    limits = LinkLimits(unread_bytes_max=8 * MIB)
    async with Server(limits=limits) as server:
        with RawPeer(server.address, takes_frames=1) as slow, RawPeer(server.address) as other:
            routing_id = await introduced(server, slow)
            count = await fill(server, routing_id, size, limits.unread_bytes_max)
            assert not server.links.is_full(await introduced(server, other))

            for _ in range(count):
                await slow.receive()

            await until(lambda: not server.links.is_full(routing_id), "there is room again")


async def test_a_crowd_leaves_room_for_one_more() -> None:
    """Half is kept for those who have nothing waiting, and a client that goes gives back what was kept for it."""
    limits = LinkLimits(all_unread_bytes_max=32 * MIB)
    async with Server(limits=limits) as server:
        with RawPeer(server.address) as newcomer:
            with ExitStack() as crowd:
                for _ in range(6):
                    slow = crowd.enter_context(RawPeer(server.address, takes_frames=1))
                    await fill(server, await introduced(server, slow), MIB // 4, limits.unread_bytes_max)
                assert 12 * MIB < server.links.stats()["unread_bytes"] < 24 * MIB
                assert not server.links.is_full(await introduced(server, newcomer))

            await until(lambda: not server.links.stats()["unread_bytes"], "nothing waits for those who are gone")


async def test_the_connections_of_one_key_file_leave_room_for_another() -> None:
    """Each new connection may have one large answer, so without a share they would fill all the room."""
    limits = LinkLimits(all_unread_bytes_max=64 * MIB)
    async with Server(limits=limits) as server:
        with ExitStack() as crowd:
            answers = []
            for _ in range(16):
                # The kernel would let its buffer grow until that holds all twelve.
                slow = crowd.enter_context(RawPeer(server.address, takes_frames=1, buffer_bytes=MIB // 8))
                routing_id = await introduced(server, slow)
                answers.append(not server.links.is_full(routing_id, "greedy"))
                for _ in range(12 * answers[-1]):
                    server.links.reply(routing_id, OutgoingMessage("", "client.response", bytes(MIB)))

            assert answers[0]
            assert not all(answers)
            other = await introduced(server, crowd.enter_context(RawPeer(server.address)))
            assert not server.links.is_full(other, "modest")


@pytest.mark.parametrize(("room", "stall_s", "why"), [(128 * MIB, 0.1, "read nothing"), (8 * MIB, 600, "unread")])
async def test_a_client_that_reads_nothing_is_dropped_and_named(monkeypatch, caplog, room, stall_s, why) -> None:
    """After a while, or at once if the answers to its writes exceed all the room."""
    for name in ("STALL_S", "CROWDED_STALL_S"):
        monkeypatch.setattr(f"transport.liveness.{name}", stall_s)
    monkeypatch.setattr("transport.links.listener.STALL_CHECK_S", 0.05)
    async with Server(limits=LinkLimits(all_unread_bytes_max=room)) as server:
        with RawPeer(server.address, takes_frames=1) as slow:
            routing_id = await introduced(server, slow)
            for _ in range(SOCKETS_HOLD):
                server.links.reply(routing_id, OutgoingMessage("", "client.response", bytes(MIB)))

            await until(lambda: why in caplog.text, "the log says why")
            assert "dropped the client 127.0.0.1:" in caplog.text
            await until(
                lambda: not server.links.reply(routing_id, OutgoingMessage("", "client.response", b"")), "it is gone"
            )
            assert not server.links.stats()["unread_bytes"]


async def test_a_kernel_that_does_not_tell_keeps_nobody_from_their_answers() -> None:
    """Where it is not known what was read, everything counts as read."""
    async with Server() as server:
        with RawPeer(server.address) as client:
            routing_id = await introduced(server, client)
            unread = UnreadAnswers(LinkLimits(), taken=lambda _: 0)
            unread.add(routing_id, Connection(client.socket.fileno(), inode_of(client.socket.fileno())))
            for _ in range(100):
                unread.note(routing_id, MIB)

            assert not unread.is_full(routing_id)


def test_connections_that_come_and_go_leave_nothing_behind() -> None:
    """A server that runs for years meets millions of them; of some the descriptor is closed, or not known."""
    unread = UnreadAnswers(LinkLimits(), taken=lambda _: 1)
    for number in range(1_000):
        connection = socket.socket()
        name = number.to_bytes(4, "big")
        fd = connection.fileno() if number % 3 else -1
        unread.add(name, Connection(fd, inode_of(fd)))
        unread.note(name, MIB)
        connection.close()

        assert not unread.is_full(name)

    assert unread.total() == 0
    assert len(unread.readers) < 10
