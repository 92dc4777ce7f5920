"""The thread that waits for the disk in place of the event loop, and the rule for when a write of the log needs it."""

from __future__ import annotations

import os
import queue
import threading
import weakref
from collections.abc import Callable
from math import inf
from typing import Final

from transport.system import IS_WINDOWS

Call = Callable[[], object]
Done = Callable[[BaseException | None], None]
"""Gets what a call has raised, or None."""

SLOW_S: Final = 0.001
"""A commit that takes this long is slow: the loop then gains more than the way to the thread and back costs."""
STALL_S: Final = 0.1
"""A commit that takes this long is a stall. All writes then go to the thread for WARY_S."""
WARY_S: Final = 10.0
"""How long after a stall another one is expected."""
QUIET_S: Final = 0.05
"""Writes that are so far apart can afford the thread."""
_SLOW_SCORE_MAX: Final = 16
_FORK_WAIT_S: Final = 0.1


class CommitLatency:
    """Tracks how long commits take, to decide whether the next write of the log goes to the thread.

    The thread costs a lone write a fifth to a half more processor time. So the loop commits by itself, but only a
    steady stream of writes to a disk that has shown itself to be fast.
    """

    def __init__(self) -> None:
        self._slow_score = _SLOW_SCORE_MAX
        """Rises with each slow commit, and falls faster with each fast one: a busy processor makes some look slow."""
        self._stalled_at = self._ended_at = -inf

    def needs_thread(self, now: float) -> bool:
        """Whether a commit that begins now may be slow, or is too rare to be worth the risk."""
        return (
            self._slow_score > _SLOW_SCORE_MAX // 2 or now - self._ended_at > QUIET_S or now - self._stalled_at < WARY_S
        )

    def note(self, ended_at: float, elapsed_s: float) -> None:
        """Record how long a write of the log took to commit, which is all that the thread can spare the loop."""
        self._ended_at = ended_at
        if elapsed_s >= SLOW_S:
            self._slow_score = min(self._slow_score + 1, _SLOW_SCORE_MAX)
        elif self._slow_score:
            self._slow_score = max(self._slow_score - 3, 0)

    def stalled(self, ended_at: float) -> None:
        """Record that a commit, of any file, took `STALL_S` or longer."""
        self._stalled_at = ended_at


class DiskThread:
    """Runs one call at a time. Nothing else may touch the call's files meanwhile.

    It is no executor, since those refuse work once Python exits, and a program may stop its server only then.
    """

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[tuple[Call, Done] | None] = queue.SimpleQueue()
        self._busy = threading.Lock()
        self._thread: threading.Thread | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a call has not ended yet."""
        return self._busy.locked()

    def start(self, call: Call, done: Done) -> None:
        """Begin a call. `done` is called in the thread, when the next call may begin."""
        if self._thread is None:
            thread = threading.Thread(target=self._run, name="quorate-disk", daemon=True)
            thread.start()
            self._thread = thread
            _running.add(self)
        if not self._busy.acquire(blocking=False):
            raise AssertionError("the disk's thread is busy")
        self._calls.put((call, done))

    def wait(self, timeout_s: float = -1) -> None:
        """Block until the call under way has ended."""
        if self._busy.acquire(timeout=timeout_s):
            self._busy.release()

    def stop(self) -> None:
        """End the thread, after the call under way."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._calls.put(None)
            thread.join()

    def _run(self) -> None:
        while work := self._calls.get():
            self._carry_out(*work)
            del work  # it may hold megabytes of entries

    def _carry_out(self, call: Call, done: Done) -> None:
        error = None
        try:
            call()
        except BaseException as raised:
            error = raised
        self._busy.release()
        done(error)


_running: weakref.WeakSet[DiskThread] = weakref.WeakSet()


def _before_fork() -> None:
    """Let calls end: a child would inherit SQLite's global mutexes as they are, and hang at its first use of SQLite.

    A call that takes longer waits for the disk, and holds none of them.
    """
    for thread in list(_running):
        thread.wait(_FORK_WAIT_S)


def _in_child() -> None:
    """A child has no threads of its parent, and must not wait for one."""
    for thread in list(_running):
        DiskThread.__init__(thread)
    _running.clear()


if not IS_WINDOWS:
    os.register_at_fork(before=_before_fork, after_in_child=_in_child)
