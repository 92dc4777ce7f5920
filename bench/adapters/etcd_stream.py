"""A client of one gRPC stream.  h2 would cost more for each message than either server does."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final, cast

from hpack import Encoder
from hyperframe.frame import DataFrame, HeadersFrame, PingFrame, SettingsFrame, WindowUpdateFrame

from actors.etcd.grpc.frames import PREFACE
from actors.etcd.grpc.schema import messages_of

_STREAM: Final = 1
_HEAD_BYTES: Final = 9
_PREFIX_BYTES: Final = 5
_PAYLOAD_BYTES_MAX: Final = 16 << 10
_WINDOW_BYTES: Final = 1 << 30
_ACK: Final = 1
SENT_BYTES_MAX: Final = 65_535
"""The window that every server gives.  This client does not count the later ones."""


class EtcdStream(asyncio.Protocol):
    """A connection with one call.  take: gets each response."""

    def __init__(self, address: str, route: str, take: Callable[[Any], None]) -> None:
        self._address = address
        self._route = route
        self._take = take
        self._request, self._response = messages_of(route)
        self._frames = self._messages = b""

    async def open(self, requests: Iterable[dict[str, Any]]) -> None:
        """Connect, and send all requests."""
        messages = (self._request(**fields).SerializeToString() for fields in requests)
        body = b"".join(len(one).to_bytes(_PREFIX_BYTES) + one for one in messages)
        if len(body) > SENT_BYTES_MAX:
            raise ValueError(f"the requests have {len(body)} bytes, and the first window {SENT_BYTES_MAX}")
        headers = {":method": "POST", ":scheme": "http", ":authority": self._address, ":path": self._route}
        block = Encoder().encode((headers | {"content-type": "application/grpc", "te": "trailers"}).items())
        frames = [
            SettingsFrame(settings={SettingsFrame.INITIAL_WINDOW_SIZE: _WINDOW_BYTES}),
            WindowUpdateFrame(0, _WINDOW_BYTES),
            HeadersFrame(_STREAM, block, flags=["END_HEADERS"]),
            *(DataFrame(_STREAM, body[at : at + _PAYLOAD_BYTES_MAX]) for at in range(0, len(body), _PAYLOAD_BYTES_MAX)),
        ]
        host, port = self._address.split(":")
        await asyncio.get_running_loop().create_connection(lambda: self, host, int(port))
        self._transport.write(PREFACE + b"".join(frame.serialize() for frame in frames))

    def close(self) -> None:
        """Hang up."""
        self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport."""
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Acknowledge settings and pings, and pass whole responses on."""
        data, start, parts = self._frames + data, 0, [self._messages]
        while (end := start + _HEAD_BYTES + int.from_bytes(data[start : start + 3])) <= len(data):
            kind, is_ack, payload = data[start + 3], data[start + 4] & _ACK, data[start + _HEAD_BYTES : end]
            if kind == DataFrame.type:
                parts.append(payload)
            elif kind == SettingsFrame.type and not is_ack:
                self._transport.write(SettingsFrame(flags=["ACK"]).serialize())
            elif kind == PingFrame.type and not is_ack:
                self._transport.write(PingFrame(0, payload, flags=["ACK"]).serialize())
            start = end
        self._frames, data, start = data[start:], b"".join(parts), 0
        while (end := start + _PREFIX_BYTES + int.from_bytes(data[start : start + _PREFIX_BYTES])) <= len(data):
            self._take(self._response.FromString(data[start + _PREFIX_BYTES : end]))
            start = end
        self._messages = data[start:]
