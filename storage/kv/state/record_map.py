"""The sorted map of the store's records, which keeps track of their deadlines in two ways.

Its timers (timers.py) say which keys expire next. Each block also has a sorted array of its deadlines, so that reads
can skip or count overdue keys (overdue.py) without unpacking the block.

The base class (sorted_map.py) keeps its pairs in the list `_blocks`, with the lower bound of each block in `_firsts`. A
`number` is a position in those lists, and `_numbers_of` is the slice of them that a range touches. `_deadlines` runs
parallel to both, so this class overrides each method that adds, splits or joins blocks.

A record has a deadline if its first byte is IS_TIMED. A key is *overdue* if its deadline is not after the *cutoff*, and
*live* otherwise. `step` is 1 for rising keys and -1 for falling ones. A *claim* is an item of a queue that a consumer
has taken. Its deadline is usually in the log's time, and is stored as a number above all wall times.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import repeat
from operator import itemgetter
from typing import Final, Self

from storage.kv.state.deadlines import as_time_left
from storage.kv.state.map_block import MapBlock
from storage.kv.state.pages import PAGE_RECORDS
from storage.kv.state.records import IS_TIMED, deadline_of, deadlines_in, with_deadline
from storage.kv.state.sorted_map import SortedMap
from storage.kv.state.timers import Timers

_NO_DEADLINES: Final = array("Q")
_first_byte: Final = itemgetter(0)


class RecordMap(SortedMap):
    """Records by key.

    The inherited `block_for` lets a caller write straight into a block. Such a write must keep the record's deadline,
    because this class does not see it.
    """

    PAGE_PAIRS = PAGE_RECORDS
    HAS_TIMERS = True
    """False for the entries of an index. Such a map cannot tell which keys are due next, but reads still skip overdue
    ones."""

    def __init__(self) -> None:
        super().__init__()
        self.timed_count = 0
        """How many keys have a deadline."""
        self._deadlines = [_NO_DEADLINES]
        """The deadlines in each block, sorted. An array is replaced and never changed, since copies share it."""

    @cached_property
    def timers(self) -> Timers:
        """The keys that have a deadline, sorted by it. They are made on first use, because most maps need none."""
        return Timers()

    def memory(self) -> int:
        """About how many bytes the records take once they are packed, with their deadlines."""
        if not self.timed_count:
            return super().memory()
        timers = self.timers.memory() if self.HAS_TIMERS else 0
        return super().memory() + _NO_DEADLINES.itemsize * self.timed_count + timers

    def put(self, key: bytes, value: bytes) -> bytes | None:
        """Set the record of a key; returns the one before."""
        before = super().put(key, value)
        if value[0] == IS_TIMED or (before and before[0] == IS_TIMED):
            self._change_deadline(key, deadline_of(before), deadline_of(value))
        return before

    def delete(self, key: bytes) -> bytes | None:
        """Remove a key; returns its record."""
        before = super().delete(key)
        if before and before[0] == IS_TIMED:
            self._change_deadline(key, deadline_of(before), 0)
        return before

    def exchange(self, removed: Mapping[bytes, bytes], added: Mapping[bytes, bytes]) -> None:
        """Remove records that the map certainly has, and add records whose keys it certainly does not have."""
        if self.timed_count:
            for key, record in removed.items():
                self._change_deadline(key, deadline_of(record), 0)
        if IS_TIMED not in map(_first_byte, added.values()):
            super().exchange(removed, added)
            return
        super().exchange(removed, {})
        # Some added records have a deadline, so they go in one by one. Any addition may split a block, and `_split`
        # works out the halves' deadlines from their records. A deadline that was noted after that would count twice.
        for key, record in added.items():
            super().exchange({}, {key: record})
            self._change_deadline(key, 0, deadline_of(record))

    def copy(self) -> Self:
        """A map with the same records, which shares the blocks."""
        made = super().copy()
        made.timed_count = self.timed_count
        made._deadlines = [*self._deadlines]
        if self.timed_count and self.HAS_TIMERS:
            made.timers = self.timers.copy()
        return made

    def claims_between(self, after_ms: int, until_ms: int) -> list[tuple[bytes, bytes]]:
        """The claims whose deadline lies in this range and is not in log time yet, each with its record.

        These are the claims of level 4, which have a wall time, or those of a backup, which have their time left.
        """
        return [(key, record) for key in self.timers.claims_between(after_ms, until_ms) if (record := self.get(key))]

    def for_backup(self, log_ms: int) -> Self:
        """A copy in which each claim's deadline is its time left, because log time means nothing to another cluster."""
        made = self.copy()
        for key in self.timers.claims():
            if record := self.get(key):
                made.put(key, with_deadline(record, as_time_left(deadline_of(record), log_ms)))
        return made

    def live_blocks(self, start: bytes, end: bytes, cutoff_ms: int, step: int) -> Iterator[MapBlock]:
        """The blocks of a range that have a key which is not overdue at this time."""
        for number in range(len(self._blocks))[self._numbers_of(start, end)][::step]:
            block, deadlines = self._blocks[number], self._deadlines[number]
            # Either some key has no deadline, or the latest deadline is still ahead.
            if len(deadlines) < block.count or (deadlines and deadlines[-1] > cutoff_ms):
                yield block

    def live_border(self, start: bytes, end: bytes, offset: int, cutoff_ms: int, step: int) -> bytes:
        """A key that cuts a range after about `offset` live keys.

        No block is unpacked, so the result is the edge of a block or of the range, and may be off by two blocks.
        """
        for number in range(len(self._blocks))[self._numbers_of(start, end)][::step]:
            offset -= self._blocks[number].count - bisect_right(self._deadlines[number], cutoff_ms)
            if offset < 0:
                return max(start, self._firsts[number])
        return end if step > 0 else start

    def count_overdue(self, start: bytes, end: bytes, cutoff_ms: int) -> int:
        """How many keys of a range are overdue at this time. Only the first and the last block are scanned."""
        numbers = self._numbers_of(start, end)
        blocks = self._blocks[numbers]
        # `counts` has the overdue keys of each whole block. The two outer blocks may reach beyond the range, so their
        # records are read instead, unless they have no overdue key at all.
        counts = [*map(bisect_right, self._deadlines[numbers], repeat(cutoff_ms))]
        outer = (blocks[number] for number in {0, len(blocks) - 1} if blocks and counts[number])
        outer_records = (record for block in outer for run in block.runs(start, end, 1) for _, record in run)
        return sum(counts[1:-1]) + sum(deadline <= cutoff_ms for deadline in deadlines_in(outer_records))

    def block_deadlines(self) -> list[array[int]]:
        """For a snapshot: the deadlines of each block as of now."""
        return [*self._deadlines]

    def finish_load(self, deadlines: Sequence[array[int]]) -> None:
        """Take a snapshot's `block_deadlines`, after the map and its timers were loaded."""
        if deadlines:
            self._deadlines = [of_block or _NO_DEADLINES for of_block in deadlines]
        else:
            self._deadlines = [_NO_DEADLINES] * len(self._blocks)
        self.timed_count = sum(map(len, deadlines))
        if deadlines and self.HAS_TIMERS:
            self.timers.finish_load()

    def _change_deadline(self, key: bytes, old: int, new: int) -> None:
        """Replace a key's deadline in its block's array and in the timers. 0 stands for no deadline."""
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

    def _append(self, block: MapBlock, pairs: dict[bytes, bytes]) -> None:
        super()._append(block, pairs)
        deadlines = deadlines_in(pairs.values())
        self._deadlines.append(_sorted_array(deadlines))
        self.timed_count += len(deadlines)
        if deadlines and self.HAS_TIMERS:
            keys = [key for key, record in pairs.items() if record[0] == IS_TIMED]
            for key, deadline in zip(keys, deadlines, strict=True):
                self.timers.reschedule(key, 0, deadline)

    def _split(self, number: int, new: bytes) -> None:
        super()._split(number, new)
        if len(self._blocks) == len(self._deadlines):
            return  # Packing the block has left too few pages to split.
        halves = [_NO_DEADLINES, _NO_DEADLINES]
        if self._deadlines[number]:
            halves = [*map(_deadlines_of, self._blocks[number : number + 2])]
        self._deadlines[number : number + 1] = halves

    def _join(self, number: int) -> None:
        super()._join(number)
        self._deadlines[number : number + 2] = [_sorted_array(self._deadlines[number] + self._deadlines[number + 1])]


def _deadlines_of(block: MapBlock) -> array[int]:
    return _sorted_array(deadlines_in(record for run in block.all_runs() for _, record in run))


def _sorted_array(deadlines: Sequence[int]) -> array[int]:
    return array("Q", sorted(deadlines)) if deadlines else _NO_DEADLINES
