"""What slow disks do to Quorate and to etcd, as figures and as a table."""

from __future__ import annotations

from statistics import median

import msgspec

from bench.harness.machine import Machine
from bench.reports.compare import ETCD, QUORATE


class Round(msgspec.Struct, frozen=True):
    """One system's round at each row.  terms: how many began during the stall, and soon after it."""

    puts_per_s: float
    stale_get_ms: float
    terms: int


class DisksResult(msgspec.Struct):
    """rounds: by system."""

    began: str
    machine: Machine
    etcd: str
    seconds: float
    rounds: dict[str, list[Round]] = {}


def table(result: DisksResult) -> str:
    """The result as Markdown."""
    machine, ours, theirs = result.machine, result.rounds[QUORATE], result.rounds[ETCD]
    conditions = (
        f"Quorate {machine.quorate} ({machine.commit}), etcd {result.etcd}, Python {machine.python}; {result.began}. "
        f"{machine}. Three servers each, h2load asks the leader by gRPC. Medians of {len(ours)} rounds of "
        f"{result.seconds:g} s; ratios are of one round each: median (least to most)."
    )

    def row(what: str, field: str, form: str) -> str:
        mine, other = ([getattr(one, field) for one in rounds] for rounds in (ours, theirs))
        ratios = [one / another for one, another in zip(mine, other, strict=True)]
        spread = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        return f"| {what} | {median(mine):{form}} | {median(other):{form}} | {spread} |"

    elections = " | ".join(f"{sum(one.terms > 0 for one in rounds)} of {len(rounds)}" for rounds in (ours, theirs))
    return "\n".join(
        [
            *(conditions, "", "| | Quorate | etcd | ratio |", "|---|---|---|---|"),
            row("syncs of 10 ms: puts a second of 64 writers", "puts_per_s", ",.0f"),
            row("syncs of 10 ms: a stale get beside 8 writers, p50 in ms", "stale_get_ms", ".2f"),
            f"| the leader's disk of 2 ms stalls for 1 s: elections | {elections} | |",
        ]
    )
