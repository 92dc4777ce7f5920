"""Keeps the fields that another release has stored when this release rewrites a row.

During a deploy, a new release stores `{"name":"Ann","phone":"1"}`, while the old release has no `phone` yet. If the old
release changes the name, it must write the phone back too. That takes two steps:

1. When a row is read, `UnknownFields.read` matches its objects with the stored JSON (json_trees.py). Each record gets a
   `DecodedPart`, which holds the fields that it did not decode.
2. At the commit, `UnknownFields.merge` matches the objects of each changed row with its new JSON, and adds the fields
   of each record's part.

So unknown fields belong to the *object* that was decoded, as in Protocol Buffers, and follow it to another position or
another row. The hard case is a record that the method has made, as with `dataclasses.replace`. It *inherits* the fields
of the record whose place it takes. The exception is a *removed* field, which an earlier release of the class had: a
program that erases a person with a blank record must not keep that person's old phone number. If we cannot tell whose
fields are whose, the command is refused, because a wrong guess would give one person's data to another.

So a record that a command writes gets its unknown fields in the first of these ways that applies:

1. If it was read, it keeps its own.
2. If it is new, it inherits those of the record that was at its place, provided that no row holds that one any more, or
   that the new record was clearly made from it. In a list, `_earlier_items` decides which record that is.
3. Otherwise it gets none. `refuse_stray_copies` and `refuse_moved_equals` then check that it is no copy of a record
   whose fields would be lost.

We recognise a copy by identity, because `replace` and its like put the very same objects into the new record's fields.
At the end, `_merged_row` checks that the added fields do not change what this release reads.

A `TypedDict` drops unknown keys too, so a dict counts as a record here. As in json_trees.py, a *tree* is parsed JSON,
a *place* is a name or an index in it, and `children(value, tree)` gives the object that was written to each place.
"""

from __future__ import annotations

from collections import ChainMap, Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace
from enum import Enum
from itertools import islice
from typing import Any

import msgspec

from quorate.replicated.encoding.json_trees import (
    Envelope,
    canonical,
    children,
    constants,
    content_of,
    has_surplus,
    is_record,
    members,
    omitted,
    parse,
    read_as,
    stored_items,
    unwrapped,
    wire_names,
)
from quorate.replicated.encoding.json_trees import parts_of as objects_in
from quorate.replicated.encoding.values import SCALARS, MissingFields, ValueCodec, to_json


@dataclass(slots=True, eq=False)
class DecodedPart:
    """A record or a collection as it was read. We call this a *part*, and the program's own `value` an *object*."""

    value: Any
    known: Any
    """Its JSON as this release writes it."""
    stored: Any
    """Its JSON as the store has it."""
    fields: dict[Any, Any] = field(default_factory=dict)
    """The unknown fields by name, or by position in a record that is stored as an array."""
    inner: dict[Any, DecodedPart] = field(default_factory=dict)
    """The parts of the records and collections in it, by their places in its JSON."""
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
    """The names of the removed fields of its record's class, which a new record does not inherit. Set by `merge`."""

    def heritable_fields(self) -> dict[Any, Any]:
        """The unknown fields that a new record inherits.

        That includes those in an `Envelope`, the object into which a serializer has wrapped the record's fields.
        """
        envelopes = (inner.fields for inner in self.inner.values() if isinstance(inner.value, Envelope))
        fields = ChainMap(self.fields, *envelopes)
        return {name: item for name, item in fields.items() if str(name) not in self.removed}

    def for_heir(self) -> DecodedPart:
        """A copy of the part without the removed fields, for an *heir*, which is a new record that inherits from it."""
        fields = {name: item for name, item in self.fields.items() if str(name) not in self.removed}
        if fields and isinstance(self.stored, list):
            # In an array, a removed field becomes null, because the items after it must keep their positions.
            fields = {position: fields.get(position) for position in self.fields}
        return replace(self, fields=fields)


@dataclass(slots=True)
class RowWrite:
    """A row that is about to be written."""

    key: str
    codec: ValueCodec
    value: Any
    raw: bytes
    """The value's JSON, still without unknown fields."""
    gaps: MissingFields
    """The fields that `raw` lacks because their default is only in the class, and not in the record's `__dict__`. They
    are filled in last, because we compare `raw` with the `known` JSON of the rows that were read, which lacks them too.
    """
    before: DecodedPart | None
    """The `DecodedPart` of the whole row that the store has at this key, or None unless that row has unknown fields."""
    displaced: list[Any]
    """The values that the run has overwritten at the key, the oldest first."""
    was_deleted: bool
    """Whether the run has deleted the row before it assigned this value."""


class _AmbiguousOwnerError(Exception):
    """We cannot tell which record some unknown fields belong to. The text says why, and what to do."""


_ADVICE_FOR_COPIES = "change that record in place, or use separate commands to remove, move and replace records"
_ADVICE_FOR_WHOLE_ROWS = (
    "read the row and change it in place within the command, or `del` the row first if you want to drop those fields"
)


class UnknownFields(msgspec.Struct, eq=False):
    """The unknown fields of all rows that one run has read.

    `merge` needs a list of the objects in every row that was read, to tell them from new ones. Listing them is slow and
    mostly in vain, so a run begins to list only once it has `found` an unknown field. If it `has_skipped` a row by
    then, the caller runs the method again with `lists_all`, which lists them from the start.

    msgspec gives each instance its own copy of the empty collections that are the defaults below.
    """

    lists_all: bool
    found: bool = False
    """Whether any row so far has had unknown fields. In most runs, none has."""
    has_skipped: bool = False
    """Whether it has left out the objects of a row, and so cannot `merge`."""
    _read: list[list[Any]] = []
    """The objects of each row, also of rows without unknown fields, because a record that was read never inherits."""
    _parts: dict[int, DecodedPart] = {}
    """The part of each object in a row with unknown fields, by the object's id. A part keeps its object alive, so no id
    is reused."""
    _in_opaque: set[int] = set()
    """The ids of the records whose unknown fields we could not find, so that they must not be written on their own."""
    _references: Counter[int] | None = None
    """The result of `references`. It covers the first `_counted_rows` of `_read` and `_counted_parts` of `_parts`."""
    _counted_rows: int = 0
    _counted_parts: int = 0

    def read(self, value: Any, stored: bytes, known: bytes) -> tuple[list[Any] | None, DecodedPart | None]:
        """Note a value before the method gets it. stored, known: its JSON in the store, and as this release writes it.

        Returns its objects, or None if they were not listed, and its part if it has unknown fields.
        """
        part = None if stored == known else self.replaced(value, stored, known)  # This may set `found`.
        if not (self.found or self.lists_all):
            self.has_skipped = True
            return None, None
        objects = objects_in(value)
        self._read.append(objects)
        if part is not None:
            self._register(part)
        return objects, part

    def replaced(self, value: Any, stored: bytes, known: bytes) -> DecodedPart | None:
        """Return the part of a row's old value, from which the new value inherits, or None if it has no unknown fields.

        This is the first half of `read`, and does not note the value's objects. That is enough for a row that the
        method has replaced without reading it, because the method cannot hold any of them.
        """
        if stored == known:
            return None
        stored_tree, known_tree = parse(stored), parse(known)
        if canonical(stored_tree) == canonical(known_tree):
            return None  # Another process orders a set differently.
        part = _decoded_part(value, known_tree, stored_tree)
        self.found |= part.has_unknown
        return part if part.has_unknown else None

    def merge(self, writes: list[RowWrite], unchanged: Iterable[list[Any]]) -> Iterator[tuple[str, bytes]]:
        """Return the key and the JSON of each written row, with its unknown fields.

        Raises TypeError if we cannot tell which record owns some of those fields.

        unchanged: The objects of each row that was read, still exists, and is not written.
        """
        alive = {id(item) for objects in (*unchanged, *(objects_in(row.value) for row in writes)) for item in objects}
        were_read = {id(item) for objects in self._read for item in objects}
        # All codecs of one class share their `removed_fields`, so this takes each class once.
        removed_by_class = {id(write.codec.removed_fields): write.codec.removed_fields for write in writes}
        for removed in removed_by_class.values():
            if removed:
                self._note_removed(removed, writes)
        merge = _Merge(self._parts, self._in_opaque, were_read, alive)
        # A record may move between rows, so we can tell whose fields would be lost only once all rows are planned.
        plans = [(write, merge.plan(write)) for write in writes]
        merge.refuse_stray_copies()
        merge.refuse_moved_equals()
        return ((write.key, _merged_row(write, tree, additions)) for write, (tree, additions) in plans)

    def references(self) -> Counter[int]:
        """Count the references that this object keeps to each object of the rows, by the object's id.

        A savepoint uses reference counts to find out whether the method still holds a row, and has to discount these.
        """
        if self._references is None:
            self._references = Counter()
        # Rows and parts are only ever added, so we count just those that are new since the last call.
        for objects in self._read[self._counted_rows :]:
            self._references.update(map(id, objects))
        for part in islice(reversed(self._parts.values()), len(self._parts) - self._counted_parts):
            self._references.update(map(id, (part.value, *part.held.values(), *part.records)))
        self._counted_rows, self._counted_parts = len(self._read), len(self._parts)
        return self._references

    def _note_removed(self, removed: dict[type, set[str]], writes: list[RowWrite]) -> None:
        """Tell each part with unknown fields which of them its class has removed, and so must not pass on."""
        waiting = [*self._parts.values(), *(write.before for write in writes if write.before)]
        seen: set[DecodedPart] = set()
        while waiting:
            part = waiting.pop()
            if part.has_unknown and part not in seen:
                seen.add(part)
                part.removed = next((removed[cls] for cls in type(part.value).__mro__ if cls in removed), part.removed)
                waiting += part.inner.values()

    def _register(self, part: DecodedPart) -> None:
        """Add a part and its inner parts to `_parts`, so that `merge` finds each by its object."""
        if type(part.value) not in SCALARS and not isinstance(part.value, Envelope):
            first = self._parts.setdefault(id(part.value), part)
            if (first.has_unknown or part.has_unknown) and first.stored != part.stored:
                # A validator has returned the same object for two stored records, so its fields are ambiguous.
                self._in_opaque.add(id(part.value))
        self._in_opaque.update(map(id, part.records))
        for inner in part.inner.values():
            self._register(inner)


def _decoded_part(value: Any, known: Any, stored: Any) -> DecodedPart:
    """Match a value with its stored JSON, and collect the unknown fields at each depth."""
    value = unwrapped(value)
    part = DecodedPart(value, known, stored, held=members(value) if is_record(value) else {})
    if type(known) is not type(stored) or not isinstance(known, dict | list):
        return part  # The value is written as a scalar, or in another form than it was stored in.
    objects = children(value, known)
    # This has the stored tree for each place of `known`. A collection's items may be stored in another order.
    sources: Any = stored
    if objects is not None and isinstance(known, list) and not is_record(value):
        sources = stored_items(value, objects, known, stored)
    if objects is None or sources is None:
        # We cannot match the items. That matters only if something would be lost, as when a set has merged two records
        # that differ only in unknown fields.
        records = _records_in(value)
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
                part.inner[name] = _decoded_part(item, tree, stored[name])
    elif is_record(value):
        part.fields = dict(list(enumerate(stored))[_array_length(value) :])  # An array's unknown fields are at its end.
    for place, item in objects.items():
        is_stored = place in sources if isinstance(sources, dict) else place < len(sources)
        if is_stored and isinstance(known[place], dict | list):
            part.inner[place] = _decoded_part(item, known[place], sources[place])
    part.has_unknown = bool(part.fields) or any(item.has_unknown for item in part.inner.values())
    return part


def _records_in(value: Any) -> list[Any]:
    return [item for item in objects_in(value)[1:] if is_record(item)]


def _array_length(record: Any) -> int:
    """How many items this release writes for a Struct that is stored as an array."""
    return len(record.__struct_fields__) + (record.__struct_config__.tag is not None)


@dataclass(slots=True)
class _Addition:
    """The unknown fields of `part` go to `tree`, the new JSON of `value`."""

    part: DecodedPart
    value: Any
    tree: Any


class _Merge:
    """Finds the owners of unknown fields in the rows that a command writes.

    An object is *alive* if some row holds it after the command, and *gone* if none does. An *orphan* is a gone record
    whose unknown fields no other record has inherited.

    parts, in_opaque: as in `UnknownFields`.
    were_read: the ids of all objects that were read.
    alive: the ids of all objects that are alive.
    """

    def __init__(
        self, parts: dict[int, DecodedPart], in_opaque: set[int], were_read: set[int], alive: set[int]
    ) -> None:
        self._parts, self._in_opaque, self._were_read, self._alive = parts, in_opaque, were_read, alive
        self._inherited: set[DecodedPart] = set()
        """The parts whose fields some written record has got, whether as their owner or as an heir."""
        self._new: list[tuple[RowWrite, Any, DecodedPart | None]] = []
        """The records that the method made, and the part that each inherits."""
        self._unplaced: list[tuple[RowWrite, Any, Any]] = []
        """The new records that inherit nothing, each with its JSON."""

    def plan(self, write: RowWrite) -> tuple[Any, list[_Addition]]:
        """The tree of a row's new JSON, and the unknown fields to add to the records in that tree."""
        tree, additions = parse(write.raw), list[_Addition]()
        before = write.before
        # After `users[1] = users.pop(2)` and then `users[1] = replace(users[1], age=3)`, the new record has taken the
        # place of the record from row 2, and must inherit from that one. So the last such value that was read counts.
        for value in map(unwrapped, write.displaced):
            if id(value) in self._were_read:
                before = self._parts.get(id(value))
        try:
            self._visit(write, write.value, tree, before, additions)
        except _AmbiguousOwnerError as error:
            raise _refusal(write, str(error)) from None
        return tree, additions

    def refuse_stray_copies(self) -> None:
        """Raise TypeError if a new record may be a copy of a removed one, whose fields would be lost or swapped.

        An example is `users[2] = replace(users.pop(1), age=3)`. The copy gives itself away, because its `name` is the
        very object that the removed record had.
        """
        # This finds the gone records that have fields to pass on by what they held: (class, field, id of its object).
        gone_by_member: dict[tuple[type, Any, int], list[DecodedPart]] = defaultdict(list)
        for part in self._parts.values():
            if part.heritable_fields() and id(part.value) not in self._alive:
                for name, item in part.held.items():
                    if _suggests_copy(item, part.value):
                        gone_by_member[type(part.value), name, id(item)].append(part)
        if not gone_by_member:
            return
        for write, record, inherited in self._new:
            if inherited is not None and _is_made_from(record, inherited):
                continue  # It is a copy of the record whose place it has taken, so it has the right fields.
            for name, item in members(record).items():
                for part in gone_by_member.get((type(record), name, id(item)), ()):
                    if self._is_stray_copy(write, record, inherited, part):
                        kind = type(record).__name__
                        why = f"a new {kind} may be a copy of a removed record that had {_field_list(part)}"
                        raise _refusal(write, f"{why}; {_ADVICE_FOR_COPIES}")

    def _is_stray_copy(self, write: RowWrite, record: Any, inherited: DecodedPart | None, gone: DecodedPart) -> bool:
        """Whether a new record may be a copy of the record `gone`, without getting its unknown fields.

        inherited: The part from which the new record inherits by its place, if any.
        """
        if inherited is not None:
            # The record would get the fields of another record, instead of those of its original.
            return _is_made_from(record, gone) and gone.heritable_fields() != inherited.heritable_fields()
        if gone in self._inherited:
            return False  # Another record has got the fields, so they are not lost.
        # `del` is the way to drop unknown fields on purpose, so after it only a certain copy counts.
        return _is_made_from(record, gone) if write.was_deleted else _may_be_copy(record, gone)

    def refuse_moved_equals(self) -> None:
        """Raise TypeError if a new record that inherits nothing equals an orphan in the same row.

        It is then probably that record at another place, as after the row has been to a browser and back, and its
        unknown fields would be lost.
        """
        # For each row's key, this has the row's orphans by their class and their JSON.
        lost: dict[str, dict[tuple[type, bytes], DecodedPart]] = {}
        for write, record, tree in self._unplaced:
            if write.key not in lost:
                orphans = () if write.before is None else self._orphans(write.before)
                lost[write.key] = {(type(part.value), canonical(part.known)): part for part in orphans}
            if not lost[write.key]:
                continue
            part = lost[write.key].get((type(record), canonical(tree)))
            if part:
                why = f"a new {type(record).__name__} equals a record in another place that had {_field_list(part)}"
                raise _refusal(write, f"{why}; {_ADVICE_FOR_WHOLE_ROWS}")

    def _orphans(self, part: DecodedPart) -> Iterator[DecodedPart]:
        """The orphans in a part, at any depth."""
        if part.heritable_fields() and part not in self._inherited and id(part.value) not in self._alive:
            yield part
        for inner in part.inner.values():
            yield from self._orphans(inner)

    def _visit(
        self, write: RowWrite, value: Any, tree: Any, before: DecodedPart | None, additions: list[_Addition]
    ) -> None:
        """Collect the additions for a value and all that it holds. before: the part that was read at this place."""
        value = unwrapped(value)
        # First we find the value's part. An opaque one can only be written back whole.
        part = self._part_for(value, before)
        if part is not None and part.is_opaque:
            if self._is_unchanged(value, tree, part):
                additions.append(_Addition(part, value, tree))
                return
            if tree:  # An emptied collection has no records left that could own the fields.
                raise _AmbiguousOwnerError(_why_opaque(value))
        inner = children(value, tree) if isinstance(tree, dict | list) else None
        if inner is None:
            # The value is written as a scalar, or a serializer has changed its form, as from a record to an array. So
            # none of its objects has a place for unknown fields.
            self._refuse_hidden(value, placed=())
            return
        # Then a record gets the unknown fields of that part. Only an heir does without the removed ones.
        if is_record(value):
            self._note_record(write, value, tree, part)
            if part is not None and part.fields:
                is_heir = part.value is not value and bool(part.removed)
                additions.append(_Addition(part.for_heir() if is_heir else part, value, tree))
        # Then we visit what the value holds. `earlier` has the part that was read at each place inside the value, from
        # which a new item may inherit.
        earlier = {} if part is None else part.inner
        if part is not None and part.has_unknown and isinstance(tree, list) and not is_record(value):
            earlier = self._earlier_items(value, inner, tree, part)
        for place, item in inner.items():
            if type(item) not in SCALARS or isinstance(tree[place], dict | list):
                self._visit(write, item, tree[place], earlier.get(place), additions)
        visited = [*inner.values(), *self._visit_omitted(write, value, tree, earlier, additions)]
        # `children` gives None for a single place that a serializer has made up, such as a computed field.
        has_made_up_places = any(item is None and tree[place] is not None for place, item in inner.items())
        if has_made_up_places:
            self._check_made_up_places(value, visited, part)

    def _visit_omitted(
        self, write: RowWrite, value: Any, tree: Any, earlier: dict[Any, DecodedPart], additions: list[_Addition]
    ) -> list[Any]:
        """Visit the records that a record's JSON leaves out because they equal a default, and return them.

        If such a record has unknown fields, it is added to `tree` after all, so that those have a place.
        """
        left_out = omitted(value, tree) if isinstance(tree, dict) else {}
        for name, (item, inner) in left_out.items():
            count = len(additions)
            self._visit(write, item, inner, earlier.get(name), additions)
            if len(additions) > count:
                tree[name] = inner
        return [item for item, _ in left_out.values()]

    def _note_record(self, write: RowWrite, record: Any, tree: Any, part: DecodedPart | None) -> None:
        """Note a written record and the part that it gets, for `refuse_stray_copies` and `refuse_moved_equals`."""
        if id(record) not in self._were_read and not isinstance(record, Envelope):
            self._new.append((write, record, part))
            if part is None:
                self._unplaced.append((write, record, tree))
        if part is not None:
            self._inherited.add(part)

    def _is_unchanged(self, value: Any, tree: Any, part: DecodedPart) -> bool:
        """Whether a value is the opaque part that was read, or a deep copy of it.

        Equal JSON is not enough, because two records that look alike may have been swapped, while their unknown fields
        would stay in place. So the value must hold the very same records, or else only new ones.
        """
        now, then = [id(item) for item in _records_in(value)], [id(item) for item in part.records]
        if isinstance(value, set | frozenset):
            is_equal, has_its_records = canonical(tree) == canonical(part.known), set(now) == set(then)
        else:
            is_equal, has_its_records = tree == part.known, now == then
        return is_equal and (has_its_records or self._were_read.isdisjoint(now))

    def _part_for(self, value: Any, before: DecodedPart | None) -> DecodedPart | None:
        """An object's own part, or else the one that it inherits, or None. before: the part that was at its place."""
        if id(value) in self._in_opaque:
            raise _AmbiguousOwnerError(_why_opaque(value))
        # Python has only one empty tuple, so its id does not show that it is the one that was read.
        is_shared_constant = isinstance(value, tuple | frozenset) and not value
        if not is_shared_constant:
            if id(value) in self._parts:
                return self._parts[id(value)]
            if id(value) in self._were_read:
                return None  # It was read from a row without unknown fields.
        # The method has made this object. A new collection takes the place of the old one, so that its items can
        # inherit. A new record inherits only from a record of its own class.
        if before is None or not (is_record(value) or is_record(before.value)):
            return before
        if type(value) is not type(before.value) and not (isinstance(value, dict) and isinstance(before.value, dict)):
            return None
        if id(before.value) not in self._alive or _is_made_from(value, before):
            return before
        # The old record lives on elsewhere. The new one may be a copy of it or a stranger, and we must not guess.
        if before.heritable_fields() and _may_be_copy(value, before):
            raise _AmbiguousOwnerError(
                f"a new {type(value).__name__} may be a copy of the record that it has displaced; {_ADVICE_FOR_COPIES}"
            )
        return None  # The fields have moved away with their record.

    def _check_made_up_places(self, value: Any, visited: list[Any], part: DecodedPart | None) -> None:
        """Refuse a value if a record with unknown fields may be hidden in a place that its serializer has made up.

        visited: the objects at the value's other places. part: the value's own part, if it has one.
        """
        if part is not None and any(inner.is_opaque for inner in part.inner.values()):
            return  # They are kept with the opaque part.
        placed = {id(item) for child in visited for item in objects_in(child)}
        placed.add(id(value))  # The value has been visited too, so its own unknown fields have a place.
        self._refuse_hidden(value, placed)

    def _refuse_hidden(self, value: Any, placed: Collection[int]) -> None:
        """Refuse a value if an object in it has unknown fields, but no place in the JSON.

        placed: the ids of the objects that do have a place.
        """
        for item in objects_in(value):
            if id(item) in placed:
                continue
            if id(item) in self._in_opaque:
                raise _AmbiguousOwnerError(_why_opaque(item))
            hidden = self._parts.get(id(item))
            if hidden is not None and (hidden.fields or hidden.heritable_fields()):
                raise _AmbiguousOwnerError(
                    f"a serializer leaves no place for {_field_list(hidden)} of {type(item).__name__}; run this "
                    "command with a release that knows those fields"
                )

    def _can_inherit(self, item: Any, *, counts_collections: bool) -> bool:
        """Whether an item is a new record or holds one.

        counts_collections: whether a new dict or list counts too. Most dicts are no `TypedDict`, so they count only if
            a gone dict had unknown keys, or a gone part was opaque.
        """
        if type(item) in SCALARS or id(item) in self._were_read:
            return False
        new = (inner for inner in objects_in(item) if id(inner) not in self._were_read)
        return any(counts_collections or (is_record(inner) and not isinstance(inner, dict)) for inner in new)

    def _has_orphans(self, part: DecodedPart) -> bool:
        """Whether a part has unknown fields, at any depth, whose record is gone."""
        if not part.has_unknown or id(part.value) in self._alive:
            return False
        return bool(part.heritable_fields()) or part.is_opaque or any(map(self._has_orphans, part.inner.values()))

    def _earlier_items(
        self, value: Any, items: dict[Any, Any], tree: list[Any], part: DecodedPart
    ) -> dict[Any, DecodedPart]:
        """The part that each new item of a list, tuple or set takes the place of.

        A position alone does not tell, because the method may have inserted, removed or sorted items too. Suppose that
        the row `rows[k]` is the list `items` of `Item("aa")` and `Item("bb")`, whose unknown serials are 1 and 2:

            edit                                              serials   why
            items.reverse()                                   2, 1      No item is new.
            items[0] = Item("cc")                             1, 2      Only one item has left, and none has moved.
            items.pop(0); items.append(Item("cc"))            2, none   The positions have shifted.
            items[:] = deepcopy(items[::-1])                  2, 1      `_pair_equal`
            items[:] = [replace(i, count=5) for i in items]   1, 2      `_pair_by_position`
            items[:] = [Item("cc"), Item("dd")]               refused   `_pair_by_position` finds a tie.
            rows[k] = [Item("cc")]                            refused   `_refuse_changed_copies`

        items, tree: the collection's present objects by their places, and its new JSON. part: how it was read.
        """
        items = {place: unwrapped(item) for place, item in items.items()}
        present = {id(item) for item in items.values()}
        # These old items have left this collection. They may still be alive in another place.
        left = {place: inner for place, inner in part.inner.items() if id(inner.value) not in present}
        had_unknown_keys = any(map(_has_unknown_keys, left.values()))
        new = [place for place, item in items.items() if self._can_inherit(item, counts_collections=had_unknown_keys)]
        if not new or not any(inner.has_unknown for inner in left.values()):
            return {}  # There is no heir, or nothing to inherit.
        # The collection keeps its places if it has an order and its old length, and each remaining item is where it
        # was.
        keeps_places = (
            not isinstance(value, set | frozenset)
            and len(tree) == len(part.known)
            and all(place in left or items[place] is inner.value for place, inner in part.inner.items())
        )
        is_named_tuple = hasattr(value, "_fields")
        if keeps_places and (len(left) == 1 or tree == part.known or is_named_tuple):
            # The positions are reliable: only one item has left, as after `items[2] = replace(items[2], done=True)`, or
            # the JSON is as it was, or each position is a field with a name.
            return left
        if not any(map(self._has_orphans, left.values())):
            return {}  # The old items have moved elsewhere, with their fields.

        # We pair the new items with the gone ones: the equal items first, and then the rest by their positions.
        gone = {place: inner for place, inner in left.items() if id(inner.value) not in self._alive}
        found = _pair_equal({place: (items[place], tree[place]) for place in new}, gone, keeps_places)
        taken = set(found.values())
        unpaired_old = {place: inner for place, inner in gone.items() if inner not in taken}
        unpaired_new = {place: items[place] for place in new if place not in found}
        if keeps_places:
            return found | self._pair_by_position(unpaired_new, tree, unpaired_old)
        is_all_new = id(value) not in self._were_read and self._were_read.isdisjoint(present)
        if is_all_new:
            self._refuse_changed_copies(value, unpaired_new.values(), unpaired_old.values())
        return found

    def _refuse_changed_copies(self, collection: Any, new: Iterable[Any], gone: Iterable[DecodedPart]) -> None:
        """Refuse a wholly new collection if one of its items may be a changed copy of an orphan.

        Such a collection may have been edited in a browser. A changed item then has no object in common with its
        original, so `refuse_stray_copies` would not notice that it is a copy.
        """
        lost_classes = {type(part.value) for part in gone if self._has_orphans(part)}
        if any(type(item) in lost_classes for item in new):
            raise _AmbiguousOwnerError(
                f"a new {type(collection).__name__} has items that may be changed copies of the old items; "
                f"{_ADVICE_FOR_WHOLE_ROWS}"
            )

    def _pair_by_position(
        self, new: dict[Any, Any], tree: list[Any], gone: dict[Any, DecodedPart]
    ) -> dict[Any, DecodedPart]:
        """Pair each new item with the old one at its position, if it resembles that one more than any other."""
        found = {}
        for place, item in new.items():
            candidates = [part for part in gone.values() if type(part.value) is type(item)]
            if not any(map(self._has_orphans, candidates)):
                continue
            # `own` is the old item at this position. If it is missing or of another class, any candidate beats it.
            own = gone.get(place)
            likeness = _likeness(tree[place], own) if own in candidates else -1
            if any(_likeness(tree[place], part) >= likeness for part in candidates if part is not own):
                raise _AmbiguousOwnerError(
                    "several items of a list were replaced together, so it is unclear which old item each one "
                    f"replaces; {_ADVICE_FOR_COPIES}"
                )
            assert own is not None, "any candidate would have beaten a likeness of -1"
            found[place] = own
        return found


def _has_unknown_keys(part: DecodedPart) -> bool:
    """Whether a dict or a collection, at any depth, has something unknown that belongs to no record in it."""
    is_owner = part.is_opaque or (isinstance(part.value, dict) and bool(part.fields))
    return is_owner or any(map(_has_unknown_keys, part.inner.values()))


def _pair_equal(
    new: dict[Any, tuple[Any, Any]], gone: dict[Any, DecodedPart], keeps_places: bool
) -> dict[Any, DecodedPart]:
    """Pair new items with the equal ones that are gone, as after a deep copy. Returns the old part for each place.

    new: the object and the tree of each new item, by its place.
    """
    # Group the old parts and the new places by class and content, so that each group has items that look alike.
    old: dict[tuple[type, bytes], list[DecodedPart]] = defaultdict(list)
    for part in gone.values():
        old[type(part.value), content_of(part.value, part.known)].append(part)
    places: dict[tuple[type, bytes], list[Any]] = defaultdict(list)
    for place, (item, tree) in new.items():
        places[type(item), content_of(item, tree)].append(place)
    found: dict[Any, DecodedPart] = {}
    for content, heirs in places.items():
        parts = old.get(content, [])
        # Among equal items, any pairing will do if their unknown fields are equal too, or if none has moved.
        have_stayed = keeps_places and [gone.get(place) for place in heirs] == parts
        pairing_matters = len(heirs) > len(parts) or any(part.stored != parts[0].stored for part in parts)
        if pairing_matters and not have_stayed and any(part.has_unknown for part in parts):
            raise _AmbiguousOwnerError(f"items that look alike were replaced by copies; {_ADVICE_FOR_COPIES}")
        found.update(zip(heirs, parts, strict=False))
    return found


def _likeness(tree: Any, part: DecodedPart | None) -> int:
    """The number of fields in which a new item equals an old one."""
    known = None if part is None else part.known
    if isinstance(tree, dict) and isinstance(known, dict):
        return sum(name in known and known[name] == item for name, item in tree.items())
    if isinstance(tree, list) and isinstance(known, list):
        return sum(item == other for item, other in zip(tree, known, strict=False))
    return 0


def _shared(record: Any, part: DecodedPart) -> list[Any]:
    """The objects that a new record shares with an old one, as after `replace`, `evolve` or `model_copy`."""
    return [item for name, item in members(record).items() if name in part.held and item is part.held[name]]


def _is_made_from(record: Any, part: DecodedPart) -> bool:
    """Whether a new record holds an object that it can only have from the old one."""
    return any(_suggests_copy(item, record) and not _is_interned(item) for item in _shared(record, part))


def _may_be_copy(record: Any, part: DecodedPart) -> bool:
    """Whether a new record may be a copy of an old one. This is weaker than `_is_made_from`.

    Two records may share a small number or a letter by chance, so that counts only if at most one field differs.
    """
    shared = _shared(record, part)
    return _is_made_from(record, part) or (
        any(_suggests_copy(item, record) for item in shared) and len(shared) >= len(part.held) - 1
    )


def _suggests_copy(item: Any, record: Any) -> bool:
    """Whether two records that share this object may be copies.

    That does not follow for None, a bool, an enum's member, an empty value, or a default or a `Literal` of the record's
    class, because unrelated records share those too.
    """
    kind: Any = type(record)
    if item is None or isinstance(item, bool | Enum) or any(item is constant for constant in constants(kind)):
        return False
    return bool(item) if isinstance(item, int | str | bytes | tuple | frozenset) else True


def _is_interned(item: Any) -> bool:
    """Whether Python keeps only one object with this value, as for small numbers and single letters."""
    if isinstance(item, int):
        return -5 <= item <= 256
    return isinstance(item, str | bytes) and len(item) == 1


type _FieldFilter = Callable[[tuple[type, Any]], bool]
"""Says whether to add an unknown field, given the record's class and the field's name."""


def _merged_row(write: RowWrite, tree: Any, additions: list[_Addition]) -> bytes:
    """The row with its unknown fields.  Raises TypeError unless these bytes read back as the value."""
    # `whole` is the row's JSON with its gaps filled, but still without unknown fields.
    whole = write.codec.fill(write.value, write.raw, write.gaps) if write.gaps else write.raw
    if not additions:
        return whole
    if write.gaps:
        _add_defaults(tree, parse(whole))
    plain = [addition.tree.copy() for addition in additions]  # Each `encode` starts again from these copies.

    # Each addition's tree is an object or an array inside `tree`, so `_fill` changes `tree` too.
    def encode(keeps: _FieldFilter) -> bytes:
        for addition, original in zip(additions, plain, strict=True):
            _fill(addition, original, keeps)
        return to_json(tree)

    raw = encode(lambda _: True)
    if write.codec.reads_back(write.value, raw):
        return raw
    return _without_interfering_fields(write, additions, encode)


def _without_interfering_fields(
    write: RowWrite, additions: list[_Addition], encode: Callable[[_FieldFilter], bytes]
) -> bytes:
    """The row without those unknown fields that change what this release reads.

    Usually such a field is not unknown after all, as when a validator turns an old `name` into `first_name` and
    `last_name`, and would undo the method's change of those. To find it, we begin without any unknown field, and add
    them one at a time.
    """
    owners = {(type(addition.value), name): addition.part for addition in additions for name in addition.part.fields}
    kept: set[tuple[type, Any]] = set()
    if not write.codec.reads_back(write.value, encode(kept.__contains__)):
        raise _refusal(write, _why_opaque(write.value))
    for (kind, name), part in owners.items():
        raw = encode({*kept, (kind, name)}.__contains__)
        if write.codec.reads_back(write.value, raw):
            kept.add((kind, name))
        # The field may be left out if it only changes a value, or if a validator has used it when the row was read.
        # Otherwise leaving it out would lose data.
        elif not (_has_same_classes(write, raw) or _was_used(part, name)):
            why = f"this release cannot read a {kind.__name__} that has {name!r:.80}"
            raise _refusal(write, f"{why}; run this command with a release that knows that field")
    return encode(kept.__contains__)


def _add_defaults(tree: Any, whole: Any) -> None:
    """Add to a tree the defaults that only `whole` has. This works in place, because the additions refer into it."""
    if isinstance(tree, dict) and isinstance(whole, dict):
        for name, item in whole.items():
            _add_defaults(tree.setdefault(name, item), item)
    elif isinstance(tree, list) and isinstance(whole, list):
        for own, item in zip(tree, whole, strict=False):
            _add_defaults(own, item)


def _fill(addition: _Addition, original: Any, keeps: _FieldFilter) -> None:
    """Reset a record's tree in place, and add the unknown fields that `keeps` accepts by their class and name."""
    part, value, tree = addition.part, addition.value, addition.tree
    fields = {name: item for name, item in part.fields.items() if keeps((type(value), name))}
    content = part.stored if part.is_opaque else original
    if isinstance(tree, dict):
        tree.clear()
        tree.update(content)
        tree.update({name: item for name, item in fields.items() if name not in content})
        return
    tree[:] = content
    if fields:
        # With `omit_defaults`, an array may end before its last known field. The unknown fields must keep their
        # positions, so the omitted values are written after all.
        values = msgspec.structs.astuple(value)
        missing = _array_length(value) - len(tree)
        tree.extend(values[len(values) - missing :])
        # For the same reason, a rejected field becomes null if a later one is kept.
        positions = [*part.fields]
        last_kept = positions.index(max(fields))
        tree.extend(map(fields.get, positions[: last_kept + 1]))


def _has_same_classes(write: RowWrite, raw: bytes) -> bool:
    """Whether `raw` can be read, and gives records of the same classes as the row's value has.

    An added field can make a union choose another member.
    """
    try:
        back = write.codec.decode(write.codec.with_stored_names(raw), write.key)
    except TypeError:
        return False
    return Counter(map(type, _records_in([back]))) == Counter(map(type, _records_in([write.value])))


def _was_used(part: DecodedPart, name: Any) -> bool:
    """Whether a record would have been read differently without a stored field."""
    if not isinstance(part.stored, dict) or isinstance(part.value, dict):
        return False
    without = {other: item for other, item in part.stored.items() if other != name}
    # `read_as` decodes a tree as a class, and returns the JSON of the result.
    return read_as(type(part.value), without) != read_as(type(part.value), part.stored)


def _field_list(part: DecodedPart) -> str:
    """A record's unknown fields, for a message. Those of an array have no names."""
    if not isinstance(part.stored, dict):
        return "further fields"
    return f"{', '.join(map(repr, part.heritable_fields() or part.fields)):.80}"


def _why_opaque(value: Any) -> str:
    return (
        f"the stored form of a {type(value).__name__} does not show which record each field belongs to; leave the "
        "value unchanged, or run this command with a release that knows those fields"
    )


def _refusal(write: RowWrite, why: str) -> TypeError:
    return TypeError(f"{write.codec.label} cannot keep the unknown fields of {write.key!r}: {why}")
