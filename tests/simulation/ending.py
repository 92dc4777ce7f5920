"""A run under a platform whose servers have a backup target, and which ends by stopping them all.

Raft's seal and the decisions of a stopping server are the product's.  The loops around them follow
actors/server/stopping.py and actors/backups/final.py.  A backup is the index that its server had applied.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator
from functools import partial
from typing import Final, cast

from attrs import evolve

from actors.config import STOP_TIMEOUT_DEFAULT_S
from actors.raft.core.configuration import Seal
from actors.raft.core.entries import decode_commands
from actors.raft.status import raft_view
from actors.reconciler.stop_plan import Ending, Roll, Verdict
from actors.server import stopping
from tests.simulation.guarded import GuardedProcess
from tests.simulation.invariants import Invariant, violated
from tests.simulation.lifecycle import Lifecycle, Task
from tests.simulation.orchestrator import PlatformRun
from tests.simulation.weather import Weather

SPREADS_S: Final = (0.0, 0.005, 0.02, 0.1, 0.3, 1.0, 3.0, 10.0)
"""Within so many seconds all servers begin to stop."""


class EndingLifecycle(Lifecycle):
    """One run of a server with --backup-to."""

    def __init__(self, process: GuardedProcess) -> None:
        super().__init__(process)
        self._platform = cast("EndingRun", process.simulation)
        self._is_stopping = False
        self._saving_in = 0
        self._saved_in = 0
        """The terms in which this server has begun a final backup, and has ended one."""
        self.verdict: Verdict = "go"

    def _stop(self, end: Callable[[], None], *, leaves: bool) -> Task:
        deadline = self._simulation.clock.now + STOP_TIMEOUT_DEFAULT_S
        self._is_stopping = True
        yield from self._until(deadline - stopping.ANSWERS_S, self._resign(leaves=leaves))
        if not any(other.has_taken_out(self._process.id) for other in self._simulation.processes.values()):
            yield from self._until(deadline - stopping.LAST_HANDOVER_S, self._await_final_backup())
        if self.verdict == "go":
            yield from self._until(deadline, self._hand_over())
        yield self._simulation.rng.choice((0.0, 0.01, 0.5))  # it answers its clients, and votes on
        end()

    def _await_final_backup(self) -> Task:
        process = self._process
        ending = Ending(process.id, process.local_now())
        while True:
            roll = yield from self._call_roll()
            members = self._gossip.seen_by(process.id)
            noticed = process.reconciling.notices.stopping(process.local_now(), members)
            self.verdict = ending.next(process.local_now(), members, noticed, roll)
            if self.verdict not in ("ask", "wait"):
                return
            if self.verdict == "ask" and self._platform.life_of(roll.view.local).want_final_backup():
                ending.hear_saved(process.local_now())
            yield stopping.STEP_S

    def _call_roll(self) -> Generator[float, None, Roll]:
        views = [raft_view(self._process.server.core)]
        stops: dict[str, bool] = {}
        asked: set[str] = set()
        while voters := [one.id for one in Roll.best(views).servers if one.voter and one.id not in asked]:
            asked.add(voter := self._simulation.rng.choice(voters))
            yield self._ask_s()
            if other := self._reach(voter):
                views.append(raft_view(other.server.core))
                stops[voter] = self._platform.life_of(voter)._is_stopping
        yield self._ask_s()
        return Roll(Roll.best(views), stops)

    def want_final_backup(self) -> bool:
        """A stopping server asks; returns whether the backup is stored."""
        if not self._process.is_up or not self._process.server.core.leader.is_established:
            return False
        term = self._process.server.core.state.engine.term
        if self._saving_in != term:
            self._saving_in = term
            self._run(self._save(term))
        return self._saved_in == term

    def _save(self, term: int) -> Task:
        server = self._process.server
        if not server.configuration.seal:
            yield from self._set(term, "closed")
        while server.applier.applied < server.configuration_index:
            yield stopping.POLL_S
        if server.core.state.engine.term != term or not server.leads:
            return
        if server.configuration.seal == "closed":
            index = server.applier.applied
            self._platform.backup_begins(self._process)
            yield self._simulation.rng.choice((0.0, 0.05, 1.0))
            self._platform.final_index = index
            yield from self._set(term, "saved")
        self._saved_in = term

    def _set(self, term: int, seal: Seal) -> Task:
        while not self._process.server.core.seal(self._process.local_now(), term, seal):
            yield stopping.POLL_S
        self._simulation.count(f"seal: {seal}")
        self._process.wake()


class EndingRun(PlatformRun):
    """A cold start, a replacement that must not seal, and the end."""

    LIFECYCLE = EndingLifecycle
    final_index = 0
    _kills_leader = False
    _last_command = 0
    """The index of the last committed entry with commands."""

    def _draw_weather(self, rng: random.Random) -> Weather:
        weather = super()._draw_weather(rng)
        return evolve(weather, voters=rng.choice((1, 2, 3, 3, 4, 5, 7)), policy=evolve(weather.policy, backs_up=True))

    def life_of(self, id_: str) -> EndingLifecycle:
        """The present run of a server."""
        return cast("EndingLifecycle", self._lives[id_])

    def run(self) -> None:
        """The whole story.  Raises Violation."""
        with self.virtual_world():
            self.network.kind = "reliable"
            self.network.heal()
            self.gossip.heal()
            self._add(self.weather.voters)
            self._availability.expect()
            if len(self._group) >= 3 or self._leaves_on_stop:
                self._choices.choice((self._surge, partial(self._replace, starts_first=True, kills=False)))()
            if self.counts["seal: closed"]:
                violated(Invariant.AVAILABILITY, "a replacement has sealed the cluster")
            self._availability.excuse()
            self._end_all()

    def backup_begins(self, leader: GuardedProcess) -> None:
        """In some runs the leader dies now, if the others are a quorum without it."""
        voters = [id_ for id_, votes in leader.members().items() if votes]
        others = [id_ for id_ in voters if id_ != leader.id and self.processes[id_].is_alive]
        if self._kills_leader and sum(self.life_of(id_).verdict in ("ask", "wait") for id_ in others) * 2 > len(voters):
            self._kills_leader = False
            self.count("leader killed during the final backup")
            self._group.remove(leader)
            self.clock.later(0.0, partial(self._end, leader, is_silent=False))

    def _end_all(self) -> None:
        within_s = self._choices.choice(SPREADS_S)
        self._kills_leader = self._choices.random() < 0.3
        group = self._group[:]
        for process in group:
            end = partial(self._end, process, is_silent=False)
            stop = partial(self.life_of(process.id).terminate, end, leaves=self._leaves_on_stop)
            self.clock.later(self._choices.uniform(0.0, within_s), partial(self._signal, process, stop))
        while any(process.is_alive for process in group):
            self._pass(0.05)
        verdicts = {process.id: self.life_of(process.id).verdict for process in self._group}
        if not self.final_index or not {*verdicts.values()} <= {"go", "saved"}:
            violated(Invariant.NO_WRITE_LOST, f"no final backup, or not all know of it: {verdicts}")
        if self._last_command > self.final_index:
            violated(Invariant.NO_WRITE_LOST, f"entry {self._last_command} is not in the backup of {self.final_index}")

    def _signal(self, process: GuardedProcess, stop: Callable[[], None]) -> None:
        self._note(process, "gets SIGTERM")
        if process.is_alive:
            stop()

    def _end(self, process: GuardedProcess, *, is_silent: bool) -> None:
        if process.is_up:
            state = process.server.core.state
            entries = state.journal.entries(state.journal.anchor_index + 1, state.engine.commit)
            commands = [index for data, index, _ in entries if decode_commands(data)]
            self._last_command = max([self._last_command, *commands])
        super()._end(process, is_silent=is_silent)
