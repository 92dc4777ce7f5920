"""The thread that waits for the disk in place of the event loop, and the rule for when a write needs that thread.

The commit of an SQLite transaction waits until the data is on the disk. On the event loop, a slow commit would delay
heartbeats and reads. But the way to `DiskThread` and back costs time too. So `CommitLatency` lets the loop commit a
write of Raft's log by itself if all of these hold:

- The disk is fast, which means that more than about a quarter of the latest commits took less than SLOW_S.
- No commit has stalled within the last WARY_S.
- The previous write ended at most QUIET_S ago, so the writes come in a steady stream.

The module also registers hooks that keep a forked child from hanging on its parent's thread.
"""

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
"""A commit that takes this long is slow. The thread then saves the loop more time than the handover costs."""
STALL_S: Final = 0.1
"""A commit that takes this long is a stall. All writes then go to the thread for WARY_S."""
WARY_S: Final = 10.0
"""How long after a stall another one is expected."""
QUIET_S: Final = 0.05
"""After a pause this long, a write goes to the thread. It costs rare writes little, and protects them from a stall."""
_SLOW_SCORE_MAX: Final = 16
_FORK_WAIT_S: Final = 0.1


class CommitLatency:
    """Tracks how long commits take, to decide whether the next write of the log goes to the thread.

    The thread costs a lone write a fifth to a half more processor time, which is why the loop commits where it can.
    """

    def __init__(self) -> None:
        self._slow_score = _SLOW_SCORE_MAX
        """The disk counts as slow while this is above half of its maximum, as it is at the start. A slow commit adds 1
        and a fast one subtracts 3, because a busy processor makes some commits of a fast disk look slow."""
        self._stalled_at = self._ended_at = -inf

    def needs_thread(self, now: float) -> bool:
        """Whether a commit that begins now may be slow, follows a pause, or comes soon after a stall."""
        return (
            self._slow_score > _SLOW_SCORE_MAX // 2 or now - self._ended_at > QUIET_S or now - self._stalled_at < WARY_S
        )

    def note(self, ended_at: float, elapsed_s: float) -> None:
        """Record a commit of Raft's log. `elapsed_s` excludes the SQL statements and the handover to the thread."""
        self._ended_at = ended_at
        if elapsed_s >= SLOW_S:
            self._slow_score = min(self._slow_score + 1, _SLOW_SCORE_MAX)
        elif self._slow_score:
            self._slow_score = max(self._slow_score - 3, 0)

    def stalled(self, ended_at: float) -> None:
        """Record a stall. actors/persistence.py calls this if a commit of any file has taken `STALL_S` or longer."""
        self._stalled_at = ended_at


class DiskThread:
    """Runs one call at a time. Nothing else may touch the call's files meanwhile.

    It is not a ThreadPoolExecutor, because those refuse work once Python begins to exit, and a program may stop its
    server only then.
    """

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[tuple[Call, Done] | None] = queue.SimpleQueue()
        self._busy = threading.Lock()
        """`start` acquires this in the caller's thread, and the disk's thread releases it when the call has ended."""
        self._thread: threading.Thread | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a call has not ended yet."""
        return self._busy.locked()

    def start(self, call: Call, done: Done) -> None:
        """Begin a call, while no other is under way. The thread calls `done` after it has stopped being busy."""
        if self._thread is None:
            thread = threading.Thread(target=self._run, name="quorate-disk", daemon=True)
            thread.start()
            self._thread = thread
            _running.add(self)
        if not self._busy.acquire(blocking=False):
            raise AssertionError("the disk's thread is busy")
        self._calls.put((call, done))

    def wait(self, timeout_s: float = -1) -> None:
        """Block until the call under way has ended, or for `timeout_s`, where -1 means without a limit."""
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
            del work  # It may hold megabytes of entries, which would otherwise stay in memory until the next call.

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
    """Wait briefly for the calls under way, because they may hold one of SQLite's global mutexes.

    A child would inherit that mutex locked, and hang at its first use of SQLite. A call that takes longer than
    _FORK_WAIT_S is waiting for the disk, and holds no such mutex.
    """
    for thread in list(_running):
        thread.wait(_FORK_WAIT_S)


def _in_child() -> None:
    """Reset each `DiskThread` in a forked child, which lacks the threads, and would wait for their calls for ever."""
    for thread in list(_running):
        DiskThread.__init__(thread)
    _running.clear()


if not IS_WINDOWS:
    os.register_at_fork(before=_before_fork, after_in_child=_in_child)
