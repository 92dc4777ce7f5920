"""Decoders of MessagePack that end in a value or in a ValueError, whatever the bytes are.

msgspec skips unknown fields at the end, and raises a RecursionError if one of them is nested deeply; callers do not
expect that. Frames have an error of their own (transport/wire.py).

The other functions inspect MessagePack without decoding all of it. They recognize a struct by the first item of its
array, or count the values in it.
"""

from collections.abc import Callable
from typing import Any, Final, overload

import msgspec

type Decode[T] = Callable[[bytes | memoryview], T]

UNDECODABLE: Final = (ValueError, TypeError, OverflowError, RecursionError)
"""What msgspec raises on hostile input: deep nesting is a RecursionError, an unhashable map key a TypeError."""


@overload
def decoder[T](of: type[T]) -> Decode[T]: ...


@overload
def decoder(of: Any) -> Decode[Any]: ...


def decoder(of: Any) -> Decode[Any]:
    """A function that decodes values of a type. It raises msgspec.DecodeError, a ValueError, for any other bytes."""
    read = msgspec.msgpack.Decoder(of).decode

    def decode(data: bytes | memoryview) -> Any:
        try:
            return read(data)
        except msgspec.DecodeError:
            raise
        except UNDECODABLE as error:
            raise msgspec.DecodeError(str(error)) from None

    return decode


# --- tags without decoding --------------------------------------------------------------------------------------------


class _Tagged(msgspec.Struct, array_like=True):
    tag: str


_decode_tagged = decoder(_Tagged)


def tag_of(encoded: bytes) -> str | None:
    """The text with which an array begins; None for all other bytes."""
    try:
        return _decode_tagged(encoded).tag
    except ValueError:
        return None


def tag_bytes(kind: type[msgspec.Struct]) -> bytes:
    """A struct's tag, as it stands within its encoding."""
    return str(kind.__struct_config__.tag).encode()


def array_prefix(tag: object, fields: int) -> bytes:
    """The first bytes of any array that consists of this tag and `fields` further items."""
    return msgspec.msgpack.encode([tag, *[None] * fields]).removesuffix(bytes([_NIL]) * fields)


def prefix_of(kind: type[msgspec.Struct], *, omitted: int = 0) -> bytes:
    """The bytes with which a tagged, array-like struct begins.  omitted: how many of its last fields are left out."""
    return array_prefix(kind.__struct_config__.tag, len(kind.__struct_fields__) - omitted)


# --- counting without decoding ----------------------------------------------------------------------------------------

# The first byte of a value gives its type. Below _SHORT_MAP it is a small integer. From there to _NIL, it is one of the
# three bases below plus the length. Longer arrays and maps have their length in the next 2 or 4 bytes.
_SHORT_MAP, _SHORT_ARRAY, _SHORT_TEXT, _NIL = 0x80, 0x90, 0xA0, 0xC0
_ARRAYS: Final = {0xDC: 2, 0xDD: 4}
_MAPS: Final = {0xDE: 2, 0xDF: 4}
_LENGTH_BYTES: Final = (
    {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xC7: 1, 0xC8: 2, 0xC9: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4} | _ARRAYS | _MAPS
)
"""By a value's first byte: the size of the length that follows."""
_FIXED_BYTES: Final = dict(enumerate((1, 1, 1, 4, 8, 1, 2, 4, 8, 1, 2, 4, 8, 2, 3, 5, 9, 17), 0xC7))
"""By a value's first byte: the size of a number, of a fixed extension, or of another extension's type."""


def array_length(data: bytes | memoryview) -> int | None:
    """How many items an array has, from its first bytes; None if it is no array."""
    kind = data[0] if data else _NIL
    if _SHORT_ARRAY <= kind < _SHORT_TEXT:
        return kind - _SHORT_ARRAY
    return int.from_bytes(data[1 : 1 + _ARRAYS[kind]]) if kind in _ARRAYS else None


def count_values(data: bytes, limit: int) -> int:
    """How many values a decoder would make at most, nested ones too. The count ends once it is beyond the limit."""
    # An array or a map announces how many values follow. The loop steps over each value, using only its first bytes.
    at, seen, announced, end = 0, 0, 1, len(data)
    while seen < announced <= limit and at < end:
        kind = data[at]
        at += 1
        seen += 1
        if kind < _SHORT_MAP:
            continue
        if kind < _SHORT_ARRAY:
            announced += 2 * (kind - _SHORT_MAP)
        elif kind < _SHORT_TEXT:
            announced += kind - _SHORT_ARRAY
        elif kind < _NIL:
            at += kind - _SHORT_TEXT
        else:
            width = _LENGTH_BYTES.get(kind, 0)
            length = int.from_bytes(data[at : at + width]) if width else 0
            at += width + _FIXED_BYTES.get(kind, 0)
            if kind in _ARRAYS:
                announced += length
            elif kind in _MAPS:
                announced += 2 * length
            else:
                at += length
    return announced
