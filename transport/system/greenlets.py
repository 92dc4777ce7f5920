"""Support for programs in which gevent has replaced threads by greenlets."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from threading import Thread
from typing import Any, TypeVar

from transport.system.threads import interruptible_lock

T = TypeVar("T")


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


def run_apart(function: Callable[[], T]) -> T:
    """Call a blocking function.  Under gevent it runs in a real thread, so that greenlets keep running."""
    if not _are_threads_green():
        return function()
    gevent: Any = import_module("gevent")
    result: T = gevent.get_hub().threadpool.apply(function)
    return result


def thread_starter() -> Callable[[Callable[[], object]], object]:
    """Lets any thread start a function beside the caller: on a daemon thread, or as a greenlet of the caller's hub."""
    if not _are_threads_green():
        return lambda function: Thread(target=function, daemon=True).start()
    gevent: Any = import_module("gevent")
    return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)


def hub_of_caller() -> Any:
    """gevent's hub of this thread, or None if threads are real ones."""
    return sys.modules["gevent"].get_hub() if _are_threads_green() else None


def _are_threads_green() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


class _GreenSignal:
    """A signal that a real thread sets and a greenlet waits for.

    gevent's own locks do not do: a program that waits for nothing else is taken for one that waits for ever.
    """

    def __init__(self) -> None:
        hub_module: Any = import_module("gevent.hub")
        hub = hub_module.get_hub()
        self._waiter = hub_module.Waiter(hub)
        self._watcher = hub.loop.async_()
        self._watcher.start(self._waiter.switch, None)

    def acquire(self) -> None:
        """Wait for the signal while other greenlets run."""
        try:
            self._waiter.get()
        finally:
            self._watcher.stop()
            self._watcher.close()

    def release(self) -> None:
        """Set the signal, from any thread."""
        self._watcher.send()
