"""Converts between protobuf and the services' Structs.  Fields are matched by name; a Struct may have fewer."""

from __future__ import annotations

from enum import IntEnum
from functools import cache
from typing import Any, Final, get_args, get_origin

from google.protobuf.message import DecodeError, Message
from msgspec import Struct
from msgspec.structs import asdict, fields

from actors.etcd.errors import INVALID_ARGUMENT, EtcdError
from actors.etcd.grpc.schema import messages_of
from actors.etcd.methods import Method
from storage.kv.etcd_protocol import NESTED_OPS_MAX, TOO_MANY_OPS

_ITEMS_MAX: Final = NESTED_OPS_MAX
"""The limit on list items in a request.  A megabyte of empty operations would take a second to convert."""


class Codec:
    """The messages of one method.  Raises KeyError if proto/ does not have it."""

    def __init__(self, method: Method) -> None:
        self._struct = method.request
        self._request, self._response = messages_of(method.route)
        self._items = 0

    def decode(self, data: bytes) -> Any:
        """A request.  Raises EtcdError."""
        self._items = 0
        try:
            return self._convert(self._struct, self._request.FromString(data))
        except (DecodeError, UnicodeError):
            raise EtcdError(INVALID_ARGUMENT, f"quorate: the message is no {self._request.__name__}") from None
        except ValueError as error:  # a number that its enumeration does not have
            raise EtcdError(INVALID_ARGUMENT, f"quorate: {error}") from None

    def encode(self, response: Struct) -> bytes:
        """Encode a response.  Protobuf reads two concatenated ones as one, with the lists of both."""
        return self._response(**_as_dict(response)).SerializeToString()

    def _convert(self, kind: Any, message: Message | int) -> Any:
        if isinstance(message, int):
            return kind(message)
        names = kind.__struct_fields__
        values = {name: value for field, value in message.ListFields() if (name := field.name) in names}
        for name, inner, is_list in _nested(kind, (Struct, IntEnum)):
            if name not in values:
                continue
            if is_list:
                self._items += len(values[name])
                if self._items > _ITEMS_MAX:
                    raise EtcdError(*TOO_MANY_OPS)
                values[name] = [self._convert(inner, item) for item in values[name]]
            else:
                values[name] = self._convert(inner, values[name])
        return kind(**values)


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
