"""Calls on a table of a million rows, beside PostgreSQL and beside a table of a thousand.

    [ROWS_MAX=1000000] python -m bench.million [--out docs/results] [ROW ...]

Beside PostgreSQL, the method and the shop are those of calls.py. Each call goes to random rows.

For `lookup`, `expiry` and `claim`, each size has a cluster of its own, as in work.py. Its table has so many rows with
an index and an expiry, and its queue so many items.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from time import monotonic, sleep
from typing import Final

from bench import calls, pages
from bench.calls import Row, alternate, beside_postgres, run_command
from bench.reports.calls import CallsResult, Comparison, Run
from bench.work import CONSUMERS_WARM_UP_S, Load, Testbed, expect
from bench.workloads.service import steps
from bench.workloads.shop import PARTS, PATIENCE_S, SHELF
from quorate import consume

SIZES: Final = PARTS, 1_000


def _expiries(testbed: Testbed, seconds: float) -> Run:
    service, size = testbed.service, testbed.service.size("users")

    def expire() -> None:
        key, end = testbed.new_key(), monotonic() + PATIENCE_S
        service.add_users(key, key + 1, ttl_s=0.001)
        while service.by_key(key):
            expect("a row's end in time", monotonic() < end, True)

    run = testbed.repeat(expire, seconds)
    expect("the number of users", service.size("users"), size)
    return run


def _claims(testbed: Testbed, seconds: float) -> Run:
    service, size = testbed.service, testbed.service.size("jobs")
    with consume(service.jobs, service.go_round):
        sleep(CONSUMERS_WARM_UP_S)
        laps, began = service.count_laps(), monotonic()
        sleep(seconds)
        rate = (service.count_laps() - laps) / (monotonic() - began)
    expect("the number of jobs", service.size("jobs"), size)
    return Run(rate)


ROWS: Final[dict[str, Row | tuple[str, Load]]] = {
    "query": beside_postgres(f"a query of one row among {PARTS:,}", "part"),
    "query-64": beside_postgres(f"64 queries in flight among {PARTS:,} rows", "part", tasks=64),
    "page": beside_postgres(f"a page of {SHELF} by index among {PARTS:,} rows", "parts by price"),
    "command": beside_postgres(f"a purchase among {PARTS:,} rows", "purchase of a part"),
    "command-64": beside_postgres(f"64 purchases in flight among {PARTS:,} rows", "purchase of a part", tasks=64),
    "lookup": ("a lookup by index", partial(Testbed.lookups, by_index=True)),
    "expiry": ("a row that is set for 1 ms, and read until it is gone", _expiries),
    "claim": ("a job that is claimed, and appended again by its handler", _claims),
}


def compare(rows: list[Row | tuple[str, Load]], rounds: int, seconds: float) -> CallsResult:
    """Measure these rows."""
    result = calls.compare([row for row in rows if isinstance(row, Row)], rounds, seconds)
    if others := [row for row in rows if not isinstance(row, Row)]:
        result.comparisons.extend(_compare_sizes(others, rounds, seconds))
    return result


def _compare_sizes(rows: list[tuple[str, Load]], rounds: int, seconds: float) -> list[Comparison]:
    comparisons = []
    with ExitStack() as stack:
        testbeds = [Testbed(stack, size) for size in SIZES]
        for testbed, size in zip(testbeds, SIZES, strict=True):
            for start, stop in steps(size):
                testbed.service.add_jobs(start, stop)
        for title, load in rows:
            names = f"{title}, among {SIZES[0]:,}", f"among {SIZES[1]:,}"
            loads = {name: partial(load, testbed, seconds) for name, testbed in zip(names, testbeds, strict=True)}
            ours, theirs = alternate(loads, rounds)
            comparisons.append(Comparison(names[0], 0, names[1], ours, theirs, []))
    return comparisons


if __name__ == "__main__":
    run_command(__doc__, ROWS, compare, pages.MILLION, rounds=5, on_request=("lookup", "expiry", "claim"))
