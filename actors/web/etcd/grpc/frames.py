"""The constants and the byte layout of HTTP/2's frames (RFC 9113, sections 4 and 6), and its errors.

A frame is a head of nine bytes and a payload.  http2.py builds the protocol from these pieces.  port.py uses them too,
so this file must not import the optional packages for gRPC.
"""

import struct
from enum import IntEnum
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The first bytes that every client of HTTP/2 sends."""

# These three lines are the types of frames, their flags, and the ids of settings.
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM, ACK, END_HEADERS, PADDED, HAS_PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE, MAX_HEADER_LIST_SIZE = range(1, 7)

HEAD: Final = struct.Struct(">IBI")
"""A frame's head as three numbers: `length << 8 | type`, the flags, and the id of the stream."""
HEAD_BYTES: Final = HEAD.size
SETTING: Final = struct.Struct(">HI")
"""The id and the value of one setting."""
PAYLOAD_BYTES_MAX: Final = 16_384
"""The size that every peer accepts.  This server neither sends nor takes larger frames."""
FIRST_WINDOW: Final = 65_535
"""How many bytes may be sent on a new stream or connection before the receiver allows more."""
INT31: Final = 2**31 - 1
"""The largest window.  It is also the mask that removes the reserved bit from a stream's id or an increment."""


class Http2ErrorCode(IntEnum):
    """Why a stream or a connection ends."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class ProtocolError(Exception):
    """The client has broken the protocol.  The message quotes nothing of what it sent."""

    def __init__(self, message: str, reason: Http2ErrorCode = Http2ErrorCode.PROTOCOL_ERROR) -> None:
        super().__init__(message)
        self.reason = reason


def frame(kind: int, flags: int = 0, stream: int = 0, payload: bytes | memoryview = b"") -> bytes:
    """One frame as it is on the wire."""
    return HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


def content_of(payload: bytes, flags: int) -> bytes:
    """The payload of DATA or HEADERS without its padding and its priority."""
    # The payload begins with one byte for the length of the padding, and five for the priority, if it has those.
    start, end = 5 if flags & HAS_PRIORITY else 0, len(payload)
    if flags & PADDED:
        start, end = start + 1, end - int.from_bytes(payload[:1])
    if start > end:
        raise ProtocolError("a frame is shorter than its padding or its priority")
    return payload[start:end]
