"""etcd's messages as JSON, by the mapping of Protocol Buffers.

Bytes are base64.  Responses have 64-bit numbers as text and enumerations by name, and leave out what is zero or empty.
Requests may have either form, and names in camel case.  Unknown fields are ignored, as clients expect.

For each message class, `_readers` and `_writers` look at the types of its fields once, and keep a function for each
field that converts its values. A writer of None means that the value needs no conversion.
"""

import re
from binascii import a2b_base64
from collections.abc import Callable
from enum import IntEnum
from functools import cache, partial
from types import UnionType
from typing import Any, Final, get_args, get_origin

import msgspec
from msgspec import Struct
from msgspec.structs import astuple, fields

from actors.edge.gateway.admission.screening import VALUES_MAX
from actors.web.etcd.errors import INVALID_ARGUMENT, EtcdError
from storage.kv.messages.etcd_protocol import NESTED_OPS_MAX, TOO_LARGE, TOO_MANY_OPS, TxnRequest

_Convert = Callable[[Any], Any]

_URL_SAFE: Final = str.maketrans("-_", "+/", "\r\n=")
"""Turns the URL-safe alphabet of base64 into the standard one, and removes line breaks and padding."""
_SIGNED: Final = range(-1 << 63, 1 << 63)
_UNSIGNED: Final = range(1 << 64)
_NESTING: Final = frozenset(
    {"compare", "success", "failure", "kvs", "filters", "request_txn", "requestTxn", "create_request", "createRequest"}
)
"""The fields of requests that are lists, or lead to one."""

dumps: Final = msgspec.json.Encoder().encode
_loads: Final = msgspec.json.Decoder().decode


def decode(kind: type[Struct], body: bytes) -> Any:
    """The request in a body; an empty body is an empty request.  Raises EtcdError."""
    # Refuse a body with too many values before they are built.  A comma or a bracket comes before each value, and
    # base64 has none of those.
    if len(body) > VALUES_MAX and sum(map(body.count, (b",", b"[", b"{"))) > VALUES_MAX:
        raise EtcdError(*(TOO_MANY_OPS if kind is TxnRequest else TOO_LARGE))
    try:
        given = _loads(body or b"{}")
        # An item takes at least one byte, so a shorter body cannot hold too many.
        if len(body) > NESTED_OPS_MAX:
            _check_lists(given)
        return _read_message(kind, given)
    except (ValueError, RecursionError) as error:
        raise EtcdError(INVALID_ARGUMENT, f"quorate: the body is not a valid {kind.__name__}: {error}") from None


def plain(message: Struct) -> dict[str, Any]:
    """Convert a response to a dict that `dumps` can encode, without the fields that are zero or empty."""
    return {
        name: write(value) if write else value
        for (name, write), value in zip(_writers(type(message)), astuple(message), strict=True)
        if value
    }


@cache
def _writers(kind: type) -> list[tuple[str, _Convert | None]]:
    """The name and the writer of each field of a message class, in the order of its fields."""
    # A hash has only 32 bits, so it stays a number.
    return [(field.name, None if field.name == "hash" else _writer(field.type)) for field in fields(kind)]


def _writer(kind: Any) -> _Convert | None:
    if get_origin(kind) is list:
        write = _writer(get_args(kind)[0])
        return (lambda items: [*map(write, items)]) if write else None
    # The only unions in messages are optional messages, such as `KeyValue | None`.
    if isinstance(kind, UnionType) or issubclass(kind, Struct):
        return plain
    if issubclass(kind, IntEnum):
        return lambda member: member.name
    return str if kind is int else None


def _check_lists(given: Any) -> None:
    """Raise EtcdError if the lists of a parsed body have too many items in all, before any item is converted."""
    items, messages = 0, [given]
    while messages:
        message = messages.pop()
        if type(message) is dict:
            for name in _NESTING.intersection(message):
                value = message[name]
                if type(value) is list:
                    items += len(value)
                    messages += value
                else:
                    messages.append(value)
        if items > NESTED_OPS_MAX:
            raise EtcdError(*TOO_MANY_OPS)


def _read_message(kind: type, given: Any) -> Any:
    readers = _readers(kind)
    values = {}
    for spelling, value in _read_exactly(dict, "an object", given).items():
        if spelling in readers and value is not None:
            name, read = readers[spelling]
            try:
                values[name] = read(value)
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from None
    return kind(**values)


@cache
def _readers(kind: type) -> dict[str, tuple[str, _Convert]]:
    """Each field's name and reader, by both its spellings, such as `range_end` and `rangeEnd`."""
    readers: dict[str, tuple[str, _Convert]] = {}
    for field in fields(kind):
        # A member's id uses all 64 bits.
        read = partial(_read_number, _UNSIGNED) if field.name == "targetID" else _reader(field.type)
        camel_case = re.sub("_(.)", lambda found: found[1].upper(), field.name)
        readers[field.name] = readers[camel_case] = field.name, read
    return readers


def _reader(kind: Any) -> _Convert:
    if get_origin(kind) is list:
        read = _reader(get_args(kind)[0])
        return lambda given: [*map(read, _read_exactly(list, "an array", given))]
    if isinstance(kind, UnionType):
        return _reader(get_args(kind)[0])
    if issubclass(kind, Struct):
        return partial(_read_message, kind)
    if issubclass(kind, IntEnum):
        return partial(_read_member, kind)
    if kind is bool:
        return partial(_read_exactly, bool, "true or false")
    if kind is str:
        return partial(_read_exactly, str, "text")
    if kind is bytes:
        return _read_bytes
    return partial(_read_number, _SIGNED)


def _read_exactly(kind: type, what: str, given: Any) -> Any:
    """Return `given` if it has exactly this type.  what: how the error describes that type."""
    if type(given) is not kind:
        raise ValueError(f"expected {what}")
    return given


def _read_bytes(given: Any) -> bytes:
    """Decode base64. It may also have the URL-safe alphabet, line breaks or no padding, which takes longer."""
    try:
        return a2b_base64(given, strict_mode=True)
    except ValueError, TypeError:
        text = _read_exactly(str, "base64", given).translate(_URL_SAFE)
    try:
        return a2b_base64(text + "=" * (-len(text) % 4), strict_mode=True)
    except ValueError:
        raise ValueError("expected base64") from None


def _read_number(allowed: range, given: Any) -> int:
    if (type(given) is str and re.fullmatch("-?[0-9]{1,20}", given)) or (type(given) is float and given.is_integer()):
        given = int(given)
    if type(given) is not int or given not in allowed:
        raise ValueError("expected a 64-bit integer")
    return given


def _read_member(kind: type[IntEnum], given: Any) -> IntEnum:
    """The member of an enumeration, which a request may give by its name or by its number."""
    for member in kind:
        if given in (member.name, member.value):
            return member
    raise ValueError(f"expected one of {', '.join(kind.__members__)}")
