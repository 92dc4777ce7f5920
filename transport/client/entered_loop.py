"""An event loop on a thread of its own, which other threads enter to begin their calls.

A thread that handed each call to the loop's thread, and waited for the answer, would cost two thread switches.  Here
it begins the call itself, while the loop waits for I/O.  So there is one switch, when the answer has come.

Only one thread at a time may run what belongs to a loop.  So the loop holds a lock, and gives it back while it waits.

Under gevent the threads of a program are greenlets, and `select` is gevent's.  So the loop takes its thread and
its locks from `original`, which returns what the standard library had before gevent patched it.

A thread waits for its answer on a *signal*, which is a lock that `give` releases. It has nothing to do with the
operating system's signals, whose handlers are mentioned here too.

`EnteredLoop` is the usual loop. `SocketlessLoop` is a variant without sockets, and `RestingLoop` is a variant whose
thread ends whenever it has nothing to do.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from types import SimpleNamespace
from typing import Any, Final, TypeVarTuple
from weakref import WeakSet

from transport.system.forks import in_uwsgi_workers, is_uwsgi_master, tell_forks
from transport.system.greenlets import hub_of_caller, make_signal, original
from transport.system.loops import epoll_selector, portable_selector
from transport.system.threads import watch_this_thread
from transport.util.interrupts import has_interrupted

Ts = TypeVarTuple("Ts")

_THREAD_END_S: Final = 2.0


class EnteredLoop(asyncio.SelectorEventLoop):
    """`start` runs it, `enter` runs a function as if the loop did, and `end` stops it."""

    make_signal = staticmethod(make_signal)

    def __init__(self) -> None:
        self._entrance = original("_thread", "RLock")()
        """The lock that a thread must hold to use the loop. It is an RLock, because only its holder can release one."""
        self.is_held: Callable[[], bool] = self._entrance._is_owned
        """Whether this thread has the lock, so that the loop stands still."""
        self._is_waiting = False
        """Whether the loop waits for I/O. It notices new callbacks and timers only if it is woken then."""
        self._runner = 0
        """The id of the thread that runs the loop, or 0."""
        self._signals: list[Any] = []
        """The signals to release when the loop next waits."""
        self._is_ending = False
        self._running = original("_thread", "allocate_lock")()
        """Held as long as the loop runs."""
        super().__init__(self._make_selector())
        # In debug mode, asyncio refuses `call_soon` from other threads, even from one that has entered.
        self.set_debug(False)

    def _make_selector(self) -> Any:
        return _selector_for(self)

    def start(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run the loop on a thread of its own until `end`.  last: the cleanup to run then."""
        self._running.acquire()
        original("_thread", "start_new_thread")(self._run, (last,))

    def _run(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        with self._entrance:
            self._runner = threading.get_ident()
            try:
                self.run_forever()
            finally:
                try:
                    self.run_until_complete(last())
                finally:
                    self.close()
                    self._wake()
                    self._runner = 0  # A later thread may get the same id, and `enter` would refuse it.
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

    def enter[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run a function here and now, as if the loop ran it.  It must not wait."""
        if self.is_held() or threading.get_ident() == self._runner:
            # Only a finalizer gets here, because Python collects garbage at any moment. The loop's state may be half
            # changed, and the answer could never come while this thread blocks the loop.
            raise RuntimeError(
                "a blocking client cannot be used in __del__ or a finalizer: close it with a `with` block instead"
            )
        try:
            with self._entrance:
                return function(*arguments)
        except BaseException:
            # Python 3.14 keeps the lock if a signal's handler raises as `with` begins. In all other cases the lock is
            # released already, which is the RuntimeError.
            with suppress(RuntimeError):
                self._entrance.release()
            raise

    def is_interrupted(self) -> bool:
        """Whether the caller is a signal's handler that has interrupted `enter`. Ask this only if `is_held()`."""
        if threading.get_ident() == self._runner:
            return False
        # Under gevent, other greenlets of this thread run while the handler waits. Their stacks do not show the
        # interrupted `enter`, so they all count as the handler.
        return hub_of_caller() is not None or has_interrupted(EnteredLoop.enter.__code__)

    def give(self, signal: Any) -> None:
        """Wake a thread once the loop is idle: woken earlier, it would only wait for the GIL."""
        if self._is_waiting or self.is_closed():
            signal.release()
        else:
            self._signals.append(signal)

    def _wake(self) -> None:
        signals, self._signals = self._signals, []
        for signal in signals:
            signal.release()

    def wait[T](self, select: Callable[[float | None], T], timeout: float | None) -> T:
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
        self.end_wait()
        return handle

    def end_wait(self) -> None:
        """End the loop's wait for I/O, if it is idle."""
        if self._is_waiting:
            self.call_soon_threadsafe(_nothing)


class SocketlessLoop(EnteredLoop):
    """A loop for tasks and timers only, on any platform.  It waits for a lock, and so needs no descriptor."""

    def _make_selector(self) -> Any:
        self._alarm = alarm = original("_thread", "allocate_lock")()

        def select(timeout: float | None) -> list[object]:
            self.wait(lambda seconds: alarm.acquire(timeout=-1 if seconds is None else seconds), timeout)
            return []

        return SimpleNamespace(select=select, close=_nothing)

    def _make_self_pipe(self) -> None:
        """Do nothing. asyncio would create a pair of sockets here to wake the loop, but `_alarm` does that."""

    _close_self_pipe = _make_self_pipe

    def _write_to_self(self) -> None:
        with suppress(RuntimeError):  # The loop has been woken already.
            self._alarm.release()


class RestingLoop(EnteredLoop):
    """The loop in uWSGI's master, which must have no thread when it forks (transport/system/forks.py).

    The loop has a thread only while it is needed: while a caller waits for a signal or a future, or while `is_busy()`,
    as during a lock's renewals. Otherwise the loop rests, and keeps its sockets and timers. `_resume` starts a new
    thread for it, and `rest` ends that thread. Once the process is no longer the master, the thread stays.
    """

    def __init__(self, is_busy: Callable[[], bool]) -> None:
        super().__init__()
        self._is_busy = is_busy
        self._switch = original("_thread", "RLock")()
        """The lock for starting and ending the thread."""
        self._waiters = 0
        self._futures: list[Future[Any]] = []
        self._thread_end: Any = None
        """A lock that the thread releases at its end; None while the loop rests."""
        self._await_last_steps: Callable[[], None] = _nothing
        """Waits until the operating system has ended the latest thread."""

    def start(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Get ready to run.  last: the cleanup to run at the end."""
        self._running.acquire()
        self._last = last
        _resting.add(self)
        tell_forks(self)
        in_uwsgi_workers(_resume_loops)

    def forked(self) -> None:
        """In a child: never start a thread for this loop, because the loop belongs to the parent."""
        _resting.discard(self)

    def run_for(self, future: Future[Any]) -> None:
        """Run at least until the future is done.  A caller that has waited for it calls `rest_loops`."""
        with self._switch:
            self._futures.append(future)
            self._resume()

    def rest(self) -> None:
        """End the thread unless it is needed, and wait until it has gone."""
        with self._switch:
            self._futures = [future for future in self._futures if not future.done()]
            is_needed = self._waiters or self._futures or self._is_busy() or not is_uwsgi_master()
            if self._thread_end is not None and not is_needed and threading.get_ident() != self._runner:
                with suppress(RuntimeError):  # it has ended
                    self.call_soon_threadsafe(self._pause)
                self._await_thread(-1)

    def make_signal(self) -> Any:
        """A signal whose `acquire` gives the loop a thread for as long as the caller waits."""
        signal = make_signal()
        return SimpleNamespace(acquire=lambda: self._run_during(signal.acquire), release=signal.release)

    def end(self) -> None:
        """Stop the loop, and wait for that if the fork may come next."""
        super().end()
        with self._switch:
            self._resume()  # The cleanup needs a thread too.
            if is_uwsgi_master() and not self.is_held() and threading.get_ident() != self._runner:
                self._await_thread(_THREAD_END_S)

    def _run_during(self, wait: Callable[[], object]) -> None:
        with self._switch:
            self._waiters += 1
            self._resume()
        try:
            wait()
        finally:
            with self._switch:
                self._waiters -= 1
                self.rest()

    def _pause(self) -> None:
        if not self._is_ending:  # The cleanup has to run to its end.
            self.stop()

    def _resume(self) -> None:
        if self._thread_end is None and not self.is_closed():
            self._thread_end = original("_thread", "allocate_lock")()
            self._thread_end.acquire()
            original("_thread", "start_new_thread")(self._run_until_rest, (self._thread_end,))

    def _run_until_rest(self, end: Any) -> None:
        try:
            self._await_last_steps = watch_this_thread(original("time", "sleep"))
            with self._entrance:
                self._runner = threading.get_ident()
                self.run_forever()
                self._runner = 0
                self._wake()
            if self._is_ending:
                self.stop()  # This makes `_run` go straight to the cleanup.
                self._run(self._last)
        finally:
            end.release()

    def _await_thread(self, timeout_s: float) -> None:
        """Wait until the loop's thread has gone. A timeout of -1 waits for ever."""
        if self._thread_end is not None and self._thread_end.acquire(timeout=timeout_s):
            self._thread_end = None
            # A thread still needs the GIL after its last line of Python, so a fork is safe only when it has really
            # ended.
            self._await_last_steps()


_resting: WeakSet[RestingLoop] = WeakSet()


def rest_loops() -> None:
    """In uWSGI's master: end the threads that are not needed any more."""
    for loop in list(_resting):
        loop.rest()


def _resume_loops() -> None:
    """Start the loops in a worker. Without --master, the process that has made them goes on as the first worker."""
    for loop in list(_resting):
        with loop._switch:
            loop._resume()


def _selector_for(loop: EnteredLoop) -> Any:
    """A selector that waits through `loop.wait`, so that the loop's lock is free meanwhile."""
    epoll = epoll_selector()
    base: type[Any] = epoll or portable_selector()

    class Selector(base):  # type: ignore[misc]
        def select(self, timeout: float | None = None) -> Any:
            return loop.wait(super().select, timeout)

    class WakingSelector(Selector):
        """Ends the loop's wait when a thread adds or removes a socket. Only epoll notices that during a wait."""

        changes = 0

        def select(self, timeout: float | None = None) -> Any:
            changes = self.changes
            try:
                return super().select(timeout)
            except OSError:
                if self.changes == changes:
                    raise
                return []  # select() has met a socket that was closed meanwhile

        def register(self, *arguments: Any) -> Any:
            return self._change(super().register(*arguments))

        def unregister(self, socket: Any) -> Any:
            return self._change(super().unregister(socket))

        def _change[T](self, key: T) -> T:
            self.changes += 1
            loop.end_wait()
            return key

    return Selector() if epoll else WakingSelector()


def _nothing() -> None:
    """A callback that does nothing, as one that only wakes the loop."""
