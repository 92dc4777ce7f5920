"""A client's connection, and the calls on it.

grpclib's `Server` wants a port of its own, and limits neither messages nor silence.  So this uses the layer below it,
which has streams and their flow control.

A client may ping as often as it likes.  It ends a call itself when the deadline has passed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from time import thread_time
from typing import Any, Final, cast

from grpclib.config import Configuration
from grpclib.const import Status
from grpclib.metadata import encode_grpc_message
from grpclib.protocol import AbstractHandler, Connection, EventsProcessor, Stream
from h2.errors import ErrorCodes
from h2.events import DataReceived, UnknownFrameReceived
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings
from hyperframe.frame import GoAwayFrame

from actors.etcd.grpc.h2_speedups import JoinedWrites, ServerH2
from actors.etcd.grpc.limits import CALL_WINDOW_BYTES, CALLS_PER_CONNECTION_MAX, HEADER_BYTES_MAX
from actors.gateway.memory import Reservation
from actors.gateway.pacing import UNPACED_BYTES_MAX, Pace
from actors.http.guard import request_log
from actors.http.limits import IDLE_S
from storage.kv.etcd_protocol import INVALID_ARGUMENT, EtcdError
from transport.links.port import peer_host
from transport.liveness import bytes_moved, bytes_queued
from transport.telemetry.logs import logger

BYTES_PER_TURN: Final = 16 << 10
_WINDOW_BYTES: Final = 1 << 20
"""The connection's flow-control window.  One call may use 64 KiB of it, so it cannot block the others."""
_UNREAD_BYTES_MAX: Final = 256 << 10
"""Reading pauses while a client leaves more than this unread: pings and refusals bypass flow control."""
_READ_S: Final = 0.002
_CALL_S: Final = 0.001
"""What the frames of one read may cost, and each call that they begin.  Ordinary clients stay far below."""

_GRPC: Final = (b":status", b"200"), (b"content-type", b"application/grpc")
_OK: Final = ((b"grpc-status", b"0"),)
_TOO_FAR_AHEAD: Final = (
    Status.RESOURCE_EXHAUSTED.value,
    "quorate: too many requests wait on this client's streams: read the answers before sending more",
)
_CONFIG: Final = Configuration().__for_server__()

log = logger("quorate.grpc")


class Call:
    """One call: its headers, and its bytes in both directions."""

    __slots__ = ("_h2", "_has_begun", "_id", "_read", "_room", "_stalled_at", "_stream", "connection", "headers")

    def __init__(self, connection: GrpcConnection, stream: Stream, headers: dict[bytes, bytes]) -> None:
        assert stream.id is not None, "the client has opened it"
        self.connection = connection
        self.headers = headers
        self._h2 = connection.h2
        self._stream = stream
        self._id = stream.id
        self._has_begun = False
        self._read = 0
        self._room: Reservation | None = None
        self._stalled_at = -1, 0, 0
        """The bytes of this call, of all calls and of the socket, when the call was last seen to move."""

    @property
    def received(self) -> int:
        """How many bytes have come so far, read or not."""
        return self._stream.data_received

    @property
    def may_have_more(self) -> bool:
        """False once the client has ended its side and all is read."""
        return not self._stream.buffer._eof or self._stream.data_received > self._read

    async def read(self, size: int, *, may_end: bool = False) -> bytes:
        """The next bytes.  may_end: return none, instead of raising EtcdError, if the client has sent all."""
        try:
            data = await self._stream.recv_data(size)
            self._read += len(data)
            if self._room:
                self.reserve_unread()
            if len(data) == size or may_end:
                return data
        except AssertionError:  # grpclib's word for fewer bytes
            pass
        raise EtcdError(INVALID_ARGUMENT, "quorate: the call ends without a whole request")

    def count_unread(self, room: Reservation) -> None:
        """From now on, keep what the client sends ahead within this room.  Raises EtcdError if it is beyond it."""
        self._room = room
        self.connection.counted[self._id] = self
        if not self.reserve_unread():
            raise EtcdError(*_TOO_FAR_AHEAD)

    def reserve_unread(self) -> bool:
        """Whether there is room for the bytes that have come and are not read yet."""
        return self._room is None or self._room.take(self._stream.data_received - self._read)

    def release_unread(self) -> None:
        """Give that room back."""
        if self._room:
            self._room.release()

    async def send(self, message: bytes, more: int = 0) -> None:
        """Send a response, as fast as the client reads.  more: how many of its bytes follow by `send_more`."""
        if not self._has_begun:
            self._has_begun = True
            self._h2.send_headers(self._id, _GRPC)
        prefix = b"\0" + (len(message) + more).to_bytes(4)
        if len(message) < BYTES_PER_TURN:
            await self._stream.send_data(prefix + message)
        else:  # without a copy, which a slow reader would keep in memory
            await self._stream.send_data(prefix)
            await self._stream.send_data(message)

    async def send_more(self, part: bytes) -> None:
        """Go on with a response."""
        await self._stream.send_data(part)

    def taken(self) -> object:
        """A value that changes while the client reads.  A call queued behind others follows its connection."""
        link, sent = self._stream.connection, self._stream.data_sent
        transport = self.connection.transport
        if transport.is_closing():
            return sent
        fd = transport.get_extra_info("socket").fileno()
        acknowledged = bytes_moved(fd)[0]
        if sent != self._stalled_at[0]:
            self._stalled_at = sent, link.data_sent, acknowledged + bytes_queued(fd) + transport.get_write_buffer_size()
        if not link.write_ready.is_set():
            return acknowledged
        # On a slow link the client cannot open the window before the bytes on their way have arrived.
        arrived = min(acknowledged, self._stalled_at[2])
        return arrived, sent if self._h2.outbound_flow_control_window > 0 else link.data_sent

    def drop(self) -> str:
        """End this call, and the connection too unless its other calls are being read."""
        if self._stream.connection.data_sent == self._stalled_at[1]:
            self.connection.transport.abort()
        else:
            self.connection.cancel(self._stream)
        return peer_host(self.connection.transport)

    def end(self, code: int = 0, message: str = "") -> None:
        """Send the status."""
        status = (
            ((b"grpc-status", b"%d" % code), (b"grpc-message", encode_grpc_message(message).encode())) if code else _OK
        )
        self._end(status if self._has_begun else _GRPC + status)

    def refuse_other_than_grpc(self) -> None:
        """Answer a request of plain HTTP/2.  This also keeps out what other sites' pages may send."""
        self._end(((b":status", b"415"), (b"grpc-message", b"quorate: HTTP/2 is for gRPC here: send JSON by HTTP/1.1")))

    def _end(self, headers: tuple[tuple[bytes, bytes], ...]) -> None:
        if self._stream.closable:
            self._h2.send_headers(self._id, headers, end_stream=True)
            if self._stream.closable:  # the client is still sending
                self._h2.reset_stream(self._id)
            self._stream.connection.flush()


class GrpcConnection(asyncio.BufferedProtocol, AbstractHandler):
    """Runs a task for each call.  serve: answers one, or raises EtcdError.  It is cancelled if its client gives up."""

    def __init__(self, serve: Callable[[Call], Awaitable[None]], pace: Pace) -> None:
        self.h2 = ServerH2()
        self.is_refused = False
        """Whether it is beyond the limit of connections."""
        self.counted: dict[int | None, Call] = {}
        """The calls whose unread bytes are counted, by the id of their stream."""
        self._serve = serve
        self._pace = pace
        self._rests = False
        self._loop = asyncio.get_running_loop()
        self._buffer = memoryview(bytearray(BYTES_PER_TURN))
        self._calls: dict[Stream, asyncio.Task[None]] = {}
        self._is_leaving = False
        self._spare_windows = 0
        self._pinged_at = 0.0
        self._heard_at = self._loop.time()

    def go_away(self) -> None:
        """Finish the calls in progress and take no more.  The client learns which it may safely send elsewhere."""
        if not self._is_leaving:
            self._is_leaving = True
            # Not through h2, which would send nothing after it.
            self._writes.write(GoAwayFrame(last_stream_id=self.h2.highest_inbound_stream_id).serialize())
            self._close_if_done()

    @contextmanager
    def leaving_unread(self) -> Iterator[None]:
        """Widen the window for a call that is not read for now: its bytes would stop the calls that it waits for."""
        if self._spare_windows:
            self._spare_windows -= 1
        else:
            # Twice, since h2 gives a window back only when half of it is read.
            self.h2.increment_flow_control_window(2 * CALL_WINDOW_BYTES)
            self._flush()
        try:
            yield
        finally:
            self._spare_windows += 1

    @property
    def tasks(self) -> list[asyncio.Task[None]]:
        """The tasks of the calls in progress."""
        return [*self._calls.values()]

    # --- what asyncio calls -------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        limits = {
            SettingCodes.MAX_CONCURRENT_STREAMS: CALLS_PER_CONNECTION_MAX,
            SettingCodes.MAX_HEADER_LIST_SIZE: HEADER_BYTES_MAX,
        }
        self.h2.local_settings = Settings(client=False, initial_values=limits)
        self.h2.decoder.max_header_list_size = HEADER_BYTES_MAX
        self.h2.initiate_connection()
        self.h2.increment_flow_control_window(_WINDOW_BYTES)
        self._writes = JoinedWrites(self.transport)
        self._connection = Connection(self.h2, self._writes, config=_CONFIG)
        self._events = EventsProcessor(self, self._connection)
        self._timer = self._loop.call_later(IDLE_S, self._check_idle)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(bytes(self._buffer[:nbytes]))

    def data_received(self, data: bytes) -> None:
        """Process frames within the host's share of CPU time: a flood of tiny frames needs no token."""
        if len(data) <= UNPACED_BYTES_MAX:
            self._feed(data)
            return
        began, calls = thread_time(), len(self._calls)
        self._feed(data)
        took_s = thread_time() - began
        if took_s > _READ_S + _CALL_S * (len(self._calls) - calls) and not self.transport.is_closing():
            host = peer_host(self.transport)
            self._pace.charge(host, took_s)
            self._rests = True
            self.transport.pause_reading()
            self._loop.call_later(self._pace.wait_s(host), self._end_rest)

    def _end_rest(self) -> None:
        self._rests = False
        if self._connection.write_ready.is_set():
            self.transport.resume_reading()

    def _feed(self, data: bytes) -> None:
        if self._connection.is_closing():
            return
        self._heard_at = self._loop.time()
        try:
            events = self._connection.feed(data)
        except ProtocolError as error:
            request_log.warning("a client of gRPC speaks no proper HTTP/2 (%s)", type(error).__name__)
            self._connection.flush()
            self._events.close()
            return
        for event in events:
            # Both are allowed.  grpclib would take an empty frame for the end, and raise on an unknown one.
            is_empty = type(event) is DataReceived and not event.flow_controlled_length
            if not is_empty and type(event) is not UnknownFrameReceived:
                self._events.process(event)
            if type(event) is DataReceived and event.stream_id in self.counted:
                self._limit_unread(event.stream_id)
        self._flush()
        if self.transport.get_write_buffer_size() > _UNREAD_BYTES_MAX and not self._connection.write_ready.is_set():
            self.transport.pause_reading()

    def _limit_unread(self, stream_id: int) -> None:
        call, task = self.counted[stream_id], self._calls[self._events.streams[stream_id]]
        if not call.reserve_unread() and not task.cancelling():
            call.end(*_TOO_FAR_AHEAD)
            task.cancel()

    def pause_writing(self) -> None:
        self._connection.pause_writing()

    def resume_writing(self) -> None:
        self._heard_at = self._loop.time()
        self._connection.resume_writing()
        if not self._rests:
            self.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._events.close()

    # --- what grpclib calls -------------------------------------------------------------------------------------------

    def accept(self, stream: Stream, headers: Any, release_stream: Callable[[], None]) -> None:
        if self._is_leaving:
            if stream.closable:
                stream.reset_nowait(ErrorCodes.REFUSED_STREAM)
            release_stream()
            return
        task = self._calls[stream] = self._loop.create_task(self._run(Call(self, stream, dict(headers))))
        task.add_done_callback(partial(self._ended, stream, release_stream))

    def cancel(self, stream: Stream) -> None:
        self._calls[stream].cancel()

    def close(self) -> None:
        self._timer.cancel()
        # grpclib calls this twice, and a second cancellation would interrupt a call that gives its lock up.
        for task in self._calls.values():
            if not task.cancelling():
                task.cancel()

    # ------------------------------------------------------------------------------------------------------------------

    async def _run(self, call: Call) -> None:
        if not call.headers.get(b"content-type", b"").startswith(b"application/grpc"):
            call.refuse_other_than_grpc()
            return
        try:
            await self._serve(call)
        except EtcdError as error:
            call.end(error.code, error.message)
        except Exception:
            log.exception("a call of gRPC has failed")
            call.end(Status.UNKNOWN.value, "quorate: the call has failed: see the server's log")
        else:
            call.end()
        if len(self._calls) == 1:  # no other answer could join this one
            self._writes.flush()

    def _ended(self, stream: Stream, release: Callable[[], None], task: asyncio.Task[None]) -> None:
        del self._calls[stream]
        if call := self.counted.pop(stream.id, None):
            call.release_unread()
        if task.cancelled() and stream.closable:  # not by its client, which would wait for ever
            stream.reset_nowait(ErrorCodes.INTERNAL_ERROR)
            self._flush()
        release()
        self._close_if_done()

    def _close_if_done(self) -> None:
        if self._is_leaving and not self._calls:
            self._timer.cancel()
            # Not at once: closing a socket with unread bytes makes the client's system drop our last answers.
            self._timer = self._loop.call_later(1.0, self._events.close)

    def _flush(self) -> None:
        if not self._connection.is_closing():
            self._connection.flush()

    def _check_idle(self) -> None:
        """Close an idle connection.  Ping one whose calls wait: a dead client must not keep its watches."""
        silent_s = self._loop.time() - self._heard_at
        self._timer = self._loop.call_later(IDLE_S - silent_s if silent_s < IDLE_S else IDLE_S, self._check_idle)
        if silent_s < IDLE_S:
            return
        if not self._calls:
            self.go_away()
        elif self._pinged_at > self._heard_at:
            self._events.close()
        else:
            self._pinged_at = self._loop.time()
            self.h2.ping(bytes(8))
            self._flush()
