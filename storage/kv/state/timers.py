"""The keys that have a deadline (deadlines.py), sorted by it: which are due, and when the next one is.

The timers follow from the stored values alone, so every server expires the same keys in the same order.

At its deadline, a waiting item returns to its queue, whereas any other key is deleted.

Most deadlines are a wall time. From level 5 on, a claim ends by the log's time instead. Its deadline is stored as
LOG_TIME_BASE plus that time, and so is above every wall time.
"""

from collections.abc import Iterator
from itertools import islice

from storage.kv.state.deadlines import LOG_TIME_BASE, is_claim, is_waiting_item
from storage.kv.state.queue_timers import DEADLINE_BYTES, END, QueueTimers
from storage.kv.state.sorted_map import SortedMap
from storage.levels import FAIR_QUEUES_LEVEL


class Timers:
    """Three sorted sets of timers, each a sorted map with empty values.

    A timer is a deadline in big-endian bytes followed by its key, so timers sort by their deadlines. `_timer(t + 1)`
    without a key is the end of the range of all timers that are due at the time t.
    """

    def __init__(self) -> None:
        self._waiting_items = SortedMap()
        """By wall time: delayed items, and claims below level 5."""
        self._expiring_keys = SortedMap()
        """By wall time: the keys that are deleted at their deadline."""
        self._claims = SortedMap()
        """By log time: claims from level 5 on."""
        self._queues = QueueTimers()
        """The timers of `_waiting_items` again, sorted by queue, so that the queues can take turns in a step."""
        self.claim_count = 0
        """The number of claims in log time."""

        # Each entry of the log asks for the next deadlines, so they are cached.
        self._first_claim_deadline = 0
        """The first deadline in `_claims`, or 0 if it has to be looked up."""
        self._next_deadline: int | None = None
        """The last result of `next_deadline`."""
        self._next_after_ms: int | None = None
        """The argument for which `_next_deadline` holds; None if that result has to be looked up again."""

    def reschedule(self, key: bytes, old: int, new: int) -> None:
        """Move a key from one deadline to another; 0 stands for none."""
        if old:
            timers, timer = self._set_for(key, old), _timer(old, key)
            timers.delete(timer)
            if timers is self._waiting_items:
                self._queues.remove(timer)
        if new:
            timers, timer = self._set_for(key, new), _timer(new, key)
            timers.put(timer, b"")
            if timers is self._waiting_items:
                self._queues.add(timer)

        # The rest keeps the count and the two caches right. If the old deadline was the cached one, forget that.
        if old >= LOG_TIME_BASE:
            self.claim_count -= 1
            if old == self._first_claim_deadline:
                self._first_claim_deadline = 0
        elif old == self._next_deadline:
            self._next_after_ms = None

        # A claim that ends before the cached one resets that cache. A wall time between the cached argument and the
        # cached result, or any later wall time if there was no result, becomes the new result.
        if new >= LOG_TIME_BASE:
            self.claim_count += 1
            if new < self._first_claim_deadline:
                self._first_claim_deadline = 0
        elif self._next_after_ms is not None and self._next_after_ms < new < (self._next_deadline or LOG_TIME_BASE):
            self._next_deadline = new

    def _set_for(self, key: bytes, deadline: int) -> SortedMap:
        if deadline >= LOG_TIME_BASE:
            return self._claims
        return self._waiting_items if is_waiting_item(key) else self._expiring_keys

    # --- by wall time -------------------------------------------------------------------------------------------------

    def next_deadline(self, after_ms: int = 0) -> int | None:
        """The first deadline after this wall time; None if there is none."""
        if self._next_after_ms != after_ms:
            firsts = _first_deadline(self._waiting_items, after_ms), _first_deadline(self._expiring_keys, after_ms)
            self._next_deadline = min(filter(None, firsts), default=None)
            self._next_after_ms = after_ms
        return self._next_deadline

    def due(self, wall_ms: int, most: int, level: int = 1) -> list[bytes]:
        """At most `most` keys that are due, in the order in which a step ends them.

        Items come first, so that many expiring keys do not delay a job. From FAIR_QUEUES_LEVEL on, the queues take
        turns, so that the backlog of one queue does not delay the others.
        """
        end = _timer(wall_ms + 1)
        if level >= FAIR_QUEUES_LEVEL:
            items = [timer[DEADLINE_BYTES:] for timer in islice(self._queues.round_robin(end, most), most)]
        else:
            items = _keys(islice(self._waiting_items.pairs(b"", end), most))
        return items + self.due_rows(wall_ms, most - len(items))

    def due_rows(self, wall_ms: int, most: int) -> list[bytes]:
        """The first keys that are due, without the waiting items."""
        return _keys(islice(self._expiring_keys.pairs(b"", _timer(wall_ms + 1)), most))

    def has_item_between(self, after_ms: int, until_ms: int) -> bool:
        """Whether a waiting item has a deadline after `after_ms`, and not after `until_ms`."""
        first = _first_deadline(self._waiting_items, after_ms)
        return first is not None and first <= until_ms

    def due_item_count(self, wall_ms: int) -> int:
        """How many waiting items are due."""
        return self._waiting_items.count(b"", _timer(wall_ms + 1))

    def claims_between(self, after_ms: int, until_ms: int) -> list[bytes]:
        """The claims with a deadline in this range that are not in log time yet: those of level 4, or of a backup."""
        timers = self._waiting_items.pairs(_timer(after_ms + 1), _timer(until_ms + 1))
        return [*filter(is_claim, _keys(timers))]

    # --- by log time --------------------------------------------------------------------------------------------------

    def next_claim_end(self) -> int:
        """The log time at which the first claim ends. `claim_count` must not be 0."""
        if not self._first_claim_deadline:
            timer, _ = next(self._claims.pairs(b"", END))
            self._first_claim_deadline = int.from_bytes(timer[:DEADLINE_BYTES])
        return self._first_claim_deadline - LOG_TIME_BASE

    def ended_claims(self, log_ms: int, most: int) -> list[bytes]:
        """The first claims that have run out."""
        return _keys(islice(self._claims.pairs(b"", _timer(LOG_TIME_BASE + log_ms + 1)), most))

    def claims(self) -> list[bytes]:
        """All claims in log time."""
        return _keys(self._claims.pairs(b"", END))

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def sets(self) -> tuple[SortedMap, SortedMap, SortedMap]:
        """The sets, in the order that snapshots and digests have."""
        return self._waiting_items, self._expiring_keys, self._claims

    def memory(self) -> int:
        """About how many bytes the timers take once they are packed."""
        return sum(timers.memory() for timers in self.sets()) + self._queues.memory()

    def sets_with_overhead(self) -> list[tuple[SortedMap, float]]:
        """Each set, with the bytes that each of its timers takes elsewhere, as a waiting item does in `_queues`."""
        by_queue = self._queues.memory() / max(len(self._waiting_items), 1)
        return [(self._waiting_items, by_queue), (self._expiring_keys, 0), (self._claims, 0)]

    def finish_load(self) -> None:
        """Count the claims and sort the items by queue, after a snapshot was loaded into `sets`."""
        self._queues.load(self._waiting_items)
        self.claim_count = len(self._claims)

    def copy(self) -> Timers:
        """The same timers, in sets that share their segments with these."""
        made = Timers()
        made._waiting_items, made._expiring_keys, made._claims = (timers.copy() for timers in self.sets())
        made._queues = self._queues.copy()
        made.claim_count = self.claim_count
        return made


def _timer(deadline: int, key: bytes = b"") -> bytes:
    return deadline.to_bytes(DEADLINE_BYTES) + key


def _keys(timers: Iterator[tuple[bytes, bytes]]) -> list[bytes]:
    return [timer[DEADLINE_BYTES:] for timer, _ in timers]


def _first_deadline(timers: SortedMap, after_ms: int) -> int | None:
    for timer, _ in timers.pairs(_timer(after_ms + 1), END):
        return int.from_bytes(timer[:DEADLINE_BYTES])
    return None
