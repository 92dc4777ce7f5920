"""A run in which nothing can be committed for longer than a lease lasts, again and again, while its holder renews it.

The lease has to outlive each stall. In the end its holder dies, and the lease has to end on time.
"""

from __future__ import annotations

import random
from typing import Final

from attrs import evolve

from actors.config import RaftTiming
from tests.simulation.holding import SteadyHolder
from tests.simulation.invariants import Invariant, violated
from tests.simulation.process import Process
from tests.simulation.simulation import Simulation
from tests.simulation.weather import Weather

TTL_S: Final = 3.0
STALL_S: Final = 4.0, 7.0
LATE_S: Final = 0.5
"""By how much a lease may outlast its TTL on good disks: a renewal may be on its way, and clocks drift."""

WHOSE: Final = ("all", "a majority with the leader", "all but the leader", "the leader")
HOW: Final = ("hang", "are full", "hang, and the leader dies", "hang, and block their servers")
STALLS: Final = [(whose, how) for how in HOW for whose in WHOSE]
ROUNDS: Final = 4
"""So four seeds in a row have each kind of stall."""


class StallingRun(Simulation):
    """One run, on a good network."""

    HAS_EXTRAS = False

    def _draw_weather(self, rng: random.Random) -> Weather:
        return evolve(
            Weather.of(rng),
            voters=rng.choice((3, 3, 5)),
            spares=0,
            is_founded=False,
            is_reconciled=False,
            is_eager=False,
            timing=RaftTiming(),
            disk_s=0.002,
            turn_s=0.002,
            clients=rng.choice((0, 2)),
            think_s=0.3,
            attempt_s=1.0,
        )

    def _storm(self) -> None:
        self.network.heal()
        self.network.bytes_per_s = float("inf")
        self.gossip.heal()
        processes = list(self.processes.values())
        holder = SteadyHolder(self, processes, round(TTL_S * 1000))
        self.holders[holder.sender.routing_id] = holder
        for one in (*processes, *self.clients, holder):
            one.start()
        leases = self.judge.ledger.leases
        self._pass(TTL_S)
        for number in range(self.seed * ROUNDS, (self.seed + 1) * ROUNDS):
            whose, how = STALLS[number % len(STALLS)]
            self._stall(processes, whose, how)
            self._pass(TTL_S + self.rng.uniform(0.0, 1.0))
            if holder.lease not in leases.lasting:
                violated(Invariant.LEASES, f"a lease that was renewed has ended after the disks of {whose} {how}")
        holder.dies()
        self._pass(TTL_S + LATE_S)
        if holder.lease in leases.lasting:
            violated(Invariant.LEASES, f"a lease has not ended {TTL_S + LATE_S:g} s after its holder")

    def _stall(self, processes: list[Process], whose: str, how: str) -> None:
        (leader,) = (process for process in processes if process.leads)
        others = [process for process in processes if process is not leader]
        hit = {
            "all": processes,
            "a majority with the leader": [leader, *self.rng.sample(others, len(processes) // 2)],
            "all but the leader": others,
            "the leader": [leader],
        }[whose]
        self.trace.note(self.clock.now, f"fault: the disks of {whose} {how}")
        self.count(f"stall: the disks of {whose} {how}")
        until = self.clock.now + self.rng.uniform(*STALL_S)
        for process in hit:
            if how == "are full":
                process.server.disk.refuses_until = until
            elif how == "hang, and block their servers":
                process.pause()
                self.clock.later(until - self.clock.now, process.resume)
            else:
                process.server.disk.stuck_until = until
        if how == "hang, and the leader dies":
            self.clock.run_until(until - self.rng.uniform(0.0, 1.0))
            leader.crash(0, is_torn=False)
            self.clock.later(TTL_S / 2, leader.start)
        self.clock.run_until(until)

    def _pass(self, seconds: float) -> None:
        self.clock.run_until(self.clock.now + seconds)
