"""A run under a platform, such as an autoscaler, Kubernetes or Nomad.

The platform starts processes, asks their probes and sends signals.  It knows nothing of leaders or votes, and takes its
next step as soon as the probe allows.  The servers have the product's own timing.  Network and disks are well, so every
long pause is the product's fault (availability.py).  The judge of all runs looks on as well.  Some runs end
with hung disks or a lost zone (outages.py).
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from attrs import evolve

from actors.config import STOP_TIMEOUT_DEFAULT_S, NodeConfig
from actors.gossip.config import gossip_config
from actors.reconciler.plan import MembershipPolicy
from actors.runtime.actor import Sender
from tests.simulation import bad_memory
from tests.simulation.availability import WRITER, Availability, describe_votes, why_votes_are_wrong
from tests.simulation.invariants import Invariant, violated
from tests.simulation.lifecycle import Lifecycle
from tests.simulation.outages import Outages
from tests.simulation.process import Process
from tests.simulation.prudence import ExactPrudence
from tests.simulation.simulation import Simulation
from tests.simulation.trace import SILENT, Trace
from tests.simulation.weather import Weather
from transport.protocol import Response

STEPS: Final = 3
SIZES: Final = (1, 2, 3, 3, 4, 5, 7)
MIXED_REPLACEMENTS: Final = 5
PAUSE_MAX_TIMEOUTS: Final = 2
"""Writes may pause for so many election timeouts."""
PATIENCE_S: Final = 60.0
"""For one probe, or for the votes to settle."""
LAN_SHARE: Final = 0.15
"""Of runs.  They cost more than those of the local profile: votes move after ten seconds."""
WAN_SHARE: Final = 0.1
WAN_STOP_TIMEOUT_S: Final = 25.0
"""What the manual advises for the profile `wan`."""


class PlatformRun(Simulation):
    """One run: a cold start, then a few random steps."""

    HAS_EXTRAS = False

    def __init__(self, seed: int, trace: Trace = SILENT) -> None:
        super().__init__(seed, trace)
        self._choices = self._stream("platform")
        self._leaves_on_stop = self._choices.random() < 0.5
        self._probe_every_s = self._choices.choice((0.02, 0.05, 0.2))
        self._unused = list(self.processes.values())
        self._group: list[Process] = []
        """The servers that the platform wants to run, oldest first."""
        self._lives: dict[str, Lifecycle] = {}
        self._may_kill = True
        """False from a kill until the next server is ready.  Two kills in a row can take half of the votes."""
        self.prudence = ExactPrudence(self)
        hosts = self._stream("hosts")
        self._signals_within_s = hosts.choice((0.02, 0.3, 1.0))
        self._hosts_vanish = hosts.random() < 0.5
        """A killed server's host goes with it, so no refused connection tells the others."""
        timeouts = PAUSE_MAX_TIMEOUTS + self._hosts_vanish
        self._availability = Availability(self, timeouts * self.weather.timing.election_max_s)
        if self._profile != "local":
            self.gossip.config = gossip_config(self._profile)

    def _draw_weather(self, rng: random.Random) -> Weather:
        self._profile = rng.choices(("lan", "local", "wan"), (LAN_SHARE, 1 - LAN_SHARE - WAN_SHARE, WAN_SHARE))[0]
        self._stop_timeout = WAN_STOP_TIMEOUT_S if self._profile == "wan" else STOP_TIMEOUT_DEFAULT_S
        config = NodeConfig(
            Path("unused"), profile=self._profile, max_voters=rng.choice((3, 5, 5)), stop_timeout=self._stop_timeout
        )
        return evolve(
            Weather.of(rng),
            voters=rng.choice((3, 3, 5)),
            spares=STEPS * max(SIZES),
            is_founded=False,
            is_reconciled=True,
            is_eager=False,
            policy=MembershipPolicy.of(config),
            timing=config.raft_timing,
            disk_s=rng.choice((0.0, 0.002, 0.01)),
            turn_s=0.002,
            snapshot_every=rng.choice((20, 100)),
            clients=2,
            think_s=2.0,
        )

    def _storm(self) -> None:
        self.network.kind = "reliable"
        self.network.heal()
        self.gossip.heal()
        self.trace.note(self.clock.now, f"platform: {self.weather.policy}, leave on stop: {self._leaves_on_stop}")
        self._add(self.weather.voters)
        self._availability.expect()
        for client in self.clients:
            client.start()
        for _ in range(STEPS):
            self._choices.choice(self._possible_steps())()
            if self._choices.random() < 0.2:
                self._pass(self._choices.uniform(0.0, 2 * self.weather.policy.lost_s))
            self._await_ready(self._group)
        self._await(Invariant.VOTES, partial(why_votes_are_wrong, self))
        Outages(self, self._stream("outages")).strike()
        bad_memory.maybe_strike(self)

    def _calm(self) -> None:
        """Replaced servers stay away; the others have to agree and serve."""
        self.is_stormy = False
        self.servers = {process.id: process.server for process in self._group}
        self._converge()

    def answer(self, source: str, sender: Sender, response: Response) -> None:
        """An answer leaves for a client, or for the steady writer."""
        if sender is WRITER:
            self._availability.answered(response)
        else:
            super().answer(source, sender, response)

    # --- steps ----------------------------------------------------------------------------------------------------

    def _possible_steps(self) -> list[Callable[[], None]]:
        steps: list[Callable[[], None]] = [self._scale, self._restart_all]
        if self._leaves_on_stop:
            steps += [self._scale, self._scale]
        if self._leaves_on_stop or len(self._group) >= 3:
            steps += [self._surge, partial(self._replace, starts_first=True, kills=False)]
        if len(self._group) >= 3:
            steps += [
                partial(self._replace, starts_first=True, kills=True),
                partial(self._replace, starts_first=False, kills=True),
                partial(self._replace, starts_first=False, kills=False),
                self._restart_each,
                *[self._churn] * 4,
            ]
            if self._leaves_on_stop:
                steps += [self._replace_and_shrink] * 2
        return steps

    def _replace(self, *, starts_first: bool, kills: bool) -> None:
        """Replace each server by one with a new name and an empty disk."""
        self._begin(f"replacement, {'start' if starts_first else 'stop'} first, {'SIGKILL' if kills else 'SIGTERM'}")
        for old in self._in_some_order():
            self._replace_one(old, starts_first=starts_first, kills=kills)

    def _churn(self) -> None:
        """Replace servers back to back, each in a way of its own."""
        self._begin("mixed replacements")
        for _ in range(MIXED_REPLACEMENTS):
            starts_first, kills = self._choices.random() < 0.7, self._choices.random() < 0.7
            self._replace_one(self._in_some_order()[0], starts_first=starts_first, kills=kills)

    def _replace_and_shrink(self) -> None:
        """Scale down to one server before the cluster can know of the kill that ended a replacement."""
        self._begin("replacement, then scaling down")
        self._replace_one(self._in_some_order()[0], starts_first=True, kills=True)
        self._scale_to(1)

    def _replace_one(self, old: Process, *, starts_first: bool, kills: bool) -> None:
        if starts_first:
            self._add(1)
        self._stop([old], kills=kills and self._may_kill)
        if not starts_first:
            self._add(1)

    def _surge(self) -> None:
        """Start several new servers, up to a whole new group, then stop as many old ones at once."""
        self._begin("surge")
        old = self._in_some_order()[: self._choices.choice((2, len(self._group)))]
        self._add(len(old))
        self._stop(old)

    def _scale(self) -> None:
        """Go to another size; without --leave-on-stop, not below --min-voters."""
        least = 1 if self._leaves_on_stop else self.weather.policy.voters_min
        self._scale_to(self._choices.choice([size for size in SIZES if least <= size != len(self._group)]))

    def _scale_to(self, size: int) -> None:
        at_once = self._choices.choice((1, 2, max(SIZES)))
        self._begin(f"scaling {'up' if size > len(self._group) else 'down'}")
        while missing := size - len(self._group):
            if missing > 0:
                self._add(min(missing, at_once))
            else:
                self._stop(self._in_some_order()[: min(-missing, at_once)])

    def _restart_each(self) -> None:
        """Restart the servers one by one with their names and disks, as a StatefulSet does."""
        self._begin("rolling restart")
        kills = self._choices.random() < 0.3
        for process in self._in_some_order():
            self._stop([process], kills=kills and self._may_kill)
            self._pass(self._choices.choice((0.1, 1.0, 4.0)))
            self._start([process])

    def _restart_all(self) -> None:
        self._begin("stop and start of all")
        group = self._in_some_order()
        self._availability.excuse()
        self._stop(group, kills=self._choices.random() < 0.2)
        self._pass(1.0)
        self._start(group)
        self._availability.expect()

    def _begin(self, step: str) -> None:
        self.count(f"platform: {step}")
        self.trace.note(self.clock.now, f"platform: {step}")

    def _in_some_order(self) -> list[Process]:
        group = self._group
        return self._choices.choice((group[:], group[::-1], self._choices.sample(group, len(group))))

    # --- start, probe and signal ----------------------------------------------------------------------------------

    def _add(self, count: int) -> None:
        self._start([self._unused.pop(0) for _ in range(count)])

    def _start(self, processes: Sequence[Process]) -> None:
        """Start servers, and wait until they are ready."""
        self._group += processes
        for process in processes:
            self.gossip.point_at(process.id, (other.id for other in self._group))
            life = self._lives[process.id] = Lifecycle(process, self._stop_timeout)
            self.clock.later(self._choices.uniform(0.2, 0.6), life.start)
            self._note(process, "is started")
        self._await_ready(processes)
        self._may_kill = True

    def _await_ready(self, processes: Sequence[Process]) -> None:
        self._await(Invariant.READINESS, partial(self._probe, processes))

    def _probe(self, processes: Sequence[Process]) -> str:
        for process in processes:
            if why := self._lives[process.id].why_not_ready():
                return f"{process.id} is not ready: {why}"
        return ""

    def _stop(self, processes: Sequence[Process], *, kills: bool = False) -> None:
        """Send a signal to servers, and wait until they have ended."""
        self._may_kill &= not kills
        within_s = self._signals_within_s if len(processes) > 1 else 0.0
        for process in processes:
            self._group.remove(process)
            self._note(process, "gets SIGKILL" if kills else "gets SIGTERM")
            end = partial(self._end, process, is_silent=kills and self._hosts_vanish)
            signal = end if kills else partial(self._lives[process.id].terminate, end, leaves=self._leaves_on_stop)
            self.clock.later(self._choices.uniform(0.0, within_s), signal)
        while any(process.is_alive for process in processes):
            self._pass(self._probe_every_s)

    def _end(self, process: Process, *, is_silent: bool) -> None:
        self._note(process, "ends")
        self.crash(process, 0, is_torn=False, refused_share=0.0 if is_silent else 1.0)

    def _await(self, invariant: Invariant, why_not: Callable[[], str]) -> None:
        deadline = self.clock.now + PATIENCE_S
        while why := why_not():
            if self.clock.now > deadline:
                violated(invariant, f"after {PATIENCE_S:g} s, {why}; {describe_votes(self)}")
            self._pass(self._probe_every_s)

    def _pass(self, seconds: float) -> None:
        until = self.clock.now + seconds
        while self.clock.now < until:
            self.clock.run_until(min(until, self.clock.now + 0.05))
            self._availability.look([process for process in self._group if process.is_alive])

    def _note(self, process: Process, what: str) -> None:
        if self.trace.is_on:
            self.trace.note(self.clock.now, f"platform: {process.id} {what}; {describe_votes(self)}")
