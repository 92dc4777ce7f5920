"""`UnknownFields`: keeps the fields that another release has stored when this release rewrites a row.

During a deploy, a new release stores `{"name":"Ann","phone":"1"}`, while the old release has no `phone` yet. If the old
release changes the name to "Anna", it must write `{"name":"Anna","phone":"1"}`, although its record has no phone.

1. When a row is read, `read` compares the stored JSON with what this release would write, and finds `phone`. It notes
   that field in a `DecodedPart` for the record (decoded_parts.py).
2. At the end of the run, `merge` decides which written record gets which of the noted fields (field_owners.py), and
   adds them to the new JSON (merged_rows.py).

Unknown fields belong to the object that was decoded, as in Protocol Buffers, and follow it to another position or
another row. That is why this class goes by the ids of objects, and is shared by all rows of a run.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import msgspec

from quorate.replicated.encoding.json_trees import (
    Envelope,
    canonical,
    parse,
)
from quorate.replicated.encoding.json_trees import parts_of as objects_in
from quorate.replicated.encoding.unknown.decoded_parts import DecodedPart, decoded_part
from quorate.replicated.encoding.unknown.field_owners import OwnerSearch, RowWrite
from quorate.replicated.encoding.unknown.merged_rows import merged_row
from quorate.replicated.encoding.values import SCALARS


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
        part = None if stored == known else self.find_unknown(value, stored, known)  # This may set `found`.
        if not (self.found or self.lists_all):
            self.has_skipped = True
            return None, None
        objects = objects_in(value)
        self._read.append(objects)
        if part is not None:
            self._register(part)
        return objects, part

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
        search = OwnerSearch(self._parts, self._in_opaque, were_read, alive)
        # A record may move between rows, so we can tell whose fields would be lost only once all rows are planned.
        plans = [(write, search.plan(write)) for write in writes]
        search.refuse_stray_copies()
        search.refuse_moved_equals()
        return ((write.key, merged_row(write, tree, additions)) for write, (tree, additions) in plans)

    def find_unknown(self, value: Any, stored: bytes, known: bytes) -> DecodedPart | None:
        """Return the part of a stored row if it has unknown fields, or else None. The arguments are as for `read`.

        Unlike `read`, this does not note the value's objects. That is enough for a row that the method has overwritten
        without reading it, because the method cannot hold any of them.
        """
        if stored == known:
            return None
        stored_tree, known_tree = parse(stored), parse(known)
        if canonical(stored_tree) == canonical(known_tree):
            return None  # Another process orders a set differently.
        part = decoded_part(value, known_tree, stored_tree)
        self.found |= part.has_unknown
        return part if part.has_unknown else None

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
        """Tell each part which of its unknown fields an earlier release had, since no new record may inherit those."""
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
