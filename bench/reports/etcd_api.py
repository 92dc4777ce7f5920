"""What etcd's API does on Quorate and on etcd, as figures and as tables."""

from __future__ import annotations

import msgspec

from bench.harness.machine import Machine
from bench.harness.sample import Measured
from bench.reports.compare import ETCD, QUORATE, median_row, ratio
from bench.workloads.loads import parse_load


class EtcdApiResult(msgspec.Struct):
    """runs: by API, load and system.  empty: servers that do nothing, by library."""

    began: str
    machine: Machine
    etcd: str
    repeats: int
    seconds: float
    runs: dict[str, dict[str, dict[str, list[Measured]]]] = {}
    empty: dict[str, list[Measured]] = {}


def tables(result: EtcdApiResult) -> str:
    """The result as Markdown."""
    machine = result.machine
    conditions = (
        f"Quorate {machine.quorate} ({machine.commit}), etcd {result.etcd}, Python {machine.python}; {result.began}. "
        f"{machine}. Three servers each, h2load asks the leader. Medians of {result.repeats} turns of "
        f"{result.seconds:g} s, twice that with 512 in flight; ratios are of one turn each: median (least to most)."
    )
    lines = [conditions, "", "| API | load | Quorate: /s, p50, p99 in ms | etcd | ratio | leaders' CPU, us a call |"]
    lines.append("|---|---|---|---|---|---|")
    for api, loads in result.runs.items():
        for name, runs in loads.items():
            rows = [median_row(system, runs[system]) for system in (QUORATE, ETCD)]
            speeds = " | ".join(f"{row.rate:,.0f}, {row.p50_ms:.2f}, {row.p99_ms:.2f}" for row in rows)
            costs = ", ".join(f"{row.cpu_us[0]:.0f}" for row in rows)
            lines.append(
                f"| {api} | {parse_load(name).label} | {speeds} | {ratio(runs[QUORATE], runs[ETCD])} | {costs} |"
            )
    lines += ["", "| one server with an empty handler, 64 in flight | /s | CPU, us a call |", "|---|---|---|"]
    for library, measured in result.empty.items():
        row = median_row(library, measured)
        lines.append(f"| {library} | {row.rate:,.0f} | {row.cpu_us[0]:.0f} |")
    return "\n".join(lines)
