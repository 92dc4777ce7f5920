"""The stored form of a message of Channels.

A message is plain msgpack if that fits into the store. But msgpack takes nine bytes for a float, where JSON may take
three. So a larger message has its floats as text, and is compressed.
"""

import zlib
from typing import Any, Final

from channels.exceptions import MessageTooLarge
from msgspec import msgpack

from quorate.django.values import plain_message
from storage.kv.messages.protocol import VALUE_BYTES_MAX

_STORED_BYTES_MAX: Final = VALUE_BYTES_MAX * 3 // 4 - 512
"""The largest stored message. The store has it in base64, which takes a third more, beside some other fields."""
_PLAIN_BYTES_MAX: Final = 3 << 20
"""We do not try to compress larger msgpack, because such a message is also over 1 MiB as JSON."""
_COMPRESSED: Final = b"\xc1"
"""The first byte of a compressed message. No msgpack begins with this byte."""


def encode(message: dict[str, Any]) -> bytes:
    """Raise TypeError for a message that would not arrive as it is."""
    body = msgpack.encode(plain_message(message))
    if _STORED_BYTES_MAX < len(body) <= _PLAIN_BYTES_MAX:
        body = _COMPRESSED + zlib.compress(msgpack.encode(_with_floats_as_text(msgpack.decode(body))))
    if len(body) > _STORED_BYTES_MAX:
        raise MessageTooLarge("the message was not sent, because it is larger than 1 MiB. Send it in several parts")
    return body


def decode(body: bytes) -> Any:
    """Read a message in either form."""
    if body.startswith(_COMPRESSED):
        return msgpack.decode(zlib.decompress(body[1:]), ext_hook=lambda _, text: float(text))
    return msgpack.decode(body)


def _with_floats_as_text(value: object) -> object:
    if isinstance(value, dict):
        return {key: _with_floats_as_text(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_floats_as_text(item) for item in value]
    return msgpack.Ext(0, repr(value).encode()) if isinstance(value, float) else value
