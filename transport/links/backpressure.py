"""Holds back callers that send faster than a listener reads, also while its event loop stands still.

ZeroMQ's own limit on its queues can abort the process (sockets.py), so those queues are unbounded. Backpressure acts
one step earlier: a socket filter makes the kernel discard a connection's packets. TCP resends them, so nothing is lost.

It has a thread, as the loop may be blocked. While the listener keeps up, that thread only looks at a flag. The listener
counts as behind if it has not emptied ZeroMQ's queues for two checks. A connection's *lead* is the bytes that ZeroMQ
has read from it, but that the listener has not taken yet. A client whose lead grows by `ahead_bytes_max` is held back
by a filter. If the process grows too much, all clients are held. Other servers never are. Every client is released as
soon as the listener has caught up.

Descriptors are reused, so a socket is identified by its inode. `prepare_close` uses a filter for another purpose: it
keeps a reset from aborting the process while a socket closes.
"""

import asyncio
import socket as net
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from attrs import define

from transport.address import Address
from transport.limits import LinkLimits
from transport.links.unread import Connection, UnreadAnswers, borrowed, inode_of
from transport.system.descriptors import open_descriptors
from transport.system.filters import DISCARD_ALL, DISCARD_RESETS, HAS_FILTERS, SocketFilter, set_filter
from transport.system.forks import OWN_KEEPCNT
from transport.system.greenlets import original
from transport.system.memory import resident_bytes
from transport.system.tcp import bytes_queued, bytes_read
from transport.telemetry.logs import logger

_CHECK_S: Final = 0.1
_BEHIND_AFTER_CHECKS: Final = 2
"""A discarded packet costs its sender 0.2 s or more, so a shorter delay of the listener holds nobody back."""
_PAUSE_FACTOR: Final = 10
"""Measuring thousands of connections takes milliseconds, so the pause after it is this many times as long."""

_log = logger("quorate.links")


def prepare_close(unread: UnreadAnswers, linger_s: float) -> None:
    """Prepare the connections with unsent frames for the close of their socket.

    ZeroMQ stops reading a connection while those frames leave, as it would at a full queue. So a reset could abort the
    process. If the kernel does not let us discard resets, a client is disconnected unless it has taken its answers
    within `linger_s`.

    `unread` has the listener's connections in `readers`, and those with answers that are not delivered in `behind`.
    """
    unfiltered: dict[bytes, Connection] = {}
    for routing_id, reader in unread.readers.items():
        connection = reader.connection
        has_unsent = routing_id in unread.behind or bytes_queued(connection.fd)
        if has_unsent and not _filter(connection.fd, connection.inode, DISCARD_RESETS):
            unfiltered[routing_id] = connection

    def still_behind() -> list[Connection]:
        unread.total()  # This measures again which clients are behind.
        return [connection for routing_id, connection in unfiltered.items() if routing_id in unread.behind]

    _wait_while(still_behind, linger_s)
    for connection in still_behind():
        connection.drop("it has not read its answers, and this server is stopping")
    # ZeroMQ's thread has to see the end while it still reads.
    _wait_while(
        lambda: any(connection.is_dropped and connection.is_open() for connection in unfiltered.values()), _CHECK_S
    )


def _wait_while(condition: Callable[[], object], limit_s: float) -> None:
    deadline = time.monotonic() + limit_s
    while condition() and time.monotonic() < deadline:
        time.sleep(0.001)


@define
class _ThrottledConnection:
    """A connection while the listener is behind.

    taken: the bytes that the listener had taken from it at the last check.
    lead: its lead when it was first checked, or last had no whole frame waiting. Growth is measured from there.
    """

    taken: int
    lead: int


class Backpressure:
    """The backpressure of one listener.  `connections` are those that the listener knows, by descriptor."""

    def __init__(self, limits: LinkLimits, connections: Mapping[int, Connection]) -> None:
        self._addresses: frozenset[Address] = frozenset()
        self._limits = limits
        self._connections = connections
        # `note_batch` sets the first two flags on the loop, and the thread clears them when it checks.
        self._has_read = self._has_caught_up = self._has_warned = False
        self._checks_behind = 0
        self._least_resident = 0
        """The smallest size of the process since the listener fell behind, from which its growth is measured."""
        self._pause_s = _CHECK_S
        self._callers: dict[int, _ThrottledConnection] = {}  # by inode
        self._held: dict[int, int] = {}  # descriptors by inode
        # A real thread under gevent too, and so real locks.
        self._lock = original("_thread", "allocate_lock")()
        self._is_open = original("_thread", "allocate_lock")()
        """A lock that is held until `close`. The thread sleeps by waiting for it."""

    def open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the thread."""
        self._is_open.acquire()
        original("_thread", "start_new_thread")(self._run, (loop,))

    def close(self) -> None:
        """Release everything, and end the thread."""
        self._addresses = frozenset()
        self._release_all()
        self._is_open.release()

    def add(self, address: Address) -> None:
        """The listener accepts on this address."""
        self._addresses |= {address}

    def forget(self, address: Address) -> None:
        """The listener gives up this address, which another one may take over."""
        self._addresses -= {address}
        self._release_all()

    def note_batch(self, *, is_last: bool) -> None:
        """The listener has read a batch.  is_last: no frame is left in ZeroMQ's queues."""
        self._has_read = True
        if is_last:
            self._has_caught_up = True
            if self._held:
                self._release_all()

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        """The thread: wake up after each pause, and check the connections if the listener is behind."""
        while not self._is_open.acquire(timeout=self._pause_s):
            has_read, self._has_read = self._has_read, False
            if self._has_caught_up:
                self._release_all()
                self._has_caught_up, self._checks_behind, self._pause_s = False, 0, _CHECK_S
                self._callers = {}
                continue
            # The checks have to outlive a shortage of memory.  A loop may be closed before its listener.
            with suppress(MemoryError, RuntimeError):
                resident = resident_bytes()
                self._least_resident = min(resident, self._least_resident) if self._checks_behind else resident
                self._checks_behind += 1
                if self._checks_behind < _BEHIND_AFTER_CHECKS:
                    continue
                check = partial(self._check, resident - self._least_resident, has_read=has_read)
                if has_read:
                    # Beside a running loop, each of this thread's system calls would make it wait for the GIL.
                    loop.call_soon_threadsafe(check)
                else:
                    check()

    def _check(self, grown_bytes: int, *, has_read: bool) -> None:
        """Hold or release each of the listener's sockets. This runs on the loop if `has_read`, and else on the thread.

        grown_bytes: how much the process has grown since the listener fell behind.
        has_read: whether the listener has read a batch since the last check.
        """
        began = time.thread_time()
        # The leads do not show all the memory in use, because frames outlive their connection, and a tiny frame takes
        # many times its size.
        is_full = grown_bytes > self._limits.all_unread_request_bytes_max
        if not HAS_FILTERS:
            if is_full and not self._has_warned:
                self._has_warned = True
                _log.warning(
                    "clients send faster than this server reads, and the server can slow them down only on Linux"
                )
            return
        for fd in self._descriptors():
            if self._has_caught_up:
                return
            if self._belongs_here(fd):
                self._check_socket(fd, is_full=is_full, has_read=has_read)
        self._pause_s = max(_CHECK_S, _PAUSE_FACTOR * (time.thread_time() - began))

    def _descriptors(self) -> list[int]:
        """All descriptors of the process, because ZeroMQ goes on accepting connections while the loop stands still."""
        try:
            return open_descriptors()
        except OSError:
            return list(self._connections)

    def _belongs_here(self, fd: int) -> bool:
        """Whether a descriptor is the listener's port, or a connection that was accepted there."""
        try:
            with borrowed(fd) as found:
                # Quorate marks its own sockets with this unusual value (transport/system/forks.py).
                if found.getsockopt(net.IPPROTO_TCP, net.TCP_KEEPCNT) != OWN_KEEPCNT:
                    return False
                host, port = found.getsockname()[:2]
        except OSError:
            return False
        return any(address.port == port and address.host in (host, "0.0.0.0", "::") for address in self._addresses)

    def _check_socket(self, fd: int, *, is_full: bool, has_read: bool) -> None:
        """Hold or release a connection.  A listening socket reads no bytes, and is held only if memory is full."""
        inode, known = inode_of(fd), self._connections.get(fd)
        if known is None or known.inode != inode:
            known = Connection(fd, inode)
        if known.is_server:
            return
        taken = known.taken
        lead = bytes_read(fd) - taken
        caller = self._callers.setdefault(inode, _ThrottledConnection(taken, lead))
        if is_full:
            self._hold(fd, inode)
        elif has_read and taken == caller.taken:
            # The listener has read, but nothing from this connection. ZeroMQ serves connections in rotation, so this
            # one has no whole frame waiting. Holding it would keep a large frame from ever being completed.
            caller.lead = lead
            self._release(inode)
        elif lead - caller.lead > self._limits.ahead_bytes_max:
            self._hold(fd, inode)
        caller.taken = taken

    def _hold(self, fd: int, inode: int) -> None:
        with self._lock:
            if inode not in self._held and self._belongs_here(fd):
                self._held[inode] = fd
                _filter(fd, inode, DISCARD_ALL)

    def _release(self, inode: int) -> None:
        with self._lock:
            if inode in self._held:
                _filter(self._held.pop(inode), inode, None)

    def _release_all(self) -> None:
        with self._lock:
            while self._held:
                inode, fd = self._held.popitem()
                _filter(fd, inode, None)


def _filter(fd: int, inode: int, program: SocketFilter | None) -> bool:
    """Set or remove the filter of a socket, unless it has ended. Returns whether that has worked."""
    if inode_of(fd) == inode:
        with suppress(OSError), borrowed(fd) as same:
            set_filter(same, program)
            return True
    return False
