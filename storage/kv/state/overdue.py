"""How reads skip overdue keys.

Any number of keys can fall due at once, but one entry of the log may remove only a few of them. So the store removes
them in steps, and hides the rest from all reads meanwhile.

1. Only the store's wall time decides.
2. A step removes at most EXPIRED_KEYS_MAX overdue keys. While some remain, the wall time is the cutoff, and every read
   goes through `Unexpired`, which hides the keys whose deadline is not after the cutoff. Otherwise the cutoff is 0.
3. The cutoff hides more keys only together with a removal, which makes a new revision. So a revision always shows the
   same keys, and `Cutoffs` remembers the cutoff of each for reads of the past.
4. If the servers' clocks are set back, the wall time goes back too. It does not while overdue keys remain, because
   those would reappear.

For example, if 1,000 keys are due at 12:00, the first step removes 256 of them and sets the cutoff to 12:00. Reads then
hide the other 744, and the cutoff returns to 0 when the last one is gone.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator
from itertools import takewhile
from operator import itemgetter
from typing import TypeAlias

from storage.kv.state.sorted_map import SortedMap
from storage.kv.state.stored_values import deadline_of
from storage.kv.state.value_map import ValueMap

EXPIRED_KEYS_MAX = 256
"""How many overdue keys one step removes."""


def unless_overdue(stored: bytes | None, cutoff_ms: int) -> bytes | None:
    """The stored value, or None if it is overdue at this cutoff. One without a deadline has the deadline 0."""
    return None if 0 < deadline_of(stored) <= cutoff_ms else stored


class Unexpired:
    """Reads the stored values that are not overdue at a cutoff. It skips whole segments where it can."""

    def __init__(self, stored_values: ValueMap, cutoff_ms: int) -> None:
        self._stored_values = stored_values
        self._cutoff_ms = cutoff_ms

    def get(self, key: bytes) -> bytes | None:
        """The stored value of a key, None when there is none."""
        return unless_overdue(self._stored_values.get(key), self._cutoff_ms)

    def get_all(self, keys: Collection[bytes]) -> list[bytes | None]:
        """`get` of each key."""
        return [unless_overdue(stored, self._cutoff_ms) for stored in self._stored_values.get_all(keys)]

    def pairs(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """The keys of a range in order, with their stored values."""
        cutoff_ms, step = self._cutoff_ms, -1 if reverse else 1
        # `live_segments` leaves out the segments whose keys are all overdue. A run is the pairs of one page of a
        # segment.
        for segment in self._stored_values.live_segments(start, end, cutoff_ms, step):
            for run in segment.runs(start, end, step):
                yield from (pair for pair in run if not 0 < deadline_of(pair[1]) <= cutoff_ms)

    def count(self, start: bytes, end: bytes) -> int:
        """The number of keys in a range."""
        return self._stored_values.count(start, end) - self._stored_values.count_overdue(start, end, self._cutoff_ms)

    def border_near(self, start: bytes, end: bytes, offset: int, *, reverse: bool) -> bytes:
        """A key that cuts a range after about `offset` visible keys. The caller counts how far off that estimate is."""
        return self._stored_values.live_border(start, end, offset, self._cutoff_ms, -1 if reverse else 1)


View: TypeAlias = SortedMap | Unexpired
"""What reads see."""


def view_of(stored_values: ValueMap, cutoff_ms: int) -> View:
    """The stored values without those that are overdue at this time; 0: all."""
    return Unexpired(stored_values, cutoff_ms) if cutoff_ms else stored_values


class Cutoffs:
    """The cutoff at each past revision. Each server keeps them as far back as its history."""

    def __init__(self, changes: Iterable[tuple[int, int]] = ()) -> None:
        self._changes = [*changes]
        """Pairs of a revision and the cutoff from then on."""
        self.removals: dict[int, int] = {}
        """The revisions that only removed overdue keys, each with the latest of their deadlines. A read whose cutoff is
        at least that late did not see those keys anyway, so it skips the revision. The keyspace fills this in."""

    def after(self, floor: int) -> list[tuple[int, int]]:
        """The pairs for a snapshot: none if the cutoff has been 0 ever since the floor, and otherwise all."""
        revision, cutoff_ms = self._changes[-1] if self._changes else (0, 0)
        return [*self._changes] if cutoff_ms or revision > floor else []

    def at(self, revision: int) -> int:
        """The cutoff at a revision that the history knows."""
        earlier = bisect_right(self._changes, revision, key=itemgetter(0))
        return self._changes[earlier - 1][1] if earlier else 0

    def add(self, revision: int, cutoff_ms: int, floor: int) -> None:
        """Note the cutoff from a revision on, and forget what was before the floor of the history."""
        # The last pair up to the floor has to stay, because its cutoff still holds at the floor.
        current_at_floor = bisect_right(self._changes, floor, key=itemgetter(0)) - 1
        del self._changes[: max(0, current_at_floor)]
        self._changes.append((revision, cutoff_ms))
        for old in [*takewhile(lambda removal: removal <= floor, self.removals)]:
            del self.removals[old]
