"""The latest changes of the key-value store, for watches and for reads at an earlier revision.

They are a server's memory, not replicated state: no command depends on them. A server that was restarted, or took a
snapshot, knows the changes since that snapshot and the last few before it. So a watch can usually go on at another
server. A question that reaches further back is told the revision from which on everything is known, and never gets a
history with a gap. A watch may reach further back if its own keys have not changed since (tombstones.py).
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import accumulate, compress
from operator import not_

from msgspec import Struct

from storage.kv.keys import Span, is_one_key
from storage.kv.read_views import ReadViews
from storage.kv.sorted_map import SortedMap
from storage.kv.tombstones import Tombstones

CHANGES_MAX = 65_536
BYTES_MAX = 32 << 20
SNAPSHOT_CHANGES_MAX = 4_096
SNAPSHOT_BYTES_MAX = 1 << 20
SPARED_MS = 1_000
"""Removals count towards the limits only after one to two such periods. Else one large delete would push out changes
that no watcher had time to read. Their records were in memory before, too."""
SPARED_WINDOWS = 4
"""At most so many times CHANGES_MAX removals are spared."""
_COUNTED_AT_ONCE = 32_768
"""So many spared removals begin to count in one period: making their tombstones holds the server up."""
_NONE = -1
CHANGE_BYTES = 100
"""About what a change takes beside the record before it."""


class KeyChange(Struct, array_like=True, frozen=True, gc=False):
    """One key of a change, with the records before and after it; None: there was none."""

    revision: int
    key: bytes
    before: bytes | None
    after: bytes | None


class KeyChanges(Struct, tag="key_changes", array_like=True, frozen=True):
    """The answer to `ChangesIn`: changes in order, in whole revisions. revision: nothing up to it is missing."""

    changes: list[KeyChange]
    revision: int


class History:
    """A window over the changes, bounded in number and bytes. floor: everything after this revision is known.

    It is kept in columns, to which the changes of a command are added together. An object for each change would cost a
    fifth of a put.
    """

    def __init__(self, floor: int = 0, changes: Sequence[KeyChange] = ()) -> None:
        self.floor = floor
        self._revisions = array("Q", [one.revision for one in changes])
        self._keys = [one.key for one in changes]
        self._before = [one.before for one in changes]
        self._after = [one.after for one in changes]
        self._bytes = _size(self._before)
        self._index: _KeyIndex | None = None
        self.grown = 0
        """By how many bytes of keys and records all added changes have grown the store."""
        self.tombstones = Tombstones(floor)
        """The tombstones of the removals up to the floor."""
        self.views = ReadViews()
        self.period = 0
        """The number of the present SPARED_MS, from 1; 0 until the time is known."""
        self._spared = self._spared_bytes = 0
        """The removals that do not count yet."""
        self._spared_before = 0, 0
        """The share of earlier periods."""

    def advance(self, time_ms: int) -> None:
        """Drop what was kept only for a while."""
        period = time_ms // SPARED_MS + 1
        if period == self.period:
            return
        count, size = self._spared_before if period == self.period + 1 else (self._spared, self._spared_bytes)
        if count > _COUNTED_AT_ONCE:
            count, size = _COUNTED_AT_ONCE, size * _COUNTED_AT_ONCE // count
        self._spared_before = self._spared, self._spared_bytes = self._spared - count, self._spared_bytes - size
        self.period = period
        self.views.expire(time_ms)
        if count and self._keys and self._has_excess(self._revisions[-1]):
            self._drop(self._revisions[-1])

    def add(self, revision: int, key: bytes, before: bytes | None, after: bytes | None) -> None:
        """Add the change of a key, at the last revision or the next."""
        self._revisions.append(revision)
        self._keys.append(key)
        self._before.append(before)
        self._after.append(after)
        self._bytes += CHANGE_BYTES if before is None else CHANGE_BYTES + len(before)
        self.grown += (len(after) if after else -len(key)) - (len(before) if before else -len(key))
        if after is None:
            self._spare(before)
        if (self._bytes > BYTES_MAX or len(self._keys) > CHANGES_MAX) and self._has_excess(revision):
            self._drop(revision)

    def add_all(
        self, revisions: list[int], keys: Collection[bytes], before: Collection[bytes | None], after: Collection[bytes]
    ) -> None:
        """Add the changes of keys at later revisions, with their records before and after in the same order."""
        self._revisions.fromlist(revisions)
        self._keys += keys
        self._before += before
        self._after += after
        replaced = sum(map(len, filter(None, before)))
        self._bytes += CHANGE_BYTES * len(keys) + replaced
        self.grown += sum(map(len, after)) - replaced
        if not all(before):
            self.grown += sum(map(len, compress(keys, map(not_, before))))
        if self._has_excess(revisions[-1]):
            self._drop(revisions[-1])

    def _spare(self, removed: bytes | None) -> None:
        if self.period and self._spared < SPARED_WINDOWS * CHANGES_MAX:
            self._spared += 1
            self._spared_bytes += _cost(removed)

    def _has_excess(self, before: int) -> bool:
        is_over = self._bytes - self._spared_bytes > BYTES_MAX or len(self._keys) - self._spared > CHANGES_MAX
        return is_over and self._revisions[0] < before

    def _drop(self, before: int) -> None:
        """Drop the oldest eighth of the changes, so that this is seldom, but none from a revision on."""
        excess = self._bytes - self._spared_bytes - BYTES_MAX // 8 * 7
        sizes = accumulate(map(_cost, self._before))
        gone = max(
            len(self._keys) - self._spared - CHANGES_MAX // 8 * 7,
            next(place for place, size in enumerate(sizes, 1) if size >= excess) if excess > 0 else 0,
        )
        self._forget(min(gone, bisect_left(self._revisions, before)))

    def compact(self, before: int) -> None:
        """Drop the changes before a revision. The last few stay: running watches may not have read them yet."""
        gone = min(bisect_left(self._revisions, before), self._tail_place())
        if gone:
            self._forget(gone)

    def _forget(self, gone: int) -> None:
        # Changes of one revision go together.
        self.floor = self._revisions[gone - 1]
        gone = bisect_right(self._revisions, self.floor)
        self._bytes -= _size(self._before[:gone])
        self.tombstones = self.tombstones.plus(self._removals(gone))
        if self._index is not None and not self._index.forget(self._keys[:gone]):
            self._index = None
        for column in (self._revisions, self._keys, self._before, self._after):
            del column[:gone]

    def _removals(self, end: int) -> Iterator[tuple[bytes, int]]:
        after = self._after[:end]
        if all(after):
            return iter(())
        return compress(zip(self._keys[:end], self._revisions[:end], strict=True), map(not_, after))

    def tombstones_before_tail(self) -> Callable[[], Tombstones]:
        """The tombstones for a snapshot as of now. They are made by one later call, since that may take long."""
        tombstones, removals = self.tombstones, self._removals(self._tail_place())
        return lambda: tombstones.plus(removals)

    def after(self, revision: int) -> Iterator[KeyChange]:
        """The changes after a revision, which is not below `floor`, in order."""
        return map(self._change, range(bisect_right(self._revisions, revision), len(self._keys)))

    def within(self, span: Span, revision: int) -> Iterator[KeyChange]:
        """The changes after a revision of the keys of a span, in order."""
        return map(self._change, self._places_within(span, revision))

    def growth(self, span: Span, revision: int) -> int:
        """How many keys more a span has now than at a revision."""
        before, after = self._before, self._after
        return sum((before[place] is None) - (after[place] is None) for place in self._places_within(span, revision))

    def then(self, key: bytes, revision: int, now: bytes | None) -> bytes | None:
        """A key's record as of a revision. now: its present record."""
        for place in self._places(key, revision):
            now = self._before[place]
        return now

    @property
    def removed(self) -> SortedMap:
        """The keys that were removed and not set again."""
        return self._indexed().removed

    def tail(self) -> list[KeyChange]:
        """The last changes, as many as a snapshot holds, in whole revisions."""
        return [*map(self._change, range(self._tail_place(), len(self._keys)))]

    def _tail_place(self) -> int:
        revisions, place, size = self._revisions, len(self._keys), 0
        while place and len(revisions) - place < SNAPSHOT_CHANGES_MAX and size < SNAPSHOT_BYTES_MAX:
            place -= 1
            size += _cost(self._before[place])
        # Leave out a first revision that is not whole.
        while 0 < place < len(revisions) and revisions[place] == revisions[place - 1]:
            place += 1
        return place

    def _places_within(self, span: Span, revision: int) -> Iterator[int]:
        start, end = span
        if is_one_key(span):
            return reversed([*self._places(start, revision)])
        first = bisect_right(self._revisions, revision)
        return (place for place, key in enumerate(self._keys[first:], first) if start <= key < end)

    def _places(self, key: bytes, revision: int) -> Iterator[int]:
        """The places of a key's changes after a revision, the latest first."""
        index = self._indexed()
        gone = index.gone
        place = index.last.get(key, _NONE) - gone
        while place >= 0 and self._revisions[place] > revision:
            yield place
            place = index.previous[place] - gone

    def _indexed(self) -> _KeyIndex:
        if self._index is None:
            self._index = _KeyIndex()
        self._index.add(self._keys, self._after)
        return self._index

    def _change(self, place: int) -> KeyChange:
        return KeyChange(self._revisions[place], self._keys[place], self._before[place], self._after[place])


class _KeyIndex:
    """Links the changes of each key, so that they are found without a search through all others.

    It is brought up to date by questions about the past, and dropped when there are none for long: it costs puts
    nothing. Changes are numbered from the first one in it, so that the oldest can be removed without touching the
    others.
    """

    def __init__(self) -> None:
        self.gone = 0
        """How many changes were forgotten, which is the number of the first one in the window."""
        self.last: dict[bytes, int] = {}
        """Each key's latest change."""
        self.previous = array("q")
        """For each change in the window, the one before it of the same key."""
        self.removed = SortedMap()
        """The keys whose latest change was their removal."""

    def add(self, keys: Sequence[bytes], after: Sequence[bytes | None]) -> None:
        """Add the changes that are new in the window."""
        last, previous, gone = self.last, self.previous, self.gone
        for place in range(len(previous), len(keys)):
            key = keys[place]
            previous.append(last.get(key, _NONE))
            last[key] = place + gone
            if after[place] is None:
                self.removed.put(key, b"")
            elif self.removed:
                self.removed.delete(key)

    def forget(self, oldest: Sequence[bytes]) -> bool:
        """Forget the oldest changes, of these keys; False when not all of them were added."""
        if len(oldest) > len(self.previous):
            return False
        self.gone += len(oldest)
        del self.previous[: len(oldest)]
        for key in oldest:
            if self.last.get(key, self.gone) < self.gone:
                del self.last[key]
                if self.removed:
                    self.removed.delete(key)
        return True


def _cost(before: bytes | None) -> int:
    # The record after the change is in the store, or is the one before a later change.
    return CHANGE_BYTES if before is None else CHANGE_BYTES + len(before)


def _size(records: Collection[bytes | None]) -> int:
    return CHANGE_BYTES * len(records) + sum(map(len, filter(None, records)))
