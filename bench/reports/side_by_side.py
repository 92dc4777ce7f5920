"""The result of a comparison side by side, as figures and as a table."""

from __future__ import annotations

import statistics
from collections.abc import Iterable

import msgspec

from bench.harness.machine import Machine
from bench.workloads.loads import parse_load


class SideRound(msgspec.Struct, frozen=True, array_like=True):
    """One round of one cluster.  rate: requests a second.  cpu_us: of all servers, for a request."""

    rate: float
    cpu_us: float


class SidesResult(msgspec.Struct):
    """The rounds by load and side.  The first side is compared with each other one."""

    began: str
    machine: Machine
    rounds: int
    seconds: float
    rounds_by_load: dict[str, dict[str, list[SideRound]]] = msgspec.field(name="turns")


def table(result: SidesResult) -> str:
    """The result as Markdown."""
    machine = result.machine
    first, *others = dict.fromkeys(side for sides in result.rounds_by_load.values() for side in sides)
    conditions = (
        f"Quorate {machine.quorate} ({machine.commit}), Python {machine.python}; {result.began}. {machine}. Medians of "
        f"{result.rounds} rounds of {result.seconds:g} s. In brackets: the rate of {first}, and its servers' "
        "processor time for a request, as multiples of that column's."
    )
    lines = [
        conditions,
        "",
        f"| load | {' | '.join([first, *others])} |",
        "|---" * (2 + len(others)) + "|",
    ]
    for load, sides in result.rounds_by_load.items():
        cells = [_beside(sides[first], sides[other]) for other in others]
        lines.append(f"| {' | '.join([parse_load(load).label, _rate(sides[first]), *cells])} |")
    return "\n".join(lines)


def _rate(rounds: Iterable[SideRound]) -> str:
    return f"{statistics.median(one.rate for one in rounds):,.0f}/s"


def _beside(first: list[SideRound], other: list[SideRound]) -> str:
    # Ratios are taken within a round, since the machine's speed drifts between rounds.
    rounds = list(zip(first, other, strict=True))
    rate = statistics.median(ours.rate / theirs.rate for ours, theirs in rounds)
    cpu = statistics.median(ours.cpu_us / theirs.cpu_us for ours, theirs in rounds)
    return f"{_rate(other)} (**{rate:.2f}x**, {cpu:.2f}x)"
