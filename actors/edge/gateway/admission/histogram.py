"""A histogram of request latencies, for the metrics and the status page."""

from bisect import bisect_left
from typing import Any, Final

FIRST_BOUND_S: Final = 0.0001
GROWTH: Final = 1.5
BOUNDS_S: Final = tuple(float(f"{FIRST_BOUND_S * GROWTH**step:.3g}") for step in range(33))
"""The upper bounds of the buckets, from 0.1 ms to 43 s.  A quantile's bucket tells its value within a factor of 1.5."""


class Histogram:
    """Durations of requests, counted in buckets.  Subtract two reports to get the quantiles of the time between them.

    commands: how many commands or queries these requests had in all.
    """

    __slots__ = ("_buckets", "_sum_s", "commands")

    def __init__(self) -> None:
        self._buckets = [0] * (len(BOUNDS_S) + 1)
        self._sum_s = 0.0
        self.commands = 0

    def add(self, duration_s: float, commands: int) -> None:
        """Count one request, which had so many commands or queries."""
        self._buckets[bisect_left(BOUNDS_S, duration_s)] += 1
        self._sum_s += duration_s
        self.commands += commands

    def report(self) -> dict[str, Any]:
        """The counts since the start.  `buckets` has one for each of BOUNDS_S, and a last one for longer durations."""
        return {
            "requests": sum(self._buckets),
            "commands": self.commands,
            "sum_s": round(self._sum_s, 6),
            "buckets": list(self._buckets),
        }
