"""Translates a row's JSON between the names that its records write and the names in the store.

With `stored_as={"users.full_name": "name"}`, a record writes `{"full_name":"Ann"}`, and the store has `{"name":"Ann"}`.
`ValueCodec` translates each row on its way in and out. To keep that quick, `_Planner` works out beforehand what to
rename at each level of the JSON, and `_translated` only follows that plan.

Names are exchanged, and never overwritten. If a stored row also has a `full_name`, the record sees that value as the
unknown field `name`. So a translation loses nothing, and can always be reversed.

We call `full_name` the field's *own name*. Writing turns own names into stored ones, and reading does the reverse.

The hard case is a union, whose members may need different renames. If a tag such as `kind: Literal["cat"]` tells them
apart, each member gets a plan of its own. Otherwise one plan has to suit all of them, or the class is refused.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Raw

from quorate.replicated.encoding.shapes import ANY, Type
from quorate.replicated.encoding.stored_names import StoredNames
from quorate.replicated.encoding.values import to_json

_split: Final = msgspec.json.Decoder(dict[str, Raw] | list[Raw] | None).decode
"""Parses only one level, so that the values keep their exact text."""


class Renamer:
    """Translates the rows of one field of a class. Raises TypeError if a row would not show which names it needs.

    names: The class's renames. `names.by_record` has them under each record's name in the class's shape, as in
        `{"users": {"full_name": "name"}}`.
    row: The type of the field's rows in that shape.
    """

    def __init__(self, names: StoredNames, row: Type, label: str) -> None:
        self._writing = _Planner(names, label, is_reading=False).plans([row])
        self._reading = _Planner(names, label, is_reading=True).plans([row])
        self._label = label
        self._outermost = [names.by_record.get(record, {}) for record in row.record_names()]
        """The renames of the row's own record, or of each record if the row is a union."""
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
        """The stored name of a field of the row's own record, for an index. All members of a union must agree on it."""
        stored, *others = {names.get(name, name) for names in self._outermost}
        if others:
            raise TypeError(f"{self._label}: to index {name!r}, all classes of its rows must store it under one name")
        return stored


@dataclass(slots=True)
class _Plan:
    """What to do with a JSON object or array. A plan has either `tag` and `by_tag`, or the other three fields.

    A step into an array is a text too, such as "0".
    """

    names: dict[str, str] = field(default_factory=dict)
    """The new name of each step that changes."""
    inner: dict[str, _Plans] = field(default_factory=dict)
    """The plans for the value at each step that the type declares, even if nothing is renamed there."""
    rest: _Plans = field(default_factory=dict)
    """The plans for the values at all other steps, such as the items of a list."""
    tag: str = ""
    """In a union of records, the step whose value tells them apart, such as "kind"."""
    by_tag: dict[str, _Plan] = field(default_factory=dict)
    """In a tagged union, the plan for each value at the step `tag`, by that value's JSON."""


_Plans = dict[type, _Plan]
"""The plans for one value, by whether it holds a dict or a list. Empty if nothing is renamed there."""


def _translated(tree: Any, plans: _Plans, read_tag: Callable[[Any], Any]) -> Any:
    """Return a tree with other names. It may be raw JSON, which is parsed only as deep as the plans go.

    read_tag: turns a tag as the tree has it, such as raw JSON, into its plain value.
    """
    try:
        parts: Any = _split(tree) if type(tree) is Raw else tree
    except msgspec.DecodeError, ValueError:
        return tree  # This is a scalar, or a damaged row that the decoder will report.
    plan = plans.get(type(parts))
    if plan is None:
        return tree
    items = parts if type(parts) is dict else {str(index): item for index, item in enumerate(parts)}
    if plan.by_tag:
        tag = to_json(read_tag(items[plan.tag])).decode() if plan.tag in items else ""
        # A row may have been stored before its class got the tag. Pydantic then takes the record that has most of the
        # row's fields, so we do the same.
        plan = plan.by_tag.get(tag) or max(plan.by_tag.values(), key=lambda option: len(option.inner.keys() & items))
    found = {}
    for step, item in items.items():
        inner = plan.inner.get(step, plan.rest)
        found[plan.names.get(step, step)] = _translated(item, inner, read_tag) if inner else item
    return found if type(parts) is dict else [*found.values()]


class _Step(NamedTuple):
    """The name that a step has after the translation, and the type of its value."""

    new_name: str
    type: Type


class _Planner:
    """Makes the plans for one direction, from the types in the class's shape (shapes.py).

    A `Type` has a `kind` such as "record" or "list", and its inner types in `of`. Its `options()` are the members of a
    union, or else the type itself.
    """

    def __init__(self, names: StoredNames, label: str, *, is_reading: bool) -> None:
        self._names, self._shape, self._label, self._is_reading = names, names.shape, label, is_reading
        self._made: dict[frozenset[str], _Plans] = {}
        """The plans so far, by the `repr`s of their types. A `Type` holds a dict, and so cannot be hashed itself."""

    def plans(self, types: list[Type]) -> _Plans:
        """The plans for a value that has one of these types."""
        if self._shape.records_in(types).isdisjoint(self._names.by_record):
            return {}  # Nothing is renamed here, at any depth.
        options = {repr(option): option for kind in types for option in kind.options()}
        key = frozenset(options)
        if key not in self._made:
            plans = self._made[key] = {}  # It is cached before it is filled, because a record may contain itself.
            for form in (dict, list):
                # An object cannot be mistaken for an array, so only the options of one form need to be told apart.
                alike = [option for option in options.values() if self._has_form(option, form)]
                if alike:
                    plans[form] = self._tagged(alike) or self._shared(alike)
        return self._made[key]

    def _has_form(self, option: Type, form: type) -> bool:
        """Whether a type can be stored as a JSON object if `form` is dict, or as an array if it is list."""
        if option.kind == "record":
            return (self._shape.records[option.name].positions is None) == (form is dict)
        return option.kind in (("any", "dict") if form is dict else ("any", "list", "set", "tuple"))

    def _steps(self, option: Type) -> dict[str, _Step]:
        """The steps of a record or a tuple, by their names before the translation. Other types have none."""
        if option.kind == "tuple":
            return {str(index): _Step(str(index), part) for index, part in enumerate(option.of)}
        if option.kind != "record":
            return {}
        stored, fields = self._names.by_record.get(option.name, {}), self._shape.records[option.name].fields
        if self._is_reading:
            return {stored.get(name, name): _Step(name, part) for name, part in fields.items()}
        return {name: _Step(stored.get(name, name), part) for name, part in fields.items()}

    def _tagged(self, options: list[Type]) -> _Plan | None:
        """A plan that chooses among the options by a tag, or None if they have no tag or there is only one."""
        if len(options) < 2:
            return None
        for step in self._steps(options[0]):
            # This pairs each type that the step can have with its option. An option without the step gives "any".
            tags = []
            for option in options:
                step_type = self._steps(option).get(step, _Step("", ANY)).type
                tags += [(tag, option) for tag in step_type.options()]
            # The kind "member" is a constant from an enum or a `Literal`, and has its JSON as its name.
            constants = {tag.name for tag, _ in tags if tag.kind == "member"}
            if len(constants) == len(tags):  # All possible values are constants, and no two options share one.
                return _Plan(tag=step, by_tag={tag.name: self._shared([option]) for tag, option in tags})
        return None

    def _shared(self, options: list[Type]) -> _Plan:
        """One plan that is right for all these options. Raises TypeError if they need different plans."""
        steps_by_option = [*map(self._steps, options)]
        # Dicts, lists, sets and "any" have no steps of their own, so their item can be at any step.
        collections = [option for option in options if option.kind not in ("record", "tuple")]
        item_types = [collection.of[-1] if collection.of else ANY for collection in collections]
        # `pairs` has each step of each option with its new name, and `names` only those that change.
        pairs = {(name, step.new_name) for steps in steps_by_option for name, step in steps.items()}
        names = {name: new_name for name, new_name in pairs if name != new_name}
        has_two_translations = len(dict(pairs)) < len(pairs)
        # One plan cannot rename a step for one option and leave it for another. Nor can it rename anything if a dict is
        # among the options, because that dict's keys would be renamed too.
        if names and (collections or has_two_translations):
            record = next(option.name for option in options if option.name in self._names.by_record)
            raise TypeError(
                f"{self._label}: stored_as renames a field of {self._names.class_of(record).__name__}, but a stored "
                "row does not show whether it holds that record or another member of its union. First give each member "
                'a field such as `kind: Literal["cat"]`, or keep the old name'
            )
        _complete_exchange(names)
        inner = {}
        for name, _ in pairs:
            inner[name] = self.plans([steps[name].type for steps in steps_by_option if name in steps] + item_types)
        return _Plan(names=names, inner=inner, rest=self.plans(item_types))


def _complete_exchange(names: dict[str, str]) -> None:
    """Add the renames that keep a value from being overwritten.

    If `full_name` becomes `name`, then a `name` that is already in the row has to become `full_name`.
    """
    taken, freed = sorted({*names.values()} - {*names}), sorted({*names} - {*names.values()})
    names.update(zip(taken, freed, strict=False))
