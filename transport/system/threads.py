"""Waiting for locks and for the end of a thread, and a hook that runs before Python shuts its thread pools down."""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from transport.system import IS_LINUX, IS_WINDOWS

_THREAD_POLL_S: Final = 0.0002
_THREAD_END_S: Final = 0.02
"""The time that a thread gets to end where the system does not tell."""
_CTRL_C_S: Final = 0.1


def waits_of_this_thread() -> Callable[[], float | None]:
    """Return a function that says for how many seconds this thread has waited for a processor, if the system tells."""
    path = Path(f"/proc/self/task/{threading.get_native_id()}/schedstat")

    def waited_s() -> float | None:
        try:
            return int(path.read_bytes().split()[1]) / 1e9
        except OSError:  # This is not Linux, or the process has no descriptor left.
            return None

    return waited_s


def watch_this_thread(sleep: Callable[[float], object]) -> Callable[[], None]:
    """Return a function with which another thread can wait until the operating system has ended this thread."""
    path = os.path.realpath("/proc/thread-self") if IS_LINUX else ""

    def wait() -> None:
        if not path:
            sleep(_THREAD_END_S)
        while os.path.exists(path):
            sleep(_THREAD_POLL_S)

    return wait


def is_main_thread() -> bool:
    """Whether the handlers of signals run in this thread."""
    return threading.get_ident() == threading.main_thread().ident


class _PolledLock:
    """On Windows, Ctrl-C does not interrupt the wait for a lock.  Python raises it between two waits."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.release = self._lock.release

    def acquire(self) -> None:
        while not self._lock.acquire(timeout=_CTRL_C_S if is_main_thread() else -1):
            pass


def interruptible_lock() -> Any:
    """A lock whose `acquire()` Ctrl-C can interrupt."""
    return _PolledLock() if IS_WINDOWS else threading.Lock()  # Eventlet may have replaced it since the import.


@cache  # So each function is registered only once.
def before_pools_end(function: Callable[[], None]) -> None:
    """Have `function` called at the exit, while concurrent.futures still works. An `atexit` hook would be too late.

    The function is not called if the program has non-daemon threads of its own that outlive the main thread.
    """

    def is_of_program(thread: threading.Thread) -> bool:
        module = getattr(getattr(thread, "_target", None) or thread, "__module__", None) or ""
        return not (thread.daemon or thread is threading.main_thread() or module.startswith("concurrent.futures"))

    def call_unless_threads_go_on() -> None:
        if not any(map(is_of_program, threading.enumerate())):
            function()

    with suppress(RuntimeError, AttributeError):  # The main thread has ended, or Python has dropped the hook.
        # These modules register their exit hooks when they are imported. Hooks run in reverse order, so ours runs
        # first.
        import_module("concurrent.futures.thread")
        import_module("concurrent.futures.process")
        threading._register_atexit(call_unless_threads_go_on)  # type: ignore[attr-defined]
