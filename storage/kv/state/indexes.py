"""The indexes of tables, kept in step with every write of a row (storage/kv/messages/index_entries.py).

Entries follow from the records alone. How far each index is built is replicated: the log's time drives the steps,
and a server whose snapshot lacks an index's entries builds up to the same row. So all servers agree on which indexes
are ready, and on what those contain.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from heapq import merge
from typing import Final, TypeAlias

from storage.kv.messages.index_entries import MARK, Definition, definition_in, table_of, tree_of
from storage.kv.messages.keys import prefix_span
from storage.kv.state.records import IS_TIMED, deadline_of, first_head, value_of, with_deadline
from storage.kv.state.sorted_map import SortedMap
from storage.kv.state.timers import RecordMap

INDEXES_MAX: Final = 16
"""Of one table. A further definition waits until one of them is deleted."""
AT_ONCE_ROWS: Final = 128
"""The index of a table with so many small rows is ready as soon as it is defined."""
ROWS_PER_MS: Final = 64
"""The pace of builds, by the log's time. It leaves most of a server's time to its clients."""
STEP_ROWS_MAX: Final = 2_048
DEFINITION_MARK: Final = MARK.encode()

_ROW_BYTES: Final = 512
"""A step counts a large row as one more for each so many bytes."""
_SORTED_AT_ONCE: Final = 65_536
_ENTRY_BYTES: Final = 8
"""What an entry counts beside its text, as a record's head does."""
_LASTING: Final = b"\0"

IndexRow: TypeAlias = tuple[bytes, bytes | None]
"""In a snapshot: the key of a definition, and the row with which its build goes on; None if it is ready."""

_definition_in = lru_cache(maxsize=256)(definition_in)
"""The instances of a class share their definitions."""


class Entries(RecordMap):
    """Each entry with its row's name, and a stub of the row's record that has only its deadline."""

    # A lookup looks at every key of a block. In a large index, each is a miss of the processor's cache.
    BLOCKS_SMALLER_BY = 8


class Index:
    """One definition on one table."""

    __slots__ = ("definition", "entries", "key", "next_row", "size", "table")

    def __init__(self, key: bytes, table: bytes, definition: Definition) -> None:
        self.key = key
        self.table = table
        self.definition = definition
        self.entries = Entries()
        self.next_row: bytes | None = table
        """The rows before this key have their entries, and no others; None once all rows have."""
        self.size = 0

    def place(self, key: bytes, tree: object) -> bytes | None:
        """Where a decoded row is in `entries`."""
        entry = self.definition.entry_of_tree(tree)
        return None if entry is None else entry.encode() + key[len(self.table) :]

    def place_of_record(self, key: bytes, record: bytes | None) -> bytes | None:
        """The same for a record, or for none."""
        return self.place(key, tree_of(value_of(record))) if record else None

    def places(self, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        """The place and the record of each of these rows that has an entry."""
        return ((place, record) for key, record in rows if (place := self.place_of_record(key, record)))

    def row_key(self, place: bytes) -> bytes:
        """The key of the row at a place."""
        return self.table + place.split(b"#", len(self.definition.parts))[-1]

    def add(self, place: bytes | None, record: bytes) -> None:
        """Enter a row, or its new deadline."""
        if place and self.entries.put(place, _stub_of(record)) is None:
            self.size += _ENTRY_BYTES + len(place)

    def remove(self, place: bytes | None) -> None:
        """Take a row out, if it is in."""
        if place and self.entries.delete(place) is not None:
            self.size -= _ENTRY_BYTES + len(place)


class Indexes:
    """All indexes of a store. There are none below level 4."""

    def __init__(self, level: int = 1) -> None:
        self.level = level
        """A definition of a later level is an ordinary key, as it is to the servers that do not know that level."""
        self.is_on = level >= 4
        self.of_table: dict[bytes, list[Index]] = {}
        self.building: dict[bytes, Index] = {}
        """The indexes that are not ready. The first takes the next step."""
        self.size = 0
        """The bytes of all entries."""
        self._by_key: dict[bytes, Index] = {}
        self._waiting = SortedMap()
        """The keys of all definitions without an index. Their tables have INDEXES_MAX."""

    def get(self, key: bytes) -> Index | None:
        """The index of the definition with this key, ready or not."""
        return self._by_key.get(key)

    def of_row(self, key: bytes) -> list[Index]:
        """The indexes of the table that has this key."""
        return self.of_table.get(key[: len(key) - len(key.split(b"/", 4)[-1])], [])

    # --- following the records ----------------------------------------------------------------------------------------

    def note(self, records: SortedMap, key: bytes, before: bytes | None, after: bytes | None) -> None:
        """Follow a change. It matters only if there are indexes, or the key has DEFINITION_MARK."""
        if indexes := self.of_row(key):
            old, new = before and tree_of(value_of(before)), after and tree_of(value_of(after))
            for index in indexes:
                if index.next_row is not None and key >= index.next_row:
                    continue
                left, place = index.place(key, old), index.place(key, new)
                if left == place and deadline_of(before) == deadline_of(after):
                    continue
                self.size -= index.size
                if left != place:
                    index.remove(left)
                if after:
                    index.add(place, after)
                self.size += index.size
        if DEFINITION_MARK in key and self.is_on and (table := _table_of(key)):
            self._define(records, key, table)

    def note_all(
        self, records: SortedMap, keys: Iterable[bytes], before: Iterable[bytes | None], after: Iterable[bytes]
    ) -> None:
        """Follow several changes."""
        for change in zip(keys, before, after, strict=True):
            self.note(records, *change)

    def _define(self, records: SortedMap, key: bytes, table: bytes) -> None:
        """Begin or drop the index of a key that has changed."""
        self._waiting.delete(key)
        if (index := self._by_key.get(key)) is None:
            index = self._begin(records, key, table)
        elif _defined(key, records.get(key)):
            return
        else:
            self._drop(index)
            index = self._begin_next(records, key, table)
        if index:
            self._build(records, index, AT_ONCE_ROWS)

    def _begin(self, records: SortedMap, key: bytes, table: bytes) -> Index | None:
        if key in self._by_key or (definition := _defined(key, records.get(key))) is None:
            return None
        if definition.level > self.level:
            return None
        if len(self.of_table.get(table, ())) >= INDEXES_MAX:
            self._waiting.put(key, b"")
            return None
        index = self._by_key[key] = self.building[key] = Index(key, table, definition)
        self.of_table.setdefault(table, []).append(index)
        return index

    def _begin_next(self, records: SortedMap, dropped: bytes, table: bytes) -> Index | None:
        """Give the place of a dropped index to the table's first waiting definition."""
        span = prefix_span(dropped[: dropped.rindex(b"/") + 1])
        # A transaction of etcd's may have removed one that is not noted yet.
        while first := next(self._waiting.pairs(*span), None):
            self._waiting.delete(first[0])
            if index := self._begin(records, first[0], table):
                return index
        return None

    def _begin_all(self, records: SortedMap) -> None:
        for key in records.keys_with(DEFINITION_MARK):
            if table := _table_of(key):
                self._begin(records, key, table)

    def _drop(self, index: Index) -> None:
        del self._by_key[index.key]
        self.building.pop(index.key, None)
        self.size -= index.size
        self.of_table[index.table].remove(index)
        if not self.of_table[index.table]:
            del self.of_table[index.table]

    # --- building -----------------------------------------------------------------------------------------------------

    def step(self, records: SortedMap, passed_ms: int) -> None:
        """Build on for the time that has passed. The indexes take turns, so a small one never waits for a large one."""
        rows = min(STEP_ROWS_MAX, ROWS_PER_MS * max(passed_ms, 1))
        while rows > 0 and self.building:
            index = self.building.pop(next(iter(self.building)))
            self.building[index.key] = index
            rows -= 1 + self._build(records, index, rows)

    def _build(self, records: SortedMap, index: Index, rows: int) -> int:
        """Enter about so many more rows; returns how many it counted."""
        assert index.next_row is not None, "only an index that is not ready is built"
        self.size -= index.size
        counted = 0
        for key, record in records.pairs(index.next_row, prefix_span(index.table)[1]):
            if counted >= rows:
                index.next_row = key
                break
            index.add(index.place_of_record(key, record), record)
            counted += 1 + len(record) // _ROW_BYTES
        else:
            index.next_row = None
            del self.building[index.key]
        self.size += index.size
        return counted

    # --- all at once --------------------------------------------------------------------------------------------------

    @classmethod
    def found_in(cls, records: SortedMap, level: int) -> Indexes:
        """The indexes that these records define, all yet to be built: at the rise to level 4, and after a restore."""
        made = cls(level)
        if made.is_on:
            made._begin_all(records)
        return made

    def at_level(self, records: SortedMap, level: int) -> Indexes:
        """These indexes at a level. It is a lower one after the restore of a newer cluster's backup."""
        if level < 4 or not self.is_on:
            return self.found_in(records, level)
        if level < self.level:
            return self.loaded(records, self.rows(), level, self.saved())
        if level > self.level:
            self.level = level
            self._begin_all(records)
        return self

    def rows(self) -> list[IndexRow]:
        """The replicated state, for a snapshot."""
        ready: list[IndexRow] = [(key, None) for key in sorted(self._by_key.keys() - self.building.keys())]
        return ready + [(key, index.next_row) for key, index in self.building.items()]

    def saved(self) -> dict[bytes, tuple[Entries, int]]:
        """A frozen copy of each ready index's entries, and its size, in the order of the keys. All servers agree."""
        ready = (self._by_key[key] for key in sorted(self._by_key.keys() - self.building.keys()))
        return {index.key: (index.entries.copy(), index.size) for index in ready}

    @classmethod
    def loaded(
        cls,
        records: SortedMap,
        rows: Sequence[IndexRow],
        level: int | None = None,
        saved: Mapping[bytes, tuple[Entries, int]] | None = None,
    ) -> Indexes:
        """The indexes of a snapshot. Those that it has not `saved` are built as far as they were.

        A snapshot names no level, so the lowest that fits counts.
        """
        levels = (one.level for key, _ in rows if (one := _defined(key, records.get(key))))
        made = cls(level or max(levels, default=4))
        for key, next_row in rows:
            if not (table := _table_of(key)) or not (index := made._begin(records, key, table)):
                continue
            index.next_row = next_row
            if next_row is None:
                del made.building[key]
            if saved and key in saved:
                index.entries, index.size = saved[key]
            else:
                found = index.places(records.pairs(table, next_row or prefix_span(table)[1]))
                places = {place: _stub_of(record) for place, record in found}
                index.entries = Entries.of_sorted((place, places[place]) for place in _sorted_gently([*places]))
                index.size = _ENTRY_BYTES * len(places) + sum(map(len, places))
            made.size += index.size
        if any(len(its) >= INDEXES_MAX for its in made.of_table.values()):
            made._begin_all(records)  # all that are left have to wait
        return made


def _stub_of(record: bytes) -> bytes:
    return with_deadline(first_head(0), deadline_of(record)) if record[0] == IS_TIMED else _LASTING


def _table_of(key: bytes) -> bytes:
    """The prefix of the table for which this key could hold a definition; empty if for none."""
    return table_of(key.decode("latin-1") + "/").encode("latin-1") if key.count(b"/") == 5 else b""


def _defined(key: bytes, record: bytes | None) -> Definition | None:
    """The definition in a record, if the key is named after it. So one key never means two different indexes."""
    definition = _definition_in(value_of(record)) if record and len(record) < 8 << 10 else None
    return definition if definition and key.endswith(b"/" + definition.digest.encode()) else None


def _sorted_gently(places: list[bytes]) -> Iterator[bytes]:
    """In order, without one long call: a snapshot is loaded in a thread, and a sort holds the interpreter's lock."""
    return merge(*(sorted(places[at : at + _SORTED_AT_ONCE]) for at in range(0, len(places), _SORTED_AT_ONCE)))
