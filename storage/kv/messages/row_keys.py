"""How the key of a table's row is spelled, so that the store sorts rows as Python sorts their keys.

Clients write these texts, and the status page reads them.  This is a stored format: it must never change.

For example, the int 42 becomes "00000000000000000042". A negative int is "-" and its distance from -10**20, so -2 sorts
before -1. The tuple ("a b", "c") becomes "a%20b#c".
"""

import re
from collections.abc import Iterable
from typing import Final

DIGITS: Final = 20
INT_END: Final[int] = 10**DIGITS
SEPARATOR: Final = "#"
_ESCAPED: Final = re.compile("[\0-%]")
"""The characters that are escaped in a tuple's parts, which are all up to "%".

Every character that remains sorts after the separator, so ("a", "z") sorts before ("ab", "a"), as it does in Python.
"""


def str_text(key: str) -> str:
    """The text of a str.  Raises ValueError for a lone surrogate."""
    if not key.isascii():
        key.encode()
    # In the text of a key, U+FFFD followed by "x80" stands for the single byte 0x80 (keys.py), which would sort
    # elsewhere. The "!" keeps a real U+FFFD from being read like that.
    return key.replace("\ufffd", "\ufffd!")


def parse_str(text: str) -> str:
    """The inverse of `str_text`."""
    return text.replace("\ufffd!", "\ufffd")


def int_text(key: int) -> str:
    """The text of an int.  Raises ValueError if it has too many digits."""
    if abs(key) >= INT_END:
        raise ValueError(f"an int key has at most {DIGITS} digits")
    return f"{key:0{DIGITS}d}" if key >= 0 else f"-{INT_END + key:0{DIGITS}d}"


def parse_int(text: str) -> int:
    """The inverse of `int_text`."""
    return int(text[1:]) - INT_END if text.startswith("-") else int(text)


def tuple_text(texts: Iterable[str]) -> str:
    """The text of a tuple, from those of its parts.  `urllib.parse.unquote` undoes the escapes of a part."""
    return SEPARATOR.join(_ESCAPED.sub(lambda found: f"%{ord(found[0]):02X}", text) for text in texts)
