"""Serves HTTP/2 and HTTP/1 on the one port of etcd's API.

The actor (actors/web/etcd/actor.py) gives each new connection a `ProtocolSniffer`, which reads the first bytes, after
TLS if there is any, and hands the connection to the right protocol. If the optional packages for gRPC are not
installed, `NoGrpc` takes the connections of HTTP/2.
"""

import asyncio
from collections.abc import Callable
from typing import Final, cast

from actors.web.etcd.grpc.frames import (
    ACK,
    END_HEADERS,
    END_STREAM,
    HEAD,
    HEAD_BYTES,
    HEADERS,
    PREFACE,
    SETTINGS,
    frame,
)
from actors.web.http.limits import IDLE_S

NO_EXTRA: Final = (
    "this server only supports JSON. For gRPC, install the extra grpc (pip install hpack protobuf) and restart the "
    "server"
)


class ProtocolSniffer(asyncio.BufferedProtocol):
    """A connection before its first bytes.  http, grpc: factories of the protocol that takes it over."""

    def __init__(self, http: Callable[[], asyncio.BaseProtocol], grpc: Callable[[], asyncio.BaseProtocol]) -> None:
        self._http, self._grpc = http, grpc
        self._buffer = memoryview(bytearray(4_096))
        self._data = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._silence = asyncio.get_running_loop().call_later(IDLE_S, transport.close)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(bytes(self._buffer[:nbytes]))

    def data_received(self, data: bytes) -> None:
        self._data = data = self._data + data
        if len(data) < len(PREFACE) and PREFACE.startswith(data):
            return  # It may still turn out to be the preface with which every client of HTTP/2 begins.
        self._silence.cancel()
        protocol = cast("asyncio.Protocol", self._grpc() if data.startswith(PREFACE) else self._http())
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        protocol.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._silence.cancel()


class NoGrpc(asyncio.Protocol):
    """Ends each call with a gRPC status that says what to install.

    After any other answer, clients would try again and show nothing.  The library for headers is missing, so this class
    skips from frame to frame, and answers each HEADERS frame without decoding it.
    """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._data = bytearray()
        self._at = len(PREFACE)
        """Where in the data the next frame begins."""
        self._end = asyncio.get_running_loop().call_later(IDLE_S, self._transport.abort)
        # Send this side's settings, and acknowledge the client's, which always come with the preface.
        self._transport.write(frame(SETTINGS) + frame(SETTINGS, ACK))

    def data_received(self, data: bytes) -> None:
        self._data += data
        # The data is never trimmed, so a client that keeps sending is cut off.
        if len(self._data) > 128 << 10:
            self._transport.abort()
        while not self._transport.is_closing() and len(self._data) >= self._at + HEAD_BYTES:
            # The first number has three bytes of length, and one for the type.
            length_and_type, _, stream = HEAD.unpack_from(self._data, self._at)
            self._at += HEAD_BYTES + (length_and_type >> 8)
            if length_and_type & 0xFF == HEADERS:
                self._transport.write(frame(HEADERS, END_HEADERS | END_STREAM, stream, _REFUSAL))

    def connection_lost(self, exc: Exception | None) -> None:
        self._end.cancel()


# The header block with which `NoGrpc` answers.  Each field is a zero byte, and then its name and its value, each behind
# one byte for its length.
_REFUSAL: Final = "".join(
    f"\0{len(name):c}{name}{len(value):c}{value}"  # HPACK's literals, for texts below 127 bytes
    for name, value in {
        ":status": "200",
        "content-type": "application/grpc",
        "grpc-status": "12",  # unimplemented
        "grpc-message": f"quorate: {NO_EXTRA}",
    }.items()
).encode("ascii")
