"""Fencing: keeps a singleton or a job from writing once it has lost its lock or its claim.

A process can stand still for longer than its lock lasts, and then go on although another process has taken over. So a
check in the client is not enough, and the servers have to check the lock with each commit:

1. The singleton or the consumer puts a `Fence` into the context variable `FENCE`, before it calls the program's code.
2. Each call of a replicated object asks `current_guard` for the fence's `Guard`, which is the key of the lock or the
   claim. This already raises LeaseLost if the process knows of the loss.
3. The call's commit is valid only if the lock's key is unchanged, or the claim's key still exists (guards.py).

Commands are also fenced by each `with client.lock(...)` that they are in. Those locks are in the context variable
`HOLDS` (quorate/held_locks.py), and `guard_of_command` adds them.

A fence also lets the singleton's function or the job's handler notice that its work has to end. `end` wakes the work's
threads that are blocked in `wait_while_held` or `wait_until_over`. And `around` carries the fence into other threads,
which do not inherit `FENCE`.
"""

import inspect
import os
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from threading import TIMEOUT_MAX, Timer
from typing import Any, Final

from quorate.client import Client
from quorate.errors import LeaseLost
from quorate.held_locks import HOLDS, WORK
from quorate.internals import client_of_lock, cluster_id_of
from quorate.lock import Lock
from quorate.memory import AsyncMemoryClient
from quorate.replicated.calls.client_loop import make_future, wait_for
from quorate.replicated.calls.guards import CLAIM_LOST, Guard
from storage.kv.messages.protocol import Compare
from transport.util.text import shortened

_RENEWAL_WAIT_S: Final = 0.05
"""How often `wait_until_over` looks again while it is undecided whether the lock has been renewed."""


class Fence:
    """The lock of a singleton, from when this process gets it until the work has to end."""

    def __init__(self, name: str, lock: Lock) -> None:
        self.name = name
        self.lock = lock
        self.client = client_of_lock(lock)
        self.guard = Guard(lock.key, lock.token)
        self.pid = os.getpid()
        """The process that holds the lock. A forked child inherits fenced functions, and under gevent the running work
        too, but must not write under its parent's lock.
        """
        self.is_over = False
        self.waits: set[Future[None]] = set()
        """What the work's threads are blocked on. `end` cancels these futures, so that the threads notice it."""

    @property
    def comparison(self) -> Compare:
        """The guard as a condition for `client.kv.txn`."""
        return self.guard.comparison

    def applies(self) -> bool:
        """Whether it still fences writes, which a fence always does.

        The lock of a `with client.lock(...)` stops applying once it is released. But a thread that outlives a
        singleton's work must get LeaseLost, instead of writing unfenced.
        """
        return True

    def end(self) -> None:
        """Refuse further calls, and wake the threads that wait in a watch."""
        self.is_over = True
        for future in self.waits.copy():
            future.cancel()

    def check(self) -> None:
        """Raise LeaseLost unless this process holds the lock, by its own clock."""
        if self.pid != os.getpid():
            raise LeaseLost(f"the singleton {shortened(self.name)} does not run in a forked child")
        if self.is_over or not self.lock.is_held:
            raise LeaseLost(f"the singleton {shortened(self.name)} no longer runs in this process")

    def wait(self, future: Future[None]) -> None:
        """Block until the future is done or the fence ends."""
        self.waits.add(future)
        if self.is_over:  # `end` may have run before the future was added.
            future.cancel()
        try:
            with suppress(CancelledError):
                wait_for(future)
        finally:
            self.waits.discard(future)

    def wait_until_over(self, timeout_s: float | None) -> bool:
        """Wait up to `timeout_s`, or without limit for None, and return whether the fence has ended.

        False promises that the lock is held. But at the timeout, the lock may have run out by this process's clock,
        while a renewal is still on its way. This then waits on, until the lock is held again or the fence has ended. In
        a forked child it returns True at once.
        """
        while not self.is_over and self.pid == os.getpid():
            if timeout_s == 0 and self.lock.is_held:
                return False
            future = make_future()
            if timeout_s is None or timeout_s > TIMEOUT_MAX:  # A timer cannot wait for so long.
                self.wait(future)
                continue
            # Nobody completes the future. The timer or `end` cancels it, and either one ends the wait.
            timer = Timer(timeout_s or _RENEWAL_WAIT_S, future.cancel)
            timer.daemon = True
            timer.start()
            try:
                self.wait(future)
            finally:
                timer.cancel()
            timeout_s = 0  # From now on it only waits for the renewal.
        return True

    def around(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """The function, to be called inside this fence from any thread or task."""

        async def finish(rest: Awaitable[Any]) -> Any:
            with self._entered():
                return await rest

        @wraps(function, updated=())
        def call(*args: Any, **kwargs: Any) -> Any:
            self.check()
            with self._entered():
                result = function(*args, **kwargs)
            # A coroutine's body runs only when it is awaited, so `finish` has to enter the fence again.
            return finish(result) if inspect.iscoroutine(result) else result

        @wraps(function, updated=())
        async def call_async(*args: Any, **kwargs: Any) -> Any:
            return await call(*args, **kwargs)

        # Schedulers and frameworks choose between a thread and a task by the kind of the function.
        return call_async if inspect.iscoroutinefunction(function) else call

    @contextmanager
    def _entered(self) -> Iterator[None]:
        token = FENCE.set(self)
        try:
            yield
        finally:
            FENCE.reset(token)


class ClaimFence(Fence):
    """A consumer's claim of an item, from when this process gets it until the handler has to end.

    It has no `name` and no `lock`, so it does not call the base's `__init__`.
    """

    has_deleted_claim = False
    """Whether the handler has deleted its queue's instance while it held the claim. The item has gone with it, so no
    other attempt can follow, and the handler may go on to delete other instances."""
    is_deleting_claim = False
    """Whether that delete is on its way, so that a renewal may find the claim gone before the handler has the answer.
    """

    def __init__(self, client: object, key: str) -> None:
        self.client = client
        self.guard = Guard(key, None)
        self.pid = os.getpid()
        self.is_over = False
        self.waits = set()

    def check(self) -> None:
        """Raise LeaseLost once the handler has ended, or is known to have lost its item."""
        if self.is_over or self.pid != os.getpid():
            raise LeaseLost(CLAIM_LOST)


FENCE: Final[ContextVar[Fence | None]] = WORK
"""The fence of the singleton or the job whose code is running, or None."""

if hasattr(os, "register_at_fork"):
    # A process pool forks at its first use, perhaps inside a job, and its children then serve other jobs too. So a
    # child begins without a fence, as a thread or a spawned process does. This changes only the context that has
    # forked. Other tasks and greenlets that the child inherits keep their fences, whose `check` refuses them.
    os.register_at_fork(after_in_child=lambda: FENCE.set(None))


def current_guard() -> Guard | None:
    """The guard of the running singleton or job, or None outside of both. Raises LeaseLost if it is known lost."""
    fence = FENCE.get()
    if fence is None:
        return None
    fence.check()
    return fence.guard


def guard_of_command(client: Client, cluster_id: str = "") -> Guard | None:
    """Like `current_guard`, for a command that this client sends: it includes the locks around the caller.

    Each lock wraps the guard so far as its `outer`. A lock in memory or in another cluster is checked only here, by
    this process's clock, because this client's servers cannot see it.

    cluster_id: The id of the client's cluster, if the caller has had to ask for it (`needs_cluster_id`).
    """
    guard, cluster_id = current_guard(), cluster_id or cluster_id_of(client)
    for hold in HOLDS.get():
        hold.check()
        if isinstance(hold.client, Client) and not isinstance(hold.client, AsyncMemoryClient):
            # An id is "" until a client has learned it. Only two different ids show that the lock is elsewhere.
            known_clusters = {cluster_id, cluster_id_of(hold.client)} - {""}
            if len(known_clusters) <= 1:
                guard = Guard(hold.key, hold.token, guard, hold.applies)
    return guard


def needs_cluster_id(client: Client) -> bool:
    """Whether the caller holds a lock through another client, and this new client has yet to learn its cluster."""
    return not cluster_id_of(client) and any(hold.client is not client and hold.applies() for hold in HOLDS.get())


def wait_while_held(future: Future[None]) -> None:
    """Block until the future is done. In a singleton or a job, raise LeaseLost as soon as its fence ends."""
    fence = FENCE.get()
    if fence is None:
        wait_for(future)
        return
    fence.wait(future)
    fence.check()
