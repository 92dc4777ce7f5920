"""Where measured figures are published: docs/internals/performance.md, bench/README.md and the README.

    python -m bench.pages [docs/results]

Every figure comes from a result that is kept in docs/results/, so no figure is written by hand.  A page has a place for
each command that measures: between `<!-- made by make growth -->` and `<!-- end of make growth -->`, for instance.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Callable, Mapping
from operator import attrgetter
from pathlib import Path

import msgspec

from bench.harness.machine import Machine
from bench.reports.calls import CallsResult, costs_table
from bench.reports.calls import table as calls_table
from bench.reports.compare import Result, speed_table
from bench.reports.etcd_api import EtcdApiResult
from bench.reports.etcd_api import tables as etcd_api_tables
from bench.reports.failover import FailoverResult
from bench.reports.failover import table as failover_table
from bench.reports.figures import Figures, markdown
from bench.reports.replicated import ReplicatedResult
from bench.reports.replicated import table as replicated_table
from bench.reports.serf import SerfResult
from bench.reports.serf import tables as serf_tables

PAGE = "internals/performance.md"
BENCH_PAGE = "../bench/README.md"
ON_BENCH_PAGE = {
    *("make bench-wide", "make bench-serf", "make bench-replicated"),
    *("make growth", "make bench-turns", "make bench-waits"),
}
CONDITIONS = "make figures"
HEADLINE_LOADS = {
    ("a booking", 2),
    ("64 bookings in flight", 0),
    ("64 bookings in flight over 300 tenants", 0),
    ("Flask with bookmarks, ten queries, Zipf's keys, 8 visitors", 2),
}
"""The title and the delay of each row that the README repeats."""
COMPARED = "benchmarks.json"
ETCD_API = "etcd-api.json"
REPLICATED = "replicated.json"
FAILOVERS = "failover.json"
MEMBERSHIP = "membership.json"
GROWTH = "growth.json"
LARGE = "large-store.json"
CALLS = "calls.json"
GATEWAY = "gateway.json"
WORK = "work.json"
MILLION = "million.json"
WIDE = "wide.json"
BACKUPS = "backups.json"
EXPORTS = "exports.json"
BUCKET = "bucket.json"
STALLS = "stalls.json"
WAITS = "waits.json"


class _AnyResult(msgspec.Struct):
    machine: Machine


def publish(result: msgspec.Struct, folder: Path | None, file: str) -> None:
    """Keep a result in the folder, if one is given, and show it in the pages."""
    if folder:
        keep(result, folder / file)
        write(folder)


def write(folder: Path) -> None:
    """Put what a folder's results say into the pages beside the folder, and into the README above it."""
    docs, readme = folder.parent, folder.parent.parent / "README.md"
    if (docs / PAGE).exists():
        for command, figures in figures_of(folder).items():
            page = docs / page_of(command)
            page.write_text(with_figures(page.read_text("utf-8"), command, figures), "utf-8")
        readme.write_text(with_figures(readme.read_text("utf-8"), CONDITIONS, headlines(folder)), "utf-8")


def page_of(command: str) -> str:
    """The page that shows a command's figures, relative to docs/."""
    return BENCH_PAGE if command in ON_BENCH_PAGE else PAGE


def figures_of(folder: Path) -> dict[str, str]:
    """What each command's kept result says, by the command."""
    kept = {command: show(folder / file) for command, (file, show) in RESULTS.items() if (folder / file).exists()}
    return kept | {CONDITIONS: conditions(folder)}


def conditions(folder: Path) -> str:
    """The release and the machine, once.  If the results differ in those, a list says which is of which."""
    groups: dict[str, dict[str, Machine]] = {}
    for command, (file, _) in RESULTS.items():
        if (folder / file).exists():
            one = read(folder / file, _AnyResult).machine
            where = f"{_build(one)}, {one.memory_gb} GB, Linux {one.kernel}, {one.filesystem}"
            groups.setdefault(where, {})[f"`{command}`"] = one
    lines = []
    for where, machines in groups.items():
        what = "All figures are of" if len(groups) == 1 else f"- {', '.join(machines)}:"
        sync_ms = statistics.median(one.fdatasync_p50_ms for one in machines.values())
        lines.append(f"{what} {where}. A sync takes {sync_ms:.2f} ms.")
    return "\n".join(lines)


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


def read[T](path: Path, kind: type[T]) -> T:
    """A result that was kept."""
    return msgspec.json.decode(path.read_bytes(), type=kind)


def headlines(folder: Path) -> str:
    """The README's figures: some calls, the gateway's loads, and the lowest ratios on small and large tables."""
    results = [read(folder / file, CallsResult) for file in (CALLS, MILLION) if (folder / file).exists()]
    chosen, worst = [], []
    for result in results:
        measured = [row for row in result.comparisons if row.baseline.startswith("PostgreSQL")]
        chosen += [row for row in measured if (row.load, row.delay_ms) in HEADLINE_LOADS]
        worst.append(min(measured, key=attrgetter("ratio")))
    if (folder / GATEWAY).exists():
        results.append(read(folder / GATEWAY, CallsResult))
        chosen += [row for row in results[-1].comparisons if row.load.endswith("from threads")]
    rows = [
        (
            row.load,
            f"{row.delay_ms:g} ms",
            *(f"{statistics.median(run.rate for run in runs):,.0f}" for runs in (row.runs, row.baseline_runs)),
            f"{row.ratio:.2f}",
        )
        for row in chosen + worst
    ]
    heads = "Calls a second", "Between hosts", "Quorate", f"PostgreSQL {results[0].postgres}", "Ratio"
    sentences = [_worst_loop(read(folder / WIDE, Figures))] if (folder / WIDE).exists() else []
    builds = dict.fromkeys(_build(result.machine) for result in results)
    sentences.append(f"The table is of {', and of '.join(builds)}.")
    return markdown(heads, rows) + "\n\n" + "\n".join(sentences)


def _worst_loop(figures: Figures) -> str:
    rows = [dict(zip(figures.heads, row, strict=True)) for row in figures.rows]
    row = min(rows, key=lambda row: float(row["ratio"].strip("*")))
    return (
        f'Among the loops over rows, the worst is "{row["loop"]}". For {row["passes"]} passes, Quorate takes\n'
        f"{row['Quorate']} of processor time, and PostgreSQL {row['PostgreSQL']}."
    )


def _build(machine: Machine) -> str:
    return f"Quorate {machine.quorate} on Python {machine.python}: {machine.processor}, {machine.cores} cores"


def of_loads(result: Result) -> str:
    """Puts and gets beside etcd's."""
    again = f" Runs that failed and were made again: {'; '.join(result.run_again)}." if result.run_again else ""
    picture = "![Throughput and latency under each load](../results/benchmarks.svg)"
    about = f"etcd {result.etcd}; {result.repeats} rounds of {result.seconds:g} s.{again}"
    return "\n\n".join([about, speed_table(result), picture])


def of_failovers(result: FailoverResult) -> str:
    """How long there is no write, beside etcd."""
    return f"etcd {result.etcd}; {result.runs} rounds.\n\n{failover_table(result)}"


def of_membership(result: SerfResult) -> str:
    """How soon all servers know, beside Serf."""
    rounds = ", ".join(f"{count} with {size} servers" for size, count in result.repeats.items())
    again = f" Rounds that were made again: {'; '.join(result.told_again)}." if result.told_again else ""
    return f"Serf {result.serf}; rounds: {rounds}.{again}\n\n{serf_tables(result)}"


def _of_figures(path: Path) -> str:
    return str(read(path, Figures))


RESULTS: Mapping[str, tuple[str, Callable[[Path], str]]] = {
    "make bench-puts": (COMPARED, lambda path: of_loads(read(path, Result))),
    "make bench-etcd": (ETCD_API, lambda path: etcd_api_tables(read(path, EtcdApiResult))),
    "make bench-replicated": (REPLICATED, lambda path: replicated_table(read(path, ReplicatedResult))),
    "make bench-calls": (CALLS, lambda path: calls_table(read(path, CallsResult))),
    "make bench-gateway": (GATEWAY, lambda path: costs_table(read(path, CallsResult))),
    "make bench-work": (WORK, lambda path: calls_table(read(path, CallsResult))),
    "make bench-million": (MILLION, lambda path: calls_table(read(path, CallsResult))),
    "make bench-wide": (WIDE, _of_figures),
    "make failover": (FAILOVERS, lambda path: of_failovers(read(path, FailoverResult))),
    "make bench-serf": (MEMBERSHIP, lambda path: of_membership(read(path, SerfResult))),
    "make growth": (GROWTH, _of_figures),
    "make bench-large": (LARGE, _of_figures),
    "make bench-turns": (STALLS, _of_figures),
    "make bench-waits": (WAITS, _of_figures),
    "make bench-backups": (BACKUPS, _of_figures),
    "make bench-exports": (EXPORTS, _of_figures),
    "make bench-bucket": (BUCKET, _of_figures),
}
"""By the command that measures: the file that keeps its result, and how that is shown."""


if __name__ == "__main__":
    write(Path(sys.argv[1] if len(sys.argv) > 1 else "docs/results"))
