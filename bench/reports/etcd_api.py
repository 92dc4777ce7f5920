"""What etcd's API does on Quorate and on etcd, as figures and as tables."""

from __future__ import annotations

import msgspec

from bench.harness.machine import Machine
from bench.harness.sample import Measured
from bench.reports.compare import ETCD, QUORATE, median_row, ratio
from bench.workloads.loads import Kind, parse_load


class EtcdApiResult(msgspec.Struct):
    """runs: by API, load and system."""

    began: str
    machine: Machine
    etcd: str
    repeats: int
    seconds: float
    clients: str = "h2load"
    runs: dict[str, dict[str, dict[str, list[Measured]]]] = {}


def tables(result: EtcdApiResult) -> str:
    """The result as Markdown."""
    conditions = f"etcd {result.etcd}; {result.repeats} rounds of {result.seconds:g} s."
    lines = [conditions, "", "| API | load | Quorate: /s, p50, p99 in ms | etcd | ratio | leaders' CPU, us a call |"]
    lines.append("|---|---|---|---|---|---|")
    for api, loads in result.runs.items():
        for name, runs in loads.items():
            rows = [median_row(runs[system]) for system in (QUORATE, ETCD)]
            speeds = " | ".join(f"{row.rate:,.0f}, {row.p50_ms:.2f}, {row.p99_ms:.2f}" for row in rows)
            costs = ", ".join(f"{row.cpu_us[0]:.0f}" for row in rows)
            label = parse_load(name, [*Kind]).label
            lines.append(f"| {api} | {label} | {speeds} | {ratio(runs[QUORATE], runs[ETCD])} | {costs} |")
    return "\n".join(lines)
