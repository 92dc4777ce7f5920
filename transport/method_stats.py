"""The statistics of the methods of replicated classes, in the form that clients report and servers add up.

Every figure is a sum, and durations are counted in buckets. So the figures of any number of processes can be added, and
still give a percentile.

A *lost commit* is a commit that had a conflict, so that its method ran again. It counts for the table in which the
conflict arose. Calls are also counted by instance (instance_stats.py).
"""

from bisect import bisect_left
from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from transport.instance_stats import SUM_MAX, Count, InstanceRows, InstanceStats, InstanceTable, Seconds

REPORT: Final = "methods.report"
"""The operation by which a client sends a `MethodReport` to a server."""

METHODS_MAX: Final = 256
NAME_CHARS_MAX: Final = 100
CONTESTED_MAX: Final = 8
"""How many contested tables are remembered for one method."""
BOUNDS_S: Final = tuple(float(f"{step}e{power}") for power in range(-4, 3) for step in (1, 1.5, 2, 3, 5, 7))
"""The upper bounds of the buckets, from 0.1 ms to 700 s. They are part of the protocol, so they must not change."""
_BUCKETS: Final = len(BOUNDS_S) + 1

Names = tuple[str, str]
"""The stored name of a class and the label of a method, such as ("desk", "Desk.book")."""
OTHERS: Final[Names] = "", ""
"""Stands for the methods that are over the limit, or that the reader may not see."""

_Name = Annotated[str, Meta(max_length=NAME_CHARS_MAX)]


class MethodStats(Struct, array_like=True):
    """The sums for one method.

    buckets: the number of calls by duration, for each of BOUNDS_S and then for all longer calls.
    fetches: the requests that brought rows from a server.
    contested: how often its calls met other writers, for each table.
    """

    names: tuple[_Name, _Name]
    buckets: Annotated[list[Count], Meta(min_length=_BUCKETS, max_length=_BUCKETS)] = field(
        default_factory=lambda: [0] * _BUCKETS
    )
    total_s: Seconds = 0.0
    errors: Count = 0
    rows_read: Count = 0
    rows_written: Count = 0
    fetches: Count = 0
    lost_commits: Count = 0
    contested: Annotated[dict[_Name, Count], Meta(max_length=CONTESTED_MAX)] = {}
    instances: InstanceRows = []
    """Used only in the first row of a `MethodReport`."""

    @property
    def calls(self) -> int:
        """The number of calls."""
        return sum(self.buckets)

    def add(self, other: MethodStats) -> None:
        """Add the figures of other calls."""
        for position, calls in enumerate(other.buckets):
            if calls:
                self.buckets[position] = min(self.buckets[position] + calls, SUM_MAX)
        for name in ("total_s", *COUNTERS):
            # A time is negative if a test has frozen the clock during a call.
            setattr(self, name, min(getattr(self, name) + max(getattr(other, name), 0), SUM_MAX))
        for table, times in other.contested.copy().items():
            if table not in self.contested and len(self.contested) == CONTESTED_MAX:
                # The new table inherits the lowest count. Otherwise it could never overtake the earlier tables.
                self.contested[table] = self.contested.pop(min(self.contested, key=self.contested.__getitem__))
            self.contested[table] = min(self.contested.get(table, 0) + times, SUM_MAX)


COUNTERS: Final = ("errors", "rows_read", "rows_written", "fetches", "lost_commits")


class MethodReport(Struct, frozen=True, forbid_unknown_fields=True):
    """A client's figures since its last report, or all figures of one server.

    The figures of the instances travel at the end of the first row, where the previous release expects them.
    """

    methods: Annotated[list[MethodStats], Meta(max_length=METHODS_MAX + 1)]

    @classmethod
    def of(cls, methods: list[MethodStats], instances: list[InstanceStats]) -> MethodReport:
        """A report of the same calls by method and by instance."""
        return cls([replace(first, instances=instances) for first in methods[:1]] + methods[1:])

    @property
    def instances(self) -> list[InstanceStats]:
        """The figures by instance."""
        return self.methods[0].instances if self.methods else []


class MethodTable:
    """The statistics of up to METHODS_MAX methods. All further methods share the row OTHERS.

    It also counts the calls by instance. Only `count`, `take` and `take_report` may be used by several threads.
    """

    def __init__(self) -> None:
        self.rows: dict[Names, MethodStats] = {}
        self.instances = InstanceTable()

    def count(
        self,
        names: Names,
        took_s: float,
        rows_read: int,
        rows_written: int,
        fetches: int,
        trouble: tuple[int, int, str] | None = None,
        scope: str = "",
    ) -> None:
        """Count one call.

        trouble: its errors, its lost commits, and its contested table or "". None if it had none of these.
        scope: the prefix of its instance's keys.

        There is no lock, because a signal handler may make a call. Instead, no function is called between finding the
        row and changing it, so Python does not switch threads there.
        """
        bucket = bisect_left(BOUNDS_S, took_s)
        try:
            row = self.rows[names]
        except KeyError:
            # This is a loop because another thread may take the rows meanwhile. Over the limit, the name becomes
            # OTHERS.
            while names not in (rows := self.rows):
                names = self._row_for(names).names
            row = rows[names]
        row.buckets[bucket] += 1
        row.total_s += took_s
        row.rows_read += rows_read
        if rows_written:
            row.rows_written += rows_written
        if fetches:
            row.fetches += fetches
        if trouble:
            errors, lost_commits, table = trouble
            row.errors += errors
            row.lost_commits += lost_commits
            if table in row.contested:
                row.contested[table] += lost_commits or 1
            elif table:
                row.contested[table] = lost_commits or 1
        while scope not in (instances := self.instances.rows):
            self.instances.admit(scope)
        instance = instances[scope]
        instance.calls += 1
        instance.total_s += took_s
        instance.rows_read += rows_read
        if rows_written:
            instance.rows_written += rows_written
        if trouble:
            instance.errors += trouble[0]
            instance.lost_commits += trouble[1]

    def take(self) -> list[MethodStats]:
        """Remove the rows of the methods, and return them."""
        rows, self.rows = self.rows, {}
        return list(rows.values())

    def add(self, rows: Iterable[MethodStats]) -> None:
        """Add the rows of another table."""
        for row in rows:
            if row.calls:
                self._row_for(row.names).add(row)

    def take_report(self) -> MethodReport:
        """Empty the table, and return all its figures."""
        # `count` updates the method first and the instance last, so this takes them in the opposite order. Otherwise a
        # concurrent call could leave a report with an instance but no method's row to carry it.
        instances = self.instances.take()
        return MethodReport.of(self.take(), instances)

    def add_report(self, report: MethodReport) -> None:
        """Add all figures of a report."""
        self.add(report.methods)
        self.instances.add(report.instances)

    def _row_for(self, names: Names) -> MethodStats:
        rows = self.rows
        if names not in rows and len(rows) - (OTHERS in rows) >= METHODS_MAX:
            names = OTHERS
        return rows.get(names) or rows.setdefault(names, MethodStats(names))
