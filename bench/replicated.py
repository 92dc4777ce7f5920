"""Replicated classes beside plain keys, a state machine of bytes and PySyncObj's `@replicated`.

    python -m bench.replicated [--out docs/results] [ROW ...]

Every cluster has three server processes. Each round runs all loads, and every other round runs them backwards.
PySyncObj is started anew for each run, because it uses the processors while it is idle. Its best configuration counts.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from bench.adapters.pysyncobj_desk import serve
from bench.adapters.pysyncobj_settings import CONFIGURATIONS
from bench.adapters.quorate_cluster import SERVERS, QuorateCluster
from bench.harness.machine import look
from bench.pages import REPLICATED, publish
from bench.reports.replicated import Comparison, ReplicatedResult, Run, median_rate, table
from bench.workloads.bookings import Calls, fill, measure
from tests.ports import HOST, free_ports

PROCESSES: Final = 12
PYSYNCOBJ: Final = "PySyncObj's `@replicated`, without a disk"


class PySyncObjCalls(NamedTuple):
    """Bookings on PySyncObj."""

    configuration: str
    in_flight: int


Load = Calls | PySyncObjCalls


class Row(NamedTuple):
    """A load, which is compared with the fastest of its baselines."""

    title: str
    load: Calls
    baseline_title: str
    baselines: list[Load]


_LONE: Final = "a lone booking", Calls("book")
_MANY: Final = "64 bookings in flight", Calls("book", in_flight=64)
ROWS: Final = {
    "lone": Row(*_LONE, "a lone `kv.put`", [Calls("put")]),
    "lone-pysyncobj": Row(*_LONE, PYSYNCOBJ, [PySyncObjCalls("flush", 1)]),
    "64": Row(*_MANY, "a `StateMachine` of bytes", [Calls("bytes", in_flight=64)]),
    "64-pysyncobj": Row(*_MANY, PYSYNCOBJ, [PySyncObjCalls(name, 64) for name in CONFIGURATIONS]),
    "counter": Row(
        f"{PROCESSES} processes add to one counter",
        Calls("counter", PROCESSES),
        "separate rows",
        [Calls("own row", PROCESSES)],
    ),
    "contended": Row(
        f"{PROCESSES} processes read and change one row",
        Calls("same row", PROCESSES, seconds_min=2.5),  # long enough to show a call that starves
        "one process",
        [Calls("same row")],
    ),
    "stale": Row("a stale query of one row", Calls("stale"), "`kv.get`", [Calls("get")]),
    "million": Row(
        "read and change one row of a million",
        Calls("any row", rows=1_000_000),
        "one row of a thousand",
        [Calls("any row", rows=1_000)],
    ),
}


class Testbed:
    """The clusters and calling processes that some loads need. They end with the stack."""

    def __init__(self, stack: ExitStack, folder: Path, loads: list[Load]) -> None:
        context = multiprocessing.get_context("spawn")
        self._manager = stack.enter_context(context.Manager())
        self._pool = stack.enter_context(ProcessPoolExecutor(PROCESSES, context))
        self._clusters: dict[tuple[str, int], QuorateCluster] = {}
        for app, rows in sorted({_cluster_of(load) for load in loads if isinstance(load, Calls)}, reverse=True):
            cluster = self._clusters[app, rows] = QuorateCluster(folder / str(len(self._clusters)), app)
            stack.callback(cluster.stop)
            cluster.start()
            if rows:
                asyncio.run(fill(cluster.addresses, rows))

    def run(self, load: Load, seconds: float) -> Run:
        """Measure a load once."""
        if isinstance(load, PySyncObjCalls):
            base = free_ports(SERVERS)
            addresses = [f"{HOST}:{base + index}" for index in range(SERVERS)]
            return max(self._in_processes(SERVERS, serve, addresses, *load, seconds), key=lambda run: run.rate)
        cluster = self._clusters[_cluster_of(load)]
        leader = cluster.leader()
        addresses = cluster.addresses[leader:] + cluster.addresses[:leader]
        runs = self._in_processes(load.processes, measure, addresses, load, seconds)
        return Run(sum(run.rate for run in runs), max(run.slowest_s for run in runs), runs[0].peak_bytes)

    def _in_processes(self, count: int, work: Callable[..., Run], *arguments: object) -> list[Run]:
        start = self._manager.Barrier(count)
        futures = [self._pool.submit(work, *arguments, start) for _ in range(count)]
        return [future.result() for future in futures]


def _cluster_of(load: Calls) -> tuple[str, int]:
    return "bench.workloads.bookings:BytesDesk" if load.kind == "bytes" else "", load.rows


def compare(rows: list[Row], rounds: int, seconds: float) -> ReplicatedResult:
    """Measure the loads of these rows alternately."""
    runs: dict[Load, list[Run]] = {load: [] for row in rows for load in (row.load, *row.baselines)}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-replicated-")))
        result = ReplicatedResult(look(folder), f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC", [])
        testbed = Testbed(stack, folder, list(runs))
        for number in range(rounds):
            for load in reversed(runs) if number % 2 else runs:
                runs[load].append(testbed.run(load, seconds))
                print(f"round {number + 1}: {runs[load][-1].rate:9,.0f}/s  {load}", file=sys.stderr)
    for row in rows:
        best = max((runs[load] for load in row.baselines), key=median_rate)
        result.comparisons.append(Comparison(row.title, row.baseline_title, runs[row.load], best))
    return result


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"{', '.join(ROWS)}; all by default")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.8, help="of each run")
    parser.add_argument("--out", type=Path, help="keep the result in this folder, and update the page beside it")
    options = parser.parse_args()
    if unknown := set(options.rows) - ROWS.keys():
        parser.error(f"there is no row {min(unknown)!r}: choose from {', '.join(ROWS)}")
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be above 0")
    result = compare([ROWS[name] for name in options.rows or ROWS], options.rounds, options.seconds)
    print(table(result))
    publish(result, options.out, REPLICATED)


if __name__ == "__main__":
    main()
