"""Where measured figures are published: docs/internals/performance.md, and the README's headline figures.

    python -m bench.pages [docs/results]

Every figure comes from a result that is kept in docs/results/, so no figure is written by hand.  A page has a place for
each command that measures: between `<!-- made by make bench -->` and `<!-- end of make bench -->`, for instance.
"""

from __future__ import annotations

import re
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from bench.harness.machine import Machine
from bench.reports.calls import CallsResult
from bench.reports.calls import table as calls_table
from bench.reports.compare import ETCD, QUORATE, Result, median_row, speed_tables
from bench.reports.disks import DisksResult
from bench.reports.disks import table as disks_table
from bench.reports.etcd_api import EtcdApiResult
from bench.reports.etcd_api import tables as etcd_api_tables
from bench.reports.failover import FailoverResult
from bench.reports.failover import table as failover_table
from bench.reports.growth import load
from bench.reports.growth import table as growth_table
from bench.reports.scale import ScaleResult, largest_sizes
from bench.reports.serf import SerfResult
from bench.reports.serf import tables as serf_tables

T = TypeVar("T")

PAGE = "internals/performance.md"
HEADLINES = "python -m bench.pages"
COMPARED = "benchmarks.json"
ETCD_API = "etcd-api.json"
DISKS = "disks.json"
FAILOVERS = "failover.json"
MEMBERSHIP = "membership.json"
GROWTH = "growth.csv"
SCALE = "scale.json"
CALLS = "calls.json"
WORK = "work.json"
MILLION = "million.json"
BACKUPS = "backups.json"
EXPORTS = "exports.json"
BUCKET = "bucket.json"
HEADLINE_CALLS: Sequence[tuple[str, float]] = (
    ("a booking", 2),
    ("a Flask application on all three hosts, 8 visitors, 90 % reads", 2),
    ("64 bookings in flight", 0),
)
"""The loads that the README shows beside PostgreSQL, as title and ms between hosts. The worst of all is added."""


class Timings(msgspec.Struct, frozen=True):
    """How long some commands took."""

    conditions: str
    seconds: dict[str, float]

    def table(self) -> str:
        """As the page shows them."""
        rows = [f"| {what} | {took_s} s |" for what, took_s in self.seconds.items()]
        return "\n".join([self.conditions, "", "| what | time |", "|---|---|", *rows])


class Figures(msgspec.Struct, frozen=True):
    """Rows that can be measured one by one, so each names its commit and how busy the machine was."""

    conditions: str
    rows: dict[str, tuple[str, str, str, str]]

    def table(self) -> str:
        """As the page shows them."""
        heads = "what", "median (least to most)", "commit", "load average after it"
        return f"{self.conditions}\n\n{_table(heads, [*self.rows.values()])}"


def write(folder: Path) -> None:
    """Put what a folder's results say into the page beside the folder, and into the README above it."""
    page, readme = folder.parent / PAGE, folder.parent.parent / "README.md"
    if page.exists():
        text = page.read_text("utf-8")
        for command, figures in figures_of(folder).items():
            text = with_figures(text, command, figures)
        page.write_text(text, "utf-8")
        readme.write_text(with_figures(readme.read_text("utf-8"), HEADLINES, headlines(folder)), "utf-8")


def figures_of(folder: Path) -> dict[str, str]:
    """What each command's kept result says, by the command."""
    return {command: show(folder / file) for command, (file, show) in RESULTS.items() if (folder / file).exists()}


def with_figures(text: str, command: str, figures: str) -> str:
    """A page with other figures of a command.  Raises ValueError when it has no place for them."""
    begin, end = f"<!-- made by {command} -->", f"<!-- end of {command} -->"
    before, _, rest = text.partition(begin)
    _, found, after = rest.partition(end)
    if not found:
        raise ValueError(f"the page has no place for figures: {begin} and {end}")
    return f"{before}{begin}\n{figures}\n{end}{after}"


def keep(result: msgspec.Struct, path: Path) -> None:
    """Write a result down, for people too."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(msgspec.json.format(msgspec.json.encode(result)) + b"\n")


def read(path: Path, kind: type[T]) -> T:
    """A result that was kept."""
    return msgspec.json.decode(path.read_bytes(), type=kind)


def headlines(folder: Path) -> str:
    """The README's figures: an application's calls, if they were measured, and then the store's."""
    results = [read(folder / file, CallsResult) for file in (CALLS, WORK, MILLION) if (folder / file).exists()]
    calls = [_beside_postgres(results)] if results else []
    return "\n\n".join([*calls, _beside_etcd(folder)])


def _beside_postgres(results: list[CallsResult]) -> str:
    measured = [row for result in results for row in result.comparisons if row.baseline == "PostgreSQL"]
    worst = min(measured, key=lambda row: statistics.median(row.ratios), default=None)
    rows = []
    for row in (row for row in measured if row is worst or (row.load, row.delay_ms) in HEADLINE_CALLS):
        ours, theirs = ([run.rate for run in runs] for runs in (row.runs, row.baseline_runs))
        ratio = statistics.median(row.ratios)
        rates = (f"{statistics.median(side):,.0f}/s" for side in (ours, theirs))
        rows.append((row.load, f"{row.delay_ms:g} ms", *rates, f"{ratio:.2f}"))
    heads = "an application's calls, median", "between hosts", "Quorate", f"PostgreSQL {results[0].postgres}", "ratio"
    builds = " and ".join(dict.fromkeys(_build(result.machine) for result in results))
    notes = [
        "A ratio is the median over the rounds; below 1, Quorate is slower. Each table includes Quorate's worst load.",
        f"Measured with {builds}.",
    ]
    return "\n".join([_table(heads, rows), "", *notes])


def _beside_etcd(folder: Path) -> str:
    native, api = read(folder / COMPARED, Result), read(folder / ETCD_API, EtcdApiResult)
    failovers = read(folder / FAILOVERS, FailoverResult)
    rates = {
        (load, way): [median_row(system, runs[system]).rate for system in (QUORATE, ETCD)]
        for way, loads in (("`Client`", native.runs), ("gRPC", api.runs["gRPC"]))
        for load, runs in loads.items()
        if runs.get(QUORATE) and runs.get(ETCD)
    }
    worst = min(rates, key=lambda row: rates[row][0] / rates[row][1])
    rows = [
        (re.sub(r"-(\d+)$", r", \1 in flight", load), way, *(f"{rate:,.0f}/s" for rate in rates[load, way]))
        for load, way in dict.fromkeys([("put-512", "`Client`"), worst])
    ]
    silent = (f"{statistics.median(failovers.seconds['kill'][system]):.2f} s" for system in (QUORATE, ETCD))
    rows.append(("no writes after the leader is killed", "`Client`", *silent))
    others = {"Figures by gRPC are": _build(api.machine), "The failover is": _build(failovers.machine)}
    build = _build(native.machine)
    notes = [f"Measured with {build}.", *(f"{what} of {other}." for what, other in others.items() if other != build)]
    heads = "the store, median", "Quorate asked by", "Quorate", f"etcd {native.etcd}"
    return "\n".join([_table(heads, rows), "", *notes])


def _build(machine: Machine) -> str:
    """The release and the Python.  A machine names the build only if it is not optimised."""
    python = machine.python if " " in machine.python else f"{machine.python} with profile-guided optimisation"
    return f"Quorate {machine.quorate} on Python {python}"


def _table(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    head, *lines = (f"| {' | '.join(cells)} |" for cells in (heads, *rows))
    return "\n".join([head, "|---" * len(heads) + "|", *lines])


def of_loads(result: Result) -> str:
    """Puts and gets beside etcd's and PySyncObj's."""
    machine = result.machine
    again = f" Runs that failed and were made again: {'; '.join(result.run_again)}." if result.run_again else ""
    conditions = (
        f"Quorate {machine.quorate} ({machine.commit}), etcd {result.etcd}, PySyncObj {machine.pysyncobj}, Python "
        f"{machine.python}; {result.began}. {machine}. Medians of {result.repeats} repeats of {result.seconds:g} s; "
        f"ratios are of one repeat each: median (least to most).{again}"
    )
    return "\n\n".join(
        [conditions, "![Throughput and latency under each load](../results/benchmarks.svg)", speed_tables(result)]
    )


def of_failovers(result: FailoverResult) -> str:
    """How long there is no write, beside etcd."""
    machine = result.machine
    conditions = (
        f"Quorate {machine.quorate} ({machine.commit}), etcd {result.etcd}, Python {machine.python}; {result.began}. "
        f"{machine}. {result.runs} runs of each, alternately: median (least to most)."
    )
    return f"{conditions}\n\n{failover_table(result)}"


def of_membership(result: SerfResult) -> str:
    """How soon all servers know, beside Serf."""
    machine = result.machine
    repeats = ", ".join(f"{count} with {size} servers" for size, count in result.repeats.items())
    idle = result.idle
    idle_run = f" Idle servers were watched in another run: {idle.commit}, {idle.began}, load average {idle.load}."
    if idle.began == result.began:
        idle_run = ""
    again = f" Repeats that were made again: {'; '.join(result.told_again)}." if result.told_again else ""
    conditions = (
        f"Quorate {machine.quorate} ({machine.commit}), Serf {result.serf}, Python {machine.python}; {result.began}. "
        f"{machine}. Medians of the repeats ({repeats}), the least and the most; a ratio below 1 is in Quorate's "
        f"favour, and is the median of the ratios of each repeat.{idle_run}{again}"
    )
    return "\n\n".join(
        [conditions, "![Seconds until all know, Quorate and Serf](../results/membership.svg)", serf_tables(result)]
    )


def of_growth(path: Path) -> str:
    """Memory and disk over millions of puts.  The conditions are in a text file beside the points."""
    return f"{path.with_suffix('.txt').read_text('utf-8')}\n{growth_table(load(path))}"


RESULTS: Mapping[str, tuple[str, Callable[[Path], str]]] = {
    "make bench": (COMPARED, lambda path: of_loads(read(path, Result))),
    "make bench-etcd": (ETCD_API, lambda path: etcd_api_tables(read(path, EtcdApiResult))),
    "make bench-disks": (DISKS, lambda path: disks_table(read(path, DisksResult))),
    "make bench-calls": (CALLS, lambda path: calls_table(read(path, CallsResult))),
    "make bench-work": (WORK, lambda path: calls_table(read(path, CallsResult))),
    "make bench-million": (MILLION, lambda path: calls_table(read(path, CallsResult))),
    "make failover": (FAILOVERS, lambda path: of_failovers(read(path, FailoverResult))),
    "make bench-serf": (MEMBERSHIP, lambda path: of_membership(read(path, SerfResult))),
    "make growth": (GROWTH, of_growth),
    "make scale": (SCALE, lambda path: largest_sizes(read(path, ScaleResult))),
    "python -m bench.backups": (BACKUPS, lambda path: read(path, Timings).table()),
    "python -m bench.exports": (EXPORTS, lambda path: read(path, Timings).table()),
    "make bench-bucket": (BUCKET, lambda path: read(path, Figures).table()),
}
"""By the command that measures: the file that keeps its result, and how that is shown."""


if __name__ == "__main__":
    write(Path(sys.argv[1] if len(sys.argv) > 1 else "docs/results"))
