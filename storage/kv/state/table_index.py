"""One index of one table: which entries a row has in it, and how they change. indexes.py keeps all indexes.

An index is a sorted map from sort keys to stubs. A stub holds the row's deadline so that a read can skip the entries of
expired rows without looking the rows up. Most rows have no deadline, and share the stub LASTING.

A row has one entry, or none if its value cannot be indexed. If the definition `has_list`, the index is on the items of
a list field, and the row has an entry for each different item.

A build has two kinds of progress. The cursor moves through the table alike on every server, and the index is ready when
the cursor reaches the end. Meanwhile, each server does the real work at its own pace. It reads all rows into a
`Sorter`, and then merges them into the entries in rising order. During that merge, a write changes the entries below
the sorter's position directly, and passes the others to the sorter.

An index's `table` is the prefix of its rows, and its `key` holds its definition.
"""

from collections.abc import Iterable, Iterator, Sequence
from operator import add
from typing import Final, NamedTuple

from msgspec import Struct

from storage.kv.messages.index_entries import (
    ROW_ITEMS_MAX,
    IndexDefinition,
    tree_of,
    trees_of,
)
from storage.kv.state.index_maps import LASTING, Entries, IndexMaps, stub_of
from storage.kv.state.sorter import Sorter
from storage.kv.state.stored_values import IS_TIMED, value_of

ROW_BYTES: Final = 512
"""A large row takes longer to decode, so it counts as one more row for each so many bytes."""
INDEX_WORK: Final = 32
"""The fixed work of a build, even for an empty table. The unit is the work of merging one entry."""


class DecodedRows(NamedTuple):
    """Rows of one table, decoded once for all its indexes."""

    names: list[bytes]
    trees: list[object]
    stubs: dict[bytes, bytes]
    """By name, for the rows that have a deadline."""

    @classmethod
    def of(cls, table: bytes, pairs: Sequence[tuple[bytes, bytes]]) -> DecodedRows:
        """Decode these keys and stored values."""
        start = len(table)
        names, trees = [key[start:] for key, _ in pairs], trees_of([value_of(stored) for _, stored in pairs])
        return cls(names, trees, {key[start:]: stub_of(stored) for key, stored in pairs if stored[0] == IS_TIMED})


class TableIndex(Struct, eq=False, gc=False):
    """One definition on one table. The garbage collector does not visit it, since there may be very many."""

    key: bytes
    table: bytes
    definition: IndexDefinition
    maps: IndexMaps
    """Holds the entries of all ready indexes, and so of this one once it is ready."""
    built: Entries | None = None
    """The entries while the index is not ready, and None afterwards."""
    next_row: bytes | None = None
    """The cursor; None once the index is ready."""
    unread: bytes | None = None
    """The rows from this key on have yet to get to the sorter; None if there are none."""
    sorter: Sorter | None = None
    """None once all entries are merged, which may be before the cursor has reached the end."""
    owed_rows: int = 0
    """How many rows were written since the last step. The next step does that much more work, so that the work still
    ends with the cursor: a new row adds work, and a deleted row makes the cursor arrive sooner."""
    size: int = 0
    """What the entries count towards the quota."""

    @property
    def entries(self) -> Entries:
        """The entries, to be read only."""
        return self.maps.to_read(self.key) if self.built is None else self.built

    def entries_to_change(self) -> Entries:
        """The entries, for a caller that sets `size` after its change."""
        return self.maps.to_change(self.key) if self.built is None else self.built

    def sort_keys_of(self, key: bytes, tree: object) -> list[bytes]:
        """The sort keys of a decoded row, in order. key: the row's key in the store."""
        name = key[len(self.table) :]
        if self.definition.has_list:
            return [entry.encode() + name for entry in self.definition.entries_of_tree(tree) or ()]
        entry = self.definition.entry_of_tree(tree)
        return [entry.encode() + name] if entry else []

    def sort_keys(self, rows: Iterable[tuple[bytes, bytes | None]]) -> Iterator[tuple[bytes, bytes]]:
        """Each sort key of these rows, with the row's stored value."""
        for key, stored in rows:
            if stored:
                for sort_key in self.sort_keys_of(key, tree_of(value_of(stored))):
                    yield sort_key, stored

    def items_in(self, value: bytes) -> int:
        """How many items of a list it has to index for a row's JSON."""
        return min(self.definition.list_length(tree_of(value)), ROW_ITEMS_MAX) if self.definition.has_list else 0

    def weight(self, stored: bytes | None) -> int:
        """How many small rows a stored value counts as: one for each indexed item but at least one, and more for its
        size."""
        items = self.items_in(value_of(stored)) if stored and self.definition.has_list else 0
        return (items or 1) + len(stored or b"") // ROW_BYTES

    def row_key(self, sort_key: bytes) -> bytes:
        """The key of the row at a sort key."""
        # Each part of the entry ends with "#", and the row's name follows the last part.
        return self.table + sort_key.split(b"#", len(self.definition.parts))[-1]

    def row_keys(self, sort_keys: Iterable[bytes]) -> list[bytes]:
        """`row_key` of each."""
        table, separators = self.table, len(self.definition.parts)
        return [table + sort_key.split(b"#", separators)[-1] for sort_key in sort_keys]

    def stubs_of(self, rows: DecodedRows) -> tuple[list[bytes], dict[bytes, bytes]]:
        """The sort keys of many rows, and the stubs of those sort keys whose rows have a deadline."""
        entries, names = self.definition.entries_of_trees(rows.trees, rows.names)
        sort_keys = [*map(add, map(str.encode, entries), names)]
        if not rows.stubs:
            return sort_keys, {}
        named = zip(sort_keys, names, strict=True)
        return sort_keys, {sort_key: rows.stubs[name] for sort_key, name in named if name in rows.stubs}

    def entries_of(self, rows: DecodedRows) -> dict[bytes, bytes]:
        """The stub at each sort key of many rows."""
        sort_keys, stubs = self.stubs_of(rows)
        return dict.fromkeys(sort_keys, LASTING) | stubs

    def exchange(self, old: dict[bytes, bytes], new: dict[bytes, bytes]) -> None:
        """Replace the entries that some rows had by those that they have now. Both dicts map sort keys to stubs.

        The caller must not use the dicts afterwards, because this may remove items from them.
        """
        if old and not old.keys().isdisjoint(new):
            unchanged = {sort_key for sort_key, _ in old.items() & new.items()}
            old = {key: stub for key, stub in old.items() if key not in unchanged}
            new = {key: stub for key, stub in new.items() if key not in unchanged}
        if self.sorter:
            # The sort keys from `next_key` on are not merged yet, so their changes go to the sorter instead. None
            # tells the sorter that a sort key is gone.
            for sort_key in [key for key in old | new if key >= self.sorter.next_key]:
                old.pop(sort_key, None)
                self.sorter.change(sort_key, new.pop(sort_key, None))
        if old or new:
            entries = self.entries_to_change()
            entries.exchange(old, new)
            self.size = entries.charged_bytes

    def merge(self, count: int) -> int:
        """Move about so many entries out of the sorter, and return the work done.

        The last call drops the sorter, and counts the entries that were really left, plus INDEX_WORK.
        """
        assert self.sorter, "a whole index has nothing to merge"
        sort_keys, stubs = self.sorter.take(count)
        if sort_keys:
            self.entries.update(sort_keys, stubs)
            self.size = self.entries.charged_bytes
        if not self.sorter.is_done:
            return count
        self.sorter = None
        return len(sort_keys) + INDEX_WORK
