"""`Loop`: predicts the arguments of a lookup, a range or a count that one place in a method makes again and again.

The arguments are taken apart. A part that has not varied stays. The others go on along the columns that have them
(prefetch.py), or by equal steps, as numbers and days do.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, product, zip_longest
from typing import Any, Final, TypeAlias

from storage.kv.messages.commit_protocol import ROWS_READ_MAX

Bounds: TypeAlias = tuple[Any, ...]
"""The arguments that choose a range. Each is a value or a tuple."""
Places: TypeAlias = list[tuple[list[Any], int]]
"""The columns that have a value, each with its first index there."""

_AHEAD_MIN: Final = 64
_GROWTH: Final = 8
"""A miss brings so many ranges for each pass so far. A loop that ends early has not fetched much in vain."""
_TRIES: Final = 8


class Loop:
    """The passes of one run through one place."""

    __slots__ = ("_first", "_latest", "_passes", "_previous", "failures")

    def __init__(self, bounds: Bounds) -> None:
        self._first = self._previous = self._latest = bounds
        self._passes = 0
        self.failures = 0
        """At how many misses in a row nothing was predicted."""

    def note(self, bounds: Bounds) -> None:
        """Count a further pass."""
        self._previous, self._latest = self._latest, bounds
        self._passes += 1

    def turns_page(self, bounds: Bounds) -> bool:
        """Whether the latest pass only adds an `after` to the previous bounds. Its rows decide the next `after`."""
        return len(self._latest) > len(bounds) and self._previous[: len(bounds)] == bounds

    @property
    def reach(self) -> int:
        """How many ranges to fetch ahead. A search takes time, so after failures it is made ever more rarely."""
        if self.failures > _TRIES and self.failures.bit_count() > 1:
            return 0
        return min(_AHEAD_MIN + _GROWTH * self._passes, ROWS_READ_MAX)

    def following(self, places_of: Callable[[Any, Any], Places]) -> Iterator[Bounds]:
        """The likely arguments of the next passes. Where there are several ways to go on, these take turns."""
        first, previous, parts = map(_parts, (self._first, self._previous, self._latest))
        if not len(first) == len(previous) == len(parts):
            first = previous = [None] * len(parts)
        varied = [at for at, part in enumerate(parts) if not first[at] == previous[at] == part]
        places = {at: found for at in varied if (found := places_of(parts[at], previous[at]))}
        ways = [*_side_by_side(parts, places)]
        if len(places) > 1 and (not ways or any(previous[at] == parts[at] for at in places)):
            ways.append(_nested(places))
        with suppress(TypeError, OverflowError):
            steps = {at: parts[at] - previous[at] for at in varied}
            is_even = self._passes > 1 and all(first[at] + self._passes * steps[at] == parts[at] for at in varied)
            if is_even or len(places) < len(varied):
                times = range(1, min(_GROWTH * self._passes, ROWS_READ_MAX))
                ways.append([{at: parts[at] + time * steps[at] for at in varied} for time in times])
        for changes in filter(None, chain.from_iterable(zip_longest(*ways))):
            new = (changes.get(at, part) for at, part in enumerate(parts))
            yield tuple(tuple(next(new) for _ in one) if isinstance(one, tuple) else next(new) for one in self._latest)


def _parts(bounds: Bounds) -> list[Any]:
    return [part for one in bounds for part in (one if isinstance(one, tuple) else (one,))]


def _side_by_side(parts: list[Any], places: dict[int, Places]) -> Iterator[Iterable[dict[int, Any]]]:
    """The ways in which all parts move on together: in one column, or in those of one list's records."""
    for leader, found in places.items():
        for column, index in found:
            columns = {
                at: other for at in places for other, _ in places[at] if other[index : index + 1] == [parts[at]]
            } | {leader: column}
            if len(columns) == len(places):
                rows = [*zip(*(columns[at] for at in places), strict=False)]
                # The start comes too, since the method may take another order.
                yield (dict(zip(places, row, strict=True)) for row in dict.fromkeys(rows[index + 1 :] + rows[:index]))


def _nested(places: dict[int, Places]) -> Iterable[dict[int, Any]]:
    """All combinations of the parts, as loops within loops make them."""
    longest = (max(found, key=lambda place: len(place[0])) for found in places.values())
    values = (dict.fromkeys(column[index:] + column[:index]) for column, index in longest)
    return (dict(zip(places, row, strict=True)) for row in product(*values))
