"""The result of the benchmark of an application's calls, and its table."""

from __future__ import annotations

from statistics import median

import msgspec

from bench.harness.machine import Machine
from bench.reports.figures import markdown


class Run(msgspec.Struct, frozen=True, omit_defaults=True):
    """One load in one round. rate: calls a second. The other figures are 0 where they are not measured."""

    rate: float
    p50_s: float = 0.0
    slowest_s: float = 0.0
    processor_s: float = 0.0
    """This and the following figures are the means for one call."""
    fetches: float = 0.0
    runs: float = 0.0
    lost_commits: float = 0.0


class Comparison(msgspec.Struct, frozen=True):
    """A load and its baseline, with one run of each for every round, and the round trips of each if they were taken."""

    load: str
    delay_ms: float
    baseline: str
    runs: list[Run]
    baseline_runs: list[Run]
    round_trips: list[float]

    @property
    def ratios(self) -> list[float]:
        """The load's rate over its baseline's, in each round."""
        return [ours.rate / theirs.rate for ours, theirs in zip(self.runs, self.baseline_runs, strict=True)]

    @property
    def ratio(self) -> float:
        """The median of the rounds' ratios."""
        return median(self.ratios)


class CallsResult(msgspec.Struct, frozen=True):
    """All comparisons of one run of the benchmark."""

    machine: Machine
    postgres: str
    began: str
    rounds: int
    comparisons: list[Comparison]


def table(result: CallsResult) -> str:
    """The figures as Markdown."""
    postgres = f"PostgreSQL {result.postgres}; " if result.postgres else ""
    heads = "between hosts", "load", "calls", "compared with", "calls", "ratio", "round trips of each", "slowest calls"
    lines = []
    for row in result.comparisons:
        lines.append(
            (
                f"{row.delay_ms:g} ms",
                row.load,
                _rate(row.runs),
                row.baseline,
                _rate(row.baseline_runs),
                _ratio(row),
                ", ".join(f"{trips:.1f}" for trips in row.round_trips),
                _slowest(row),
            )
        )
    return f"{postgres}{result.rounds} rounds.\n\n{markdown(heads, lines)}"


def costs_table(result: CallsResult) -> str:
    """The figures of loads beside PostgreSQL as Markdown, with what a call has cost."""
    heads = "load", "calls", "PostgreSQL", "ratio", "processor time of each", "fetches", "runs", "lost commits"
    lines = [
        (
            row.load,
            _rate(row.runs),
            _rate(row.baseline_runs),
            _ratio(row),
            ", ".join(
                f"{1_000 * median(run.processor_s for run in runs):.2f} ms" for runs in (row.runs, row.baseline_runs)
            ),
            f"{median(run.fetches for run in row.runs):.2f}",
            f"{median(run.runs for run in row.runs):.2f}",
            f"{median(run.lost_commits for run in row.runs):.2f}",
            _slowest(row),
        )
        for row in result.comparisons
    ]
    return f"PostgreSQL {result.postgres}; {result.rounds} rounds.\n\n{markdown((*heads, 'slowest calls'), lines)}"


def _ratio(row: Comparison) -> str:
    return f"**{row.ratio:.2f}** ({min(row.ratios):.2f} to {max(row.ratios):.2f})"


def _slowest(row: Comparison) -> str:
    slowest_s = [max(run.slowest_s for run in runs) for runs in (row.runs, row.baseline_runs)]
    return ", ".join(f"{1_000 * seconds:,.0f} ms" for seconds in slowest_s if seconds)


def _rate(runs: list[Run]) -> str:
    return f"{median(run.rate for run in runs):,.0f}/s"
