"""The questions that the rules of a deploy (compatibility.py) ask of one stored value.

If the default of `users.role` has changed, the question is `lacks_field`: only a row without a role reads the default.
Each predicate takes the row's key and its JSON, and returns True if the change harms the row. The key is the stored
text after the table's prefix, or None if the value has no such key, as for a plain field.

Some predicates take further arguments first, which the rules bind with `partial`. Those of `RowPredicates`
decode a row with the new class and encode it again. They then compare the `stored` JSON with that `read` JSON, which
shows what the class has made of each value.

The class's shape leads the way through a row (quorate/replicated/encoding/shapes.py). The last of a field's inner
types, `of[-1]`, is that of its rows, and `of[0]` is that of a table's keys.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final, TypeAlias
from urllib.parse import unquote
from uuid import UUID

import msgspec

from quorate.replicated.encoding.json_trees import canonical
from quorate.replicated.encoding.missed_rows import missed_rows
from quorate.replicated.encoding.shapes import Shape, Type
from quorate.replicated.encoding.values import ValueCodec, to_json
from quorate.replicated.schema.field_pairs import ShapeField
from storage.kv.messages.index_entries import tree_of
from storage.kv.messages.row_keys import SEPARATOR

RowPredicate: TypeAlias = Callable[[str | None, bytes], bool]

_ABSENT: Final = object()
"""Stands for a field that a record lacks, or a value that cannot be compared."""
_SPELLED_IN_SEVERAL_WAYS: Final = (datetime, time, timedelta, UUID, Decimal)
_JSON_KINDS: Final = {"None": type(None), "bool": bool, "int": int, "float": float, "str": str}


def any_row(_key: str | None, _raw: bytes) -> bool:
    """The predicate for a change that harms every row."""
    return True


class ShapePredicates:
    """The predicates that need no code of the class, for one path in it, such as "users" or "users.address.zip"."""

    def __init__(self, shape: Shape, path: str) -> None:
        self._shape = shape
        self._field = shape.fields[path.partition(".")[0]]
        self._holders, self._name = shape.holders(path), path.rpartition(".")[2]
        """The records that have the path's last field, and that field's name. A path without a dot has no such
        records."""

    def has_field(self, _key: str | None, raw: bytes) -> bool:
        """Whether a record in the row has the field."""
        return any(value is not _ABSENT for value in self._values(_tree_of(raw)))

    def lacks_field(self, _key: str | None, raw: bytes) -> bool:
        """Whether a record in the row reads the field's default."""
        return any(value is _ABSENT for value in self._values(_tree_of(raw)))

    def has_content(self, _key: str | None, raw: bytes) -> bool:
        """Whether the row has anything at the path but None or an empty value."""
        return any(value not in (_ABSENT, None, "", [], {}) for value in self._values(_tree_of(raw)))

    def has_text(self, _key: str | None, raw: bytes) -> bool:
        """Whether the value at the path has a text that is not empty, at any depth. Bytes are stored as text too."""
        values = self._values(_tree_of(raw))
        return any(isinstance(leaf, str) and leaf for leaf in _leaves(values, has_keys=False))

    def has_member(self, moved: dict[str, tuple[str, str]], members: set[str], key: str | None, raw: bytes) -> bool:
        """Whether the row or its key has a value that would be read as another member.

        moved: the JSON of each such value, with the name that it had and the name that it has now. If a stored 2 was
            GUEST and would be ADMIN, this is {"2": ("GUEST", "ADMIN")}.
        members: the JSON of all old members, whether they have moved or not.
        """
        values = [value for value in self._values(_tree_of(raw)) if value is not _ABSENT]
        if key is not None and not self._holders:  # The path is the table itself, so the enum may be that of its keys.
            values += self._values_in_key(key)
        for leaf in _leaves(values, has_keys=True):
            text = to_json(leaf).decode()
            if text in moved:
                return True
            # A number that is no member is a combination of flags. With READ=1 and WRITE=2, a stored 3 still means both
            # after the two have traded their values. So it has moved only if its set of names differs.
            if type(leaf) is int and text not in members:
                names = [pair for bit, pair in moved.items() if bit.isdecimal() and int(bit) & leaf]
                if {old for old, _ in names} != {new for _, new in names}:
                    return True
        return False

    def _values_in_key(self, key: str) -> list[Any]:
        """Return the values that a stored key may stand for, if its type has members of an enum.

        A stored tuple has its parts escaped and joined by SEPARATOR. We do not have the key's class here, so each part
        counts both as a text and as a number.
        """
        # This searches the key's type at any depth, because a member may be a part of a tuple.
        if '"member"' not in to_json(self._field.of[0]).decode():
            return []
        parts = [unquote(part) for part in key.split(SEPARATOR)]
        return [*parts, *(int(part) for part in parts if part.isdecimal())]

    def _values(self, row: Any) -> list[Any]:
        """Return the values at the path: one for each record in the row, or _ABSENT if that record lacks the field.

        There are several if the records are in a list, for example. A path such as "users" gives the whole row.
        """
        if not self._holders:
            return [row]
        records = (found for name in self._holders for found in records_in(self._shape, self._field.of[-1], row, name))
        return [record.get(self._name, _ABSENT) for record in records]


class RowPredicates(ShapePredicates):
    """All predicates for one path, also those that decode a row.

    codec: decodes the rows of the path's table or other field. For a table, its `key_of` decodes a stored key.
    """

    def __init__(self, shape: Shape, path: str, codec: ValueCodec) -> None:
        super().__init__(shape, path)
        self._codec = codec
        types = [self._field, *(kind for record in shape.records.values() for kind in record.fields.values())]
        # Searching the text of the types finds a kind at any depth. It also finds "time" in "datetime", which only
        # gives `_differs` one more class to try.
        self._spellings = [cls for cls in _SPELLED_IN_SEVERAL_WAYS if cls.__name__.lower() in str(types).lower()]
        """The classes in the shape whose equal values may be different texts, such as "1.5" and "1.50"."""

    def _values_in_key(self, key: str) -> list[Any]:
        """Return the key as the class reads it, or nothing if the class cannot read it."""
        with suppress(TypeError):
            return [tree_of(to_json(self._codec.key_of(key)))] if self._codec.key_of else []
        return []

    def misfits_type(self, key: str | None, raw: bytes) -> bool:
        """Whether the key or the value at the path fails under its new type, or is read as something else.

        We can decode only a whole row, which may fail because of another field. The advice for this path would then not
        help. So we first let a value pass if the shape alone shows that it fits.
        """
        if key is not None and self._codec.key_of and not self._holders:
            try:
                self._codec.key_of(key)
            except Exception:  # An enum's own code may raise anything.
                return True
        stored = _tree_of(raw)
        if self._surely_fits(stored):
            return False
        rewritten = _rewritten(self._codec, raw)
        if rewritten is None:
            return True
        if rewritten == raw:
            return False
        read = tree_of(rewritten)
        pairs = zip(self._values(stored), self._values(read), strict=False)
        return any(self._differs(old, new) or self._has_lost_keys(old, new) for old, new in pairs)

    def fails(self, other_causes: list[RowPredicate], key: str | None, raw: bytes) -> bool:
        """Whether the class cannot read the row, and none of the other predicates explains that."""
        return _rewritten(self._codec, raw) is None and not any(test(key, raw) for test in other_causes)

    def is_converted(self, defaults: list[tuple[ShapeField, Any]], _key: str | None, raw: bytes) -> bool:
        """Whether the class reads some value of the row as another one, as a validator that lowers the case does.

        defaults: the defaults that have not changed. If the row lacks such a field, it must read that default.
        """
        read = _rewritten(self._codec, raw)
        if read is None or read == raw:
            return False
        if not self._has_changed_value(defaults, tree_of(raw), tree_of(read)):
            return False
        # A field that is encrypted anew each time looks changed too. So we read once more, and leave out the values in
        # which the two readings differ.
        again = tree_of(self._codec.rewritten(raw))
        return self._has_changed_value(defaults, tree_of(raw), _stable_part(tree_of(read), again))

    def converted_fields(self, defaults: list[tuple[ShapeField, Any]], raw: bytes) -> list[str]:
        """The innermost fields that the class reads with other values. The arguments are as for `is_converted`."""
        kind, given = self._field.of[-1], {side.name: default for side, default in defaults}
        stored = tree_of(raw)
        read = _stable_part(tree_of(self._codec.rewritten(raw)), tree_of(self._codec.rewritten(raw)))
        found = set[str]()
        for name in self._shape.records_in([kind]):
            for before, after in zip(
                *(records_in(self._shape, kind, row, name) for row in (stored, read)), strict=False
            ):
                for key in self._shape.records[name].fields.keys() & after:
                    if self._differs(before.get(key, given.get(f"{name}.{key}", _ABSENT)), after[key]):
                        found.add(f"{name}.{key}")
        return [path.replace("+", "") for path in found if not any(other.startswith(f"{path}.") for other in found)]

    def reading(self, raw: bytes) -> tuple[str, str] | None:
        """Short digests of the value at the path as it is stored and as it is read, or None if either is missing."""
        read = _rewritten(self._codec, raw)
        if read is None or not self.has_field(None, raw):
            return None
        stable = _stable_part(tree_of(read), tree_of(self._codec.rewritten(raw)))
        return _digest(self._values(tree_of(raw))), _digest(self._values(stable))

    def is_missed(self, _key: str | None, raw: bytes) -> bool:
        """Whether an index has the row under another value than the class reads."""
        # This is None if no index of the table can miss a row. Nor does an index miss a row that is read as it is
        # stored, and an unreadable row is left to the other predicates.
        missed = missed_rows(self._codec)
        if missed is None or _rewritten(self._codec, raw) in (None, raw):
            return False
        return missed.report(raw, self._codec.decode(raw, ""))  # This also logs a warning for each such index.

    def _has_changed_value(self, defaults: list[tuple[ShapeField, Any]], stored: Any, read: Any) -> bool:
        """Whether a field that the row lacks is read as another value than its default, or a stored value differs."""
        for side, default in defaults:
            stored_records = records_in(self._shape, self._field.of[-1], stored, side.record)
            read_records = records_in(self._shape, self._field.of[-1], read, side.record)
            for before, after in zip(stored_records, read_records, strict=False):
                if side.key not in before and self._differs(default, after.get(side.key, _ABSENT)):
                    return True
        return self._differs(stored, read)

    def _surely_fits(self, row: Any) -> bool:
        """Whether the shape alone shows that each value at the path is valid for its new type."""
        # These are the field's types in the records that have it, or the row's type if the path has no dot.
        kinds = [self._shape.records[name].fields.get(self._name) for name in self._holders] or [self._field.of[-1]]
        return all(kind and _is_plainly_of(kind, value) for kind in kinds for value in self._values(row))

    def _has_lost_keys(self, stored: Any, read: Any) -> bool:
        """Whether a stored dict is read as a record that has none of its keys, and so consists only of defaults.

        `_differs` overlooks that, because it compares only the keys that both sides have.
        """
        if isinstance(stored, list) and isinstance(read, list):
            return any(map(self._has_lost_keys, stored, read))
        return isinstance(stored, dict) and isinstance(read, dict) and bool(stored) and stored.keys().isdisjoint(read)

    def _differs(self, stored: Any, read: Any) -> bool:
        """Whether a value has changed. A field that only one side has does not count, nor does a value's spelling."""
        if stored is _ABSENT or read is _ABSENT or stored == read:
            return False
        if isinstance(stored, dict) and isinstance(read, dict):
            return any(self._differs(stored[name], read[name]) for name in stored.keys() & read)
        if isinstance(stored, list) and isinstance(read, list):
            # Another length is a change, unless the list may be a record that is stored as an array (`positions`),
            # which can gain or lose fields.
            has_arrays = any(record.positions for record in self._shape.records.values())
            if len(stored) != len(read) and not has_arrays:
                return True
            # The list may be a set, so the same items in another order are no change. `canonical` ignores the order.
            with suppress(TypeError):  # It raises for the _ABSENT that stands for a value which varies.
                if canonical(stored) == canonical(read):
                    return False
            return any(map(self._differs, stored, read))
        if isinstance(stored, dict | list) or isinstance(read, dict | list):
            # The form has changed, as from "a,b" to ["a", "b"]. Only a validator that was written for the old form does
            # that, so the change is intended. It counts only if a collection has become None, or the reverse.
            return None in (stored, read)
        # Two texts may spell the same time or number, so we compare them as the first class that parses both.
        for cls in self._spellings:
            with suppress(msgspec.ValidationError):
                return bool(_parsed(stored, cls) != _parsed(read, cls))
        return True


def _tree_of(raw: bytes) -> Any:
    """Decode a row, or return _ABSENT if it is no JSON, as can happen with a failed job or a row from `kv put`.

    For such bytes, `tree_of` returns a marker of its own, which we recognise by its type.
    """
    tree = tree_of(raw)
    return tree if isinstance(tree, dict | list | str | int | float | None) else _ABSENT


@lru_cache(maxsize=1)
def _rewritten(codec: ValueCodec, raw: bytes) -> bytes | None:
    """Return a row as the class would store it again, or None if the class cannot read it.

    All predicates get one row before they get the next, so a cache of one entry has each row decoded only once.
    """
    try:
        return codec.rewritten(raw)
    except Exception:  # A record's own code may raise anything.
        return None


def records_in(shape: Shape, kind: Type, tree: Any, name: str) -> Iterator[Any]:
    """Yield each record that the shape calls `name` within `tree`, which is a decoded value of the type `kind`.

    Each record comes as a dict. If it is stored as an array, its keys are "0", "1" and so on, as in the shape.
    """
    if not isinstance(tree, dict | list):
        return
    parts: dict[str, Any] = tree if isinstance(tree, dict) else {str(index): item for index, item in enumerate(tree)}
    for option in kind.options():
        # A collection has one type for all its items, except for a tuple. A scalar has no inner types, and is skipped.
        if option.kind != "record":
            for index, item in enumerate(parts.values() if option.of else ()):
                inner = option.of[-1]
                if option.kind == "tuple" and index < len(option.of):
                    inner = option.of[index]
                yield from records_in(shape, inner, item, name)
            continue
        record = shape.records[option.name]
        # In a union, the JSON is this record only if it has the record's tags, which are its fields with one possible
        # value, and the record's form as an object or an array.
        if kind.kind == "union":
            tags = record.tags().items()
            has_its_tags = all(to_json(parts[key]).decode() == tag for key, tag in tags if key in parts)
            if not has_its_tags or isinstance(tree, dict) != (record.positions is None):
                continue
        if option.name == name:
            yield parts
        for key, item in parts.items():
            if isinstance(item, dict | list) and key in record.fields:
                yield from records_in(shape, record.fields[key], item, name)


def _parsed(leaf: Any, cls: type) -> Any:
    """Parse a value as a class. Pydantic writes a long timedelta in years of 365 days, which msgspec does not read."""
    in_years = re.fullmatch(r"(-?)P(\d+)Y(.*)", str(leaf)) if cls is timedelta else None
    if in_years is None:
        return msgspec.convert(leaf, cls)
    sign, years, rest = in_years.groups()
    span = timedelta(days=365 * int(years)) + msgspec.convert(f"P{rest or '0D'}", timedelta)
    return -span if sign else span


def _is_plainly_of(kind: Type, value: Any) -> bool:
    """Whether a value is a member or a scalar of a type without constraints. False leaves the question open."""
    for option in kind.options():
        if option.kind == "member" and value is not _ABSENT and to_json(value).decode() == option.name:
            return True
        if _JSON_KINDS.get(option.kind) is type(value) and not option.limits:
            return True
    return False


def _stable_part(read: Any, again: Any) -> Any:
    """Return `read` with _ABSENT wherever a second reading, `again`, has another value."""
    if isinstance(read, dict) and isinstance(again, dict):
        return {name: _stable_part(item, again.get(name)) for name, item in read.items()}
    if isinstance(read, list) and isinstance(again, list):
        return [*map(_stable_part, read, again)]
    return read if read == again else _ABSENT


def _digest(tree: Any) -> str:
    """A digest of a tree's values in any order, because the order of a set differs between processes."""
    values = sorted(to_json(leaf) for leaf in _leaves(tree, has_keys=False) if leaf is not _ABSENT)
    return sha256(b",".join(values)).hexdigest()[:6]


def _leaves(tree: Any, *, has_keys: bool) -> Iterator[Any]:
    """Yield the values in a tree that hold no others, and with `has_keys` the keys of its dicts too.

    A key in JSON is always a text, so one of digits is also yielded as a number.
    """
    if isinstance(tree, dict):
        keys = [*tree, *(int(key) for key in tree if key.isdecimal())] if has_keys else []
        tree = [*keys, *tree.values()]
    if isinstance(tree, list):
        for item in tree:
            yield from _leaves(item, has_keys=has_keys)
    else:
        yield tree
