"""Envelopes: one byte in front of a command, query or result, which says what it is.

So no command of an application can be mistaken for a session's (sessions.py), and no result for a refusal. The result
of a query has no envelope: its kind follows from the query.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from storage.kv.messages.protocol import asks_much, is_long
from transport.util.decoding import decoder

RAW: Final = b"\x00"
"""A command or query of the application. As a result: that of such a command."""

SESSION: Final = b"\x01"
"""Commands of a session (transport/protocol.py). As a result: their outcomes."""

OPEN: Final = b"\x02"
"""The command to open a session, which is followed by the client's nonce. As a result: the session's id."""
OWNER_BYTES: Final = 3
"""The length of an *owner tag*, which says that a session belongs to a limited key file.

From level 3 on, such a tag may follow the nonce of OPEN. The session's id then begins with it.
"""

EXPIRED: Final = b"\x03"
"""A result: the session has expired, and nothing was applied."""

MALFORMED: Final = b"\x04"
"""A result: why the command cannot be read."""

MANY: Final = b"\x05"
"""Queries that are answered together, with one outcome each."""

RESTORE: Final = b"\x10"
"""A step of a restore (storage/backup/staging.py), from level 3 on. As a result: why it is refused, or nothing."""

ENVELOPE_BYTES_MAX: Final = 64
"""How many bytes the envelope of a single command may add."""

_encode = msgspec.msgpack.Encoder().encode
_decode_queries = decoder(list[bytes])


def wrap_queries(queries: Sequence[bytes]) -> bytes:
    """Several queries as one."""
    return MANY + _encode(queries)


def unwrap_queries(envelope: bytes) -> list[bytes]:
    """The queries in an envelope of kind MANY. Raises ValueError."""
    return _decode_queries(memoryview(envelope)[1:])


def is_long_read(envelope: bytes) -> bool:
    """Whether an envelope has a query that asks for so many keys that it may be answered after others.

    A watch is never long.
    """
    if envelope[:1] != MANY:
        return is_long(envelope[1:])
    try:
        # `asks_much` is a quick search of the bytes, which saves decoding most envelopes.
        return asks_much(envelope) and any(map(is_long, unwrap_queries(envelope)))
    except ValueError:
        return False
