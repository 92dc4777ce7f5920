"""Finds what holds the event loop up: slow handlers, logged with their stack, and the lag of the loop."""

from __future__ import annotations

import sys
import threading
import traceback
from collections import deque
from typing import TYPE_CHECKING, Final

from transport.logs import logger

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable


log = logger("quorate.watch")

HANGS_S: Final = 10.0
"""A handler that logs itself how long it took may run for so long before its stack is logged."""

Running = tuple[str, str, float]
"""A handler at work: the actor's label, the message kind, and when it began."""


class HandlerWatch:
    """Logs handlers that run longer than `slow_s`, and the stack of those that it finds at work.

    The stack can only be read while the handler runs, and then the event loop runs nothing else.  So a thread looks
    every `period_s`.  asyncio's debug mode would give the duration alone, and slows every callback.

    An actor's cell sets `current` before each handler and clears it after.  That is one assignment, so the thread never
    sees half of it.
    """

    def __init__(self, clock: Callable[[], float], *, slow_s: float, period_s: float) -> None:
        self.current: Running | None = None
        self.slow_s = slow_s
        self._clock = clock
        self._period_s = period_s
        self._reported: Running | None = None
        self.excused: Running | None = None
        """A handler that logs itself how long it takes."""
        self._watched_thread = threading.get_ident()
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread.  It finds each handler that runs longer than `slow_s` and `period_s` together."""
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
        frame = sys._current_frames().get(self._watched_thread)
        self._reported = running
        stack = "".join(traceback.format_stack(frame))
        log.warning("%s has been handling %s for %.0f ms, it is at\n%s", actor, kind, elapsed_s * 1000, stack)

    def finished(self, running: Running) -> None:
        """Log a handler that took longer than `slow_s`, unless it does so itself."""
        if running is self.excused:
            return
        actor, kind, began = running
        log.warning("%s took %.0f ms to handle %s", actor, (self._clock() - began) * 1000, kind)

    def _run(self) -> None:
        while not self._stopped.wait(self._period_s):
            self.look()


class LoopLag:
    """How late the event loop calls what is due.

    It has a timer of its own every `period_s`.  The actors' timers call `note`: they show shorter stalls, and cost no
    further wake-ups.
    """

    _PERIODS = 2

    def __init__(self, loop: asyncio.AbstractEventLoop, *, period_s: float) -> None:
        self._loop = loop
        self._period_s = period_s
        self._worst_s = 0.0
        """In the present period."""
        self._recent: deque[float] = deque(maxlen=self._PERIODS)
        """The worst lag of each of the last periods."""
        self._timer = loop.call_later(period_s, self._measure)

    def value_s(self) -> float:
        """The worst lag of the last periods, that of an overdue measurement included."""
        overdue = self._loop.time() - self._timer.when()
        return max(overdue, self._worst_s, *self._recent)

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
