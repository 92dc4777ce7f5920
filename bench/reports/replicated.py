"""The result of the benchmark of replicated classes, and its table."""

from __future__ import annotations

from statistics import median

import msgspec

from bench.harness.machine import Machine


class Run(msgspec.Struct, frozen=True):
    """One load in one round. rate: calls a second. peak_bytes: the caller's allocations, if they were traced."""

    rate: float
    slowest_s: float = 0.0
    peak_bytes: int = 0


class Comparison(msgspec.Struct, frozen=True):
    """A load and its baseline, with one run of each for every round."""

    load: str
    baseline: str
    runs: list[Run]
    baseline_runs: list[Run]


class ReplicatedResult(msgspec.Struct, frozen=True):
    """All comparisons of one run of the benchmark."""

    machine: Machine
    began: str
    comparisons: list[Comparison]


def median_rate(runs: list[Run]) -> float:
    """Calls a second in the median round."""
    return median(run.rate for run in runs)


def table(result: ReplicatedResult) -> str:
    """The figures as Markdown."""
    conditions = f"PySyncObj {result.machine.pysyncobj}; {len(result.comparisons[0].runs)} rounds."
    lines = [conditions, "", "| load | calls | slowest call | compared with | calls | ratio |", "|---" * 6 + "|"]
    for row in result.comparisons:
        ratios = [ours.rate / theirs.rate for ours, theirs in zip(row.runs, row.baseline_runs, strict=True)]
        slowest_ms = 1_000 * max(run.slowest_s for run in row.runs)
        lines.append(
            f"| {row.load} | {_cell(row.runs)} | {slowest_ms:,.0f} ms | {row.baseline} | {_cell(row.baseline_runs)} "
            f"| {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |"
        )
    return "\n".join(lines)


def _cell(runs: list[Run]) -> str:
    peak = median(run.peak_bytes for run in runs)
    return f"{median_rate(runs):,.0f}/s" + (f", {peak / 1_024:,.0f} KiB" if peak else "")
