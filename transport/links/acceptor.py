"""The one address of a server: its port, the keys that may connect, and a listener for each key.

With one key, or none, its listener accepts on the port itself. During a rotation there are two keys: a demultiplexer
accepts, and leads each connection to the listener with the right key. At each change the connections are cut, since
ZeroMQ cannot hand one over. The port stays open all the while: peers are back a moment later, and none takes the server
for dead.

A `Listener` is a ROUTER socket with one key. A client is known by its routing id, to which its listener adds one byte
(`suffix`). By that byte, `Acceptor` finds the listener for a reply. ZeroMQ asks the `ZapHandler` in each handshake
whether to let the caller in.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Iterable, Sequence
from itertools import cycle
from typing import Final

import zmq

from transport.address import Address
from transport.errors import LinkError
from transport.keys import ClusterKey
from transport.limits import LinkLimits
from transport.links.context import Cuts, Drops, LinkConfig
from transport.links.listener import Listener, OnFrames
from transport.links.port import bound_address, peer_host, take_port
from transport.links.sockets import ZapHandler
from transport.local_socket import SocketTicket
from transport.wire import OutgoingMessage, Stamp

_GREETING_BYTES: Final = 64
"""RFC 23: signature, version, mechanism, role, filler. The answer to a HELLO follows it."""

_OPENING_BYTES_MAX: Final = 1_024
"""A caller's greeting and HELLO are 266 bytes."""


class Demux:
    """Accepts on a listening socket and leads each connection to the listener that has the key its caller expects.

    A CURVE socket of ZeroMQ has one key, and a caller does not say which one it expects: only the holder of the right
    secret can read its first command (HELLO, RFC 26). But until HELLO is answered, the caller's bytes do not depend on
    ours, since all our greetings are the same. So the first listener gets the connection's bytes. If it hangs up, the
    next one gets the same bytes from the beginning; the caller has seen one greeting and notices nothing. The listener
    that answers HELLO has the right key. From there on bytes are only carried.

    The demultiplexer knows no secret and decrypts nothing: authentication stays with ZeroMQ. It costs each message two
    more system calls each way, and runs only during a rotation.
    """

    def __init__(self, limits: LinkLimits, drops: Drops) -> None:
        self.limits = limits
        self.drops = drops
        self.targets: Sequence[Address] = ()
        """The listeners, in the order in which they are tried."""
        self.callers: set[InboundConnection] = set()
        self._opening: asyncio.Task[None] | None = None
        self._server: asyncio.Server | None = None

    @property
    def is_open(self) -> bool:
        """Whether it accepts connections, or is about to."""
        return self._opening is not None

    def open(self, loop: asyncio.AbstractEventLoop, listening: socket.socket) -> None:
        """Begin to accept on a copy of `listening`; until that has begun, connections wait."""
        self.loop = loop
        self._opening = loop.create_task(self._serve(listening), name="two keys on one port")

    def close(self) -> None:
        """Stop accepting, let go of the port, and end every connection."""
        if self._opening is not None:
            self._opening.cancel()
            self._opening = None
        if self._server is not None:
            self._server.close()
            self._server = None
        for caller in list(self.callers):
            caller.abort()

    async def _serve(self, listening: socket.socket) -> None:
        # In two steps: `close` may come between them, and must find the server that it has to close.
        self._server = await self.loop.create_server(
            lambda: InboundConnection(self), sock=listening.dup(), backlog=self.limits.backlog, start_serving=False
        )
        await self._server.start_serving()


class InboundConnection(asyncio.Protocol):
    """A connection from outside, which the demultiplexer relays to one listener.

    `outer` is the transport to the caller, and `_callee` is the connection to the listener that is being tried or has
    been chosen. The connection goes through three phases:

    1. It waits for the caller's first bytes, and `_calling` is None.
    2. It tries the listeners one after the other. `_callee` is None while it connects to the next one.
    3. Once `is_led` is true, it only copies bytes in both directions.

    `_Callee` reports its events by calling `reached`, `answered` and `left`.
    """

    outer: asyncio.Transport

    def __init__(self, demux: Demux) -> None:
        self._demux = demux
        self._untried = list(demux.targets)
        self._opening = bytearray()  # what the caller has sent, until a listener has answered
        self._shown = 0  # how many bytes from listeners the caller has seen
        self._callee: _Callee | None = None
        self._calling: asyncio.Task[None] | None = None
        self.is_led = False
        """Whether a listener has answered the caller's HELLO, and so has the right key."""
        self.inner: tuple[str, int] | None = None
        """Our end of the connection to the listener, which the listener takes for the caller's address."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Wait for the caller's first bytes: a port scan costs no listener anything."""
        assert isinstance(transport, asyncio.Transport)
        self.outer = transport
        demux = self._demux
        if len(demux.callers) >= demux.limits.rotation_connections_max:
            demux.drops.count("connection not accepted", "too many at once during a rotation of the key")
            transport.abort()
            return
        demux.callers.add(self)
        demux.loop.call_later(demux.limits.handshake_ms / 1000, self._give_up)

    def data_received(self, data: bytes) -> None:
        """Carry bytes to the listener; keep them until one has answered."""
        if not self.is_led:
            self._opening += data
            if len(self._opening) > _OPENING_BYTES_MAX:
                self._refuse()
                return
            if self._calling is None:
                self._call_next()
        if self._callee is not None:
            self._callee.transport.write(data)

    def connection_lost(self, exc: Exception | None) -> None:
        """The caller has gone."""
        self._demux.callers.discard(self)
        if self._calling is not None:
            self._calling.cancel()
        if self._callee is not None:
            self._callee.transport.close()

    def pause_writing(self) -> None:
        """The caller reads too slowly."""
        if self._callee is not None:
            self._callee.transport.pause_reading()

    def resume_writing(self) -> None:
        """The caller has caught up."""
        if self._callee is not None:
            self._callee.transport.resume_reading()

    def abort(self) -> None:
        """Close the connection at once."""
        self.outer.abort()

    def _call_next(self) -> None:
        """Connect to the next listener, or refuse the caller if all have hung up."""
        self._callee = None
        if not self._untried:
            self._refuse()
            return
        self._calling = self._demux.loop.create_task(self._call(self._untried.pop(0)))

    async def _call(self, target: Address) -> None:
        try:
            await self._demux.loop.create_connection(lambda: _Callee(self), target.host, target.port)
        except OSError as error:
            self._demux.drops.count("connection not accepted", error, level=logging.ERROR)
            self.abort()

    def reached(self, callee: _Callee) -> None:
        """A listener is connected: send it what the caller has sent so far."""
        self._callee = callee
        self.inner = callee.transport.get_extra_info("sockname")
        callee.transport.write(bytes(self._opening))

    def answered(self, callee: _Callee, data: bytes) -> None:
        """A listener has sent bytes: pass on what the caller has not seen yet."""
        before, callee.received = callee.received, callee.received + len(data)
        if not self.is_led:
            # Each listener sends the same greeting, so skip the part that an earlier listener has sent already.
            data = data[max(0, self._shown - before) :]
            self._shown = max(self._shown, callee.received)
            if callee.received > _GREETING_BYTES:
                self.is_led = True
                self._opening.clear()
        if data:
            self.outer.write(data)

    def left(self, callee: _Callee) -> None:
        """A listener has hung up: it has another key, or the connection is over."""
        if self.is_led or self.outer.is_closing():
            self.outer.close()
        elif callee is self._callee:
            self._call_next()

    def _give_up(self) -> None:
        """Refuse the caller if no listener has answered its HELLO within the time for a handshake."""
        if not self.is_led and not self.outer.is_closing():
            self._refuse()

    def _refuse(self) -> None:
        self._demux.drops.count("handshake failed", "a connection with neither the old nor the new key")
        self.abort()


class _Callee(asyncio.Protocol):
    """The connection to one listener on behalf of a caller."""

    transport: asyncio.Transport

    def __init__(self, caller: InboundConnection) -> None:
        self._caller = caller
        self.received = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self._caller.reached(self)

    def data_received(self, data: bytes) -> None:
        self._caller.answered(self, data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._caller.left(self)

    def pause_writing(self) -> None:
        self._caller.outer.pause_reading()

    def resume_writing(self) -> None:
        self._caller.outer.resume_reading()


_NO_KEY = ""


class Acceptor:
    """Receives frames of servers and clients, and answers clients."""

    def __init__(
        self, ctx: zmq.SyncContext, config: LinkConfig, *, drops: Drops, cuts: Cuts, on_frames: OnFrames
    ) -> None:
        self._ctx = ctx
        self._config = config
        self._drops = drops
        self._cuts = cuts
        self._on_frames = on_frames
        self._suffixes = cycle(bytes([number]) for number in range(256))
        self._listeners: dict[str, Listener] = {}  # by the key's fingerprint
        self._by_suffix: dict[bytes, Listener] = {}
        self._zap: ZapHandler | None = None
        self._demux = Demux(config.limits, drops)
        self._closed = {"frames_in": 0, "bytes_in": 0, "replies": 0, "gaps": 0, "local_requests": 0}
        """The sums of the counters of closed listeners."""

    def bind(self) -> Address:
        """Take the address. Returns it with the port it got; raises LinkError, which says why not and what to try."""
        ring = self._config.ring
        if ring is not None and not all(key.can_serve for key in ring.accepted):
            raise LinkError("this is a client's key file: a server needs the cluster's key (`keys generate`)")
        self._port = take_port(self._config.bind, self._config.limits.backlog)
        return bound_address(self._port)

    def open(self, loop: asyncio.AbstractEventLoop, stamp: Stamp, heard: Callable[[str], None]) -> None:
        """Start receiving, after `bind`.

        `stamp` is this server's identity. `heard(address)` is called for every frame of another server.
        """
        self._loop = loop
        self._stamp = stamp
        self._heard = heard
        ring = self._config.ring
        if ring is not None or self._config.is_for_own_user:
            # Without keys, the handler admits a caller by the user that owns its socket.
            self._zap = ZapHandler(self._ctx, self._drops, None if ring else self._listener(None).admit_only_own_user())
            try:
                self._zap.open(loop)
            except LinkError:
                self._port.close()
                raise
        if ring is None:
            self._listener(None).bind(self._port)
        else:
            self.accept(ring.accepted)

    def close(self, linger_ms: int = 0) -> None:
        """Stop receiving and give the address back (a moment later: ZeroMQ closes in the background)."""
        self._demux.close()
        self._close_listeners(list(self._listeners), linger_ms)
        if self._zap is not None:
            self._zap.close()
        self._port.close()

    def accept(self, keys: Sequence[ClusterKey]) -> None:
        """Let in the holders of these keys, one or two, and no others. The first key is the likelier one."""
        assert self._zap is not None, "a server without keys has none to change"
        self._zap.admit(keys)
        wanted = [self._listener(key) for key in keys]
        for listener in wanted:
            # With two keys, handshakes fail whenever the demultiplexer tries the wrong listener first.
            listener.expects_failures = len(wanted) > 1
        if len(wanted) > 1:
            # The listeners move to inner ports, and give up the public port only after the demultiplexer has taken it.
            self._demux.targets = [listener.bind_inside() for listener in wanted]
            if not self._demux.is_open:
                self._demux.open(self._loop, self._port)
            for listener in wanted:
                listener.unbind()
        else:
            wanted[0].bind(self._port)
            self._demux.close()
        self._close_listeners(self._listeners.keys() - {key.fingerprint for key in keys})

    def reply(self, routing_id: bytes, outgoing: OutgoingMessage) -> bool:
        """Answer a client. False when it is gone or does not read its answers; never waits."""
        listener = self._by_suffix.get(routing_id[-1:])
        if listener is None:
            self._drops.quietly("answer to a peer that is gone")
            return False
        return listener.reply(routing_id, outgoing)

    def is_full(self, routing_id: bytes, key_file: str = "") -> bool:
        """Whether a client has to read before it gets another large answer.

        key_file: the name of the client's limited key file, if any, whose connections share one allowance.
        """
        listener = self._by_suffix.get(routing_id[-1:])
        return listener is not None and listener.is_full(routing_id, key_file)

    def client_host(self, routing_id: bytes) -> str:
        """The host of a client, also behind the demultiplexer; "" if it has gone."""
        listener = self._by_suffix.get(routing_id[-1:])
        peer = listener.peer(routing_id) if listener else ("", 0)
        return next((peer_host(caller.outer) for caller in self._demux.callers if caller.inner == peer), peer[0])

    def local_ticket(self, routing_id: bytes, *, is_limited: bool) -> SocketTicket | None:
        """A client's ticket for the local socket; None if there is no socket, or its key was retired meanwhile."""
        listener = self._by_suffix.get(routing_id[-1:])
        if listener is None:
            return None
        return listener.local.ticket(routing_id, bound_address(self._port).port, is_limited=is_limited)

    def unread_bytes(self) -> int:
        """Answers that wait in memory for clients to read them."""
        return sum(listener.unread.total() + listener.local.unsent_bytes for listener in self._listeners.values())

    def counts(self) -> dict[str, int]:
        """Frames and bytes that came in, replies and gaps, since the start."""
        return {
            name: closed + sum(getattr(listener, name) for listener in self._listeners.values())
            for name, closed in self._closed.items()
        }

    def _listener(self, key: ClusterKey | None) -> Listener:
        """The listener with a key, made if there is none."""
        name = key.fingerprint if key else _NO_KEY
        listener = self._listeners.get(name)
        if listener is None:
            suffix = next(suffix for suffix in self._suffixes if suffix not in self._by_suffix)
            listener = Listener(
                self._ctx,
                key,
                self._config.limits,
                suffix=suffix,
                drops=self._drops,
                cuts=self._cuts,
                on_frames=self._on_frames,
            )
            self._listeners[name] = self._by_suffix[suffix] = listener
            listener.open(self._loop, self._stamp, self._heard)
        return listener

    def _close_listeners(self, names: Iterable[str], linger_ms: int = 0) -> None:
        for name in names:
            listener = self._listeners.pop(name)
            del self._by_suffix[listener.suffix]
            for count in self._closed:
                self._closed[count] += getattr(listener, count)
            listener.close(linger_ms)
