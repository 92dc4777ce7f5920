"""The values that are tried for each type, as JSON.  The class decides which of them become samples (writer.py).

For a record with `age: int`, `Candidates.of` returns the usual row `{"age": 7}`, and a list of edits, each of which
changes one value in that row: the age becomes 0, -1 or 2**53, or is left out if it has a default. A candidate need not
be valid, because writer.py keeps only those that the class takes.

The types are those of a shape (quorate/replicated/encoding/shapes.py). `Type.kind` is a name such as "int", "list" or
"record", and `Type.of` has the inner types. An enum is a "union" of "member" types, each of which has its JSON as its
`name`. A record with `positions` is stored as an array, and its fields are called "0", "1" and so on.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import reduce
from operator import or_
from string import printable
from typing import Any, Final, Literal, NamedTuple

from quorate.replicated.encoding.shapes import Shape, Type
from quorate.replicated.schema.samples.trees import ABSENT, TreePath, children

FILLER: Final = "9"
"""The character of which long texts are made. It is a digit, so a validator that changes the case leaves it alone."""
_LONG: Final = 20_000
"""The length of the longest text that we try, so that a validator which limits or cuts texts shows itself."""
_UUID: Final = "0a1b2c3d-0000-{}000-8000-00000000000f"
_VALUES: Final[dict[str, list[Any]]] = {
    "None": [None],
    "bool": [True, False],
    "int": [7, 0, 1, -1, 2001, -(2**53), 2**53],
    "float": [1.5, 0.0, 0.123456789, -1.5, 1e15],
    "Decimal": ["19.90", "0", "0.123456789", "-1.5", "1000000000000000"],
    "str": ["Ann", "ann", "", "Zoë  O'Neil-Voß_<@1>\n", " a@b.org ", "Ann@Example.org", "http://Example.org/a/"],
    "bytes": ["QW5u", "", "+/8A", "00ff"],
    "UUID": [_UUID.format(4), "00000000-0000-0000-0000-000000000000"],
    "date": ["2001-02-03", "1899-12-31", "2999-12-31"],
    "time": ["04:05:06", "23:59:59.999999", "00:00:00+02:00"],
    "datetime": ["2001-02-03T04:05:06Z", "1969-12-31T23:59:59", "2999-12-31T23:59:59.999999+02:00"],
    "timedelta": ["PT90S", "P0D", "P400D", "-PT0.5S"],
    "any": ["Ann", 7, None, {"Ann": [1.5, True]}],
}
"""For each kind, its usual value, and then its edge cases."""
_SPARES: Final[dict[str, list[Any]]] = {
    "int": [2, 30, 100, 2001],
    "float": [0.5, 100.0],
    "Decimal": ["0.5", "1", "100"],
    "str": [
        "ann@example.org",
        "https://example.org/",
        "AnnSmith1234",
        "annsmith",
        "US",
        "EUR",
        "12345",
        "+12025550123",
    ],
    "UUID": [_UUID.format(version) for version in "13567"],
    "datetime": ["2002-03-04T00:00:00Z", "2002-03-04T00:00:00"],
}
"""Values that common validators take, for a class that refuses the usual one."""
_OF_OTHER_TYPES: Final = [
    *("Ann@Example.org", "ann@example.org", "https://Example.org/A", "192.0.2.1", "2001:db8::1", "UTC", 7),
    *_VALUES["date"],
    *_VALUES["datetime"],
]
"""The values to try for a type that we know only by its name, such as `EmailStr` or `HttpUrl`."""
_REPEAT: Final = r"(?:\{(\d*),?\d*\}|[*+?])?\??"
"""These three patterns take a user's regular expression apart for `_match_of`. This one finds a quantifier such as `+`
or `{3,5}`, if there is one, and captures the 3. `_GROUP` captures the content of an innermost group, and `_ATOM` one
character or class such as `[a-z]`. Both end with this pattern, so their second capture is that least count."""
_GROUP: Final = re.compile(r"(?<!\\)\((?:\?:|\?P?<\w+>)?((?:\\.|[^()\\])*)\)" + _REPEAT)
_ATOM: Final = re.compile(r"(\[(?:\\.|[^]\\])+\]|\\.|.)" + _REPEAT)


class Edit(NamedTuple):
    """Another value for one path in a row."""

    path: TreePath
    value: Any
    role: Literal["edge", "option", "spare"] = "edge"
    """An edge is an edge case. An option is another member of a union, and must get a sample of its own. A spare is
    used only where the class refuses the usual value."""
    inner: Sequence[Edit] = ()
    """For an option, the edits of its own value, such as the edge cases of the str in `int | str`."""

    @property
    def is_empty(self) -> bool:
        """Whether the edit removes or empties its value, so that the row shows nothing about real values there."""
        return self.value in (ABSENT, None, "", [], {})


class Candidates:
    """Makes the candidates for one field of a class."""

    def __init__(self, shape: Shape) -> None:
        self._records = shape.records
        self._seen: set[str] = set()
        """The records that have got their edits. A record gets them only where it first occurs."""

    def of(self, kind: Type, path: TreePath = ()) -> tuple[Any, list[Edit]]:
        """A usual value of a type, and the edits that lead to the others."""
        if kind.kind == "union":
            return self._union(kind, path)
        if kind.kind == "record":
            return self._record(kind, path)
        if kind.kind == "tuple":
            parts = [self.of(part, (*path, str(index))) for index, part in enumerate(kind.of)]
            return [value for value, _ in parts], [edit for _, edits in parts for edit in edits]
        if kind.kind == "dict":
            return self._dict(kind, path)
        if kind.of:
            return self._list_or_set(kind, path)
        values = _scalars(kind)
        edits = [Edit(path, value) for value in values]
        edits += [Edit(path, spare, "spare") for spare in _SPARES.get(kind.kind, ())]
        return values[0], edits

    def _dict(self, kind: Type, path: TreePath) -> tuple[Any, list[Edit]]:
        """A dict with one item. The edits change its value, empty the dict, or change its key.

        The long text is not tried as a key. The file shortens it only where it stands alone, and a key is saved as a
        part of a path.
        """
        key, key_edits = self.of(kind.of[0])
        item, edits = self.of(kind.of[1], (*path, str(key)))
        other_keys = [str(edit.value) for edit in key_edits if edit.role != "spare" and edit.value != FILLER * _LONG]
        return {str(key): item}, [*edits, Edit(path, {}), *(Edit(path, {other: item}) for other in other_keys)]

    def _list_or_set(self, kind: Type, path: TreePath) -> tuple[Any, list[Edit]]:
        first = (*path, "0")
        item, edits = self.of(kind.of[0], first)
        # A list such as [7, 0, 7] shows whether the class sorts it or drops repeats. A set gets no such edit, because
        # each process would store several items in another order.
        if kind.kind == "list":
            other = next((edit.value for edit in edits if edit.path == first and edit.value != item), item)
            edits.append(Edit(path, [item, other, item]))
        length = max(1, int(kind.limits.get("min_length", 1)))
        return [item] * length, [*edits, Edit(path, [])]

    def _union(self, kind: Type, path: TreePath) -> tuple[Any, list[Edit]]:
        """The first option gives the usual value, and each other option is an edit.

        We sort None to the end, because a usual row with None would show nothing about the real values.
        """
        options = [self.of(option, path) for option in sorted(kind.of, key=lambda option: option.kind == "None")]
        first, edits = options[0]
        # Each member of an enum needs a sample. The first one is only in the usual row, where writer.py may replace it
        # to satisfy a validator, so we list it as an option too.
        if kind.of[-1].kind == "member" and not children(first):
            edits.append(Edit(path, first, "option"))
        edits += [Edit(path, value, "option", inner) for value, inner in options[1:]]
        # A shape does not say whether an enum of numbers is a `Flag`, so we also try no bits and all bits together.
        bits = [int(option.name) for option in kind.of if option.kind == "member" and option.name.isdigit()]
        if bits:
            edits += [Edit(path, 0), Edit(path, reduce(or_, bits))]
        return first, edits

    def _record(self, kind: Type, path: TreePath) -> tuple[Any, list[Edit]]:
        """A record with the usual value of each field. The edits change one field, or leave out one with a default."""
        if kind.name in self._seen:
            return self._repeated(kind, path)
        self._seen.add(kind.name)
        record = self._records[kind.name]
        values, edits = {}, []
        for name, field in record.fields.items():
            values[name], field_edits = self.of(field, (*path, name))
            edits += field_edits
            if name not in record.required:
                edits.append(Edit((*path, name), ABSENT))
        if record.positions is None:
            return values, edits
        return [values[name] for name in sorted(values, key=int)], edits

    def _repeated(self, kind: Type, path: TreePath, outer: tuple[str, ...] = ()) -> tuple[Any, list[Edit]]:
        """Return a small value for a record that has had its edits at an earlier path, and the spares for that value.

        The record may hold itself, as a tree's node does, so we end the recursion as soon as we can: collections of
        records stay empty, and a union gives a scalar or None if it has one. outer: the records that we are inside.
        """
        # This calls itself for each field, so `kind` can be any type. A type without records gets its usual value. Its
        # edits are only spares, because the record has its edge cases elsewhere.
        if not any(kind.record_names()):
            value, edits = self.of(kind, path)
            return value, [Edit(edit.path, edit.value, "spare") for edit in edits]
        if kind.kind == "union":
            # The best option is no record at all, and the worst is a record that we are already inside.
            smallest = min(kind.of, key=lambda option: (option.name in outer, option.kind == "record"))
            return self._repeated(smallest, path, outer)
        if kind.kind == "dict":
            return {}, []
        if kind.kind not in ("record", "tuple") or kind.name in outer:
            return [], []  # A list or a set stays empty. A record that must hold itself has no valid value anyway.
        record = self._records.get(kind.name)  # A tuple has none, and its parts are taken like the fields of an array.
        if record:
            fields, outer = record.fields, (*outer, kind.name)
        else:
            fields = children([*kind.of])
        parts = {name: self._repeated(field, (*path, name), outer) for name, field in fields.items()}
        edits = [edit for _, inner in parts.values() for edit in inner]
        if record and record.positions is None:
            return {name: value for name, (value, _) in parts.items()}, edits
        return [parts[name][0] for name in sorted(parts, key=int)], edits


def _scalars(kind: Type) -> list[Any]:
    """The values for a type without parts. Those that suit its constraints come first."""
    if kind.kind == "member":
        return [json.loads(kind.name)]
    values = [*_VALUES.get(kind.kind, _OF_OTHER_TYPES)]
    shortest, longest = int(kind.limits.get("min_length", 0)), min(int(kind.limits.get("max_length", _LONG)), _LONG)
    if kind.kind == "str":
        if "pattern" in kind.limits:
            match = _match_of(kind.limits["pattern"])
            values = [match, match.upper(), *values]
        # Each text is fitted to the limits: a short one repeats its last character, and a long one is cut.
        return [text.ljust(shortest, text[-1:] or FILLER)[:longest] for text in (*values, FILLER * longest)]
    # Pydantic reads bytes from text, and msgspec from base64, so we offer `shortest` bytes in both forms. "QW5u" is the
    # base64 of three bytes, "QQ==" that of one, and "QW4=" that of two.
    if kind.kind == "bytes" and shortest:
        return ["A" * shortest, "QW5u" * (shortest // 3) + ("", "QQ==", "QW4=")[shortest % 3], *values]
    # The first bound becomes the usual value, because the usual number of the kind may break the constraints.
    bounds = [*_bounds(kind)]
    return [*bounds[:1], *values, *bounds[1:]]


def _bounds(kind: Type) -> Iterator[Any]:
    """Yield the number that just satisfies each numeric constraint of a type: 5 for `ge=5`, and 6 or 5.01 for `gt=5`.

    A constraint that the type lacks, or that is no number, is skipped.
    """
    for name, side in (("ge", 0), ("gt", 1), ("le", 0), ("lt", -1), ("multiple_of", 0)):
        with suppress(KeyError, ValueError):
            yield json.loads(kind.limits[name]) + side * (1 if kind.kind == "int" else 0.01)


def _match_of(pattern: str) -> str:
    """Return a text that matches a simple regular expression, such as "aa-1" for `(?:[a-z]{2}|x)-[0-9]+`.

    We take the first alternative, and the least count that is given in braces. `*`, `+` and `?` count as once. The
    first loop replaces each group with its content, from the inside out. The second picks a character for each atom,
    and prefers "a" and "1". For a harder pattern the text may be wrong, and the class then refuses it.
    """
    count = 1
    while count:
        pattern, count = _GROUP.subn(lambda group: group[1].split("|")[0] * int(group[2] or 1), pattern)
    text = ""
    for atom, repeats in _ATOM.findall(pattern.split("|")[0]):
        with suppress(re.error):
            text += next(filter(re.compile(atom).fullmatch, "a1" + printable + atom), "") * int(repeats or 1)
    return text
