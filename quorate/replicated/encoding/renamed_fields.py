"""Translates a row's JSON between the names that its records write and the names in the store.

Names are exchanged, and never overwritten. If `full_name` is stored as `name`, and a stored row also has a `full_name`,
the record sees that value as the unknown field `name`. So a translation loses nothing, and can always be reversed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from msgspec import Raw

from quorate.replicated.encoding.shapes import ANY, Type
from quorate.replicated.encoding.stored_names import StoredNames
from quorate.replicated.encoding.values import to_json

_split: Final = msgspec.json.Decoder(dict[str, Raw] | list[Raw] | None).decode
"""Parses only one level, so that the values keep their exact text."""


class Renamer:
    """Translates the rows of one field of a class. Raises TypeError if a row would not show which names it needs."""

    def __init__(self, names: StoredNames, row: Type, label: str) -> None:
        self._writing = _Planner(names, label, is_reading=False).plans([row])
        self._reading = _Planner(names, label, is_reading=True).plans([row])
        self._label = label
        self._outermost = [names.by_record.get(record, {}) for record in row.record_names()]
        self.pairs = sorted(
            {pair for record in names.shape.records_in([row]) for pair in names.by_record.get(record, {}).items()}
        )
        """The own and the stored name of each renamed field, at any depth."""

    def to_stored(self, raw: bytes) -> bytes:
        """A value's JSON with the stored names."""
        return to_json(_translated(Raw(raw), self._writing, msgspec.json.decode))

    def to_own(self, raw: bytes) -> bytes:
        """A stored row with the names that its records read."""
        return to_json(_translated(Raw(raw), self._reading, msgspec.json.decode))

    def tree_to_stored(self, tree: Any, read_tag: Callable[[Any], Any]) -> Any:
        """`to_stored` for dicts and lists. read_tag: turns a record's tag in the tree into the value that is stored."""
        return _translated(tree, self._writing, read_tag)

    def indexed_name(self, name: str) -> str:
        """The stored name of a field of the row itself."""
        stored, *others = {names.get(name, name) for names in self._outermost}
        if others:
            raise TypeError(f"{self._label}: to index {name!r}, all classes of its rows must store it under one name")
        return stored


@dataclass(slots=True)
class _Plan:
    """What to do with a JSON object or array. A step is a name in the object, or a position in the array."""

    names: dict[str, str] = field(default_factory=dict)
    inner: dict[str, _Plans] = field(default_factory=dict)
    """For the values at these steps."""
    rest: _Plans = field(default_factory=dict)
    """For all other values, such as the items of a list."""
    tag: str = ""
    by_tag: dict[str, _Plan] = field(default_factory=dict)
    """In a tagged union, the plan for each value at the step `tag`."""


_Plans = dict[type, _Plan]
"""The plans for one place, by whether it holds a dict or a list. Empty if nothing is renamed there."""


def _translated(tree: Any, plans: _Plans, read_tag: Callable[[Any], Any]) -> Any:
    try:
        parts: Any = _split(tree) if type(tree) is Raw else tree
    except (msgspec.DecodeError, ValueError):
        return tree  # This is a scalar, or a damaged row that the decoder will report.
    if (plan := plans.get(type(parts))) is None:
        return tree
    items = parts if type(parts) is dict else {str(at): item for at, item in enumerate(parts)}
    if plan.by_tag:
        tag = to_json(read_tag(items[plan.tag])).decode() if plan.tag in items else ""
        # A row may be older than its tag. Pydantic then takes the record that has most of the row's fields.
        plan = plan.by_tag.get(tag) or max(plan.by_tag.values(), key=lambda one: len(one.inner.keys() & items))
    found = {}
    for step, item in items.items():
        inner = plan.inner.get(step, plan.rest)
        found[plan.names.get(step, step)] = _translated(item, inner, read_tag) if inner else item
    return found if type(parts) is dict else [*found.values()]


class _Planner:
    """Makes the plans for one direction."""

    def __init__(self, names: StoredNames, label: str, *, is_reading: bool) -> None:
        self._names, self._shape, self._label, self._is_reading = names, names.shape, label, is_reading
        self._made: dict[frozenset[str], _Plans] = {}

    def plans(self, types: list[Type]) -> _Plans:
        """The plans for a place that has one of these types."""
        if self._shape.records_in(types).isdisjoint(self._names.by_record):
            return {}
        options = {repr(option): option for one in types for option in one.options()}
        if (key := frozenset(options)) not in self._made:
            plans = self._made[key] = {}  # A record may contain itself.
            for form in (dict, list):
                if alike := [one for one in options.values() if self._has_form(one, form)]:
                    plans[form] = self._tagged(alike) or self._shared(alike)
        return self._made[key]

    def _has_form(self, one: Type, form: type) -> bool:
        if one.kind == "record":
            return (self._shape.records[one.name].positions is None) == (form is dict)
        return one.kind in (("any", "dict") if form is dict else ("any", "list", "set", "tuple"))

    def _steps(self, one: Type) -> dict[str, tuple[str, Type]]:
        """The steps of a record or a tuple, each with its translation and its type."""
        if one.kind != "record":
            return {str(at): (str(at), part) for at, part in enumerate(one.of) if one.kind == "tuple"}
        stored, fields = self._names.by_record.get(one.name, {}), self._shape.records[one.name].fields
        if self._is_reading:
            return {stored.get(name, name): (name, part) for name, part in fields.items()}
        return {name: (stored.get(name, name), part) for name, part in fields.items()}

    def _tagged(self, options: list[Type]) -> _Plan | None:
        """A plan for each option, if one of their fields tells them apart."""
        for step in self._steps(options[0]) if len(options) > 1 else ():
            tags = [(tag, one) for one in options for tag in self._steps(one).get(step, ("", ANY))[1].options()]
            if len({tag.name for tag, _ in tags if tag.kind == "member"}) == len(tags):
                return _Plan(tag=step, by_tag={tag.name: self._shared([one]) for tag, one in tags})
        return None

    def _shared(self, options: list[Type]) -> _Plan:
        """One plan that is right for all these options."""
        steps = [*map(self._steps, options)]
        rest = [one.of[-1] if one.of else ANY for one in options if one.kind not in ("record", "tuple")]
        pairs = {(step, target) for some in steps for step, (target, _) in some.items()}
        names = {step: target for step, target in pairs if step != target}
        if names and (rest or len(dict(pairs)) < len(pairs)):
            record = next(one.name for one in options if one.name in self._names.by_record)
            raise TypeError(
                f"{self._label}: stored_as renames a field of {self._names.class_of(record).__name__}, but a stored "
                "row does not show whether it holds that record or another member of its union. First give each member "
                'a field such as `kind: Literal["cat"]`, or keep the old name'
            )
        names.update(zip(sorted({*names.values()} - {*names}), sorted({*names} - {*names.values()}), strict=False))
        inner = {step: self.plans([some[step][1] for some in steps if step in some] + rest) for step, _ in pairs}
        return _Plan(names, inner, self.plans(rest))
