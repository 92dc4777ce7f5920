"""The local socket admits only the holders of its tickets, proves itself to them, and bounds what they cost."""

from __future__ import annotations

import asyncio
import os
from contextlib import contextmanager
from time import monotonic
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from tests.support.waiting import DEADLINE_S
from transport.address import Address
from transport.client.local_route import CommitTimes, ConnectionPool, LocalRoute, NotSentError, _receive
from transport.client.requests import CallLimits, PendingCalls
from transport.limits import LinkLimits
from transport.links.context import Drops
from transport.links.local_listener import LocalListener
from transport.local_socket import LENGTH, LOCAL_BYTES_MAX, SocketTicket, framed
from transport.protocol import LIMITED_REQUEST, RESPONSE, Code, Response, encode_payload
from transport.system import unix_sockets
from transport.system.descriptors import is_socket
from transport.wire import OutgoingMessage, encode_body


@contextmanager
def listening(cluster_id=str, handshake_ms=1_000 * DEADLINE_S, **limits):
    """A listener, and a limited ticket.  A request is the size of its answer, which names its kind and sender."""

    def answer(arrived):
        for header, _, body, routing_id in arrived:
            response = Response(0, Code.OK, bytes(int(body)), f"{header.kind} {routing_id.decode()}")
            listener.reply(OutgoingMessage("", RESPONSE, encode_body(response), ask=-header.ask))

    loop, limits = asyncio.get_running_loop(), LinkLimits(handshake_ms=handshake_ms, **limits)
    listener = LocalListener(loop, limits, drops=Drops(monotonic), cluster_id=cluster_id, on_frames=answer)
    try:
        yield listener, listener.ticket(b"ann", 1, is_limited=True)
    finally:
        listener.close()


def ask(pool, size=0):
    return asyncio.to_thread(pool.ask, b"%d" % size, monotonic() + DEADLINE_S)


async def ends(socket):
    with pytest.raises(ConnectionError):
        await asyncio.to_thread(lambda: [_receive(socket, monotonic() + DEADLINE_S) for _ in range(2)])


@pytest.mark.parametrize("is_abstract", sorted({unix_sockets.IS_LINUX, False}))
async def test_a_request_counts_as_one_of_the_tickets_holder(monkeypatch, is_abstract):
    monkeypatch.setattr(unix_sockets, "IS_LINUX", is_abstract)
    with listening() as (listener, ticket):
        answer = await ask(ConnectionPool(ticket), 1 << 20)
        assert (answer.message, len(answer.payload), listener.unsent_bytes) == (f"{LIMITED_REQUEST} ann", 1 << 20, 0)
    assert not os.path.lexists(ticket.name)  # noqa: ASYNC240


@pytest.mark.parametrize("folder", ["missing", "long" * 40])
async def test_without_a_place_for_the_socket_there_is_no_ticket(monkeypatch, tmp_path, folder):
    monkeypatch.setattr(unix_sockets, "IS_LINUX", False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / folder))
    with listening() as (_, ticket):
        assert ticket is None


async def test_a_ticket_that_is_changed_or_of_another_server_sends_no_request():
    with listening() as (listener, ticket), listening() as (_, other):
        widened = replace(ticket, holder=listener.ticket(b"ann", 1, is_limited=False).holder)
        for wrong in (widened, replace(other, name=ticket.name), replace(ticket, user=ticket.user + 1)):
            with pytest.raises(NotSentError):
                await ask(ConnectionPool(wrong))
        assert not listener.requests


async def test_a_process_that_takes_the_name_of_an_ended_server_gets_no_request():
    with listening() as (_, ticket):
        rest = asyncio.get_running_loop().create_future()

    async def echo_the_proof(reader, writer):
        writer.write(framed(bytes(16)))
        writer.write(framed((await reader.read(1_000))[20:52]))
        rest.set_result(await reader.read(1))
        writer.close()

    async with await asyncio.start_unix_server(echo_the_proof, ticket.name):
        with pytest.raises(NotSentError):
            await ask(ConnectionPool(ticket))
        assert await rest == b""


async def test_a_ticket_is_for_one_cluster():
    ids = ["first"]
    with listening(lambda: ids[-1]) as (listener, ticket):
        await ask(pool := ConnectionPool(ticket))
        ids.append("recovered")
        assert ((await ask(pool)).code, listener.requests) == (Code.OUTCOME_UNKNOWN, 1)


@pytest.mark.parametrize("sent", [LENGTH.pack(LOCAL_BYTES_MAX + 1), framed(b"0") * 2, framed(b"9000000")])
async def test_a_connection_over_a_limit_ends_and_makes_room(sent):
    with listening(local_connections_max=1, unread_bytes_max=1_000) as (listener, ticket):
        await ask(pool := ConnectionPool(ticket))
        with pytest.raises(NotSentError):
            await ask(ConnectionPool(ticket))

        pool._idle[0].send(sent)

        await ends(pool._idle[0])
        assert ((await ask(ConnectionPool(ticket))).code, listener.unsent_bytes) == (Code.OK, 0)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_servers_forked_child_keeps_no_connection_open():
    with listening() as (listener, ticket):
        await ask(pool := ConnectionPool(ticket))
        held = [listener._socket, *(one.socket for one in listener._connections.values())]
        if not (child := os.fork()):
            os._exit(sum(is_socket(one.fileno()) for one in held))
        assert await asyncio.to_thread(os.waitpid, child, 0) == (child, 0)
        assert (await ask(pool)).code == Code.OK


async def test_a_silent_stranger_is_dropped():
    with listening(handshake_ms=1) as (_, ticket):
        socket = unix_sockets.UnixSocket()
        socket.connect(ticket.name)
        await ends(socket)


@pytest.mark.parametrize(("port", "is_used"), [(1, True), (2, False)])
def test_a_client_does_not_go_past_a_proxy(port, is_used):
    route = LocalRoute(PendingCalls(CallLimits(), lambda *_: True, float))
    route.choose(SimpleNamespace(where=Address("127.0.0.1", port)))
    route.answered(Response(1, Code.OK, encode_payload(SocketTicket(b"", 0, 1, b"", b""))))
    assert route.is_ready(pytest.fail) == is_used


def test_the_commits_of_tasks_take_the_quicker_way_also_when_that_changes():
    times = CommitTimes()
    for follower_s, expected in ((0.5, 31), (1.0, 1), (0.5, 31)):
        ways = []
        for _ in range(100):
            ways.append(way := times.tries_follower())
            times.note(follower_s if way else 1.0, by_follower=way)
        assert sum(ways[-32:]) == expected


@pytest.mark.parametrize("step", [1, 3, LENGTH.size, 7, 100])
@pytest.mark.parametrize("body", [b"", b"an answer"])
def test_an_answer_is_read_whole_wherever_it_is_cut(body, step):
    """Also within its length. An answer that ends early is an error."""

    def bringing(data):
        pieces = (data[at : at + step] for at in range(0, len(data), step))
        return SimpleNamespace(wait=lambda _: True, recv=lambda _: next(pieces, b""))

    assert _receive(bringing(framed(body)), 0) == body
    with pytest.raises(ConnectionResetError):
        _receive(bringing(framed(body)[:-1]), 0)
