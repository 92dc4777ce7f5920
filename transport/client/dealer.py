"""Makes the ZeroMQ context and socket of a client, and turns failed handshakes into error messages.

ZeroMQ repeats a failed handshake for ever and in silence, so a user with a wrong key would only see a time-out. So each
socket has a monitor. The asyncio client (connection.py) and the command line's client (one_server.py) both use this
module.

The servers' sockets are made in transport/links/sockets.py. Their options differ, and that module imports an event
loop, which the command line does without.
"""

import struct
from typing import TYPE_CHECKING, Any, Final

import zmq

from transport.client.errors import Unreachable
from transport.descriptors import DescriptorsError, check_descriptors
from transport.limits import CURVE_BYTES, FRAME_BYTES_MAX, LARGE_FRAME_MS
from transport.liveness import notice_silence

if TYPE_CHECKING:
    from transport.address import Address
    from transport.keys import ClusterKey

FAILED_HANDSHAKES_MAX: Final = 3
"""A server that is just starting may drop a handshake; one that drops three in a row refuses them."""

NOT_CONNECTED: Final = int(zmq.EVENT_CONNECT_RETRIED)
"""A connect failed; the monitor does not say why."""
OPENED: Final = int(zmq.EVENT_CONNECTED)
"""TCP has connected, before any handshake; with the file descriptor of the connection."""
CONNECTED: Final = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
DISCONNECTED: Final = int(zmq.EVENT_DISCONNECTED)
HANDSHAKE_FAILED: Final = int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL)
"""A handshake has failed for no known reason, so the next one may succeed."""
HANDSHAKE_REFUSED: Final = int(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
"""The server has rejected the client, and ZeroMQ stops trying."""
MONITORED: Final = NOT_CONNECTED | CONNECTED | DISCONNECTED | HANDSHAKE_FAILED | HANDSHAKE_REFUSED
"""The events for one_server.py. EVENT_HANDSHAKE_FAILED_PROTOCOL is left out, because with it a damaged packet could
abort the process (transport/links/sockets.py).
"""

RECONNECT_MS: Final = 100
RECONNECT_MAX_MS: Final = 1_000
"""The upper bound of the exponential backoff between connection attempts."""

SILENCE_MS: Final = 4_000
"""A connection on which nothing comes for this long, not even the answer to a heartbeat, is given up."""

_SEND_HWM_FRAMES: Final = 10_000
_HEARTBEAT_MS: Final = 1_000
_HANDSHAKE_MS: Final = 5_000
_CONTEXT_DESCRIPTORS: Final = 5
"""libzmq's two threads have two each, and the context has one."""
_LINK_DESCRIPTORS: Final = 4
"""A socket, the two ends of its monitor, and the connection."""
_EVENT: Final = struct.Struct("=hi")
"""The first frame of a monitor's message: the event and its value."""


def make_context() -> zmq.SyncContext:
    """A context for a first connection. Raises Unreachable when too few file descriptors are free."""
    check_free()
    return _Context()


def check_free(more: int = 0) -> None:
    """Raise Unreachable when too few file descriptors are free for a first connection, and `more` others."""
    _check_descriptors(_CONTEXT_DESCRIPTORS + _LINK_DESCRIPTORS + more)


class _Context(zmq.Context[zmq.SyncSocket]):
    """A ZeroMQ context that is safe to garbage-collect.

    Ending a context blocks for ever if one of its sockets is still open. pyzmq closes the sockets first, but it has
    only weak references, which are already cleared if the sockets are collected together with the context. So this
    class keeps strong references.
    """

    _opened: tuple[zmq.SyncSocket, ...] = ()

    def socket(self, *arguments: Any, **options: Any) -> zmq.SyncSocket:
        """A socket that is closed with the context."""
        made = super().socket(*arguments, **options)
        self._opened = (made, *(opened for opened in self._opened if not opened.closed))
        return made

    def __del__(self) -> None:
        for opened in self._opened:
            opened.close(0)
        super().__del__()


def make_client_socket(
    ctx: zmq.SyncContext, address: Address, key: ClusterKey | None, events: int
) -> tuple[zmq.SyncSocket, zmq.SyncSocket]:
    """A DEALER that is not connected yet, and its monitor for these events. With a key, its traffic is encrypted.

    Raises Unreachable when too few file descriptors are free.
    """
    _check_descriptors(_LINK_DESCRIPTORS)
    socket = _make_dealer(ctx, key)
    try:
        return socket, socket.get_monitor_socket(events)
    except zmq.ZMQError as error:
        socket.close(0)
        raise Unreachable(f"cannot connect to {address}: {error.strerror}") from None


def _check_descriptors(count: int) -> None:
    try:
        check_descriptors(count, "a connection")
    except DescriptorsError as error:
        raise Unreachable(str(error)) from None


def _make_dealer(ctx: zmq.SyncContext, key: ClusterKey | None) -> zmq.SyncSocket:
    socket = ctx.socket(zmq.DEALER)
    socket.setsockopt(zmq.LINGER, 0)
    # Without a connection a send fails at once. Otherwise ZeroMQ would keep the request for later, and it could be
    # carried out after the client has reported that it was not.
    socket.setsockopt(zmq.IMMEDIATE, 1)
    socket.setsockopt(zmq.MAXMSGSIZE, FRAME_BYTES_MAX + (0 if key is None else CURVE_BYTES))
    socket.setsockopt(zmq.SNDHWM, _SEND_HWM_FRAMES)
    # 0 sets no limit on received frames. At a limit, ZeroMQ stops reading the connection. If the connection is then
    # reset, the next heartbeat aborts the process.
    socket.setsockopt(zmq.RCVHWM, 0)
    socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MS)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS)
    socket.setsockopt(zmq.HEARTBEAT_IVL, _HEARTBEAT_MS)
    # A heartbeat waits behind whole frames, so it gets as long as the largest frame takes on a slow link. TCP's
    # keepalive, which `notice_silence` turns on, notices a dead host sooner.
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, LARGE_FRAME_MS)
    notice_silence(socket, SILENCE_MS)
    socket.setsockopt(zmq.HANDSHAKE_IVL, _HANDSHAKE_MS)
    if key is not None:
        use_key(socket, key)
    return socket


def use_key(socket: zmq.SyncSocket, key: ClusterKey) -> None:
    """Set the key for the socket's next connect."""
    socket.setsockopt(zmq.CURVE_SERVERKEY, key.server_public)
    socket.setsockopt(zmq.CURVE_PUBLICKEY, key.client.public)
    socket.setsockopt(zmq.CURVE_SECRETKEY, key.client.secret)


def read_event(monitor: zmq.SyncSocket) -> int:
    """The next event of a monitor. Raises zmq.Again when there is none."""
    return read_news(monitor)[0]


def read_news(monitor: zmq.SyncSocket) -> tuple[int, int]:
    """The next event of a monitor, and its value.  Raises zmq.Again when there is none."""
    event, value = _EVENT.unpack(monitor.recv_multipart(zmq.NOBLOCK)[0])
    return int(event), int(value)


_GIVE_A_KEY: Final = "give a key file of the cluster, as key=FILE in a program or --key FILE to a command"


def key_error(address: Address, key: ClusterKey | None) -> str:
    """The error of a client whose key a server has certainly refused."""
    if key is None:
        return f"{address} refuses clients without a key: {_GIVE_A_KEY}"
    return (
        f"{address} does not accept the key {key.fingerprint} (was it rotated?): make a new key file with `keys "
        "generate --client-of`"
    )


def silence_error(address: Address) -> str:
    """The error of a client whose handshake gets no answer."""
    return (
        f"{address} accepts connections, but does not answer: the server is paused or very busy, or it is not a "
        "Quorate server"
    )


def handshake_error(address: Address, key: ClusterKey | None) -> str:
    """The error of a client whose connections are accepted, but whose handshakes fail."""
    if key is None:
        return (
            f"{address} turned the connection away. Either it is not a Quorate server (HTTP has another port), or it "
            f"requires a key: {_GIVE_A_KEY}"
        )
    return (
        f"{address} turned the connection away: the key {key.fingerprint} is not that of its cluster "
        "(was it rotated?), the server runs without a key, or it is not a Quorate server. Give the cluster's current "
        "key, or no key if the server has none"
    )
