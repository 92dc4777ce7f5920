"""Bounds the bytes that wait in ZeroMQ's queues: answers that a client has not read, and requests that we have not.

ZeroMQ keeps up to a thousand answers for a connection and any number of requests, and a frame may have 16 MiB. It does
not say how many bytes wait, and can neither pause nor close one connection. But it says on which descriptor a frame
came, the kernel counts the bytes that have crossed it, and a descriptor can be shut down.

`UnreadAnswers` compares what was sent to a client with what the client's host has acknowledged. A client with too much
waiting gets no more large answers, and is dropped if it stops reading. `UnreadRequests` compares what ZeroMQ has read
from a connection with what the listener has taken, and drops the clients with the most. The functions at the top look
at a descriptor that belongs to ZeroMQ.
"""

import os
import socket as net
from _socket import SocketType
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from operator import itemgetter
from time import monotonic
from typing import Any, Final

from attrs import define, field

from transport.limits import LinkLimits
from transport.liveness import Stall
from transport.system.descriptors import socket_of
from transport.system.memory import resident_bytes
from transport.system.tcp import bytes_moved, bytes_read
from transport.telemetry.logs import Rate, logger

_log = logger("quorate.links")


@define
class Connection:
    """One of ZeroMQ's connections.

    inode: of its socket, as another connection may have its descriptor later; 0 if unknown.
    measured_at: when `UnreadRequests` has last measured it, or first seen it.
    taken: the bytes from it that have left ZeroMQ's queue.
    is_server: it comes from another server, which limits its own unacknowledged frames (link.py), and so is exempt from
        the limits on requests.
    is_dropped: we have shut it down, so the listener discards its frames that are still queued.
    admitted_as: on a port for the server's own user, the number under which it was let in (own_user.py).
    """

    fd: int
    inode: int
    measured_at: float = 0.0
    taken: int = 0
    is_server: bool = False
    is_dropped: bool = False
    admitted_as: str = ""

    def is_open(self) -> bool:
        """Whether the descriptor is still this connection's."""
        return bool(self.inode) and inode_of(self.fd) == self.inode

    def drop(self, why: str, *, is_logged: bool = True) -> None:
        """End the connection, and name its client in the log.  ZeroMQ then frees its unsent and unfinished frames."""
        with suppress(OSError), net.fromfd(self.fd, net.AF_INET, net.SOCK_STREAM) as same:
            if inode_of(same.fileno()) == self.inode:
                self.is_dropped = True
                if is_logged:
                    _log.warning("dropped the client %s:%d: %s", *same.getpeername()[:2], why)
                same.shutdown(net.SHUT_RDWR)


def inode_of(fd: int) -> int:
    """The identity of the socket behind a descriptor; 0 if it is closed."""
    try:
        return os.fstat(fd).st_ino
    except OSError:
        return 0


def peer_of(fd: int) -> tuple[str, int]:
    """The other end of a connection of ZeroMQ; its host is "" if it has ended."""
    return _end_of(fd, SocketType.getpeername)


def own_end_of(fd: int) -> tuple[str, int]:
    """This end of a connection; its host is "" if it has ended."""
    return _end_of(fd, SocketType.getsockname)


def port_of(fd: int) -> int:
    """The port of this end of a connection; 0 if it has ended."""
    return own_end_of(fd)[1]


def _end_of(fd: int, ask: Callable[[SocketType], Any]) -> tuple[str, int]:
    try:
        with borrowed(fd) as connection:
            end = ask(connection)
    except OSError, ValueError:
        return "", 0
    return end[:2] if isinstance(end, tuple) else ("", 0)


@contextmanager
def borrowed(fd: int) -> Iterator[SocketType]:
    """The socket behind a descriptor, which stays open and as it is.  Raises OSError if it is none."""
    found = socket_of(fd)
    try:
        yield found
    finally:
        found.detach()


# --- answers ----------------------------------------------------------------------------------------------------------

MEASURE_BYTES: Final = 64 << 10
"""After this many bytes to a client, the kernel is asked how many it has taken."""
_OTHERS_MEASURED: Final = 4
"""How many other connections are measured again when the budget seems full: they may have read meanwhile."""


@define
class _ReadingConnection:
    """A connection, and the bytes that were sent on it.

    sent: the kernel's count of acknowledged bytes once everything up to the last measurement has arrived.
    unseen: the bytes that were sent since the last measurement.
    waiting: the bytes that the client's host had not acknowledged at the last measurement.
    key_file: the name of its limited key file, once that is known.
    stall: times how long the client has read nothing.
    """

    connection: Connection
    sent: int
    unseen: int = 0
    waiting: int = 0
    key_file: str = ""
    stall: Stall = field(factory=Stall)


class UnreadAnswers:
    """Counts the bytes that the clients of one listener have not taken yet: they wait in memory.

    All clients together may have `all_unread_bytes_max` waiting. A client gets no further large answer in these cases:

    - It has less than MEASURE_BYTES waiting, and that budget is used up.
    - It has more waiting, and that exceeds `unread_bytes_max` or the rest of the budget's first half. So a crowd of
      slow readers leaves the second half to the others.
    - The connections of its limited key file together have half of the budget waiting.

    taken(fd): how many bytes the other end has acknowledged, or 0 if the kernel does not say.
    """

    def __init__(self, limits: LinkLimits, taken: Callable[[int], int] = lambda fd: bytes_moved(fd)[0]) -> None:
        self._one_max = limits.unread_bytes_max
        self._all_max = limits.all_unread_bytes_max
        self._taken = taken
        self.readers: dict[bytes, _ReadingConnection] = {}
        self.behind: dict[bytes, None] = {}
        """The routing ids of the readers with bytes waiting, as an ordered set. The last measured one is at the end."""
        # The sum of `waiting` over all readers, and the same by key file.
        self._bytes = 0
        self._bytes_of: Counter[str] = Counter()

    def add(self, routing_id: bytes, connection: Connection) -> None:
        """A connection has sent its first frame."""
        # ZeroMQ does not say when a connection ends. So each new one has two old ones measured, and removed if gone.
        for old in [old for old, _ in zip(self.readers, range(2), strict=False)]:
            reader = self.readers.pop(old)
            self.readers[old] = reader
            self._measure(old)
        self.readers[routing_id] = _ReadingConnection(connection, self._taken(connection.fd) if connection.inode else 0)

    def note(self, routing_id: bytes, size: int) -> None:
        """Count bytes that were sent on a connection."""
        reader = self.readers.get(routing_id)
        if reader is not None:
            reader.unseen += size
            if reader.unseen >= MEASURE_BYTES:
                # Answers to writes are never refused, so only this bounds them.
                own = self._measure(routing_id)
                if own > self._all_max or (own > self._one_max and self._bytes > self._all_max + self._one_max):
                    self._drop(routing_id, f"it has left {own >> 20} MiB of answers unread")

    def drop_stalled(self, now: float) -> None:
        """Close the connections of clients that take nothing."""
        is_crowded = self.total() >= self._all_max // 2
        for routing_id in list(self.behind):
            reader = self.readers[routing_id]
            if reader.stall.is_over_limit(now, reader.sent - reader.waiting, is_crowded=is_crowded):
                self._drop(routing_id, f"it has read nothing of an answer for {now - reader.stall.since:.0f} s")

    def _drop(self, routing_id: bytes, why: str) -> None:
        reader = self.readers.pop(routing_id)
        del self.behind[routing_id]
        self._set_waiting(reader, 0)
        reader.connection.drop(why)

    def is_full(self, routing_id: bytes, key_file: str = "") -> bool:
        """Whether a client has to read before it gets another large answer."""
        reader = self.readers.get(routing_id)
        # Take the connection's bytes off its former key file. The measurement below counts them for the new one.
        if reader and reader.key_file != key_file:
            self._set_waiting(reader, 0)
            reader.key_file = key_file
        own = self._measure(routing_id)
        if self._has_room(own, key_file):
            return False
        for other in [other for other, _ in zip(self.behind, range(_OTHERS_MEASURED), strict=False)]:
            self._measure(other)
        return not self._has_room(own, key_file)

    def total(self) -> int:
        """The bytes that wait for all clients now."""
        for routing_id in list(self.behind):
            self._measure(routing_id)
        return self._bytes

    def _has_room(self, own: int, key_file: str) -> bool:
        """Whether a client with `own` bytes waiting may get another large answer, by the rules of the class."""
        if key_file and self._bytes_of[key_file] >= self._all_max // 2:
            return False
        if own < MEASURE_BYTES:
            return self._bytes < self._all_max
        return own <= min(self._one_max, self._all_max // 2 - self._bytes)

    def _measure(self, routing_id: bytes) -> int:
        """The bytes that wait for one client now."""
        reader = self.readers.get(routing_id)
        if reader is None:
            return 0
        self.behind.pop(routing_id, None)
        if not reader.connection.is_open():
            del self.readers[routing_id]
            self._set_waiting(reader, 0)
            return 0
        sent = reader.sent + reader.unseen
        taken = self._taken(reader.connection.fd) or sent  # Without the kernel's counts, assume that all was read.
        # The kernel counts heartbeats and framing too: with everything read, `taken` is more than was sent.
        reader.sent = max(sent, taken)
        reader.unseen = 0
        self._set_waiting(reader, reader.sent - taken)
        if reader.waiting:
            self.behind[routing_id] = None
        return reader.waiting

    def _set_waiting(self, reader: _ReadingConnection, waiting: int) -> None:
        self._bytes += waiting - reader.waiting
        self._bytes_of[reader.key_file] += waiting - reader.waiting
        reader.waiting = waiting


# --- requests ---------------------------------------------------------------------------------------------------------

_HEARTBEAT_BYTES_PER_S: Final = 128
"""More than the heartbeats of a connection, which the kernel counts and no frame accounts for."""
_BURST: Final = 4
_PERIOD_S: Final = 5.0
"""After a burst, more than one too large frame in this time is a flood.  Drops are logged at the same rate."""
_GROWTH_BYTES: Final = 8 << 20
"""Connections are measured when the process has grown by this much.  So thousands of quiet ones cost nothing."""


class UnreadRequests:
    """Counts what ZeroMQ has read from clients and not handed over, and drops the clients that have sent too much.

    That includes unfinished frames, messages of endless parts, and bytes sent in place of a handshake.  A `Client`
    keeps far less under way (transport/client/requests.py), and sends its calls again if it is dropped in a crowd.
    """

    def __init__(self, limits: LinkLimits) -> None:
        self._one_max = limits.unread_request_bytes_max
        self._all_max = limits.all_unread_request_bytes_max
        self._rate = Rate(monotonic, _BURST, _PERIOD_S)
        self.connections: dict[int, Connection] = {}
        """By descriptor."""
        self._least_resident = resident_bytes()

    def connection(self, fd: int, now: float) -> Connection:
        """The connection that has this descriptor now."""
        known, inode = self.connections.get(fd), inode_of(fd)
        if known is None or known.inode != inode:
            known = self.connections[fd] = Connection(fd, inode, now)
        return known

    def ended(self, fd: int) -> None:
        """Forget a connection, unless the descriptor belongs to the next one already."""
        known = self.connections.get(fd)
        if known and not known.is_open():
            del self.connections[fd]

    def note_too_large(self, connection: Connection) -> None:
        """Drop a client in a flood of refused frames: ZeroMQ decrypts each, and other frames wait meanwhile."""
        if self._rate.take("too large") is None:  # None means that the rate is exceeded.
            self._drop(connection, "it has sent a request that is far too large, during a flood of such requests")

    def has_grown(self) -> bool:
        """Whether the process has grown enough for a measurement since the last time that this was true."""
        resident = resident_bytes()
        has_grown = not resident or resident >= self._least_resident + _GROWTH_BYTES
        self._least_resident = resident if has_grown else min(resident, self._least_resident)
        return has_grown

    def drop_excess(self, now: float) -> None:
        """Drop the clients that are over their limit, and then those with the most until all fit."""
        clients = [
            connection
            for connection in self.connections.values()
            if not connection.is_server and not connection.is_dropped
        ]
        waiting = sorted(((self._measure(connection, now), connection) for connection in clients), key=itemgetter(0))
        total = sum(size for size, _ in waiting)
        while waiting and (waiting[-1][0] > self._one_max or total > self._all_max):
            size, connection = waiting.pop()
            total -= size
            self._drop(connection, f"{size / 2**20:.1f} MiB of its requests wait to be read")

    def _drop(self, connection: Connection, why: str) -> None:
        # A dropped client may be back within milliseconds.
        connection.drop(why, is_logged=self._rate.take("dropped") is not None)

    def _measure(self, connection: Connection, now: float) -> int:
        """The bytes of a connection that wait in ZeroMQ. A connection that has ended is forgotten."""
        if not connection.is_open():
            del self.connections[connection.fd]
            return 0
        read = bytes_read(connection.fd)
        # Heartbeats count as taken, or an idle connection would seem to pile up requests.
        heartbeats = int((now - connection.measured_at) * _HEARTBEAT_BYTES_PER_S)
        connection.taken, connection.measured_at = min(read, connection.taken + heartbeats), now
        return read - connection.taken
