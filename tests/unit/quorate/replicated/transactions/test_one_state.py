"""A commit has the writes of the runs that it validates, and each of those runs has read one state."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import Any
from uuid import uuid4

from quorate import Client, Replicated, Table, command
from quorate.replicated.calls.runner import runner_of
from quorate.replicated.transactions.transaction import Transaction
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import CommitConflict
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL


class Till(Replicated, name="till"):
    """A total, and codes that are never taken."""

    total: int = 0
    codes: Table[str, int]

    @command
    def add(self, amount: int) -> int:
        """Raise the total."""
        self.total += amount
        return self.total

    @command
    def try_code(self) -> bool:
        """Look for a key that is made up, and write nothing."""
        return uuid4().hex in self.codes


class InMemory(Client):
    """A client of a store in memory, which may also be the server on its host."""

    def __init__(self, store: KeyValueStore, own_server: str = "") -> None:
        super().__init__()
        self.store, self._own_reads.address = store, own_server

    def _ask(self, op: str, body: Any, timeout_s: float | None) -> Any:
        return None, self.read(body[0])

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        return self.store.read(query)

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        return self.store.apply(command)


class Overtaken(InMemory):
    """Its first commit has to wait for a rival, which sets `total` to 100 just after the client's next read."""

    is_waiting = has_waited = False

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        answer = self.store.read(query)
        if self.is_waiting:
            self.is_waiting = False
            self.store.apply(kv.encode(kv.Put("total", b"100")))
        return answer

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        if self.has_waited:
            return self.store.apply(command)
        self.is_waiting = self.has_waited = True
        return kv.encode(CommitConflict(2_000))


def new_store() -> KeyValueStore:
    """An empty store of this release."""
    store = KeyValueStore()
    store.at_cluster_level(LEVEL)
    return store


async def test_a_long_call_that_has_waited_for_a_rival_loses_no_update() -> None:
    """A row that it saw while it waited has changed when it fetches the next one."""
    numbers = count()

    def add_one(transaction: Transaction) -> int:
        total = int(transaction.get("total") or 0) + 1
        transaction.get(f"another in each run, so the call is long: {next(numbers)}")
        transaction.put("total", b"%d" % total)
        return total

    client = Overtaken(new_store())
    client.store.apply(kv.encode(kv.Put("total", b"1")))
    assert (await runner_of(client).run_async(add_one)).value == 101


async def test_a_run_that_waits_for_its_guess_brings_no_dropped_write_into_the_commit() -> None:
    """The call after it first runs on an outdated row, and then again on what the own server has."""
    store = new_store()
    till, rival = Till.on(InMemory(store, "this host")), Till.on(InMemory(store))
    await till.try_code.aio()
    await till.add.aio(1)
    await rival.add.aio(100)
    assert [*await asyncio.gather(till.try_code.aio(), till.add.aio(1))] == [False, 102]
    assert await rival.add.aio(0) == 102
