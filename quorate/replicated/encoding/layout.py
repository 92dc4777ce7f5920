"""Turns the names of classes and instances, and the keys of tables, into the keys of the store.

The row `self.users[7]` of the instance "acme" is at `replicated/site/acme/users/00000000000000000007`.
storage/kv/messages/layout.py defines everything up to the table's name, and `KeyCodec` writes the rest. It does that so
that the store, which sorts bytes, sorts the keys as Python does (storage/kv/messages/row_keys.py).

Every read and write of a row passes through `KeyCodec`. So it has shortcuts for the usual keys, which are ASCII texts
and positive numbers. A shortcut must give exactly the result of the general code below it.

In the store's key, an int has DIGITS digits. The parts of a tuple are escaped and joined by SEPARATOR, so that the key
("a b", "c") becomes "a%20b#c". A `kind` is the class of a key, or of one part of a tuple.

At the end, `field_of` and `rows_named` go the other way, and name a stored key's field for messages.
"""

import json
import re
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime
from enum import Enum
from operator import call
from typing import Any, NewType, get_args, get_origin
from urllib.parse import unquote
from uuid import UUID

from msgspec import ValidationError, convert

from quorate.replicated.encoding.values import real_class
from storage.kv.messages.layout import instance_folder, key_path_of, stored_name
from storage.kv.messages.row_keys import (
    DIGITS,
    INT_END,
    SEPARATOR,
    int_text,
    parse_int,
    parse_str,
    str_text,
    tuple_text,
)


class ImpossibleKeyError(ValueError):
    """A key or an indexed value has the right type, but no stored form. An example is an int key of 23 digits.

    No row can have such a key, so a table that looks it up catches this error, and reports the row as absent.
    """


def instance_prefix(name: str, instance: str) -> str:
    """The prefix of all keys of an instance.  No instance's prefix starts with that of another."""
    return instance_folder(path_segment(name, "a class"), path_segment(instance, "an instance"))


def instance_of(prefix: str) -> str:
    """The name of the instance that a key or a prefix belongs to."""
    return unquote(prefix.split("/", 3)[2])


def path_segment(name: object, of: str) -> str:
    """A name as one segment of a key, with escapes. of: what it names, such as "a class", for errors."""
    if not isinstance(name, str):
        raise TypeError(f"the name of {of} must be a str, not {type(name).__name__}")
    if not name:
        raise ValueError(f"the name of {of} must not be empty")
    return stored_name(name)


def _datetime_text(key: datetime) -> str:
    if key.utcoffset() is None:
        raise ValueError("a datetime key needs a time zone. Try datetime.now(UTC)")
    # With one zone and a fixed number of digits, the texts sort as the times do.
    return key.astimezone(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


_FORMATS: dict[type, tuple[Callable[[Any], str], Callable[[str], Any]]] = {
    str: (str_text, parse_str),
    int: (int_text, parse_int),
    UUID: (str, UUID),
    real_class(date): (date.isoformat, date.fromisoformat),
    real_class(datetime): (_datetime_text, datetime.fromisoformat),
}
"""For each class of keys, the function that writes a key as text, and the one that reads it back."""

_PLAIN: dict[type, tuple[str, Callable[[str], Any]]] = {
    str: ("[&-\ufffc]*", str),
    int: (f"[0-9]{{{DIGITS}}}", int),
    UUID: ("[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}", lambda text: convert(text, UUID)),
    date: ("[0-9]{4}-[0-9]{2}-[0-9]{2}", date.fromisoformat),
    datetime: (r"[0-9]{4}-[0-9]{2}-[0-9]{2}T(?!24)[0-9]{2}:[0-9]{2}:[0-9]{2}\.[0-9]{6}Z", datetime.fromisoformat),
}
"""For each class, a pattern for texts that are surely valid keys and have no escapes, and the function that reads such
a text. `decode` need not encode such a plain key again to check its spelling.

The pattern for str leaves out the characters up to "%", which a tuple escapes, and U+FFFD, which every text escapes.
The one for datetime leaves out the hour 24, which would be a second spelling of the next midnight."""
_NEVER_PLAIN = "(?!)", str
"""The entry for an enum. Its pattern matches nothing."""


def enum_base(kind: Any) -> type | None:
    """`str` or `int` for an enum whose values all have that type."""
    if not (isinstance(kind, type) and issubclass(kind, Enum)):
        return None
    bases = {type(member.value) for member in kind.__members__.values()}
    return bases.pop() if bases in ({str}, {int}) else None


def _enum_format(kind: Any, base: type) -> tuple[Callable[[Any], str], Callable[[str], Any]]:
    write, read = _FORMATS[base]
    return lambda member: write(member.value), lambda text: kind(read(text))


def from_json(value: Any, kind: Any) -> Any:
    """Restore a key or an indexed value that has been through JSON, such as a UUID that has become a text.

    kind: its class, or a list of classes for the parts of a tuple. A value that does not fit is returned as it is, so
    that its encoder can take or refuse it.
    """
    if isinstance(kind, list):
        fits = isinstance(value, list | tuple) and len(value) == len(kind)
        return tuple(map(from_json, value, kind)) if fits else value
    # Any other type has not been through JSON, or needs no conversion. An int that is sought among floats stays an int,
    # because `float` might round it.
    if type(value) not in (str, int, float) or kind is float:
        return value
    try:
        return convert(value, kind)
    except ValidationError:
        return value


def _typed(kind: Any, text: str) -> Any:
    """The key, or the part of a tuple, that a person means by a text."""
    if base := enum_base(kind):
        return kind(base(text))
    return kind.fromisoformat(text) if issubclass(kind, date) else kind(text)


class KeyCodec:
    """Turns the keys of one table into text and back.  `label` names the table in errors."""

    def __init__(self, annotation: Any, label: str) -> None:
        self._label = label
        self._is_str = annotation is str
        self._is_int = annotation is int
        self._is_tuple = get_origin(annotation) is tuple
        parts = get_args(annotation) if self._is_tuple else (annotation,)
        # A NewType counts as its base. `real_class` undoes freezegun's replacement of `date` and `datetime`.
        self._types: list[Any] = [
            real_class(part.__supertype__ if isinstance(part, NewType) else part) for part in parts
        ]
        """The class of each part of a tuple, or else the one class of the whole key."""
        self.are_ints = not self._is_tuple and self._types == [int]
        """Whether the keys are ints. Unlike `_is_int`, which turns on the shortcuts, this includes a NewType of int."""
        self._formats = _FORMATS | {kind: _enum_format(kind, base) for kind in self._types if (base := enum_base(kind))}
        if not parts or any(kind not in self._formats for kind in self._types):
            raise TypeError(
                f"{label}: a key must be a str, int, UUID, date, datetime, an enum of str or of int, or a tuple of "
                f"these types, not {annotation}"
            )
        plain = [_PLAIN.get(kind, _NEVER_PLAIN) for kind in self._types]
        self._is_plain = re.compile(SEPARATOR.join(pattern for pattern, _ in plain)).fullmatch
        self._readers = [reader for _, reader in plain]
        """For each part of a plain text, the function that reads it."""

    def encode(self, key: Any) -> str:
        """The text of a whole key."""
        if self._is_str and type(key) is str and key.isascii():
            return key
        if self._is_int and type(key) is int and 0 <= key < INT_END:
            return str(key).zfill(DIGITS)
        if not self._is_tuple:
            return self._part(self._types[0], key)
        if not isinstance(key, tuple) or len(key) != len(self._types):
            raise TypeError(f"{self._label}: a key must be a tuple of length {len(self._types)}, not {key!r:.80}")
        return tuple_text(map(self._part, self._types, key))

    def encode_prefix(self, prefix: Any) -> str:
        """The text that all keys with this prefix start with. For ("a",) that is "a#", so ("ab", 1) does not match."""
        if self._is_tuple and isinstance(prefix, tuple) and len(prefix) < len(self._types):
            return tuple_text(map(self._part, self._types, prefix)) + SEPARATOR if prefix else ""
        if not self._is_tuple and self._types[0] is str:
            return self.encode(prefix)
        raise TypeError(
            f"{self._label}: a prefix must be the start of a str key, or the first parts of a tuple key without the "
            "last part"
        )

    def encode_bound(self, bound: Any) -> str:
        """The text of a range's start or stop. The first parts of a tuple sort before all keys that have them."""
        if self._is_tuple and isinstance(bound, tuple) and len(bound) < len(self._types):
            return self.encode_prefix(bound)
        return self.encode(bound)

    def encode_cursor(self, key: Any) -> str:
        """The text of the key that `after=` names for paging. That key may have been to a browser and back as JSON."""
        try:
            return self.encode(from_json(key, self._types if self._is_tuple else self._types[0]))
        except TypeError as error:
            raise TypeError(f"{error}. Pass the key of the previous page's last row as after=") from None

    def encode_typed(self, text: str) -> str:
        """The text of a key that a person has typed, such as 7.  Raises TypeError or ValueError for no such key.

        A tuple is a JSON array, or has # between its parts.
        """
        parts = [text]
        if self._is_tuple:
            is_array = text.startswith("[") and text.endswith("]")
            parts = [*map(str, json.loads(text))] if is_array else [*map(unquote, text.split(SEPARATOR))]
        key = tuple(_typed(kind, part) for kind, part in zip(self._types, parts, strict=True))
        return self.encode(key if self._is_tuple else key[0])

    def decode(self, row: str, start: int = 0) -> Any:
        """The key whose text is `row[start:]`.  Raises TypeError if no key has exactly this text."""
        text = row[start:]
        # U+FFFD is the only character that a stored text key escapes, so any other text is the key itself.
        if self._is_str and "\ufffd" not in text:
            return text
        if self._is_int and len(text) == DIGITS and text.isascii() and text.isdigit():
            return int(text)
        try:
            if self._is_plain(text):
                if self._is_tuple:
                    return tuple(map(call, self._readers, text.split(SEPARATOR)))
                return self._readers[0](text)
            key = self._parsed(text)
            # Parsing alone is too lenient. It reads "7" as an int, but a lookup of 7 asks for twenty digits, and would
            # not find that row.
            if self.encode(key) == text:
                return key
        except ValueError, OverflowError:
            pass
        raise TypeError(
            f"{self._label}: the stored key {row!r} has a different type or spelling than this table's keys. Remove "
            f"the row with the table's delete_stored({text!r}), or use a new table"
        )

    def decode_all(self, rows: Sequence[str], start: int) -> list[Any]:
        """`decode` of several rows."""
        if self._is_int or self._is_str:
            # These are the shortcuts of `decode`, but one check of all texts together is quicker than a check of each.
            # Unlike a str, bytes count only ASCII digits as digits.
            texts = [row[start:] for row in rows]
            whole = "".join(texts)
            if self._is_str and "\ufffd" not in whole:
                return texts
            if self._is_int and {*map(len, texts)} == {DIGITS} and whole.encode().isdigit():
                return [*map(int, texts)]
        return [self.decode(row, start) for row in rows]

    def _parsed(self, text: str) -> Any:
        if not self._is_tuple:
            return self._formats[self._types[0]][1](text)
        parts = zip(self._types, text.split(SEPARATOR), strict=True)
        return tuple(self._formats[kind][1](unquote(part)) for kind, part in parts)

    def _part(self, kind: type, key: Any) -> str:
        """The text of a key that is no tuple, or of one part of a tuple."""
        # An instance of a subclass will do, except that to Python a bool is an int, and a datetime is a date.
        if type(key) is not kind and (
            not isinstance(key, kind)
            or isinstance(key, bool)
            or isinstance(key, datetime) != issubclass(kind, datetime)
        ):
            raise TypeError(f"{self._label}: expected a key of type {kind.__name__}, got {key!r:.80}")
        try:
            return self._formats[kind][0](key)
        except (ValueError, OverflowError) as error:
            # A time without a zone is a mistake in the program. As an ImpossibleKeyError, a lookup would hide it.
            if isinstance(key, datetime) and key.utcoffset() is None:
                raise ValueError(f"{self._label}: {error}") from None
            raise ImpossibleKeyError(f"{self._label}: {error}") from None


def field_of(key: str) -> str:
    """The class's name and the field of a row, as in `desk.seats`; "" for any other key."""
    path = key_path_of(key)
    # `state` is set for a queue's item that is not ready, and the names of Quorate's own keys begin with "~".
    return f"{unquote(path.name)}.{path.field}" if path and not path.state and path.field.isidentifier() else ""


def rows_named(key: str) -> str:
    """How a message names a row that the caller has not named. Its key may be a secret, such as a session's token."""
    return field_of(key) or "its rows"
