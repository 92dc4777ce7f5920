"""`PrefetchBudget`: decides how many ranges a loop may fetch ahead, by how its earlier predictions have fared.

A pass of the loop is a hit if its range is already there, and otherwise a miss. The *reach* is the number of ranges
that the fetch of a miss may ask for.

The reach begins at 64. If 60 hits follow, the next miss has a reach of 64 + 8 * 60, so a long loop needs few requests.
If the predictions keep being wrong, the reach falls to 0, and each pass fetches only its own range.

At each miss, `note_miss` comes first and then `reach`. Unless that is 0, prefetch.py searches the method's lists for
predictions (loops.py), and reports the result to `note_prefetch`.
"""

from typing import Final

from storage.kv.messages.commit_protocol import ROWS_READ_MAX

_REACH_MIN: Final = 64
"""The number of ranges that a loop's first miss may fetch ahead."""
REACH_GROWTH: Final = 8
"""A miss brings so many further ranges for each pass that has not missed, so a long loop needs few requests."""
_FREE_WASTE: Final = 2 * _REACH_MIN
"""So many ranges may be fetched in vain before any prediction has proved right."""
_WASTE_FOR_A_HIT: Final = 4
"""A request costs about as much as so many ranges, so each request that was saved pays for that many in vain."""
_WASTE_WORTH_A_SEARCH: Final = 8
"""If the budget allows fewer ranges than this, we do not search for predictions at all."""
_MISSES_BEFORE_BACKOFF: Final = 8
"""After more misses in a row than this, we search only at the 16th, the 32nd and so on."""


class PrefetchBudget:
    """How the predictions for one loop have fared. It outlives a run that is stopped for a fetch."""

    def __init__(self) -> None:
        self.latest_pass = -1
        """The number of the latest pass that needed a fetch."""
        self._prefetched = 0
        """How many ranges have been fetched before they were needed."""
        self._list_lengths: set[int] | None = None
        """The lengths of the lists that had the missed value in every search so far. If any length is left, the loop
        seems to stay within one list. It is None before the first search."""
        self._misses = 0
        self._misses_in_a_row = 0

    def note_miss(self, number: int) -> None:
        """Note that the pass with this number needs a fetch."""
        if number == self.latest_pass + 1:
            self._misses_in_a_row += 1
        else:
            self._misses_in_a_row = 0
        self.latest_pass = number
        self._misses += 1

    def note_prefetch(self, ranges: int, list_lengths: set[int] | None) -> None:
        """Count the ranges that a search has predicted.

        list_lengths: the lengths of the lists in which this search has found the missed value, or None if no part of
            the bounds has varied yet.
        """
        self._prefetched += ranges
        if self._list_lengths is None:
            self._list_lengths = list_lengths
        elif list_lengths is not None:
            self._list_lengths &= list_lengths

    def reach(self) -> int:
        """How many ranges to prefetch with the latest miss; 0 means not to search for any.

        The reach grows with the hits, and shrinks once more ranges have been fetched in vain than have been used.
        """
        # Even a search that finds nothing takes time. So after many misses in a row, we search only when their number
        # is a power of two, which has a single bit.
        if self._misses_in_a_row > _MISSES_BEFORE_BACKOFF and self._misses_in_a_row.bit_count() > 1:
            return 0
        # A loop such as `for key in sorted(keys)` jumps about within one list, and has no more misses once all of that
        # list has been fetched. So we put no limit on its waste. That would be wrong for a list that keeps growing. We
        # recognize a fixed list by its length instead of its identity, because each run makes new list objects.
        if self._list_lengths:
            # It has few hits until much of the list is there, so its misses let the reach grow too.
            return min(_REACH_MIN + REACH_GROWTH * self.latest_pass, ROWS_READ_MAX)
        hits = 1 + self.latest_pass - self._misses  # The passes are numbered from 0.
        wasted = self._prefetched - hits
        # This is how many more ranges may be fetched in vain. Each miss adds one, so that a loop which has used up its
        # budget is tried again now and then, in case it has become predictable.
        may_waste = _FREE_WASTE + _WASTE_FOR_A_HIT * hits + self._misses - wasted
        if may_waste < _WASTE_WORTH_A_SEARCH:
            return 0
        # Where most predictions have been right, the next ones are expected to be so too.
        if hits >= wasted:
            return min(_REACH_MIN + REACH_GROWTH * hits, ROWS_READ_MAX)
        return min(_REACH_MIN + REACH_GROWTH * hits, may_waste, ROWS_READ_MAX)
