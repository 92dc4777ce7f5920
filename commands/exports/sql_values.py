"""Stored values as SQL needs them: a Decimal becomes a number, and a missing field gets its default.

What SQL would still misjudge is noted. Only the stored shape tells a Decimal or a time from a text that looks like one.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping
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
_DURATION: Final = re.compile(r"(-?)P(?:(\d+)Y)?(?:(\d+)D)?T?(?:(\d+)H)?(?:(\d+)M)?(?:([\d.]+)S)?").fullmatch
_UNITS_S: Final = (365 * 86_400, 86_400, 3_600, 60, 1)
_SHORT_INT: Final = re.compile(rb"-?[0-9]{1,15}").fullmatch
"""A float holds each of these exactly."""


class Notes:
    """What the values of one table have shown."""

    def __init__(self) -> None:
        self.pitfalls: set[tuple[Steps, Pitfall]] = set()
        self.durations: dict[str, float] = {}
        """The seconds of each text. The caller empties it."""
        self._time_forms: dict[Steps, tuple[str, int]] = {}

    def time(self, steps: Steps, text: str) -> None:
        """Times sort as text if they have one offset. A "Z" sorts after digits, so it needs one length too."""
        end = _TIME_END(text)
        form = (end[2], len(end[1]) if end[2] == "Z" else 0) if end else ("", 0)
        if self._time_forms.setdefault(steps, form) != form:
            self.pitfalls.add((steps, "time"))

    def duration(self, steps: Steps, text: str) -> None:
        """Durations never sort as text."""
        if found := _DURATION(text):
            sign, *parts = found.groups("0")
            seconds = sum(Decimal(sign + part) * unit for part, unit in zip(parts, _UNITS_S, strict=True))
            self.durations[text] = float(seconds)
            self.pitfalls.add((steps, "duration"))


class Converter:
    """Converts the values at one path in a table's rows. types: those that they can have."""

    def __init__(
        self, shape: Shape, defaults: Mapping[str, bytes], types: Iterable[Type], notes: Notes, steps: Steps = ()
    ) -> None:
        self._shape, self._defaults, self._notes, self._steps = shape, defaults, notes, steps
        self._has_filled = False
        self._options = [option for one in types for option in one.options()]
        self._text_kinds = {one.kind for one in self._options} - _NEVER_TEXT
        self._is_needed = any(map(_needs_care, self._options))
        self._objects = [one for one in self._options if one.kind in _HOLDERS and not self._is_array(one)]
        self._arrays = [one for one in self._options if one.kind in _HOLDERS and self._is_array(one)]
        self._plans: dict[Hashable, _Plan] = {}

    def convert(self, raw: bytes) -> bytes:
        """The JSON with numbers for its Decimals. A value that does not fit its type stays as it is."""
        first = raw.lstrip()[:1] if self._is_needed else b""
        try:
            if first == b'"':
                return self._convert_text(json.decode(raw)) or raw
            if first == b"{" and self._convert_parts(members := members_of(raw), self._objects):
                return json.encode(members)
            if first == b"[":
                items = {str(at): one for at, one in enumerate(items_of(raw))}
                return json.encode([*items.values()]) if self._convert_parts(items, self._arrays) else raw
        except (*UNDECODABLE, ArithmeticError):
            pass
        return raw

    def end_survey(self) -> None:
        """All pitfalls are noted, so from now on look only where there are Decimals, durations or missing fields."""
        self._is_needed = self._has_filled or bool(self._text_kinds & {"Decimal", "timedelta"})
        for converters, _ in self._plans.values():
            for one in converters.values():
                one.end_survey()
                self._is_needed |= one._is_needed

    def _convert_text(self, text: str) -> bytes | None:
        if self._text_kinds == {"Decimal"} and (number := Decimal(text)).is_finite():
            # SQL divides integers without a remainder.
            digits = str(number).encode()
            return digits + b".0" if _SHORT_INT(digits) else digits
        if "Decimal" in self._text_kinds:
            self._notes.pitfalls.add((self._steps, "number"))
        elif self._text_kinds & _TIMES:
            self._notes.time(self._steps, text)
        elif "timedelta" in self._text_kinds:
            self._notes.duration(self._steps, text)
        return None

    def _convert_parts(self, parts: dict[str, Raw], holders: list[Type]) -> bool:
        """Convert them in place; returns whether any has changed."""
        key: Hashable = holders is self._arrays
        if len(holders) > 1:
            holders = [one for one in holders if self._fits(one, parts)]
            key = tuple((one.kind, one.name) for one in holders)
        if key not in self._plans:
            self._plans[key] = self._plan(holders)
        converters, expected = self._plans[key]
        has_changed, of_items = False, converters.get(None)
        if not expected.keys() <= parts.keys():
            has_changed = self._fill(parts, expected, holders)
        for name, part in parts.items():
            if (converter := converters.get(name, of_items)) and converter._is_needed:
                parts[name] = Raw(converter.convert(bytes(part)))
                has_changed |= parts[name] != part
        return has_changed

    def _fill(self, parts: dict[str, Raw], expected: dict[str, Steps], holders: list[Type]) -> bool:
        """Add the defaults of missing fields, and note those that are not known. Returns whether it has added any."""
        before = len(parts)
        for name in [name for name in expected if name not in parts]:
            default, *others = {self._defaults.get(f"{one.name}.{name}") for one in holders}
            # An array cannot skip a position.
            if default is None or others or (self._is_array(holders[0]) and name != str(len(parts))):
                self._notes.pitfalls.add((expected[name], "absent"))
            else:
                parts[name], self._has_filled = Raw(default), True
        return len(parts) > before

    def _plan(self, holders: list[Type]) -> _Plan:
        types: defaultdict[str | None, list[Type]] = defaultdict(list)
        for holder in holders:
            if holder.kind == "record":
                for field, one in self._shape.records[holder.name].fields.items():
                    types[field].append(one)
            elif holder.kind == "tuple":
                for at, one in enumerate(holder.of):
                    types[str(at)].append(one)
            else:
                types[None].append(holder.of[-1])
        converters, expected = {}, {}
        for name, own in types.items():
            steps = (*self._steps, int(name) if name and self._is_array(holders[0]) else name)
            converters[name] = Converter(self._shape, self._defaults, own + types.get(None, []), self._notes, steps)
            if name is not None and len(own) == len(holders):
                expected[name] = steps
        return converters, expected

    def _is_array(self, holder: Type) -> bool:
        if holder.kind == "record":
            return self._shape.records[holder.name].positions is not None
        return holder.kind != "dict"

    def _fits(self, holder: Type, parts: dict[str, Raw]) -> bool:
        """Whether a value can be of this member of a union."""
        if holder.kind != "record":
            return True
        record = self._shape.records[holder.name]
        has_tags = all(bytes(parts[name]) == tag.encode() for name, tag in record.tags().items() if name in parts)
        return has_tags and all(name in parts for name in record.required)


_Plan: TypeAlias = tuple[dict[str | None, Converter], dict[str, Steps]]
"""The converter for each part of a value, and the parts that it should have."""


def _needs_care(one: Type) -> bool:
    return one.kind in _TIMES or one.kind in ("Decimal", "timedelta", "record") or any(map(_needs_care, one.of))
