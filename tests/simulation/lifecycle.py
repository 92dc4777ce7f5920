"""What a platform sees of a simulated server: its answer to the probe, and what it does between SIGTERM and its end.

The decisions are the product's: `health_report`, `Readiness` and `Handover`.  The loops around them follow the
reconciler's actor, actors/server/stopping.py and actors/reconciler/leaving.py, with generators in place of coroutines.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from actors.config import STOP_TIMEOUT_DEFAULT_S
from actors.edge.gateway.operations.reports import health_report
from actors.gossip.member import MemberStatus
from actors.gossip.messages import MembersView
from actors.raft.status import raft_view
from actors.reconciler import leaving
from actors.reconciler.actor import WAITING_PASS_S
from actors.reconciler.messages import StopNotice
from actors.reconciler.readiness import Readiness
from actors.reconciler.stop_plan import NOTICE_S, Handover
from actors.server import stopping
from tests.simulation.gossip import CLUSTER_ID
from tests.simulation.process import Process

Task = Iterator[float]
"""Yields the seconds that it sleeps."""

ASK_S: Final = 0.01
"""The longest that a question to another server takes."""
_SOUND_RUNTIME: Final = SimpleNamespace(actors=list, loop_lag_s=float, loop_warnings=list)


class Lifecycle:
    """One run of a server, from the start of its process."""

    def __init__(self, process: Process, stop_timeout: float = STOP_TIMEOUT_DEFAULT_S) -> None:
        self._process = process
        self._stop_timeout = stop_timeout
        self._simulation = process.simulation
        self._gossip = process.simulation.gossip
        self._readiness = Readiness(process.id, process.simulation.weather.policy)

    def start(self) -> None:
        """Start the process."""
        self._process.start()
        self._run(self._await_readiness())

    def why_not_ready(self) -> str:
        """The checks of `/ready` that fail; "" for a server that is ready."""
        if not self._process.is_up:
            return "it does not answer"
        report = self.health()
        return "" if report["ready"] else "; ".join(check["detail"] for check in report["checks"] if not check["ok"])

    def health(self) -> dict[str, Any]:
        """The answer to `health` of a server that is up."""
        process = self._process
        identity = SimpleNamespace(id=process.id, name=process.id, cluster_id=CLUSTER_ID, replaced="")
        survivor = SimpleNamespace(warnings=[], can_auto_recover=False)
        server: Any = SimpleNamespace(
            identity=identity, system=_SOUND_RUNTIME, is_starting=False, container_warnings=list, survivor=survivor
        )
        members = MembersView(self._gossip.seen_by(process.id), process.id)
        return health_report(server, process.status(), members, self._readiness.why_wait)

    def terminate(self, end: Callable[[], None], *, leaves: bool) -> None:
        """Take SIGTERM, and call `end` when the process would exit."""
        self._run(self._stop(end, leaves=leaves))

    def _await_readiness(self) -> Task:
        while self._readiness.why_wait:
            if leader := self._leader():
                reasons = leader.reconciling.reasons
                view = raft_view(leader.server.core)
                yield self._ask_s()
                self._readiness.look(self._process.local_now(), view, reasons)
            yield WAITING_PASS_S

    def _stop(self, end: Callable[[], None], *, leaves: bool) -> Task:
        deadline = self._simulation.clock.now + self._stop_timeout
        yield from self._until(deadline - stopping.ANSWERS_S, self._resign(leaves=leaves))
        yield from self._until(deadline, self._hand_over())
        yield self._ask_s()
        end()

    def _resign(self, *, leaves: bool) -> Task:
        process = self._process
        self._run(self._repeat_notice())
        handover = Handover(process.id, self._simulation.weather.policy, leaves, process.local_now())
        while True:
            members = self._gossip.seen_by(process.id)
            others = process.reconciling.notices.stopping(process.local_now(), members)
            view = raft_view((self._leader() or process).server.core)
            yield self._ask_s()
            step = handover.next(process.local_now(), members, others, view)
            if step.kind in ("leave", "stop"):
                break
            if step.successor is not None:
                yield from self._transfer(step.successor.id)
            if step.successor is None or process.leads:
                yield stopping.STEP_S
        if step.kind == "leave":
            yield from self._leave()

    def _repeat_notice(self) -> Task:
        while True:
            self._give_notice()
            yield NOTICE_S / 2

    def _give_notice(self) -> None:
        members = self._gossip.seen_by(self._process.id)
        own = next(member for member in members if member.id == self._process.id)
        for member in members:
            if member.status not in (MemberStatus.FAILED, MemberStatus.LEFT) and (other := self._reach(member.id)):
                other.later(self._ask_s() / 2, partial(other.reconciling.hear, StopNotice(own.id, own.incarnation)))

    def _leave(self) -> Task:
        id_ = self._process.id
        self._gossip.announce(id_, MemberStatus.LEAVING)
        while not any(other.has_taken_out(id_) for other in self._simulation.processes.values()):
            yield from self._hand_over()
            yield leaving.POLL_S
        self._gossip.announce(id_, MemberStatus.LEFT)
        self._simulation.count("left on SIGTERM")
        yield ASK_S

    def _hand_over(self) -> Task:
        while self._process.leads:
            has_tried = False
            for sleep_s in self._transfer(""):
                has_tried = True
                yield sleep_s
            if not has_tried:
                return

    def _transfer(self, target: str) -> Task:
        self._process.transfer(target)
        while self._process.server.core.handover.is_under_way:
            yield stopping.POLL_S

    def _leader(self) -> Process | None:
        """The server that this one takes for the leader, if it answers."""
        return self._reach(self._process.server.believed_leader or "") if self._process.is_up else None

    def _reach(self, id_: str) -> Process | None:
        other = self._simulation.processes.get(id_)
        return other if other and other.is_up else None

    def _ask_s(self) -> float:
        return self._simulation.rng.uniform(0.0, ASK_S)

    def _until(self, deadline: float, task: Task) -> Task:
        for sleep_s in task:
            yield sleep_s
            if self._simulation.clock.now >= deadline:
                self._simulation.count("stop ran out of time")
                return

    def _run(self, task: Task) -> None:
        if (sleep_s := next(task, None)) is not None:
            self._process.later(sleep_s, partial(self._run, task))
