"""What watchers cost the leader of Quorate and of etcd, as figures and as a table."""

from __future__ import annotations

from statistics import median

import msgspec

from bench.harness.machine import Machine
from bench.reports.compare import ETCD, QUORATE, spread


class EtcdWatchersResult(msgspec.Struct):
    """cpu_ms: the leader's processor time in each round, by row and system."""

    began: str
    machine: Machine
    etcd: str
    repeats: int
    cpu_ms: dict[str, dict[str, list[float]]] = {}


def table(result: EtcdWatchersResult) -> str:
    """The result as Markdown."""
    machine = result.machine
    conditions = (
        f"Quorate {machine.quorate} ({machine.commit}), etcd {result.etcd}, Python {machine.python}; {result.began}. "
        f"{machine}. Three servers each; the client asks the leader by gRPC. Medians of {result.repeats} rounds; a "
        "ratio below 1 is in Quorate's favour, and is of one round each: median (least to most)."
    )
    lines = [conditions, "", "| the leader's CPU for | Quorate, ms | etcd, ms | ratio |", "|---|---|---|---|"]
    for row, runs in result.cpu_ms.items():
        ours, theirs = runs[QUORATE], runs[ETCD]
        ratios = [mine / other for mine, other in zip(ours, theirs, strict=True)]
        lines.append(f"| {row} | {median(ours):.1f} | {median(theirs):.1f} | {spread(ratios)} |")
    return "\n".join(lines)
