"""Support for programs in which gevent has replaced threads by greenlets.

A fork copies one thread, but all greenlets.  So each wait of a client ends with `stay_in_process`, and a greenlet that
waits during a fork goes on in the parent only, as a thread does.

`original` gives code that needs real threads the unpatched library. `make_signal`, `run_apart` and `thread_starter`
work alike with and without gevent. gevent calls its event loop in one thread a hub.
"""

import os
import sys
import threading
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any, NoReturn

from transport.system.threads import interruptible_lock

_forker = 0, 0
"""In a child: its pid, and the thread or greenlet that has forked it."""
_parked: list[object] = []
"""The greenlets that `_park` has stopped. They are kept, because a greenlet that is freed would run its `finally`
blocks.
"""


def original(module: str, name: str) -> Any:
    """An attribute of a standard library module as it was before gevent's monkey-patching."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original(module, name) if monkey else getattr(import_module(module), name)


def make_signal() -> Any:
    """A signal that one thread waits for with `acquire`, and another sets with `release`."""
    if _are_threads_green():
        return _GreenSignal()
    signal = interruptible_lock()
    signal.acquire()
    return signal


def run_apart[T](function: Callable[[], T]) -> T:
    """Call a blocking function.  Under gevent it runs in a real thread, so that greenlets keep running."""
    if not _are_threads_green():
        return function()
    gevent: Any = import_module("gevent")
    result: T = wait_in_process(gevent.get_hub().threadpool.apply, function)
    return result


def thread_starter() -> Callable[[Callable[[], object]], object]:
    """Return `start(function)`, which any thread can call to run a function in the background.

    The function runs on a daemon thread. Under gevent, it runs as a greenlet of the hub that is current now, and not in
    a forked child.
    """
    if not _are_threads_green():
        return lambda function: threading.Thread(target=function, daemon=True).start()
    gevent: Any = import_module("gevent")
    loop, pid = gevent.get_hub().loop, os.getpid()
    return lambda function: loop.run_callback_threadsafe(gevent.spawn, lambda: os.getpid() == pid and function())


def hub_of_caller() -> Any:
    """gevent's hub of this thread, or None if threads are real ones."""
    return sys.modules["gevent"].get_hub() if "gevent" in sys.modules and _are_threads_green() else None


def stay_in_process(pid: int) -> None:
    """Stop the calling greenlet for good if it is now in a forked child of `pid`, unless it has made that fork itself.

    An exception would not do: the program's error handler would answer a request on the parent's socket.
    """
    if os.getpid() != pid and _forker != (os.getpid(), threading.get_ident()) and (hub := hub_of_caller()) is not None:
        _park(hub)


def wait_in_process[T](wait: Callable[..., T], *arguments: Any) -> T:
    """Call a function that lets other greenlets run, and `stay_in_process` however it ends."""
    pid = os.getpid()
    try:
        return wait(*arguments)
    finally:
        stay_in_process(pid)


def sleep_in_process(seconds: float) -> None:
    """`time.sleep`, from which only this process wakes up."""
    wait_in_process(time.sleep, seconds)


def _park(hub: Any) -> NoReturn:
    """Sleep until the child exits, or kills this greenlet."""
    gevent: Any = import_module("gevent")
    endings = *hub.SYSTEM_ERROR, gevent.GreenletExit, gevent.hub.LoopExit
    if isinstance(ending := sys.exception(), endings):
        raise ending
    _parked.append(gevent.getcurrent())
    while True:
        try:
            hub.switch()
        except BaseException as error:  # such as the program's `gevent.Timeout` around the call
            if isinstance(error, endings):
                raise


def _note_forker() -> None:
    global _forker  # noqa: PLW0603 - one for the process
    _forker = os.getpid(), threading.get_ident()


def _are_threads_green() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


class _GreenSignal:
    """A signal that a real thread sets and a greenlet waits for.

    With one of gevent's own locks, a hub that has nothing else to wait for would assume a deadlock and raise LoopExit.
    The async watcher tells the hub that another thread may still wake it.
    """

    def __init__(self) -> None:
        hub_module: Any = import_module("gevent.hub")
        hub = hub_module.get_hub()
        self._waiter = hub_module.Waiter(hub)
        self._watcher = hub.loop.async_()
        self._watcher.start(self._waiter.switch, None)

    def acquire(self) -> None:
        """Wait for the signal while other greenlets run."""
        wait_in_process(self._wait)

    def _wait(self) -> None:
        try:
            self._waiter.get()
        finally:
            self._watcher.stop()
            self._watcher.close()

    def release(self) -> None:
        """Set the signal, from any thread."""
        self._watcher.send()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_note_forker)
