"""A client's connection of HTTP/2, and the calls of gRPC on it.

http2.py knows the protocol, but has no socket and no clock. `GrpcConnection` is the asyncio protocol that feeds it the
client's bytes and writes its output. For each new stream of HTTP/2, the connection makes a `GrpcCall` and passes it to
actors/web/etcd/grpc_api.py. That usually starts a task, which reads the request and sends the response through the
call.

A response is a header block, then messages, and then a last header block with gRPC's status. It can be held up in two
ways. The client's windows may be used up. And the connection is paused while the socket's buffer is full.

A call ends at its deadline.  A connection has one timer for all its calls, because a timer for each would cost a good
part of a get.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import lru_cache
from math import inf
from time import thread_time
from typing import Final, cast
from urllib.parse import quote

from actors.edge.gateway.admission.memory import MemoryReservation
from actors.edge.gateway.admission.pacing import SHARE_PERCENT, UNPACED_BYTES_MAX, DecodeThrottle
from actors.web.etcd.grpc.frames import HEAD_BYTES, PAYLOAD_BYTES_MAX, Http2ErrorCode, ProtocolError
from actors.web.etcd.grpc.headers import BAD_TIMEOUT, GRPC_TYPE, header_block
from actors.web.etcd.grpc.http2 import Http2, Stream
from actors.web.etcd.grpc.limits import CALLS_PER_CONNECTION_MAX, CONTROL_FRAMES_PER_S
from actors.web.etcd.grpc.status import INTERNAL, PAST_DEADLINE, UNIMPLEMENTED, UNKNOWN
from actors.web.http.checks import request_log
from actors.web.http.limits import IDLE_S
from storage.kv.messages.etcd_protocol import INVALID_ARGUMENT, RESOURCE_EXHAUSTED, EtcdError
from transport.links.port import peer_host
from transport.system.tcp import bytes_moved, bytes_queued
from transport.telemetry.logs import logger

PREFIX_BYTES: Final = 5
"""Before each message of gRPC: whether it is compressed, and its length."""
BYTES_PER_READ: Final = 16 << 10
_WRITE_BYTES: Final = 64 << 10
"""Output of this size is written at once.  Less waits for the next iteration of the event loop, to share a write."""
_UNREAD_BYTES_MAX: Final = 256 << 10
"""The server stops reading from a client that leaves more output than this unread.  The windows alone do not bound the
output, because they do not apply to refusals and to the replies to pings."""
_PING_BYTES: Final = HEAD_BYTES + 8
_PING_DELAY_S: Final = 0.02
"""How long the reply to a ping may wait for an answer that it can join."""
_EXPIRY_S: Final = 0.01
"""The calls of a connection are searched for passed deadlines at most this often."""
_READ_S: Final = 0.002
_CALL_S: Final = 0.001
"""Parsing one read may take _READ_S, and _CALL_S more for each call that it begins, before its host is charged for the
time.  Ordinary clients stay far below that."""
_CONTROL_FRAME_S: Final = SHARE_PERCENT / 100 / CONTROL_FRAMES_PER_S
"""What a host is charged for each control frame beyond its credit, so that it gets CONTROL_FRAMES_PER_S."""

_GRPC: Final = {":status": "200", "content-type": "application/grpc"}
_BEGIN: Final = header_block(_GRPC)
_OK: Final = header_block({"grpc-status": "0"})
_PRINTABLE: Final = bytes(range(32, 127)).replace(b"%", b"")
"""The bytes that `grpc-message` may hold without percent-encoding."""
_MESSAGE_CHARACTERS_MAX: Final = 1_024
"""A longer text would not fit a frame, or a client's limit on headers."""
_TOO_FAR_AHEAD: Final = (
    RESOURCE_EXHAUSTED,
    "quorate: too many requests are waiting on this client's streams: read the responses before you send more",
)
_BAD_TIMEOUT: Final = INTERNAL, "quorate: malformed grpc-timeout: use up to 8 digits, followed by H, M, S, m, u or n"

log = logger("quorate.grpc")


@lru_cache(maxsize=64)
def _status_headers(code: int, message: str, has_begun: bool) -> bytes:
    """The last header block of a call.  If the response has not begun, it also has the headers of the first."""
    status = {"grpc-status": str(code), "grpc-message": quote(message, _PRINTABLE, errors="replace")}
    if code == UNIMPLEMENTED:  # the code that refuses an encoding
        status["grpc-accept-encoding"] = "identity"
    return header_block(status if has_begun else _GRPC | status)


class GrpcCall:
    """One call: its headers, and its bytes in both directions."""

    task: asyncio.Task[None] | None = None
    """The task that serves the call.  It is None before `start` and after the task's end."""
    _has_begun = False
    """Whether the headers of the response are sent."""
    _sent = 0
    """The bytes of the response that `send_frame` has sent."""
    _arrival: asyncio.Future[None] | None = None
    """What the task waits for while it needs more bytes of the request."""
    _room: MemoryReservation | None = None
    """The reservation in the server's memory budget for the unread bytes of the request, if they are counted."""
    _stalled_at = -1, 0, 0
    """Three counts of bytes from when `taken` last saw this call move: what the call had sent, what all calls had sent,
    and what the client will have acknowledged once all of that has arrived."""

    def __init__(self, connection: GrpcConnection, stream: Stream) -> None:
        self.connection = connection
        self.stream = stream
        self.headers = stream.headers

    @property
    def is_grpc(self) -> bool:
        """Whether the content type is gRPC's.  A browser does not let another site's page send that without asking."""
        return self.headers.get(b"content-type", b"").startswith(GRPC_TYPE)

    # --- the request --------------------------------------------------------------------------------------------------

    async def read(self, size: int, *, may_end: bool = False) -> bytes:
        """The next `size` bytes of the request.  Raises EtcdError if it ends before that.

        may_end: return b"" if the request has ended just here, between two messages.
        """
        data = await self.read_up_to(size)
        if len(data) == size or (may_end and not data):
            return data
        raise EtcdError(INVALID_ARGUMENT, "quorate: the call ended before a complete request had arrived")

    async def read_up_to(self, size: int) -> bytes:
        """Wait for the next `size` bytes.  Returns fewer only at the end of the request."""
        while True:
            self._check_open()
            data = self.connection.h2.read(self.stream, size)
            # Reading may have widened the stream's window, which the client has to hear.
            self.connection.flush_soon()
            if data is not None:
                self._reserve_unread()
                return data
            self._arrival = self.connection.loop.create_future()
            await self._arrival

    def take_unread(self) -> bytes:
        """Take the bytes of the request that have come, without waiting for more."""
        data = self.connection.h2.read(self.stream, len(self.stream.unread))
        self._reserve_unread()
        return data or b""

    def count_unread(self, room: MemoryReservation) -> None:
        """From now on, reserve what the client sends ahead in `room`.  Raises EtcdError if that does not fit."""
        self._room = room
        if not self._reserve_unread():
            raise EtcdError(*_TOO_FAR_AHEAD)

    def on_news(self) -> None:
        """The client has sent more, or has given the call up."""
        if self.stream.is_open and not self._reserve_unread():
            self.end(*_TOO_FAR_AHEAD)
        if not self.stream.is_open:
            self.cancel()
        elif self._arrival is not None and not self._arrival.done():
            self._arrival.set_result(None)

    def _check_open(self) -> None:
        """Cancel the task if its stream has closed.

        A task misses its cancellation if its own time-out comes at the same time, and would then wait for ever.
        """
        if not self.stream.is_open:
            raise asyncio.CancelledError

    def _reserve_unread(self) -> bool:
        """Resize the reservation to the unread bytes, if they are counted.  Returns False if they do not fit."""
        return self._room is None or self._room.take(len(self.stream.unread))

    # --- the response -------------------------------------------------------------------------------------------------

    def answer(self, message: bytes) -> bool:
        """Send the only response and the status at once.  Returns False if that would need a wait."""
        # The first of the prefix's five bytes comes out as 0, which says that the message is not compressed.
        connection, data = self.connection, len(message).to_bytes(PREFIX_BYTES) + message
        if connection.is_paused or not connection.h2.respond(self.stream, _BEGIN, data, _OK):
            return False
        connection.sent += len(data)
        connection.flush_answer()
        return True

    async def send(self, message: bytes, more: int = 0) -> None:
        """Send a response, as fast as the client reads.  more: how many of its bytes follow by `send_more`."""
        self.begin(_BEGIN)
        prefix = (len(message) + more).to_bytes(PREFIX_BYTES)
        if len(message) < PAYLOAD_BYTES_MAX:
            await self.send_more(prefix + message)
        else:  # without a copy, which a slow reader would keep in memory
            await self.send_more(prefix)
            await self.send_more(message)

    def begin(self, block: bytes) -> None:
        """Send the headers of the response, unless they are sent."""
        if not self._has_begun:
            self._has_begun = True
            self.inform(block)

    def inform(self, block: bytes) -> None:
        """Send headers that do not end the response."""
        if self.stream.is_open:
            self.connection.h2.send_headers(self.stream, block)
            self.connection.flush_soon()

    async def send_more(self, part: bytes) -> None:
        """Send further bytes of a response, without adding a prefix.  This waits while the client has no room."""
        rest = memoryview(part)
        while size := self.send_frame(rest):
            rest = rest[size:]
        if rest:
            self._check_open()
            await self.connection.send_later(self, rest)

    def send_frame(self, data: memoryview) -> int:
        """Send the first frame of these bytes if the client has room.  Returns its size, or 0 if none was sent."""
        connection = self.connection
        if not data or connection.is_paused or not self.stream.is_open:
            return 0
        size = connection.h2.send_data(self.stream, data)
        self._sent += size
        connection.sent += size
        connection.flush_soon()
        return size

    def end(self, code: int = 0, message: str = "") -> None:
        """End the response with gRPC's status.  A call in JSON has no such status, so it is cut off if still open."""
        if not self.stream.is_open:
            return
        if not self.is_grpc:
            self.reset()
        elif self._has_begun and not code:
            self.end_with(_OK)
        else:
            self.end_with(_status_headers(code, message[:_MESSAGE_CHARACTERS_MAX], self._has_begun))

    def end_with(self, block: bytes = b"") -> None:
        """End the response, perhaps with a last header block."""
        if self.stream.is_open:
            self.connection.h2.end(self.stream, block)
            self.connection.flush_answer()

    def reset(self) -> None:
        """Cut the response off."""
        if self.stream.is_open:
            self.connection.h2.reset(self.stream, Http2ErrorCode.INTERNAL_ERROR)
            self.connection.flush_answer()

    def taken(self) -> object:
        """A value that changes while the client reads.

        The server's watch for slow readers (actors/edge/gateway/admission/memory.py) calls this now and then, and calls
        `drop` if the value stays the same for too long.  A call that only waits behind others must not be dropped, so
        for such a call the value follows the progress of the whole connection.
        """
        connection, transport, sent = self.connection, self.connection.transport, self._sent
        if transport.is_closing():
            return sent
        fd = transport.get_extra_info("socket").fileno()
        acknowledged = bytes_moved(fd)[0]
        if sent != self._stalled_at[0]:
            on_its_way = bytes_queued(fd) + transport.get_write_buffer_size()
            self._stalled_at = sent, connection.sent, acknowledged + on_its_way
        if connection.is_paused:
            # `acknowledged` is 0 if the kernel does not count it.  Then the bytes that the kernel has taken must do.
            return acknowledged or connection.sent - transport.get_write_buffer_size()
        # On a slow link the client cannot open the window before the bytes on their way have arrived.
        arrived = min(acknowledged, self._stalled_at[2])
        # If the connection's window is open, only the call's own window can be holding it up.
        return arrived, sent if connection.h2.send_window > 0 else connection.sent

    def drop(self) -> str:
        """End the call of a client that does not read.  Returns the client's host.

        If no other call has sent anything since this one stalled, the whole connection is closed.
        """
        if self.connection.sent == self._stalled_at[1]:
            self.connection.transport.abort()
        else:
            self.cancel()
        return peer_host(self.connection.transport)

    # --- its task -----------------------------------------------------------------------------------------------------

    def keep_deadline(self) -> bool:
        """Set a new call's deadline from its `grpc-timeout`.  If that is 0 or malformed, end it and return False."""
        stream, connection = self.stream, self.connection
        if stream.timeout_s <= 0:
            self.end(*(_BAD_TIMEOUT if stream.timeout_s == BAD_TIMEOUT else PAST_DEADLINE))
            return False
        stream.deadline = deadline = connection.heard_at + stream.timeout_s
        if deadline < connection.expires_at:
            connection.expire_at(deadline)
        return True

    def start(self, serve: Callable[[GrpcCall], Awaitable[None]]) -> asyncio.Task[None]:
        """Serve the call in a task, which is cancelled if the client gives up.  `serve` may raise EtcdError."""
        self.connection.calls[self.stream.id] = self
        self.task = task = self.connection.loop.create_task(self._run(serve))
        task.add_done_callback(self._ended)
        return task

    def cancel(self) -> None:
        """Cancel its task, but only once, because a second time would interrupt a call that is giving its lock up."""
        if self.task is not None and not self.task.cancelling():
            self.task.cancel()

    async def _run(self, serve: Callable[[GrpcCall], Awaitable[None]]) -> None:
        try:
            await serve(self)
        except Exception as error:
            self.fail(error)
        else:
            self.end()

    def fail(self, error: Exception) -> None:
        """End the call with an error.  Any but an EtcdError is a bug in this server."""
        if isinstance(error, EtcdError):
            self.end(error.code, error.message)
        else:
            log.error("a gRPC call failed", exc_info=error)
            self.end(UNKNOWN, "quorate: the call failed: see the server's log")

    def _ended(self, _task: object) -> None:
        self.task = None  # This breaks a cycle: a cancelled task holds its stack frames, and they hold this call.
        del self.connection.calls[self.stream.id]
        if self._room:
            self._room.release()
        # If the server has cancelled the task, the stream is still open, and its client would wait for ever.
        self.reset()


class GrpcConnection(asyncio.BufferedProtocol):
    """The protocol of a connection.

    begin: takes each new call, and has to see that it is answered or ended.  throttle: keeps account of the time that
    each host's frames take to parse.
    """

    def __init__(self, begin: Callable[[GrpcCall], object], throttle: DecodeThrottle) -> None:
        self.h2 = Http2(CALLS_PER_CONNECTION_MAX)
        self.loop = asyncio.get_running_loop()
        self.calls: dict[int, GrpcCall] = {}
        """The calls that have a task, by the id of their stream."""
        self.sent = 0
        """The bytes of all responses so far."""
        self.is_paused = False
        """Whether the socket takes no more."""
        self.is_refused = False
        """Whether it is beyond the limit of connections. actors/web/etcd/grpc_api.py sets this, and refuses the
        calls."""
        self._begin = begin
        self._throttle = throttle
        self._buffer = memoryview(bytearray(BYTES_PER_READ))
        self._blocked: dict[GrpcCall, tuple[memoryview, asyncio.Future[None]]] = {}
        """The calls that wait for room, with their unsent bytes.  The next to send comes first."""
        self._rests = self._is_flush_due = self._is_late_flush_due = self._is_closing = False
        """`_rests` says that reading is paused because the host has used up its share of the time.  The two flags for
        flushes say that one is scheduled, and `_is_closing` says that `close` has run or is scheduled."""
        self._pinged_at = 0.0
        self.heard_at = self.loop.time()
        """When the client last sent bytes, or made room in a full socket."""
        self.expires_at = inf
        """When it next looks for calls past their deadline."""
        self._expiry: asyncio.TimerHandle | None = None

    def expire_at(self, when: float) -> None:
        """Look for calls past their deadline at this time, and not before."""
        if self._expiry:
            self._expiry.cancel()
        self.expires_at = when
        self._expiry = self.loop.call_at(when, self._expire) if when < inf else None

    def _expire(self) -> None:
        now = self.loop.time()
        for stream in [stream for stream in self.h2.streams.values() if stream.deadline <= now]:
            call = self.calls.get(stream.id) or GrpcCall(self, stream)  # one without a task has sent nothing
            call.end(*PAST_DEADLINE)
            call.cancel()
        self.expire_at(max(now + _EXPIRY_S, min((stream.deadline for stream in self.h2.streams.values()), default=inf)))

    def go_away(self) -> None:
        """Finish the calls in progress and take no more.  The client learns which it may safely send elsewhere."""
        if not self.h2.is_leaving:
            self.h2.go_away()
            self.flush_answer()

    def close(self) -> None:
        """End all calls, and close without waiting for a client that does not read."""
        self._is_closing = True
        self._timer.cancel()
        self.expire_at(inf)
        self.flush()
        self.transport.abort()
        self.is_paused = True
        for stream in [*self.h2.streams.values()]:
            self.h2.reset(stream, Http2ErrorCode.INTERNAL_ERROR)
        for call in self.calls.values():
            call.cancel()

    # --- what asyncio calls -------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.host = peer_host(transport)
        self._timer = self.loop.call_later(IDLE_S, self._check_idle)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(bytes(self._buffer[:nbytes]))

    def data_received(self, data: bytes) -> None:
        if self.transport.is_closing():
            return
        self.heard_at = self.loop.time()
        try:
            news = self._receive(data)
        except ProtocolError as error:
            request_log.warning("a gRPC client sent invalid HTTP/2: %s", error)
            self.h2.go_away(error.reason)
            self.close()
            return
        for stream in news:
            if stream.id in self.calls:
                self.calls[stream.id].on_news()
            elif stream.is_open:
                self._begin(GrpcCall(self, stream))
        if self._blocked and self.h2.has_new_room:
            self._send_blocked()
        # If the only output seems to be the reply to a ping, it waits for the answer that is likely to follow soon.
        if news and len(self.h2.output) == _PING_BYTES:
            self._flush_late()
        else:
            self.flush_soon()
        if self.h2.is_leaving:
            self.flush_answer()
        if self.is_paused and self.transport.get_write_buffer_size() > _UNREAD_BYTES_MAX:
            self.transport.pause_reading()

    def pause_writing(self) -> None:
        self.is_paused = True

    def resume_writing(self) -> None:
        self.heard_at, self.is_paused = self.loop.time(), False
        self.loop.call_soon(self._send_blocked)
        if not self._rests:
            self.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.close()

    # --- reading ------------------------------------------------------------------------------------------------------

    def _receive(self, data: bytes) -> list[Stream]:
        """Parse frames, and return the streams that have news.

        Anybody can send a flood of frames without a token.  So a host is charged for reads that take unusually long and
        for control frames beyond its credit, and the connection rests if the host is over its share of the time.
        """
        h2, took_s = self.h2, 0.0
        if len(data) <= UNPACED_BYTES_MAX:
            news = h2.receive(data)
        else:
            began, streams = thread_time(), len(h2.streams)
            news = h2.receive(data)
            took_s = thread_time() - began
            if took_s <= _READ_S + _CALL_S * max(0, len(h2.streams) - streams):
                took_s = 0.0
        if took_s or h2.unearned:
            self._throttle.charge(self.host, max(took_s, h2.unearned * _CONTROL_FRAME_S))
            if wait_s := self._throttle.wait_s(self.host):
                self._rests = True
                self.transport.pause_reading()
                self.loop.call_later(wait_s, self._end_rest)
        return news

    def _end_rest(self) -> None:
        self._rests = False
        if not self.is_paused:
            self.transport.resume_reading()

    def _check_idle(self) -> None:
        """Close a connection whose client has been silent for IDLE_S.

        If it has open calls, it first gets a ping, because a watch may be quiet for long, but a dead client must not
        keep its watches.
        """
        silent_s = self.loop.time() - self.heard_at
        self._timer = self.loop.call_later(IDLE_S - silent_s if silent_s < IDLE_S else IDLE_S, self._check_idle)
        if silent_s < IDLE_S:
            return
        if not self.h2.streams:
            self.go_away()
        elif self._pinged_at > self.heard_at:
            # The last ping has got no answer.
            self.close()
        else:
            self._pinged_at = self.loop.time()
            self.h2.ping()
            self.flush()

    # --- writing ------------------------------------------------------------------------------------------------------

    async def send_later(self, call: GrpcCall, data: memoryview) -> None:
        """Queue these bytes for `_send_blocked`, and wait until it has sent all of them."""
        sent = self.loop.create_future()
        self._blocked[call] = data, sent
        del data
        try:
            await sent
        finally:
            self._blocked.pop(call, None)

    def _send_blocked(self) -> None:
        """Send the calls' frames round-robin, so that a long answer does not hold up the renewal of a lease."""
        # The loop also visits the calls that it appends, so a call with more to send gets further turns.
        queue = [*self._blocked]
        for call in queue:
            if self.is_paused or self.h2.send_window <= 0:
                return
            data, sent = self._blocked[call]
            if sent.done() or not (size := call.send_frame(data)):
                continue
            del self._blocked[call]
            if size < len(data):
                self._blocked[call] = data[size:], sent
                queue.append(call)
            else:
                sent.set_result(None)

    def flush_soon(self) -> None:
        """Write once in an iteration of the event loop, or when much has gathered."""
        if len(self.h2.output) >= _WRITE_BYTES:
            self.flush()
        elif self.h2.output and not self._is_flush_due:
            self._is_flush_due = True
            self.loop.call_soon(self._flush_due)

    def flush_answer(self) -> None:
        """Write the end of a call.  That happens at once if no other call is open, whose answer could share the write.

        After `go_away`, the end of the last call also closes the connection.
        """
        if self.h2.streams:
            self.flush_soon()
            return
        self.flush()
        if self.h2.is_leaving and not self._is_closing:
            self._is_closing = True
            self._timer.cancel()
            # This waits, because closing a socket with unread bytes makes the client's system drop the last answers.
            self._timer = self.loop.call_later(1.0, self.close)

    def _flush_late(self) -> None:
        """Let the reply to a ping join the next answer.  Go's clients ping with each lone call."""
        if not self._is_late_flush_due:
            self._is_late_flush_due = True
            self.loop.call_later(_PING_DELAY_S, self._late_flush_due)

    def _late_flush_due(self) -> None:
        self._is_late_flush_due = False
        self.flush()

    def _flush_due(self) -> None:
        self._is_flush_due = False
        self.flush()

    def flush(self) -> None:
        """Write now."""
        output = self.h2.take_output()
        if self.transport.is_closing():
            self.is_paused = True  # Otherwise the rest of a long answer would be produced for nobody.
        elif output:
            self.transport.write(output)
