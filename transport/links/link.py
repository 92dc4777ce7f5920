"""One link: a DEALER socket to one server, on one lane.

A link is `dialing` until its first handshake is through (frames are held, briefly), `up` while frames flow, and
`down` when the connection is gone (frames are refused at once). ZeroMQ keeps trying to reconnect, but stops for good
after some failed handshakes, and does not say so. So a link that stays down dials again itself.

The socket itself tells whether there is a connection: with IMMEDIATE it can be written exactly while there is one,
and the window keeps it below ZeroMQ's high-water mark. That saves a monitor, which is two more sockets a link.

The receiver acknowledges sequence numbers now and then (listener.py). A frame is under way until it is acknowledged.
While the window is full, `send` refuses further frames. A new connection is a new session, and what was under way on
the old one may be lost.

The first frame of a session says who this server is. So does the first one after it has found a cluster, and the next
one when the receiver asks: ZeroMQ may have reconnected unnoticed, or the receiver may have forgotten. All other
frames do without; small ones are half as long, and quicker to make and read.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable
from enum import StrEnum
from itertools import count
from typing import Any

import zmq
from zmq import zmq_poll

from transport.address_choice import AddressChooser
from transport.limits import LinkLimits
from transport.links.context import Drops
from transport.wire import PROTOCOL_VERSION, Header, OutgoingMessage, Stamp, WireError, pack, unpack

ACK_KIND = "link.ack"
"""A frame from a receiver: `session` and `sequence` say up to where frames have arrived."""
WHO_KIND = "link.who"
"""A frame from a receiver that does not know the sender, and drops its frames until it is told."""

# An operation on zmq's enum flags costs a microsecond.
_EVENTS, _POLLIN, _POLLOUT, _NOBLOCK = int(zmq.EVENTS), int(zmq.POLLIN), int(zmq.POLLOUT), int(zmq.NOBLOCK)
_LOOK_PERIOD_S = 0.05
"""The longest delay before a link reads what its receiver has sent back."""
_LINGER_BYTES_MAX = 256 * 1024
"""With more bytes under way, a closing link discards them at once (see `close`)."""
HANDSHAKE_HOLDS = 3
"""A handshake with a server far away may take this many times as long as frames are held."""
_sessions = count(1)  # One counter for the process, so that no number is reused after a restart of the links' actor.


class LinkState(StrEnum):
    """The connection state of a link."""

    DIALING = "dialing"
    UP = "up"
    DOWN = "down"
    CLOSED = "closed"


_UP = LinkState.UP
"""Every send compares with it, and a member of an enum is slow to look up."""


class PeerLink:
    """Sends frames to one server on one lane; used from the event loop's thread only."""

    def __init__(
        self,
        address: str,
        route: AddressChooser,
        *,
        urgent: bool,
        is_secured: bool,
        stamp: Stamp,
        limits: LinkLimits,
        drops: Drops,
        clock: Callable[[], float],
    ) -> None:
        self.address = address
        self.urgent = urgent
        self.state = LinkState.DIALING
        self.last_used = self.dialed_at = clock()
        self.stalled = False
        """Whether only a new socket can mend the link. dialer.py reads this when the link goes down, and replaces it.
        """
        self.frames = 0
        self._answers = 0
        """How many frames the receiver has sent back."""
        self.bytes_to: dict[str, int] = defaultdict(int)
        """Bytes of frames by the actor they were for."""
        self._socket = socket = route.socket
        # This skips pyzmq's Python wrapper of `send`, which spends time on options that a link never uses.
        self._socket_send = super(zmq.Socket, socket).send
        # For `zmq_poll`: `socket.get(zmq.EVENTS)` takes longer, since pyzmq looks its option up in an enum.
        self._watched = [(socket, _POLLIN | _POLLOUT)]
        self._calm = [(socket, _POLLOUT)]
        """What `zmq_poll` returns if the socket is connected and has nothing to read."""
        self._fd = socket.fileno()
        self._stamp = stamp
        self._limits = limits
        self._frame_bytes_max = limits.sent_bytes_max(is_secured=is_secured)
        self._drops = drops
        self._clock = clock
        self._loop = route.loop
        self.route = route
        """Connects the socket, and chooses among the addresses of a host name."""
        self._on_change: Callable[[PeerLink], None] = lambda link: None
        self._check_due = False
        self._looked_at = 0.0
        self._is_look_due = False
        self._redial: asyncio.TimerHandle | None = None
        self._held: deque[tuple[float, OutgoingMessage]] = deque()
        self._held_bytes = 0
        self._new_session()

    def _new_session(self) -> None:
        self.session = next(_sessions)
        self._sequence = 0
        self._told_cluster: str | None = None  # the cluster id last sent; None makes the next frame say who we are
        self._under_way: list[int] = []  # the sizes of the latest frames, which are not acknowledged yet
        self._under_way_bytes = 0
        self._shut_since: float | None = None  # when the full window first refused a frame

    def open(self, on_change: Callable[[PeerLink], None]) -> None:
        """Connect, and watch the socket; `on_change(link)` is called whenever `state` has become up or down."""
        self._on_change = on_change
        self.route.connect()
        self._loop.add_reader(self._fd, self._check)
        self._check_soon()

    def close(self, linger_ms: int = 0) -> None:
        """Close; frames held are gone, frames under way have `linger_ms` to leave, unless the peer is behind."""
        if self.state is LinkState.CLOSED:
            return
        self.state = LinkState.CLOSED
        self._loop.remove_reader(self._fd)
        self.route.stop()
        self._end_redial()
        self._drop_held()
        # While frames wait to leave, an acknowledgement and a reset could abort the process (backpressure.py). Few
        # bytes do not wait: the kernel takes them at once.
        self._socket.close(linger_ms if self._under_way_bytes <= _LINGER_BYTES_MAX else 0)

    def send(self, outgoing: OutgoingMessage) -> bool:
        """Send, or hold while dialing. False when refused: down, window full, too large. Never waits."""
        self.last_used = now = self._clock()
        if self.state is not _UP:
            return self._hold(outgoing, now)
        limits, under_way, sequence = self._limits, self._under_way, self._sequence + 1
        if len(under_way) >= limits.window_frames or self._under_way_bytes + len(outgoing.body) > limits.window_bytes:
            self._refuse_at_window(now)
            return False
        cluster_id = self._stamp.cluster_id()
        origin = None if cluster_id == self._told_cluster else self._stamp.origin(self.session)
        header = Header(PROTOCOL_VERSION, outgoing.to, outgoing.kind, outgoing.actor, sequence, outgoing.ask, origin)
        try:
            frame = pack(header, outgoing.body)
            size = len(frame)
            if size > self._frame_bytes_max:  # sent, it would cost us the connection
                self._drops.count("too large to send", f"{size} bytes of {outgoing.kind} for {self.address}")
                return False
            self._socket_send(frame, _NOBLOCK)
        except WireError as error:
            self._drops.count("too large to send", error)
            return False
        except zmq.ZMQError:
            self._drops.quietly("link down")
            self._check_soon()
            return False
        self._told_cluster = cluster_id
        self._sequence = sequence
        under_way.append(size)
        self._under_way_bytes += size
        self.frames += 1
        self.bytes_to[outgoing.to] += size
        # ZeroMQ signals an arrival only once, and a send may consume that signal. So we have to look for an ACK_KIND
        # or WHO_KIND frame ourselves. Looking each time would add a third to the cost of a send, so we look only if an
        # acknowledgement is due or the last look is old. A lost connection needs no look, since the next send fails.
        if (
            len(under_way) >= limits.ack_frames
            or self._under_way_bytes >= limits.ack_bytes
            or now - self._looked_at >= _LOOK_PERIOD_S
        ):
            self._looked_at = now
            if zmq_poll(self._watched, 0) != self._calm:
                self._check_soon()
        elif not self._is_look_due:
            # No further send may come for a long time, so a timer has to look.
            self._is_look_due = True
            self._loop.call_later(_LOOK_PERIOD_S, self._look)
        return True

    def _refuse_at_window(self, now: float) -> None:
        self._drops.quietly("window full")
        self._check_soon()
        if self._shut_since is None:
            self._shut_since = now
        elif now - self._shut_since > self._limits.window_stall_s:
            # What is under way was lost in a reconnect that nobody noticed, or the peer does not read at all.
            self.stalled = True
            self._set_state(LinkState.DOWN)

    def _hold(self, outgoing: OutgoingMessage, now: float) -> bool:
        """Keep a message until the first handshake has succeeded. Returns False if it is dropped instead."""
        if self.state is not LinkState.DIALING:
            self._drops.quietly("link down")
            return False
        size = len(outgoing.body)
        limits = self._limits
        if len(self._held) >= limits.held_frames or (self._held and self._held_bytes + size > limits.held_bytes):
            self._drops.quietly("link being made")
            return False
        self._held.append((now, outgoing))
        self._held_bytes += size
        return True

    def _flush_held(self) -> None:
        oldest = self._clock() - self._limits.hold_s
        held, self._held, self._held_bytes = self._held, deque(), 0
        for held_at, outgoing in held:
            if held_at < oldest:
                self._drops.quietly("held too long")
            else:
                self.send(outgoing)

    def _drop_held(self) -> None:
        for _ in self._held:
            self._drops.quietly("held too long")
        self._held.clear()
        self._held_bytes = 0

    def give_up(self) -> None:
        """Stop holding frames if the link is still dialing. It goes on connecting, and may come up later."""
        if self.state is LinkState.DIALING:
            self._set_state(LinkState.DOWN)

    def _look(self) -> None:
        self._is_look_due = False
        self._check()

    def _check_soon(self) -> None:
        if not self._check_due:
            self._check_due = True
            self._loop.call_soon(self._check)

    def _check(self) -> None:
        """Read what the receiver says, then see whether there is a connection. Called when either may have changed."""
        self._check_due = False
        if self.state is LinkState.CLOSED:
            return
        events = int(self._socket.get(_EVENTS))
        for _ in range(self._limits.batch_frames):
            if not events & _POLLIN:
                break
            for frame in self._socket.recv_multipart(zmq.NOBLOCK):
                self._answers += 1
                self._on_control(frame)
            events = int(self._socket.get(_EVENTS))
        else:
            # A whole batch was read, and there may be more.
            if self._answers > self.frames + self._limits.window_frames:
                # A server answers a frame once at most, so this peer is no server. Only a new socket frees its frames.
                self.stalled = True
                self._set_state(LinkState.DOWN)
                return
            self._check_soon()
        connected = bool(events & _POLLOUT)
        if connected and self.state is not LinkState.UP:
            self._set_state(LinkState.UP)
        elif not connected and self.state is LinkState.UP:
            self.route.went_down()
            self._set_state(LinkState.DOWN)

    def _set_state(self, state: LinkState) -> None:
        self.state = state
        self._end_redial()
        if state is LinkState.UP:
            self.route.came_up()
            self._flush_held()
        else:
            self._redial_in(HANDSHAKE_HOLDS * self._limits.hold_s)
            self._drop_held()
            self._new_session()
        self._on_change(self)

    def _redial_in(self, wait_s: float) -> None:
        self._redial = self._loop.call_later(wait_s, self._dial_again, wait_s)

    def _end_redial(self) -> None:
        if self._redial is not None:
            self._redial.cancel()
            self._redial = None

    def _dial_again(self, waited_s: float) -> None:
        """Each attempt gets twice the time of the one before: a handshake on a slow network is not cut off for ever."""
        # Ten handshakes a second are a burden to a server that turns them away.
        self._socket.setsockopt(zmq.RECONNECT_IVL, self._limits.reconnect_max_ms)
        self.route.renew()
        self._redial_in(min(2 * waited_s, self._limits.handshake_ms / 1000))

    def _on_control(self, frame: bytes) -> None:
        try:
            header, _ = unpack(frame)
        except WireError as error:
            self._drops.count("bad frame", f"{error}, from {self.address}")
            return
        if header.kind == WHO_KIND:
            self._told_cluster = None
        elif header.kind == ACK_KIND and header.origin is not None and header.origin.session == self.session:
            self._acknowledged(header.sequence)

    def _acknowledged(self, sequence: int) -> None:
        arrived = max(0, len(self._under_way) - (self._sequence - sequence))
        self._under_way_bytes -= sum(self._under_way[:arrived])
        del self._under_way[:arrived]
        self._shut_since = None

    def stats(self) -> dict[str, Any]:
        """The link's current and total traffic."""
        return {
            "address": self.address,
            "lane": "urgent" if self.urgent else "bulk",
            "state": self.state.value,
            "frames": self.frames,
            "bytes": sum(self.bytes_to.values()),
            "held": len(self._held),
            "unacknowledged_frames": len(self._under_way),
            "unacknowledged_bytes": self._under_way_bytes,
        }
