"""Converts the messages of gRPC between protobuf and the Structs that the services use.

Fields are matched by name, and a Struct may have fewer of them. For each kind of request, `Codec` builds a function
once, which takes a protobuf message and returns the Struct. A response goes the other way through a dict.
"""

from collections.abc import Callable
from enum import IntEnum
from functools import cache, partial
from typing import Any, Final, get_args, get_origin

from google.protobuf.message import DecodeError
from msgspec import Struct
from msgspec.structs import asdict, fields

from actors.web.etcd.errors import INVALID_ARGUMENT, EtcdError
from actors.web.etcd.grpc.schema import messages_of
from actors.web.etcd.methods import Rpc
from storage.kv.messages.etcd_protocol import NESTED_OPS_MAX, TOO_MANY_OPS

_ITEMS_MAX: Final = NESTED_OPS_MAX
"""The limit on list items in a request.  A megabyte of empty operations would take a second to convert."""

_Reader = Callable[[Any], Any]


class Codec:
    """The messages of one method.  Raises KeyError if proto/ does not have it."""

    def __init__(self, method: Rpc) -> None:
        self._request, self._response = messages_of(method.route)
        self._readers: dict[type, _Reader] = {}
        self._read = self._reader(method.request, self._request.DESCRIPTOR)
        self._items = 0
        """The list items of the request that is being decoded.  `decode` never waits, so calls can share the count."""

    def decode(self, data: bytes) -> Any:
        """A request.  Raises EtcdError."""
        self._items = 0
        try:
            return self._read(self._request.FromString(data))
        except DecodeError, UnicodeError:
            raise EtcdError(INVALID_ARGUMENT, f"quorate: the message is not a valid {self._request.__name__}") from None
        except ValueError as error:  # a number that its enumeration does not have
            raise EtcdError(INVALID_ARGUMENT, f"quorate: {error}") from None

    def encode(self, response: Struct) -> bytes:
        """Encode a response.  Protobuf reads two concatenated ones as one, with the lists of both."""
        return self._response(**_as_dict(response)).SerializeToString()

    def _reader(self, kind: type[Struct], descriptor: Any) -> _Reader:
        """A function that converts a message of this kind.  It may be recursive, since transactions can be nested."""
        if kind in self._readers:
            return self._readers[kind]
        # For each field of protobuf, this has the Struct's name for it and its converter, or None if it needs none.
        steps: dict[object, tuple[str, _Reader | None]] = {}

        def read(message: Any) -> Any:
            values = {}
            for field, value in message.ListFields():
                if step := steps.get(field):
                    name, convert = step
                    values[name] = convert(value) if convert else value
            return kind(**values)

        # The reader is registered before its steps are made, so that a nested message of the same kind finds it.
        self._readers[kind] = read
        steps |= {field: (field.name, None) for field in descriptor.fields if field.name in kind.__struct_fields__}
        for name, inner, is_list in _nested(kind, (Struct, IntEnum)):
            field = descriptor.fields_by_name[name]
            convert = self._reader(inner, field.message_type) if issubclass(inner, Struct) else cache(inner)
            if is_list:
                convert = partial(self._read_list, convert)
            steps[field] = name, convert
        return read

    def _read_list(self, convert: _Reader, items: Any) -> list[Any]:
        self._items += len(items)
        if self._items > _ITEMS_MAX:
            raise EtcdError(*TOO_MANY_OPS)
        return [*map(convert, items[:])]  # Without the slice, iterating would cost an IndexError for each list.


def _as_dict(struct: Struct) -> dict[str, Any]:
    values = asdict(struct)
    for name, _, is_list in _nested(type(struct), Struct):
        if value := values[name]:
            values[name] = [*map(_as_dict, value)] if is_list else _as_dict(value)
    return values


@cache
def _nested(kind: type[Struct], wanted: type | tuple[type, ...]) -> list[tuple[str, type, bool]]:
    """The fields that hold one of the wanted types: name, type, and whether in a list."""
    return [
        (field.name, inner, get_origin(field.type) is list)
        for field in fields(kind)
        for inner in get_args(field.type) or [field.type]
        if issubclass(inner, wanted)
    ]
