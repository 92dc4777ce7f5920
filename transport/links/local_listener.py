"""The server's side of the local socket (transport/local_socket.py).

A client first asks for a ticket at the server's TCP port. The ticket has a secret, and a `holder` that says who the
client is. The secret is an HMAC of the holder, so the server can check a ticket without storing it. Each `Listener`,
and so each cluster key, has its own local socket, which opens with its first ticket. So the tickets and connections of
a key end with that key.

A read goes to Raft's mailbox, and any other request to the gateway's. It carries the routing id with which the client
got its ticket at the port. So the actors treat it like that client's requests at the port. Each local connection has
its own number for `ask` in the header of its requests. A reply has that number negated, and so finds its way back here.

If a connection ends, its client uses the port instead.  So closing one is the answer to every limit and every error.
"""

import asyncio
import hmac
import logging
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from transport.limits import LinkLimits
from transport.links.context import Drops
from transport.local_socket import (
    LENGTH,
    LOCAL_BYTES_MAX,
    NONCE_BYTES,
    PROOF_BYTES,
    READ_BYTES,
    SocketTicket,
    framed,
    proof,
)
from transport.protocol import GATEWAY, LIMITED_REQUEST, REQUEST, RESPONSE, decode_payload, encode_payload
from transport.system.forks import cover, tell_forks
from transport.system.unix_sockets import NO_SIGPIPE, UnixSocket, new_name, remove_name
from transport.wire import CLIENT, PROTOCOL_VERSION, Header, OutgoingMessage

if TYPE_CHECKING:
    from transport.links.listener import Arrival, OnFrames

_ACCEPT_PAUSE_S: Final = 1.0
_DROPPED: Final = "local connection"
_RAFT: Final = "raft"
_READ: Final = encode_payload([0, "read"])[1:]
"""The id and the operation of a read.  They follow the head of one array, or of two for a limited key file."""


class _Connection:
    """One connection. The handshake gives it the two headers under which its requests reach the gateway and Raft.

    `header` is None until then. `is_asking` says that a request awaits its answer. `unread` is the start of an
    incomplete request, and `unsent` is the rest of an answer that the kernel has not taken yet.
    """

    def __init__(self, socket: UnixSocket, ask: int) -> None:
        self.socket = socket
        self.ask = ask
        self.nonce = os.urandom(NONCE_BYTES)
        self.header: Header | None = None
        self.read_header: Header
        self.routing_id = b""
        self.cluster_id = ""
        self.is_asking = False
        self.unread = b""
        self.unsent = memoryview(b"")
        self.timer: asyncio.TimerHandle | None = None
        """Ends a handshake, or the sending of an answer, that takes too long."""


class LocalListener:
    """Gives out tickets, receives the requests of their holders, and answers them."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        limits: LinkLimits,
        *,
        drops: Drops,
        cluster_id: Callable[[], str],
        on_frames: OnFrames,
    ) -> None:
        self._loop = loop
        self._limits = limits
        self._drops = drops
        self._cluster_id = cluster_id
        self._on_frames = on_frames
        self._secret = os.urandom(PROOF_BYTES)
        self._socket: UnixSocket | None = None
        self._name = b""
        first = (1 << 62) + int.from_bytes(os.urandom(7))
        self.asks = range(first, first)
        """The asks of all connections so far.  No client learns them, so none uses them at the port."""
        self._connections: dict[int, _Connection] = {}
        self._arrived: list[Arrival] = []
        self._last_ask = 0  # the connection that has sent the latest request
        self.unsent_bytes = 0  # the whole size of all answers that are partly unsent
        self.requests = 0

    def ticket(self, routing_id: bytes, port: int, *, is_limited: bool) -> SocketTicket | None:
        """A ticket for a client of the port; None if the system gives no socket."""
        try:
            self._socket = self._socket or self._open()
        except OSError as error:
            self._drops.count(_DROPPED, f"no local socket, so clients use the port: {error}", level=logging.DEBUG)
            return None
        holder = encode_payload([routing_id, LIMITED_REQUEST if is_limited else REQUEST, self._cluster_id()])
        return SocketTicket(self._name, os.geteuid(), port, holder, self._secret_of(holder))

    def _secret_of(self, holder: bytes) -> bytes:
        return hmac.digest(self._secret, holder, "sha256")

    def _open(self) -> UnixSocket:
        socket, self._name = UnixSocket(), new_name()
        socket.bind(self._name)
        socket.listen(self._limits.backlog)
        self._loop.add_reader(socket.fileno(), self._accept, socket)
        tell_forks(self)
        return socket

    def close(self) -> None:
        """End the socket and its connections."""
        for connection in [*self._connections.values()]:
            self._close(connection)
        if self._socket is not None:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()
            self._socket = None
            remove_name(self._name)

    def forked(self) -> None:
        """In a child: redirect the sockets to /dev/null, or clients would not notice the server's end."""
        if self._socket is not None:
            cover([self._socket.fileno(), *(connection.socket.fileno() for connection in self._connections.values())])
            self._name = b""

    def reply(self, outgoing: OutgoingMessage) -> bool:
        """Answer one of `asks`.  False when its connection has ended; never waits."""
        connection = self._connections.get(-outgoing.ask)
        if connection is None:
            return False
        connection.is_asking = False
        if outgoing.kind == RESPONSE:
            self._send(connection, outgoing.body)
        else:
            self._close(connection)  # The actor has died, or its mailbox is full.
        return True

    # --- receiving ---

    def _accept(self, listening: UnixSocket) -> None:
        try:
            socket = listening.accept()
        except BlockingIOError, ConnectionError:
            return
        except OSError:
            self._drops.count(
                "connection not accepted", "the process may be out of file descriptors: raise `ulimit -n`"
            )
            self._loop.remove_reader(listening.fileno())
            self._loop.call_later(_ACCEPT_PAUSE_S, self._accept_again)
            return
        if len(self._connections) >= self._limits.local_connections_max:
            self._drops.quietly(_DROPPED)
            socket.close()
            return
        connection = self._connections[self.asks.stop] = _Connection(socket, self.asks.stop)
        self.asks = range(self.asks.start, self.asks.stop + 1)
        self._loop.add_reader(socket.fileno(), self._read, connection)
        self._set_timer(connection, "its handshake took too long")
        self._send(connection, connection.nonce)

    def _accept_again(self) -> None:
        if self._socket is not None:
            self._loop.add_reader(self._socket.fileno(), self._accept, self._socket)

    def _read(self, connection: _Connection) -> None:
        try:
            data = connection.socket.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._close(connection)
            return
        data = connection.unread = connection.unread + data
        if len(data) < LENGTH.size:
            return
        (size,) = LENGTH.unpack_from(data)
        if size > LOCAL_BYTES_MAX:
            self._drop(connection, f"a request of {size} bytes")
        elif connection.is_asking or connection.unsent or len(data) > LENGTH.size + size:
            self._drop(connection, "two requests at a time")
        elif len(data) == LENGTH.size + size:
            connection.unread = b""
            self._take(connection, data[LENGTH.size :])

    def _take(self, connection: _Connection, body: bytes) -> None:
        """Handle a whole frame. The first one is the client's part of the handshake, and the others are requests."""
        if connection.header is None:
            self._shake_hands(connection, body)
        elif connection.cluster_id != self._cluster_id():
            self._close(connection)
        else:
            self.requests += 1
            connection.is_asking = True
            # This recognizes a read by its first bytes, without decoding it.
            header = connection.read_header if body.find(_READ, 1, 2 + len(_READ)) > 0 else connection.header
            self._arrived.append((header, CLIENT, body, connection.routing_id))
            # A connection that also sent the previous request is probably alone, so it is served at once. Otherwise we
            # wait for the loop's next pass, so that several requests can share a log entry and a sync of the disk.
            if connection.ask == self._last_ask:
                self._hand_over()
            elif len(self._arrived) == 1:
                self._loop.call_soon(self._hand_over)
            self._last_ask = connection.ask

    def _hand_over(self) -> None:
        arrived, self._arrived = self._arrived, []
        if arrived and self._socket is not None:
            self._on_frames(arrived)

    def _shake_hands(self, connection: _Connection, hello: bytes) -> None:
        """Check that the client knows its ticket's secret, and prove that this server knows it too.

        `hello` is the client's nonce, its proof and the ticket's holder.
        """
        nonces, rest = connection.nonce + hello[:NONCE_BYTES], hello[NONCE_BYTES:]
        shown, holder = rest[:PROOF_BYTES], rest[PROOF_BYTES:]
        secret = self._secret_of(holder)
        if not hmac.compare_digest(shown, proof(secret, b"client", nonces)):
            self._drop(connection, "it has no ticket of this server")
            return
        connection.routing_id, kind, connection.cluster_id = decode_payload(holder)
        connection.header = Header(PROTOCOL_VERSION, GATEWAY, kind, "", 0, connection.ask, None)
        connection.read_header = Header(PROTOCOL_VERSION, _RAFT, kind, "", 0, connection.ask, None)
        self._set_timer(connection, None)
        self._send(connection, proof(secret, b"server", nonces))

    # --- sending ---

    def _send(self, connection: _Connection, body: bytes) -> None:
        frame = framed(body)
        sent = self._write(connection, frame)
        if sent is None or sent == len(frame):
            return
        if self.unsent_bytes + len(frame) > self._limits.unread_bytes_max:
            self._drop(connection, "too many answers are unread")
            return
        connection.unsent = memoryview(frame)[sent:]
        self.unsent_bytes += len(frame)
        self._loop.add_writer(connection.socket.fileno(), self._send_more, connection)
        self._set_timer(connection, "it does not read its answer")

    def _send_more(self, connection: _Connection) -> None:
        sent = self._write(connection, connection.unsent)
        if sent == len(connection.unsent):
            self._end_sending(connection)
        elif sent:
            connection.unsent = connection.unsent[sent:]

    def _write(self, connection: _Connection, data: bytes | memoryview) -> int | None:
        """How many bytes the kernel has taken; None if the connection has ended."""
        try:
            return connection.socket.send(data, NO_SIGPIPE)
        except BlockingIOError:
            return 0
        except OSError:
            self._close(connection)
            return None

    def _end_sending(self, connection: _Connection) -> None:
        self.unsent_bytes -= len(memoryview(connection.unsent.obj))
        connection.unsent = memoryview(b"")
        self._loop.remove_writer(connection.socket.fileno())
        self._set_timer(connection, None)

    # --- ending ---

    def _set_timer(self, connection: _Connection, why: str | None) -> None:
        """Have a connection dropped for this reason once the time for a handshake is over. None cancels that."""
        if connection.timer is not None:
            connection.timer.cancel()
        wait_s = self._limits.handshake_ms / 1000
        connection.timer = self._loop.call_later(wait_s, self._drop, connection, why) if why else None

    def _drop(self, connection: _Connection, why: str) -> None:
        self._drops.count(_DROPPED, why)
        self._close(connection)

    def _close(self, connection: _Connection) -> None:
        del self._connections[connection.ask]
        self._end_sending(connection)
        self._loop.remove_reader(connection.socket.fileno())
        connection.socket.close()
