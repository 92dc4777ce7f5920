"""The ZeroMQ sockets of the links with their options, and the handler that says which CURVE key may connect.

CURVE is ZeroMQ's encryption, and ZAP is the protocol by which libzmq asks our handler whether to let a key in. A server
listens on a ROUTER socket, and a link to another server is a DEALER socket.

Why each option is set (measured with libzmq 4.3.5):

- LINGER: its default hangs the process at its end.
- IMMEDIATE: without it, stale frames pile up for a dead peer.
- MAXMSGSIZE: without it, one announced frame takes all memory.
- HEARTBEAT_*: without them, a half-open link lives for hours.
- RCVHWM 0: at any other limit ZeroMQ stops reading a connection. If that is then reset, the next heartbeat aborts the
  process (`!_io_error` in stream_engine_base.cpp). The answer to a peer's heartbeat does so too, so it would not help
  to send none. backpressure.py bounds the listener's queues instead, and link.py those of a link.
- ROUTER_MANDATORY: without it, an answer to a client that is gone vanishes uncounted.
- AFFINITY: without it, a leader's heartbeats wait in the thread that decrypts its clients' frames.
- ZAP_ENFORCE_DOMAIN: without it, a missing ZAP handler lets every key in.

No monitor may subscribe to EVENT_HANDSHAKE_FAILED_PROTOCOL. libzmq also sends that event for a frame that it cannot
decrypt, and sending it can overwrite `errno` with EAGAIN. libzmq then mistakes a damaged packet for a full queue, stops
reading, and aborts the process as described under RCVHWM. So the monitors recognise a failed handshake by a connection
that ends before its handshake has succeeded.

No socket chooses its own routing id, and HANDOVER stays off: two sockets of one id lose every message of one of them.

ZeroMQ signals an arrival only once, and a read or a send may consume that signal. So the users of these sockets poll
them after each read, and within 50 ms after each send. `zmq.asyncio` would read four times slower, and keep other tasks
waiting.
"""

import asyncio
from collections.abc import Callable, Iterable

import zmq
from zmq.utils import z85

from transport.errors import LinkError
from transport.keys import ClusterKey
from transport.limits import LARGE_FRAME_MS, LinkLimits
from transport.links.context import Drops
from transport.liveness import CALLER_SILENCE_MS, notice_silence

IO_THREADS = 2
"""Of a server's ZeroMQ context: one for the connections that come in, one for those that go out."""


def make_router(ctx: zmq.SyncContext, key: ClusterKey | None, limits: LinkLimits) -> zmq.SyncSocket:
    """The listening socket, not yet bound. A key must be one that can serve."""
    socket = ctx.socket(zmq.ROUTER)
    socket.setsockopt(zmq.AFFINITY, 1)  # a bit mask, which chooses the first I/O thread
    _set_common(socket, key, limits)
    notice_silence(socket, CALLER_SILENCE_MS)
    socket.setsockopt(zmq.HEARTBEAT_IVL, limits.caller_heartbeat_ms)
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, limits.caller_timeout_ms)
    socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
    socket.setsockopt(zmq.ROUTER_HANDOVER, 0)
    socket.setsockopt(zmq.SNDHWM, limits.answer_frames_max)
    if key is not None and key.server is not None:
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_SECRETKEY, key.server.secret)
        socket.setsockopt(zmq.ZAP_DOMAIN, zap_domain(key))
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
    else:
        # With a domain, ZeroMQ refuses version 1 of its protocol. Otherwise it would take HTTP for that version, and
        # any web page could have a browser send a request whose body holds a frame.
        socket.setsockopt(zmq.ZAP_DOMAIN, b"open")
    return socket


def make_dealer(ctx: zmq.SyncContext, key: ClusterKey | None, limits: LinkLimits, *, urgent: bool) -> zmq.SyncSocket:
    """A socket that connects as a server when the key says so, as a client otherwise."""
    socket = ctx.socket(zmq.DEALER)
    socket.setsockopt(zmq.AFFINITY, 1 << (ctx.get(zmq.IO_THREADS) - 1))  # the last I/O thread
    _set_common(socket, key, limits)
    socket.setsockopt(zmq.IMMEDIATE, 1)
    # A link sends at most `window_frames` unacknowledged frames. The high-water mark is well above that, because ZeroMQ
    # updates its count late. So the mark is never reached, and a socket that cannot be written has no connection.
    socket.setsockopt(zmq.SNDHWM, 4 * limits.window_frames)
    socket.setsockopt(zmq.RECONNECT_IVL, limits.reconnect_ms)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, limits.reconnect_max_ms)
    socket.setsockopt(zmq.HEARTBEAT_IVL, limits.heartbeat_ms)
    timeout_ms = limits.heartbeat_timeout_ms if urgent else max(limits.heartbeat_timeout_ms, LARGE_FRAME_MS)
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, timeout_ms)
    socket.setsockopt(zmq.HEARTBEAT_TTL, timeout_ms)
    notice_silence(socket, limits.heartbeat_ms + limits.heartbeat_timeout_ms)
    if key is not None:
        pair = key.server or key.client
        socket.setsockopt(zmq.CURVE_SERVERKEY, key.server_public)
        socket.setsockopt(zmq.CURVE_PUBLICKEY, pair.public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, pair.secret)
    return socket


def _set_common(socket: zmq.SyncSocket, key: ClusterKey | None, limits: LinkLimits) -> None:
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.RCVHWM, 0)
    socket.setsockopt(zmq.MAXMSGSIZE, limits.frame_bytes_max)
    socket.setsockopt(zmq.HANDSHAKE_IVL, limits.handshake_ms)


SERVER_USER = "server"
CLIENT_USER = "client"
LIMITED_USER = "limited"
"""A client whose every request has to come with a grant."""

_ENDPOINT = "inproc://zeromq.zap.01"
_VERSION = b"1.0"
_FRAMES = 7  # version, request id, domain, address, identity, mechanism, key


def zap_domain(key: ClusterKey) -> bytes:
    """The ZAP domain of the sockets that listen with a key. By it, the handler knows which socket is asking."""
    return b"quorate." + key.fingerprint.encode()


class ZapHandler:
    """Tells libzmq which CURVE keys may connect, and as what (ZAP, RFC 27 of ZeroMQ).

    libzmq asks over `inproc://zeromq.zap.01` about every connecting key; one handler serves one ZeroMQ context. The
    user id in its answer comes back with every frame of the connection, so a frame that claims to be a server's is
    checked against the key. Without a handler, connections are refused (ZAP_ENFORCE_DOMAIN).

    Each listening socket has a key and that key's ZAP domain: during a rotation, the holders of one key are let in by
    the socket of that key only.

    number: for a server without keys, gives each connection its user id (own_user.py).
    """

    def __init__(self, ctx: zmq.SyncContext, drops: Drops, number: Callable[[], bytes] | None = None) -> None:
        self._number = number
        self._users: dict[tuple[bytes, bytes], bytes] = {}  # user ids by domain and the caller's public key
        self._drops = drops
        self._loop: asyncio.AbstractEventLoop | None = None
        self._socket = ctx.socket(zmq.REP)
        self._socket.setsockopt(zmq.LINGER, 0)

    def open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start answering. Raises LinkError when the ZeroMQ context has a handler already."""
        try:
            self._socket.bind(_ENDPOINT)
        except zmq.ZMQError as error:
            self._socket.close()
            raise LinkError(f"two servers with keys cannot share one ZeroMQ context ({error.strerror})") from error
        self._loop = loop
        loop.add_reader(self._socket.fileno(), self._on_readable)
        loop.call_soon(self._on_readable)

    def admit(self, keys: Iterable[ClusterKey]) -> None:
        """Let in these keys and no others. Existing connections stay."""
        self._users = {}
        for key in keys:
            self._users[zap_domain(key), z85.decode(key.client.public)] = CLIENT_USER.encode()
            self._users[zap_domain(key), z85.decode(key.limited.public)] = LIMITED_USER.encode()
            self._users[zap_domain(key), z85.decode(key.server_public)] = SERVER_USER.encode()

    def close(self) -> None:
        """Stop answering; from here on every key is refused."""
        if self._loop is None:
            return
        self._loop.remove_reader(self._socket.fileno())
        self._loop = None
        self._socket.unbind(_ENDPOINT)  # This frees the name at once, whereas `close` would free it later.
        self._socket.close()

    def _on_readable(self) -> None:
        if self._loop is None:
            return
        # Read until empty: the fd tells of changes only, and the answer just sent may have consumed one.
        while True:
            try:
                request = self._socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            self._socket.send_multipart(self._answer(request), zmq.NOBLOCK)

    def _answer(self, request: list[bytes]) -> list[bytes]:
        request_id = request[1] if len(request) > 1 else b""
        user = self._user(request)
        if user is None:
            address = request[3].decode(errors="replace") if len(request) > 3 else "unknown"
            self._drops.count("unknown key", f"a connection from {address} with a key of another cluster, or none")
            return [_VERSION, request_id, b"400", b"unknown key", b"", b""]
        return [_VERSION, request_id, b"200", b"OK", user, b""]

    def _user(self, request: list[bytes]) -> bytes | None:
        """The user id for the connection that libzmq asks about, or None to refuse it."""
        if self._number is not None:
            return self._number()
        if len(request) != _FRAMES:
            return None
        version, _, domain, _, _, mechanism, key = request
        if version != _VERSION or mechanism != b"CURVE":
            return None
        return self._users.get((domain, key))
