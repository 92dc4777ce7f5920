"""What growth costs, as figures and as a table."""

from __future__ import annotations

import msgspec

from bench.harness.machine import Machine

_HEAD = (
    "what",
    "how many",
    "took",
    "slowest put of another client",
    "longest stall",
    "longest wait for a processor",
    "processor time",
    "memory",
    "elections",
)
_SHORTEST_NOTED_MS = 15


class Cost(msgspec.Struct):
    """What one story has cost: of the servers, the most that one of them needed.

    put_s: the slowest put of another client meanwhile, below 0 when one was not answered.
    stall_ms: the longest that an event loop has computed without handling anything else.
    queued_ms: the longest that one had work and no processor, which is the machine's doing.
    refused: why it came to no end, after took_s.
    """

    took_s: float = 0.0
    put_s: float = 0.0
    stall_ms: float = 0.0
    queued_ms: float = 0.0
    cpu_s: float = 0.0
    memory_mb: float = 0.0
    elections: int = 0
    refused: str = ""


class ScaleResult(msgspec.Struct):
    """costs: by what grows, then by how much there was of it."""

    began: str
    machine: Machine
    costs: dict[str, dict[int, Cost]]


def row(name: str, size: int, cost: Cost) -> str:
    """A line of the table."""
    cells = (
        name,
        f"{size:,}",
        f"refused after {cost.took_s:.2f} s: {cost.refused}" if cost.refused else f"{cost.took_s:.2f} s",
        _put(cost),
        _stall(cost.stall_ms),
        _stall(cost.queued_ms),
        f"{cost.cpu_s:.1f} s",
        f"{cost.memory_mb:.0f} MB",
        str(cost.elections),
    )
    return f"| {' | '.join(cells)} |"


def _stall(longest_ms: float) -> str:
    return f"{longest_ms:.0f} ms" if longest_ms >= _SHORTEST_NOTED_MS else f"under {_SHORTEST_NOTED_MS} ms"


def table(result: ScaleResult) -> str:
    """The result as Markdown."""
    lines = [_conditions(result), "", f"| {' | '.join(_HEAD)} |", "|---" * len(_HEAD) + "|"]
    lines += [row(name, size, cost) for name, costs in result.costs.items() for size, cost in costs.items()]
    return "\n".join(lines)


def _put(cost: Cost) -> str:
    return "not answered" if cost.put_s < 0 else f"{cost.put_s:.2f} s"


def _conditions(result: ScaleResult) -> str:
    machine = result.machine
    return f"Quorate {machine.quorate} ({machine.commit}), Python {machine.python}; {result.began}. {machine}."
