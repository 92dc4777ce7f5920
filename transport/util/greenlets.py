"""What differs in a program whose threads gevent has made greenlets: they share one thread, and take turns in it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from threading import Lock
from typing import Any, TypeVar

T = TypeVar("T")


def original(module: str, name: str) -> Any:
    """What a module of the standard library has under a name: a real thread, lock or epoll, and not gevent's."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original(module, name) if monkey else getattr(import_module(module), name)


def make_signal() -> Any:
    """What one thread waits for with `acquire`, and another one gives with `release`."""
    if _are_threads_green():
        return _GreenSignal()
    signal = Lock()
    signal.acquire()
    return signal


def run_apart(function: Callable[[], T]) -> T:
    """The result of a function that holds its thread up: with gevent that is another one than the greenlets'."""
    if not _are_threads_green():
        return function()
    gevent: Any = import_module("gevent")
    result: T = gevent.get_hub().threadpool.apply(function)
    return result


def _are_threads_green() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


class _GreenSignal:
    """Comes from a real thread, and a greenlet waits for it.

    gevent's own locks do not do: a program that waits for nothing else is taken for one that waits for ever.
    """

    def __init__(self) -> None:
        hub_module: Any = import_module("gevent.hub")
        hub = hub_module.get_hub()
        self._waiter = hub_module.Waiter(hub)
        self._watcher = hub.loop.async_()
        self._watcher.start(self._waiter.switch, None)

    def acquire(self) -> None:
        """Let other greenlets run until it comes."""
        try:
            self._waiter.get()
        finally:
            self._watcher.stop()
            self._watcher.close()

    def release(self) -> None:
        """Give it, from any thread."""
        self._watcher.send()
