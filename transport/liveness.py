"""Detects a silently dead peer: its host is down, or its process is paused.

ZeroMQ's heartbeats wait for whole frames. On a slow link a frame of a megabyte takes longer than any useful time-out:
the connection would be cut in the middle of it, and so would the next one, and nothing large would ever arrive. So
where frames may be large, heartbeats get the time of the largest one. A dead host is noticed
sooner by TCP's keepalive, and a paused process by `ConnectionProgress`, which watches the kernel's byte counts.

`Stall` times a client that has stopped reading its answers, and `stays_on_host` recognizes a connection within one
host.
"""

import socket as net
from typing import Final

import zmq
from attrs import define

from transport.address import is_loopback
from transport.system.descriptors import socket_of
from transport.system.forks import OWN_KEEPCNT
from transport.system.tcp import bytes_moved, keep_alive

CALLER_SILENCE_MS: Final = 60_000
"""How long a server keeps the connection of a host that is silent."""

STALL_S: Final = 45.0
"""How long a client may read nothing of an answer.  It is less than the time above, so the log can name the client."""
CROWDED_STALL_S: Final = 10.0
"""The stall limit while other answers wait for memory."""
STALL_CHECK_S: Final = 1.0

_PROBES: Final = 3
"""About how many keepalive probes go unanswered before a silent connection is ended."""

_PAUSE_S: Final = 1.0
"""A longer gap between two calls of `silent_s` suggests that this process itself was paused."""

_HEARTBEATS_BYTES: Final = 1_024
"""The size of a few heartbeats at most. A kernel acknowledges them although its process is paused."""


def notice_silence(socket: zmq.SyncSocket, silence_ms: int) -> None:
    """Have the kernel end a connection to a host that is silent for `silence_ms`, whatever is under way.

    Call this for every ZeroMQ socket that uses TCP, because it also sets the TCP_KEEPCNT by which a forked child
    recognizes Quorate's connections (transport/system/forks.py).
    """
    probe_s = _between_probes_s(silence_ms)
    socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
    socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, probe_s)
    socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, probe_s)
    socket.setsockopt(zmq.TCP_KEEPALIVE_CNT, OWN_KEEPCNT)
    socket.setsockopt(zmq.TCP_MAXRT, silence_ms)


def notice_silent_callers(listening: net.socket) -> None:
    """Apply the silence timeout to every connection that a listening socket accepts from now on."""
    keep_alive(listening, _between_probes_s(CALLER_SILENCE_MS), CALLER_SILENCE_MS)


def _between_probes_s(silence_ms: int) -> int:
    return max(1, silence_ms // 1_000 // (_PROBES + 1))


class ConnectionProgress:
    """Whether bytes still move on a connection, by its file descriptor, which is ZeroMQ's."""

    def __init__(self, fd: int, now: float) -> None:
        self._fd = fd
        self._asked_at = self._moved_at = now
        self._acknowledged = 0
        self._received = 0

    def silent_s(self, now: float) -> float:
        """For how long nothing has arrived, and nothing but heartbeats has left; 0 where the kernel does not tell.

        Call this often. After a long pause between two calls the count begins anew, because this process may have
        stood still itself.
        """
        acknowledged, received = bytes_moved(self._fd)
        is_moving = received != self._received or acknowledged > self._acknowledged + _HEARTBEATS_BYTES
        if is_moving or not received or now - self._asked_at > _PAUSE_S:
            self._moved_at, self._acknowledged, self._received = now, acknowledged, received
        self._asked_at = now
        return now - self._moved_at


@define
class Stall:
    """Detects a reader that has stopped reading. `taken` is its latest progress, and `since` is when that changed."""

    taken: object = None
    since: float = 0.0

    def is_over_limit(self, now: float, taken: object, *, is_crowded: bool) -> bool:
        """Whether the reader has stalled too long.

        taken: any value that changes when it reads bytes.
        is_crowded: other answers wait for memory, so the shorter limit applies.
        """
        if taken != self.taken:
            self.taken, self.since = taken, now
        return now - self.since >= (CROWDED_STALL_S if is_crowded else STALL_S)


def stays_on_host(fd: int) -> bool:
    """Whether both ends of a connection are on this host, by their addresses."""
    try:
        connection = socket_of(fd)
    except OSError:
        return False
    try:
        here, there = connection.getsockname()[0], connection.getpeername()[0]
    except OSError, IndexError:  # the descriptor is closed, or another one's
        return False
    finally:
        connection.detach()
    return bool(here == there) or is_loopback(str(there).removeprefix("::ffff:"))
