"""A listening socket of a server with one key, or none: a ROUTER, read in bounded batches.

Everything that comes in is hostile until proven otherwise. What cannot be a frame of a server or a client is counted
and dropped, and nothing that a peer sends can raise an exception past `Listener`. What ZeroMQ itself turns away (a
handshake that fails, a frame announced larger than the limit) is counted in monitor.py. The memory in ZeroMQ's queues
is bounded in unread.py and backpressure.py.

Which address a listener accepts on, and whether it is the only one, is decided in acceptor.py.

`_drain` reads the frames. `refusal` decides which of them are let in, and those go to `on_frames` in batches. A
server's frames are acknowledged, because the sender limits what is unacknowledged (link.py). A client's frames carry a
routing id, by which `reply` finds the client again.

A frame's `user` is what the ZAP handler of sockets.py has said about its connection: whether it has the key of a
server, a client or a limited client. If a server without keys admits only its own Unix user, the user is a number
(own_user.py). Each listener also owns a local socket (`local`).
"""

import asyncio
import logging
import os
import socket as net
import time
from collections.abc import Callable
from contextlib import suppress

import zmq
from msgspec import Struct
from zmq import zmq_poll

from transport.address import Address, parse_address
from transport.keys import ClusterKey
from transport.limits import CURVE_BYTES, LIMITED_BYTES_MAX, LinkLimits
from transport.links.backpressure import Backpressure, prepare_close
from transport.links.context import Cuts, Drops
from transport.links.link import ACK_KIND, WHO_KIND
from transport.links.local_listener import LocalListener
from transport.links.monitor import ListenerMonitor
from transport.links.own_user import OwnUser
from transport.links.port import bound_address
from transport.links.sockets import CLIENT_USER, LIMITED_USER, SERVER_USER, make_router
from transport.links.unread import Connection, UnreadAnswers, UnreadRequests, peer_of, port_of
from transport.liveness import STALL_CHECK_S
from transport.protocol import GATEWAY, LIMITED_REQUEST, REQUEST, Code, Response
from transport.telemetry.logs import logger
from transport.util.text import shortened
from transport.wire import (
    HEAD_BYTES_MAX,
    OTHER_CLUSTER_ERROR,
    PROTOCOL_VERSION,
    ErrorReply,
    FrameOrigin,
    Header,
    OtherVersionError,
    OutgoingMessage,
    Stamp,
    WireError,
    encode_body,
    kind_of,
    pack,
    unpack,
)

OTHER_CLUSTER = "other cluster"
NO_GRANT = "limited client without its grant"
_TO_SHARE = "To let other users in, start the server with --key FILE, and give them key files"
GOSSIP = "gossip"
JOIN_KINDS = frozenset({"gossip.join", "gossip.joined", "gossip.join_refused"})


def refusal(header: Header, origin: FrameOrigin, user: str | None, cluster_id: str) -> str:
    """Why a frame is refused, or "" when it is let in. `user` is ZAP's user id, None when there are no keys.

    1. A frame that names a sender is a server's, and needs the server key.
    2. A frame without a sender is a client's: a request to the gateway, under the client key. Under the key of limited
       clients it has to come with a grant, which the gateway checks.
    3. A frame of another cluster is refused. Frames of the join handshake are let in: gossip tells the joiner why it is
       refused.
    4. As long as this server or the sender has no cluster, only gossip hears the other. Raft would follow any leader
       that still sends to this address, such as that of a dead server which had it before.
    """
    if origin.sender:
        if user is not None and user != SERVER_USER:
            return "server frame without the server key"
    elif header.to != GATEWAY or header.kind not in (REQUEST, LIMITED_REQUEST):
        return "not for clients"
    elif user == LIMITED_USER:
        if header.kind != LIMITED_REQUEST:
            return NO_GRANT
    elif user is not None and user != CLIENT_USER:
        return "client frame without the client key"
    theirs = origin.cluster_id
    if theirs == cluster_id or header.kind in JOIN_KINDS:
        return ""
    if theirs and cluster_id:
        return OTHER_CLUSTER
    return OTHER_CLUSTER if origin.sender and header.to != GOSSIP else ""


class PeerSession(Struct):
    """A connection from a server: its last sequence number, and the frames and bytes since the last acknowledgement."""

    origin: FrameOrigin
    sequence: int = 0
    frames: int = 0
    bytes: int = 0


class Sessions:
    """The sessions of other servers, by connection; the least recently started are forgotten first.

    A server says who it is with the first frame of a session. Later frames on that connection are from the same server.
    Frames carry their position in the session: a gap means that some were lost, as may happen when ZeroMQ reconnects.
    The sender bounds what is under way by the acknowledgements (link.py).
    """

    def __init__(self, limits: LinkLimits) -> None:
        self._limits = limits
        self.known: dict[bytes, PeerSession] = {}
        """By connection; none for one whose sender is unknown or forgotten."""
        self.gaps = 0

    def introduce(self, connection: bytes, origin: FrameOrigin) -> None:
        """Take a server for the sender of all that comes on this connection from now on."""
        session = self.known.get(connection)
        if session is not None and _is_same_session(session.origin, origin):
            session.origin = origin
            return
        self.known.pop(connection, None)  # An assignment alone would keep the old session's position in the order.
        if len(self.known) >= self._limits.sessions_max:
            del self.known[next(iter(self.known))]
        self.known[connection] = PeerSession(origin)

    def received(self, connection: bytes, sequence: int, size: int) -> bool:
        """Count a frame of `size` bytes. True when it is time to acknowledge up to it."""
        session = self.known[connection]
        if sequence != session.sequence + 1:
            self.gaps += 1
        session.sequence = sequence
        session.frames += 1
        session.bytes += size
        if session.frames < self._limits.ack_frames and session.bytes < self._limits.ack_bytes:
            return False
        session.frames = session.bytes = 0
        return True


def _is_same_session(before: FrameOrigin, now: FrameOrigin) -> bool:
    return (before.session, before.sender, before.incarnation) == (now.session, now.sender, now.incarnation)


_log = logger("quorate.links")

Arrival = tuple[Header, FrameOrigin, bytes, bytes | None]
"""A frame let in: its header, who made it, its body, and for a client's the routing id that an answer needs."""

OnFrames = Callable[[list[Arrival]], None]

_NOBLOCK = int(zmq.NOBLOCK)
_NOBLOCK_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
_SOURCE_FD = 2
"""ZMQ_SRCFD, for which pyzmq has no name: the connection that a frame came from."""
_SHORT_BYTES_MAX, _SHORT_HEAD_BYTES, _LONG_HEAD_BYTES = 255, 2, 9
"""ZeroMQ puts a short or a long head before a frame, by its size (RFC 23)."""
_BATCH_BYTES = 4 << 20
"""A batch ends with the frame that exceeds this: each is copied several times before the loop goes on."""
_REQUEST_CHECK_S = 0.1
_PAUSE_FACTOR = 10
"""Measuring thousands of connections takes milliseconds, so the pause after it is this many times as long."""


class Listener:
    """Receives frames of servers and clients, answers clients, acknowledges servers.

    Call `open` before `bind`, `bind_inside` or `close`, because they need the monitor that it creates.
    """

    def __init__(
        self,
        ctx: zmq.SyncContext,
        key: ClusterKey | None,
        limits: LinkLimits,
        *,
        suffix: bytes,
        drops: Drops,
        cuts: Cuts,
        on_frames: OnFrames,
    ) -> None:
        """Frames get routing ids that end with `suffix`, so that answers find the way back to this socket."""
        self.suffix = suffix
        self.expects_failures = False
        """Whether failed handshakes are normal: during a rotation of the key, callers may need the other listener."""
        self._limits = limits
        self._drops = drops
        self._cuts = cuts
        self._on_frames = on_frames
        self._arrived: list[Arrival] = []
        self._sessions = Sessions(limits)
        self._secured = key is not None
        self._own_user: OwnUser | None = None
        self._frame_bytes_max = limits.sent_bytes_max(is_secured=self._secured)
        self._curve_bytes = CURVE_BYTES * self._secured
        # These two say that a call of `_drain` or of `_check_readers` is scheduled.
        self._drain_due = False
        self._check_due = False
        self._outside = ""
        # `_outside` is the endpoint of the server's port while this listener accepts there. During a rotation, it
        # accepts on the loopback address `_inside` instead, to which acceptor.py relays the connections.
        self._inside: Address | None = None
        self._socket = make_router(ctx, key, limits)
        # This skips pyzmq's Python wrapper of `send`, which spends time on options that an answer never uses.
        self._socket_send = super(zmq.Socket, self._socket).send
        self._socket_recv = self._socket.recv
        self._readable = [(self._socket, int(zmq.POLLIN))]
        """For `zmq_poll`: `socket.get(zmq.EVENTS)` takes longer, since pyzmq looks its option up in an enum."""
        self.unread = UnreadAnswers(limits)
        # These two bound the requests in ZeroMQ's queues. The first drops clients, and the second slows them down.
        self._requests = UnreadRequests(limits)
        self._backpressure = Backpressure(limits, self._requests.connections)
        self._request_check: asyncio.TimerHandle | None = None
        self.frames_in = self.bytes_in = self.replies = 0

    @property
    def gaps(self) -> int:
        """How often frames of a session were missing."""
        return self._sessions.gaps

    @property
    def local_requests(self) -> int:
        """How many requests came by the local socket."""
        return self.local.requests

    def admit_only_own_user(self) -> Callable[[], bytes]:
        """Refuse the frames of other users.  Returns what the ZAP handler calls for the user id of a connection."""
        self._own_user = own_user = OwnUser()
        self._socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)

        def number() -> bytes:
            # `own_user` must hear of a connection's acceptance before it numbers that connection.
            self._monitor.catch_up()
            return own_user.number()

        return number

    def bind(self, listening: net.socket) -> None:
        """Accept on a copy of a listening socket."""
        if not self._outside:
            self._monitor.make_room()
            self._socket.setsockopt(zmq.USE_FD, os.dup(listening.fileno()))
            self._socket.bind(bound_address(listening).endpoint)
            self._socket.setsockopt(zmq.USE_FD, -1)
            self._outside = self._endpoint()
            self._outside_address = bound_address(listening)
            self._backpressure.add(self._outside_address)

    def unbind(self) -> None:
        """Stop accepting on the socket.  ZeroMQ closes the connections that it accepted there."""
        if self._outside:
            self._backpressure.forget(self._outside_address)
            self._socket.unbind(self._outside)
            self._outside = ""
            self._drain_soon()

    def bind_inside(self) -> Address:
        """Accept on a loopback port, and return it."""
        if self._inside is None:
            self._monitor.make_room()
            self._socket.bind("tcp://127.0.0.1:*")
            self._inside = parse_address(self._endpoint().removeprefix("tcp://"))
            self._backpressure.add(self._inside)
        return self._inside

    def _endpoint(self) -> str:
        return self._socket.get_string(zmq.LAST_ENDPOINT).rstrip("\0")

    def open(self, loop: asyncio.AbstractEventLoop, stamp: Stamp, heard: Callable[[str], None]) -> None:
        """Start receiving; `heard(address)` is called for every frame of a server."""
        self._loop = loop
        self._stamp = stamp
        self._heard = heard
        self.local = LocalListener(
            loop, self._limits, drops=self._drops, cluster_id=stamp.cluster_id, on_frames=self._on_frames
        )
        self._monitor = ListenerMonitor(
            self._socket,
            loop,
            self._limits,
            drops=self._drops,
            is_secured=self._secured,
            on_accepted=self._on_accepted,
            on_ended=self._requests.ended,
            expects_failures=lambda: self.expects_failures,
        )
        loop.add_reader(self._socket.fileno(), self._drain)
        # ZeroMQ's descriptors signal only changes, and setting the sockets up may have consumed a signal. So look once.
        self._drain_soon()
        self._check_requests()
        self._backpressure.open(loop)

    def close(self, linger_ms: int = 0) -> None:
        """Stop receiving and give the address back (a moment later: ZeroMQ closes in the background)."""
        if self._socket.closed:
            return
        self._backpressure.close()
        self.local.close()
        if self._request_check is not None:
            self._request_check.cancel()
        self._loop.remove_reader(self._socket.fileno())
        self._monitor.close(self._stop_accepting)
        if linger_ms:
            prepare_close(self.unread, linger_ms / 1_000)
        self._socket.close(linger_ms)

    def _stop_accepting(self) -> None:
        self.unbind()
        if self._inside is not None:
            self._socket.unbind(f"tcp://127.0.0.1:{self._inside.port}")

    def _on_accepted(self, fd: int) -> Connection:
        """Note whose a new connection is, and return it."""
        if self._own_user is not None:
            self._own_user.accepted(fd)
        return self._connection(fd)

    def reply(self, routing_id: bytes, outgoing: OutgoingMessage) -> bool:
        """Answer a client. False when it is gone or does not read its answers; never waits."""
        # A reply carries the negated number of its request. Requests of the local socket have their own range of
        # numbers.
        if -outgoing.ask in self.local.asks:
            return self.local.reply(outgoing)
        header = Header(PROTOCOL_VERSION, outgoing.to, outgoing.kind, outgoing.actor, 0, outgoing.ask, None)
        try:
            frame = pack(header, outgoing.body)
        except WireError as error:
            self._drops.count("too large to send", error)
            return False
        if len(frame) > self._frame_bytes_max:
            self._drops.count("too large to send", f"an answer of {len(frame)} bytes to a client")
            return False
        client = routing_id[: -len(self.suffix)]
        sent = self._send(client, frame)
        if sent:
            self.unread.note(client, len(frame))
            if self.unread.behind:
                self._check_readers_soon()
        self.replies += sent
        return sent

    def is_full(self, routing_id: bytes, key_file: str = "") -> bool:
        """Whether a client has to read before it gets another large answer.

        key_file: the name of the client's limited key file, if any, whose connections share one allowance.
        """
        return self.unread.is_full(routing_id[: -len(self.suffix)], key_file)

    def peer(self, routing_id: bytes) -> tuple[str, int]:
        """The other end of a client's connection; its host is "" if it has ended."""
        reader = self.unread.readers.get(routing_id[: -len(self.suffix)])
        return peer_of(reader.connection.fd) if reader and reader.connection.is_open() else ("", 0)

    def _send(self, routing_id: bytes, frame: bytes) -> bool:
        try:
            self._socket_send(routing_id, _NOBLOCK_MORE)
            self._socket_send(frame, _NOBLOCK)
        except zmq.Again:
            self._drops.quietly("answer to a peer that does not read")
            return False
        except zmq.ZMQError:
            self._drops.quietly("answer to a peer that is gone")
            return False
        finally:
            # Sending, also in vain, may have consumed the only sign that something has arrived.
            if zmq_poll(self._readable, 0):
                self._drain_soon()
        return True

    def _check_readers_soon(self) -> None:
        if not self._check_due and self.unread.behind:
            self._check_due = True
            self._loop.call_later(STALL_CHECK_S, self._check_readers)

    def _check_readers(self) -> None:
        """Drop the clients that have stopped reading their answers, and check again while any client is behind."""
        self._check_due = False
        if not self._socket.closed:
            self.unread.drop_stalled(self._loop.time())
            self._check_readers_soon()

    def _check_requests(self) -> None:
        """Drop the clients with too many requests in ZeroMQ's queues. This repeats until the listener is closed."""
        began = time.thread_time()
        self._drain_soon()  # tells `Backpressure` that an idle listener is not behind
        # The checks have to outlive a shortage of memory.
        with suppress(MemoryError):
            if self._requests.has_grown():
                self._requests.drop_excess(self._loop.time())
        pause_s = max(_REQUEST_CHECK_S, _PAUSE_FACTOR * (time.thread_time() - began))
        self._request_check = self._loop.call_later(pause_s, self._check_requests)

    def _drain_soon(self) -> None:
        if not self._drain_due:
            self._drain_due = True
            self._loop.call_soon(self._drain)

    def _drain(self) -> None:
        """Read a batch, and hand it to `on_frames`.

        ZeroMQ signals the next arrival only once its queues are empty, so after a full batch this schedules itself.
        """
        self._drain_due = False
        if self._socket.closed:
            return
        is_last = self._read_batch()
        self._backpressure.note_batch(is_last=is_last)
        if not is_last:
            self._drain_soon()
        if self._arrived:
            arrived, self._arrived = self._arrived, []
            try:
                self._on_frames(arrived)
            except Exception:
                _log.exception("handing over %d frames, the first a %r, failed", len(arrived), arrived[0][0].kind)

    def _read_batch(self) -> bool:
        """Read a batch; True when there is nothing more."""
        recv, readers = self._socket_recv, self.unread.readers
        room, curve_bytes = _BATCH_BYTES, self._curve_bytes
        admits_any_unix_user = self._own_user is None
        try:
            for _ in range(self._limits.batch_frames):
                routing_id = recv(_NOBLOCK)
                # A `zmq.Frame` says whether more parts follow. Asking the socket would cost a microsecond.
                part = recv(_NOBLOCK, copy=False)
                if routing_id not in readers:
                    self.unread.add(routing_id, self._connection(int(part.get(_SOURCE_FD))))
                connection, size = readers[routing_id].connection, len(part)
                # `taken` counts bytes as they were on the wire. Its difference to the kernel's count is what waits in
                # ZeroMQ.
                sent = size + curve_bytes
                connection.taken += sent + (_LONG_HEAD_BYTES if sent > _SHORT_BYTES_MAX else _SHORT_HEAD_BYTES)
                if part.more:
                    self._skip_parts(connection)
                elif not connection.is_dropped and (admits_any_unix_user or self._is_own(routing_id, connection, part)):
                    # The user is not cached by routing id, because a client could choose the id of an earlier caller.
                    user = str(part.get("User-Id")) if self._secured else None
                    if size > LIMITED_BYTES_MAX and user == LIMITED_USER:
                        self._refuse_large(routing_id, connection, part.buffer)
                    else:
                        self._on_arrival(routing_id, connection, part.bytes, user)
                # Polling is cheaper than a read that finds nothing, which raises an exception.
                if not zmq_poll(self._readable, 0):
                    return True
                room -= size
                if room < 0:
                    break
        except zmq.Again:
            return True
        except zmq.ZMQError as error:
            _log.error("cannot read from the listening socket: %s", error)
            return True
        return False

    def _is_own(self, routing_id: bytes, connection: Connection, part: zmq.Frame) -> bool:
        """Whether a frame comes from the server's own user or from root.  Any other client is told why not."""
        number = str(part.get("User-Id"))
        if number == connection.admitted_as:
            return True
        assert self._own_user is not None
        if not (why := self._own_user.refusal(int(part.get(_SOURCE_FD)), number)):
            connection.admitted_as = number
            return True
        self._drops.count("another user", why, level=logging.WARNING if connection.is_open() else logging.DEBUG)
        with suppress(WireError):
            header, _ = unpack(bytes(part.buffer[:HEAD_BYTES_MAX]))
            if header.kind in (REQUEST, LIMITED_REQUEST):
                self._answer(routing_id, header, Response(header.ask, Code.REFUSED, b"", f"{why}. {_TO_SHARE}"))
        return False

    def _connection(self, fd: int) -> Connection:
        """The connection behind the descriptor of a frame or an event.

        If that connection has ended, any other socket may have its descriptor by now. So for a socket that is not on
        this listener's ports, the result is a placeholder with the inode 0, which counts as closed.
        """
        port = port_of(fd)
        if self._outside.endswith(f":{port}") or (self._inside and self._inside.port == port):
            return self._requests.connection(fd, self._loop.time())
        return Connection(fd, 0)

    def _skip_parts(self, connection: Connection) -> None:
        """Discard the rest of a message of several parts, which Quorate never sends."""
        while self._socket.getsockopt(zmq.RCVMORE):
            sent = len(self._socket.recv(_NOBLOCK, copy=False)) + self._curve_bytes
            connection.taken += sent + (_LONG_HEAD_BYTES if sent > _SHORT_BYTES_MAX else _SHORT_HEAD_BYTES)
        self._drops.count("bad frame", "a message of several parts")

    def _refuse_large(self, routing_id: bytes, connection: Connection, frame: memoryview) -> None:
        """Refuse a limited client's oversized frame here, as copying it to the gateway would block for 100 ms."""
        why = f"the request has {len(frame)} bytes; the limit of a key file with limited rights is {LIMITED_BYTES_MAX}"
        self._drops.quietly("request too large")
        with suppress(WireError):
            header, _ = unpack(bytes(frame[:HEAD_BYTES_MAX]))
            self._answer(routing_id, header, Response(header.ask, Code.TOO_LARGE, b"", why))
        self._requests.note_too_large(connection)

    def _on_arrival(self, routing_id: bytes, connection: Connection, frame: bytes, user: str | None) -> None:
        try:
            header, body = unpack(frame)
        except OtherVersionError as error:
            self._drops.count("other version", error)
            return
        except WireError as error:
            self._drops.count("bad frame", error)
            return
        # A server names itself only in the first frame of a connection, whereas a client's frames always have an
        # origin.
        session = self._sessions.known.get(routing_id)
        origin = header.origin or (session.origin if session else None)
        if origin is None:
            self._ask_who(routing_id, user)
            return
        refused = refusal(header, origin, user, self._stamp.cluster_id())
        # A server of another cluster is remembered too. Otherwise each of its frames would make us ask who it is.
        if header.origin is not None and origin.sender and refused in ("", OTHER_CLUSTER):
            self._sessions.introduce(routing_id, origin)
        if refused:
            self._turn_away(routing_id, header, origin, refused)
            return
        self.frames_in += 1
        self.bytes_in += len(frame)
        if not origin.sender:
            self._arrived.append((header, origin, body, routing_id + self.suffix))
            return
        connection.is_server = True
        if self._sessions.received(routing_id, header.sequence, len(frame)):
            own = self._stamp.origin(origin.session)
            ack = Header(PROTOCOL_VERSION, header.actor, ACK_KIND, "", header.sequence, 0, own)
            self._send(routing_id, pack(ack, b""))
        # Tests pretend that the network is cut.
        if origin.address in self._cuts.inbound:
            self._drops.quietly("cut")
            return
        self._heard(origin.address)
        self._arrived.append((header, origin, body, None))

    def _turn_away(self, routing_id: bytes, header: Header, origin: FrameOrigin, refused: str) -> None:
        """Count a refused frame. A client is told why: it would wait for an answer."""
        what = f"{header.kind!r} from {origin.sender or 'a client'} {origin.address}"[:200]
        # Addresses are reused, and founders learn their cluster's id one by one. Only gossip can tell these from a
        # second cluster, and it reports that.
        self._drops.count(refused, what, level=logging.DEBUG if refused == OTHER_CLUSTER else logging.WARNING)
        answer: ErrorReply | Response
        if refused == OTHER_CLUSTER and not origin.sender:
            own, theirs = self._stamp, shortened(origin.cluster_id)
            why = f"{own.address} is a server of cluster {own.cluster_id()}, but the client asked for cluster {theirs}"
            answer = ErrorReply(OTHER_CLUSTER_ERROR, why)
        elif refused == NO_GRANT:
            why = (
                "this key file has limited rights, which the program's release of Quorate does not support: upgrade "
                "the program"
            )
            answer = Response(header.ask, Code.REFUSED, b"", why)
        else:
            return
        self._answer(routing_id, header, answer)

    def _answer(self, routing_id: bytes, header: Header, answer: ErrorReply | Response) -> None:
        head = Header(PROTOCOL_VERSION, "", kind_of(answer), "", 0, -header.ask, None)
        self._send(routing_id, pack(head, encode_body(answer)))

    def _ask_who(self, routing_id: bytes, user: str | None) -> None:
        """Ask the sender on an unknown connection: ZeroMQ has reconnected, and the sender did not notice."""
        self._drops.quietly("not introduced")
        if user is None or user == SERVER_USER:
            self._send(routing_id, pack(Header(PROTOCOL_VERSION, "", WHO_KIND, "", 0, 0, None), b""))
