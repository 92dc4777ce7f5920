"""The sorted map of the store's stored values, which keeps track of their deadlines in two ways.

Its timers (timers.py) say which keys expire next. Each segment also has a sorted array of its deadlines, so that reads
can skip or count overdue keys (overdue.py) without unpacking the segment.

The base class (sorted_map.py) keeps its pairs in the list `_segments`, with the lower bound of each segment in
`_firsts`. A `number` is a position in those lists, and `_numbers_of` is the slice of them that a range touches.
`_deadlines` runs parallel to both, so this class overrides each method that adds, splits or joins segments.

A stored value has a deadline if its first byte is IS_TIMED. The `live_` methods are about the keys that are not
overdue. `step` is 1 for rising keys and -1 for falling ones. A claim's deadline is usually in the log's time, and is
stored as a number above all wall times.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import repeat
from operator import itemgetter
from typing import Final, Self

from storage.kv.state.deadlines import as_time_left
from storage.kv.state.map_segment import MapSegment
from storage.kv.state.pages import PAGE_VALUES
from storage.kv.state.sorted_map import SortedMap
from storage.kv.state.stored_values import IS_TIMED, deadline_of, deadlines_in, with_deadline
from storage.kv.state.timers import Timers

_NO_DEADLINES: Final = array("Q")
_first_byte: Final = itemgetter(0)


class ValueMap(SortedMap):
    """Stored values by key.

    The inherited `segment_for` lets a caller write straight into a segment. Such a write must keep the stored value's
    deadline, because this class does not see it.
    """

    PAGE_PAIRS = PAGE_VALUES
    HAS_TIMERS = True
    """False for the entries of an index. Such a map cannot tell which keys are due next, but reads still skip overdue
    ones."""

    def __init__(self) -> None:
        super().__init__()
        self.timed_count = 0
        """How many keys have a deadline."""
        self._deadlines = [_NO_DEADLINES]
        """The deadlines in each segment, sorted. An array is replaced and never changed, since copies share it."""

    @cached_property
    def timers(self) -> Timers:
        """The keys that have a deadline, sorted by it. They are made on first use, because most maps need none."""
        return Timers()

    def memory(self) -> int:
        """About how many bytes the stored values take once they are packed, with their deadlines."""
        if not self.timed_count:
            return super().memory()
        timers = self.timers.memory() if self.HAS_TIMERS else 0
        return super().memory() + _NO_DEADLINES.itemsize * self.timed_count + timers

    def put(self, key: bytes, value: bytes) -> bytes | None:
        """Set the stored value of a key; returns the one before."""
        before = super().put(key, value)
        if value[0] == IS_TIMED or (before and before[0] == IS_TIMED):
            self._change_deadline(key, deadline_of(before), deadline_of(value))
        return before

    def delete(self, key: bytes) -> bytes | None:
        """Remove a key; returns its stored value."""
        before = super().delete(key)
        if before and before[0] == IS_TIMED:
            self._change_deadline(key, deadline_of(before), 0)
        return before

    def exchange(self, removed: Mapping[bytes, bytes], added: Mapping[bytes, bytes]) -> None:
        """Remove stored values that the map certainly has, and add others whose keys it certainly does not have."""
        if self.timed_count:
            for key, stored in removed.items():
                self._change_deadline(key, deadline_of(stored), 0)
        if IS_TIMED not in map(_first_byte, added.values()):
            super().exchange(removed, added)
            return
        super().exchange(removed, {})
        # Some added stored values have a deadline, so they go in one by one. Any addition may split a segment, and
        # `_split` works out the halves' deadlines from their stored values. A deadline that was noted after that would
        # count twice.
        for key, stored in added.items():
            super().exchange({}, {key: stored})
            self._change_deadline(key, 0, deadline_of(stored))

    def copy(self) -> Self:
        """A map with the same stored values, which shares the segments."""
        made = super().copy()
        made.timed_count = self.timed_count
        made._deadlines = [*self._deadlines]
        if self.timed_count and self.HAS_TIMERS:
            made.timers = self.timers.copy()
        return made

    def claims_between(self, after_ms: int, until_ms: int) -> list[tuple[bytes, bytes]]:
        """The claims whose deadline lies in this range and is not in log time yet, each with its stored value.

        These are the claims of level 4, which have a wall time, or those of a backup, which have their time left.
        """
        return [(key, stored) for key in self.timers.claims_between(after_ms, until_ms) if (stored := self.get(key))]

    def for_backup(self, log_ms: int) -> Self:
        """A copy in which each claim's deadline is its time left, because log time means nothing to another cluster."""
        made = self.copy()
        for key in self.timers.claims():
            if stored := self.get(key):
                made.put(key, with_deadline(stored, as_time_left(deadline_of(stored), log_ms)))
        return made

    def live_segments(self, start: bytes, end: bytes, cutoff_ms: int, step: int) -> Iterator[MapSegment]:
        """The segments of a range that have a key which is not overdue at this time."""
        for number in range(len(self._segments))[self._numbers_of(start, end)][::step]:
            segment, deadlines = self._segments[number], self._deadlines[number]
            if len(deadlines) < segment.count or (deadlines and deadlines[-1] > cutoff_ms):
                yield segment

    def live_border(self, start: bytes, end: bytes, offset: int, cutoff_ms: int, step: int) -> bytes:
        """A key that cuts a range after about `offset` live keys.

        No segment is unpacked, so the result is the edge of a segment or of the range, and may be off by two segments.
        """
        for number in range(len(self._segments))[self._numbers_of(start, end)][::step]:
            offset -= self._segments[number].count - bisect_right(self._deadlines[number], cutoff_ms)
            if offset < 0:
                return max(start, self._firsts[number])
        return end if step > 0 else start

    def count_overdue(self, start: bytes, end: bytes, cutoff_ms: int) -> int:
        """How many keys of a range are overdue at this time. Only the first and the last segment are scanned."""
        numbers = self._numbers_of(start, end)
        segments = self._segments[numbers]
        # `counts` has the overdue keys of each whole segment. The two outer segments may reach beyond the range, so
        # their stored values are read instead, unless they have no overdue key at all.
        counts = [*map(bisect_right, self._deadlines[numbers], repeat(cutoff_ms))]
        outer = (segments[number] for number in {0, len(segments) - 1} if segments and counts[number])
        outer_values = (stored for segment in outer for run in segment.runs(start, end, 1) for _, stored in run)
        return sum(counts[1:-1]) + sum(deadline <= cutoff_ms for deadline in deadlines_in(outer_values))

    def segment_deadlines(self) -> list[array[int]]:
        """For a snapshot: the deadlines of each segment as of now."""
        return [*self._deadlines]

    def finish_load(self, deadlines: Sequence[array[int]]) -> None:
        """Take a snapshot's `segment_deadlines`, after the map and its timers were loaded."""
        if deadlines:
            self._deadlines = [of_segment or _NO_DEADLINES for of_segment in deadlines]
        else:
            self._deadlines = [_NO_DEADLINES] * len(self._segments)
        self.timed_count = sum(map(len, deadlines))
        if deadlines and self.HAS_TIMERS:
            self.timers.finish_load()

    def _change_deadline(self, key: bytes, old: int, new: int) -> None:
        """Replace a key's deadline in its segment's array and in the timers. 0 stands for no deadline."""
        if old == new:
            return
        number = bisect_right(self._firsts, key) - 1
        deadlines = self._deadlines[number] = self._deadlines[number][:]  # Copies of the map share the old array.
        self.timed_count += bool(new) - bool(old)
        if old:
            del deadlines[bisect_left(deadlines, old)]
        if new:
            deadlines.insert(bisect_right(deadlines, new), new)
        if self.HAS_TIMERS:
            self.timers.reschedule(key, old, new)

    def _append(self, segment: MapSegment, pairs: dict[bytes, bytes]) -> None:
        super()._append(segment, pairs)
        deadlines = deadlines_in(pairs.values())
        self._deadlines.append(_sorted_array(deadlines))
        self.timed_count += len(deadlines)
        if deadlines and self.HAS_TIMERS:
            keys = [key for key, stored in pairs.items() if stored[0] == IS_TIMED]
            for key, deadline in zip(keys, deadlines, strict=True):
                self.timers.reschedule(key, 0, deadline)

    def _split(self, number: int, new: bytes) -> None:
        super()._split(number, new)
        if len(self._segments) == len(self._deadlines):
            return  # Packing the segment has left too few pages to split.
        halves = [_NO_DEADLINES, _NO_DEADLINES]
        if self._deadlines[number]:
            halves = [*map(_deadlines_of, self._segments[number : number + 2])]
        self._deadlines[number : number + 1] = halves

    def _join(self, number: int) -> None:
        super()._join(number)
        self._deadlines[number : number + 2] = [_sorted_array(self._deadlines[number] + self._deadlines[number + 1])]


def _deadlines_of(segment: MapSegment) -> array[int]:
    return _sorted_array(deadlines_in(stored for run in segment.all_runs() for _, stored in run))


def _sorted_array(deadlines: Sequence[int]) -> array[int]:
    return array("Q", sorted(deadlines)) if deadlines else _NO_DEADLINES
