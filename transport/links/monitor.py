"""Follows the connections of a listener (listener.py), and counts those that ZeroMQ itself turns away.

ZeroMQ reports accepted and ended connections on the listener's monitor. ZeroMQ's thread stops while the queue of that
socket is full, so the events have to be read before a bind and before the monitor is closed.
"""

import asyncio
import errno
import logging
from collections.abc import Callable

import zmq
from zmq.utils.monitor import parse_monitor_message

from transport.limits import LinkLimits
from transport.links.context import Drops
from transport.links.unread import Connection
from transport.links.wrong_keys import AcceptedPeer, WrongKeys

_NOBLOCK = int(zmq.NOBLOCK)
_DRAINED_AFTER_MS = 20
"""The monitor counts as drained after this time without an event."""
_EVENTS_MAX = 4_096
"""Bounds a drain of the monitor.  ZeroMQ queues 2,000 events, so more means that they keep coming."""
_OUT_OF_DESCRIPTORS = "the process may be out of file descriptors: raise `ulimit -n`"
_MONITORED = (
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_ACCEPT_FAILED
    | zmq.EVENT_ACCEPTED
    | zmq.EVENT_DISCONNECTED
)
"""EVENT_HANDSHAKE_FAILED_PROTOCOL would let a damaged packet abort the process (sockets.py)."""


class ListenerMonitor:
    """Reads the events of one listening socket, from its creation until `close`.

    on_accepted, on_ended: are called with a connection's descriptor, and the first returns that connection.
    expects_failures: says whether failed handshakes are normal at the moment.
    """

    def __init__(
        self,
        socket: zmq.SyncSocket,
        loop: asyncio.AbstractEventLoop,
        limits: LinkLimits,
        *,
        drops: Drops,
        is_secured: bool,
        on_accepted: Callable[[int], Connection],
        on_ended: Callable[[int], None],
        expects_failures: Callable[[], bool],
    ) -> None:
        self._socket, self._loop, self._limits, self._drops = socket, loop, limits, drops
        self._on_accepted, self._on_ended, self._expects_failures = on_accepted, on_ended, expects_failures
        self._wrong_keys = WrongKeys(drops, loop, is_secured=is_secured)
        self._cannot_accept = False  # ZeroMQ's latest accept has failed
        self._handshaking: dict[int, AcceptedPeer] = {}
        """The connections that have certainly not finished their handshake, by descriptor."""
        self._is_abandoned = False
        """Whether the next connection to end was abandoned by its caller during the handshake."""
        self._events = socket.get_monitor_socket(int(_MONITORED))
        loop.add_reader(self._events.fileno(), self._read_batch)
        # ZeroMQ's descriptors signal only changes, and setting the socket up may have consumed a signal. So look once.
        loop.call_soon(self._read_batch)

    def make_room(self) -> None:
        """Empty the monitor's queue before a bind.  Raises OSError if failing accepts keep it full.

        A bind takes the monitor's lock to report an event, even though we do not subscribe to that event.  ZeroMQ's
        thread holds the same lock while it waits for room in the queue, so a full queue would be a deadlock.
        """
        while not self.catch_up():
            if self._cannot_accept:
                raise OSError(errno.EMFILE, f"cannot listen on another port, because {_OUT_OF_DESCRIPTORS}")

    def catch_up(self) -> bool:
        """Handle at least the events that are queued now, and return whether the queue has become empty."""
        return self._read_events(_EVENTS_MAX)

    def close(self, stop_accepting: Callable[[], None]) -> None:
        """End the monitor without a deadlock: ZeroMQ's thread holds a lock while it waits for room for an event."""
        self._loop.remove_reader(self._events.fileno())
        if not self._has_calmed_down() or self._cannot_accept:
            # While each accept fails, events can fill the queue at any moment. Only to stop accepting ends that.
            stop_accepting()
            while self._events.poll(_DRAINED_AFTER_MS) and not self._has_calmed_down():
                pass
        self._socket.disable_monitor()
        self._events.close(0)

    def _has_calmed_down(self) -> bool:
        """Discard the monitor's events, and return whether they have come to an end."""
        try:
            for _ in range(_EVENTS_MAX):
                news = parse_monitor_message(self._events.recv_multipart(_NOBLOCK))
                self._cannot_accept |= news["event"] == zmq.EVENT_ACCEPT_FAILED
        except zmq.Again:
            return True
        return False

    def _read_batch(self) -> None:
        """Read a batch of events: if every accept fails, they come as fast as they are read."""
        self._read_events(self._limits.batch_frames)

    def _read_events(self, count_max: int) -> bool:
        """Handle up to `count_max` events, and return whether that was all. The rest is left for the loop's next
        pass."""
        for _ in range(count_max):
            if self._events.closed:
                return True
            try:
                news = parse_monitor_message(self._events.recv_multipart(_NOBLOCK))
            except zmq.ZMQError:
                return True
            self._note(news["event"], news["value"])
        self._loop.call_soon(self._read_batch)
        return False

    def _note(self, event: int, value: int) -> None:
        """Handle an event of the monitor. For an accepted or ended connection, `value` is its descriptor.

        A connection that ends during its handshake was either abandoned by the caller, which ZeroMQ reports just before
        the end, or turned away by ZeroMQ. Only the second case may mean a wrong key.
        """
        if event == zmq.EVENT_ACCEPTED:
            self._cannot_accept = False
            self._handshaking[value] = self._wrong_keys.accepted(self._on_accepted(value))
        elif event == zmq.EVENT_DISCONNECTED:
            self._on_ended(value)
            caller = self._handshaking.pop(value, None)
            if caller is not None and not self._is_abandoned and not self._expects_failures():
                self._wrong_keys.failed(caller)
            self._is_abandoned = False
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            # The event does not say which connection it is about. Blaming none of them is safe, because a caller with
            # the wrong key tries again.
            self._handshaking.clear()
        elif event == zmq.EVENT_ACCEPT_FAILED:
            self._cannot_accept = True
            self._drops.count("connection not accepted", _OUT_OF_DESCRIPTORS)
        elif event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL and not self._expects_failures():
            self._is_abandoned = True
            # Other servers do so when they look whether this one listens (dialer.py): normal in a healthy cluster.
            detail = (
                "a connection ended early, which is normal for a probe by another server, a port scan or a health check"
            )
            self._drops.count("handshake not finished", detail, level=logging.DEBUG)
