"""Method statistics at a server: who may report and see them, and how they appear in JSON and as metrics.

Programs count the calls of their replicated classes, and send a `MethodReport` to a server now and then. It has a row
of figures for each method, whose `names` are the class and the method, and a row for each busy instance. A row's
`contested` counts the conflicts by table, and its `buckets` count the calls by duration.

Names may be private, so a client with prefixes sees and reports only its own classes by name. The rows of all other
classes are added up in one row, whose names are `OTHERS`.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from actors.edge.gateway.operations.metrics import Samples
from actors.raft.store.instance_sizes import InstanceQuestion
from actors.raft.store.table_sizes import LISTED_MAX
from storage.kv.messages.layout import ROOT, names_in, stored_name
from transport.instance_stats import SUMS, InstanceStats
from transport.method_stats import BOUNDS_S, COUNTERS, OTHERS, MethodReport, MethodStats, MethodTable

_METRIC_BOUNDS_S: Final = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 10.0)
"""The metrics have only some of the buckets, because each bucket is a time series for every method."""


class ReaderArguments(Struct, frozen=True, forbid_unknown_fields=True):
    """The prefixes of the keys that the reader may read."""

    prefixes: tuple[str, ...] = ("",)


def within_rights(arguments: object, prefixes: tuple[str, ...]) -> object:
    """Limit the arguments of an operation to the classes that a key file's prefixes allow.

    A question gets these prefixes in place of any that the client has sent.  A report loses the names of other classes,
    and the rows of other instances.  All other arguments pass unchanged.
    """
    if isinstance(arguments, ReaderArguments | InstanceQuestion):
        return replace(arguments, prefixes=prefixes)
    if isinstance(arguments, MethodReport):
        # The right to one instance is enough to call the methods of a class, so it is enough to report them.  That is
        # why a prefix may also be longer than `start`, with which the keys of the class or instance begin.
        def may_call(start: str) -> bool:
            return any(start.startswith(prefix) or prefix.startswith(start) for prefix in prefixes)

        instances = [row for row in arguments.instances if may_call(row.prefix)]
        return MethodReport.of(_named_only(arguments.methods, may_call), instances)
    return arguments


def visible_rows(table: MethodTable, prefixes: tuple[str, ...]) -> list[MethodStats]:
    """The rows for a reader. The figures cover all instances, so only the right to a whole class reveals them."""
    rows = list(table.rows.values())
    return rows if "" in prefixes else _named_only(rows, lambda start: start.startswith(prefixes))


def _named_only(rows: Iterable[MethodStats], allows: Callable[[str], bool]) -> list[MethodStats]:
    """Keep the rows of the classes whose key prefix `allows` accepts, and add up the rest in the row OTHERS."""
    table = MethodTable()
    for row in rows:
        is_allowed = allows(f"{ROOT}{stored_name(row.names[0])}/")
        table.add([row if is_allowed else replace(row, names=OTHERS, contested={})])
    return table.take()


def methods_report(rows: Iterable[MethodStats], missing: Iterable[tuple[str, str]]) -> dict[str, Any]:
    """The answer to `methods`. missing: the name of each server whose figures are left out, and the reason."""
    methods = [
        {
            "class": row.names[0],
            "method": row.names[1],
            "calls": row.calls,
            "total_s": round(row.total_s, 6),
            "p99_s": _p99_s(row),
            **{name: getattr(row, name) for name in COUNTERS},
            "contested": _most_contested(row),
        }
        for row in sorted(rows, key=lambda row: (-row.total_s, row.names))
    ]
    return {"methods": methods, "missing": _missing_report(missing)}


def visible_instances(rows: Iterable[InstanceStats], prefixes: tuple[str, ...]) -> list[InstanceStats]:
    """The rows of the instances that a reader may read whole."""
    return [row for row in rows if row.prefix.startswith(prefixes)]


def instances_report(rows: Iterable[InstanceStats], missing: Iterable[tuple[str, str]]) -> dict[str, Any]:
    """The answer to `methods.instances`, which lists those that have taken the most time."""
    instances = []
    for row in sorted(rows, key=lambda row: (-row.total_s, row.prefix))[:LISTED_MAX]:
        class_name, name = names_in(row.prefix)
        sums = {figure: round(getattr(row, figure), 6) for figure in SUMS}
        instances.append({"class": class_name, "instance": name, **sums})
    return {"instances": instances, "missing": _missing_report(missing)}


def _missing_report(missing: Iterable[tuple[str, str]]) -> list[dict[str, str]]:
    return [{"name": name, "why": why} for name, why in sorted(missing)]


def _p99_s(row: MethodStats) -> float | None:
    """The 99th percentile of the durations, rounded up to a bucket's bound.  None if it is above the highest bound."""
    bucket = bisect_left(list(accumulate(row.buckets)), row.calls * 99 / 100)
    return BOUNDS_S[bucket] if bucket < len(BOUNDS_S) else None


def _most_contested(row: MethodStats) -> str | None:
    """The table with the most conflicts, or None.  The sorting makes a tie come out the same way each time."""
    return max(sorted(row.contested), key=row.contested.__getitem__, default=None)


def method_samples(rows: list[MethodStats]) -> Samples:
    """The rows as metric samples. Every metric gets at least one sample, so that a dashboard shows 0 and no gap."""
    if all(row.names != OTHERS for row in rows):
        rows = [*rows, MethodStats(OTHERS)]
    samples: Samples = {f"method_{name}": [([*row.names], getattr(row, name)) for row in rows] for name in COUNTERS}
    samples["method_seconds"] = [([*row.names], _durations(row)) for row in rows]
    samples["method_contested"] = [
        ([*row.names, table], times) for row in rows for table, times in row.contested.items()
    ] or [([*OTHERS, ""], 0)]
    return samples


def _durations(row: MethodStats) -> dict[str, Any]:
    up_to = dict(zip(BOUNDS_S, accumulate(row.buckets), strict=False))
    return {"buckets": [[bound, up_to[bound]] for bound in _METRIC_BOUNDS_S], "count": row.calls, "sum_s": row.total_s}
