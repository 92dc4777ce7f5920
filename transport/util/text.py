"""Escaping untrusted text for one-line output, and reading text files in the common encodings.

It also reads TOML with advice on its errors, and formats sizes and durations for people.
"""

import re
import tomllib
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from json import detect_encoding
from shlex import quote
from typing import Any, BinaryIO, Final

from transport.frozen_texts import TOML_BAD_VALUE, TOML_POSITION

# --- text on a line ---------------------------------------------------------------------------------------------------

_BYTES_BEGIN: Final = 0xDC80
_BYTES_END: Final = 0xDCFF
_BYTE_OFFSET: Final = 0xDC00
"""Python reads a byte of the command line that is no UTF-8 as the character with this number added (PEP 383)."""

SHOWN_CHARS_MAX: Final = 40

_LINE_ENDS: Final = {ord(char): f"\\x{ord(char):02x}" for char in "\n\r\v\f\x1c\x1d\x1e\x85\u2028\u2029"}
"""Everything that Python's str.splitlines takes for the end of a line."""


def escaped(text: str) -> str:
    r"""The text with everything that is not printable written as \xNN."""
    return text if text.isprintable() else "".join(c if c.isprintable() else _escape(c) for c in text)


def on_one_line(text: str) -> str:
    r"""The text with everything that may end a line written as \xNN, and the rest as it is."""
    return text if text.isprintable() else text.translate(_LINE_ENDS)


def common_prefix[Text: (str, bytes)](texts: Sequence[Text]) -> Text:
    """The longest prefix of all these texts. There has to be at least one."""
    # The first and the last in sorted order differ no later than any other two.
    first, last = min(texts), max(texts)
    for position, character in enumerate(first):
        if character != last[position]:
            return first[:position]
    return first


def escaped_lines(text: str) -> str:
    """Escaped text of several lines. Later lines are indented, so that none can pass for a message of its own."""
    return "\n  ".join(map(escaped, text.split("\n")))


def with_texts(value: Any, change: Callable[[str], str]) -> Any:
    """A JSON-like value with each text in it changed, keys of mappings too."""
    if isinstance(value, str):
        return change(value)
    if isinstance(value, Mapping):
        return {with_texts(key, change): with_texts(item, change) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [with_texts(item, change) for item in value]
    return value


def shortened(text: str, limit: int = SHOWN_CHARS_MAX) -> str:
    """The text, escaped, in quotes, and cut when it is long: for an error about it."""
    if len(text) > limit:
        text = text[: limit - 3] + "..."
    return f"'{escaped(text)}'"


def text_of(error: BaseException) -> str:
    """An exception in one line: its type and its text."""
    return " ".join(f"{type(error).__name__}: {error}".split()).removesuffix(":")


def counted(number: int, noun: str) -> str:
    """The number with its noun, which takes an s in the plural."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def shell_quoted(text: str) -> str:
    r"""The text as one word for a shell that is bash or the like; control characters become \xNN in $'…'."""
    if text.isprintable():
        return quote(text)
    plain = text.replace("\\", "\\\\").replace("'", "\\'")
    escapes = "".join(char if char.isprintable() else _escape_bytes(char) for char in plain)
    return f"$'{escapes}'"


def _escape_bytes(char: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in char.encode())


def is_utf8(text: str) -> bool:
    """Whether the text can be encoded as UTF-8. A command-line argument with invalid bytes cannot."""
    if text.isascii():
        return True
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _escape(char: str) -> str:
    code = ord(char)
    if _BYTES_BEGIN <= code <= _BYTES_END:
        code -= _BYTE_OFFSET
    return f"\\x{code:02x}"


# --- text files -------------------------------------------------------------------------------------------------------

FILE_BYTES_MAX: Final = 1 << 20
KEY_PARTS_MAX: Final = 32
"""The limit on the parts of a dotted key in TOML, such as a.b.c. The memory and time of Python's reader grow with the
square of their number, so one line could take gigabytes.
"""

# _PART matches one quoted or bare part of a key. _TOKEN splits TOML just enough to find the dotted keys.
_PART: Final = r"""(?:"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+'|[\w-]++)"""
_TOKEN: Final = (
    # Comments and texts of several lines come first: they may have dots that belong to no key.
    r"#[^\n]*+"
    r'|"""(?:[^\\]|\\.)*?""""{0,2}'
    r"|'''.*?''''{0,2}"
    rf"|(?P<key>{_PART}(?:[ \t]*+\.[ \t]*+{_PART})++)"
    rf"|{_PART}"
)


def content_of(file: BinaryIO) -> bytes:
    """The content of a file. Raises ValueError if it is too large, without reading the rest."""
    data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"it is larger than {FILE_BYTES_MAX} bytes, the limit")
    return data


def encoding_of(data: bytes) -> str:
    """The common name of the encoding: UTF-8, UTF-16 or UTF-32."""
    # Drop the suffix of "utf-8-sig" or "utf-16-le".
    return detect_encoding(data).upper()[:6].removesuffix("-")


def decoded_text(data: bytes) -> str:
    """The text of a file in UTF-8, UTF-16 or UTF-32, with or without a byte-order mark.

    Editors of Windows save a mark, and PowerShell 5 writes UTF-16. Raises ValueError, which names the first line that
    does not decode, and says what to do.
    """
    try:
        # As for JSON (RFC 4627): by the mark, or else by the zeros beside the first characters, which are ASCII.
        text = data.decode(detect_encoding(data))
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not {encoding_of(data)} text: save it as UTF-8") from None
    # Windows and old Macs end lines otherwise. Neither TOML nor JSON has these characters anywhere else.
    return text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text


def toml_of(data: bytes) -> dict[str, Any]:
    """The tables in a file's content. Raises ValueError."""
    text = decoded_text(data)
    # Look for overlong dotted keys before tomllib meets them. Only such a key sets `lastgroup`.
    for token in re.finditer(_TOKEN, text, re.DOTALL):
        if token.lastgroup and len(re.findall(_PART, token[0])) > KEY_PARTS_MAX:
            line = text.count("\n", 0, token.start()) + 1
            raise ValueError(
                f"its tables are nested too deeply: line {line} has a key of more than {KEY_PARTS_MAX} parts"
            )
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("its lists or tables are nested too deeply") from None
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"{error}{_advice(text, str(error))}") from None


def _advice(text: str, error: str) -> str:
    """What to try for an error that TOML's reader has found, as far as its position tells; or ""."""
    if position := re.search(TOML_POSITION, error):
        line, column = map(int, position.groups())
        if odd := odd_character(text.split("\n")[line - 1][column - 1 :]):
            return f": {odd}"
    if error.startswith(TOML_BAD_VALUE):
        return ": text needs quotes, and true and false are written in lower case"
    return ""


def odd_character(text: str) -> str:
    """Advice about the first character if it only looks like a plain one, and otherwise "".

    Word processors and chats write such quotes and blanks.
    """
    char = text[:1]
    if char.isascii() or char.isalnum():
        return ""
    return f"type a plain character instead of this {unicodedata.name(char, 'one').lower()} (U+{ord(char):04X})"


def amount(size: float) -> str:
    """A byte count in human-readable form."""
    for unit in ("bytes", "KiB", "MiB"):
        if size < 1024:
            return f"{size:.0f} {unit}" if unit == "bytes" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} GiB"


def duration(seconds: float) -> str:
    """A length of time in its two largest units, such as "3 min 12 s"."""
    minutes, rest = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    parts = [(days, "d"), (hours, "h"), (minutes, "min"), (rest, "s")]
    shown = [f"{count} {unit}" for count, unit in parts if count]
    return " ".join(shown[:2]) or "0 s"
