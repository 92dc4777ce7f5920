"""A bit flips in one store while the platform replaces servers: no good copy may be overwritten.

It follows the other steps of a run, and has random numbers of its own.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from actors.edge.gateway.admission.calls import PROPOSE
from actors.raft.apply.comparison import STATE_S
from storage.kv.messages.protocol import PutMany, encode, put
from storage.kv.state.stored_values import value_of
from tests.simulation.availability import why_votes_are_wrong
from tests.simulation.invariants import Invariant, violated
from tests.simulation.process import NOBODY, Process
from transport.protocol import Request, encode_payload

if TYPE_CHECKING:
    from tests.simulation.orchestrator import PlatformRun

RUNS_SHARE: Final = 0.3
SPARES: Final = 5
"""The most servers that it starts."""
KEY: Final = b"balance"
GOOD: Final = b"EUR 100"
FLIPPED: Final = b"EUR 900"
LOOK_EVERY_S: Final = 0.05


def write_balance(process: Process) -> None:
    """Put the key in which a bit flips."""
    process.request(NOBODY, Request(1, PROPOSE, encode_payload([put(KEY.decode(), GOOD)]), 2_000))


def balance_of(process: Process) -> bytes | None:
    """The value in a server's store; None while it has none."""
    record = _records(process).get(KEY)
    return record and value_of(record)


def flip(process: Process) -> None:
    """Flip one bit of the value in a server's memory."""
    process.simulation.judge.ledger.has_damage = True
    _records(process).put(KEY, _records(process).get(KEY).replace(GOOD, FLIPPED))


def _records(process: Process) -> Any:
    machine: Any = process.server.applier.machine
    return machine.inner.keyspace.stored_values


def maybe_strike(run: PlatformRun) -> None:
    """Take the step in a share of the runs."""
    rng = run._stream("bad memory")
    if rng.random() < RUNS_SHARE and len(run._unused) >= SPARES:
        BadMemory(run, rng).strike()


class BadMemory:
    """The step, and its check."""

    def __init__(self, run: PlatformRun, rng: random.Random) -> None:
        self._run = run
        self._rng = rng
        self._group = run._group
        self._is_given_up = False

    def strike(self) -> None:
        """Of three servers one is replaced, one is damaged, and one has the only good copy."""
        run, rng = self._run, self._rng
        run._scale_to(3)
        run._await(Invariant.VOTES, lambda: why_votes_are_wrong(run))
        run._begin("a flipped bit during replacements")
        run.is_stormy = False  # clients would read the damage
        run._pass(STATE_S)
        write_balance(self._leader())
        self._await("not all have the key", lambda: all(balance_of(one) == GOOD for one in self._group))
        others = [one for one in self._group if not one.leads]
        dead, good, bad = *rng.sample(others, 2), self._leader()
        if rng.random() < 0.2:
            good, bad = bad, good
        run._stop([dead], kills=run._may_kill)
        flip(bad)
        self._guard(good)
        run._pass(rng.choice((0.0, 0.0, 2 * STATE_S)))
        self._add_from_snapshot()
        self._await("nobody doubts the stores", lambda: good.server.core.state.dispute is not None)
        for _ in range(rng.randrange(3)):
            rng.choice((self._change_leader, self._restart_another, self._replace_another))(good)
        run._pass(STATE_S)
        self._decide_for(good)

    def _guard(self, good: Process) -> None:
        """Watch over a good copy to the end of the run, unless the operator gives it up."""
        if self._is_given_up:
            return
        if good.server.disk.quarantine or balance_of(good) == FLIPPED:
            violated(Invariant.GOOD_COPY, f"{good.id} had the good copy, and a damaged one replaces it")
        self._run.clock.later(LOOK_EVERY_S, lambda: self._guard(good))

    def _add_from_snapshot(self) -> None:
        self._leader().take_snapshot(tail=1)
        self._run._pass(0.5)
        self._run._add(1)

    def _another(self, good: Process) -> Process:
        return self._rng.choice([one for one in self._group if one is not good])

    def _change_leader(self, good: Process) -> None:
        self._leader().transfer(self._another(good).id)
        self._run._pass(1.0)

    def _restart_another(self, good: Process) -> None:
        self._another(good).restart_raft(0.0)
        self._run._pass(3.0)

    def _replace_another(self, good: Process) -> None:
        old = self._another(good)
        self._add_from_snapshot()
        self._run._stop([old])

    def _decide_for(self, good: Process) -> None:
        """Act as an operator does, until all stores are right."""

        def is_repaired() -> bool:
            leader = self._leader()
            # In a dispute it gets no snapshot, so it cannot lead. docs/operations/recovery.md says what to do.
            self._is_given_up |= (
                good.server.core.state.journal.last_index < leader.server.core.state.journal.anchor_index
            )
            if self._is_given_up:
                if leader.server.core.state.dispute and leader.server.comparison:
                    leader.server.comparison.keep(f"name-{leader.id}", lambda _: None)
                elif balance_of(leader) != GOOD:
                    # Another command than the first put, which the ledger would take for a repeat.
                    again = encode(PutMany([KEY.decode()], [GOOD]))
                    leader.request(NOBODY, Request(1, PROPOSE, encode_payload([again]), 2_000))
            elif not good.leads:
                for leader in self._run.leaders():
                    leader.transfer(good.id)
            elif good.server.core.state.dispute and good.server.comparison:
                good.server.comparison.keep(f"name-{good.id}", lambda _: None)
            self._run._pass(1.0)
            is_doubted = any(one.is_up and one.server.core.state.dispute for one in self._group)
            return not is_doubted and all(balance_of(one) == GOOD for one in self._group)

        self._await("the decision has not repaired all stores", is_repaired)

    def _leader(self) -> Process:
        self._await("nobody leads", lambda: any(one.leads for one in self._group))
        return next(one for one in self._group if one.leads)

    def _await(self, fault: str, holds: Callable[[], bool]) -> None:
        self._run._await(Invariant.CONVERGENCE, lambda: "" if holds() else fault)
