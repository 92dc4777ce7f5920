"""A fixed limit on how deeply a command is nested.

The decoder's own limit is a RecursionError, which depends on the version of Python and on the depth of the caller's
stack. Near that limit one server would apply a command that another one refuses.
"""

from itertools import chain
from typing import Any, Final

import msgspec

from storage.kv.messages.etcd_protocol import PutRequest
from storage.kv.messages.protocol import Put, PutMany
from transport.util.decoding import UNDECODABLE, prefix_of

DEPTH_MAX: Final = 512
"""The most levels of arrays and maps. The deepest transaction that etcd allows has under 400."""

FLAT: Final = (prefix_of(Put, omitted=1), prefix_of(Put), prefix_of(PutMany), prefix_of(PutRequest))
"""The byte prefixes of puts without unknown fields, in which nothing can be nested."""
_CONTAINERS: Final = (list, tuple, dict)
_NO_CONTAINERS: Final = bytes(byte for byte in range(256) if not (0x80 <= byte <= 0x9F or 0xDC <= byte <= 0xDF))
"""The bytes that begin no array or map of MessagePack."""


def may_be_too_deep(command: bytes) -> bool:
    """Whether a command has more than DEPTH_MAX levels. All servers get the same answer.

    It is also True for a command that cannot be decoded, and that has enough bytes of arrays and maps to be too deep.
    """
    # Each level begins with a byte of an array or a map, so a command with few such bytes needs no decoding.
    if command.startswith(FLAT) or len(command.translate(None, _NO_CONTAINERS)) <= DEPTH_MAX:
        return False
    try:
        level: list[Any] = [msgspec.msgpack.decode(command)]
    except UNDECODABLE:
        return True
    # Go down level by level, because a recursion would depend on the stack again.
    for _ in range(DEPTH_MAX):
        containers = [
            [*item, *item.values()] if type(item) is dict else item for item in level if type(item) in _CONTAINERS
        ]
        if not containers:
            return False
        level = [*chain.from_iterable(containers)]
    return True
