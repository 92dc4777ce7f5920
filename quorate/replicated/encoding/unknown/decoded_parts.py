"""`DecodedPart`: remembers which unknown fields each record in a row had when the row was read.

Suppose that the store has `{"name":"Ann","home":{"city":"Rome","zip":"00100"}}`, and that this release's `Address` has
no `zip`. `decoded_part` walks the decoded `User` beside two forms of its JSON: `stored`, which is the above, and
`known`, which is what this release writes for it. The result has a part for each record or collection:

    value                  fields               inner
    User("Ann", home)      {}                   {"home": the part below}
    Address("Rome")        {"zip": "00100"}     {}

A `TypedDict` drops unknown keys too, so a dict counts as a record here.
"""

from collections import ChainMap, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Any

from quorate.replicated.encoding.json_trees import (
    Envelope,
    children,
    has_surplus,
    is_dump_of,
    is_record,
    members,
    omitted,
    read_as,
    unwrapped,
    wire_names,
)
from quorate.replicated.encoding.json_trees import parts_of as objects_in
from quorate.replicated.encoding.values import to_json


@dataclass(slots=True, eq=False)
class DecodedPart:
    """A record or a collection as it was read. `value` is the program's own object."""

    value: Any
    known: Any
    """Its JSON as this release writes it."""
    stored: Any
    """Its JSON as the store has it."""
    fields: dict[Any, Any] = field(default_factory=dict)
    """The unknown fields by name, or by position in a record that is stored as an array."""
    inner: dict[Any, DecodedPart] = field(default_factory=dict)
    """The parts of the records and collections in it, by their steps in its JSON."""
    held: dict[Any, Any] = field(default_factory=dict)
    """The objects in a record's fields when it was read, by their names. A copy of the record shares them."""
    is_opaque: bool = False
    """Whether it has unknown fields that we cannot assign to a record, as when a serializer has changed its form. An
    opaque part can only be written back as it was stored."""
    records: list[Any] = field(default_factory=list)
    """The records in an opaque part."""
    has_unknown: bool = False
    """Whether it has unknown fields, at any depth."""
    removed: Collection[str] = ()
    """The fields that an earlier release of its record's class had, and that a new record does not inherit.
    `UnknownFields.merge` sets this."""

    def heritable_fields(self) -> dict[Any, Any]:
        """The unknown fields that a new record inherits.

        That includes those in an `Envelope`, the object into which a serializer has wrapped the record's fields.
        """
        envelopes = (inner.fields for inner in self.inner.values() if isinstance(inner.value, Envelope))
        fields = ChainMap(self.fields, *envelopes)
        return {name: item for name, item in fields.items() if str(name) not in self.removed}

    def for_heir(self) -> DecodedPart:
        """A copy of the part without the removed fields, for a new record that inherits from it."""
        fields = {name: item for name, item in self.fields.items() if str(name) not in self.removed}
        if fields and isinstance(self.stored, list):
            # In an array, a removed field becomes null, because the items after it must keep their positions.
            fields = {position: fields.get(position) for position in self.fields}
        return replace(self, fields=fields)


def decoded_part(value: Any, known: Any, stored: Any) -> DecodedPart:
    """Match a value with its stored JSON, and collect the unknown fields at each depth."""
    value = unwrapped(value)
    part = DecodedPart(value, known, stored, held=members(value) if is_record(value) else {})
    if type(known) is not type(stored) or not isinstance(known, dict | list):
        return part  # The value is written as a scalar, or in another form than it was stored in.
    objects = children(value, known)
    # This has the stored tree for each step of `known`. A collection's items may be stored in another order.
    sources: Any = stored
    if objects is not None and isinstance(known, list) and not is_record(value):
        sources = item_sources(value, objects, known, stored)
    if objects is None or sources is None:
        # We cannot match the items. That matters only if something would be lost, as when a set has merged two records
        # that differ only in unknown fields.
        records = records_in(value)
        were_merged = bool(records) and isinstance(value, set | frozenset) and len(known) < len(stored)
        if were_merged or has_surplus(stored, known):
            part.is_opaque, part.has_unknown, part.records = True, True, records
        return part
    kind: Any = type(value)
    names = wire_names(kind)
    if isinstance(known, dict):
        # With `omit_defaults`, `known` lacks some declared fields. Those are not unknown, so `names` rules them out.
        # But a record in one of them may have unknown fields, so `omitted` finds those records.
        part.fields = {name: item for name, item in stored.items() if name not in known and name not in names}
        for name, (item, tree) in omitted(value, known).items():
            if name in stored:
                part.inner[name] = decoded_part(item, tree, stored[name])
    elif is_record(value):
        part.fields = dict(list(enumerate(stored))[array_length(value) :])  # An array's unknown fields are at its end.
    for step, item in objects.items():
        is_stored = step in sources if isinstance(sources, dict) else step < len(sources)
        if is_stored and isinstance(known[step], dict | list):
            part.inner[step] = decoded_part(item, known[step], sources[step])
    part.has_unknown = bool(part.fields) or any(item.has_unknown for item in part.inner.values())
    return part


def records_in(value: Any) -> list[Any]:
    """The records inside a value, at any depth, without the value itself."""
    return [item for item in objects_in(value)[1:] if is_record(item)]


def array_length(record: Any) -> int:
    """How many items this release writes for a Struct that is stored as an array."""
    return len(record.__struct_fields__) + (record.__struct_config__.tag is not None)


def item_sources(value: Any, items: dict[Any, Any], known: list[Any], stored: list[Any]) -> list[Any] | None:
    """The stored tree that each item of a collection was read from; None if that cannot be known.

    An item's unknown fields are in its stored JSON, but that need not be at the item's own position, because a set has
    its own order, and a validator may sort or filter a list. Here, a validator sorts by name, and `serial` is unknown:

        stored   [{"name":"bb","serial":2}, {"name":"aa","serial":1}]   what the store has
        known    [{"name":"aa"}, {"name":"bb"}]                         what this release writes for the decoded list
        result   [{"name":"aa","serial":1}, {"name":"bb","serial":2}]   `stored` in the order of `known`

    So we decode each stored tree on its own, and match it with the item that has the same class and content.

    The result has one tree for each item of `known`, in that order.

    items: the `children` of the collection, which are its objects in the order of `known`.
    """
    if known == stored or not any(isinstance(item, dict | list) for item in known):
        return known
    is_set = isinstance(value, set | frozenset)
    may_be_in_order = len(known) == len(stored) and (not is_set or len(known) == 1)
    if may_be_in_order and len(known) == 1:
        return stored  # A single item can only have come from the single stored tree.
    # `readings` has, for each stored tree, those of the `contents` that it gives when it is decoded alone.
    contents = [(type(item), to_json(tree)) for item, tree in zip(items.values(), known, strict=True)]
    kinds, distinct_contents = {kind for kind, _ in contents}, set(contents)
    # A reading is empty if the tree gives none of the items when it is decoded alone. That happens if its class is
    # generic or has a random default, or if an outer validator changes it. We then compare the trees themselves.
    readings = [{(kind, read_as(kind, tree)) for kind in kinds} & distinct_contents for tree in stored]

    def is_in_place(index: int) -> bool:
        """Whether the stored tree at this index can be the source of the item at the same index."""
        if readings[index]:
            return contents[index] in readings[index]
        return _agree(stored[index], known[index]) or is_dump_of(items[index], stored[index], known[index])

    if may_be_in_order and all(map(is_in_place, range(len(stored)))):
        return stored  # Nothing has moved, which is the usual case.
    return _search_sources(contents, known, stored, readings)


def _search_sources(
    contents: list[tuple[type, bytes]], known: list[Any], stored: list[Any], readings: list[set[Any]]
) -> list[Any] | None:
    """`item_sources` for items that have moved. `contents` goes with `known`, and `readings` with `stored`."""
    # For each content, this has all stored trees that it may have been read from.
    sources: dict[tuple[type, bytes | None], list[Any]] = defaultdict(list)
    for tree, reading in zip(stored, readings, strict=True):
        matches = reading or {contents[index] for index, item in enumerate(known) if _agree(tree, item)}
        for content in matches:
            sources[content].append(tree)
    found = []
    for content in contents:
        trees = sources[content]
        if not trees or any(tree != trees[0] for tree in trees):
            return None  # The item has no source, or several that differ in their unknown fields.
        found.append(trees[0])
    return found


def _agree(stored: Any, known: Any) -> bool:
    """Whether two trees are the same in the parts that both have.

    An array may stand for a set, so it is also enough if each known item agrees with some stored item.
    """
    if isinstance(stored, dict) and isinstance(known, dict):
        return all(_agree(stored[name], known[name]) for name in stored.keys() & known.keys())
    if isinstance(stored, list) and isinstance(known, list):
        agrees_in_order = all(map(_agree, stored, known))
        return agrees_in_order or all(any(_agree(old, item) for old in stored) for item in known)
    return bool(stored == known)
