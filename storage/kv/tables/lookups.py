"""Reads ranges of indexes for fetches, and validates such reads for commits (commits.py).

A client reads an index as if it were a range of keys, and such a read is a *lookup*. For the row `ann` in an index on
`city`, the virtual key is:

    replicated/CLASS/INSTANCE/~index/TABLE/DIGEST/sOslo#ann

An index holds only stubs, so a read looks up each row's stored value in the store. An index can be read once it is
ready.

An index has only its present entries. To read it at an earlier revision, `Lookups` asks the history which rows have
changed since. It leaves out the entries that those rows have now, and merges in the entries that they had then. If
`ann` has since moved from Oslo to Rome, it hides `sRome#ann`, and adds `sOslo#ann` with her old stored value.

`view_of` hides the entries of overdue rows.

The module also serves reservations, which need the virtual keys that a commit writes (`touched`) and the first key of a
range (`first_sort_key`). And it answers a client's search for duplicates in an index (`first_duplicates`).
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from heapq import merge
from itertools import chain, islice
from typing import Final, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

from storage.kv.messages.commit_protocol import ROWS_READ_MAX, DuplicateFetch, Fetched, Unindexed, Write
from storage.kv.messages.index_entries import has_none, index_of, tree_of
from storage.kv.messages.keys import Span, key_bytes, key_text, prefix_span
from storage.kv.messages.protocol import Failed
from storage.kv.state.indexes import COMMAND_ITEMS_MAX
from storage.kv.state.keyspace import Keyspace
from storage.kv.state.overdue import View, unless_overdue, view_of
from storage.kv.state.stored_values import revision_of, text_rows, value_of
from storage.kv.state.table_index import TableIndex
from storage.kv.tables.offsets import skip, skip_near

UNDONE_ROWS_MAX: Final = 4_096
"""A lookup at an earlier revision fails as "compacted" if its table has had more changes since."""
UNDONE_BYTES_MAX: Final = 32 << 20
"""Such a lookup is also "compacted" if the changed rows, then and now, have more bytes than this."""
_UNDONE_ITEMS_MAX: Final = 4 * COMMAND_ITEMS_MAX
"""It is also "compacted" if the indexed lists of those rows have more items than this."""

_Pairs: TypeAlias = list[tuple[bytes, bytes]]


class _AtRevision(NamedTuple):
    """An index as it was at the revision of a fetch: its newer entries, and what undoes the changes in between."""

    source: TableIndex
    entries: View
    """The entries at the time when this object was made. If nothing has changed, the next three fields are empty."""
    changed: set[bytes]
    """The new sort keys of the rows that have changed since the fetch's revision. Reads leave these out."""
    before: list[tuple[bytes, bytes]]
    """The old sort keys and stored values of those rows, in order. Reads merge these in."""
    after: list[bytes]
    """The sort keys in `changed` that `entries` shows, in order, for `size` to subtract. A sort key is missing here if
    `entries` hides it as overdue."""

    def size(self, start: bytes, end: bytes) -> int:
        """How many sort keys a range had."""
        if start >= end:
            return 0
        # The tuple `(key,)` sorts just before the pair with that key.
        removed_since = bisect_left(self.before, (end,)) - bisect_left(self.before, (start,))
        added_since = bisect_left(self.after, end) - bisect_left(self.after, start)
        return self.entries.count(start, end) + removed_since - added_since

    def skip(self, span: Span, offset: int, *, reverse: bool) -> Span:
        """The part of a range that is left after its first `offset` sort keys."""
        if self.changed or self.before:
            # The newer entries only give an estimate of the position, which `skip_near` corrects by counting.
            return skip_near(self.entries, self.size, self.sort_keys, span, offset, reverse=reverse)
        return skip(self.entries, span, offset, reverse=reverse)

    def sort_keys(self, start: bytes, end: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """The sort keys of a range in order. Each is paired with a stub or a stored value, which the caller ignores."""
        before = self.before[bisect_left(self.before, (start,)) : bisect_left(self.before, (end,))]
        kept = (pair for pair in self.entries.pairs(start, end, reverse=reverse) if pair[0] not in self.changed)
        return iter(merge(kept, reversed(before) if reverse else before, reverse=reverse))

    def first(self, stored_values: View, start: bytes, end: bytes, limit: int, *, reverse: bool) -> tuple[_Pairs, bool]:
        """The first sort keys of a range with the stored values of their rows, and whether more follow."""
        entries = self.entries.pairs(start, end, reverse=reverse)
        if not (self.changed or self.before):
            # This is the usual case. Each row may lie in a compressed page of its own, so the rows are read together,
            # and none is read only to see that more follow.
            sort_keys = [sort_key for sort_key, _ in islice(entries, limit)]
            found = stored_values.get_all(self.source.row_keys(sort_keys))
            if all(found):
                return [*zip(sort_keys, filter(None, found), strict=True)], any(islice(entries, 1))
            # A row is missing from the stored values, so begin again on the general path, which skips it.
            entries = self.entries.pairs(start, end, reverse=reverse)
        before = self.before[bisect_left(self.before, (start,)) : bisect_left(self.before, (end,))]
        kept = _with_stored_values(
            self.source, stored_values, (pair for pair in entries if pair[0] not in self.changed)
        )
        pairs = merge(kept, reversed(before) if reverse else before, reverse=reverse)
        return [*islice(pairs, limit)], any(islice(pairs, 1))


_frozen: Final[WeakKeyDictionary[View, dict[bytes, _AtRevision]]] = WeakKeyDictionary()
"""For each frozen view, the indexes that were read in it, by the keys of their definitions. A long call can so read an
index again after the history has dropped its revision. The keys are weak, so the indexes are freed with the view."""


class Lookups:
    """The indexes that one fetch reads, at its revision. view: the frozen view of a long call, or None."""

    def __init__(self, keys: Keyspace, revision: int, view: View | None) -> None:
        self._keys, self._revision = keys, revision
        self._read: dict[bytes, _AtRevision] = {} if view is None else _frozen.setdefault(view, {})
        self._is_frozen = view is not None
        # The present stored values also serve an earlier revision, because only the rows that have not changed are read
        # there.
        self._stored_values = keys.stored_values if view is None else view

    def first(
        self, start: str, end: str, limit: int, offset: int = 0, *, reverse: bool
    ) -> tuple[_Pairs, bool] | Unindexed | Failed:
        """The first virtual keys of a range with the stored values of their rows, and whether more follow."""
        name = index_of(start)
        key, index = key_bytes(name), self._index(name)
        if not isinstance(index, _AtRevision):
            return index
        span = _span(key, start, end)
        if offset:
            span = index.skip(span, offset, reverse=reverse)
        pairs, has_more = index.first(self._stored_values, *span, limit, reverse=reverse)
        key += b"/"
        return [(key + sort_key, stored) for sort_key, stored in pairs], has_more

    def count(self, start: str, end: str) -> int | Unindexed | Failed:
        """How many virtual keys a range has."""
        name = index_of(start)
        index = self._index(name)
        if not isinstance(index, _AtRevision):
            return index
        return index.size(*_span(key_bytes(name), start, end))

    def _index(self, name: str) -> _AtRevision | Unindexed | Failed:
        """The index with this definition's key, as of the fetch's revision, or why it cannot be read."""
        key = key_bytes(name)
        if key not in self._read:
            index = _ready(self._keys, name)
            if isinstance(index, Unindexed):
                return index
            at_revision = self._rewind(index)
            if at_revision is None:
                now = self._keys.revision
                return Failed("compacted", f"the index is not known as of revision {self._revision} any more", now)
            self._read[key] = at_revision
        return self._read[key]

    def _rewind(self, index: TableIndex) -> _AtRevision | None:
        """The index at the fetch's revision, or None if the history lacks that revision or has too much to undo."""
        keys, revision = self._keys, self._revision
        # The result is kept for the next fetches in a frozen view, so it must not see later changes of the index.
        entries = index.entries.copy() if self._is_frozen else index.entries
        if revision == keys.revision:
            return _AtRevision(index, view_of(entries, keys.overdue_ms), set(), [], [])
        if revision < keys.history.floor:
            return None
        changes = [*islice(keys.history.within(prefix_span(index.table), revision), UNDONE_ROWS_MAX + 1)]
        # The oldest change of a row comes last here, so `olds` has each row's stored value at the revision.
        olds = {change.key: change.before for change in reversed(changes)}
        news = keys.stored_values.get_all(olds)
        stored_values = [*filter(None, chain(olds.values(), news))]
        if len(changes) > UNDONE_ROWS_MAX or sum(map(len, stored_values)) > UNDONE_BYTES_MAX:
            return None
        if index.definition.has_list and sum(map(index.items_in, map(value_of, stored_values))) > _UNDONE_ITEMS_MAX:
            return None
        cutoff_ms = keys.cutoffs.at(revision)
        # A row that was overdue at that revision had no entry that a read could see.
        shown = ((key, old) for key, old in olds.items() if old and unless_overdue(old, cutoff_ms))
        changed = {sort_key for sort_key, _ in index.sort_keys(zip(olds, news, strict=True))}
        view = view_of(entries, cutoff_ms)
        after = sorted(sort_key for sort_key in changed if view.get(sort_key))
        return _AtRevision(index, view, changed, sorted(index.sort_keys(shown)), after)


def outdated_lookups(
    keys: Keyspace, lookups: Iterable[tuple[str, str, int]], revision: int
) -> set[tuple[str, str, int]]:
    """Those of a commit's lookups that no longer hold. Each is a range of virtual keys, with the number of rows found.

    A lookup holds if its index is ready, and its range has just so many rows, none of them newer than the revision. A
    row that has left the range makes the number too low, unless another has entered it, and that row is too new.
    """
    outdated, prefix = set(), ""
    index: TableIndex | None = None
    # In key order, the lookups of one index come together, and neighbours share the unpacking of a page.
    for lookup in sorted(lookups):
        start, end, count = lookup
        if index is None or not start.startswith(prefix):
            name = index_of(start)
            index, prefix = keys.indexes.get(key_bytes(name)), name + "/"
            if index is None or index.next_row is not None:
                index = None
                outdated.add(lookup)
                continue
            entries = view_of(index.entries, keys.overdue_ms)
        found = entries.pairs(*_span(index.key, start, end))
        if count:
            # One more pair shows that there are too many. A negative count never holds, but `islice` would raise for
            # it.
            pairs = [*islice(found, abs(count) + 1)]
            rows = _with_stored_values(index, keys.stored_values, pairs)
            holds = len(pairs) == count and all(revision_of(stored) <= revision for _, stored in rows)
        else:  # An empty range is common, because a command looks up each new unique value. No row has to be read.
            holds = next(found, None) is None
        if not holds:
            outdated.add(lookup)
    return outdated


def touched(keys: Keyspace, writes: Mapping[str, Write]) -> list[str]:
    """The virtual keys that the written rows have before and after these writes. A call may have reserved some."""
    if not keys.indexes.of_table:
        return []
    found = []
    for text, write in writes.items():
        key = key_bytes(text)
        indexes = keys.indexes.of_row(key)
        if not indexes:
            continue
        stored = keys.stored_values.get(key)
        old_value = stored and value_of(stored)
        # A write that is not bytes is a delete, or an addition to a counter.
        trees = [tree_of(value) for value in (old_value, write) if isinstance(value, bytes)]
        for index in indexes:
            for tree in trees:
                found += [key_text(index.key + b"/" + sort_key) for sort_key in index.sort_keys_of(key, tree)]
    return found


def first_sort_key(keys: Keyspace, start: str, end: str, *, reverse: bool) -> str | None:
    """The first virtual key of a range, if its index is ready and has one there."""
    index = _ready(keys, index_of(start))
    if isinstance(index, Unindexed):
        return None
    pairs = view_of(index.entries, keys.overdue_ms).pairs(*_span(index.key, start, end), reverse=reverse)
    return next((key_text(index.key + b"/" + sort_key) for sort_key, _ in pairs), None)


def first_duplicates(keys: Keyspace, query: DuplicateFetch) -> Fetched | Unindexed | Failed:
    """Search one page of an index for two rows with the same entry, which lie next to each other.

    The answer has the first two such rows. If there are none, it has the page's last row, so that the client can go on
    from there. As in SQL, rows whose entry contains a None are no duplicates.
    """
    if len(query.pages) != 1:
        return Failed("bad_request", "a search for duplicates takes exactly one page")
    start, end, _, limit = query.pages[0]
    index = _ready(keys, index_of(start))
    if isinstance(index, Unindexed):
        return index
    pairs = view_of(index.entries, keys.overdue_ms).pairs(*_span(index.key, start, end))
    parts, previous, found = len(index.definition.parts), b"", list[tuple[bytes, bytes]]()
    for sort_key, stub in islice(pairs, max(2, min(limit, ROWS_READ_MAX))):
        row_name = sort_key.split(b"#", parts)[-1]  # Each part of the entry ends with "#".
        entry = sort_key.removesuffix(row_name)
        if entry == previous and not has_none(entry.decode()):
            found.append((sort_key, stub))
            break
        previous, found = entry, [(sort_key, stub)]
    rows = text_rows(
        [
            (index.key + b"/" + sort_key, stored)
            for sort_key, stored in _with_stored_values(index, keys.stored_values, found)
        ]
    )
    return Fetched([], [(rows, any(islice(pairs, 1)))], [], keys.revision)


def _with_stored_values(
    index: TableIndex, stored_values: View, entries: Iterable[tuple[bytes, bytes]]
) -> Iterator[tuple[bytes, bytes]]:
    """The sort keys of these entries, with the stored values of their rows."""
    return ((sort_key, stored) for sort_key, _ in entries if (stored := stored_values.get(index.row_key(sort_key))))


def _ready(keys: Keyspace, name: str) -> TableIndex | Unindexed:
    """The index with this definition's key, or why it cannot be read."""
    index = keys.indexes.get(key_bytes(name))
    if index is None:
        # "missing" tells the client to write the definition. That cannot help if the key exists and has got no index.
        can_have = keys.indexes.is_on and keys.stored(key_bytes(name)) is None
        return Unindexed(name, "missing" if can_have else "unavailable")
    if index.next_row is None:
        return index
    done, rows = (
        keys.stored_values.count(index.table, index.next_row),
        keys.stored_values.count(*prefix_span(index.table)),
    )
    return Unindexed(name, "building", done, rows)


def _span(key: bytes, start: str, end: str) -> Span:
    """Turn a range of virtual keys into a range of sort keys. key: of the index in which the range begins."""
    # Both functions give the same bytes for ASCII, and `str.encode` is quicker.
    spell = str.encode if start.isascii() and end.isascii() else key_bytes
    prefix, first, last = key + b"/", spell(start), spell(end)
    if last.startswith(prefix):
        return first[len(prefix) :], last[len(prefix) :]
    # The range ends outside the index: after it, or before it if the range is empty.
    return first[len(prefix) :], b"\xff" if last > prefix else b""
