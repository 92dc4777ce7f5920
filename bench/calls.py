"""An application's calls on a replicated class, beside PostgreSQL, with and without a delay between hosts.

    python -m bench.calls [--out docs/results] [ROW ...]

Each system has three servers that sync before they acknowledge. PostgreSQL is SERIALIZABLE, waits for one of two
standbys, and gets one prepared statement for each call. Callers are on another host than the leader or the primary;
Quorate's use `hosted()`. A proxy delays all that passes between hosts. Without a delay there is no proxy.

The web application is Flask under gunicorn, with 2 workers of 4 threads on a host. Of ten requests, seven read one of
100,000 rows, two read a page of 20, and one changes a row and inserts another. Where it runs on all hosts, a third of
the requests reach the leader or the primary without a delay. Among five servers, PostgreSQL waits for two standbys.
The application that reads from PostgreSQL's local standby does not check that a visitor's writes have arrived there.

The rows named ten-... have a page as real applications make it: nine requests in ten make ten queries, for nine single
rows and a range of 20. FastAPI runs in 2 workers of uvicorn, with `.aio` and with psycopg's asyncio connections. With
Zipf's keys, some rows are far more popular than others. With uniform keys, a worker seldom reads a row twice.

A row's load and its baseline alternate in short runs. Every answer is checked, and after each row the shop's books
must show every call once. Round trips are how much longer a call takes at 20 ms between hosts, divided by the delay
that was added; replication is included.

A new row is a line in ROWS. A new kind of call also needs a method and a line in KINDS (workloads/shop.py), and its
statement (adapters/postgres_shop.py).
"""

from __future__ import annotations

import argparse
import multiprocessing
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from itertools import groupby
from pathlib import Path
from statistics import median
from threading import BrokenBarrierError
from typing import Final, NamedTuple

from bench import pages
from bench.adapters.quorate_shop import QuorateShop
from bench.adapters.web_shop import Visitors, serve
from bench.harness.machine import look
from bench.harness.sample import SampleError
from bench.harness.slow_link import HOSTS, Network
from bench.needs import postgres_version, require
from bench.reports.calls import CallsResult, Comparison, Run, table
from bench.workloads.shop import ARTICLES, PART_KINDS, PARTS, Calls, Door, carry_out
from tests.ports import free_ports

QUORATE: Final = "Quorate"
POSTGRES: Final = "PostgreSQL"
STANDBY: Final = "PostgreSQL's local standby"
FAR_MS: Final = 20
"""The delay at which round trips are taken. It dwarfs the time that a call computes."""


class Row(NamedTuple):
    """A load and its baseline. longer: a factor for a row that needs more time than the others."""

    title: str
    load: Calls
    baseline_title: str
    baseline: Calls
    delay_ms: float = 0
    longer: int = 1
    hosts: int = HOSTS
    warm_up_s: float = 1
    """How long a web application is used before the first round. Every thread connects, and its caches fill."""

    @property
    def has_round_trips(self) -> bool:
        """Whether they can be taken: a lone caller waits for nothing else."""
        return bool(self.delay_ms) and self.load == Calls(*self.load[:2])


def beside_postgres(title: str, kind: str, delay_ms: float = 0, processes: int = 1, tasks: int = 0) -> Row:
    """A row with the same load on both systems."""
    ours, theirs = (Calls(system, kind, processes, tasks) for system in (QUORATE, POSTGRES))
    # Several processes run long enough to show a call that starves.
    return Row(title, ours, POSTGRES, theirs, delay_ms, longer=4 if processes > 1 else 1)


def _web(visitors: int, delay_ms: float, web_hosts: int = 1) -> Row:
    ours, theirs = (Calls(system, "visit", tasks=visitors, web_hosts=web_hosts) for system in (QUORATE, POSTGRES))
    where = "a follower's host" if web_hosts == 1 else "all three hosts"
    title = f"a Flask application on {where}, {visitors} visitor{'s' * (visitors > 1)}, 90 % reads"
    return Row(title, ours, POSTGRES, theirs, delay_ms, longer=2)


def _web_rows(suffix: str, visitors: int, delay_ms: float) -> dict[str, Row]:
    """Flask without bookmarks, and with bookmarks beside both PostgreSQL's primary and its local standby."""
    plain = _web(visitors, delay_ms)
    marked = plain._replace(title=f"{plain.title}, with bookmarks", load=plain.load._replace(reads_locally=True))
    standby = marked._replace(baseline_title=STANDBY, baseline=plain.baseline._replace(reads_locally=True))
    return {f"web-{suffix}": plain, f"bookmarks-{suffix}": marked, f"standby-{suffix}": standby}


def _ten_queries(framework: str, keys: str, visitors: int) -> Row:
    load = Calls(
        QUORATE, f"ten queries, {keys} keys", 1, visitors, web_hosts=1, reads_locally=True, framework=framework
    )
    title = f"{framework} with bookmarks, {load.kind}, {visitors} visitor{'s' * (visitors > 1)}"
    return Row(title, load, STANDBY, load._replace(system=POSTGRES), delay_ms=2, longer=2, warm_up_s=10)


ROWS: Final = {
    "booking-2ms": beside_postgres("a booking", "booking", 2),
    "transfer-2ms": beside_postgres("a transfer", "transfer", 2),
    "order10-2ms": beside_postgres("an order of 10 rows", "order of 10", 2),
    "order50-2ms": beside_postgres("an order of 50 rows", "order of 50", 2),
    "page-2ms": beside_postgres("a page of 100 rows", "page", 2),
    "query-2ms": beside_postgres("a query of one row", "query", 2),
    "hot-2ms": beside_postgres("8 processes change one row", "hot row", 2, processes=8),
    **_web_rows("lone-2ms", 1, 2),
    **_web_rows("2ms", 8, 2),
    **_web_rows("20ms", 8, FAR_MS),
    **{
        f"ten-{framework.lower()}{suffix}": _ten_queries(framework, keys, visitors)
        for framework in ("Flask", "FastAPI")
        for suffix, keys, visitors in (("-lone", "Zipf's", 1), ("", "Zipf's", 8), ("-uniform", "uniform", 8))
    },
    "web-all-2ms": _web(8, 2, HOSTS),
    "five-2ms": beside_postgres("a booking with five voters", "booking", 2)._replace(hosts=5),
    "booking": beside_postgres("a booking", "booking"),
    "transfer": beside_postgres("a transfer", "transfer"),
    "order10": beside_postgres("an order of 10 rows", "order of 10"),
    "page": beside_postgres("a page of 100 rows", "page"),
    "query": beside_postgres("a query of one row", "query"),
    "booking-64": beside_postgres("64 bookings in flight", "booking", tasks=64),
    "tenants-64": beside_postgres("64 bookings in flight over 300 tenants", "tenant's booking", tasks=64),
    "watches": Row(
        "a command beside 1,000 watches of two other rows each",
        Calls(QUORATE, "restock", tasks=1, watches=1_000),
        "no watches",
        Calls(QUORATE, "restock", tasks=1),
    ),
}


class Site:
    """One system's shop on its hosts, and what its books must say."""

    def __init__(self, stack: ExitStack, system: str, *, has_delay: bool, hosts: int) -> None:
        folder = _folder(stack)
        self.network = Network(stack, folder, has_delay=has_delay, hosts=hosts)
        if system == POSTGRES:
            from bench.adapters.postgres_shop import PostgresShop  # Other rows do without psycopg.

            self.shop: PostgresShop | QuorateShop = PostgresShop(stack, folder, self.network)
        else:
            self.shop = QuorateShop(stack, folder, self.network)
        self.books = Counter[str]()
        self._system, self._stack = system, stack
        self._web_ports: dict[tuple[str, bool], list[int]] = {}
        """The ports of the applications, by their framework and by whether they read locally."""

    def add_parts(self) -> None:
        """Fill the large table, and wait for its index."""
        self.shop.fill("parts", PARTS)
        with ExitStack() as stack:
            self.shop.door.connect(stack)("parts_from", 1)

    def door_of(self, load: Calls) -> Door:
        """Where a load's calls go. The web application starts when it is first needed, from the last host on."""
        if not load.web_hosts:
            return self.shop.door
        if not self._web_ports:
            self.shop.fill("articles", ARTICLES)
        ports = self._web_ports.setdefault((load.framework, load.reads_locally), [])
        for door in self.shop.doors[::-1][len(ports) : load.web_hosts]:
            ports.append(free_ports(1))
            serve(self._stack, _folder(self._stack), door, ports[-1], load)
        return Visitors(ports[: load.web_hosts])

    def check(self) -> None:
        """Raises SampleError if a call was lost or took effect twice."""
        self.network.delay(0)
        with ExitStack() as stack:
            found = Counter[str](self.shop.door.connect(stack)("books"))
        if found != self.books:
            raise SampleError(f"the books of {self._system} say {dict(found)}, and the calls {dict(self.books)}")


class Testbed:
    """The clusters and calling processes that some rows need. They end with the stack."""

    def __init__(self, stack: ExitStack, rows: list[Row]) -> None:
        loads = [load for row in rows for load in (row.load, row.baseline)]
        has_delay = any(row.delay_ms for row in rows)
        self._sites: dict[str, Site] = {}
        for load in loads:
            if load.system not in self._sites:
                self._sites[load.system] = Site(stack, load.system, has_delay=has_delay, hosts=rows[0].hosts)
                if any(one.kind in PART_KINDS for one in loads):
                    self._sites[load.system].add_parts()
        context = multiprocessing.get_context("spawn")
        processes = max(load.processes for load in loads)
        self._manager = stack.enter_context(context.Manager())
        self._pool = stack.enter_context(ProcessPoolExecutor(processes, context))

    def compare(self, row: Row, rounds: int, seconds: float) -> Comparison:
        """Measure a row's load and its baseline alternately."""
        loads = {load: partial(self.run, load, row.delay_ms, seconds * row.longer) for load in (row.load, row.baseline)}
        for load in loads:
            self.warm_up(load, row)
        runs = dict(zip(loads, alternate(loads, rounds), strict=True))
        round_trips = []
        for load in runs if row.has_round_trips else ():
            added_s = self.run(load, FAR_MS, seconds).p50_s - median(run.p50_s for run in runs[load])
            round_trips.append(1_000 * added_s / (FAR_MS - row.delay_ms))
        self.check()
        return Comparison(row.title, row.delay_ms, row.baseline_title, runs[row.load], runs[row.baseline], round_trips)

    def warm_up(self, load: Calls, row: Row) -> None:
        """Use a load's web application, if it has one, for as long as its row asks."""
        if load.web_hosts:
            self.run(load._replace(tasks=16 * load.web_hosts), row.delay_ms, row.warm_up_s)

    def check(self) -> None:
        """Raises SampleError if a call was lost or took effect twice."""
        for site in self._sites.values():
            site.check()

    def run(self, load: Calls, delay_ms: float, seconds: float) -> Run:
        """Measure one round of a load."""
        site, start = self._sites[load.system], self._manager.Barrier(load.processes)
        door = site.door_of(load)
        site.network.delay(delay_ms)
        site.shop.settle()
        futures = [self._pool.submit(carry_out, door, load, seconds, start) for _ in range(load.processes)]
        # A process that fails breaks the barrier of the others. Its own error comes first.
        futures.sort(key=lambda future: isinstance(future.exception(), BrokenBarrierError))
        tallies = [future.result() for future in futures]
        for tally in tallies:
            site.books.update(tally.books)
        times_s = [time_s for tally in tallies for time_s in tally.times_s]
        took_s = max(tally.ended for tally in tallies) - min(tally.began for tally in tallies)
        return Run(len(times_s) / took_s, median(times_s), max(times_s))


def alternate[T](loads: Mapping[T, Callable[[], Run]], rounds: int) -> tuple[list[Run], list[Run]]:
    """The runs of a load and of its baseline. Every other round begins with the baseline."""
    runs: dict[T, list[Run]] = {load: [] for load in loads}
    for number in range(rounds):
        for load in reversed(runs) if number % 2 else runs:
            runs[load].append(loads[load]())
            print(f"round {number + 1}: {runs[load][-1].rate:9,.0f}/s  {load}", file=sys.stderr)
    ours, theirs = runs.values()
    return ours, theirs


def new_result(rounds: int, *, has_postgres: bool) -> CallsResult:
    """The conditions of a run that begins, without comparisons."""
    machine, postgres = look(Path(tempfile.gettempdir())), postgres_version() if has_postgres else ""
    return CallsResult(machine, postgres, f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC", rounds, [])


def _folder(stack: ExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-calls-")))


def compare(rows: list[Row], rounds: int, seconds: float) -> CallsResult:
    """Measure these rows. Only the clusters that neighbouring rows share run at a time."""
    require(["cc"] if any(row.delay_ms for row in rows) else [])
    result = new_result(rounds, has_postgres=any(row.baseline.system == POSTGRES for row in rows))
    for _, group in groupby(rows, lambda row: (bool(row.delay_ms), row.hosts)):
        with ExitStack() as stack:
            testbed = Testbed(stack, neighbours := list(group))
            result.comparisons.extend(testbed.compare(row, rounds, seconds) for row in neighbours)
    return result


def run_command[T](
    description: str,
    rows: Mapping[str, T],
    measure: Callable[[list[T], int, float], CallsResult],
    file: str,
    rounds: int = 7,
    on_request: tuple[str, ...] = (),
    *,
    seconds: float = 0.5,
    show: Callable[[CallsResult], str] = table,
) -> None:
    """Measure, print, and keep a table.

    file: its name among the results. on_request: rows that run only if they are named.
    """
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    default = f"all but {', '.join(on_request)}" if on_request else "all"
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"{', '.join(rows)}; {default} by default")
    parser.add_argument("--rounds", type=int, default=rounds)
    parser.add_argument("--seconds", type=float, default=seconds, help="of each run")
    parser.add_argument("--out", type=Path, help="keep the result in this folder, and update the page beside it")
    options = parser.parse_args()
    if unknown := set(options.rows) - rows.keys():
        parser.error(f"there is no row {min(unknown)!r}: choose from {', '.join(rows)}")
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be above 0")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    names = options.rows or [name for name in rows if name not in on_request]
    result = measure([rows[name] for name in names], options.rounds, options.seconds)
    print(show(result))
    pages.publish(result, options.out, file)


if __name__ == "__main__":
    run_command(
        __doc__,
        ROWS,
        compare,
        pages.CALLS,
        on_request=("transfer-2ms", "order10-2ms", "transfer", "order10", "watches"),
    )
