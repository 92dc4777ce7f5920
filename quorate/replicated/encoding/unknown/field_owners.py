"""`OwnerSearch`: decides which of the records that a command writes gets which unknown fields.

Suppose that the record in `users[1]` was read with an unknown `phone`:

    the command                                  the phone
    users[1].age = 3                             stays, because a record that was read keeps its own fields.
    users[2] = users.pop(1)                      moves to row 2 with its record.
    users[1] = replace(users[1], age=3)          stays, because the new record inherits it.
    users[2] = replace(users.pop(1), age=3)      would be lost, so the command is refused.

A new record inherits from the record that it replaces, provided that no row holds that one any more, or that the new
one was clearly made from it (`is_made_from`). It does not inherit a field that only an earlier release of the class
had: a program that erases a person with a blank record must not keep that person's old phone number. If we cannot tell
whose fields are whose, we refuse the command, because a wrong guess would give one person's data to another.

1. `plan` walks each written row beside its `DecodedPart`, which says how the row was read (decoded_parts.py), and
   returns an `Addition` for each record that gets fields. In a list, item_pairing.py finds which item was replaced.
2. `refuse_stray_copies` and `refuse_moved_equals` then check that no new record is a copy of one whose fields would be
   lost.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any

from quorate.replicated.encoding.json_trees import (
    Envelope,
    canonical,
    children,
    constants,
    is_record,
    members,
    omitted,
    parse,
    unwrapped,
)
from quorate.replicated.encoding.json_trees import parts_of as objects_in
from quorate.replicated.encoding.unknown.decoded_parts import DecodedPart, records_in
from quorate.replicated.encoding.unknown.item_pairing import pair_items
from quorate.replicated.encoding.unknown.owner_errors import (
    ADVICE_FOR_COPIES,
    ADVICE_FOR_WHOLE_ROWS,
    AmbiguousOwnerError,
    field_list,
    why_opaque,
)
from quorate.replicated.encoding.value_paths import MissingFields
from quorate.replicated.encoding.values import SCALARS, ValueCodec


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


@dataclass(slots=True)
class Addition:
    """The unknown fields of `part` go to `tree`, the new JSON of `value`."""

    part: DecodedPart
    value: Any
    tree: Any


class OwnerSearch:
    """Finds the owners of unknown fields in the rows that a command writes.

    parts: the part of each object in a row with unknown fields, by the object's id.
    in_opaque: the ids of the records whose unknown fields we could not find, and that cannot be written on their own.
    were_read: the ids of all objects that were read.
    alive: the ids of all objects that are alive.
    """

    def __init__(
        self, parts: dict[int, DecodedPart], in_opaque: set[int], were_read: set[int], alive: set[int]
    ) -> None:
        self._parts, self._in_opaque, self._were_read, self._alive = parts, in_opaque, were_read, alive
        self._written_parts: set[DecodedPart] = set()
        """The parts whose fields some written record has got, whether as their owner or as an heir."""
        self._new: list[tuple[RowWrite, Any, DecodedPart | None]] = []
        """The records that the method made, and the part that each inherits."""
        self._without_inheritance: list[tuple[RowWrite, Any, Any]] = []
        """The new records that inherit nothing, each with its JSON."""

    # --- step 1: the fields for each written record -------------------------------------------------------------------

    def plan(self, write: RowWrite) -> tuple[Any, list[Addition]]:
        """The tree of a row's new JSON, and the unknown fields to add to the records in that tree."""
        tree, additions = parse(write.raw), list[Addition]()
        before = write.before
        # After `users[1] = users.pop(2)` and then `users[1] = replace(users[1], age=3)`, the new record has replaced
        # the record from row 2, and must inherit from that one. So the last such value that was read counts.
        for value in map(unwrapped, write.displaced):
            if id(value) in self._were_read:
                before = self._parts.get(id(value))
        try:
            self._visit(write, write.value, tree, before, additions)
        except AmbiguousOwnerError as error:
            raise refusal(write, str(error)) from None
        return tree, additions

    def _visit(
        self, write: RowWrite, value: Any, tree: Any, before: DecodedPart | None, additions: list[Addition]
    ) -> None:
        """Collect the additions for a value and all that it holds. before: the part that was read here."""
        value = unwrapped(value)
        # First we find the value's part. An opaque one can only be written back whole.
        part = self._part_for(value, before)
        if part is not None and part.is_opaque:
            if self._is_unchanged(value, tree, part):
                additions.append(Addition(part, value, tree))
                return
            if tree:  # An emptied collection has no records left that could own the fields.
                raise AmbiguousOwnerError(why_opaque(value))
        inner = children(value, tree) if isinstance(tree, dict | list) else None
        if inner is None:
            # The value is written as a scalar, or a serializer has changed its form, as from a record to an array. So
            # none of its objects has room for unknown fields.
            self._refuse_hidden(value, placed=())
            return
        # Then a record gets the unknown fields of that part. Only an heir does without the removed ones.
        if is_record(value):
            self._note_record(write, value, tree, part)
            if part is not None and part.fields:
                is_heir = part.value is not value and bool(part.removed)
                additions.append(Addition(part.for_heir() if is_heir else part, value, tree))
        # Then we visit what the value holds. `earlier` has the part that was read at each step inside the value, from
        # which a new item may inherit.
        earlier = {} if part is None else part.inner
        if part is not None and part.has_unknown and isinstance(tree, list) and not is_record(value):
            earlier = pair_items(value, inner, tree, part, self._were_read, self._alive)
        for step, item in inner.items():
            if type(item) not in SCALARS or isinstance(tree[step], dict | list):
                self._visit(write, item, tree[step], earlier.get(step), additions)
        visited = [*inner.values(), *self._visit_omitted(write, value, tree, earlier, additions)]
        # `children` gives None for a single step that a serializer has made up, such as a computed field.
        has_made_up_items = any(item is None and tree[step] is not None for step, item in inner.items())
        if has_made_up_items:
            self._check_made_up_items(value, visited, part)

    def _part_for(self, value: Any, before: DecodedPart | None) -> DecodedPart | None:
        """An object's own part, or else the one that it inherits, or None. before: the part that it replaces."""
        if id(value) in self._in_opaque:
            raise AmbiguousOwnerError(why_opaque(value))
        # Python has only one empty tuple, so its id does not show that it is the one that was read.
        is_shared_constant = isinstance(value, tuple | frozenset) and not value
        if not is_shared_constant:
            if id(value) in self._parts:
                return self._parts[id(value)]
            if id(value) in self._were_read:
                return None  # It was read from a row without unknown fields.
        # The method has made this object. A new collection replaces the old one, so that its items can inherit. A new
        # record inherits only from a record of its own class.
        if before is None or not (is_record(value) or is_record(before.value)):
            return before
        if type(value) is not type(before.value) and not (isinstance(value, dict) and isinstance(before.value, dict)):
            return None
        if id(before.value) not in self._alive or is_made_from(value, before):
            return before
        # The old record lives on elsewhere. The new one may be a copy of it or a stranger, and we must not guess.
        if before.heritable_fields() and may_be_copy(value, before):
            raise AmbiguousOwnerError(
                f"a new {type(value).__name__} may be a copy of the record that it has displaced; {ADVICE_FOR_COPIES}"
            )
        return None  # The fields have moved away with their record.

    def _note_record(self, write: RowWrite, record: Any, tree: Any, part: DecodedPart | None) -> None:
        """Note a written record and the part that it gets, for `refuse_stray_copies` and `refuse_moved_equals`."""
        if id(record) not in self._were_read and not isinstance(record, Envelope):
            self._new.append((write, record, part))
            if part is None:
                self._without_inheritance.append((write, record, tree))
        if part is not None:
            self._written_parts.add(part)

    def _is_unchanged(self, value: Any, tree: Any, part: DecodedPart) -> bool:
        """Whether a value is the opaque part that was read, or a deep copy of it.

        Equal JSON is not enough, because two records that look alike may have been swapped, while their unknown fields
        would stay in place. So the value must hold the very same records, or else only new ones.
        """
        now, then = [id(item) for item in records_in(value)], [id(item) for item in part.records]
        if isinstance(value, set | frozenset):
            is_equal, has_its_records = canonical(tree) == canonical(part.known), set(now) == set(then)
        else:
            is_equal, has_its_records = tree == part.known, now == then
        return is_equal and (has_its_records or self._were_read.isdisjoint(now))

    def _visit_omitted(
        self, write: RowWrite, value: Any, tree: Any, earlier: dict[Any, DecodedPart], additions: list[Addition]
    ) -> list[Any]:
        """Visit the records that a record's JSON leaves out because they equal a default, and return them.

        If such a record has unknown fields, it is added to `tree` after all, so that those can be written.
        """
        left_out = omitted(value, tree) if isinstance(tree, dict) else {}
        for name, (item, inner) in left_out.items():
            count = len(additions)
            self._visit(write, item, inner, earlier.get(name), additions)
            if len(additions) > count:
                tree[name] = inner
        return [item for item, _ in left_out.values()]

    def _check_made_up_items(self, value: Any, visited: list[Any], part: DecodedPart | None) -> None:
        """Refuse a value if a record with unknown fields may be hidden at a step that its serializer has made up.

        visited: the objects at the value's other steps. part: the value's own part, if it has one.
        """
        if part is not None and any(inner.is_opaque for inner in part.inner.values()):
            return  # They are kept with the opaque part.
        placed = {id(item) for child in visited for item in objects_in(child)}
        placed.add(id(value))  # The value has been visited too, so its own unknown fields get written.
        self._refuse_hidden(value, placed)

    def _refuse_hidden(self, value: Any, placed: Collection[int]) -> None:
        """Refuse a value if an object in it has unknown fields, but does not appear in the JSON.

        placed: the ids of the objects that do appear.
        """
        for item in objects_in(value):
            if id(item) in placed:
                continue
            if id(item) in self._in_opaque:
                raise AmbiguousOwnerError(why_opaque(item))
            hidden = self._parts.get(id(item))
            if hidden is not None and (hidden.fields or hidden.heritable_fields()):
                raise AmbiguousOwnerError(
                    f"a serializer leaves no place for {field_list(hidden)} of {type(item).__name__}; run this "
                    "command with a release that knows those fields"
                )

    # --- step 2: new records that may be copies -----------------------------------------------------------------------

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
                    if suggests_copy(item, part.value):
                        gone_by_member[type(part.value), name, id(item)].append(part)
        if not gone_by_member:
            return
        for write, record, inherited in self._new:
            if inherited is not None and is_made_from(record, inherited):
                continue  # It is a copy of the record that it has replaced, so it has the right fields.
            for name, item in members(record).items():
                for part in gone_by_member.get((type(record), name, id(item)), ()):
                    if self._is_stray_copy(write, record, inherited, part):
                        kind = type(record).__name__
                        why = f"a new {kind} may be a copy of a removed record that had {field_list(part)}"
                        raise refusal(write, f"{why}; {ADVICE_FOR_COPIES}")

    def _is_stray_copy(self, write: RowWrite, record: Any, inherited: DecodedPart | None, gone: DecodedPart) -> bool:
        """Whether a new record may be a copy of the record `gone`, without getting its unknown fields.

        inherited: The part from which the new record inherits by its position, if any.
        """
        if inherited is not None:
            # The record would get the fields of another record, instead of those of its original.
            return is_made_from(record, gone) and gone.heritable_fields() != inherited.heritable_fields()
        if gone in self._written_parts:
            return False  # Another record has got the fields, so they are not lost.
        # `del` is the way to drop unknown fields on purpose, so after it only a certain copy counts.
        return is_made_from(record, gone) if write.was_deleted else may_be_copy(record, gone)

    def refuse_moved_equals(self) -> None:
        """Raise TypeError if a new record that inherits nothing equals an orphan in the same row.

        It is then probably that record at another position, as after the row has been to a browser and back, and its
        unknown fields would be lost.
        """
        # For each row's key, this has the row's orphans by their class and their JSON.
        lost: dict[str, dict[tuple[type, bytes], DecodedPart]] = {}
        for write, record, tree in self._without_inheritance:
            if write.key not in lost:
                orphans = () if write.before is None else self._orphans(write.before)
                lost[write.key] = {(type(part.value), canonical(part.known)): part for part in orphans}
            if not lost[write.key]:
                continue
            part = lost[write.key].get((type(record), canonical(tree)))
            if part:
                why = f"a new {type(record).__name__} equals a record in another place that had {field_list(part)}"
                raise refusal(write, f"{why}; {ADVICE_FOR_WHOLE_ROWS}")

    def _orphans(self, part: DecodedPart) -> Iterator[DecodedPart]:
        if part.heritable_fields() and part not in self._written_parts and id(part.value) not in self._alive:
            yield part
        for inner in part.inner.values():
            yield from self._orphans(inner)


def refusal(write: RowWrite, why: str) -> TypeError:
    """The error that refuses a command because of this row."""
    return TypeError(f"{write.codec.label} cannot keep the unknown fields of {write.key!r}: {why}")


def is_made_from(record: Any, part: DecodedPart) -> bool:
    """Whether a new record holds an object that it can only have from the old one.

    A copy has to get the unknown fields of its original, but nothing reports that a record was copied. So we go by
    identity: `dataclasses.replace`, `attrs.evolve` and `model_copy` put the very same objects into the new record's
    fields. After `new = replace(old, age=3)`, `new.name is old.name`. How much that proves depends on the object:

        the shared object                        what follows
        "Ann", 1000 or a list                    `is_made_from`: only the old record can have supplied it.
        7 or "A", which Python keeps only once   `may_be_copy`, if at most one field differs.
        None, True, "" or a default              Nothing, because unrelated records share those too.
    """
    return any(suggests_copy(item, record) and not _is_interned(item) for item in _shared(record, part))


def may_be_copy(record: Any, part: DecodedPart) -> bool:
    """Whether a new record may be a copy of an old one. This is weaker than `is_made_from`.

    Two records may share a small number or a letter by chance, so that counts only if at most one field differs.
    """
    shared = _shared(record, part)
    return is_made_from(record, part) or (
        any(suggests_copy(item, record) for item in shared) and len(shared) >= len(part.held) - 1
    )


def suggests_copy(item: Any, record: Any) -> bool:
    """Whether two records that share this object may be copies.

    That does not follow for None, a bool, an enum's member, an empty value, or a default or a `Literal` of the record's
    class, because unrelated records share those too.
    """
    kind: Any = type(record)
    if item is None or isinstance(item, bool | Enum) or any(item is constant for constant in constants(kind)):
        return False
    return bool(item) if isinstance(item, int | str | bytes | tuple | frozenset) else True


def _shared(record: Any, part: DecodedPart) -> list[Any]:
    """The objects that a new record shares with an old one, as after `replace`, `evolve` or `model_copy`."""
    return [item for name, item in members(record).items() if name in part.held and item is part.held[name]]


def _is_interned(item: Any) -> bool:
    """Whether Python keeps only one object with this value, as for small numbers and single letters."""
    if isinstance(item, int):
        return -5 <= item <= 256
    return isinstance(item, str | bytes) and len(item) == 1
