"""Values of any type that a message can have, and bytes as they arrive when something went wrong on the way."""

from __future__ import annotations

from functools import cache
from random import Random
from typing import Any

import msgspec
from msgspec import inspect as of

_TEXTS = ("", "a", "id-1", "127.0.0.1:7946", "ü", "\0", "\u2028", "x" * 300)
_BYTES = (b"", b"\0", b"value", b"\xff" * 40, b"\x93\x01\x02\x03")
_FLOATS = (0.0, -1.5, 1e300, float("inf"))
_LIES = (b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\xdb\xff\xff\xff\xff", b"\xc1")
"""In MessagePack: arrays, maps, bytes and texts that say they are of 4 GiB, and a type that there is not."""

_NESTED = b"\x91" * 2_000 + b"\xc0"


def value_of(kind: Any, rng: Random) -> Any:
    """Some value of a type, as annotations have it."""
    return _made(_info(kind), rng)


_info = cache(of.type_info)


def _made(info: of.Type, rng: Random) -> Any:  # noqa: C901 - one line for each type there is
    match info:
        case of.StructType() | of.DataclassType():
            return info.cls(**{field.name: _made(field.type, rng) for field in info.fields})
        case of.UnionType():
            return _made(rng.choice(info.types), rng)
        case of.NoneType():
            return None
        case of.BoolType():
            return rng.random() < 0.5
        case of.IntType():
            low = -(2**63) if info.ge is None else info.ge
            high = 2**63 - 1 if info.le is None else info.le
            return rng.choice([low, high, rng.randint(low, high), max(low, min(high, rng.randint(0, 200)))])
        case of.FloatType():
            return rng.choice(_FLOATS if info.ge is None or info.le is None else (info.ge, info.le))
        case of.StrType():
            return rng.choice(_TEXTS)[: info.max_length]
        case of.BytesType():
            return rng.choice(_BYTES).ljust(info.min_length or 0, b"\0")[: info.max_length]
        case of.EnumType():
            return rng.choice(list(info.cls))
        case of.LiteralType():
            return rng.choice(info.values)
        case of.ListType():
            return [_made(info.item_type, rng) for _ in range(max(rng.randint(0, 3), info.min_length or 0))]
        case of.VarTupleType():
            return tuple(_made(info.item_type, rng) for _ in range(rng.randint(0, 3)))
        case of.TupleType():
            return tuple(_made(item, rng) for item in info.item_types)
        case of.NamedTupleType():
            return info.cls(*(_made(field.type, rng) for field in info.fields))
        case of.DictType():
            return {_made(info.key_type, rng): _made(info.value_type, rng) for _ in range(rng.randint(0, 3))}
        case of.AnyType():
            return rng.choice([None, True, 7, 1.5, "text", b"bytes", [1, "a"], {"a": [None]}])
        case of.RawType():
            return msgspec.Raw(msgspec.msgpack.encode(rng.choice(_TEXTS)))
    raise TypeError(f"no values of {info} are known here")


def damaged(data: bytes, rng: Random) -> bytes:
    """The bytes cut off, changed, with something between them or missing, or with a length that is not true."""
    at = rng.randint(0, len(data))
    to = min(len(data), at + rng.randint(1, 8))
    return rng.choice(
        [
            data[:at],
            data[:at] + rng.randbytes(to - at) + data[to:],
            data[:at] + data[to:],
            data[:at] + rng.randbytes(rng.randint(1, 8)) + data[at:],
            data[:to] + data[at:],
            data[:at] + rng.choice(_LIES) + data[to:],
            data[:at] + _NESTED + data[to:],
            _extended(data),
        ]
    )


def _extended(data: bytes) -> bytes:
    """With one field more, if it is a short array: a later release may send one."""
    is_short_array = data[:1] and 0x90 <= data[0] < 0x9F
    return bytes([data[0] + 1]) + data[1:] + _NESTED if is_short_array else data + _NESTED
