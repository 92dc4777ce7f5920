"""Where the calls of a replicated object go: to a cluster, or to a store in memory."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from quorate.client import Client
from quorate.replicated.runner import runner_of
from quorate.replicated.store_source import StoreSource
from quorate.replicated.transaction import Transaction
from quorate.sync_client import SyncClient
from storage.kv.store import KeyValueStore

R = TypeVar("R")


class ClusterBackend:
    """Runs calls through a client."""

    def __init__(self, client: Client | SyncClient, prefix: str) -> None:
        if not isinstance(client, Client | SyncClient):
            raise TypeError(f"on() takes a Client or a SyncClient, not {type(client).__name__}")
        self.client = client
        self.prefix = prefix

    def run(self, call: Callable[[Transaction], R]) -> R:
        """Run a call and wait for it."""
        if isinstance(self.client, Client):
            raise TypeError("a Client cannot block; write `await method.aio(...)`, or use a SyncClient")
        return runner_of(self.client).run(call, self.prefix).value

    async def run_async(self, call: Callable[[Transaction], R]) -> R:
        """Run a call without blocking the loop."""
        return (await runner_of(self.client).run_async(call, self.prefix)).value


class MemoryBackend:
    """Runs calls one at a time on the servers' own state machine, for tests."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.source = StoreSource(KeyValueStore())
        self._lock = threading.Lock()

    def run(self, call: Callable[[Transaction], R]) -> R:
        """Run a call twice, as after a conflict.  Only the second run counts."""
        with self._lock:
            with suppress(Exception):
                call(Transaction(self.source))
            transaction = Transaction(self.source)
            result = call(transaction)
            self.source.commit(transaction)
            return result

    async def run_async(self, call: Callable[[Transaction], R]) -> R:
        """The same as `run`: there is no network to wait for."""
        return self.run(call)


Backend = ClusterBackend | MemoryBackend
