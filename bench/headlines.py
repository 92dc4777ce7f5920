"""The README's figures: three loads beside PostgreSQL, in one run, by the method of calls.py.

    python -m bench.headlines [--out docs/results] [ROW ...]

The last row is Quorate's worst load. With several cores, its ratio varies sevenfold between runs, because it depends on
how fast the machine wakes a process on another core. So both systems run that load on one core, where it repeats.
"""

from __future__ import annotations

import os
from typing import Final

from bench import calls, pages
from bench.calls import Row, beside_postgres, run_command
from bench.reports.calls import CallsResult
from bench.workloads.shop import PARTS

WORST: Final = beside_postgres(f"a program reads one of {PARTS:,} rows at a time, with no network, on one core", "part")
ROWS: Final = {
    "booking": calls.ROWS["booking-2ms"]._replace(title="a program books one seat at a time"),
    "web": calls.ROWS["standby-2ms"]._replace(title="a Flask site has 8 visitors, and reads from its own host"),
    "worst": WORST,
}


def compare(rows: list[Row], rounds: int, seconds: float) -> CallsResult:
    """Measure these rows."""
    result = calls.compare([row for row in rows if row is not WORST], rounds, seconds)
    if WORST in rows:
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})  # The servers inherit this.
        result.comparisons.extend(calls.compare([WORST], rounds, seconds).comparisons)
    return result


if __name__ == "__main__":
    run_command(__doc__, ROWS, compare, pages.HEADLINE_RESULT)
