"""A supervisor starts a group of actors, restarts those that crash, and stops them in reverse order.

The design follows Erlang/OTP. An actor does not try to recover from an unexpected error. It crashes instead, and its
supervisor replaces it with a fresh instance, so that a fault in one actor does not have to stop the whole server. The
actors of a supervisor are called its children.

1. Children start in order: each child starts after the `on_start` of the previous child has finished. If a child fails
   at its very first start, the supervisor stops the earlier children and passes the error to the caller. Restarting
   would not help with such an error, for example a port that is already in use.
2. The strategy decides which children are restarted. `one_for_one` restarts only the child that crashed. `rest_for_one`
   also restarts every child that was started after it.
3. The delay before a restart grows with each consecutive crash of a child. The delay is reset when the child has run
   for `calm_s` seconds without crashing.
4. If the children together crash more than `intensity` times within `period_s` seconds, restarting is evidently not
   helping, and the supervisor gives up. It gives up at the first crash if the error is final, because that error would
   only occur again.
5. An actor that an operator kills, or that raises `StartAnew` to ask for a restart, is restarted immediately. Neither
   case counts as a crash.

`RestartPolicy` makes these decisions, and `Supervisor` carries them out in a single task. That task first deals with
every crash by stopping the affected children, then waits for the delay, and then starts the stopped children in order.
A child's `ActorCell` (system.py) holds its state and its mailbox across restarts. A child's incarnations are numbered
from 1. To *escalate* is to give up, and to tell the supervisor's owner so.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum
from math import inf
from typing import TYPE_CHECKING, Any

from attrs import frozen
from msgspec import Struct
from tenacity import RetryCallState, Retrying
from tenacity.wait import wait_exponential

from actors.runtime.actor import StartAnew
from actors.runtime.system import ActorState, OperatorKill
from transport.errors import QuorateError
from transport.telemetry.logs import describe_error, logger

if TYPE_CHECKING:
    import random
    from collections.abc import Sequence

    from actors.runtime.actor import Actor, Context
    from actors.runtime.system import ActorCell, System

log = logger("quorate.supervisor")


class Strategy(StrEnum):
    """Which children are restarted with a crashed one."""

    ONE_FOR_ONE = "one_for_one"
    REST_FOR_ONE = "rest_for_one"


@frozen
class RestartLimits:
    """How many crashes a supervisor accepts, and how long it waits before a restart."""

    intensity: int = 3
    period_s: float = 30.0
    first_delay_s: float = 0.04
    delay_growth: float = 4.0
    delay_max_s: float = 5.0
    calm_s: float = 60.0
    """This is longer than `period_s`. Otherwise a child that crashes just too rarely for the supervisor to give up
    could have its delay reset, and would never reach the longest one."""


class RestartChildren(Struct, frozen=True):
    """Stop `children`, the last one first, wait, and start them in order."""

    children: tuple[str, ...]
    delay_s: float
    crashes: int
    """Crashes counted within the period, this one included."""


class Escalate(Struct, frozen=True):
    """Give up; `reason` says why in one line."""

    reason: str


Decision = RestartChildren | Escalate


class _CrashStreak(Struct):
    in_a_row: int = 0
    last_crash: float = -inf


class RestartPolicy:
    """Decides about restarts for one supervisor.  `children` are named in the order they are started."""

    def __init__(self, strategy: Strategy, children: Sequence[str], limits: RestartLimits, rng: random.Random) -> None:
        self.strategy = strategy
        self.limits = limits
        self._children = tuple(children)
        self._crashes: deque[float] = deque()
        self._streaks = {child: _CrashStreak() for child in children}
        self._rng = rng
        self._backoff = wait_exponential(
            multiplier=limits.first_delay_s, exp_base=limits.delay_growth, max=limits.delay_max_s
        )
        self._attempt = RetryCallState(Retrying(), None, (), {})
        """tenacity computes the delay from the attempt number of this object. Nothing else of it is used."""

    def affected(self, child: str) -> tuple[str, ...]:
        """The children that are restarted with `child`, in the order they are started."""
        if self.strategy is Strategy.ONE_FOR_ONE:
            return (child,)
        return self._children[self._children.index(child) :]

    def crashed(self, child: str, now: float, error: str) -> Decision:
        """Decide after a crash at `now`, in monotonic seconds."""
        while self._crashes and now - self._crashes[0] > self.limits.period_s:
            self._crashes.popleft()
        self._crashes.append(now)
        if len(self._crashes) > self.limits.intensity:
            return Escalate(
                f"{len(self._crashes)} crashes within {self.limits.period_s:g} s, most recently in {child}: {error}"
            )
        return RestartChildren(self.affected(child), self._delay_s(self._streaks[child], now), len(self._crashes))

    def killed(self, child: str) -> RestartChildren:
        """Decide after the end of an incarnation that did not crash."""
        return RestartChildren(self.affected(child), 0.0, len(self._crashes))

    def _delay_s(self, streak: _CrashStreak, now: float) -> float:
        if now - streak.last_crash > self.limits.calm_s:
            streak.in_a_row = 0
        streak.in_a_row += 1
        streak.last_crash = now
        self._attempt.attempt_number = streak.in_a_row
        # The jitter is added here, because tenacity's would not come from `rng`, and so could not be repeated by a
        # seed.
        return self._backoff(self._attempt) * self._rng.uniform(0.5, 1.0)


class GaveUp(QuorateError):  # noqa: N818
    """A supervisor has given up."""

    exit_code = 70  # EX_SOFTWARE in sysexits.h


class _SiblingCrashed(Exception):  # noqa: N818 - no error of the actor
    """The start of an actor was broken off, since one that it may depend on has crashed."""


class ChildSpec(Struct, frozen=True):
    """One child: its actor's name, how to make an incarnation, and how long its `on_start` and `on_stop` may take."""

    name: str
    factory: Callable[[Context], Actor]
    start_timeout_s: float = 60.0
    stop_timeout_s: float = 5.0


class Supervisor:
    """Keeps `children` running.  `on_escalate(line)` is called once, when it gives up after a successful start."""

    def __init__(
        self,
        system: System,
        name: str,
        *,
        strategy: Strategy,
        children: Sequence[ChildSpec],
        on_escalate: Callable[[str], None],
        limits: RestartLimits | None = None,
    ) -> None:
        self.name = name
        self._system = system
        self._specs = {spec.name: spec for spec in children}
        self._cells = {
            spec.name: system.add(spec.name, spec.factory, supervisor=name, on_crash=self._on_crash)
            for spec in children
        }
        self._policy = RestartPolicy(strategy, list(self._specs), limits or RestartLimits(), system.rng)
        self._on_escalate = on_escalate
        self._crashes: deque[tuple[ActorCell, BaseException]] = deque()
        """Crashes that have not been dealt with."""
        self._wanted: set[str] = set()
        """The children that `start` was called for. After a crash, `rest_for_one` must not start later ones too
        early."""
        self._down: set[str] = set()
        """Children to start, for the first time or again."""
        self._not_before = 0.0
        """When the present back-off ends."""
        self._crashed = asyncio.Event()
        """Wakes the task from its delay when another child crashes."""
        self._work: asyncio.Task[None] | None = None
        """The task that runs `_bring_up`, or None while there is nothing to do. There is never more than one."""
        self._starting: ActorCell | None = None
        """The child whose `on_start` is running."""
        self._stopping = False
        """Whether the supervisor has been stopped or has given up. It then starts no child again."""
        self._why_stopped = f"supervisor {name} was stopped"
        system.add_supervisor(self)

    async def start(self, *, through: str = "") -> None:
        """Start all children, or those up to `through` and, in a second call, the rest.

        If a child fails at its first start, all are stopped and its error is raised. After too many crashes, or if the
        supervisor has been stopped, this raises GaveUp.
        """
        while self._work is not None:
            # Children that have crashed since an earlier call are restarted before others are started.
            await asyncio.wait({self._work})
        if self._stopping:
            raise GaveUp(self._why_stopped)
        names = list(self._specs)
        self._wanted.update(names[: names.index(through) + 1] if through else names)
        self._down.update(name for name in self._wanted if self._cells[name].state is ActorState.WAITING)
        self._work = self._system.loop.create_task(self._bring_up(), name=f"supervisor {self.name}")
        try:
            await self._work
        except BaseException:
            await self.stop()
            raise
        # From here on there is no caller to raise an error to, so `_work_done` reports it through `on_escalate`.
        self._work = None
        self._work_on_crashes()

    async def stop(self) -> None:
        """Stop all children for good, the last one first."""
        self._stopping = True
        if self._work is not None and not self._work.done():
            self._work.cancel()
            await asyncio.wait({self._work})
        for name, cell in reversed(self._cells.items()):
            await cell.stop(self._specs[name].stop_timeout_s, server_stops=True)
            if cell.state is not ActorState.CLOSED:
                cell.close()

    def view(self) -> dict[str, Any]:
        """The supervisor and its children as plain data."""
        children = [
            {key: row[key] for key in ("name", "incarnation", "state", "restarts", "last_error")}
            for row in (cell.view() for cell in self._cells.values())
        ]
        return {"name": self.name, "strategy": str(self._policy.strategy), "children": children}

    def _on_crash(self, cell: ActorCell, error: BaseException) -> None:
        self._crashes.append((cell, error))
        self._crashed.set()
        if self._starting is not None and self._starting.name in self._policy.affected(cell.name):
            # The starting child may be waiting for the crashed one, which the single task can restart only after this
            # start has ended. So the start is broken off, instead of waiting for its timeout.
            self._starting.crash(_SiblingCrashed(f"{cell.label} crashed"))
        self._work_on_crashes()

    def _work_on_crashes(self) -> None:
        if self._crashes and self._work is None and not self._stopping:
            self._work = self._system.loop.create_task(self._bring_up(), name=f"supervisor {self.name}")
            self._work.add_done_callback(self._work_done)

    def _work_done(self, task: asyncio.Task[None]) -> None:
        """Give up if the task has failed. Otherwise, deal with any crash that has come while the task was ending."""
        self._work = None
        if not task.cancelled() and (error := task.exception()):
            self._stopping = True
            self._why_stopped = (
                str(error) if isinstance(error, GaveUp) else f"supervisor {self.name}: {describe_error(error)}"
            )
            self._on_escalate(self._why_stopped)
        self._work_on_crashes()

    async def _bring_up(self) -> None:
        """Work until all wanted children run.  Raises GaveUp, or the error of a child's very first start."""
        while self._crashes or self._down:
            self._crashed.clear()
            pause_s = self._not_before - self._system.clock()
            if self._crashes:
                await self._take_down(*self._crashes.popleft())
            elif pause_s > 0:
                # Another crash ends the back-off early, to be dealt with.
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._crashed.wait(), pause_s)
            else:
                await self._start_next()

    async def _start_next(self) -> None:
        """Start the first child that is down. A failure counts as a crash, except at the child's very first start."""
        name = next(name for name in self._specs if name in self._down)
        cell = self._starting = self._cells[name]
        try:
            await cell.start(self._specs[name].start_timeout_s)
        except _SiblingCrashed as reason:
            log.info("the start of %s was interrupted: %s", cell.label, reason)
        except Exception as error:
            if cell.incarnation == 1 and not self._crashes:
                # No other child has crashed, so this one has failed by itself, and a restart would not help (rule 1).
                raise
            self._crashes.append((cell, error))
        finally:
            self._starting = None
        # Even a child that has failed to start leaves `_down`. `_take_down` cleans up after it, and adds it again.
        self._down.discard(name)

    async def _take_down(self, cell: ActorCell, error: BaseException) -> None:
        """Stop a crashed child and those that are restarted with it, and set the back-off."""
        if cell.state is not ActorState.CRASHED:
            # It has already been stopped, as part of the restart for another child's crash.
            return
        decision = self._decide(cell, error)
        if isinstance(decision, Escalate):
            await cell.stop(self._specs[cell.name].stop_timeout_s)
            cell.give_up()
            raise GaveUp(f"supervisor {self.name} gave up: {decision.reason}")
        for name in reversed(decision.children):
            await self._cells[name].stop(self._specs[name].stop_timeout_s)
        self._down.update(self._wanted.intersection(decision.children))
        self._not_before = max(self._not_before, self._system.clock() + decision.delay_s)

    def _decide(self, cell: ActorCell, error: BaseException) -> Decision:
        if isinstance(error, OperatorKill):
            log.warning("actor %s was killed by an operator", cell.label)
            return self._policy.killed(cell.name)
        if isinstance(error, StartAnew):
            log.warning("actor %s is restarting: %s", cell.label, error)
            return self._policy.killed(cell.name)
        if isinstance(error, QuorateError) and error.is_final:
            return Escalate(f"{cell.name}: {error}")
        decision = self._policy.crashed(cell.name, self._system.clock(), describe_error(error))
        if isinstance(decision, Escalate):
            log.critical("actor %s crashed: %s", cell.label, describe_error(error), exc_info=error)
        else:
            log.error(
                "actor %s crashed (%d in %g s; the supervisor gives up at %d): %s; starting again in %.0f ms: %s",
                cell.label,
                decision.crashes,
                self._policy.limits.period_s,
                self._policy.limits.intensity + 1,
                describe_error(error),
                decision.delay_s * 1000,
                ", ".join(name for name in decision.children if name in self._wanted),
                exc_info=error,
            )
        return decision
