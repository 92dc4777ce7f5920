"""Keeps unique indexes unique, whoever writes. These rules hold from level 10 on.

1. An index is unique if its flag exists (storage/kv/messages/layout.py). To a lower level the flag is an ordinary key,
   so a program can store it before the level rises.
2. A command is refused if it gives a row a value that the row did not have, and that another row has after the command.
   So two rows may swap their values, and rows that already share a value may keep it.
3. As in SQL, any number of rows may have a value with None in it. An expired row has no value.
4. Rule 2 applies once the index is ready, because until then the servers have built different parts of it.
5. From level 11 on, nothing is refused in an instance that a restore has paused, because its rows arrive in batches.

Duplicates can be older than the flag, or come with a restore. `DuplicateSearch` finds those for `health`.

`index.entries` is a map of sort keys, so rows with the same value are neighbours. A row has several entries if a list
is indexed.

`view_of` hides the entries of overdue rows.
"""

from collections.abc import Collection, Mapping
from itertools import islice
from typing import Final, NamedTuple
from weakref import ref

from storage.kv.messages.index_entries import has_none, tree_of
from storage.kv.messages.keys import key_text
from storage.kv.messages.layout import RAW_UNIQUE_FLAG, RAW_UNIQUE_PAUSE, instance_of
from storage.kv.messages.protocol import shown
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.overdue import view_of
from storage.kv.state.table_index import TableIndex
from storage.levels import UNIQUE_LEVEL, UNIQUE_RULES_LEVEL
from transport import frozen_texts

SEARCHED_ENTRIES: Final = 1_024
"""So many entries are compared in one step of a search."""
_OPENING_ENTRIES: Final = 32
"""Opening an index counts as so many entries, so that a step over many tiny indexes is short too."""


def why_duplicate(
    keys: Keyspace, writes: Mapping[bytes, bytes | None], lookups: Collection[tuple[str, str, int]] = ()
) -> str:
    """Why a command must not write these values, or "". A value of None deletes its key.

    lookups: the start and end of ranges of virtual keys, each with the number of rows that the command has found there.

    Each entry that a write gives to a row must be free. It is free if no earlier write of the command has taken it, and
    if every row that has it now is changed or deleted by the command.
    """
    if keys.level < UNIQUE_LEVEL:
        return ""
    taken: set[str] = set()  # the entries that earlier writes of this command have taken, as virtual keys
    indexes, table = keys.indexes, b""
    unique: list[TableIndex] = []  # the ready unique indexes of `table`, whose rows mostly come one after another
    for key, value in writes.items():
        if value is None:
            continue
        if not (table and key.startswith(table)):
            of_table = indexes.of_row(key)
            table, unique = (of_table[0].table, _enforced(keys, of_table)) if of_table else (b"", [])
        row = None
        for index in unique:
            if row is None:
                # `tree_of` decodes the JSON. The indexes reuse that, and the entries, when the command writes the row.
                row = indexes.checked_row = (value, tree_of(value), {})
            _, tree, entries_by_index = row
            entries = entries_by_index[index] = index.definition.entries_of_tree(tree) or ()
            for entry in entries:
                # If the command has just looked this entry up and found no row, the index need not be searched again.
                # For an index whose key is not ASCII, this text matches no lookup, which only costs that search.
                virtual = f"{index.key.decode('ascii', 'surrogateescape')}/{entry}"
                # The range of an entry ends where its final "#" is replaced by the next character.
                is_known_free = (virtual, virtual[:-1] + "$", 0) in lookups
                is_taken = virtual in taken
                if is_known_free and not is_taken:
                    taken.add(virtual)
                elif has_none(entry) or _row_has_entry(keys, index, entry, key):
                    continue  # Any row may have None (rule 3), or keep the value that it has (rule 2).
                elif not is_taken and _is_given_up(keys, index, entry, writes):
                    taken.add(virtual)
                elif not _is_paused(keys, key):
                    return frozen_texts.DUPLICATE.format(shown(key_text(key)), attributes_of(index))
    return ""


def _enforced(keys: Keyspace, indexes: Collection[TableIndex]) -> list[TableIndex]:
    """Those of the indexes that are ready, and flagged as unique."""
    stored_values = keys.stored_values
    return [
        index
        for index in indexes
        if index.next_row is None and stored_values.get(index.key + RAW_UNIQUE_FLAG) is not None
    ]


def _is_paused(keys: Keyspace, key: bytes) -> bool:
    """Whether a restore has suspended uniqueness in this key's instance (rule 5)."""
    return keys.level >= UNIQUE_RULES_LEVEL and keys.stored(instance_of(key) + RAW_UNIQUE_PAUSE) is not None


def _row_has_entry(keys: Keyspace, index: TableIndex, entry: str, key: bytes) -> bool:
    keys.indexes.get(index.key)  # This makes the index catch up with a large change, if it has to.
    return index.entries.get(entry.encode() + key[len(index.table) :]) is not None


def _is_given_up(keys: Keyspace, index: TableIndex, entry: str, writes: Mapping[bytes, bytes | None]) -> bool:
    """Whether the command deletes or changes every row that has this entry."""
    start = entry.encode()
    for sort_key, _ in view_of(index.entries, keys.overdue_ms).pairs(start, _after(start)):
        holder = index.row_key(sort_key)
        if holder not in writes or entry in (index.definition.entries(writes[holder] or b"") or ()):
            return False
    return True


def _after(entry: bytes) -> bytes:
    """The end of the sort keys that begin with an entry, whose last character is "#"."""
    return entry[:-1] + b"$"


def attributes_of(index: TableIndex) -> str:
    """The stored names of an index's attributes, for people."""
    return shown(", ".join(str(part.name) for part in index.definition.parts))


class Duplicates(NamedTuple):
    """The first two rows of a unique index that share a value."""

    attributes: str
    rows: tuple[str, str]
    start: bytes
    """The entry that both rows have. `look_again` resumes the search here, to see whether they were repaired."""


class DuplicateSearch:
    """Looks through each unique index of one store once, in short steps. No command depends on the result.

    It keeps no reference to the store, because a server frees its store before it loads the leader's snapshot.

    `Indexes.unsearched` is its list of work: the key of each index, with the sort key at which to go on. The store adds
    an index there when the index becomes ready or unique. The search of an index ends at its first duplicates.
    """

    def __init__(self, keys: Keyspace) -> None:
        self._indexes = ref(keys.indexes)
        self.found: dict[bytes, Duplicates] = {}
        """The first duplicates of each index that has any, by the key of its definition."""

    def is_of(self, keys: Keyspace) -> bool:
        """Whether it has been searching the present indexes of this store."""
        return self._indexes() is keys.indexes

    def has_work(self, keys: Keyspace) -> bool:
        """Whether `step` has something to do."""
        return self.is_of(keys) and bool(keys.indexes.unsearched) and keys.level >= UNIQUE_LEVEL

    def look_again(self, keys: Keyspace) -> None:
        """Have the next steps check whether the duplicates that were found are still there."""
        for key, duplicates in self.found.items():
            keys.indexes.unsearched.setdefault(key, duplicates.start)

    def step(self, keys: Keyspace) -> None:
        """Compare about SEARCHED_ENTRIES entries with their neighbours."""
        room, unsearched = SEARCHED_ENTRIES, keys.indexes.unsearched
        while room > 0 and unsearched:
            key, start = unsearched.popitem()
            index = keys.indexes.get(key)
            if index is None or index.next_row is not None or keys.stored(key + RAW_UNIQUE_FLAG) is None:
                self.found.pop(key, None)  # The index was dropped, is not ready, or is not unique.
                room -= 1
            else:
                # A search resumes at the last entry that it has seen. Without the `+ 1`, it might never get past that.
                room -= _OPENING_ENTRIES + self._search(keys, index, start, room + 1)

    def _search(self, keys: Keyspace, index: TableIndex, start: bytes, most: int) -> int:
        """Compare at most so many entries, and leave the rest for later. Returns how many there were."""
        pairs = view_of(index.entries, keys.overdue_ms).pairs(start, b"\xff")
        sort_keys = [sort_key for sort_key, _ in islice(pairs, most)]
        parts, previous, previous_entry = len(index.definition.parts), b"", b""
        for sort_key in sort_keys:
            # The entry has one "#" for each indexed attribute. The rest is the row's name, which may have "#" too.
            entry = sort_key.removesuffix(sort_key.split(b"#", parts)[-1])
            if entry == previous_entry and not has_none(entry.decode()):
                rows = key_text(index.row_key(previous)), key_text(index.row_key(sort_key))
                self.found[index.key] = Duplicates(attributes_of(index), rows, entry)
                return len(sort_keys)
            previous, previous_entry = sort_key, entry
        if len(sort_keys) == most:
            keys.indexes.unsearched[index.key] = previous
        else:
            self.found.pop(index.key, None)
        return len(sort_keys)
