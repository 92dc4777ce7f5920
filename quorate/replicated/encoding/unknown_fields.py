"""Keeps the fields that other code has stored when this code rewrites a row.

Unknown fields belong to the object that was decoded, as in Protocol Buffers.  When a row is read, its value is laid
beside the stored JSON, and each record gets a `DecodedPart` that holds what it did not decode.  When a row is written,
its value is laid beside its new JSON, and each record gets back what its part holds.  A new record inherits from the
one whose place it takes, except for the fields that the class has removed: a blank record must not keep the phone
number of the person whom it erases.  If the owner of a field is in doubt, the command is refused.

A `TypedDict` drops unknown keys too, so a dict counts as a record here.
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
    parts_of,
    read_as,
    stored_items,
    unwrapped,
    wire_names,
)
from quorate.replicated.encoding.values import SCALARS, MissingFields, ValueCodec, to_json


@dataclass(slots=True, eq=False)
class DecodedPart:
    """A record or a collection as it was read."""

    value: Any
    known: Any
    """Its JSON as this code writes it."""
    stored: Any
    fields: dict[Any, Any] = field(default_factory=dict)
    """The unknown fields by name, or by position in a record that is stored as an array."""
    inner: dict[Any, DecodedPart] = field(default_factory=dict)
    held: dict[Any, Any] = field(default_factory=dict)
    """The objects in a record's fields, which a copy of the record shares."""
    is_opaque: bool = False
    """There are unknown fields in it whose records cannot be told, so it can only be kept as it is."""
    records: list[Any] = field(default_factory=list)
    """The records in an opaque part."""
    has_unknown: bool = False
    """Whether it has unknown fields, at any depth."""
    removed: Collection[str] = ()
    """The names of the fields that the class has removed from its record."""

    def heritable_fields(self) -> dict[Any, Any]:
        """The unknown fields that a new record inherits, with those in the record's envelope."""
        envelopes = (inner.fields for inner in self.inner.values() if isinstance(inner.value, Envelope))
        fields = ChainMap(self.fields, *envelopes)
        return {name: item for name, item in fields.items() if str(name) not in self.removed}

    def for_heir(self) -> DecodedPart:
        """The part as a new record gets it."""
        fields = {name: item for name, item in self.fields.items() if str(name) not in self.removed}
        if fields and isinstance(self.stored, list):
            # The later items of an array must keep their positions.
            fields = {position: fields.get(position) for position in self.fields}
        return replace(self, fields=fields)


@dataclass(slots=True)
class RowWrite:
    """A row that is about to be written."""

    key: str
    codec: ValueCodec
    value: Any
    raw: bytes
    gaps: MissingFields
    """They are filled last, since the rows that were read have them too."""
    before: DecodedPart | None
    """What the store has at the key."""
    displaced: list[Any]
    """The values that the run has overwritten at the key."""
    was_deleted: bool


class _AmbiguousOwnerError(Exception):
    """Nobody can know whose some unknown fields are."""


_COPIED = "change that record in place, or use separate commands to remove, move and replace records"
_IN_PLACE = (
    "read the row and change it in place within the command, or `del` the row first if you want to drop those fields"
)


class UnknownFields(msgspec.Struct, eq=False):
    """The unknown fields of all rows that one run has read.

    lists_all: list the objects of each row, also before any unknown field is found. That is slow, and mostly in vain.
    """

    lists_all: bool
    found: bool = False
    has_skipped: bool = False
    """Whether it has left out the objects of a row, and so cannot `merge`."""
    _read: list[list[Any]] = []
    """The objects of each row.  A record without unknown fields is no heir either, if it was read."""
    _parts: dict[int, DecodedPart] = {}
    _in_opaque: set[int] = set()
    _references: Counter[int] | None = None
    _counted_rows: int = 0
    _counted_parts: int = 0

    def read(self, value: Any, stored: bytes, known: bytes) -> tuple[list[Any] | None, DecodedPart | None]:
        """Note a value before the method gets it.  Returns its objects, and its part if it has unknown fields."""
        part = None if stored == known else self.replaced(value, stored, known)
        if not (self.found or self.lists_all):
            self.has_skipped = True
            return None, None
        objects = parts_of(value)
        self._read.append(objects)
        if part is not None:
            self._register(part)
        return objects, part

    def replaced(self, value: Any, stored: bytes, known: bytes) -> DecodedPart | None:
        """The part of a value that is overwritten unseen, if it has unknown fields."""
        if stored == known:
            return None
        stored_tree, known_tree = parse(stored), parse(known)
        if canonical(stored_tree) == canonical(known_tree):
            return None  # Another process orders a set differently.
        part = _find(value, known_tree, stored_tree)
        self.found |= part.has_unknown
        return part if part.has_unknown else None

    def merge(self, drafts: list[RowWrite], unchanged: Iterable[list[Any]]) -> Iterator[tuple[str, bytes]]:
        """The keys and bytes to store.  `unchanged` has the objects of the other rows that still exist."""
        alive = {id(item) for objects in (*unchanged, *(parts_of(row.value) for row in drafts)) for item in objects}
        were_read = {id(item) for objects in self._read for item in objects}
        for removed in {id(draft.codec.removed_fields): draft.codec.removed_fields for draft in drafts}.values():
            if removed:
                self._note_removed(removed, drafts)
        merge = _Merge(self._parts, self._in_opaque, were_read, alive)
        plans = [(draft, merge.plan(draft)) for draft in drafts]
        merge.refuse_stray_copies()
        merge.refuse_moved_equals()
        return ((draft.key, _checked(draft, *plan)) for draft, plan in plans)

    def references(self) -> Counter[int]:
        """How many references to each object are kept here until the run ends, by the object's id."""
        if self._references is None:
            self._references = Counter()
        for objects in self._read[self._counted_rows :]:
            self._references.update(map(id, objects))
        for part in islice(reversed(self._parts.values()), len(self._parts) - self._counted_parts):
            self._references.update(map(id, (part.value, *part.held.values(), *part.records)))
        self._counted_rows, self._counted_parts = len(self._read), len(self._parts)
        return self._references

    def _note_removed(self, removed: dict[type, set[str]], drafts: list[RowWrite]) -> None:
        waiting = [*self._parts.values(), *(draft.before for draft in drafts if draft.before)]
        seen: set[DecodedPart] = set()
        while waiting:
            part = waiting.pop()
            if part.has_unknown and part not in seen:
                seen.add(part)
                part.removed = next((removed[cls] for cls in type(part.value).__mro__ if cls in removed), part.removed)
                waiting += part.inner.values()

    def _register(self, part: DecodedPart) -> None:
        if type(part.value) not in SCALARS and not isinstance(part.value, Envelope):
            first = self._parts.setdefault(id(part.value), part)
            if (first.has_unknown or part.has_unknown) and first.stored != part.stored:
                self._in_opaque.add(id(part.value))  # A validator has given one object for two records.
        self._in_opaque.update(map(id, part.records))
        for inner in part.inner.values():
            self._register(inner)


def _find(value: Any, known: Any, stored: Any) -> DecodedPart:
    """Lay a value beside its stored JSON."""
    value = unwrapped(value)
    part = DecodedPart(value, known, stored, held=members(value) if is_record(value) else {})
    if type(known) is not type(stored) or not isinstance(known, dict | list):
        return part
    inner = children(value, known)
    places: Any = stored
    if inner is not None and isinstance(known, list) and not is_record(value):
        places = stored_items(value, inner, known, stored)
    if inner is None or places is None:
        records = _records_in(value)
        were_merged = bool(records) and isinstance(value, set | frozenset) and len(known) < len(stored)
        if were_merged or has_surplus(stored, known):
            part.is_opaque, part.has_unknown, part.records = True, True, records
        return part
    kind: Any = type(value)
    names = wire_names(kind)
    if isinstance(known, dict):
        part.fields = {name: item for name, item in stored.items() if name not in known and name not in names}
        for name, (item, tree) in omitted(value, known).items():
            if name in stored:
                part.inner[name] = _find(item, tree, stored[name])
    elif is_record(value):
        part.fields = dict(list(enumerate(stored))[_array_length(value) :])
    for place, item in inner.items():
        is_stored = place in places if isinstance(places, dict) else place < len(places)
        if is_stored and isinstance(known[place], dict | list):
            part.inner[place] = _find(item, known[place], places[place])
    part.has_unknown = bool(part.fields) or any(item.has_unknown for item in part.inner.values())
    return part


def _records_in(value: Any) -> list[Any]:
    return [item for item in parts_of(value)[1:] if is_record(item)]


def _array_length(record: Any) -> int:
    return len(record.__struct_fields__) + (record.__struct_config__.tag is not None)


@dataclass(slots=True)
class _Addition:
    """The unknown fields of `part` go to `tree`, the new JSON of `value`."""

    part: DecodedPart
    value: Any
    tree: Any


class _Merge:
    """Finds the owners of unknown fields in the rows that a command writes."""

    def __init__(
        self, parts: dict[int, DecodedPart], in_opaque: set[int], were_read: set[int], alive: set[int]
    ) -> None:
        self._parts, self._in_opaque, self._were_read, self._alive = parts, in_opaque, were_read, alive
        self._inherited: set[DecodedPart] = set()
        self._new: list[tuple[RowWrite, Any, DecodedPart | None]] = []
        """The records that the method made, and the part that each inherits."""
        self._unplaced: list[tuple[RowWrite, Any, Any]] = []
        """Those that inherit nothing, each with its JSON."""

    def plan(self, draft: RowWrite) -> tuple[Any, list[_Addition]]:
        """A row's new JSON, and what to add to it."""
        tree, additions = parse(draft.raw), list[_Addition]()
        before = draft.before
        for value in map(unwrapped, draft.displaced):
            if id(value) in self._were_read:
                before = self._parts.get(id(value))
        try:
            self._visit(draft, draft.value, tree, before, additions)
        except _AmbiguousOwnerError as doubt:
            raise _refusal(draft, str(doubt)) from None
        return tree, additions

    def refuse_stray_copies(self) -> None:
        """Raise TypeError if a new record may be a copy of a removed one, whose fields would be lost or swapped."""
        gone: dict[tuple[type, Any, int], list[DecodedPart]] = defaultdict(list)
        for part in self._parts.values():
            if part.heritable_fields() and id(part.value) not in self._alive:
                for name, item in part.held.items():
                    if _is_telling(item, part.value):
                        gone[type(part.value), name, id(item)].append(part)
        for draft, record, inherited in self._new if gone else ():
            if inherited is not None and _is_made_from(record, inherited):
                continue
            for name, item in members(record).items():
                for part in gone.get((type(record), name, id(item)), ()):
                    if inherited is not None:
                        is_doubt = (
                            _is_made_from(record, part) and part.heritable_fields() != inherited.heritable_fields()
                        )
                    else:
                        is_like = _is_made_from if draft.was_deleted else _may_be_copy
                        is_doubt = part not in self._inherited and is_like(record, part)
                    if is_doubt:
                        kind = type(record).__name__
                        why = f"a new {kind} may be a copy of a removed record that had {_listed(part)}"
                        raise _refusal(draft, f"{why}; {_COPIED}")

    def refuse_moved_equals(self) -> None:
        """Raise TypeError if a new record equals one that had unknown fields elsewhere in the stored row."""
        lost: dict[str, dict[tuple[type, bytes], DecodedPart]] = {}
        for draft, record, tree in self._unplaced:
            if draft.key not in lost:
                orphans = () if draft.before is None else self._orphans(draft.before)
                lost[draft.key] = {(type(part.value), canonical(part.known)): part for part in orphans}
            if lost[draft.key] and (part := lost[draft.key].get((type(record), canonical(tree)))):
                why = f"a new {type(record).__name__} equals a record in another place that had {_listed(part)}"
                raise _refusal(draft, f"{why}; {_IN_PLACE}")

    def _orphans(self, part: DecodedPart) -> Iterator[DecodedPart]:
        """The records whose unknown fields nothing has taken."""
        if part.heritable_fields() and part not in self._inherited and id(part.value) not in self._alive:
            yield part
        for inner in part.inner.values():
            yield from self._orphans(inner)

    def _visit(
        self, draft: RowWrite, value: Any, tree: Any, before: DecodedPart | None, additions: list[_Addition]
    ) -> None:
        value = unwrapped(value)
        part = self._part_for(value, before)
        if part is not None and part.is_opaque:
            if self._is_unchanged(value, tree, part):
                additions.append(_Addition(part, value, tree))
                return
            if tree:
                raise _AmbiguousOwnerError(_opaque(value))
        inner = children(value, tree) if isinstance(tree, dict | list) else None
        if inner is None:
            self._refuse_hidden(value)
            return
        if is_record(value):
            self._note_record(draft, value, tree, part)
            if part is not None and part.fields:
                is_heir = part.value is not value and bool(part.removed)
                additions.append(_Addition(part.for_heir() if is_heir else part, value, tree))
        earlier = {} if part is None else part.inner
        if part is not None and part.has_unknown and isinstance(tree, list) and not is_record(value):
            earlier = self._earlier_items(value, inner, tree, part)
        for place, item in inner.items():
            if type(item) not in SCALARS or isinstance(tree[place], dict | list):
                self._visit(draft, item, tree[place], earlier.get(place), additions)
        shown = [*inner.values(), *self._visit_omitted(draft, value, tree, earlier, additions)]
        if any(item is None and tree[place] is not None for place, item in inner.items()):
            self._refuse_hidden(value, shown, part)

    def _visit_omitted(
        self, draft: RowWrite, value: Any, tree: Any, earlier: dict[Any, DecodedPart], additions: list[_Addition]
    ) -> list[Any]:
        """A record that equals a default is written after all, if it has unknown fields.  Returns all such records."""
        left_out = omitted(value, tree) if isinstance(tree, dict) else {}
        for name, (item, inner) in left_out.items():
            count = len(additions)
            self._visit(draft, item, inner, earlier.get(name), additions)
            if len(additions) > count:
                tree[name] = inner
        return [item for item, _ in left_out.values()]

    def _note_record(self, draft: RowWrite, record: Any, tree: Any, part: DecodedPart | None) -> None:
        if id(record) not in self._were_read and not isinstance(record, Envelope):
            self._new.append((draft, record, part))
            if part is None:
                self._unplaced.append((draft, record, tree))
        if part is not None:
            self._inherited.add(part)

    def _is_unchanged(self, value: Any, tree: Any, part: DecodedPart) -> bool:
        """Whether a value is the opaque part that was read, or a deep copy of it."""
        now, then = [id(item) for item in _records_in(value)], [id(item) for item in part.records]
        if isinstance(value, set | frozenset):
            is_equal, has_its_records = canonical(tree) == canonical(part.known), set(now) == set(then)
        else:
            is_equal, has_its_records = tree == part.known, now == then
        return is_equal and (has_its_records or self._were_read.isdisjoint(now))

    def _part_for(self, value: Any, before: DecodedPart | None) -> DecodedPart | None:
        """An object's own part, or else the one that it inherits."""
        if id(value) in self._in_opaque:
            raise _AmbiguousOwnerError(_opaque(value))
        if not isinstance(value, tuple | frozenset) or value:  # Python has only one empty tuple.
            if id(value) in self._parts:
                return self._parts[id(value)]
            if id(value) in self._were_read:
                return None
        if before is None or not (is_record(value) or is_record(before.value)):
            return before
        if type(value) is not type(before.value) and not (isinstance(value, dict) and isinstance(before.value, dict)):
            return None
        if id(before.value) not in self._alive or _is_made_from(value, before):
            return before
        if before.heritable_fields() and _may_be_copy(value, before):
            raise _AmbiguousOwnerError(
                f"a new {type(value).__name__} may be a copy of the record that it has displaced; {_COPIED}"
            )
        return None  # The fields have moved away with their record.

    def _refuse_hidden(self, value: Any, shown: Iterable[Any] = (), part: DecodedPart | None = None) -> None:
        """Refuse a value if its serializer's output has no place for the unknown fields of a record in it."""
        if part is not None and any(inner.is_opaque for inner in part.inner.values()):
            return  # They are kept with the opaque part.
        reached = {id(item) for child in shown for item in parts_of(child)} | ({id(value)} if shown else set())
        for item in parts_of(value):
            hidden = self._parts.get(id(item))
            if id(item) in self._in_opaque and id(item) not in reached:
                raise _AmbiguousOwnerError(_opaque(item))
            if hidden is not None and (hidden.fields or hidden.heritable_fields()) and id(item) not in reached:
                raise _AmbiguousOwnerError(
                    f"a serializer leaves no place for {_listed(hidden)} of {type(item).__name__}; run this command "
                    "with a release that knows those fields"
                )

    def _can_inherit(self, item: Any, collections: bool) -> bool:
        """Whether an item is a new record or has one.  A new dict or list counts only with `collections`."""
        if type(item) in SCALARS or id(item) in self._were_read:
            return False
        new = (inner for inner in parts_of(item) if id(inner) not in self._were_read)
        return any(collections or (is_record(inner) and not isinstance(inner, dict)) for inner in new)

    def _has_orphans(self, part: DecodedPart) -> bool:
        """Whether a part has unknown fields, at any depth, whose record is gone."""
        if not part.has_unknown or id(part.value) in self._alive:
            return False
        return bool(part.heritable_fields()) or part.is_opaque or any(map(self._has_orphans, part.inner.values()))

    def _earlier_items(
        self, value: Any, items: dict[Any, Any], tree: list[Any], part: DecodedPart
    ) -> dict[Any, DecodedPart]:
        """The part that each new item of a list, tuple or set takes the place of."""
        old, items = part.inner, {place: unwrapped(item) for place, item in items.items()}
        present = {id(item) for item in items.values()}
        gone = {place: inner for place, inner in old.items() if id(inner.value) not in present}
        collections = any(map(_has_unknown_keys, gone.values()))
        new = [place for place, item in items.items() if self._can_inherit(item, collections)]
        if not new or not any(inner.has_unknown for inner in gone.values()):
            return {}
        keeps_places = (
            not isinstance(value, set | frozenset)
            and len(tree) == len(part.known)
            and all(place in gone or items[place] is inner.value for place, inner in old.items())
        )
        if keeps_places and (len(gone) == 1 or tree == part.known or hasattr(value, "_fields")):
            return gone
        if not any(map(self._has_orphans, gone.values())):
            return {}
        gone = {place: inner for place, inner in gone.items() if id(inner.value) not in self._alive}
        found = _pair_equal({place: (items[place], tree[place]) for place in new}, gone, keeps_places)
        if keeps_places:
            taken = set(found.values())
            left = {place: inner for place, inner in gone.items() if inner not in taken}
            for place in new:
                rivals = [inner for inner in left.values() if type(inner.value) is type(items[place])]
                if place in found or not any(map(self._has_orphans, rivals)):
                    continue
                own = left.get(place)
                likeness = -1 if own not in rivals else _likeness(tree[place], own)
                if any(_likeness(tree[place], inner) >= likeness for inner in rivals if inner is not own):
                    raise _AmbiguousOwnerError(
                        "several items of a list were replaced together, so it is unclear which old item each one "
                        f"replaces; {_COPIED}"
                    )
                assert own is not None
                found[place] = own
        elif id(value) not in self._were_read and self._were_read.isdisjoint(present):
            # The whole collection may have been edited outside the call, where its items have no identity.
            taken = set(found.values())
            lost = {type(inner.value) for inner in gone.values() if inner not in taken and self._has_orphans(inner)}
            if any(type(items[place]) in lost for place in new if place not in found):
                raise _AmbiguousOwnerError(
                    f"a new {type(value).__name__} has items that may be changed copies of the old items; {_IN_PLACE}"
                )
        return found


def _has_unknown_keys(part: DecodedPart) -> bool:
    """Whether a dict or a collection, at any depth, has something unknown that belongs to no record in it."""
    is_owner = part.is_opaque or (isinstance(part.value, dict) and bool(part.fields))
    return is_owner or any(map(_has_unknown_keys, part.inner.values()))


def _pair_equal(
    new: dict[Any, tuple[Any, Any]], gone: dict[Any, DecodedPart], keeps_places: bool
) -> dict[Any, DecodedPart]:
    """Pair new items with the equal ones that are gone, as after a deep copy."""
    old: dict[tuple[type, bytes], list[DecodedPart]] = defaultdict(list)
    for part in gone.values():
        old[type(part.value), content_of(part.value, part.known)].append(part)
    places: dict[tuple[type, bytes], list[Any]] = defaultdict(list)
    for place, (item, tree) in new.items():
        places[type(item), content_of(item, tree)].append(place)
    found: dict[Any, DecodedPart] = {}
    for content, heirs in places.items():
        parts = old.get(content, [])
        stay = keeps_places and [gone.get(place) for place in heirs] == parts
        differ = len(heirs) > len(parts) or any(part.stored != parts[0].stored for part in parts)
        if differ and not stay and any(part.has_unknown for part in parts):
            raise _AmbiguousOwnerError(f"items that look alike were replaced by copies; {_COPIED}")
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
    return any(_is_telling(item, record) and not _is_interned(item) for item in _shared(record, part))


def _may_be_copy(record: Any, part: DecodedPart) -> bool:
    """Whether a record may be a copy. Shared small numbers and letters count only if at most one field differs."""
    shared = _shared(record, part)
    return _is_made_from(record, part) or (
        any(_is_telling(item, record) for item in shared) and len(shared) >= len(part.held) - 1
    )


def _is_telling(item: Any, record: Any) -> bool:
    """Whether sharing this object suggests a copy. None, flags, constants, zeros and empty values do not."""
    kind: Any = type(record)
    if item is None or isinstance(item, bool | Enum) or any(item is constant for constant in constants(kind)):
        return False
    return bool(item) if isinstance(item, int | str | bytes | tuple | frozenset) else True


def _is_interned(item: Any) -> bool:
    """Whether Python keeps only one object with this value, as for small numbers and single letters."""
    return -5 <= item <= 256 if isinstance(item, int) else isinstance(item, str | bytes) and len(item) == 1


def _checked(draft: RowWrite, tree: Any, additions: list[_Addition]) -> bytes:
    """The row with its unknown fields.  Raises TypeError unless these bytes read back as the value."""
    whole = draft.codec.fill(draft.value, draft.raw, draft.gaps) if draft.gaps else draft.raw
    if not additions:
        return whole
    if draft.gaps:
        _add_defaults(tree, parse(whole))
    plain = [addition.tree.copy() for addition in additions]

    def encode(keeps: Callable[[tuple[type, Any]], bool]) -> bytes:
        for addition, original in zip(additions, plain, strict=True):
            _fill(addition, original, keeps)
        return to_json(tree)

    raw = encode(lambda _: True)
    if draft.codec.reads_back(draft.value, raw):
        return raw
    # A field that changes what this code reads is not unknown: a validator turns it into fields that are written.
    owners = {(type(addition.value), name): addition.part for addition in additions for name in addition.part.fields}
    kept: set[tuple[type, Any]] = set()
    if not draft.codec.reads_back(draft.value, encode(kept.__contains__)):
        raise _refusal(draft, _opaque(draft.value))
    for name, part in owners.items():
        raw = encode({*kept, name}.__contains__)
        if draft.codec.reads_back(draft.value, raw):
            kept.add(name)
        elif not (_has_same_classes(draft, raw) or _was_used(part, name[1])):
            why = f"this release cannot read a {name[0].__name__} that has {name[1]!r:.80}"
            raise _refusal(draft, f"{why}; run this command with a release that knows that field")
    return encode(kept.__contains__)


def _add_defaults(tree: Any, whole: Any) -> None:
    """Give a tree the names that a later dump of the same value has."""
    if isinstance(tree, dict) and isinstance(whole, dict):
        for name, item in whole.items():
            _add_defaults(tree.setdefault(name, item), item)
    elif isinstance(tree, list) and isinstance(whole, list):
        for own, item in zip(tree, whole, strict=False):
            _add_defaults(own, item)


def _fill(addition: _Addition, original: Any, keeps: Callable[[tuple[type, Any]], bool]) -> None:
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
        # With `omit_defaults`, an array ends before its last known field.
        values = msgspec.structs.astuple(value)
        missing = _array_length(value) - len(tree)
        tree.extend((*values[len(values) - missing :], *fields.values()))


def _has_same_classes(draft: RowWrite, raw: bytes) -> bool:
    """False if a field makes the row unreadable, or makes a union choose another member."""
    try:
        back = draft.codec.decode(draft.codec.with_stored_names(raw), draft.key)
    except TypeError:
        return False
    return Counter(map(type, _records_in([back]))) == Counter(map(type, _records_in([draft.value])))


def _was_used(part: DecodedPart, name: Any) -> bool:
    """Whether a record would have been read differently without a stored field."""
    if not isinstance(part.stored, dict) or isinstance(part.value, dict):
        return False
    without = {other: item for other, item in part.stored.items() if other != name}
    return read_as(type(part.value), without) != read_as(type(part.value), part.stored)


def _listed(part: DecodedPart) -> str:
    return (
        f"{', '.join(map(repr, part.heritable_fields() or part.fields)):.80}"
        if isinstance(part.stored, dict)
        else "further fields"
    )


def _opaque(value: Any) -> str:
    return (
        f"the stored form of a {type(value).__name__} does not show which record each field belongs to; leave the "
        "value unchanged, or run this command with a release that knows those fields"
    )


def _refusal(draft: RowWrite, why: str) -> TypeError:
    return TypeError(f"{draft.codec.label} cannot keep the unknown fields of {draft.key!r}: {why}")
