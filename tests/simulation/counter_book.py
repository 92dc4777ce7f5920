"""What the ledger knows of counters. It works out by itself whether each commit is within its bounds."""

from __future__ import annotations

from typing import Final

import msgspec
from attrs import define, field

from storage.kv.messages.commit_protocol import CounterCommit, OutOfBounds
from storage.kv.messages.protocol import Changed, decode_result
from tests.simulation.invariants import Invariant, violated

_TAG: Final = msgspec.msgpack.encode(CounterCommit.__struct_config__.tag)


def is_of_counters(command: bytes) -> bool:
    """Whether a command is a `CounterCommit`. The head of its array takes up to three bytes."""
    return _TAG in command[: len(_TAG) + 3]


@define
class CounterBook:
    """Only such commits may write the counters, and they may only add to them."""

    counts: dict[str, int] = field(factory=dict)
    deadlines: dict[str, int] = field(factory=dict)
    expired: int = 0

    def note(self, command: bytes, result: bytes, wall_ms: int) -> None:
        """Follow one commit, which was applied at this wall time."""
        commit, answer = msgspec.msgpack.decode(command, type=CounterCommit), decode_result(result)
        for key in [key for key, deadline in self.deadlines.items() if deadline <= wall_ms]:
            del self.counts[key], self.deadlines[key]
            self.expired += 1
        holds = all(low <= self.counts.get(key, 0) <= high for key, (low, high) in commit.bounds.items())
        if not isinstance(answer, Changed if holds else OutOfBounds):
            violated(Invariant.BOUNDS, f"the bounds {commit.bounds} have met {self.counts}, and got {answer}")
        for key, amount in commit.writes.items() if holds else ():
            if isinstance(amount, int):
                self.counts[key] = self.counts.get(key, 0) + amount
            if key in commit.first_expiries:
                self.deadlines.setdefault(key, wall_ms + commit.first_expiries[key])
