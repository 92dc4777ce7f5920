"""Waiting for locks and for the end of a thread."""

from __future__ import annotations

import os
from collections.abc import Callable
from threading import Lock
from typing import Any, Final

from transport.system import IS_LINUX, IS_WINDOWS

_THREAD_POLL_S: Final = 0.0002
_THREAD_END_S: Final = 0.02
"""The time that a thread gets to end where the system does not tell."""
_CTRL_C_S: Final = 0.1


def watch_this_thread(sleep: Callable[[float], object]) -> Callable[[], None]:
    """A function for another thread, which waits from this thread's last line of Python until it has gone."""
    path = os.path.realpath("/proc/thread-self") if IS_LINUX else ""

    def wait() -> None:
        if not path:
            sleep(_THREAD_END_S)
        while os.path.exists(path):
            sleep(_THREAD_POLL_S)

    return wait


class _PolledLock:
    """On Windows, Ctrl-C does not interrupt the wait for a lock.  Python raises it between two waits."""

    def __init__(self) -> None:
        self._lock = Lock()
        self.release = self._lock.release

    def acquire(self) -> None:
        while not self._lock.acquire(timeout=_CTRL_C_S):
            pass


interruptible_lock: Final[Callable[[], Any]] = _PolledLock if IS_WINDOWS else Lock
"""Makes a lock whose `acquire()` Ctrl-C can interrupt."""
