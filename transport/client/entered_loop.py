"""An event loop on a thread of its own, which other threads enter to begin their calls.

A thread that handed each call to the loop's thread, and waited for the answer, would cost two thread switches.  Here
it begins the call itself, while the loop waits for I/O.  So there is one switch, when the answer has come.

Only one thread at a time may run what belongs to a loop.  So the loop holds a lock, and gives it back while it waits.

Under gevent the threads of a program are greenlets, and `select` has no epoll.  The loop uses the originals.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from threading import get_ident
from typing import Any, TypeVar, TypeVarTuple

from transport.util.greenlets import original

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class EnteredLoop(asyncio.SelectorEventLoop):
    """`start` runs it, `enter` runs a function as if the loop did, and `end` stops it."""

    def __init__(self) -> None:
        self._entrance = original("_thread", "RLock")()
        """An RLock, since only its holder can release one."""
        self._is_waiting = False
        self._inside = 0
        """The thread that runs what belongs to the loop, unless that is the loop itself."""
        self._runner = 0
        self._signals: list[Any] = []
        self._is_ending = False
        self._running = original("_thread", "allocate_lock")()
        """Held as long as the loop runs."""
        super().__init__(_make_selector(self))
        # In debug mode it would refuse what a thread schedules that has entered.
        self.set_debug(False)

    def start(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run the loop on a thread of its own until `end`.  last: the cleanup to run then."""
        self._running.acquire()
        original("_thread", "start_new_thread")(self._run, (last,))

    def _run(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        with self._entrance:
            self._runner = get_ident()
            try:
                self.run_forever()
            finally:
                try:
                    self.run_until_complete(last())
                finally:
                    self.close()
                    self._wake()
                    self._runner = 0  # the next thread may get the same number
                    self._running.release()

    def end(self) -> None:
        """Stop the loop.  Safe at any moment, also from the garbage collector inside `enter`."""
        with suppress(RuntimeError):  # it has ended
            self.call_soon_threadsafe(self._end)

    def _end(self) -> None:
        if not self._is_ending:
            self._is_ending = True
            self.stop()

    def join(self, timeout_s: float) -> None:
        """Wait until the loop has stopped."""
        if self._running.acquire(timeout=timeout_s):
            self._running.release()

    def enter(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run a function here and now, as if the loop ran it.  It must not wait."""
        if get_ident() in (self._inside, self._runner):
            # Python collects garbage at any moment, also while this thread has the lock.
            raise RuntimeError("a blocking client cannot be used in __del__ or a finalizer: use it in a `with`")
        try:
            with self._entrance:
                try:
                    self._inside = get_ident()
                    return function(*arguments)
                finally:
                    self._inside = 0
        except BaseException:
            # Python 3.14 keeps the lock if a signal's handler raises as `with` begins.
            with suppress(RuntimeError):
                self._entrance.release()
            raise

    def give(self, signal: Any) -> None:
        """Wake a thread once the loop is idle: woken earlier, it would only wait for the GIL."""
        if self._is_waiting:
            signal.release()
        else:
            self._signals.append(signal)

    def _wake(self) -> None:
        signals, self._signals = self._signals, []
        for signal in signals:
            signal.release()

    def wait(self, select: Callable[[float | None], T], timeout: float | None) -> T:
        """Wait for I/O with the lock released, so that other threads can enter."""
        self._is_waiting = True
        self._entrance.release()
        self._wake()
        try:
            return select(timeout)
        finally:
            self._entrance.acquire()
            self._is_waiting = False

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback, and wake the loop if it is idle."""
        if self._is_waiting:
            return self.call_soon_threadsafe(callback, *args, context=context)
        return super().call_soon(callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a timer, and wake the loop if it is idle, so that it recomputes its timeout."""
        handle = super().call_at(when, callback, *args, context=context)
        if self._is_waiting:
            self.call_soon_threadsafe(_nothing)
        return handle


def _make_selector(loop: EnteredLoop) -> Any:
    epoll: type[Any] = original("selectors", "EpollSelector")

    class Selector(epoll):  # type: ignore[misc]
        def select(self, timeout: float | None = None) -> Any:
            return loop.wait(super().select, timeout)

    return Selector()


def _nothing() -> None:
    """Only wakes the loop."""
