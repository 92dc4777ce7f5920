"""The indexes of tables, kept in step with every write of a row (storage/kv/messages/index_entries.py).

Entries follow from the records alone. When an index becomes ready is replicated: the log's time moves a cursor through
its table. The work is each server's own, and no command depends on it. It runs ahead of the cursor: a server reads all
rows into a sorter (sorter.py), and has merged them into the entries when the cursor reaches the end.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import islice
from math import ceil
from operator import add
from sys import maxsize
from typing import Final, TypeAlias

from storage.kv.messages.catalog_protocol import ROOT
from storage.kv.messages.index_entries import (
    MARK,
    NEWEST_KIND_LEVEL,
    ROW_ITEMS_MAX,
    Definition,
    definition_in,
    table_of,
    tree_of,
)
from storage.kv.messages.keys import Span, prefix_span
from storage.kv.state.record_map import RecordMap
from storage.kv.state.records import IS_TIMED, deadline_of, first_head, value_of, with_deadline
from storage.kv.state.sorted_map import SortedMap
from storage.kv.state.sorter import Sorter

INDEXES_MAX: Final = 16
"""Of one table. A further definition waits until one of them is deleted."""
AT_ONCE_ROWS: Final = 128
"""The index of a table with so many small rows is ready as soon as it is defined."""
ROWS_PER_MS: Final = 64
"""The pace of builds, by the log's time. It leaves most of a server's time to its clients."""
STEP_ROWS_MAX: Final = 2_048
COMMAND_ITEMS_MAX: Final = 20_000
"""Of the indexed lists in the rows that one commit writes or deletes. Other commands wait while it is applied."""
ENTRY_STEPS_LEVEL: Final = 7
STEP_ENTRIES_MAX: Final = 1_024
"""From that level on, a step that removes rows ends with the row at which their index entries reach this number.

Each entry may lie in a page of its own, so the entries cost much more than the rows, which are neighbours.
"""
STEP_ITEMS_MAX: Final = 4_096
"""Below that level, only the items of indexed lists count, and this is their limit."""
DEFINITION_MARK: Final = MARK.encode()

_ROW_BYTES: Final = 512
"""A step counts a large row as one more for each so many bytes."""
_READ_WORK: Final = 3
"""The work of reading a row for one index. That of merging an entry is 1."""
_ROW_WORK: Final = _READ_WORK + 1
_INDEX_WORK: Final = 32
"""The work of an index without rows."""
_MERGED_AT_ONCE: Final = 8_192
_DECODED_ROWS: Final = 256
"""So many stay in the processor's cache."""
_SAMPLED_ROWS: Final = 64
_ENTRY_BYTES: Final = 8
"""What an entry counts beside its text, as a record's head does."""
_INSTANCES: Final = ROOT.encode()
_LASTING: Final = b"\0"

IndexRow: TypeAlias = tuple[bytes, bytes | None]
"""In a snapshot: the key of a definition, and the row with which its build goes on; None if it is ready."""

_definition_in = lru_cache(maxsize=256)(definition_in)
"""The instances of a class share their definitions."""


class Entries(RecordMap):
    """Each entry with its row's name, and a stub of the row's record that has only its deadline."""

    # A lookup looks at every key of a block. In a large index, each is a miss of the processor's cache.
    BLOCKS_SMALLER_BY = 8
    # An entry ends with its row.
    HAS_TIMERS = False


class TableIndex:
    """One definition on one table."""

    __slots__ = ("definition", "entries", "key", "next_row", "owed_rows", "size", "sorter", "table", "unread")

    def __init__(self, key: bytes, table: bytes, definition: Definition) -> None:
        self.key = key
        self.table = table
        self.definition = definition
        self.entries = Entries()
        self.next_row: bytes | None = table
        """The cursor; None once the index is ready."""
        self.unread: bytes | None = table
        """The rows from this key on have yet to get to the sorter; None if there are none."""
        self.sorter: Sorter | None = Sorter(_LASTING)
        """None once `entries` is whole."""
        self.owed_rows = 0
        """How many rows were written since the last step. Each adds work, or shortens the cursor's way."""
        self.size = 0

    def sort_keys_of(self, key: bytes, tree: object) -> list[bytes]:
        """Where a decoded row is in `entries`, in order."""
        name = key[len(self.table) :]
        if self.definition.has_list:
            return [entry.encode() + name for entry in self.definition.entries_of_tree(tree) or ()]
        return [only.encode() + name] if (only := self.definition.entry_of_tree(tree)) else []

    def sort_keys(self, rows: Iterable[tuple[bytes, bytes | None]]) -> Iterator[tuple[bytes, bytes]]:
        """Each sort key of these rows, with the row's record."""
        for key, record in rows:
            if record:
                for sort_key in self.sort_keys_of(key, tree_of(value_of(record))):
                    yield sort_key, record

    def items_in(self, value: bytes) -> int:
        """How many items of a list it has to index for a row's JSON."""
        return min(self.definition.list_length(tree_of(value)), ROW_ITEMS_MAX) if self.definition.has_list else 0

    def weight(self, record: bytes | None) -> int:
        """As how many small rows a build counts a record."""
        items = self.items_in(value_of(record)) if record and self.definition.has_list else 0
        return (items or 1) + len(record or b"") // _ROW_BYTES

    def row_key(self, sort_key: bytes) -> bytes:
        """The key of the row at a sort key."""
        return self.table + sort_key.split(b"#", len(self.definition.parts))[-1]

    def set(self, sort_key: bytes, stub: bytes | None) -> None:
        """Put or remove one entry."""
        if self.sorter and sort_key >= self.sorter.next_key:
            self.sorter.change(sort_key, stub)
        else:
            before = self.entries.put(sort_key, stub) if stub else self.entries.delete(sort_key)
            self.size += (bool(stub) - bool(before)) * (_ENTRY_BYTES + len(sort_key))

    def read(self, names: list[bytes], trees: list[object], stubs: dict[bytes, bytes], unread: bytes | None) -> None:
        """Give the sorter the next rows: their names, their decoded values, and the stubs of those with a deadline."""
        assert self.sorter, "an index with unread rows has a sorter"
        entries, names = self.definition.entries_of_trees(trees, names)
        sort_keys = [*map(add, map(str.encode, entries), names)]
        named = zip(sort_keys, names, strict=True) if stubs else ()
        self.sorter.add(sort_keys, {sort_key: stubs[name] for sort_key, name in named if name in stubs})
        self.unread = unread

    def merge(self, count: int) -> int:
        """Move about so many entries out of the sorter; returns the work done."""
        assert self.sorter, "a whole index has nothing to merge"
        sort_keys, stubs = self.sorter.take(count)
        if sort_keys:
            self.entries.update(sort_keys, stubs)
            self.size += _ENTRY_BYTES * len(sort_keys) + sum(map(len, sort_keys))
        if not self.sorter.is_done:
            return count
        self.sorter = None
        return len(sort_keys) + _INDEX_WORK


class Indexes:
    """All indexes of a store. There are none below level 4."""

    def __init__(self, level: int = 1) -> None:
        self.level = level
        """A definition of a later level is an ordinary key, as it is to the servers that do not know that level."""
        self.is_on = level >= 4
        self.of_table: dict[bytes, list[TableIndex]] = {}
        self.building: dict[bytes, TableIndex] = {}
        """The indexes that are not ready. The first takes the next step."""
        self.size = 0
        """The bytes of all entries."""
        self.list_count = 0
        """How many indexes have a list."""
        self._by_key: dict[bytes, TableIndex] = {}
        self._waiting = SortedMap()
        """The keys of all definitions without an index. Their tables have INDEXES_MAX."""

    def get(self, key: bytes) -> TableIndex | None:
        """The index of the definition with this key, ready or not."""
        return self._by_key.get(key)

    def of_row(self, key: bytes) -> list[TableIndex]:
        """The indexes of the table that has this key."""
        return self.of_table.get(key[: len(key) - len(key.split(b"/", 4)[-1])], [])

    def items_in(self, key: bytes, value: bytes) -> int:
        """How many items of lists a row with this value gives to all indexes of its table."""
        return sum(index.items_in(value) for index in self.of_row(key))

    # --- the size of a step, which is replicated and so must not depend on what is packed -----------------------------

    def step_limit(self, *, is_first: bool = False) -> int:
        """The `step_cost` at which a step ends. is_first: whether the step is the command that begins a delete."""
        if self.level >= ENTRY_STEPS_LEVEL:
            return STEP_ENTRIES_MAX
        return COMMAND_ITEMS_MAX if is_first else STEP_ITEMS_MAX

    def step_cost(self, key: bytes, record: bytes) -> int:
        """How much the removal of a key counts towards `step_limit`. A definition counts, as it drops its index."""
        if self.level < ENTRY_STEPS_LEVEL:
            return self.items_in(key, value_of(record)) if self.list_count else 0
        return sum([index.weight(record) for index in self.of_row(key)]) + (key in self._by_key)

    def stored_step_cost(self, records: SortedMap, key: bytes) -> int:
        """The `step_cost` of a key whose record the caller has not read. Most keys need no reading."""
        record = records.get(key) if self.of_row(key) or key in self._by_key else None
        return self.step_cost(key, record) if record else 0

    def first_to_remove(self, records: SortedMap, keys: list[bytes]) -> list[bytes]:
        """As many of these keys as one step removes."""
        room = self.step_limit()
        for count, key in enumerate(keys if self.of_table else (), 1):
            if (room := room - self.stored_step_cost(records, key)) <= 0:
                return keys[:count]
        return keys

    # --- following the records ----------------------------------------------------------------------------------------

    def note(self, records: SortedMap, key: bytes, before: bytes | None, after: bytes | None) -> None:
        """Follow a change. It matters only if there are indexes, or the key has DEFINITION_MARK."""
        self.note_row(key, before, after)
        if DEFINITION_MARK in key and self.is_on and (table := _table_of(key)):
            self._define(records, key, table)

    def note_row(self, key: bytes, before: bytes | None, after: bytes | None) -> None:
        """Follow a change in the indexes that there are."""
        if not (indexes := self.of_row(key)):
            return
        old, new = before and tree_of(value_of(before)), after and tree_of(value_of(after))
        for index in indexes:
            if index.sorter:
                index.owed_rows += index.weight(before) + (index.weight(after) if index.definition.has_list else 0)
                if index.unread is not None and key >= index.unread:
                    continue
            left, sort_keys = index.sort_keys_of(key, old) if before else [], index.sort_keys_of(key, new)
            if left and deadline_of(before) == deadline_of(after):
                if left == sort_keys:
                    continue
                if index.definition.has_list:
                    left, sort_keys = sorted({*left} - {*sort_keys}), sorted({*sort_keys} - {*left})
            self.size -= index.size
            for sort_key in left if left != sort_keys else ():
                index.set(sort_key, None)
            for sort_key in sort_keys:
                index.set(sort_key, after and _stub_of(after))
            self.size += index.size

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

    def _begin(self, records: SortedMap, key: bytes, table: bytes) -> TableIndex | None:
        if key in self._by_key or (definition := _defined(key, records.get(key))) is None:
            return None
        if definition.level > self.level:
            return None
        if len(self.of_table.get(table, ())) >= INDEXES_MAX:
            self._waiting.put(key, b"")
            return None
        index = self._by_key[key] = self.building[key] = TableIndex(key, table, definition)
        self.of_table.setdefault(table, []).append(index)
        self.list_count += definition.has_list
        return index

    def _begin_next(self, records: SortedMap, dropped: bytes, table: bytes) -> TableIndex | None:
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

    def _drop(self, index: TableIndex) -> None:
        del self._by_key[index.key]
        self.list_count -= index.definition.has_list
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

    def _build(self, records: SortedMap, index: TableIndex, rows: int) -> int:
        """Move the cursor by about so many rows; returns how many it counted."""
        assert index.next_row is not None, "only an index that is not ready is built"
        _, counted, index.next_row = _next_rows(records, index, index.next_row, rows)
        if index.next_row is None:
            self._finish(records, index)
        else:
            self._work(records, index, _ROW_WORK * (counted + index.owed_rows))
            index.owed_rows = 0
        return counted

    def _finish(self, records: SortedMap, index: TableIndex) -> None:
        self._work(records, index, maxsize)
        index.next_row = None
        del self.building[index.key]

    def _work(self, records: SortedMap, index: TableIndex, work: int) -> int:
        """Do about so much of an index's work; returns how much was not needed."""
        while work > 0 and index.unread is not None:
            # Indexes that are at the same row share its decoding. One with a list goes at its own pace.
            peers = [one for one in self.of_table[index.table] if one.unread == index.unread]
            peers = [index] if index.definition.has_list else [one for one in peers if not one.definition.has_list]
            most = min(_DECODED_ROWS, 1 + work // (_READ_WORK * len(peers)))
            pairs, counted, unread = _next_rows(records, index, index.unread, most)
            start = len(index.table)
            names, trees = [key[start:] for key, _ in pairs], [tree_of(value_of(record)) for _, record in pairs]
            stubs = {key[start:]: _stub_of(record) for key, record in pairs if record[0] == IS_TIMED}
            for one in peers:
                one.read(names, trees, stubs, unread)
            work -= _READ_WORK * (counted + len(pairs) * (len(peers) - 1))
        self.size -= index.size
        while work > 0 and index.sorter:
            work -= index.merge(min(work, _MERGED_AT_ONCE))
        self.size += index.size
        return work

    # --- building for a restore, before any client sees the records ---------------------------------------------------

    def steps_ahead(self, records: SortedMap, size: int) -> int:
        """How often `step_ahead` is needed at most, for records of this size in bytes."""
        rows = sum(len(its) * records.count(*prefix_span(table)) for table, its in self.of_table.items())
        rows += sum(_estimated_items(records, one) for one in self.building.values() if one.definition.has_list)
        work = _ROW_WORK * rows + _INDEX_WORK * len(self.building) + _READ_WORK * size // _ROW_BYTES
        return ceil(work / (_ROW_WORK * STEP_ROWS_MAX)) if rows else 0

    def step_ahead(self, records: SortedMap) -> None:
        """Do the work of a full step. An index is ready as soon as it is whole."""
        work = _ROW_WORK * STEP_ROWS_MAX
        while work > 0 and (index := next(iter(self.building.values()), None)):
            work = self._work(records, index, work)
            if not index.sorter:
                self._finish(records, index)

    def finish(self, records: SortedMap, keys: Iterable[bytes], ahead: Indexes) -> None:
        """Make these new indexes ready, with the work that `ahead` has done on the same records."""
        for index in [self.building[key] for key in keys]:
            if done := ahead.get(index.key):
                index.entries, index.size, index.sorter, index.unread = (
                    done.entries,
                    done.size,
                    done.sorter,
                    done.unread,
                )
                self.size += index.size
            self._finish(records, index)

    # --- all at once --------------------------------------------------------------------------------------------------

    @classmethod
    def found_in(cls, records: SortedMap, level: int) -> Indexes:
        """The indexes that these records define, all yet to be built: at the rise to level 4, and for a restore."""
        made = cls(level)
        if made.is_on:
            made._begin_all(records)
        return made

    def at_level(self, records: SortedMap, level: int) -> Indexes:
        """These indexes at a level. It is a lower one after the restore of a newer cluster's backup."""
        if level < 4 or not self.is_on:
            return self.found_in(records, level)
        if level < min(self.level, NEWEST_KIND_LEVEL):
            return self.loaded(records, self.rows(), level, self.saved())
        has_waited, self.level = self.level < min(level, NEWEST_KIND_LEVEL), level
        if has_waited:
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
            if saved and key in saved:
                (index.entries, index.size), index.sorter, index.unread = saved[key], None, None
                made.size += index.size
        for index in [*made.building.values()]:
            if index.next_row is None:
                made._finish(records, index)
            else:
                passed = sum(index.weight(record) for _, record in records.pairs(index.table, index.next_row))
                made._work(records, index, _ROW_WORK * passed)
        if any(len(its) >= INDEXES_MAX for its in made.of_table.values()):
            made._begin_all(records)  # all that are left have to wait
        return made


def highest_step_cost(key: bytes, record: bytes) -> int:
    """What the removal of a key has cost at most, and at least 1. It is for keys whose indexes are not known."""
    if not key.startswith(_INSTANCES):
        return 1
    items = 1 + record.count(b",") if b"[" in record else 1
    return INDEXES_MAX * (items + len(record) // _ROW_BYTES)


def _stub_of(record: bytes) -> bytes:
    return with_deadline(first_head(0), deadline_of(record)) if record[0] == IS_TIMED else _LASTING


def _table_of(key: bytes) -> bytes:
    """The prefix of the table for which this key could hold a definition; empty if for none."""
    return table_of(key.decode("latin-1") + "/").encode("latin-1") if key.count(b"/") == 5 else b""


def _defined(key: bytes, record: bytes | None) -> Definition | None:
    """The definition in a record, if the key is named after it. So one key never means two different indexes."""
    definition = _definition_in(value_of(record)) if record and len(record) < 8 << 10 else None
    return definition if definition and key.endswith(b"/" + definition.digest.encode()) else None


def sampled_rows(records: SortedMap, span: Span) -> dict[bytes, bytes]:
    """Some rows from both ends of a span: old rows may lack a new field."""
    first, last = (dict(islice(records.pairs(*span, reverse=reverse), _SAMPLED_ROWS)) for reverse in (False, True))
    return first | last


def _estimated_items(records: SortedMap, index: TableIndex) -> int:
    """Twice what a sample suggests. A spare step costs little, and a missing one delays the restore's commit."""
    rows = sampled_rows(records, span := prefix_span(index.table))
    return 2 * sum(map(index.weight, rows.values())) * records.count(*span) // max(len(rows), 1)


def _next_rows(
    records: SortedMap, index: TableIndex, start: bytes, most: int
) -> tuple[list[tuple[bytes, bytes]], int, bytes | None]:
    """About so many rows from a key on, how many they count as, and the key after them; None at the table's end."""
    pairs: list[tuple[bytes, bytes]] = []
    counted, has_list = 0, index.definition.has_list
    for pair in records.pairs(start, prefix_span(index.table)[1]):
        if counted >= most:
            return pairs, counted, pair[0]
        pairs.append(pair)
        counted += index.weight(pair[1]) if has_list else 1 + len(pair[1]) // _ROW_BYTES  # saves a call for each row
    return pairs, counted, None
