"""Keys as the store has them, which is as bytes; their spelling as text; and ranges of them.

Quorate's own API names keys by text, and etcd's by any bytes. Every key has one text and every text one key, so
clients, HTTP and backups handle all keys without knowing of this. There are three cases:

- A key that is UTF-8 is simply its text.
- Any other key is *spelled*: each stray byte becomes U+FFFD, "x" and two hex digits. The byte 0xFF becomes U+FFFD and
  "xff".
- That spelling is UTF-8 too, and so could be a key itself. Such a key cannot be its own text, which is taken. So it is
  spelled as well, with the three bytes of each U+FFFD treated as stray bytes.
"""

import re
from typing import Final, TypeAlias

from transport.util.text import common_prefix

KEY_BYTES_MAX = 2 << 10
"""The size limit of a key's text form."""

Span: TypeAlias = tuple[bytes, bytes]
"""A half-open range of keys: [start, end)."""

_ABOVE_ALL: Final = b"\xff" * (KEY_BYTES_MAX + 1)
"""This sorts after every key, because no key is as long."""
ALL_KEYS: Final[Span] = b"", _ABOVE_ALL

_ESCAPE: Final = "\ufffdx"
_TO_SPELL: Final = "[\udc80-\udcff\ufffd]"
"""Matches a stray byte, as "surrogateescape" decodes it, and U+FFFD itself, which would otherwise be ambiguous."""
_SPELLED: Final = f"{_ESCAPE}([89a-f][0-9a-f])".encode()
"""Matches one spelled byte. ASCII is never spelled, so the byte is 0x80 or higher."""


def key_bytes(text: str) -> bytes:
    """The key that a text names."""
    # A text that is too long names no key in the store, so it is not worth unspelling.
    if _ESCAPE not in text or len(text) > KEY_BYTES_MAX:
        return text.encode()
    key = re.sub(_SPELLED, lambda found: bytes([int(found[1], 16)]), text.encode())
    # The text is a spelling only if the key needs one and is spelled exactly so. Otherwise two texts would name one
    # key. `is_text` calls this function again, but with a shorter text, so the recursion ends.
    return key if _spelled(key) == text and not is_text(key) else text.encode()


def key_text(key: bytes) -> str:
    """The text that names a key."""
    return key.decode() if key.isascii() or is_text(key) else _spelled(key)


def all_key_bytes(texts: list[str]) -> list[bytes]:
    """`key_bytes` of each text, but quicker."""
    return list(map(key_bytes if _ESCAPE in "".join(texts) else str.encode, texts))


def is_text(key: bytes) -> bool:
    """Whether a key needs no spelling: it is UTF-8, and not the spelling of another key."""
    try:
        return key_bytes(key.decode()) == key
    except UnicodeDecodeError:
        return False


def _spelled(key: bytes) -> str:
    """The text of a key with each stray byte spelled, and each byte of a U+FFFD too."""

    def spell(found: re.Match[str]) -> str:
        return "".join(f"{_ESCAPE}{byte:x}" for byte in found[0].encode(errors="surrogateescape"))

    return re.sub(_TO_SPELL, spell, key.decode(errors="surrogateescape"))


def span_of(key: bytes, range_end: bytes = b"") -> Span:
    """A key alone, or a range as etcd writes it."""
    if not range_end:
        return key, key + b"\0"  # This is the very next key.
    if range_end == b"\0":  # etcd's way to say "from the key on".
        return key, _ABOVE_ALL
    return key, range_end


def prefix_span(prefix: bytes) -> Span:
    """All keys with a prefix. The span ends where the last byte is one higher: b"jobs/" gives (b"jobs/", b"jobs0")."""
    stem = prefix.rstrip(b"\xff")  # No byte is higher than these.
    if not stem:
        return prefix, _ABOVE_ALL
    return prefix, stem[:-1] + bytes([stem[-1] + 1])


def is_one_key(span: Span) -> bool:
    """Whether a span can contain only its first key."""
    return span[1] == span[0] + b"\0"


def shared_prefix(span: Span) -> bytes:
    """A prefix that every key in a span has. For the span of a text prefix it is that prefix."""
    # The ends of a range may be of any length, but no key is longer than KEY_BYTES_MAX.
    if is_one_key(span):
        return span[0][:KEY_BYTES_MAX]
    shared = common_prefix([span[0][:KEY_BYTES_MAX], span[1]])
    # The ends of (b"jobs/", b"jobs0") share only b"jobs", but all keys between them have one more byte in common.
    longer = span[0][: len(shared) + 1]
    return longer if prefix_span(longer)[1] == span[1] else shared
