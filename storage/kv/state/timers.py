"""Keys with a deadline in real time: their order, and how reads pass over those that are overdue.

1. Only the store's wall time decides, which comes with the entries of the log. A key is overdue from its deadline on.
2. An entry removes EXPIRED_KEYS_MAX overdue keys at most. While some are left over, every read sees `Unexpired`.
3. The set of overdue keys grows only together with a new revision, so a revision always shows the same keys (`Cuts`).
4. The wall time follows the clocks back, but not while keys are left over: none of them may come back.
5. From level 5 on a claim ends by the log's time, as a lease does. Its deadline is ELAPSED plus that time, so it is
   never overdue: it holds until an entry removes it.
6. The log's time means nothing to another cluster. So in a backup a claim's deadline is the time that it has left.
   Below level 5 that reads as a day of 1970, and the item returns to its queue at once.

All that is kept here follows from the records. What a step removes does not depend on how they lie in blocks.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain, islice, repeat, takewhile
from operator import itemgetter
from typing import Final, Self, TypeAlias

from storage.kv.messages.claim_protocol import WAITING_KEY
from storage.kv.state.map_block import MapBlock
from storage.kv.state.records import IS_TIMED, deadline_of, deadlines_in, with_deadline
from storage.kv.state.sorted_map import SortedMap

EXPIRED_KEYS_MAX = 256
"""How many overdue keys one entry of the log removes: the commands of that entry wait for it."""
EXPIRY_MAX_MS: Final = 100 * 366 * 86_400_000
"""The longest time until a deadline."""
ELAPSED: Final = 1 << 61
"""Deadlines from here on are of the log's time (rule 5)."""
LEFT_MAX_MS: Final = 366 * 86_400_000
"""A claim's deadline up to here is the time that it has left (rule 6)."""

_NO_DEADLINES: Final = array("Q")
_END: Final = b"\xff"
"""Above every place in an order."""


def moves(key: bytes) -> bool:
    """Whether a key goes somewhere else when it is due (`Keyspace.expire`). Such keys go first in a step."""
    return WAITING_KEY.match(key) is not None


def is_claim(key: bytes) -> bool:
    """Whether a key is that of a claimed item."""
    found = WAITING_KEY.match(key)
    return found is not None and found[3] == b"claimed"


def _order_of(key: bytes, deadline: int) -> int:
    return 2 if deadline >= ELAPSED else int(not moves(key))


class RecordMap(SortedMap):
    """The store's records, which also knows their deadlines. A write through `block_for` must keep the deadline."""

    HAS_ORDERS = True
    """Without them a map cannot tell which keys are due next. Reads still pass over the overdue ones."""

    def __init__(self) -> None:
        super().__init__()
        self.timed_count = 0
        """How many keys have a deadline."""
        self._deadlines = [_NO_DEADLINES]
        """The deadlines in each block, rising. An array is replaced and never changed, since copies share it."""
        self.elapsed_count = 0
        """How many of the deadlines are of the log's time."""
        self._first_elapsed = 0
        """The first of these; 0 if it has to be looked up."""
        self._next: tuple[int, int | None] | None = None
        """The last question to `next_deadline`, and its answer."""

    @cached_property
    def _orders(self) -> list[SortedMap]:
        """The places of the keys that move, of the others, and of rule 5. A place is the deadline and the key."""
        return [SortedMap(), SortedMap(), SortedMap()]

    def put(self, key: bytes, value: bytes) -> bytes | None:
        """Set the record of a key; returns the one before."""
        before = super().put(key, value)
        if value[0] == IS_TIMED or (before and before[0] == IS_TIMED):
            self._retime(key, deadline_of(before), deadline_of(value))
        return before

    def delete(self, key: bytes) -> bytes | None:
        """Remove a key; returns its record."""
        before = super().delete(key)
        if before and before[0] == IS_TIMED:
            self._retime(key, deadline_of(before), 0)
        return before

    def copy(self) -> Self:
        """A map with the same records, which shares the blocks."""
        made = super().copy()
        made.timed_count, made.elapsed_count = self.timed_count, self.elapsed_count
        made._deadlines = [*self._deadlines]
        if self.timed_count:
            made._orders = [order.copy() for order in self._orders]
        return made

    def next_deadline(self, after_ms: int = 0) -> int | None:
        """The first deadline after this wall time; None if there is none."""
        if self._next is None or self._next[0] != after_ms:
            firsts = (one for order in self._orders[:2] for one in islice(order.pairs(_place(after_ms + 1), _END), 1))
            self._next = after_ms, min((int.from_bytes(place[:8]) for place, _ in firsts), default=None)
        return self._next[1]

    def due(self, wall_ms: int, most: int) -> list[bytes]:
        """The first keys that are overdue at this time."""
        places = chain.from_iterable(order.pairs(b"", _place(wall_ms + 1)) for order in self._orders[:2])
        return [place[8:] for place, _ in islice(places, most)]

    def next_claim_end(self) -> int:
        """When the first claim ends, by the log's time. `elapsed_count` must not be 0."""
        if not self._first_elapsed:
            self._first_elapsed = int.from_bytes(next(self._orders[2].pairs(b"", _END))[0][:8])
        return self._first_elapsed - ELAPSED

    def ended_claims(self, time_ms: int, most: int) -> list[bytes]:
        """The first claims that have run out at this time of the log."""
        return [place[8:] for place, _ in islice(self._orders[2].pairs(b"", _place(ELAPSED + time_ms + 1)), most)]

    def claims_between(self, after_ms: int, until_ms: int) -> list[tuple[bytes, bytes]]:
        """The keys and records of the claims with a deadline between these wall times."""
        keys = (place[8:] for place, _ in self._orders[0].pairs(_place(after_ms + 1), _place(until_ms + 1)))
        return [(key, record) for key in keys if is_claim(key) and (record := self.get(key))]

    def for_backup(self, time_ms: int) -> Self:
        """A copy in which each claim has the time that is left at this time of the log (rule 6)."""
        made = self.copy()
        for place, _ in self._orders[2].pairs(b"", _END):
            if record := self.get(key := place[8:]):
                left_ms = deadline_of(record) - ELAPSED - time_ms
                made.put(key, with_deadline(record, min(max(1, left_ms), LEFT_MAX_MS)))
        return made

    def live_blocks(self, start: bytes, end: bytes, cut_ms: int, step: int) -> Iterator[MapBlock]:
        """The blocks of a range that have a key which is not overdue at this time."""
        for number in range(len(self._blocks))[self._numbers_of(start, end)][::step]:
            block, deadlines = self._blocks[number], self._deadlines[number]
            if len(deadlines) < block.count or (deadlines and deadlines[-1] > cut_ms):
                yield block

    def count_overdue(self, start: bytes, end: bytes, cut_ms: int) -> int:
        """How many keys of a range are overdue at this time. Only the first and the last block are scanned."""
        numbers = self._numbers_of(start, end)
        blocks, overdue = self._blocks[numbers], [*map(bisect_right, self._deadlines[numbers], repeat(cut_ms))]
        outer = (blocks[number] for number in {0, len(blocks) - 1} if blocks and overdue[number])
        records = (record for block in outer for run in block.runs(start, end, 1) for _, record in run)
        return sum(overdue[1:-1]) + sum(deadline <= cut_ms for deadline in deadlines_in(records))

    def timers(self) -> tuple[list[array[int]], list[SortedMap]]:
        """For a snapshot: the deadlines of each block as of now, and the orders."""
        return [*self._deadlines], self._orders

    def load_timers(self, deadlines: Sequence[array[int]]) -> None:
        """Complete a `load` of the map and of its orders."""
        self._deadlines = [one or _NO_DEADLINES for one in deadlines] or [_NO_DEADLINES] * len(self._blocks)
        if deadlines:
            self.timed_count, self.elapsed_count = sum(map(len, deadlines)), len(self._orders[2])

    def _retime(self, key: bytes, old: int, new: int) -> None:
        if old == new:
            return
        number = bisect_right(self._firsts, key) - 1
        deadlines = self._deadlines[number] = self._deadlines[number][:]
        self.timed_count += bool(new) - bool(old)
        if old:
            del deadlines[bisect_left(deadlines, old)]
        if new:
            deadlines.insert(bisect_right(deadlines, new), new)
        if self.HAS_ORDERS:
            self._reorder(key, old, new)

    def _reorder(self, key: bytes, old: int, new: int) -> None:
        if old:
            self._orders[_order_of(key, old)].delete(_place(old, key))
        if new:
            self._orders[_order_of(key, new)].put(_place(new, key), b"")
        self.elapsed_count += (new >= ELAPSED) - (old >= ELAPSED)
        if old == self._first_elapsed or ELAPSED <= new < self._first_elapsed:
            self._first_elapsed = 0
        if self._next is not None:
            after_ms, first = self._next
            if old == first:
                self._next = None
            elif after_ms < new < ELAPSED and (first is None or new < first):
                self._next = after_ms, new

    def _append(self, block: MapBlock, pairs: dict[bytes, bytes]) -> None:
        super()._append(block, pairs)
        deadlines = deadlines_in(pairs.values())
        self._deadlines.append(_rising(deadlines))
        self.timed_count += len(deadlines)
        if deadlines and self.HAS_ORDERS:
            keys = [key for key, record in pairs.items() if record[0] == IS_TIMED]
            for key, deadline in zip(keys, deadlines, strict=True):
                self._orders[_order_of(key, deadline)].put(_place(deadline, key), b"")
            self.elapsed_count = len(self._orders[2])
            self._next, self._first_elapsed = None, 0

    def _split(self, number: int, new: bytes) -> None:
        super()._split(number, new)
        if len(self._blocks) > len(self._deadlines):
            halves = self._blocks[number : number + 2]
            self._deadlines[number : number + 1] = (
                map(_deadlines_of, halves) if self._deadlines[number] else [_NO_DEADLINES] * 2
            )

    def _join(self, number: int) -> None:
        super()._join(number)
        self._deadlines[number : number + 2] = [_rising(self._deadlines[number] + self._deadlines[number + 1])]


def _place(deadline: int, key: bytes = b"") -> bytes:
    return deadline.to_bytes(8) + key


def _deadlines_of(block: MapBlock) -> array[int]:
    return _rising(deadlines_in(record for run in block.all_runs() for _, record in run))


def _rising(deadlines: Sequence[int]) -> array[int]:
    return array("Q", sorted(deadlines)) if deadlines else _NO_DEADLINES


def unless_overdue(record: bytes | None, cut_ms: int) -> bytes | None:
    """The record, or None if it is overdue at this time."""
    return None if 0 < deadline_of(record) <= cut_ms else record


class Unexpired:
    """Reads records as if those were gone that are overdue at a time. It passes over them block by block."""

    def __init__(self, records: RecordMap, cut_ms: int) -> None:
        self._records = records
        self._cut_ms = cut_ms

    def get(self, key: bytes) -> bytes | None:
        """The record of a key, None when there is none."""
        return unless_overdue(self._records.get(key), self._cut_ms)

    def get_all(self, keys: Iterable[bytes]) -> list[bytes | None]:
        """`get` of each key."""
        return [*map(self.get, keys)]

    def pairs(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """The keys of a range in order, with their records."""
        cut_ms, step = self._cut_ms, -1 if reverse else 1
        for block in self._records.live_blocks(start, end, cut_ms, step):
            for run in block.runs(start, end, step):
                yield from (pair for pair in run if not 0 < deadline_of(pair[1]) <= cut_ms)

    def count(self, start: bytes, end: bytes) -> int:
        """The number of keys in a range."""
        return self._records.count(start, end) - self._records.count_overdue(start, end, self._cut_ms)


View: TypeAlias = SortedMap | Unexpired
"""What reads see."""


def view_of(records: RecordMap, cut_ms: int) -> View:
    """The records without those that are overdue at this time; 0: all."""
    return Unexpired(records, cut_ms) if cut_ms else records


class Cuts:
    """Up to which deadline keys were left over at each revision, 0 if none were. Like the history, a server's own."""

    def __init__(self, rows: Iterable[tuple[int, int]] = ()) -> None:
        self.rows = [*rows]
        """(from this revision on, the time)."""
        self.steps: dict[int, int] = {}
        """Revisions that only removed overdue keys, each with their last deadline. Reads of the past skip them."""

    def after(self, floor: int) -> list[tuple[int, int]]:
        """The rows that reads from this revision on need."""
        return [*self.rows] if self.rows and (self.rows[-1][1] or self.rows[-1][0] > floor) else []

    def at(self, revision: int) -> int:
        """The time for a revision that the history knows."""
        place = bisect_right(self.rows, revision, key=itemgetter(0))
        return self.rows[place - 1][1] if place else 0

    def add(self, revision: int, cut_ms: int, floor: int) -> None:
        """Note the time from a revision on, and forget what was before the floor of the history."""
        del self.rows[: max(0, bisect_right(self.rows, floor, key=itemgetter(0)) - 1)]
        self.rows.append((revision, cut_ms))
        for old in [*takewhile(floor.__ge__, self.steps)]:
            del self.steps[old]
