"""Finds code that blocks the event loop, and measures how late the loop is.

`HandlerWatch` has a thread that wakes up regularly for a look. It logs the stack of an actor's handler that runs for
too long (`look`), and that of any other code which blocks the loop, such as the program's own (`look_at_loop`). A slow
handler that ends between two looks is logged without a stack (`finished`). `LoopLag` measures by how much timers are
late, which gossip needs in order not to blame other servers for this server's delays.

No code is blamed for a stall during which the process has had too little processor time (`Starvation`), unless
that stall lasts for HANGS_S.
"""

import sys
import threading
import traceback
from collections import deque
from contextlib import suppress
from math import inf
from time import monotonic, process_time
from typing import TYPE_CHECKING, Final, NamedTuple

from transport.system.threads import waits_of_this_thread
from transport.telemetry.logs import logger

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

log = logger("quorate.watch")

HANGS_S: Final = 10.0
"""An excused handler, which warns of its own slowness, may run for this long before we log its stack."""
BLOCKED_S: Final = 2.0
"""A loop that stands still for this long is blocked: other servers take this one for dead."""
WARNS_S: Final = 300.0
"""How long `health` mentions a stall after its end. During the stall, the server cannot answer `health` at all."""
_STARVED_LOG_S: Final = 60.0
_WINDOW_MIN_S: Final = 2.0
"""A container's limit takes the processor away in bursts, so a short stall is judged together with the time before."""
_SAMPLES: Final = 240
_STARVED_SHARE: Final = 0.4
"""A process that gets at most this share of the time that it wants is starved."""

Running = tuple[str, str, float]
"""A handler at work: the actor's label, the message kind, and when it began."""


def stack_of(thread: int) -> traceback.StackSummary:
    """Where another thread is."""
    return traceback.extract_stack(sys._current_frames().get(thread))


class HandlerWatch:
    """Logs handlers that run longer than `slow_s`, and the stack of those that it finds at work.

    The stack can only be read while the handler runs, and then the event loop runs nothing else.  So a thread looks
    every `period_s`.  asyncio's debug mode would give the duration alone, and slows every callback.

    system.py sets `current` before each handler and clears it afterwards. That is one assignment, so the thread never
    sees half of it. Each call of a handler gets a new tuple, so `is` tells the calls apart.
    """

    def __init__(self, clock: Callable[[], float], *, slow_s: float, period_s: float) -> None:
        self.current: Running | None = None
        self.slow_s = slow_s
        self._clock = clock
        self._period_s = period_s
        self._reported: Running | None = None
        """The handler whose stack was logged last, so that it is logged only once."""
        self.excused: Running | None = None
        """The latest handler that has called `excuse` (actor.py), because it logs its own warning if it is slow.
        Persistence does that for a slow disk."""
        self.explain: Callable[[], str] = lambda: ""
        """Returns a known cause of a blocked loop with its remedy, or "". actors/server/wiring.py sets it for a
        program's own state machine, which may hang in an entry."""
        self.overdue_s: Callable[[], float] = lambda: 0.0
        """How overdue the loop's next measurement of its lag is. system.py sets this to `LoopLag.overdue_s`."""
        self._late_looks = 0
        """How many looks in a row have found the loop late."""
        self._stall: tuple[float, float, str] = (-inf, 0.0, "")
        """The latest stall: when it was last seen, how long it had lasted, and the name of the blocking function."""
        self._owes_stack = False
        """Whether the latest stall was put down to a lack of processor time. If it lasts, its stack is logged too."""
        self._watched_thread = threading.get_ident()
        """The event loop's thread, in which this object has to be created."""
        self.starvation = Starvation(period_s)
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread. It is sure to find each handler that runs for longer than `slow_s + period_s`."""
        self._thread = threading.Thread(target=self._run, name="quorate-watch", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """End the thread."""
        self._stopped.set()
        if self._thread is not None:
            self._thread.join()

    def look(self) -> None:
        """Log the handler at work with its stack, once, if it has run for too long."""
        running = self.current
        if running is None or running is self._reported:
            return
        actor, kind, began = running
        elapsed_s = self._clock() - began
        if elapsed_s < (HANGS_S if running is self.excused else self.slow_s):
            return
        # A handler that hangs needs its stack even on a starved server.
        if elapsed_s < HANGS_S and self.starvation.explains(elapsed_s):
            return
        stack = "".join(stack_of(self._watched_thread).format())
        self._reported = running
        log.warning(
            "%s has been handling %s for %.0f ms, and is currently at\n%s", actor, kind, elapsed_s * 1000, stack
        )

    def look_at_loop(self) -> None:
        """Log a blocked loop with its stack, once. The blocking code may be the program's, outside of any handler."""
        # Looks are counted instead of seconds. If the whole process was suspended, the loop is very late although no
        # code has blocked it. This thread has then stood still too, and counts only one late look.
        self._late_looks = self._late_looks + 1 if self.overdue_s() >= self._period_s else 0
        blocked_s = self._late_looks * self._period_s
        if blocked_s < BLOCKED_S:
            return
        _, _, where = self._stall
        is_first_look = blocked_s - self._period_s < BLOCKED_S
        if is_first_look or (self._owes_stack and blocked_s >= HANGS_S):
            stack = stack_of(self._watched_thread)
            where, self._owes_stack = stack[-1].name, False
            if why := self.explain():
                log.error("%s. It is currently at\n%s", why, "".join(stack.format()))
            elif is_first_look and self.current is None and self.starvation.explains(blocked_s):
                self._owes_stack = True
            elif self.current is None:  # Otherwise `look` logs the stack, with the handler's name.
                log.warning(
                    "the event loop has been blocked for %.0f s, and this server cannot respond until the loop "
                    "continues. Move blocking calls to a thread. The loop is currently at\n%s",
                    blocked_s,
                    "".join(stack.format()),
                )
        self._stall = (self._clock(), blocked_s, where)

    def warnings(self) -> list[str]:
        """A line for `health` about a recent stall."""
        seen_at, blocked_s, where = self._stall
        ago_s = self._clock() - seen_at
        line = f"the event loop was blocked for {blocked_s:.0f} s or more in {where}(), {ago_s:.0f} s ago"
        return [line] if ago_s < WARNS_S else []

    def finished(self, running: Running) -> None:
        """Log how long a slow handler took. The caller has checked that it took at least `slow_s`."""
        if running is self.excused:
            return
        actor, kind, began = running
        took_s = self._clock() - began
        if not self.starvation.explains(took_s):
            log.warning("%s took %.0f ms to handle %s", actor, took_s * 1000, kind)

    def _run(self) -> None:
        while not self._stopped.wait(self._period_s):
            # The thread has to outlive a shortage of memory.
            with suppress(MemoryError):
                self.starvation.sample()
                self.look()
                self.look_at_loop()


class _Sample(NamedTuple):
    """A moment, with the totals up to it in seconds."""

    at: float
    ran_s: float
    waited_s: float
    suspended_s: float


class Starvation:
    """Tells whether a stall came from a lack of processor time, so that neither code nor disk is blamed.

    Little processor time alone proves nothing, because a handler that waits for a lock or a disk uses little too. So we
    count the time in which the event loop's thread could have run but was not allowed to. Linux reports how long a
    thread has waited for a processor, also under a container's limit. A suspended process shows by its late samples.

    Create it in the event loop's thread. Another thread calls `sample` every `period_s`.
    """

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._waited_s = waits_of_this_thread()
        self._samples = deque([_Sample(monotonic(), process_time(), self._waited_s() or 0.0, 0.0)], _SAMPLES)
        self._warned_at = -inf

    def sample(self) -> None:
        """Note the totals so far."""
        self._samples.append(self._now())

    def explains(self, stall_s: float) -> bool:
        """Whether the process was starved during a stall that lasts until now. If so, this warns once a minute."""
        now, samples = self._now(), self._samples.copy()
        began = now.at - max(stall_s, _WINDOW_MIN_S)
        before = next((one for one in reversed(samples) if one.at <= began), samples[0])
        ran_s = now.ran_s - before.ran_s
        denied_s = max(now.waited_s - before.waited_s, now.suspended_s - before.suspended_s)
        if denied_s < stall_s / 2 or ran_s > _STARVED_SHARE * (ran_s + denied_s):
            return False
        if now.at - self._warned_at >= _STARVED_LOG_S:
            self._warned_at = now.at
            log.warning(
                "this server stalls because it gets too little processor time: in the last %.1f s it ran for %.2f s, "
                "and was kept waiting for %.1f s. Raise its container's CPU limit, or move other work off this "
                "machine. Further stalls with this cause are logged at most once a minute",
                now.at - before.at,
                ran_s,
                denied_s,
            )
        return True

    def _now(self) -> _Sample:
        last, at, ran_s = self._samples[-1], monotonic(), process_time()
        # A sample is also late if a long call in C has kept the GIL, but the process has then been running.
        late_s = at - last.at - self._period_s - (ran_s - last.ran_s)
        return _Sample(at, ran_s, self._waited_s() or last.waited_s, last.suspended_s + max(0.0, late_s))


class LoopLag:
    """Measures how late the event loop calls its timers.

    It has a timer of its own, which fires every `period_s`. That one misses a short stall between two firings. So the
    actors' timers report their lateness too, through `note`, which costs no further wake-ups.
    """

    _PERIODS = 2

    def __init__(self, loop: asyncio.AbstractEventLoop, *, period_s: float) -> None:
        self._loop = loop
        self._period_s = period_s
        self._worst_s = 0.0
        """The worst lag in the current period."""
        self._recent: deque[float] = deque(maxlen=self._PERIODS)
        """The worst lag of each of the last periods."""
        self._timer = loop.call_later(period_s, self._measure)

    def value_s(self) -> float:
        """The worst lag of the last periods and the current one. A timer that is overdue right now counts too."""
        return max(self.overdue_s(), self._worst_s, *self._recent)

    def overdue_s(self) -> float:
        """How late the next measurement is. Any thread may ask."""
        return self._loop.time() - self._timer.when()

    def note(self, due_s: float) -> None:
        """A callback that was due at `due_s`, in the loop's time, runs now."""
        self._worst_s = max(self._worst_s, self._loop.time() - due_s)

    def stop(self) -> None:
        """Stop measuring."""
        self._timer.cancel()

    def _measure(self) -> None:
        self.note(self._timer.when())
        self._recent.append(self._worst_s)
        self._worst_s = 0.0
        self._timer = self._loop.call_later(self._period_s, self._measure)
