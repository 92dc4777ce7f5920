"""The comparison of replicas in a simulated process. A difference is a violation unless the test has caused it.

Its messages meet the network's faults by random numbers of their own, so they do not change what else a seed does.
"""

from __future__ import annotations

import random
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from attrs import evolve

from actors.raft.apply.comparison import Comparison
from actors.raft.apply.differences import Digests
from tests.simulation.invariants import Invariant, violated

if TYPE_CHECKING:
    from tests.simulation.process import Process

TICK_S: Final = 0.15


class Comparing:
    """Drives the comparison of one incarnation of the raft actor."""

    expects_differences = False

    def __init__(self, process: Process) -> None:
        self._process = process
        self._simulation = simulation = process.simulation
        self._core = process.server.core
        self._rng = random.Random(f"{simulation.seed}/comparing/{process.id}/{process.server.incarnation}")
        self._comparison = process.server.comparison = Comparison(
            self._core,
            process.server.applier,
            heals=True,
            now=process.local_now,
            send=self._send,
            make_snapshot=lambda: process.take_snapshot(simulation.weather.tail),
        )
        process.later(TICK_S, self._tick)

    def _tick(self) -> None:
        process, quarantine = self._process, self._core.state.quarantine
        if process.server.running is not self._core:
            return
        self._comparison.tick()
        is_expected = self.expects_differences or self._simulation.judge.ledger.has_damage
        if self._comparison.differences and not is_expected:
            violated(Invariant.STATE_MACHINE_SAFETY, f"{process.id} says: {self._comparison.lines()}")
        if quarantine.is_evidence_due:
            self._simulation.count("store quarantined")
            process.server.disk.quarantine = quarantine.why
            process.restart_raft(0.0)
        process.later(TICK_S, self._tick)

    def _send(self, peer: str, message: object) -> None:
        simulation, source = self._simulation, self._process.id
        if isinstance(message, Digests) and message.state:
            simulation.count("state compared")
        network = evolve(simulation.network, rng=self._rng, faults=Counter(), busy_until={}, last_arrival={})
        if target := simulation.processes.get(peer):
            for delay_s in network.arrivals(0.0, source, peer, message, at_most_once=False):
                simulation.clock.later(delay_s, partial(target.do, partial(_receive, target, source, message)))


def _receive(process: Process, source: str, message: Any) -> None:
    if process.server.running is not None and process.server.comparison is not None:
        process.server.comparison.receive(source, message)
