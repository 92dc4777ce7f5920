"""A run in which leaders are deposed without their knowledge, again and again, while clients read from them.

A leader that is merely cut off steps down at about the time when the others elect, so a storm seldom has two leaders
that serve.  Here its followers are also told that its process is dead.  They elect at once and take writes, while the
old leader still answers clients from its old state.

In every second round the successor is cut off too, as soon as it is elected.  It then leads without knowing what is
committed. In the other rounds one follower of five voters stays with the old leader, and asks it for indexes.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

from attrs import evolve

from actors.config import RAFT_TIMING
from tests.simulation.process import Process
from tests.simulation.simulation import Simulation
from tests.simulation.weather import Weather

ROUNDS: Final = 6
TIMING: Final = RAFT_TIMING["wan"]
"""The profile in which a leader takes longest to miss its majority."""
IN_FLIGHT_S: Final = 0.02
"""Until the leader's last messages have arrived, which would refute its death."""


class DeposingRun(Simulation):
    """One run, on a good network and fast disks."""

    HAS_EXTRAS = False

    def _draw_weather(self, rng: random.Random) -> Weather:
        return evolve(
            Weather.of(rng),
            voters=rng.choice((3, 3, 4, 5)),
            spares=0,
            is_founded=False,
            is_reconciled=False,
            timing=TIMING,
            disk_s=0.002,
            turn_s=0.002,
            clients=5,
            keys=1,
            think_s=0.2,
            attempt_s=0.3,
        )

    def _storm(self) -> None:
        self.network.heal()
        self.gossip.heal()
        for process in self.processes.values():
            # A follower that commits by itself is seldom behind as a successor, which would hide faults.
            if self.seed % 4 != 2:
                process.has_callers = False
            process.start()
        self.clock.run_until(self.clock.now + TIMING.election_max_s)
        for client in self.clients:
            client.start()
        for number in range(ROUNDS):
            self.clock.run_until(self.clock.now + self.rng.uniform(1.0, 1.5))
            if leaders := self.leaders():
                self._depose(self.rng.choice(leaders), cuts_successor=number % 2 == 1)

    def _depose(self, leader: Process, *, cuts_successor: bool) -> None:
        others = [process for process in self.processes.values() if process is not leader]
        minority = [leader, others.pop()] if len(others) == 4 and not cuts_successor else [leader]
        applied = leader.server.applied
        self._wait(lambda: leader.server.applied > applied)  # it has answered a write; the others learn that later
        self.trace.note(self.clock.now, f"fault: {leader.id} is cut off and taken for dead")
        cuts = [self._cut_off(*minority)]
        self.clock.run_until(self.clock.now + IN_FLIGHT_S)
        for other in others:
            other.peer_gone(leader.id)
        if cuts_successor:
            self._wait(lambda: any(other.leads for other in others))
            cuts += [self._cut_off(other) for other in others if other.leads]
        self.clock.run_until(self.clock.now + TIMING.election_min_s)
        if len(self.leaders()) > 1:
            self.count("leader deposed without its knowledge")
        for links in cuts:
            self.network.repair(links)

    def _cut_off(self, *some: Process) -> set[tuple[str, str]]:
        ids = {one.id for one in some}
        links = {(one, other) for one in self.processes for other in self.processes if (one in ids) != (other in ids)}
        self.network.cut(links)
        return links

    def _wait(self, condition: Callable[[], bool]) -> None:
        """Let time pass until the condition holds, in steps shorter than a message takes."""
        deadline = self.clock.now + TIMING.election_min_s
        while not condition() and self.clock.now < deadline:
            self.clock.run_until(self.clock.now + 0.0002)
