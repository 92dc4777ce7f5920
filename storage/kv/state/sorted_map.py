"""A map from bytes to bytes, sorted by key, which compresses what was not written lately. Frozen views are cheap.

The store's stored values, each index and the deadlines are such maps. The segments (map_segment.py) are in order of
their keys.

The views that `copy`, `freeze` and `frozen_segments` return share the segments, and a shared segment is copied before
it changes. So memory grows only by the segments that change while the view is in use. The map may change a segment in
place if the segment's `epoch` is the map's `_epoch`. To give up all segments at once, the map takes a new one.

A pair is hot once it is written. A write to a cold pair leaves its page alone, and only marks the key as stale in the
segment. All maps of a process share one budget for hot pairs. A map's share of it is as many bytes as the budget has
left, so a lone map gets half of the budget, and two busy maps get a third each. Beyond its share, a write packs the
map's oldest hot segments. So a small map is never packed, a large one leaves room for the next, and no map has to pack
another, which may belong to another thread.

Packing is most of the cost of a large, scattered change. Such a change may therefore overdraw the budget by a limited
amount, and the server packs afterwards, between other work (`LargeChange`).

Which pairs are hot, and where segments and pages end, differs between servers. No result depends on it.

A map pays for the segments in `_written`, and the weight of their hot pairs and deleted keys is its `_hot_bytes`.
`_charged` is what the map has taken from the budget, and it catches up with `_hot_bytes` at the end of each write. A
copy pays only for the segments that it changes, until its original is gone.

A segment's `number` is its position in `_segments`. It changes when an earlier segment is split or joined.
"""

import weakref
from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate, chain, islice, takewhile
from operator import attrgetter
from sys import maxsize
from typing import Final, Self

from storage.kv.state import pages
from storage.kv.state.map_segment import DELETED_BYTES, MapSegment
from storage.kv.state.pages import PAIR_BYTES, CompressedPage, weight_of
from transport.system.memory import memory_limit

SEGMENT_PAIRS_MAX = 512
"""The most pairs in a segment without pages. A segment with pages holds twice as many."""
HOT_BYTES_MAX: Final = 64 << 20
"""The budget for hot pairs. Under a memory limit it is a sixteenth of that at most."""
OVERDRAFT_BYTES_MAX: Final = 8 << 20
"""How far maps that postpone packing may exceed the budget. It is half of the budget at most."""

_TINY_BYTES: Final = 64
"""A deleted value of at most this size wastes so little that its segment is packed later than usual."""
_SORTED_FROM: Final = 256
"""`get_all` reads so many keys or more in key order. In another order, a page could drop out of the cache of unpacked
pages before its next key is read."""
_COUNT: Final = attrgetter("count")


@dataclass(slots=True)
class HotBudget:
    """How many more bytes may be hot."""

    left: int
    overdraft: int = 0
    """How far `left` may fall below 0 during a large change."""
    withheld: int = 0
    """What `withhold` has taken away."""

    def withhold(self, size: int) -> None:
        """Make the budget so many bytes smaller than it was at first, because the server is short of memory.

        Nothing is packed now. Each map shrinks as it is written to.
        """
        if size != self.withheld:
            self.left += self.withheld - size
            self.withheld = size


def hot_budget_bytes(limit: int | None) -> int:
    """The budget for hot pairs under a memory limit."""
    return min(HOT_BYTES_MAX, (limit or maxsize) // 16)


_BUDGET_BYTES: Final = hot_budget_bytes(memory_limit())
HOT_BUDGET: Final = HotBudget(_BUDGET_BYTES, min(OVERDRAFT_BYTES_MAX, _BUDGET_BYTES // 2))


class SortedMap:
    """The map. Not for use by several threads. A method that meets a damaged page raises DamagedPageError."""

    SEGMENTS_SMALLER_BY = 1
    """A subclass can divide the size of its segments without pages by this, to read short ranges of hot pairs
    quicker."""
    PAGE_PAIRS = maxsize
    """About the most pairs in a page. Smaller pages make a read of one cold pair quicker, and take more memory."""
    budget = HOT_BUDGET
    is_postponing = False
    """Whether writes may overdraw the budget instead of packing. `LargeChange` sets it."""
    _charged = 0
    """What a map has taken from the budget."""

    def __init__(self) -> None:
        self._budget = self.budget
        self._pairs_max = max(4, SEGMENT_PAIRS_MAX // self.SEGMENTS_SMALLER_BY)
        """The most pairs in a segment without pages."""
        self._count = self._size = 0
        self._segments = [MapSegment()]
        self._firsts = [b""]
        """A lower bound of the keys of each segment, and above all keys of the segment before."""
        self._epoch = object()
        """Replaced when a view is taken, which then shares all segments."""
        self._written: OrderedDict[bytes, None] = OrderedDict()
        """The lower bounds of the segments whose changes this map pays for, the oldest first."""
        self._hot_bytes = 0
        """The weight of those segments."""
        self._page_bytes = self._page_content_bytes = 0
        """The memory of all pages, and the size of what is in them, stale pairs included."""
        self._original: weakref.ref[SortedMap] | None = None
        """If this map is a copy, the map that it was copied from, which pays for the segments that they share."""

    def __del__(self) -> None:
        if self._charged:
            self._budget.left += self._charged

    @classmethod
    def of_sorted(cls, pairs: Iterator[tuple[bytes, bytes]]) -> Self:
        """Build a map from pairs in ascending key order."""
        made = cls()
        made._extend(pairs)
        return made

    def __len__(self) -> int:
        return self._count

    def size(self) -> int:
        """The bytes of all keys and values, as they are without compression."""
        return self._size

    def memory(self) -> int:
        """About how many bytes the pairs take once they are packed, going by the pages that there are.

        It does not depend on which pairs are hot or stale just now, so it falls with each delete and has no spikes.
        """
        packed, content = self._page_bytes, self._page_content_bytes
        # `packed / content` is how well the pages compress. If they hold more than the map's size, some of their
        # pairs are stale, and only the map's size counts.
        if self._size <= content:
            return self._size * packed // max(content, 1)
        unpacked = self._size - content
        if packed < content:
            return packed + unpacked * packed // content  # The rest should compress as well as the pages have.
        return packed + unpacked

    def packing(self) -> tuple[float, float]:
        """Two ratios by which storage/usage/sizes.py divides `memory` among the tables. The cases are those of
        `memory`.

        The first ratio is the memory that counts for a byte which is not packed. The second is the number of such bytes
        for each byte in the pages, or 0 if their memory is not estimated from how well the pages compress.
        """
        packed, content = self._page_bytes, self._page_content_bytes
        if self._size <= content:
            return packed / max(content, 1), 0
        return (packed / content, self._size / content - 1) if packed < content else (1, 0)

    def has_pages(self) -> bool:
        """Whether any pair is packed."""
        return self._page_bytes > 0

    # --- reading ------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """The value of a key, None when there is none."""
        segment = self._segments[bisect_right(self._firsts, key) - 1]
        return segment.get(key) if segment.pages else segment.hot.get(key)

    def get_all(self, keys: Collection[bytes]) -> list[bytes | None]:
        """`get` of each key, but quicker."""
        segments, firsts = self._segments, self._firsts
        if len(keys) >= _SORTED_FROM:
            values = {key: self.get(key) for key in sorted(keys)}
            return [*map(values.__getitem__, keys)]
        # This is `get` written out, which saves a call for each key.
        return [
            segment.get(key) if (segment := segments[bisect_right(firsts, key) - 1]).pages else segment.hot.get(key)
            for key in keys
        ]

    def pairs(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """The pairs from `start` up to, but without, `end`, in order. The map must not change meanwhile."""
        return chain.from_iterable(self._runs(start, end, -1 if reverse else 1))

    def _runs(self, start: bytes, end: bytes, step: int) -> Iterator[Iterator[tuple[bytes, bytes]]]:
        """The pairs of a range, in one iterator for each page or hot segment. step: -1 for falling keys, else 1."""
        numbers = range(bisect_right(self._firsts, start) - 1, bisect_left(self._firsts, end))
        for segment in map(self._segments.__getitem__, numbers[::step]):
            if segment.pages:
                yield from segment.runs(start, end, step)
            elif keys := segment.hot_keys(start, end):
                if step < 0:
                    keys.reverse()
                yield zip(keys, map(segment.hot.__getitem__, keys), strict=True)

    def values_by_segment(self, start: bytes, end: bytes) -> Iterator[Collection[bytes]]:
        """The values of a range in any order. This is quicker than `pairs`, which sorts and merges the keys."""
        segments = self._segments[self._numbers_of(start, end)]
        for segment in segments:
            # Keys matter only where some pairs have to be left out, because they are stale or outside the range.
            if segment.stale or segment is segments[0] or segment is segments[-1]:
                yield [value for run in segment.runs(start, end, 1) for _, value in run]
            else:
                yield segment.hot.values()
                yield from (page.values() for page in segment.pages)

    def count(self, start: bytes, end: bytes) -> int:
        """The number of pairs in a range.  Only the first and the last segment are read."""
        segments = self._segments[self._numbers_of(start, end)]
        outer = segments if len(segments) < 2 else (segments[0], segments[-1])
        return sum(map(_COUNT, segments[1:-1])) + sum(segment.count_between(start, end) for segment in outer)

    def skip(self, start: bytes, end: bytes, offset: int, *, reverse: bool) -> tuple[bytes, bytes]:
        """The range that is left without its first `offset` pairs or, with `reverse`, without its last ones.

        Whole segments are passed by their counts, so only two pages are read.
        """
        numbers = range(len(self._segments))[self._numbers_of(start, end)]
        if not numbers:
            return start, end
        # Count from the edge of the first segment instead of from the edge of the range. A key's `rank` is the number
        # of lower keys in its segment, and `key_at` is the inverse.
        if reverse:
            numbers = numbers[::-1]
            outer = self._segments[numbers[0]]
            offset += outer.count - outer.rank(end)
        else:
            offset += self._segments[numbers[0]].rank(start)
        # `passed` gets the number of pairs before each segment, up to the segment in which the offset ends.
        counts = map(_COUNT, map(self._segments.__getitem__, numbers))
        passed = [*takewhile(offset.__ge__, accumulate(counts, initial=0))]
        if len(passed) > len(numbers):  # The offset lies beyond all segments.
            return (start, start) if reverse else (end, end)
        segment = self._segments[numbers[len(passed) - 1]]
        left = offset - passed[-1]
        if reverse:
            # The end of a range is excluded, and the very next key after any key is that key followed by NUL.
            return start, max(start, segment.key_at(segment.count - 1 - left) + b"\0")
        return min(end, segment.key_at(left)), end

    def sample(self, start: bytes, end: bytes, spots: int, each: int) -> dict[bytes, bytes]:
        """About `spots * each` pairs of a range, in short runs from all over it and from its end.

        The runs begin at the bounds of segments, so the sample differs between servers.
        """
        starts = [start, *self._firsts[self._numbers_of(start, end)][1:]]
        starts = starts[:: 1 + len(starts) // spots]
        count = spots * each // (len(starts) + 1)
        runs = [*(self.pairs(first, end) for first in starts), self.pairs(start, end, reverse=True)]
        return {key: value for run in runs for key, value in islice(run, count)}

    def keys_with(self, part: bytes, start: bytes = b"", most: int = maxsize) -> list[bytes]:
        """In order, the first `most` keys from `start` on that contain these bytes.

        Each page notes whether it has a key with "/~index/". A search for anything else has to unpack every page.
        """
        segments = self._segments[bisect_right(self._firsts, start) - 1 :]
        return [*islice((key for segment in segments for key in segment.keys_with(part) if key >= start), most)]

    def walk_segments(self) -> Iterator[tuple[bytes, bytes, MapSegment]]:
        """Each segment with its lower and upper bound. The upper bound of the last segment is b"".

        The map may change during the walk, which finds each next segment by its bound. The walk may then miss pairs.
        """
        number = 0
        while number < len(self._segments):
            end = self._firsts[number + 1] if number + 1 < len(self._firsts) else b""
            yield self._firsts[number], end, self._segments[number]
            number = bisect_left(self._firsts, end) if end else maxsize

    def _numbers_of(self, start: bytes, end: bytes) -> slice:
        """The positions of the segments that may have keys of a range."""
        return slice(bisect_right(self._firsts, start) - 1, bisect_left(self._firsts, end))

    # --- writing ------------------------------------------------------------------------------------------------------

    def put(self, key: bytes, value: bytes) -> bytes | None:
        """Set the value of a key; returns the one before, None when there was none."""
        hot = self.segment_for(key)
        before = hot.get(key)
        hot[key] = value
        self.grew(len(value) - len(before or b""))
        return before

    def segment_for(self, key: bytes) -> dict[bytes, bytes]:
        """The first half of a put. Returns the dict in which the caller must now set this key, before it calls `grew`.

        If the key has a value, the dict has it, even if it was cold. So a caller can make the new value from the old
        one with a single search. A new key is counted already, which is why the caller must not leave it unset.
        """
        number = bisect_right(self._firsts, key) - 1
        segment = self._segments[number]
        if segment.epoch is not self._epoch:
            segment = self._own(number)
        if key in segment.hot:
            return segment.hot
        if segment.pages and (value := self._take_cold(segment, key)) is not None:
            segment.hot[key] = value
            self._hot_bytes += len(value)
        else:  # The key is new.
            if segment.count >= (2 * SEGMENT_PAIRS_MAX if segment.pages else self._pairs_max):
                segment = self._split_for(number, key)
            segment.count += 1
            self._count += 1
            self._size += len(key)
        self._hot_bytes += len(key) + PAIR_BYTES
        if segment.order is not None:
            insort(segment.order, key)
        return segment.hot

    def grew(self, value_bytes: int) -> None:
        """The second half of a put: note by how much the values have grown, and pack if the map is over its share.

        Packing replaces segments, so the caller must no longer use a dict from `segment_for`. Other writes end with
        `grew(0)`, only to settle with the budget.
        """
        self._size += value_bytes
        self._hot_bytes += value_bytes
        if added := self._hot_bytes - self._charged:
            self._budget.left -= added
            self._charged = self._hot_bytes
            if self._hot_bytes > self._budget.left and not self._may_postpone():
                # A write frees only about twice what it has added. So a map that is far over its share shrinks
                # steadily, and no single write takes long.
                self._cool(2 * added)

    def delete(self, key: bytes) -> bytes | None:
        """Remove a key; returns its value, None when it was not there."""
        number = bisect_right(self._firsts, key) - 1
        segment = self._segments[number]
        before = segment.get(key) if segment.pages else segment.hot.get(key)
        if before is None:
            return None
        if segment.epoch is not self._epoch:
            segment = self._own(number)
        if segment.hot.pop(key, None) is None:
            self._take_cold(segment, key)
        else:
            self._hot_bytes -= len(key) + len(before) + PAIR_BYTES
            if segment.order is not None:
                del segment.order[bisect_left(segment.order, key)]
        segment.count -= 1
        self._count -= 1
        self._size -= len(key) + len(before)
        if key in segment.stale:  # A page still holds the deleted pair.
            segment.deletes += 1
            self._hot_bytes += DELETED_BYTES
            self._pack_if_wasteful(number, len(before))
        if segment.count < self._pairs_max // 4:
            self._join_if_small(number)
        self.grew(0)
        return before

    def exchange(self, removed: Mapping[bytes, bytes], added: Mapping[bytes, bytes]) -> None:
        """Remove pairs that the map certainly has, and then add pairs whose keys it certainly does not have.

        This unpacks no page, whereas `put` and `delete` have to look whether the key is there.
        """
        if removed:
            self._remove_blindly(removed)
        if added:
            self._add_blindly(added)
        self._count += len(added) - len(removed)
        self.grew(0)

    def _remove_blindly(self, pairs: Mapping[bytes, bytes]) -> None:
        """Remove pairs without reading a page. A key that is not hot must be in a page, so it is marked as stale."""
        keys, at = sorted(pairs), 0
        longest = max(map(len, pairs.values()))
        while at < len(keys):  # Each round removes the keys of one segment.
            number, end = self._own_next(keys, at)
            segment, some = self._segments[number], keys[at:end]
            at = end
            hot, stale = segment.hot, segment.stale
            deletes = len(some)  # how many of them leave a dead pair behind in a page
            for key in some:
                if key not in hot:
                    stale[key] = None
                    continue
                self._hot_bytes -= len(key) + len(hot.pop(key)) + PAIR_BYTES
                deletes -= key not in stale  # A hot key is in a page only if it is stale there.
                if segment.order is not None:
                    del segment.order[bisect_left(segment.order, key)]
            segment.count -= len(some)
            segment.deletes += deletes
            self._hot_bytes += DELETED_BYTES * deletes
            self._pack_if_wasteful(number, longest)
            if segment.count < self._pairs_max // 4:
                self._join_if_small(number)
        self._size -= sum(map(len, keys)) + sum(map(len, pairs.values()))

    def _add_blindly(self, pairs: Mapping[bytes, bytes]) -> None:
        """Add pairs without looking for their keys in a page. Each round adds as many as fit into one segment."""
        keys, at = sorted(pairs), 0
        while at < len(keys):
            number, end = self._own_next(keys, at)
            segment = self._segments[number]
            pairs_max = 2 * SEGMENT_PAIRS_MAX if segment.pages else self._pairs_max
            room = pairs_max - segment.count
            if room <= 0:
                # The next keys may belong to the other half, so this round adds only one.
                segment, room = self._split_for(number, keys[at]), 1
            some = keys[at : min(end, at + room)]
            for key in some:
                value = pairs[key]
                self._hot_bytes += len(key) + len(value) + PAIR_BYTES
                segment.hot[key] = value
                if segment.order is not None:
                    insort(segment.order, key)
            segment.count += len(some)
            at += len(some)
        self._size += sum(map(len, keys)) + sum(map(len, pairs.values()))

    def _own_next(self, keys: list[bytes], at: int) -> tuple[int, int]:
        """Own the segment of `keys[at]`. Returns its number, and the position of the first key beyond that segment."""
        following = bisect_right(self._firsts, keys[at])
        if self._segments[following - 1].epoch is not self._epoch:
            self._own(following - 1)
        is_last = following == len(self._firsts)
        return following - 1, len(keys) if is_last else bisect_left(keys, self._firsts[following], at + 1)

    def update(self, keys: Sequence[bytes], values: Sequence[bytes]) -> int:
        """Put one or more pairs in ascending key order; returns by how much `size` has grown. Appending is quickest."""
        before, pairs = self._size, zip(keys, values, strict=True)
        if len(keys) >= self._pairs_max // 4 and self._is_above_all(keys[0]):
            self._extend(pairs)
        else:
            for key, value in pairs:
                self.put(key, value)
        return self._size - before

    def _is_above_all(self, key: bytes) -> bool:
        """Whether a new segment can begin with a key, because it is above the last segment's bound and all its keys."""
        last = self._segments[-1]
        cold = last.pages[-1].read()[0][-1] if last.pages else b""
        return key > self._firsts[-1] and key > max(chain(last.hot, [cold]))

    def _extend(self, pairs: Iterator[tuple[bytes, bytes]]) -> None:
        """Add pairs that are in order and above all present keys, as whole new segments."""
        while True:
            # The oldest segments are packed first, so pages there show that the map has outgrown its share. It then
            # packs each new segment at once, while the pairs are in the processor's cache.
            is_large = any(segment.pages for segment in self._segments[:2])
            segment_pairs = SEGMENT_PAIRS_MAX if is_large else self._pairs_max
            hot = dict(islice(pairs, segment_pairs))
            if not hot:
                return
            segment = MapSegment(len(hot), hot)
            self._append(segment.packed(self.PAGE_PAIRS) if is_large else segment, hot)
            self.grew(0)

    def _append(self, segment: MapSegment, pairs: dict[bytes, bytes]) -> None:
        """Add a segment at the end. pairs: its content, so that a packed segment need not be unpacked to measure it."""
        self._add_segment(next(iter(pairs)), segment)
        self._size += weight_of(pairs) - PAIR_BYTES * len(pairs)

    # --- views and snapshots ------------------------------------------------------------------------------------------

    def copy(self) -> Self:
        """A map with the same pairs, which shares the segments as a view does."""
        made = type(self)()
        made._count, made._size, made._original = self._count, self._size, weakref.ref(self)
        made._page_bytes, made._page_content_bytes = self._page_bytes, self._page_content_bytes
        made._segments, made._firsts = [*self._segments], [*self._firsts]
        self._epoch = object()
        return made

    def freeze(self) -> Iterator[tuple[bytes, bytes]]:
        """All pairs as of now, in order, whatever happens to the map afterwards."""
        self._epoch = object()
        return chain.from_iterable(chain.from_iterable(map(MapSegment.all_runs, [*self._segments])))

    def changed_since(self, copy: SortedMap) -> set[bytes]:
        """The keys in which the map differs from an earlier `copy` of it. Pages that they share are not read."""
        # Only the segments and pages that the maps do not share can differ. What both maps have there cancels out of
        # each symmetric difference. What remains has changed, or has only moved between a dict and a page, so the last
        # line compares the values.
        moved: set[tuple[bytes, bytes]] = set()
        stale: set[bytes] = set()
        now, then = {*self._segments}, {*copy._segments}
        for segment in now ^ then:
            moved.symmetric_difference_update(segment.hot.items())
            stale.symmetric_difference_update(segment.stale)
        new = {page for segment in now - then for page in segment.pages}
        old = {page for segment in then - now for page in segment.pages}
        repacked: set[tuple[bytes, bytes]] = set()
        for page in sorted(new ^ old, key=attrgetter("first")):
            repacked.symmetric_difference_update(page.unpack().items())
        suspects = stale | {key for key, _ in moved | repacked}
        return {key for key in sorted(suspects) if self.get(key) != copy.get(key)}

    def frozen_segments(self) -> Iterator[tuple[bytes, MapSegment]]:
        """Each segment as of now, with its lower bound."""
        self._epoch = object()
        return zip([*self._firsts], [*self._segments], strict=True)

    def load(self, segments: Iterable[tuple[bytes, MapSegment]], size: int) -> None:
        """Fill a new map with the `frozen_segments` of one of this size. Hot pairs stay hot while the budget lasts."""
        self._segments, self._firsts, self._size = [], [], size
        for first, segment in segments:
            # While it loads, a map may take four times what the budget has left, which is more than its usual share.
            has_room = segment.weight() <= max(0, self._budget.left - self._hot_bytes // 4)
            self._add_segment(first, segment if has_room else segment.packed(self.PAGE_PAIRS))
            self._charge()

    # --- segments
    # -------------------------------------------------------------------------------------------------------

    def _add_segment(self, first: bytes, segment: MapSegment) -> None:
        self._segments.append(segment)
        self._firsts.append(first)
        self._count += segment.count
        self._count_pages((), segment.pages)
        if segment.hot or segment.deletes:
            self._pay_for(-1)

    def _own(self, number: int) -> MapSegment:
        """Replace a segment that may be shared by a copy that this map may change, and return that copy."""
        if self._original is not None and self._original() is None:
            self._inherit()
        self._pay_for(number)
        segment = self._segments[number] = self._segments[number].copy(self._epoch)
        return segment

    def _split_for(self, number: int, new: bytes) -> MapSegment:
        """Split a full segment, and return the half that takes the new key."""
        self._split(number, new)
        return self._own(bisect_right(self._firsts, new) - 1)

    def _split(self, number: int, new: bytes) -> None:
        """Make room for a new key in a full segment that this map owns."""
        if self._segments[number].pages:  # Such a segment is packed, and then divided between two pages.
            self._pack(number)
            packed = self._segments[number].pages
            half = len(packed) // 2
            if not half:  # A single page is left, so the segment stays whole.
                return
            border, halves = packed[half].first, [*map(MapSegment.of_pages, (packed[:half], packed[half:]))]
        else:
            hot = self._segments[number].hot
            keys = sorted([*hot, new])
            # The last segment gives up only its highest key. So keys that come in order leave full segments behind
            # them, and not half empty ones.
            half = len(hot) if number == len(self._segments) - 1 else len(hot) // 2
            parts = ({key: hot[key] for key in part if key != new} for part in (keys[:half], keys[half:]))
            border, halves = keys[half], [MapSegment(len(part), part, epoch=self._epoch) for part in parts]
            self._written[border] = None  # The weight of both halves is in `_hot_bytes` already.
        self._segments[number : number + 1] = halves
        self._firsts.insert(number + 1, border)

    def _join_if_small(self, number: int) -> None:
        """Join a segment with the one before it, or the first segment with the second.

        That happens if the segment is empty, or if both together fill at most three quarters of a segment. The spare
        quarter keeps the next few puts from splitting them again.
        """
        both = self._segments[max(number - 1, 0) : max(number + 1, 2)]
        if len(both) == 2 and (not self._segments[number].count or sum(map(_COUNT, both)) <= 3 * self._pairs_max // 4):
            self._join(max(number - 1, 0))

    def _join(self, number: int) -> None:
        self._release(number)
        self._release(number + 1)
        self._segments[number : number + 2] = [self._segments[number].joined(self._segments[number + 1])]
        del self._firsts[number + 1]
        if self._segments[number].hot or self._segments[number].deletes:
            self._pay_for(number)

    def _pack(self, number: int) -> None:
        packed = self._segments[number].packed(self.PAGE_PAIRS)
        self._release(number)
        self._count_pages(self._segments[number].pages, packed.pages)
        self._segments[number] = packed

    def _pack_if_wasteful(self, number: int, deleted_bytes: int) -> None:
        """Pack a segment whose pages hold many deleted pairs, even if the budget has room.

        deleted_bytes: the size of the value that was just deleted, which is taken as typical of the segment's deletes.

        Tiny values may stay until about half of a segment is deleted, ordinary ones until about a tenth is, and a large
        value not at all. The second comparison applies the same share to bytes, for a few long values among many short
        ones. The factor from 8 to 15 makes the share differ from segment to segment, because random deletes would
        otherwise have all segments packed at the same time.
        """
        segment = self._segments[number]
        if deleted_bytes <= _TINY_BYTES:
            patience = 8
        elif deleted_bytes < pages.LARGE_BYTES:
            patience = 1
        else:
            patience = 0
        waste = segment.deletes * (8 + number % 8)
        if waste > patience * segment.count or waste * deleted_bytes > patience * len(segment.pages) * pages.PAGE_BYTES:
            self._pack(number)

    def _take_cold(self, segment: MapSegment, key: bytes) -> bytes | None:
        """Call `MapSegment.take_cold`, and update the totals of the pages if that has dropped a page."""
        pages, value = segment.pages, segment.take_cold(key)
        if segment.pages is not pages:
            self._count_pages(pages, segment.pages)
        return value

    def _count_pages(self, old: Iterable[CompressedPage], new: Iterable[CompressedPage]) -> None:
        """Update the totals of the pages after a segment's pages were replaced. A page that stays changes nothing."""
        before = {*old}
        for page in before.symmetric_difference(new):
            sign = -1 if page in before else 1
            self._page_bytes += sign * page.memory()
            self._page_content_bytes += sign * page.content_bytes()

    # --- the budget ---------------------------------------------------------------------------------------------------

    @property
    def is_over_its_share(self) -> bool:
        """Whether the map has more unpacked changes than the budget allows it."""
        return self._hot_bytes > max(0, self._budget.left)

    def pack(self) -> None:
        """Pack all changes."""
        while self._written:
            self.pack_oldest()

    def _may_postpone(self) -> bool:
        return self.is_postponing and self._budget.left > -self._budget.overdraft

    def _cool(self, most_bytes: int) -> None:
        """Pack the oldest changed segments, until the map is within its share or about so many bytes are free."""
        enough = max(0, self._hot_bytes - most_bytes)
        while self._hot_bytes > max(enough, self._budget.left) and not self._may_postpone():
            self.pack_oldest()

    def pack_oldest(self) -> None:
        """Pack the segment that has had changes for the longest time."""
        number = bisect_left(self._firsts, next(iter(self._written)))
        segment = self._segments[number]
        if not (segment.hot or segment.deletes):  # The segment has nothing to pack any more.
            self._release(number)
            segment.epoch = None  # The next write then goes through `_own`, which pays for the segment again.
            return
        self._pack(number)
        # A segment with pages may hold twice SEGMENT_PAIRS_MAX. So join it with the segment before, if that is packed
        # too and both fill at most three quarters of that size.
        lower = self._segments[number - 1]
        if number and not (lower.hot or lower.deletes) and lower.count + segment.count <= 3 * SEGMENT_PAIRS_MAX // 2:
            self._join(number - 1)
        self._charge()

    def _charge(self) -> None:
        """Bring the shared budget up to date with this map's `_hot_bytes`."""
        self._budget.left -= self._hot_bytes - self._charged
        self._charged = self._hot_bytes

    def _pay_for(self, number: int) -> None:
        """Count a segment's hot pairs as this map's, unless they count already. `_release` undoes that."""
        if self._firsts[number] not in self._written:
            self._written[self._firsts[number]] = None
            self._hot_bytes += self._segments[number].weight()

    def _release(self, number: int) -> None:
        if self._firsts[number] in self._written:
            del self._written[self._firsts[number]]
            self._hot_bytes -= self._segments[number].weight()

    def _inherit(self) -> None:
        """Pay for all hot pairs, now that this copy has outlived its original."""
        self._original = None
        for number, segment in enumerate(self._segments):
            if segment.hot or segment.deletes:
                self._pay_for(number)
        self._charge()


class LargeChange:
    """Postpones the packing of the maps that large changes write to, and catches up on it afterwards."""

    def __init__(self) -> None:
        self._maps: dict[int, weakref.ref[SortedMap]] = {}
        """The maps that are over their share, by `id`. The references are weak, so that a dropped index is freed."""

    @property
    def has_work(self) -> bool:
        """Whether `pack_some` is to be called."""
        return bool(self._maps)

    @contextmanager
    def of(self, changed: SortedMap) -> Iterator[None]:
        """Let the writes to a map overdraw the budget, until the end of the `with` statement."""
        changed.is_postponing = True
        try:
            yield
        finally:
            changed.is_postponing = False
        if changed.is_over_its_share:
            self._maps[id(changed)] = weakref.ref(changed)

    def pack_some(self) -> None:
        """Pack one segment. The maps take turns, because the share of each depends on the others."""
        map_id = next(iter(self._maps))
        reference = self._maps.pop(map_id)
        changed = reference()
        if changed is not None and changed.is_over_its_share:
            changed.pack_oldest()
            self._maps[map_id] = reference  # It goes to the end of the line.


class HotMap(SortedMap):
    """A map that is never packed, for a cache that has its own limit."""

    budget = HotBudget(maxsize)
