"""One connection of an asyncio client to one server.  client.py has a `ClientLink` for each server that it uses.

A link has two ZeroMQ sockets: a DEALER for requests and answers, and its monitor. The event loop watches the
descriptors of both. Such a descriptor signals only once for any number of messages, and a send may use up that signal,
so the link also looks for answers after each send.

The link's states follow from the monitor's events. OPENED says that TCP has connected, and CONNECTED that the handshake
has succeeded, which sets `is_up`. After DISCONNECTED, the link pauses (`_reconnect`), and then connects again
(`_dial_again`). `_route` chooses the IP address if the host is a name.

The two functions at the top check by plain TCP whether a server listens at an address. They send ZeroMQ's greeting or
its start, and need no key.
"""

import asyncio
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import zmq
from zmq import zmq_poll

from transport.address import Address
from transport.address_choice import AddressChooser
from transport.client.dealer import (
    CONNECTED,
    DISCONNECTED,
    OPENED,
    RECONNECT_MAX_MS,
    RECONNECT_MS,
    SILENCE_MS,
    handshake_error,
    make_client_socket,
    read_news,
    silence_error,
    use_key,
)
from transport.client.frames import decode_answer
from transport.host_names import Reached, probe
from transport.liveness import ConnectionProgress, stays_on_host
from transport.protocol import OF_OTHER_CLUSTER, Code, Response
from transport.system.loops import add_reader, remove_reader
from transport.wire import WireError

if TYPE_CHECKING:
    from transport.keys import ClusterKey


_SIGNATURE: Final = b"\xff" + bytes(8) + b"\x7f"
_VERSION: Final = b"\x03\x01"
_MECHANISM: Final = b"CURVE".ljust(20, b"\0")
_OURS: Final = _SIGNATURE + _VERSION + _MECHANISM + bytes(32)
"""The 64 bytes of a ZeroMQ greeting that asks for CURVE encryption. A server with a key sends the same mechanism."""
_PATIENCE_S: Final = 2.0


async def asks_for_keys(address: Address) -> bool:
    """Whether a server that wants a key listens there.

    If a connection ends during the handshake, the server may not know the client's key. Or it was a proxy whose servers
    are being restarted, and the client has to wait. But a server that wants a key says so in its greeting (RFC 23 of
    ZeroMQ), before it has seen any.
    """
    try:
        async with asyncio.timeout(_PATIENCE_S):
            reader, writer = await asyncio.open_connection(address.host, address.port)
            try:
                writer.write(_OURS)
                theirs = await reader.readexactly(len(_OURS))
            finally:
                writer.close()
    except OSError, EOFError:  # also when the time is over
        return False
    return theirs[:1] == _SIGNATURE[:1] and theirs[len(_SIGNATURE + _VERSION) :].startswith(_MECHANISM)


def is_server_at(address: Address) -> bool:
    """Whether a server listens there, whatever its key.  A proxy without a server hangs up instead.  Blocks."""
    found = probe(address, _PATIENCE_S)
    if not isinstance(found, Reached):
        return False
    try:
        with socket.create_connection((found.at.host, found.at.port), _PATIENCE_S) as connection:
            connection.sendall(_SIGNATURE)
            return connection.recv(1) == _SIGNATURE[:1]
    except OSError as error:
        return isinstance(error, TimeoutError)  # The server may be paused or very busy.


BATCH_FRAMES: Final = 256
"""How many answers are read before other work of the event loop may run."""

HUNG_UP_WITHIN_S: Final = 3.0
"""A handshake that fails after this time was not refused: the server is paused or very busy."""

_NOBLOCK: Final = int(zmq.NOBLOCK)


class ClientLink:
    """Connects when made, and again whenever the connection is lost, until closed.

    ZeroMQ is left to repeat only the TCP connects that fail. When a connection has ended, this link makes the new one
    itself, because after a refused handshake ZeroMQ would either never try again, or try ten times a second.

    on_answer(response): is called for every answer.
    on_change(link): is called when `is_up` has changed.
    next_key(refused): returns the key for each new connection, or None to keep the key. `refused` is the last
    connection's key if its handshake has failed, and otherwise None.

    Raises Unreachable when too few file descriptors are free.
    """

    def __init__(
        self,
        ctx: zmq.SyncContext,
        address: Address,
        key: ClusterKey | None,
        loop: asyncio.AbstractEventLoop,
        *,
        on_answer: Callable[[Response], None],
        on_change: Callable[[ClientLink], None],
        next_key: Callable[[ClusterKey | None], ClusterKey | None] = lambda _: None,
    ) -> None:
        self.address = str(address)
        self.advertised = self.address
        """The server's address in the member list. It equals `address` until the server has said otherwise."""
        self.is_up = False
        self.last_error = f"no server answers at {address}"
        self.refusals = 0
        """How many handshakes in a row the other end has broken off. After a few, client.py calls the function
        `asks_for_keys`, and resets this.
        """
        self.asks_for_keys = False
        """What that function has last returned."""
        self.other_cluster = ""
        """The text with which the server has refused this client because it belongs to another cluster, if it has."""
        self.is_on_this_host = False
        self.where = address
        """`address` as an object instead of as text."""
        self.key = key
        self._next_key = next_key
        self._is_key_refused = False
        self._loop = loop
        self._on_answer = on_answer
        self._on_change = on_change
        self._due = False
        """Whether a call of `_read` is scheduled."""
        self._closed = False
        self._pause_ms = RECONNECT_MS
        self._is_pausing = False
        self._progress: ConnectionProgress | None = None
        """Tells from the kernel's counters how long the TCP connection has been silent; None without a connection."""
        self._opened_at = 0.0
        events = OPENED | CONNECTED | DISCONNECTED
        self._socket, self._monitor = make_client_socket(ctx, address, key, events)
        # pyzmq's own `send` and `get(zmq.EVENTS)` take longer: they look up options in Python.
        self._socket_send = super(zmq.Socket, self._socket).send
        self._readable = [(self._socket, int(zmq.POLLIN))]
        self._fds = (self._socket.fileno(), self._monitor.fileno())
        self._route = AddressChooser(self._socket, address, loop, on_error=self._note_error)
        self._route.connect()
        add_reader(loop, self._fds[0], self._read)
        add_reader(loop, self._fds[1], self.look)
        # Connecting may have used up the first signal of either descriptor.
        loop.call_soon(self.look)

    def send(self, frame: bytes) -> bool:
        """Send one frame; False when there is no connection to take it. Never waits."""
        try:
            self._socket_send(frame, _NOBLOCK)
        except zmq.ZMQError:
            return False
        # The send may have used up the signal for an answer that has arrived, so the loop would not notice that answer.
        if zmq_poll(self._readable, 0):
            self._read_soon()
        return True

    def give_up_silent(self) -> None:
        """Connect anew if nothing has come from the server for long, not even the answer to a heartbeat."""
        if self.is_up and self._progress and self._progress.silent_s(self._loop.time()) > SILENCE_MS / 1000:
            self._reconnect()
            self._set_up(is_up=False)

    def close(self) -> None:
        """Close the sockets at once.  No callback runs afterwards."""
        if self._closed:
            return
        self._closed = True
        self._route.stop()
        for fd in self._fds:
            remove_reader(self._loop, fd)
        self._socket.disable_monitor()
        self._monitor.close(0)
        self._socket.close(0)

    def repair(self) -> None:
        """Resume reading after an exception has interrupted `send` at an unknown point."""
        self._due = False
        self.look()

    def _read_soon(self) -> None:
        if not self._due:
            self._due = True
            self._loop.call_soon(self._read)

    def _read(self) -> None:
        self._due = False
        if not self._closed and self._read_answers():
            self._read_soon()

    def look(self) -> None:
        """Read the waiting answers, and then the monitor's events."""
        if self._closed:
            return
        # The answers come first, or the client would resend calls whose answers arrived before the connection broke.
        if self._read_answers():
            self._read_soon()
            self._loop.call_soon(self.look)
        else:
            self._read_events()

    def _read_answers(self) -> bool:
        """Read a batch; True when there may be more."""
        for _ in range(BATCH_FRAMES):
            try:
                frame = self._socket.recv(_NOBLOCK)
            except zmq.Again:
                return False
            try:
                response = decode_answer(frame)
            except WireError as error:
                self.last_error = f"{self.address} is not a Quorate server that this release can talk to: {error}"
                continue
            if response.payload == OF_OTHER_CLUSTER and response.code == Code.NO_LEADER:
                self.other_cluster = response.message
            self._on_answer(response)
            # Polling is cheaper than another `recv`, which would raise an exception if nothing is left.
            if self._closed or not zmq_poll(self._readable, 0):
                return False
        return True

    def _read_events(self) -> None:
        """Handle the monitor's events. OPENED means that TCP has connected, and CONNECTED ends the handshake."""
        is_lost = False
        while not self._closed:
            try:
                event, fd = read_news(self._monitor)
            except zmq.Again:
                break
            if event & OPENED:
                self._opened_at = self._loop.time()
                self._progress = ConnectionProgress(fd, self._opened_at)
                self.is_on_this_host = stays_on_host(fd)
                continue
            is_lost = bool(event & DISCONNECTED)
            if is_lost and not self.is_up:  # The connection has ended during the handshake.
                has_hung_up = self._loop.time() - self._opened_at < HUNG_UP_WITHIN_S
                self.last_error = handshake_error(self.where, self.key) if has_hung_up else silence_error(self.where)
                self._is_key_refused = True
                self.refusals = self.refusals + 1 if has_hung_up else 0
            self._set_up(is_up=not is_lost)
        # Only the last event counts, because ZeroMQ may have connected again by itself since an earlier loss.
        if is_lost and not self._closed:
            self._reconnect()

    def _reconnect(self) -> None:
        """Disconnect, and connect again after a pause that doubles with each failure."""
        self._progress = None
        if not self._is_pausing:
            self._is_pausing = True
            self._route.disconnect()
            self._loop.call_later(self._pause_ms / 1000, self._dial_again)
            self._pause_ms = min(2 * self._pause_ms, RECONNECT_MAX_MS)

    def _dial_again(self) -> None:
        self._is_pausing = False
        if not self._closed:
            if key := self._next_key(self.key if self._is_key_refused else None):
                self.key = key
                use_key(self._socket, key)
            self._is_key_refused = False
            self._route.connect()

    def _note_error(self, text: str) -> None:
        self.last_error = f"cannot reach {self.address}: {text}"

    def _set_up(self, *, is_up: bool) -> None:
        if self.is_up != is_up:
            self.is_up = is_up
            self.other_cluster = ""
            if is_up:
                self.advertised = self.address  # The server may have moved, or a name may lead to another server now.
                self._route.came_up()
                self.refusals = 0
                self.asks_for_keys = False
                self._pause_ms = RECONNECT_MS
                self.last_error = f"the connection to {self.address} was lost"
            self._on_change(self)
