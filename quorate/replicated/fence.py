"""The lock under which a singleton's work runs.  Calls of replicated objects find it in their context."""

from __future__ import annotations

import os
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import ContextVar
from typing import Final

from quorate.errors import LeaseLost
from quorate.lock import Lock
from quorate.replicated.call import Guard
from quorate.replicated.client_loop import wait_for
from transport.util.text import shortened


class Fence:
    """The lock of a singleton, from when this process gets it until the work has to end."""

    def __init__(self, name: str, lock: Lock) -> None:
        self.name = name
        self.lock = lock
        self.guard = Guard(lock.key, lock.token)
        self.pid = os.getpid()
        """A forked child inherits the context, and under gevent the running work too."""
        self.is_over = False
        self.waits: set[Future[None]] = set()

    def end(self) -> None:
        """Refuse further calls, and wake the threads that wait in a watch."""
        self.is_over = True
        for future in self.waits.copy():
            future.cancel()


FENCE: Final[ContextVar[Fence | None]] = ContextVar("quorate fence", default=None)


def current_guard() -> Guard | None:
    """The guard for a call that is made here; None outside of a singleton.  Raises LeaseLost without its lock."""
    fence = FENCE.get()
    if fence is None:
        return None
    if fence.is_over or fence.pid != os.getpid() or not fence.lock.is_held:
        raise LeaseLost(f"the singleton {shortened(fence.name)} no longer runs in this process")
    return fence.guard


def wait_while_held(future: Future[None]) -> None:
    """Block until the future is done.  In a singleton, LeaseLost is raised as soon as it loses or gives up its lock."""
    fence = FENCE.get()
    if fence is None:
        wait_for(future)
        return
    fence.waits.add(future)
    if fence.is_over:
        future.cancel()
    try:
        with suppress(CancelledError):
            wait_for(future)
    finally:
        fence.waits.discard(future)
    current_guard()
