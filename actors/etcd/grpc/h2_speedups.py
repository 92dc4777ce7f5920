"""Spares grpclib and h2 the work that is the same for every call.  All parsing stays theirs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

from h2.config import H2Configuration
from h2.connection import H2Connection
from hpack import Decoder, Encoder, HeaderTuple

from transport.telemetry.logs import logger

_BLOCKS_MAX: Final = 16
_BLOCK_BYTES_MAX: Final = 256
_WRITE_BYTES: Final = 64 << 10

# Its debug lines quote every header, and one of them is the token.
logger("hpack").setLevel(logging.INFO)


class ServerH2(H2Connection):
    """h2's connection without its checks of headers: ours are constants, and those of a client are passed to nobody."""

    MAX_CLOSED_STREAMS = 4_096  # h2 would keep megabytes for each busy connection

    def __init__(self) -> None:
        super().__init__(
            H2Configuration(
                client_side=False,
                validate_inbound_headers=False,
                validate_outbound_headers=False,
                normalize_inbound_headers=False,
                normalize_outbound_headers=False,
            )
        )
        self.encoder = _CachingEncoder()
        self.decoder = _CachingDecoder()
        self._count_at = 0

    @property
    def open_inbound_streams(self) -> int:
        """An upper bound, exact near the limit.  h2 asks for each new stream, and would scan all the others."""
        if len(self.streams) >= self._count_at:
            # Counting also drops the closed ones.
            self._count_at = min(2 * super().open_inbound_streams + 8, self.local_settings.max_concurrent_streams)
        return len(self.streams)


class _CachingEncoder(Encoder):
    def encode(self, headers: Any, huffman: bool = True) -> bytes:
        self.table_size_changes.clear()
        return _without_table(tuple(headers))


@lru_cache(maxsize=64)
def _without_table(headers: tuple[tuple[bytes, bytes], ...]) -> bytes:
    """An HPACK block that uses no dynamic table, and so is valid on every connection."""
    encoder = Encoder()
    encoder.header_table_size = 0
    return encoder.encode(headers, huffman=False)


class _CachingDecoder(Decoder):
    """An HPACK decoder that caches decoded blocks until one changes the dynamic table."""

    def __init__(self) -> None:
        super().__init__()
        self._known: dict[bytes, Iterable[HeaderTuple]] = {}

    def decode(self, data: bytes, raw: bool = False) -> Iterable[HeaderTuple]:
        headers = self._known.get(data)
        if headers is None:
            table = self.header_table
            before = table.maxsize, table.dynamic_entries.copy()
            headers = super().decode(data, raw)
            if before != (table.maxsize, table.dynamic_entries) or len(self._known) >= _BLOCKS_MAX:
                self._known.clear()
            elif len(data) <= _BLOCK_BYTES_MAX:
                self._known[data] = headers
        return headers


class JoinedWrites(asyncio.Transport):
    """Writes once in a turn of the event loop.  grpclib would make three system calls for each answer."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._data = bytearray()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._data:
            self._loop.call_soon(self.flush)
        self._data += data
        if len(self._data) >= _WRITE_BYTES:
            self.flush()

    def flush(self) -> None:
        data, self._data = self._data, bytearray()
        if data and not self._transport.is_closing():
            self._transport.write(data)

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def close(self) -> None:
        """Close without waiting for a client that does not read."""
        self.flush()
        self._transport.abort()
