"""Finds the members of a row's JSON objects that no release of its class reads, such as a misspelled optional field.

Somebody edits an export, and writes `"emial": "a@b.org"`. That row is readable, so the application would get the
default of `email` without any error. An import warns of each such member. It refuses the row if the member resembles a
field that the row lacks, and nothing in the class could read it.

A tree of `_Node`s mirrors the types of the field, and is walked beside each row. These notes in `coercions` matter
here:

- CONVERTED: a validator sees the value first, and may read any member. LAX: Pydantic reads the value.
- EXTRA_ALLOWED, EXTRA_UNREAD: whether a model reads members that are not its fields. Older releases noted neither.
- OWN_NAME precedes the name in Python of a renamed field, and EXCLUDED the name of a field that is read but not
  written.

In the methods, `form` is `dict` for a JSON object and `list` for an array.
"""

from collections import Counter
from collections.abc import Container, Set
from contextlib import suppress
from difflib import get_close_matches
from functools import cached_property
from typing import Any, Final, NamedTuple

import msgspec

from quorate.replicated.encoding.shapes import ANY, RecordShape, Shape, Type
from quorate.replicated.schema.coercions import (
    CONVERTED,
    EXCLUDED,
    EXTRA_ALLOWED,
    EXTRA_UNREAD,
    LAX,
    OWN_NAME,
    ROW,
    CoercionNote,
)
from storage.kv.messages.protocol import shown
from transport.util.decoding import UNDECODABLE
from transport.util.text import counted

_NAMES_MAX: Final = 100
"""The most unread members that we keep track of in one field.

If a file has ids where the names of fields belong, every row would otherwise bring a new warning.
"""
_decode: Final = msgspec.json.Decoder(float_hook=float).decode
"""The hook accepts a number that is too large for a float, as a Decimal may be."""

_Member = tuple[str, str]
"""A location, as in a `CoercionNote`, and the name of a member there."""


class UnreadMembers:
    """Counts such members in the rows of one field. versions: the shapes that have the field, latest first."""

    def __init__(self, versions: list[Shape], field: str, coercions: Set[CoercionNote]) -> None:
        self._root = _Node(field, coercions, (ROW,), [_Option(shape, shape.fields[field].of[-1]) for shape in versions])
        self._texts: dict[_Member, str] = {}
        """The warning for each unread member, with the first row that has had it."""
        self._suggestions: dict[_Member, str] = {}
        """The field that each one was probably meant to be; "" if there is none, or if the class may read it."""
        self._counts = Counter[_Member]()

    def note(self, key: str, value: bytes, line: int | None = None) -> str:
        """Count the unread members of a row that is to be written. line: the row's line in its file, if it has one.

        Returns what is wrong if a member is surely a misspelled field, and otherwise "".
        """
        found: dict[_Member, tuple[_Node, Container[str]]] = {}
        if self._root.has_records:
            with suppress(*UNDECODABLE):  # The check of the row's types reports this.
                self._root.search(_decode(value), found)
        mistake = ""
        for member, (node, names) in found.items():
            if member not in self._texts and len(self._texts) < _NAMES_MAX:
                where = key if line is None else f"line {line}: {key}"
                self._texts[member] = f"{where}: {node.explain(member[1])}"
                self._suggestions[member] = "" if node.doubt else node.suggestion(member[1])
            if member in self._texts:
                self._counts[member] += 1
                # `names` has the members of this object. If the right name is there too, nothing is lost.
                if not mistake and (suggestion := self._suggestions[member]) and suggestion not in names:
                    mistake = node.explain(member[1])
        return mistake

    def warnings(self) -> list[str]:
        """One warning for each name, with the first row that has it."""
        texts = [f"{text} ({counted(self._counts[member], 'such row')})" for member, text in self._texts.items()]
        if len(texts) == _NAMES_MAX:
            texts.append(f"only the first {_NAMES_MAX} unread members of a table are listed")
        return texts


class _Option(NamedTuple):
    """A type, with the shape that defines its records."""

    shape: Shape
    declared: Type

    @property
    def record(self) -> RecordShape | None:
        return self.shape.records[self.declared.name] if self.declared.kind == "record" else None

    def named_parts(self, form: type) -> dict[str, tuple[str | None, Type]]:
        """The location and type at each name of an object, or at each position of an array. A tuple has no
        locations."""
        if (record := self.record) and (record.positions is None) == (form is dict):
            steps = {record.key_of(name): name for name in record.positions or record.fields}
            return {step: (name, record.fields[step]) for step, name in steps.items()}
        if self.declared.kind == "tuple" and form is list:
            return {str(at): (None, part) for at, part in enumerate(self.declared.of)}
        return {}

    def item_type(self, form: type) -> Type | None:
        """The type of every item, if this option takes an object with any names or an array of any length."""
        if self.declared.kind == "any":
            return ANY
        return self.declared.of[-1] if self.declared.kind in (("dict",) if form is dict else ("list", "set")) else None


class _Node:
    """A position in a row, with all types that it has in any union or release. path: the locations that lead to it.

    Inner nodes are made when a row first needs them, because a record can contain itself.
    """

    def __init__(self, field: str, coercions: Set[CoercionNote], path: tuple[str, ...], types: list[_Option]) -> None:
        self._field, self._coercions, self._path = field, coercions, path
        options = {
            (id(shape), repr(option)): _Option(shape, option) for shape, kind in types for option in kind.options()
        }
        self._options = [*options.values()]
        self.has_records = any(any(option.declared.record_names()) for option in self._options)
        self._objects = [
            (option, option.record) for option in self._options if option.record and option.record.positions is None
        ]
        """The options that are records and are stored as JSON objects, each with its record."""
        self._inner: dict[type, tuple[dict[str, _Node], _Node]] = {}
        """The results of `_inner_nodes`, by form."""

    def search(self, tree: Any, found: dict[_Member, tuple[_Node, Container[str]]]) -> None:
        """Add the unread members of a value to `found`, each with its node and with the JSON object that has it."""
        if (form := type(tree)) is dict:
            # In a tagged union, the tag says which records can be meant, so only their fields count.
            for tag, value, variant in self._variants:
                if tree.get(tag) == value:
                    variant.search(tree, found)
                    return
            if self._known is not None and not self._known.issuperset(tree):
                found.update({(self._path[-1], name): (self, tree) for name in tree if name not in self._known})
        elif form is not list:
            return
        named, rest = self._inner_nodes(form)
        if named or rest.has_records:
            for step, item in tree.items() if form is dict else enumerate(tree):
                if (node := named.get(str(step), rest)).has_records:
                    node.search(item, found)

    def explain(self, name: str) -> str:
        """What is wrong with a member, and which name was probably meant."""
        location = self._path[-1]
        text = f"the class does not read the member {shown(name)}" + (f" in {shown(location)}" if location else "")
        text += self.doubt
        if name in self._renamed:
            return f"{text}; write {shown(self._renamed[name])}, which is the stored name of that field"
        if suggestion := self.suggestion(name):
            return f"{text}; you may mean {shown(suggestion)}"
        return f"{text}; the stored names are {', '.join(map(shown, self._latest_names)) or 'none':.300}"

    def suggestion(self, name: str) -> str:
        """The stored name of the field that a member resembles; "" if there is none."""
        meanings = {own.lower(): stored for own, stored in self._renamed.items()}
        meanings |= {stored.lower(): stored for stored in self._latest_names}
        close = get_close_matches(name[:200].lower(), meanings, n=1)
        return self._renamed.get(name) or (meanings[close[0]] if close else "")

    @property
    def doubt(self) -> str:
        """How the class might read a member after all, as the end of a sentence; "" if it cannot."""
        on_the_way = self._notes(*self._path)
        if LAX in on_the_way and self._extra_notes() != {EXTRA_UNREAD}:
            return ', unless it has a validator for it or extra="allow"'
        return ", unless it has a validator for it" if CONVERTED in on_the_way else ""

    def _notes(self, *locations: str) -> set[str]:
        return {how for field, location, how in self._coercions if field == self._field and location in locations}

    def _names_in_notes(self, location: str, prefix: str) -> set[str]:
        return {how.removeprefix(prefix) for how in self._notes(location) if how.startswith(prefix)}

    def _extra_notes(self) -> set[str]:
        return self._notes(self._path[-1]) & {EXTRA_ALLOWED, EXTRA_UNREAD}

    @cached_property
    def _latest_names(self) -> list[str]:
        """The stored names of the fields here, in the latest release that has a record at this position."""
        latest = self._objects[0][0].shape
        return sorted({name for option, record in self._objects if option.shape is latest for name in record.fields})

    @cached_property
    def _renamed(self) -> dict[str, str]:
        """The stored names of the fields with `stored_as=`, by their names in Python."""
        return {own: stored for stored in self._latest_names for own in self._names_in_notes(stored, OWN_NAME)}

    @cached_property
    def _known(self) -> set[str] | None:
        """The names that an object may have here; None if it may have any."""
        takes_any = self._extra_notes() == {EXTRA_ALLOWED} or any(option.item_type(dict) for option in self._options)
        if takes_any or not self._objects:
            return None
        # A release that forgot `stored_as=` has stored the new name in its shape. That must not excuse the name.
        known = {name for _, record in self._objects for name in record.fields} - self._renamed.keys()
        for (shape, kind), _ in self._objects:
            known |= {name for holder, name in shape.dropped_in(self._field) if holder == kind.name}
        return known.union(self._latest_names, self._names_in_notes(self._path[-1], EXCLUDED))

    @cached_property
    def _variants(self) -> list[tuple[str, Any, _Node]]:
        """For a tagged union: the name and value of each tag, and a node without the records that it rules out."""
        variants = []
        for tag, text in sorted({pair for _, record in self._objects for pair in record.tags().items()}):
            left = [
                option for option in self._options if not option.record or option.record.tags().get(tag, text) == text
            ]
            if len(left) < len(self._options):
                variants.append((tag, _decode(text), self._node(None, left)))
        return variants

    def _inner_nodes(self, form: type) -> tuple[dict[str, _Node], _Node]:
        """The nodes for those names or positions that can hold records, and the node for all others."""
        if form not in self._inner:
            items = [_Option(option.shape, item) for option in self._options if (item := option.item_type(form))]
            locations: dict[str, str | None] = {}
            types: dict[str, list[_Option]] = {}
            for option in self._options:
                for step, (location, part) in option.named_parts(form).items():
                    locations.setdefault(step, location)
                    types.setdefault(step, []).append(_Option(option.shape, part))
            named = {step: self._node(locations[step], types[step] + items) for step in types}
            self._inner[form] = (
                {step: node for step, node in named.items() if node.has_records},
                self._node(None, items),
            )
        return self._inner[form]

    def _node(self, location: str | None, types: list[_Option]) -> _Node:
        """Make a node for these types. location: the field that leads to it, or None if it has this node's path."""
        return _Node(self._field, self._coercions, self._path if location is None else (*self._path, location), types)
