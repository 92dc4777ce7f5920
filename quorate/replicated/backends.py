"""Where the calls of a replicated object go: to a cluster, or to a store in memory."""

from __future__ import annotations

import threading
from asyncio import CancelledError, get_running_loop, sleep
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Final, TypeVar
from weakref import ref

from quorate.client import Client
from quorate.internals import async_client
from quorate.replicated.call import Outcome
from quorate.replicated.change_feed import until_changed
from quorate.replicated.client_loop import submit
from quorate.replicated.costs import is_counted
from quorate.replicated.fence import current_guard
from quorate.replicated.runner import run_in_store, runner_of
from quorate.replicated.stale import read_stale, read_stale_async
from quorate.replicated.store_source import StoreSource
from quorate.replicated.transaction import Transaction
from quorate.sync_client import SyncClient
from storage.kv.keys import key_text
from storage.kv.store import KeyValueStore
from transport.client.errors import OutcomeUnknown
from transport.protocol import Stale

R = TypeVar("R")

LAST_WRITE: Final = ContextVar("quorate_last_write", default=0)
"""The revision of the last command of this thread or task."""


class LoopBody:
    """What the commands came to in one pass of a loop over a watch, also those in the tasks that it has started.

    Such a task has a copy of the loop's context, so it can change this object, but not the loop's LAST_WRITE.
    """

    def __init__(self) -> None:
        self.may_have_written = False
        self.has_unknown_outcome = False
        # Loops may be nested. The references are weak, because a loop that ends does not tell its context.
        _BODIES.set((*(body for body in _BODIES.get() if body()), ref(self)))


_BODIES: Final[ContextVar[tuple[ref[LoopBody], ...]]] = ContextVar("quorate_loop_bodies", default=())


class ClusterBackend:
    """Runs calls through a client."""

    def __init__(self, client: Client | SyncClient, prefix: str) -> None:
        if not isinstance(client, Client | SyncClient):
            raise TypeError(f"on() takes a Client or a SyncClient, not {type(client).__name__}")
        self.client = client
        self.prefix = prefix

    @property
    def is_open(self) -> bool:
        """Whether the client can still make calls."""
        return self.client.is_open

    def run(self, call: Callable[[Transaction], R]) -> Outcome[R]:
        """Run a call and wait for it."""
        if isinstance(self.client, Client):
            raise TypeError("a Client cannot block; write `await method.aio(...)` or `async for`, or use a SyncClient")
        try:
            return _noted(runner_of(self.client).run(call, self.prefix, current_guard()))
        except OutcomeUnknown:
            _tell_loops(is_unknown=True)
            raise

    async def run_async(self, call: Callable[[Transaction], R]) -> Outcome[R]:
        """Run a call without blocking the loop."""
        try:
            return _noted(await runner_of(self.client).run_async(call, self.prefix, current_guard()))
        except (OutcomeUnknown, CancelledError) as error:
            _tell_loops(is_unknown=isinstance(error, OutcomeUnknown))
            raise

    def stale(self, query: Callable[[Transaction], R]) -> Stale[R]:
        """Run a query on the local copy."""
        if isinstance(self.client, Client):
            raise TypeError("a Client cannot block; write `await method.stale_aio(...)`, or use a SyncClient")
        current_guard()
        return read_stale(async_client(self.client), self.prefix, query)

    async def stale_async(self, query: Callable[[Transaction], R]) -> Stale[R]:
        """Run a query on the local copy without blocking the loop."""
        current_guard()
        return await read_stale_async(async_client(self.client), self.prefix, query)

    def next_change(self, outcome: Outcome[Any]) -> Future[None]:
        """A future that is done once something that a query has read may have changed."""
        client = async_client(self.client)
        return submit(client, partial(until_changed, client, outcome.transaction, outcome.revision))


class MemoryBackend:
    """Runs calls one at a time on the servers' own state machine, for tests."""

    is_open = True

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.source = StoreSource(KeyValueStore())
        self._lock = threading.Lock()
        self._watches: dict[Future[None], Outcome[Any]] = {}

    def run(self, call: Callable[[Transaction], R]) -> Outcome[R]:
        """Run a call twice, as after a conflict.  While its requests are counted, run it as a client does."""
        if not is_counted():
            return self._run_twice(call)
        with self._lock:
            outcome = run_in_store(self.source.store, call, self.prefix)
            self._wake_watches()
            return _noted(outcome)

    def _run_twice(self, call: Callable[[Transaction], R]) -> Outcome[R]:
        """Only the second run counts."""
        with self._lock:
            with suppress(Exception):
                copy_context().run(call, Transaction(self.source))
            transaction = Transaction(self.source)
            outcome = Outcome(copy_context().run(call, transaction), self.source.commit(transaction), transaction)
            self._wake_watches()
            return _noted(outcome)

    async def run_async(self, call: Callable[[Transaction], R]) -> Outcome[R]:
        """The same as `run`, but other tasks go first, as with a cluster.  A loop that polls would starve them."""
        with suppress(RuntimeError):  # Another library than asyncio drives the test.
            get_running_loop()
            await sleep(0)
        return self.run(call)

    def stale(self, query: Callable[[Transaction], R]) -> Stale[R]:
        """The present answer."""
        return Stale(self._run_twice(query).value, 0.0)

    async def stale_async(self, query: Callable[[Transaction], R]) -> Stale[R]:
        """The same as `stale`."""
        return self.stale(query)

    def next_change(self, outcome: Outcome[Any]) -> Future[None]:
        """A future that is done once something that a query has read may have changed."""
        future: Future[None] = Future()
        with self._lock:
            self._watches[future] = outcome
            self._wake_watches()
        return future

    def _wake_watches(self) -> None:
        store = self.source.store
        history = store.keyspace.history
        for future, outcome in list(self._watches.items()):
            keys = (key_text(change.key) for change in history.after(outcome.revision))
            if future.cancelled() or outcome.revision < history.floor or any(map(outcome.transaction.has_read, keys)):
                del self._watches[future]
                if future.set_running_or_notify_cancel():
                    future.set_result(None)
            else:
                self._watches[future] = outcome._replace(revision=store.revision)


def _noted(outcome: Outcome[R]) -> Outcome[R]:
    if outcome.transaction.writes:
        LAST_WRITE.set(outcome.revision)
        _tell_loops(is_unknown=False)
    return outcome


def _tell_loops(*, is_unknown: bool) -> None:
    for reference in _BODIES.get():
        if body := reference():
            body.may_have_written = True
            body.has_unknown_outcome |= is_unknown


Backend = ClusterBackend | MemoryBackend
