"""Decodes and encodes the header blocks of HTTP/2, with the library `hpack` (RFC 7541).

That library takes longer to decode a header block than the server takes to answer a get. So the server asks its clients
not to use HPACK's dynamic table. Without that table, the same bytes mean the same headers on every connection, so a
header block is decoded and checked (RFC 9113, section 8) only once, and then comes from a cache. A client that still
has a table is decoded one header block at a time.

A gRPC client sends the same header block with every call of a method, except for the value of `grpc-timeout`. So
`decode` cuts that value out, and caches the rest of the header block and the value separately.
"""

import logging
import re
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from math import inf
from typing import Final, TypeAlias, cast

from attrs import frozen
from hpack import Decoder, Encoder, HPACKError, OversizedHeaderListError
from hpack.huffman_table import decode_huffman

from actors.web.etcd.grpc.frames import Http2ErrorCode, ProtocolError
from actors.web.etcd.grpc.limits import HEADER_BYTES_MAX, TIMEOUT_UNITS_S
from transport.telemetry.logs import logger

Headers: TypeAlias = Mapping[bytes, bytes]

GRPC_TYPE: Final = b"application/grpc"
BAD_TIMEOUT: Final = -1.0
"""Stands for the seconds of a `grpc-timeout` that is malformed."""

_CACHED_BYTES_MAX: Final = 1 << 10
"""A larger header block is not cached, which bounds the memory of the caches."""
_FIELD_BYTES: Final = 32
"""What HPACK counts for a field besides its name and value."""
_TIMEOUT: Final = b"grpc-timeout"
_TIMEOUT_NAME: Final = Encoder().encode([(_TIMEOUT, b"")])[1:-1]
"""The bytes by which `decode` finds that field in a header block: the name's length, and the name in Huffman's code.
The slice drops the first byte of the encoded field, and its empty value."""
_WITH_NEW_NAME: Final = b"\x00", b"\x10", b"\x40"
"""The bytes with which a field begins whose name is spelled out (RFC 7541, section 6.2)."""
_TABLE_SIZES: Final = range(0x20, 0x40)
"""The bytes with which an update of the dynamic table's size begins (section 6.3)."""

_TIMEOUT_VALUE: Final = re.compile(rb"([0-9]{1,8})([HMSmun])")
_NAME: Final = re.compile(rb":?[!-9;-@\[-~]+")
"""Visible ASCII without capitals.  Only a pseudo-header, such as `:path`, has a colon, at its start."""
_NOT_IN_VALUE: Final = re.compile(rb"[\0\r\n]")
_OF_HTTP1: Final = frozenset({b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"})
"""The headers that HTTP/2 forbids."""
_REQUIRED: Final = frozenset({b":method", b":scheme", b":path"})

_WITHOUT_TABLE: Final = Decoder()
_WITHOUT_TABLE.header_table_size = 0

# Its debug lines quote every header, and one of them is the token.
logger("hpack").setLevel(logging.INFO)


@frozen
class HeaderBlock:
    """A header block, and whether it is well-formed as the head of a request, or as its trailers."""

    headers: Headers
    is_request: bool
    is_trailers: bool
    body_bytes: int | None
    """Its `content-length`."""


class HeaderDecoder:
    """Reads the header blocks of one connection.  It has to see all of them, in order."""

    def __init__(self) -> None:
        self._decoder = Decoder(HEADER_BYTES_MAX)
        self._has_table = True
        """Whether the client may still use its dynamic table. It does until a header block sets the table's size to
        0."""

    def decode(self, block: bytes) -> tuple[HeaderBlock, float]:
        """The header block, and the seconds of its `grpc-timeout`: `inf` for none, or BAD_TIMEOUT. Raises
        ProtocolError.

        Do not read `grpc-timeout` from the headers of a call of gRPC, because a cached header block has an empty value
        there.
        """
        try:
            if self._has_table or not 0 < len(block) <= _CACHED_BYTES_MAX or block[0] in _TABLE_SIZES:
                found = _checked([*_decoded(self._decoder, block)])
                self._has_table = self._decoder.header_table_size > 0
                return found
            before, _, rest = block.partition(_TIMEOUT_NAME)
            # The value follows the name. Its first byte has its length in 7 bits, unless that is 127 or more.
            size = rest[0] & 0x7F if rest else 0
            if size < min(len(rest), 0x7F):
                known = _around_timeout(before, rest[1 + size :])
                if known is not None:
                    return known, _encoded_timeout(rest[: 1 + size])
            return _without_table(block)
        except OversizedHeaderListError:
            raise ProtocolError("the headers are too large", Http2ErrorCode.ENHANCE_YOUR_CALM) from None
        except HPACKError:
            raise ProtocolError("the headers cannot be decoded", Http2ErrorCode.COMPRESSION_ERROR) from None


def header_block(headers: Mapping[str, str]) -> bytes:
    """A header block that uses no dynamic table, and so is valid on every connection."""
    encoder = Encoder()
    encoder.header_table_size = 0
    return encoder.encode(headers.items(), huffman=False)


@lru_cache(maxsize=256)
def _around_timeout(before: bytes, after: bytes) -> HeaderBlock | None:
    """Decode a header block from its bytes before the name `grpc-timeout`, and those after that field's value.

    Returns None if the header block has to be decoded whole. That is so if it is no call of gRPC, or if the bytes of
    the name were found inside another field.
    """
    # If the name really begins a field, `before` ends with just that field's first byte.
    *fields, begun = _fields(before) if before else [b""]
    if begun not in _WITH_NEW_NAME:
        return None
    # Put the field back with an empty value, so that the header block is the same for every timeout.
    block, _ = _without_table(b"".join(fields) + b"\0" + _TIMEOUT_NAME + b"\0" + after)
    return block if block.headers.get(b"content-type", b"").startswith(GRPC_TYPE) else None


@lru_cache(maxsize=1 << 14)
def _encoded_timeout(value: bytes) -> float:
    """The seconds of a timeout as HPACK encodes it, where the top bit of the first byte marks Huffman's code.

    A client sends its time-out minus the few microseconds that have passed since the call began.  So the value changes
    with each call, but the same values come back often enough for a cache.
    """
    return _seconds(decode_huffman(value[1:]) if value[0] & 0x80 else value[1:])


def _seconds(timeout: bytes) -> float:
    found = _TIMEOUT_VALUE.fullmatch(timeout)
    return int(found[1]) * TIMEOUT_UNITS_S[found[2].decode()] if found else BAD_TIMEOUT


@lru_cache(maxsize=256)
def _without_table(block: bytes) -> tuple[HeaderBlock, float]:
    """Decode a header block field by field, because most fields are cached even if one, such as `traceparent`,
    changes."""
    fields = [*map(_field, _fields(block))]
    if sum(_FIELD_BYTES + len(name) + len(value) for name, value in fields) > HEADER_BYTES_MAX:
        raise OversizedHeaderListError
    return _checked(fields)


def _checked(fields: list[tuple[bytes, bytes]]) -> tuple[HeaderBlock, float]:
    """The header block of these decoded fields with the result of its checks, and the seconds of its timeout."""
    headers = dict(fields)
    pseudo = [name for name, _ in fields if name[:1] == b":"]
    is_valid = all(map(_is_allowed, fields))
    is_request = is_valid and _is_target(pseudo, dict(fields[: len(pseudo)]))
    length = headers.get(b"content-length")
    if length is not None:
        is_request &= all(value == length for name, value in fields if name == b"content-length")
    block = HeaderBlock(headers, is_request, is_valid and not pseudo, int(length) if is_request and length else None)
    return block, _seconds(headers[_TIMEOUT]) if _TIMEOUT in headers else inf


@lru_cache(maxsize=128)
def _is_allowed(field: tuple[bytes, bytes]) -> bool:
    """Whether HTTP/2 allows a field.  Spaces around a value pass, because clients send a pasted token as it is."""
    name, value = field
    if name == b"te":
        return value.lower() == b"trailers"
    if name == b"content-length":
        return value.isdigit() and len(value) < 20
    return bool(_NAME.fullmatch(name)) and name not in _OF_HTTP1 and not _NOT_IN_VALUE.search(value)


def _is_target(pseudo: list[bytes], first: Headers) -> bool:
    """Whether the pseudo-headers are those of a request, once each, and are the first fields.

    pseudo: their names, in order.  first: as many fields from the start of the header block.
    """
    if pseudo != [*first] or not all(first[name] for name in pseudo if name != b":authority"):
        return False
    if first.get(b":method") == b"CONNECT":
        return first.keys() == {b":method", b":authority"}
    return first.keys() - {b":authority"} == _REQUIRED and (first[b":path"][:1] == b"/" or first[b":path"] == b"*")


@lru_cache(maxsize=512)
def _field(field: bytes) -> tuple[bytes, bytes]:
    if field[0] in _TABLE_SIZES:
        raise HPACKError("a table size update comes after a header field")
    ((name, value),) = _decoded(_WITHOUT_TABLE, field)
    return name, value


def _decoded(decoder: Decoder, block: bytes) -> Iterable[tuple[bytes, bytes]]:
    return cast("Iterable[tuple[bytes, bytes]]", decoder.decode(block, raw=True))


def _fields(block: bytes) -> Iterator[bytes]:
    """Cut a header block between its fields.  The last one may be incomplete."""
    end = 0
    while end < len(block):
        start, first = end, block[end]
        if first & 0x80:  # The whole field is an index into a table.
            _, end = _integer(block, start, 0x7F)
            strings = 0
        else:  # The value is a string. The name is an index, or else a string too if that index is 0.
            name_index, end = _integer(block, start, 0x3F if first & 0x40 else 0x0F)
            strings = 1 if name_index else 2
        for _ in range(strings):
            size, end = _integer(block, end, 0x7F)
            end += size
        yield block[start:end]


def _integer(block: bytes, at: int, mask: int) -> tuple[int, int]:
    """Read HPACK's integer that begins in the bits `mask` of `block[at]`.  Returns it, and the position after it."""
    number = block[at] & mask if at < len(block) else 0
    if number == mask:  # It goes on in the following bytes, with 7 bits in each (section 5.1).
        for count, byte in enumerate(block[at + 1 :]):
            number += (byte & 0x7F) << 7 * count
            at += 1
            if byte < 0x80:
                break
    return number, at + 1
