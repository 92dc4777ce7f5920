"""The latest changes of the key-value store, for watches and for reads at an earlier revision.

Each change has its revision, its key, and the key's stored values before and after it. To read a key as of revision 40,
for example, `then` finds the key's first change after revision 40, and returns the stored value before that change.

The changes are a server's own, not replicated state: no command depends on them, so servers may keep different amounts.
The history knows everything after its floor. A question that reaches further back is told the floor, and never gets a
history with a gap. A watch may reach further back if its own keys have not changed. To tell that, the history keeps
tombstones.

Changes are kept in chunks of columns (history_chunk.py). New changes go into the open chunk, which joins the full ones
when it has grown enough. These rules say what is kept:

1. Changes stay while they are younger than the server's `Retention` says, as far as they fit into its size.
2. Older ones stay within CHANGES_MAX and BYTES_MAX, so a quiet store has a long past.
3. A compaction drops changes of any age, except the *tail* of the last few thousand changes, because running watches
   may not have read those yet.
4. Snapshots have the history, except for the chunks from a time when the store was much larger, because deleted data
   must not keep filling the disk. Below level 3, snapshots have only the tail.
5. Changes are dropped in whole chunks, and only so many at a time, so that the server is not held up.
6. The actor that ships the changes reads them every second, and sooner after many changes. Dropped chunks are held
   aside until it has read them.
7. Only the latest chunks hold the stored values after their changes. The store compresses its own, so these would be a
   second copy of all that was written. An older chunk replaces each by the marker ELSEWHERE (`shed`), and keeps None
   for a removal. A shed value is the one before the key's next change, or else the store's present one.
8. A removal is spared for a second or two, in which it does not count towards the limits of rules 1 and 2. Otherwise
   one large delete would push out changes that no watcher had time to read.

The history also carries the frozen copies of the store that paged reads and long calls use (read_views.py), and
`advance` drops those that are no longer read.
"""

from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cached_property
from heapq import merge
from itertools import chain, compress, groupby
from operator import not_
from secrets import randbits
from sys import maxsize
from typing import Final, NamedTuple

from msgspec import Struct

from storage.kv.messages.keys import Span
from storage.kv.state.history_chunk import ELSEWHERE, HistoryChunk
from storage.kv.state.history_chunk import KeyChange as KeyChange
from storage.kv.state.read_views import CallViews, ReadViews
from storage.kv.state.sorted_map import SortedMap
from storage.kv.state.stored_values import revision_of
from storage.kv.state.tombstones import Tombstones

CHANGES_MAX = 65_536
BYTES_MAX = 32 << 20
TAIL_CHANGES_MAX = 4_096
TAIL_BYTES_MAX = 1 << 20
ROOM_PER_CHANGE: Final = 2 << 10
"""A retention allows only one change for this many bytes of its size, because even tiny changes take time in searches
and snapshots."""
SHRUNK_BYTES: Final = 4 << 20
"""For rule 4, a store was much larger if it had twice its present size, and this many bytes more."""
SPARED_MS = 1_000
"""A removal is spared (rule 8) in its own period of this length, and in the next. The server can afford that, because
the removed stored value was in its memory before, too."""
SPARED_WINDOWS = 4
"""At most this many times CHANGES_MAX removals are spared."""
CHANGE_BYTES = 100
"""About what a change takes beside its key and the stored value before it."""
REMOVALS_PER_STEP = 4_096
"""About this many removals become tombstones at a time, because the server does nothing else meanwhile."""
HELD_BYTES_MAX: Final = 64 << 20
"""The most that is held aside for the shipper (rule 6). Beyond that, all is dropped, and the backups get a gap."""
CHANGES_PER_CUT: Final = 8_192
"""The shipper is hurried after this many changes, because it reads all of them in one pass of the event loop."""
RECENT_BYTES = 16 << 20
"""The stored values after changes (rule 7) may take about this many bytes, but at most a quarter of the retention's
size."""
LEFT_OUT: Final = b""
"""Stands for the stored value before a change, in an answer that has no room for it."""
_CHANGES_PER_STEP: Final = 65_536
"""One call of `_drop` ends once it has dropped so many changes (rule 5)."""
_FEW_CHANGES: Final = 128
"""`is_surely_unchanged` looks at no more changes than these."""
_CHUNKS: Final = 32
"""A chunk is full at CHANGES_MAX or BYTES_MAX divided by this number."""


class Retention(NamedTuple):
    """How long a server keeps changes, by the log's time, and in how many bytes."""

    age_ms: int = 0
    size: int = maxsize
    changes_min: int = 0
    """This many changes may stay if their bytes fit, even if the size has no ROOM_PER_CHANGE for each of them."""


class KeyChanges(Struct, tag="key_changes", array_like=True, frozen=True):
    """The answer to `ChangesIn`: changes in order, in whole revisions. revision: nothing up to it is missing."""

    changes: list[KeyChange]
    revision: int


class History:
    """A window over the changes. floor: everything after this revision is known."""

    def __init__(self, floor: int = 0, chunks: Sequence[HistoryChunk] = (), retention: Retention | None = None) -> None:
        self.floor = floor
        self.retention = retention or Retention()
        self._chunks = [*chunks]
        """The full chunks. The open one comes after them."""
        self._full_count = sum(len(chunk.keys) for chunk in chunks)
        self._full_bytes = sum(chunk.size for chunk in chunks)
        self._recent: deque[tuple[HistoryChunk, int]] = deque()
        """The full chunks that hold the stored values after their changes, each with about the size of those."""
        self._compacted = 0
        """Changes before this revision are to be dropped."""
        self.grown = 0
        """By how many bytes of keys and stored values all added changes have grown the store. Each full chunk notes
        this total at its end, so the difference tells how large the store was then."""
        self._begin_chunk()
        self.tombstones = Tombstones(floor)
        """The tombstones of the removals up to the floor."""
        self.views = ReadViews()
        self.call_views = CallViews()
        self._time_ms = chunks[-1].time_ms if chunks else 0
        self.period = 0
        """The number of the present period of SPARED_MS, from 1. It is 0 until `advance` has given the time."""
        self._spared = self._spared_bytes = 0
        """The number and the bytes of the recent removals that do not count towards the limits yet (rule 8)."""
        self._spared_before = 0, 0
        """The part of those two figures that dates from the previous period, and is no longer spared in the next."""
        self._held: list[HistoryChunk] = []
        """The dropped chunks that the shipper has yet to read (rule 6)."""
        self._held_after = maxsize
        """The revision up to which the shipper has read, or `maxsize` if it does not follow this history."""
        self._before_end: Callable[[], None] | None = None
        """The shipper's callback for `end`. This and `_hurry` are set by `hold`, and each is called at most once."""
        self._hurry: Callable[[], object] | None = None
        self._unread = 0
        """How many changes are in the chunks that were filled since `hold`, and so wait for the shipper."""

    def __len__(self) -> int:
        return self._full_count + len(self._keys)

    @cached_property
    def id(self) -> int:
        """A random number that no other history has, not even this server's before a restart.

        A client's read cache sends it back, because its revisions may mean other changes in another history.
        """
        return 1 + randbits(62)

    @property
    def size(self) -> int:
        """About how many bytes it takes."""
        return self._full_bytes + self._bytes

    # --- adding and dropping ------------------------------------------------------------------------------------------

    def add(self, revision: int, key: bytes, before: bytes | None, after: bytes | None) -> None:
        """Add the change of a key, at the last revision or the next."""
        is_full = self._bytes * _CHUNKS > BYTES_MAX or len(self._keys) * _CHUNKS >= CHANGES_MAX
        # `_bytes` leaves out the stored values after the changes, so a chunk also ends once the store has grown much.
        # It never ends within a revision, so the history always drops whole revisions.
        if (is_full or self.grown > self._grown_max) and revision != self._revisions[-1]:
            self._end_chunk()
        self._revisions.append(revision)
        self._keys.append(key)
        self._before.append(before)
        self._after.append(after)
        cost = CHANGE_BYTES + len(key)
        if before:
            cost += len(before)
            self.grown -= len(before)
        else:
            self.grown += len(key)  # The key is new.
        if after:
            self.grown += len(after)
        else:
            self.grown -= len(key)
        self._bytes += cost
        if after is None and self.period and self._spared < SPARED_WINDOWS * CHANGES_MAX:
            self._spared += 1
            self._spared_bytes += cost

    def add_all(
        self, revisions: list[int], keys: Collection[bytes], before: Collection[bytes | None], after: Collection[bytes]
    ) -> None:
        """As `add` for each of many puts, but quicker. The arguments are columns, and no change is a removal."""
        is_full = self._bytes * _CHUNKS > BYTES_MAX or len(self._keys) * _CHUNKS >= CHANGES_MAX
        if (is_full or self.grown > self._grown_max) and revisions[0] != self._revisions[-1]:
            self._end_chunk()
        self._revisions.fromlist(revisions)
        self._keys += keys
        self._before += before
        self._after += after
        replaced = sum(map(len, filter(None, before)))
        self._bytes += CHANGE_BYTES * len(keys) + len(b"".join(keys)) + replaced
        self.grown += sum(map(len, after)) - replaced
        if not all(before):  # Some keys are new, so the store has also grown by their bytes.
            self.grown += sum(map(len, compress(keys, map(not_, before))))

    def advance(self, time_ms: int) -> None:
        """Set the log's time. Once in each period, this drops the changes and views that have become too old."""
        period = time_ms // SPARED_MS + 1
        if period == self.period:
            return
        # The removals of the period that has just ended stay spared for one more, and all earlier ones count from now
        # on. If the time has jumped by more than one period, no removal is recent.
        if period == self.period + 1:
            count, size = self._spared_before
            self._spared -= count
            self._spared_bytes -= size
        else:
            self._spared = self._spared_bytes = 0
        self._spared_before = self._spared, self._spared_bytes
        self.period, self._time_ms = period, time_ms
        self.views.expire(time_ms)
        self.call_views.expire(time_ms)
        self._drop()

    def compact(self, before: int) -> None:
        """Drop the changes before a revision, except the tail."""
        # Go back from the newest chunk until the tail is complete. Only the chunks before it may be dropped.
        count, size = len(self._keys), self._bytes
        for chunk in reversed(self._chunks):
            if count >= TAIL_CHANGES_MAX or size >= TAIL_BYTES_MAX:
                self._compacted = min(before, chunk.revisions[-1] + 1)
                break
            count, size = count + len(chunk.keys), size + chunk.size
        self._drop()

    @property
    def _recent_max(self) -> int:
        return min(RECENT_BYTES, self.retention.size // 4)

    def _begin_chunk(self) -> None:
        """Begin a new open chunk. `_open` shares these four columns, so it has each change as soon as it is added."""
        self._revisions = array("Q")
        self._keys: list[bytes] = []
        self._before: list[bytes | None] = []
        self._after: list[bytes | None] = []
        self._bytes = 0
        # These are the value of `grown` at the chunk's start, and the value at which the chunk has to end.
        self._grown_before, self._grown_max = self.grown, self.grown + max(self._recent_max, BYTES_MAX // _CHUNKS)
        self._open = HistoryChunk(self._revisions, self._keys, self._before, self._after)

    def _frozen_chunk(self) -> HistoryChunk:
        """A copy of the open chunk that later changes leave alone."""
        columns = self._revisions[:], tuple(self._keys), tuple(self._before), tuple(self._after)
        return HistoryChunk(*columns, self._bytes, self._time_ms, self.grown)

    def _end_chunk(self) -> None:
        """Move the open chunk to the full ones, and drop what the new chunk pushes out."""
        self._chunks.append(self._frozen_chunk())
        self._full_count, self._full_bytes = len(self), self.size
        if self._spared_bytes > self.retention.size // 2:
            # A large delete is filling the history with stored values that the store had compressed. Compress them here
            # too, or the delete would take more memory than it frees.
            self._chunks[-1].pack()
        # The size of the stored values after the changes is about that of those before them, plus the store's growth.
        self._recent.append((self._chunks[-1], self._bytes + self.grown - self._grown_before))
        # The oldest chunks shed those stored values until the rest fits, but the newest chunk keeps them (rule 7).
        excess = sum(size for _, size in self._recent) - self._recent_max
        while excess > 0 and len(self._recent) > 1:
            chunk, size = self._recent.popleft()
            chunk.shed()
            excess -= size
        self._unread += len(self._keys)
        if self._hurry is not None and self._unread >= CHANGES_PER_CUT:
            hurry, self._hurry = self._hurry, None
            hurry()
        self._begin_chunk()
        self._drop()

    def _drop(self) -> None:
        """Drop the oldest chunks that are due, as many as one step allows, and keep tombstones of their removals."""
        removals: list[tuple[bytes, int]] = []
        stop_at_count = self._full_count - _CHANGES_PER_STEP
        while self._chunks and self._is_due(self._chunks[0]):
            chunk = self._chunks.pop(0)
            if self._recent and self._recent[0][0] is chunk:
                self._recent.popleft()
            self._full_count -= len(chunk.keys)
            self._full_bytes -= chunk.size
            self.floor = chunk.revisions[-1]
            if self.floor > self._held_after:  # The shipper has not read all of this chunk yet.
                self._hold_aside([chunk])
            removals += chunk.removals()
            if len(removals) >= REMOVALS_PER_STEP or self._full_count <= stop_at_count:
                break
        self.tombstones = self.tombstones.plus(removals)

    def _is_due(self, oldest: HistoryChunk) -> bool:
        """Whether to drop the oldest chunk, because it is compacted (rule 3) or beyond the limits (rules 1 and 2)."""
        count, size, retention = len(self) - self._spared, self.size - self._spared_bytes, self.retention
        count_max = max(retention.changes_min, retention.size // ROOM_PER_CHANGE)
        # These three reasons hold at any age.
        if oldest.revisions[-1] < self._compacted or size > retention.size or count > count_max:
            return True
        # Otherwise the chunk has to be older than the retention's age, and beyond the limits of rule 2 as well.
        return (count > CHANGES_MAX or size > BYTES_MAX) and oldest.time_ms + retention.age_ms <= self._time_ms

    # --- questions: each is about a revision that is not below the floor ----------------------------------------------

    def after(self, revision: int) -> Iterator[KeyChange]:
        """The changes after a revision, in order. In a chunk that has shed it, a change's `after` is ELSEWHERE."""
        for chunk, first in self._since(revision):
            yield from map(chunk.change, range(first, len(chunk.keys)))

    def keys_after(self, revision: int, most: int) -> list[bytes] | None:
        """The key of each change after a revision, or None if there are more than `most` changes."""
        keys: list[bytes] = []
        for chunk, first in self._since(revision):
            if len(keys) + len(chunk.keys) - first > most:
                return None
            keys += chunk.keys[first:]
        return keys

    def within(self, span: Span, revision: int, stored_values: SortedMap | None = None) -> Iterator[KeyChange]:
        """As `after`, for the keys of a span. If the store's `stored_values` are given, the shed ones are looked up."""
        for chunk, first in self._since(revision):
            yield from self._changes(chunk, chunk.positions(span, first), stored_values)

    def within_but(
        self, span: Span, revision: int, stored_values: SortedMap, is_skipped: Callable[[int], bool]
    ) -> Iterator[KeyChange]:
        """As `within`, but without the revisions that `is_skipped` accepts. Their changes are not even visited."""
        for chunk, first in self._since(revision):
            while first < len(chunk.keys):
                end = bisect_right(chunk.revisions, chunk.revisions[first], first)
                if not is_skipped(chunk.revisions[first]):
                    positions = (at for at in range(first, end) if span[0] <= chunk.keys[at] < span[1])
                    yield from self._changes(chunk, positions, stored_values)
                first = end

    def _changes(
        self, chunk: HistoryChunk, positions: Iterable[int], stored_values: SortedMap | None
    ) -> Iterator[KeyChange]:
        """The changes at these positions. With the store's stored values, it looks up those that the chunk has shed."""
        for position in positions:
            revision, key, after = chunk.revisions[position], chunk.keys[position], chunk.after[position]
            if after is ELSEWHERE and stored_values is not None:
                # Take the stored value before the key's next change in this chunk, or else its stored value at the
                # chunk's end.
                later = chunk.next_position(position)
                after = (
                    self.then(key, chunk.revisions[-1], stored_values.get(key))
                    if later is None
                    else chunk.before[later]
                )
            yield KeyChange(revision, key, chunk.before[position], after)

    def is_surely_unchanged(self, span: Span, revision: int) -> bool:
        """Whether a span has not changed after a revision, as far as a few changes of the open chunk can tell.

        It gives up with False if there are more changes to look at.
        """
        first = bisect_right(self._revisions, revision)
        if len(self._keys) - first > _FEW_CHANGES or (self._chunks and revision < self._chunks[-1].revisions[-1]):
            return False
        return not any(span[0] <= key < span[1] for key in self._keys[first:])

    def growth(self, span: Span, revision: int) -> int:
        """How many more keys a span has now than it had at a revision."""
        return sum(chunk.growth(span, first) for chunk, first in self._since(revision))

    def then(self, key: bytes, revision: int, now: bytes | None) -> bytes | None:
        """A key's stored value as of a revision. now: its present one."""
        return _stored_at(key, revision, now, self._since(revision))

    def created_after(self, revision: int) -> set[bytes]:
        """The keys that were not there at a revision, and have been written since."""
        # Going from the newest change to the oldest, each key ends up with the verdict of its first change.
        was_absent: dict[bytes, bool] = {}
        for chunk, first in reversed([*self._since(revision)]):
            was_absent.update(zip(chunk.keys[first:][::-1], map(not_, chunk.before[first:][::-1]), strict=True))
        return {*compress(was_absent, was_absent.values())}

    def removed(self, span: Span, revision: int, *, reverse: bool = False) -> Iterator[bytes]:
        """In order, the keys of a span that were removed after a revision, and perhaps some removed before it."""
        keys = merge(*(chunk.removed(span, reverse=reverse) for chunk, _ in self._since(revision)), reverse=reverse)
        return (key for key, _ in groupby(keys))

    def _since(self, revision: int) -> Iterator[tuple[HistoryChunk, int]]:
        """The chunks with changes after a revision, each with the position of the first."""
        chunks = self._chunks
        if chunks and revision < chunks[-1].revisions[-1]:
            number = bisect_right(chunks, revision, key=lambda chunk: chunk.revisions[-1])
            yield chunks[number], bisect_right(chunks[number].revisions, revision)
            for chunk in chunks[number + 1 :]:
                yield chunk, 0
        yield self._open, bisect_right(self._revisions, revision)

    # --- for shipping -------------------------------------------------------------------------------------------------

    def hold(self, revision: int, before_end: Callable[[], None], hurry: Callable[[], object] | None = None) -> None:
        """Keep all changes after `revision`, which is the present one, until the shipper reads them with `steps`.

        The shipper calls this after each read, which also lets go of the chunks that were held for that read.

        before_end: called by `end`, so that the shipper can read the last changes while the history still has them.
        hurry: called once, in the middle of a command, when many changes wait to be read.
        """
        self._held, self._held_after, self._before_end = [], revision, before_end
        self._hurry, self._unread = hurry, 0

    def release(self) -> None:
        """Undo `hold`."""
        self._held, self._held_after, self._before_end, self._hurry = [], maxsize, None, None

    def end(self) -> None:
        """Tell the shipper that the store is about to change in a way that no history describes, as in a restore."""
        before_end, self._before_end = self._before_end, None
        if before_end is not None:
            before_end()

    def anew(self, floor: int) -> History:
        """An empty history to replace this one.

        If the shipper follows this history, and `end` has not been called, the new history takes over its callbacks and
        holds its unread changes.
        """
        new = History(floor, retention=self.retention)
        if self._before_end is not None:
            new.hold(self._held_after, self._before_end, self._hurry)
            unread = [chunk for chunk in self._chunks if chunk.revisions[-1] > self._held_after]
            new._hold_aside([*self._held, *unread, self._frozen_chunk()])
        return new

    def _hold_aside(self, chunks: list[HistoryChunk]) -> None:
        for chunk in chunks:
            chunk.shed()
        self._held += chunks
        if sum(chunk.size for chunk in self._held) > HELD_BYTES_MAX:  # The shipper is too far behind, and gets a gap.
            self._held, self._held_after = [], maxsize

    @property
    def is_held(self) -> bool:
        """Whether the shipper follows this history. It does not yet follow one that was just loaded."""
        return self._held_after < maxsize

    @property
    def held_floor(self) -> int:
        """The earliest revision that `steps` can begin after. The held chunks may reach below the floor."""
        return min(self.floor, self._held_after)

    def steps(
        self, revision: int, stored_values: SortedMap, size: int, boundary: int = 0
    ) -> Iterator[tuple[int, dict[bytes, bytes | None]]]:
        """The changes after a revision for the shipper, in steps of one revision or of at most `size` bytes of stored
        values.

        A step is its last revision, and the stored values of its keys as of then; None for a key that was removed.

        stored_values: the store's present ones, in which shed values are looked up.
        boundary: a revision at which the shipper wants to stop, so no step joins changes up to it with later ones.
        """
        held = ((chunk, bisect_right(chunk.revisions, revision)) for chunk in self._held)
        # Chunks are taken off the front, so `chunks` always has the later ones, in which `_stored_after` searches.
        chunks = deque(chain(held, self._since(revision)))
        while chunks:
            chunk, first = chunks.popleft()
            # The rest of a chunk is one step if its stored values are at hand and fit. Otherwise each revision is a
            # step.
            rest = chunk.after[first:]
            is_shed = ELSEWHERE in rest
            is_one_step = not is_shed and sum(map(len, filter(None, rest))) <= size
            while first < len(chunk.keys):
                last = chunk.revisions[-1 if is_one_step else first]
                if chunk.revisions[first] <= boundary:
                    last = min(last, boundary)
                end = bisect_right(chunk.revisions, last, first)
                after = chunk.after[first:end]
                if is_shed:
                    after = [_stored_after(chunk, position, chunks, stored_values) for position in range(first, end)]
                yield chunk.revisions[end - 1], dict(zip(chunk.keys[first:end], after, strict=True))
                first = end

    # --- for snapshots ------------------------------------------------------------------------------------------------

    def frozen(self, store_bytes: int) -> tuple[list[HistoryChunk], list[HistoryChunk]]:
        """Divide the present chunks into the older ones that a snapshot leaves out, and the later ones that it has.

        store_bytes: the store's present size. Going back from the newest chunk, the snapshot's part ends at the first
        chunk that is from a much larger store (rule 4), is compacted, or is beyond the retention's size.
        """
        chunks = [*self._chunks, self._frozen_chunk()] if self._keys else [*self._chunks]
        first, room = len(chunks), self.retention.size
        for chunk in reversed(chunks):
            # During this chunk, the store was at most `excess` bytes larger than it is now (rule 4).
            excess = chunk.grown + chunk.size - self.grown
            if excess > store_bytes + SHRUNK_BYTES or chunk.revisions[-1] < self._compacted or room <= 0:
                break
            # Spared removals can make the history many times as large as the retention allows. `room` keeps them out of
            # the snapshot, which a server has to be able to load.
            first, room = first - 1, room - chunk.size
        return chunks[:first], chunks[first:]

    def tail(self) -> list[KeyChange]:
        """The last changes within TAIL_CHANGES_MAX and TAIL_BYTES_MAX, in whole revisions.

        A snapshot below level 3 has these with their stored values, so the tail also ends at a change that has shed its
        own.
        """
        changes: list[KeyChange] = []
        size = 0
        for chunk in chain([self._open], reversed(self._chunks)):
            for change in map(chunk.change, reversed(range(len(chunk.keys)))):
                if len(changes) >= TAIL_CHANGES_MAX or size >= TAIL_BYTES_MAX or change.after is ELSEWHERE:
                    # This change is left out, so the others of its revision have to go too.
                    return [kept for kept in reversed(changes) if kept.revision != change.revision]
                changes.append(change)
                size += CHANGE_BYTES + len(change.before or b"")
        return changes[::-1]


def _stored_after(
    chunk: HistoryChunk, position: int, later: Iterable[tuple[HistoryChunk, int]], stored_values: SortedMap
) -> bytes | None:
    """The stored value after a change in a chunk that has shed it."""
    if chunk.after[position] is None:
        return None
    following = chunk.next_position(position)
    if following is not None:
        return chunk.before[following]
    key = chunk.keys[position]
    return _stored_at(key, chunk.revisions[position], stored_values.get(key), later)


def _stored_at(key: bytes, revision: int, now: bytes | None, later: Iterable[tuple[HistoryChunk, int]]) -> bytes | None:
    """A key's stored value as of a revision, given its present one and the chunks with the changes since."""
    # A present stored value that is no newer than the revision is the answer. Otherwise the key's first later change
    # has it.
    if now is None or revision_of(now) > revision:
        for chunk, first in later:
            position = chunk.find(key, first)
            if position is not None:
                return chunk.before[position]
    return now


def chunk_of(
    revisions: Sequence[int], keys: Sequence[bytes], before: Sequence[bytes | None], after: Sequence[bytes | None]
) -> HistoryChunk:
    """A full chunk with these columns."""
    size = CHANGE_BYTES * len(keys) + sum(map(len, keys)) + sum(map(len, filter(None, before)))
    return HistoryChunk(array("Q", revisions), tuple(keys), tuple(before), tuple(after), size)
