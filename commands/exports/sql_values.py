"""Rewrites stored JSON as SQL needs it: a Decimal becomes a number, and a missing field gets its default.

In a column of its own, a duration becomes its seconds, and a time with an offset becomes the same time in UTC. Only the
stored shape tells a Decimal or a time from a text that looks like one, so a `Converter` follows the shape. It makes an
inner converter for each part of a record or a collection (`holders`).

These pitfalls remain: a field that is "absent" and has no known default, a "number" that stays text, and a "time" or a
"duration" that does not sort as text. All rows are converted twice, first to find the columns (database.py), and then
to be written.
"""

import re
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping
from datetime import UTC, datetime
from decimal import Decimal
from typing import Final, Literal, TypeAlias

from msgspec import Raw, json

from quorate.replicated.encoding.shapes import Shape, Type
from transport.util.decoding import UNDECODABLE

Steps: TypeAlias = tuple[str | int | None, ...]
"""The way to a part of a value, by names and positions. None stands for each item of a list or a dict."""
Pitfall: TypeAlias = Literal["absent", "number", "time", "duration"]

members_of: Final = json.Decoder(dict[str, Raw]).decode
items_of: Final = json.Decoder(list[Raw]).decode

_HOLDERS: Final = frozenset({"record", "dict", "list", "set", "tuple"})
_NEVER_TEXT: Final = _HOLDERS | {"None", "bool", "int", "float"}
_TIMES: Final = frozenset({"datetime", "time", "AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime"})
_TIME_END: Final = re.compile(r":\d\d(\.\d+|)(Z|[+-][\d:]+|)\Z").search
_WITH_OFFSET: Final = re.compile(r"(\d{4}-\d\d-\d\dT|)(\d\d:\d\d:\d\d)(?:\.(\d+))?(Z|[+-]\d\d:\d\d)").fullmatch
_ANY_DAY: Final = "2000-01-01T"
_DURATION: Final = re.compile(r"(-?)P(?:(\d+)Y)?(?:(\d+)D)?T?(?:(\d+)H)?(?:(\d+)M)?(?:([\d.]+)S)?").fullmatch
_UNITS_S: Final = (365 * 86_400, 86_400, 3_600, 60, 1)
_SHORT_INT: Final = re.compile(rb"-?[0-9]{1,15}").fullmatch
"""A float holds each of these exactly."""


class TableObservations:
    """What the converters of one table have noticed in its values."""

    def __init__(self) -> None:
        self.pitfalls: set[tuple[Steps, Pitfall]] = set()
        self.durations: dict[str, float] = {}
        """The seconds of each duration that stays text. database.py empties this into the SQL table `_durations`."""
        self.offsets: dict[str | int, str] = {}
        """The original offset of each time that was moved to UTC, by its field, where "" is the whole value.

        database.py empties this after each row, and keeps the offsets in that row.
        """
        self._time_forms: dict[Steps, tuple[str, int]] = {}
        """For each path, the offset and the length of the fraction of the first time that was seen there."""

    def time(self, steps: Steps, text: str) -> None:
        """Note a pitfall if this time would not sort as text with the earlier ones at its path.

        Times sort if they all have one offset. A "Z" sorts after the dot of a fraction, so those need one length too.
        """
        end = _TIME_END(text)
        form = (end[2], len(end[1]) if end[2] == "Z" else 0) if end else ("", 0)
        if self._time_forms.setdefault(steps, form) != form:
            self.pitfalls.add((steps, "time"))

    def duration(self, steps: Steps, text: str) -> None:
        """Note a duration that stays text. It is always a pitfall, because durations do not sort as text."""
        if (seconds := _seconds(text)) is not None:
            self.durations[text] = float(seconds)
            self.pitfalls.add((steps, "duration"))


class Converter:
    """Converts the values at one path in a table's rows.

    defaults: the JSON of the fields' defaults, under names such as "users.age".
    types: the types that a value at this path can have.
    depth: 0 for a whole row, 1 for a column, and more for a part of a column's JSON.
    """

    def __init__(
        self,
        shape: Shape,
        defaults: Mapping[str, bytes],
        types: Iterable[Type],
        notes: TableObservations,
        steps: Steps = (),
        depth: int | None = None,
    ) -> None:
        self._shape, self._defaults, self._notes, self._steps = shape, defaults, notes, steps
        self._depth = len(steps) if depth is None else depth
        self._has_filled = self._has_rewritten_time = False
        """Whether it has ever added a default, and whether it has ever changed a time. `end_survey` goes by these."""
        self._options = [option for kind in types for option in kind.options()]
        self._text_kinds = {option.kind for option in self._options} - _NEVER_TEXT
        """The kinds that a JSON string here may stand for, such as "str" or "Decimal". We convert a string only if they
        leave no doubt about its meaning.
        """
        self._is_needed = any(map(_needs_care, self._options))
        """Whether a value here may have to be converted or noted. If not, it is not even parsed."""
        self._objects = [option for option in self._options if option.kind in _HOLDERS and not self._is_array(option)]
        self._arrays = [option for option in self._options if option.kind in _HOLDERS and self._is_array(option)]
        self._plans: dict[Hashable, _Plan] = {}
        """The plans that have been made so far.

        If several holders are possible, a plan's key lists those that fit the value. Otherwise the key is just whether
        the value is an array.
        """

    def convert(self, raw: bytes, field: str | int = "") -> bytes:
        """Return the JSON as SQL needs it. A value that does not fit its type stays as it is.

        field: the name or position of the value in its holder, under which the offset of a time is noted.
        """
        first = raw.lstrip()[:1] if self._is_needed else b""
        try:
            if first == b'"':
                return self._convert_text(json.decode(raw), field) or raw
            if first == b"{":
                members = members_of(raw)
                return json.encode(members) if self._convert_parts(members, self._objects) else raw
            if first == b"[":
                items = {str(index): item for index, item in enumerate(items_of(raw))}
                return json.encode([*items.values()]) if self._convert_parts(items, self._arrays) else raw
        except (*UNDECODABLE, ArithmeticError):
            pass
        return raw

    def end_survey(self) -> None:
        """All pitfalls are noted, so from now on look only where something is converted or filled in."""
        self._is_needed = (
            self._has_filled or self._has_rewritten_time or bool(self._text_kinds & {"Decimal", "timedelta"})
        )
        for converters, _ in self._plans.values():
            for inner in converters.values():
                inner.end_survey()
                self._is_needed |= inner._is_needed

    def _convert_text(self, text: str, field: str | int) -> bytes | None:
        """Return the JSON that replaces a text. If the text has to stay, note its pitfall, if any, and return None."""
        is_column = self._depth <= 1
        if self._text_kinds == {"Decimal"} and (number := Decimal(text)).is_finite():
            return _number(number)
        if is_column and self._text_kinds == {"timedelta"} and (seconds := _seconds(text)) is not None:
            return _number(seconds)
        if is_column and self._text_kinds and self._text_kinds <= _TIMES:
            return self._convert_time(text, field)
        if "Decimal" in self._text_kinds:
            self._notes.pitfalls.add((self._steps, "number"))
        elif self._text_kinds & _TIMES:
            self._notes.time(self._steps, text)
        elif "timedelta" in self._text_kinds:
            self._notes.duration(self._steps, text)
        return None

    def _convert_time(self, text: str, field: str | int) -> bytes | None:
        """Return the JSON of a time in UTC, and note its offset. Returns None if the text stays as it is."""
        in_utc, offset = _in_utc(text) or (text, "Z")
        self._notes.time(self._steps, in_utc)
        if offset[1:] not in ("", "00:00"):
            self._notes.offsets[field] = offset
        self._has_rewritten_time |= in_utc != text
        return json.encode(in_utc) if in_utc != text else None

    def _convert_parts(self, parts: dict[str, Raw], holders: list[Type]) -> bool:
        """Convert the parts of an object or an array in place, and return whether any has changed.

        parts: by name, or for an array by position as text, such as "0". holders: `_objects` or `_arrays`.
        """
        is_array = holders is self._arrays
        key: Hashable = is_array
        if len(holders) > 1:
            holders = [holder for holder in holders if self._fits(holder, parts)]
            key = tuple((holder.kind, holder.name) for holder in holders)
        if key not in self._plans:
            self._plans[key] = self._plan(holders)
        # The converter under None is for the items of a list or a dict.
        converters, expected = self._plans[key]
        has_changed, of_items = False, converters.get(None)
        if not expected.keys() <= parts.keys():
            has_changed = self._fill(parts, expected, holders)
        for name, part in parts.items():
            if (converter := converters.get(name, of_items)) and converter._is_needed:
                parts[name] = Raw(converter.convert(bytes(part), int(name) if is_array else name))
                has_changed |= parts[name] != part
        return has_changed

    def _fill(self, parts: dict[str, Raw], expected: dict[str, Steps], holders: list[Type]) -> bool:
        """Add the defaults of missing fields, and note those that are not known. Returns whether it has added any."""
        before = len(parts)
        for name in [name for name in expected if name not in parts]:
            # If several records of a union fit the value, they must agree about the default.
            default, *others = {self._defaults.get(f"{holder.name}.{name}") for holder in holders}
            # An array cannot skip a position.
            if default is None or others or (self._is_array(holders[0]) and name != str(len(parts))):
                self._notes.pitfalls.add((expected[name], "absent"))
            else:
                parts[name], self._has_filled = Raw(default), True
        return len(parts) > before

    def _plan(self, holders: list[Type]) -> _Plan:
        """Make a converter for each part that these holders can have, and list the parts that all of them have."""
        types: defaultdict[str | None, list[Type]] = defaultdict(list)
        for holder in holders:
            if holder.kind == "record":
                for field, kind in self._shape.records[holder.name].fields.items():
                    types[field].append(kind)
            elif holder.kind == "tuple":
                for index, kind in enumerate(holder.of):
                    types[str(index)].append(kind)
            else:
                types[None].append(holder.of[-1])
        converters, expected = {}, {}
        # Only the members of a record or a dict become columns, so the items of an array skip the depth 1.
        has_columns = all(holder.kind in ("record", "dict") for holder in holders)
        depth = self._depth + (1 if has_columns else 2)
        for name, own in types.items():
            steps = (*self._steps, int(name) if name and self._is_array(holders[0]) else name)
            converters[name] = Converter(
                self._shape, self._defaults, own + types.get(None, []), self._notes, steps, depth
            )
            if name is not None and len(own) == len(holders):
                expected[name] = steps
        return converters, expected

    def _is_array(self, holder: Type) -> bool:
        if holder.kind == "record":
            return self._shape.records[holder.name].positions is not None
        return holder.kind != "dict"

    def _fits(self, holder: Type, parts: dict[str, Raw]) -> bool:
        if holder.kind != "record":
            return True
        record = self._shape.records[holder.name]
        has_tags = all(bytes(parts[name]) == tag.encode() for name, tag in record.tags().items() if name in parts)
        return has_tags and all(name in parts for name in record.required)


_Plan: TypeAlias = tuple[dict[str | None, Converter], dict[str, Steps]]
"""The converter for each part of a value, and the parts that it should have."""


def _number(number: Decimal) -> bytes:
    """The JSON for a number. A whole one gets ".0", because SQL would drop the remainder when it divides integers."""
    digits = str(number).encode()
    return digits + b".0" if _SHORT_INT(digits) else digits


def _seconds(duration: str) -> Decimal | None:
    """The seconds of an ISO duration such as "PT90S"; None if the text is not one."""
    found = _DURATION(duration)
    if not found:
        return None
    sign, *parts = found.groups("0")
    return sum((Decimal(sign + part) * unit for part, unit in zip(parts, _UNITS_S, strict=True)), Decimal(0))


def _in_utc(text: str) -> tuple[str, str] | None:
    """Return a datetime or a time of day in UTC with six decimals, so that it sorts as text, and its original offset.

    Returns None if it is naive, if its year in UTC is out of range, or if a time of day would move to another day.
    """
    found = _WITH_OFFSET(text)
    if not found:
        return None
    day, clock, fraction, offset = found.groups("")
    try:
        whole = datetime.fromisoformat(f"{day or _ANY_DAY}{clock}{offset}").astimezone(UTC).isoformat()[:19]
    except ValueError, OverflowError:
        return None
    if not (day or whole.startswith(_ANY_DAY)):
        return None
    return f"{whole if day else whole.removeprefix(_ANY_DAY)}.{fraction:0<6}Z", offset


def _needs_care(kind: Type) -> bool:
    """Whether a value of this type may hold something to convert or to note. A record counts, since it may lack a
    field.
    """
    return kind.kind in _TIMES or kind.kind in ("Decimal", "timedelta", "record") or any(map(_needs_care, kind.of))
