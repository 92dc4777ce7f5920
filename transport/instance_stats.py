"""The calls to the busiest instances of replicated classes, in the form that clients report and servers add up.

There can be any number of instances, so a table keeps only those that take the most time. It follows the Space-Saving
algorithm, but evicts half of its rows at once, so that few calls have to sort the table.

An instance is named by the prefix of its keys, such as "replicated/desk/main/".
"""

import re
from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta, Struct

INSTANCES_MAX: Final = 1_024
PREFIX_CHARS_MAX: Final = 300
SUM_MAX: Final = 1 << 53
"""Sums stop here, so that absurd reports cannot make a server's figures too large to encode."""
SUMS: Final = ("calls", "total_s", "errors", "rows_read", "rows_written", "lost_commits")

Count = Annotated[int, Meta(ge=0, le=SUM_MAX)]
Seconds = Annotated[float, Meta(ge=0, le=SUM_MAX)]

_is_instance: Final = re.compile("replicated/[^/]+/[^/]+/?").fullmatch
"""The last slash is optional, because a prefix that was cut to PREFIX_CHARS_MAX lacks it."""


class InstanceStats(Struct, array_like=True, gc=False):
    """The sums for one instance, since it has last entered the table."""

    prefix: Annotated[str, Meta(max_length=PREFIX_CHARS_MAX)]
    calls: Count = 0
    total_s: Seconds = 0.0
    errors: Count = 0
    rows_read: Count = 0
    rows_written: Count = 0
    lost_commits: Count = 0
    head_start_s: Seconds = 0.0
    """The highest rank among the rows that were last evicted before this one entered. It is added to this row's rank,
    because a newcomer could otherwise never overtake the others.
    """


InstanceRows = Annotated[list[InstanceStats], Meta(max_length=INSTANCES_MAX)]


class InstanceTable:
    """The statistics of up to `most` instances. Only `admit` and `take` may be used by several threads."""

    def __init__(self, most: int = INSTANCES_MAX) -> None:
        self.rows: dict[str, InstanceStats] = {}
        self._most = most
        self._head_start_s = 0.0

    def admit(self, prefix: str) -> InstanceStats:
        """Give an instance a row. If the table is full, the half with the lowest ranks is evicted first."""
        rows = self.rows  # Assigning a new dict instead would undo a `take` that another thread makes meanwhile.
        if len(rows) >= self._most:
            evicted = sorted(rows.values(), key=_rank)[: self._most // 2]
            for row in evicted:
                rows.pop(row.prefix, None)
            self._head_start_s = min(max(_rank(evicted[-1]), 0), SUM_MAX)
        return rows.setdefault(prefix, InstanceStats(prefix, head_start_s=self._head_start_s))

    def take(self) -> list[InstanceStats]:
        """Empty the table, and return its rows."""
        rows, self.rows, self._head_start_s = self.rows, {}, 0.0
        return list(rows.values())

    def add(self, rows: Iterable[InstanceStats]) -> None:
        """Add the rows of another table, except those of calls that belong to no instance."""
        for row in rows:
            prefix = row.prefix[:PREFIX_CHARS_MAX]
            if row.calls and _is_instance(prefix):
                own = self.rows.get(prefix) or self.admit(prefix)
                for name in SUMS:
                    # A time is negative if a test has frozen the clock during a call.
                    setattr(own, name, min(getattr(own, name) + max(getattr(row, name), 0), SUM_MAX))


def _rank(row: InstanceStats) -> float:
    return row.head_start_s + row.total_s
