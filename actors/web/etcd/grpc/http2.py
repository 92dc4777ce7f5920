"""The server's side of an HTTP/2 connection (RFC 9113). It is a pure core.

connection.py passes the client's bytes to `receive`, which returns the streams that have news, and writes what
`take_output` returns to the socket. The stream id 0 stands for the whole connection. Push and priorities are not
supported.

1. Every breach of the protocol ends the connection, which the RFC allows for errors of one stream too.  Only a
   malformed request (section 8) ends just its stream, because a proxy may have passed it on among those of other
   clients.
2. A stream holds at most its window of unread bytes, unless its reader asks for more.  The connection's window is given
   back as bytes arrive, so a stream that is not read never stops the others.
3. Nothing waits here to be sent: `send_data` takes only what the client's windows allow.
4. Pings, settings, resets and other frames without a part of a request each spend one credit, and the client earns
   credit with each frame of an answer. connection.py slows down a client that has none left.
"""

from math import inf
from typing import Final

from actors.web.etcd.grpc import frames
from actors.web.etcd.grpc.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FIRST_WINDOW,
    GOAWAY,
    HAS_PRIORITY,
    HEAD,
    HEAD_BYTES,
    HEADERS,
    INT31,
    PADDED,
    PAYLOAD_BYTES_MAX,
    PING,
    PREFACE,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTING,
    SETTINGS,
    WINDOW_UPDATE,
    Http2ErrorCode,
    ProtocolError,
    content_of,
    frame,
)
from actors.web.etcd.grpc.headers import HeaderBlock, HeaderDecoder
from actors.web.etcd.grpc.limits import CONTINUATIONS_MAX, CONTROL_FRAMES_MAX, HEADER_BYTES_MAX, SETTINGS_MAX

CONNECTION_WINDOW: Final = 4 << 20
_EARNED: Final = 3
"""The credit for a frame of an answer: a client may follow it with a ping and two updates of windows."""
_SIZES: Final = {PRIORITY: 5, RST_STREAM: 4, PING: 8, WINDOW_UPDATE: 4}
"""The size of the payload, for the types of frames that have a fixed one."""
_SETTING_VALUES: Final = {frames.ENABLE_PUSH: range(2), frames.MAX_FRAME_SIZE: range(PAYLOAD_BYTES_MAX, 1 << 24)}


class Stream:
    """A request and its response.

    is_whole: the client has sent the whole request.  is_open: the response has not ended, and neither side has reset
    the stream.  unread: the bytes of the request that have come, and that `Http2.read` has not taken yet.
    receive_window, send_window: how many more bytes the client and the server may send on this stream.
    """

    __slots__ = (
        "deadline",
        "headers",
        "id",
        "is_open",
        "is_whole",
        "owed",
        "receive_window",
        "send_window",
        "timeout_s",
        "unread",
    )

    def __init__(self, number: int, block: HeaderBlock, timeout_s: float, send_window: int) -> None:
        self.id = number
        self.headers = block.headers
        self.owed = block.body_bytes
        """How much of its `content-length` has yet to come, if it has one."""
        self.timeout_s = timeout_s
        """The seconds of its `grpc-timeout`, or `inf` if it has none."""
        self.deadline = inf
        """connection.py sets and checks this, because it has the clock."""
        self.unread = bytearray()
        self.is_whole = False
        self.is_open = True
        self.receive_window = FIRST_WINDOW
        self.send_window = send_window


class Http2:
    """One connection.  Write what `take_output` returns after each call of another method."""

    def __init__(self, streams_max: int) -> None:
        self.streams: dict[int, Stream] = {}
        """The open streams, by their ids."""
        self.output = bytearray()
        self.send_window = FIRST_WINDOW
        self.has_new_room = False
        """Whether the last `receive` may have widened a window for sending."""
        self.unearned = 0
        """How many frames of the last `receive` found no credit."""
        self.is_leaving = False
        """Whether GOAWAY has been sent, after which new streams are refused."""
        self._streams_max = streams_max
        self._decode = HeaderDecoder().decode
        self._input = b""
        """The beginning of a frame that is not whole yet."""
        self._has_preface = False
        self._news: dict[int, Stream] = {}
        """The streams that the present `receive` will return."""
        self._last_seen = self._last_taken = 0
        """The id of the latest stream that the client has begun, and of the latest that was not refused."""
        self._continued: tuple[int, int, list[bytes]] | None = None
        """Flags, stream and parts of a header block that is not whole yet."""
        self._received = 0
        """The bytes of data for which the connection's window has not been given back yet."""
        self._first_send_window = FIRST_WINDOW
        """The window that the client's settings give to a new stream."""
        self._credit = CONTROL_FRAMES_MAX
        """The client's credit (rule 4).  It can be negative only during a `receive`."""
        # A table size of 0 turns off HPACK's dynamic table, so that headers.py can cache the decoded header blocks.
        settings = {
            frames.HEADER_TABLE_SIZE: 0,
            frames.MAX_STREAMS: streams_max,
            frames.MAX_HEADER_LIST_SIZE: HEADER_BYTES_MAX,
        }
        self.output += frame(SETTINGS, payload=b"".join(SETTING.pack(*setting) for setting in settings.items()))
        self._widen(0, CONNECTION_WINDOW - FIRST_WINDOW)

    # --- sending ------------------------------------------------------------------------------------------------------

    def take_output(self) -> bytearray:
        """The bytes to write to the client."""
        output, self.output = self.output, bytearray()
        return output

    def send_headers(self, stream: Stream, block: bytes) -> None:
        """Begin the response of an open stream."""
        self.output += frame(HEADERS, END_HEADERS, stream.id, block)

    def send_data(self, stream: Stream, data: bytes | memoryview) -> int:
        """Send one frame of a response, as large as the client's windows allow.  Returns how many bytes it has."""
        size = min(len(data), PAYLOAD_BYTES_MAX, stream.send_window, self.send_window)
        if size <= 0:
            return 0
        stream.send_window -= size
        self.send_window -= size
        self._credit += _EARNED
        self.output += frame(DATA, 0, stream.id, data[:size])
        return size

    def end(self, stream: Stream, block: bytes = b"") -> None:
        """End a response, perhaps with a last header block."""
        self.output += frame(HEADERS if block else DATA, END_STREAM | (END_HEADERS if block else 0), stream.id, block)
        self._credit += _EARNED
        if stream.is_whole:
            self._close(stream)
        else:
            # This tells the client to stop sending a request that has been answered already.
            self.reset(stream, Http2ErrorCode.NO_ERROR)

    def respond(self, stream: Stream, headers: bytes, data: bytes, trailers: bytes) -> bool:
        """Send a whole response to a whole request.  Returns False, and sends nothing, unless it fits one frame now."""
        size, number = len(data), stream.id
        if size > PAYLOAD_BYTES_MAX or size > stream.send_window or size > self.send_window:
            return False
        self.send_window -= size
        self._credit += _EARNED
        self.output += b"".join(
            (
                HEAD.pack(len(headers) << 8 | HEADERS, END_HEADERS, number),
                headers,
                HEAD.pack(size << 8 | DATA, 0, number),
                data,
                HEAD.pack(len(trailers) << 8 | HEADERS, END_HEADERS | END_STREAM, number),
                trailers,
            )
        )
        self._close(stream)
        return True

    def reset(self, stream: Stream, reason: Http2ErrorCode) -> None:
        """Give an open stream up."""
        self.output += frame(RST_STREAM, 0, stream.id, reason.to_bytes(4))
        self._close(stream)

    def ping(self) -> None:
        """Ask for a sign of life."""
        self.output += frame(PING, payload=bytes(8))

    def go_away(self, reason: Http2ErrorCode = Http2ErrorCode.NO_ERROR) -> None:
        """Take no more streams.  The client learns which ones it may safely send elsewhere."""
        self.is_leaving = True
        self.output += frame(GOAWAY, payload=self._last_taken.to_bytes(4) + reason.to_bytes(4))

    def _close(self, stream: Stream) -> None:
        stream.is_open = False
        stream.unread.clear()
        del self.streams[stream.id]

    def _widen(self, number: int, size: int) -> None:
        """Allow the client `size` more bytes on a stream, or on the connection if `number` is 0."""
        self.output += frame(WINDOW_UPDATE, 0, number, size.to_bytes(4))

    # --- receiving ----------------------------------------------------------------------------------------------------

    def read(self, stream: Stream, size: int) -> bytes | None:
        """Take the next `size` bytes of a request, or fewer at its end.

        Returns None if they have not all come.  The stream's window is then wide enough for the client to send them.
        """
        data = None
        if len(stream.unread) >= size or stream.is_whole:
            data = bytes(memoryview(stream.unread)[:size])
            del stream.unread[:size]
        if stream.is_open and not stream.is_whole:
            # Keep FIRST_WINDOW open for the client, and more if the reader waits for a large message (rule 2).  Small
            # updates are put off, because each costs a frame.
            wanted = size if data is None and size > FIRST_WINDOW // 2 else 0
            more = wanted + FIRST_WINDOW - len(stream.unread) - stream.receive_window
            if more >= FIRST_WINDOW // 4:
                stream.receive_window += more
                self._widen(stream.id, more)
        return data

    def receive(self, data: bytes) -> list[Stream]:
        """Take bytes of the client.  Returns the streams that began, got bytes or were reset.  Raises ProtocolError."""
        self.has_new_room, self._credit = False, min(self._credit, CONTROL_FRAMES_MAX)
        data = self._input + data
        at, size = 0 if self._has_preface else self._skip_preface(data), len(data)
        while self._has_preface and size - at >= HEAD_BYTES:
            # `first` is the length of the payload, followed by 8 bits for the type.
            first, flags, number = HEAD.unpack_from(data, at)
            if first >> 8 > PAYLOAD_BYTES_MAX:
                raise ProtocolError("a frame is too large", Http2ErrorCode.FRAME_SIZE_ERROR)
            start = at + HEAD_BYTES
            end = start + (first >> 8)
            if end > size:
                break
            at, kind = end, first & 0xFF
            if self._continued is not None:
                self._on_continuation(kind, flags, number & INT31, data[start:end])
            elif kind == DATA:
                self._on_data(flags, number & INT31, data[start:end])
            elif kind == HEADERS:
                self._on_headers(flags, number & INT31, data[start:end])
            else:
                self._on_control(kind, flags, number & INT31, data[start:end])
        self._input = data[at:]
        if self._received >= CONNECTION_WINDOW // 4:
            self._widen(0, self._received)
            self._received = 0
        # A debt is reported once and then forgiven, because the caller makes the client wait for it.
        self.unearned, self._credit = max(0, -self._credit), max(0, self._credit)
        news, self._news = self._news, {}
        return [*news.values()]

    def _skip_preface(self, data: bytes) -> int:
        if not PREFACE.startswith(data[: len(PREFACE)]):
            raise ProtocolError("the connection preface is invalid")
        self._has_preface = len(data) >= len(PREFACE)
        return len(PREFACE) if self._has_preface else 0

    def _on_headers(self, flags: int, number: int, block: bytes) -> None:
        if flags & (PADDED | HAS_PRIORITY):
            block = content_of(block, flags)
        if not flags & END_HEADERS:
            self._continued = flags & END_STREAM, number, [block]
            return
        # Even the header block of a refused stream is decoded, because it may change the decoder's table.
        head, timeout_s = self._decode(block)
        # A client's new stream has an odd id above all earlier ones.  Any other header block can only be trailers.
        if number <= self._last_seen or not number & 1:
            self._on_trailers(flags, number, head)
            return
        self._last_seen = number
        if not head.is_request or (head.body_bytes and flags & END_STREAM):
            self._refuse(number, Http2ErrorCode.PROTOCOL_ERROR)
        elif self.is_leaving or len(self.streams) >= self._streams_max:
            self._refuse(number, Http2ErrorCode.REFUSED_STREAM)
        else:
            self._last_taken = number
            stream = self.streams[number] = self._news[number] = Stream(
                number, head, timeout_s, self._first_send_window
            )
            if flags & END_STREAM:
                stream.is_whole = True

    def _on_trailers(self, flags: int, number: int, trailers: HeaderBlock) -> None:
        """Handle a header block that begins no stream.  It may only end a request, and its fields are ignored."""
        stream = self.streams.get(number)
        if stream and not stream.is_whole and not (trailers.is_trailers and flags & END_STREAM):
            self._refuse(number, Http2ErrorCode.PROTOCOL_ERROR)
        elif flags & END_STREAM:
            self._on_data(END_STREAM, number, b"")
        else:
            raise ProtocolError("headers neither begin a stream nor end one")

    def _refuse(self, number: int, reason: Http2ErrorCode) -> None:
        """Reset a stream for the client's fault or for lack of room, whether it has been taken or not."""
        self._credit -= 1
        self.output += frame(RST_STREAM, 0, number, reason.to_bytes(4))
        if stream := self.streams.get(number):
            self._news[number] = stream
            self._close(stream)

    def _on_continuation(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        assert self._continued is not None, "a block has begun"
        first_flags, expected, parts = self._continued
        if kind != CONTINUATION or number != expected:
            raise ProtocolError("a header block is interrupted")
        self._credit -= 1
        parts.append(payload)
        if len(parts) > 1 + CONTINUATIONS_MAX or sum(map(len, parts)) > HEADER_BYTES_MAX:
            raise ProtocolError("the headers are too large", Http2ErrorCode.ENHANCE_YOUR_CALM)
        if flags & END_HEADERS:
            self._continued = None
            self._on_headers(first_flags | END_HEADERS, number, b"".join(parts))

    def _on_data(self, flags: int, number: int, payload: bytes) -> None:
        self._received += len(payload)
        data = content_of(payload, PADDED) if flags & PADDED else payload
        stream = self.streams.get(number)
        if stream is None:
            # The stream has ended here, and the client did not know that yet.
            self._check_begun(number)
            self._credit -= 1
            return
        if stream.is_whole:
            raise ProtocolError("data follows the end of a request", Http2ErrorCode.STREAM_CLOSED)
        stream.receive_window -= len(payload)
        if stream.receive_window < 0:
            raise ProtocolError("data exceeds the window", Http2ErrorCode.FLOW_CONTROL_ERROR)
        if stream.owed is not None:
            stream.owed -= len(data)
            if stream.owed < 0 or (stream.owed and flags & END_STREAM):
                self._refuse(number, Http2ErrorCode.PROTOCOL_ERROR)
                return
        stream.unread += data
        self._news[number] = stream
        if flags & END_STREAM:
            stream.is_whole = True
        elif not data:
            self._credit -= 1

    def _on_control(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        """Priorities and unknown frames are ignored.  So is GOAWAY: the client's open streams go on until it closes."""
        self._credit -= 1
        if len(payload) != _SIZES.get(kind, len(payload)) or (kind == GOAWAY and len(payload) < 8):
            raise ProtocolError("a frame has the wrong size", Http2ErrorCode.FRAME_SIZE_ERROR)
        # SETTINGS, PING and GOAWAY belong to the connection, and PRIORITY belongs to a stream.
        if kind in (PUSH_PROMISE, CONTINUATION) or kind in ((SETTINGS, PING, GOAWAY) if number else (PRIORITY,)):
            raise ProtocolError("a frame is out of place")
        if kind == PING and not flags & ACK:
            self.output += frame(PING, ACK, 0, payload)
        elif kind == WINDOW_UPDATE:
            self._on_window_update(number, int.from_bytes(payload) & INT31)
        elif kind == SETTINGS:
            self._on_settings(flags, payload)
        elif kind == RST_STREAM:
            self._check_begun(number)
            if stream := self.streams.get(number):
                self._news[number] = stream
                self._close(stream)

    def _on_settings(self, flags: int, payload: bytes) -> None:
        """Apply the client's window size for streams.

        Its other settings are only checked, because this server sends frames of the default size, pushes nothing, and
        uses no dynamic table for its headers.
        """
        if len(payload) % SETTING.size or (flags & ACK and payload):
            raise ProtocolError("a frame has the wrong size", Http2ErrorCode.FRAME_SIZE_ERROR)
        if len(payload) > SETTINGS_MAX * SETTING.size:
            raise ProtocolError("a frame has too many settings", Http2ErrorCode.ENHANCE_YOUR_CALM)
        if flags & ACK:
            return
        window = self._first_send_window
        for name, value in SETTING.iter_unpack(payload):
            if name == frames.INITIAL_WINDOW_SIZE:
                window = _checked(value)
            elif name in _SETTING_VALUES and value not in _SETTING_VALUES[name]:
                raise ProtocolError("a setting is out of range")
        if change := window - self._first_send_window:
            for stream in self.streams.values():
                stream.send_window = _checked(stream.send_window + change)
            # This frame has cost work for every open stream, so it spends more credit.
            self._credit -= len(self.streams) // 8
            self._first_send_window, self.has_new_room = window, True
        self.output += frame(SETTINGS, ACK)

    def _on_window_update(self, number: int, increment: int) -> None:
        if not increment:
            raise ProtocolError("a window update has an increment of 0")
        self.has_new_room = True
        if not number:
            self.send_window = _checked(self.send_window + increment)
        elif stream := self.streams.get(number):
            stream.send_window = _checked(stream.send_window + increment)
        else:
            self._check_begun(number)

    def _check_begun(self, number: int) -> None:
        """Raise ProtocolError for a stream that was never begun.  Late frames for an ended stream are no error."""
        if number > self._last_seen or not number & 1:
            raise ProtocolError("a frame does not belong to any stream")


def _checked(window: int) -> int:
    if window > INT31:
        raise ProtocolError("a window is too large", Http2ErrorCode.FLOW_CONTROL_ERROR)
    return window
