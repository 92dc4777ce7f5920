"""Header blocks, read and written by the library `hpack` (RFC 7541).

The library takes longer for a block than the server for a get.  So the server asks its clients to use no dynamic table.
Without one, the same bytes mean the same headers on every connection, and are decoded once.  A client that still has a
table is decoded block by block.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Final, TypeAlias, cast

from hpack import Decoder, Encoder, HPACKError, OversizedHeaderListError

from actors.etcd.grpc.frames import ProtocolError, Reason
from actors.etcd.grpc.limits import HEADER_BYTES_MAX
from transport.telemetry.logs import logger

Headers: TypeAlias = Mapping[bytes, bytes]

_CACHED_BYTES_MAX: Final = 1 << 10
_FIELD_BYTES: Final = 32
"""What HPACK counts for a field besides its name and value."""
_TIMEOUT: Final = b"grpc-timeout"
_TIMEOUT_NAME: Final = Encoder().encode([(_TIMEOUT, b"")])[1:-1]
"""That name with its length, in Huffman's code.  Go's clients send another value with every call."""
_WITH_NEW_NAME: Final = b"\x00", b"\x10", b"\x40"
_TABLE_SIZES: Final = range(0x20, 0x40)

_WITHOUT_TABLE: Final = Decoder()
_WITHOUT_TABLE.header_table_size = 0

# Its debug lines quote every header, and one of them is the token.
logger("hpack").setLevel(logging.INFO)


class HeaderDecoder:
    """Reads the blocks of one connection.  It has to see all of them, in order."""

    def __init__(self) -> None:
        self._decoder = Decoder(HEADER_BYTES_MAX)
        self._has_table = True

    def decode(self, block: bytes) -> Headers:
        """The headers, perhaps without `grpc-timeout`, which the client keeps itself.  Raises ProtocolError."""
        try:
            if self._has_table or not 0 < len(block) <= _CACHED_BYTES_MAX or block[0] in _TABLE_SIZES:
                headers = dict(_decoded(self._decoder, block))
                self._has_table = self._decoder.header_table_size > 0
                return headers
            before, _, rest = block.partition(_TIMEOUT_NAME)
            if rest and (size := rest[0] & 0x7F) < min(len(rest), 0x7F):
                known = _around_timeout(before, rest[1 + size :])
                if known is not None:
                    return known
            return _without_table(block)
        except OversizedHeaderListError:
            raise ProtocolError("the headers are too large", Reason.ENHANCE_YOUR_CALM) from None
        except HPACKError:
            raise ProtocolError("the headers do not decode", Reason.COMPRESSION_ERROR) from None


def header_block(headers: Mapping[str, str]) -> bytes:
    """A block that uses no dynamic table, and so is valid on every connection."""
    encoder = Encoder()
    encoder.header_table_size = 0
    return encoder.encode(headers.items(), huffman=False)


@lru_cache(maxsize=256)
def _around_timeout(before: bytes, after: bytes) -> Headers | None:
    """The headers around a field `grpc-timeout`.  None if its name has turned up inside another field."""
    *fields, begun = _fields(before) if before else [b""]
    return _without_table(b"".join(fields) + after) if begun in _WITH_NEW_NAME else None


@lru_cache(maxsize=256)
def _without_table(block: bytes) -> Headers:
    """Field by field, since most fields are known also where one changes, such as `traceparent`."""
    fields = [*map(_field, _fields(block))]
    if sum(_FIELD_BYTES + len(name) + len(value) for name, value in fields) > HEADER_BYTES_MAX:
        raise OversizedHeaderListError
    return dict(fields)


@lru_cache(maxsize=512)
def _field(field: bytes) -> tuple[bytes, bytes]:
    if field[0] in _TABLE_SIZES:
        raise HPACKError("the size of the table follows a field")
    ((name, value),) = _decoded(_WITHOUT_TABLE, field)
    return name, value


def _decoded(decoder: Decoder, block: bytes) -> Iterable[tuple[bytes, bytes]]:
    return cast("Iterable[tuple[bytes, bytes]]", decoder.decode(block, raw=True))


def _fields(block: bytes) -> Iterator[bytes]:
    """Cut a block between its fields.  The last one may be incomplete."""
    end = 0
    while (start := end) < len(block):
        first = block[start]
        index, end = _integer(block, start, 0x7F if first & 0x80 else 0x3F if first & 0x40 else 0x0F)
        strings = 0 if first & 0x80 else 1 if index else 2
        for _ in range(strings):
            size, end = _integer(block, end, 0x7F)
            end += size
        yield block[start:end]


def _integer(block: bytes, at: int, mask: int) -> tuple[int, int]:
    """The integer that begins in these bits of a byte, and where it ends."""
    number = block[at] & mask if at < len(block) else 0
    if number == mask:
        for count, byte in enumerate(block[at + 1 :]):
            number += (byte & 0x7F) << 7 * count
            at += 1
            if byte < 0x80:
                break
    return number, at + 1
