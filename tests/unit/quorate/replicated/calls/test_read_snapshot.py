"""A long call ends however much is written to other keys meanwhile."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any

import pytest

from quorate import Client
from quorate.replicated.calls import read_snapshot
from quorate.replicated.calls.call import Invocation
from quorate.replicated.calls.runner import runner_of
from quorate.replicated.transactions.transaction import Transaction
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import Fetch
from storage.kv.state import history
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from transport.client.own_reads import OWN

ROWS = 60


@pytest.fixture(autouse=True)
def small_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """It keeps 64 changes."""
    monkeypatch.setattr(history, "CHANGES_MAX", 64)


class TwoServers(Client):
    """A client without a network. Each row of its stores names the next, so no fetch can bring two."""

    def __init__(self, *, has_own: bool = False) -> None:
        super().__init__()
        self.stores = self.leader, self.other = KeyValueStore(), KeyValueStore()
        for store in self.stores:
            store.at_cluster_level(LEVEL)
        self._own_reads.address = "this host" if has_own else ""
        self.silences = 0.0
        """How many more reads the server on this host leaves unanswered."""
        self.asked: list[object] = []
        self.write(kv.put_many({key_of(row): b"%d" % (row + 1) for row in range(ROWS)}))

    def write(self, command: bytes) -> bytes:
        return [store.apply(command) for store in self.stores][-1]

    def flood(self) -> None:
        for _ in range(200):
            self.write(kv.put("elsewhere", b""))

    @property
    def views(self) -> list[int]:
        return [len(store.keyspace.history.call_views) for store in self.stores]

    def _ask(self, op: str, body: Any, timeout_s: float | None) -> Any:
        assert op == OWN
        return None, self._read_from_local_server(body[0])

    async def _read_from_local_server(self, query: bytes) -> bytes | None:
        self.silences -= 1
        return None if self.silences >= 0 else await self._read(self.other, query)

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        return await self._read(self.leader, query)

    async def _read(self, store: KeyValueStore, query: bytes) -> bytes:
        self.asked.append(kv.decode_query(query))
        return store.read(query)

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        return self.write(command)

    async def walk(self, meanwhile: dict[int, Callable[[], object]], *, rows: int = ROWS, writes: bool = False) -> int:
        """Read row after row, and do something at some; returns how many runs came to the first of those."""
        runs = []

        def method(tx: Transaction) -> None:
            row = 0
            while row < rows:
                runs.append(row)
                meanwhile.get(row, int)()
                row = int(tx.get(key_of(row)) or b"")
            if writes:
                tx.put("done", b"")

        await runner_of(self).run_async(Invocation(method, "walk", is_query=not writes))
        return runs.count(min(meanwhile, default=0))


def key_of(row: int) -> str:
    """A key that cannot be guessed from the value before it."""
    return f"t/{row * 7919 % 1009:x}."


@pytest.mark.parametrize("has_own", [False, True])
@pytest.mark.parametrize("writes", [False, True])
async def test_writes_to_other_keys_do_not_restart_a_long_call(has_own: bool, writes: bool) -> None:
    """It leaves no view behind."""
    client = TwoServers(has_own=has_own)

    assert await client.walk({40: client.flood, 50: client.flood}, writes=writes) == 1

    assert client.views == [0, 0]


@pytest.mark.parametrize("has_own", [False, True])
async def test_a_call_retries_with_a_view_after_a_compaction(has_own: bool) -> None:
    """The writes come after its first fetch, in every run."""
    client = TwoServers(has_own=has_own)

    await client.walk({1: client.flood}, rows=3)

    assert client.views == [0, 0]


async def test_a_long_call_goes_on_at_the_next_leader() -> None:
    """That one opens a view of its own."""
    client = TwoServers()

    def elect() -> None:
        client.write(kv.put("elsewhere", b""))
        client.leader = client.other

    assert await client.walk({40: elect, 50: client.flood}) == 1


@pytest.mark.parametrize(("silences", "runs"), [(4, 1), (inf, 2)])
async def test_a_long_call_waits_a_while_for_the_server_that_has_its_view(
    monkeypatch: pytest.MonkeyPatch, silences: float, runs: int
) -> None:
    """The leader's history no longer reaches back, so the call starts over only if that server stays silent."""
    monkeypatch.setattr(read_snapshot, "_LOCAL_WAIT_S", 0.1 if silences == inf else 60)
    client = TwoServers(has_own=True)

    def pause() -> None:
        client.flood()
        client.silences = silences

    assert await client.walk({40: pause}) == runs


async def test_a_restore_restarts_a_long_call() -> None:
    """No answer is made of two epochs."""
    client = TwoServers()
    restores = [lambda: client.leader.keyspace.begin_epoch(0)]

    assert await client.walk({40: lambda: restores and restores.pop()()}) == 2


async def test_a_short_call_asks_for_no_view() -> None:
    """So it pays nothing."""
    client = TwoServers()

    await client.walk({}, rows=8)

    assert all(type(query) is Fetch and not query.reader for query in client.asked)
