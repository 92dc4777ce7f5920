"""Calls as transactions, from several clients of one store in memory."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from random import Random
from typing import Any
from uuid import uuid4
from weakref import WeakSet

import pytest

from actors.edge.gateway.admission.permissions import keys_in
from quorate import Client, LeaseLost, NoLeader, OutcomeUnknown, Refused, SyncClient, TooLarge
from quorate.replicated.calls.guards import Guard
from quorate.replicated.calls.runner import runner_of
from quorate.replicated.transactions.transaction import Transaction
from quorate.testing import Servers
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import ROWS_WRITTEN_MAX
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL

TABLE = "t/", "t0"


class Direct(Client):
    """A client without a network. It has no right to the key "secret"."""

    def __init__(self, store: KeyValueStore | None = None) -> None:
        super().__init__()
        self.store = KeyValueStore() if store is None else store
        self.store.at_cluster_level(LEVEL)
        self.reads = self.commits = 0
        self.before_read: Callable[[], object] = lambda: None
        self.before_commit: Callable[[], object] = lambda: None

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        await asyncio.sleep(0)
        self.reads += 1
        self.before_read()
        if "secret" in keys_in(kv.decode_query(query)):
            raise Refused("no right")
        return self.store.read(query)

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        await asyncio.sleep(0)
        self.commits += 1
        self.before_commit()
        self.store.advance(self.store.time_ms + 10)
        return self.store.apply(command)

    async def run(self, method: Callable[[Transaction], Any], guard: Guard | None = None) -> Any:
        return (await runner_of(self).run_async(method, guard=guard)).value

    async def run_all(self, *methods: Callable[[Transaction], Any]) -> list[Any]:
        return await asyncio.gather(*map(self.run, methods), return_exceptions=True)

    def set(self, *keys: str, to: int = 1) -> None:
        for first in range(0, len(keys), 100):
            self.store.apply(kv.put_many(dict.fromkeys(keys[first : first + 100], b"%d" % to)))


def bump(tx: Transaction, key: str = "n") -> int:
    """Read a number and raise it by one."""
    number = int(tx.get(key) or 0) + 1
    tx.put(key, b"%d" % number)
    return number


async def test_waiting_calls_share_one_fetch_and_one_commit() -> None:
    """Each call sees the writes of those before it."""
    client = Direct()
    assert await client.run_all(*(partial(bump, key=f"t/{n % 32}") for n in range(64))) == [1] * 32 + [2] * 32
    assert (client.reads, client.commits) == (1, 1)
    assert await client.run(partial(bump, key="t/0")) == 3
    assert client.reads == 1, "the row was cached"


async def test_an_answered_call_is_freed_before_its_task_makes_the_next() -> None:
    """Two batches' objects at once would start the garbage collector for every batch."""
    client, alive = Direct(), WeakSet[partial[int]]()

    def new_method() -> partial[int]:
        alive.add(method := partial(bump))
        return method

    async def call_twice() -> int:
        await client.run(new_method())
        count = len(alive)
        await client.run(new_method())
        return count

    assert await asyncio.gather(*(call_twice() for _ in range(8))) == [7] * 8


async def test_a_method_never_sees_rows_of_two_revisions() -> None:
    """One row is cached, and all rows change before each fetch."""
    client, seen = Direct(), list[set[bytes | None]]()
    client.before_read = lambda: client.set("a", "b", "c", to=client.reads)
    await client.run(lambda tx: tx.get("a"))
    await client.run(lambda tx: seen.append({tx.get(key) for key in "abc"}))
    assert seen == [{b"2"}]


async def test_answers_and_exceptions_do_not_rest_on_the_cache() -> None:
    """Another client changes the row between the calls."""
    client = Direct()
    with pytest.raises(ZeroDivisionError):
        await client.run(lambda tx: 8 // int(tx.get("n") or 0))
    for number in (2, 4):
        client.set("n", to=number)
        assert await client.run(lambda tx: 8 // int(tx.get("n") or 0)) == 8 // number


async def test_a_method_that_catches_everything_still_gets_its_row() -> None:
    """A run that swallowed its Restart is discarded."""

    def careless(tx: Transaction) -> bytes | None:
        with suppress(BaseException):
            return tx.get("n")
        return None

    client = Direct()
    client.set("n")
    assert await client.run(careless) == b"1"


async def test_a_failing_call_does_not_hurt_its_batch() -> None:
    """It raises, writes too much, or lacks a right."""

    def too_many(tx: Transaction) -> None:
        bump(tx)
        for number in range(ROWS_WRITTEN_MAX):
            tx.put(f"t/{number}", b"")

    client = Direct()
    results = await client.run_all(bump, lambda tx: bump(tx) / 0, too_many, lambda tx: tx.get("secret"), bump)
    assert [*map(type, results[1:4])] == [ZeroDivisionError, TooLarge, Refused]
    assert (results[0], results[4], len(client.store)) == (1, 2, 1)


async def test_a_call_that_is_cancelled_before_the_commit_writes_nothing() -> None:
    """Another call of its batch has already seen its write."""
    client = Direct()
    first = asyncio.create_task(client.run(lambda tx: tx.add("n", 10)))
    second = asyncio.create_task(client.run(lambda tx: (bump(tx), tx.get("other"))))
    client.before_read = first.cancel
    assert await second == (1, None)


async def test_only_a_sent_commit_has_an_unknown_outcome() -> None:
    """A query in the same batch is answered all the same."""

    def silence() -> None:
        raise OutcomeUnknown("no answer")

    client = Direct()
    client.before_commit = silence
    assert [*map(type, await client.run_all(bump, lambda tx: tx.count(*TABLE)))] == [OutcomeUnknown, int]
    client.before_read = silence
    with pytest.raises(NoLeader):
        await client.run(partial(bump, key="other"))


async def test_a_count_in_the_batch_does_not_make_inserts_conflict() -> None:
    """The count is taken before the batch's writes."""
    client = Direct()
    client.before_commit = lambda: client.set(f"t/other{client.commits}")
    assert await client.run_all(lambda tx: tx.put("t/a", b""), lambda tx: tx.count(*TABLE)) == [None, 0]
    assert client.commits == 1


@pytest.mark.parametrize("scans", [False, True])
async def test_a_long_method_is_not_restarted_for_each_read(*, scans: bool) -> None:
    """It moves to a thread, which can wait without blocking the loop."""
    client, threads = Direct(), list[int]()
    keys = [f"t/{number}" for number in range(5_000 if scans else 200)]
    client.set(*keys)

    def total(tx: Transaction) -> int:
        threads.append(threading.get_ident())
        bump(tx)
        return sum(int(value or 0) for value in (dict(tx.scan(*TABLE)).values() if scans else map(tx.get, keys)))

    assert await client.run(total) == len(keys)
    assert len(threads) < 20
    assert threads[-1] != threading.get_ident()


@pytest.mark.parametrize("caught", [Exception, BaseException])
async def test_a_long_method_cannot_swallow_a_time_limit_that_ends_a_fetch(caught: type[BaseException]) -> None:
    """Its caller gets that exception, never a result without a commit."""

    class TimeLimitError(Exception):
        pass

    def ring() -> None:
        client.before_read = lambda: None
        raise TimeLimitError

    def total(tx: Transaction) -> int:
        seen = 0
        with suppress(caught):
            for _ in tx.scan(*TABLE):
                seen += 1
                if seen == 1_000:
                    client.before_read = ring
        tx.put("total", b"%d" % seen)
        return seen

    client = Direct()
    client.set(*(f"t/{number}" for number in range(3_000)))

    with pytest.raises(TimeLimitError):
        await client.run(total)
    assert await client.run(lambda tx: tx.get("total")) is None


async def test_rows_under_random_keys_need_no_fetch() -> None:
    """They are taken to be new, and the commit finds out if one is not."""

    def extend(tx: Transaction, key: str = "") -> None:
        key = key or uuid4().hex
        tx.put(key, (tx.overwritten_values([key]).get(key) or b"") + b"!")

    client = Direct()
    await client.run_all(*[extend] * 20)
    assert (client.reads, client.commits, len(client.store)) == (0, 1, 20)
    client.set("old")
    await client.run(partial(extend, key="old"))
    assert await client.run(lambda tx: tx.get("old")) == b"1!"


async def test_a_method_that_reads_a_random_key_is_not_restarted_in_vain() -> None:
    """Its second run shows that it has no use for what was fetched."""
    client = Direct()
    assert await client.run(lambda tx: bump(tx, uuid4().hex)) == 1
    assert client.reads == 2


async def test_calls_that_each_read_the_next_row_stay_in_their_batch() -> None:
    """Run alone, they would all conflict."""
    client, runs = Direct(), list[int]()

    def take(tx: Transaction) -> int:
        runs.append(threading.get_ident())
        return bump(tx, f"t/{bump(tx)}")

    assert await client.run_all(*[take] * 64) == [1] * 64
    assert set(runs) == {threading.get_ident()}
    assert len(runs) < 10 * 64


async def test_a_drained_range_shows_a_row_that_is_put_back() -> None:
    """Later scans skip the deleted rows, and the commit still validates them."""

    def drain(tx: Transaction) -> list[str]:
        while head := next(tx.scan(*TABLE), None):
            tx.delete(head[0])
        tx.put("t/7", b"")
        return [key for key, _ in tx.scan(*TABLE)]

    client = Direct()
    client.set(*(f"t/{number}" for number in range(1_000)))
    assert await client.run(drain) == ["t/7"]
    assert (client.commits, len(client.store)) == (1, 1)


async def test_a_slow_call_commits_beside_a_busy_writer() -> None:
    """The writer reads nothing, so it never loses by itself."""
    slow = Direct()
    busy = Direct(slow.store)
    call = asyncio.create_task(slow.run(lambda tx: (bump(tx), [tx.get(key) for key in "abcdef"])))
    while not call.done():
        assert busy.commits < 50
        await busy.run(lambda tx: tx.add("n", 1))
    assert slow.commits == 2
    assert len(slow.store) == 1, "no reservation is left"


async def test_a_lost_lock_fences_a_call() -> None:
    """The cache still shows the lock as held."""
    client = Direct()
    client.set("lock")
    assert await client.run(bump, Guard("lock", 1)) == 1
    client.set("lock")
    with pytest.raises(LeaseLost):
        await client.run(bump, Guard("lock", 1))
    assert await client.run(bump) == 2


async def test_random_batches_do_what_a_dict_and_a_list_do() -> None:
    """Scans and counts see the deletes, additions and appends of the same batch."""
    client, rng = Direct(), Random(1)
    table, queue = {f"t/{number}": b"1" for number in range(50)}, list[bytes]()
    client.set(*table)

    def step(kind: int, key: str, tx: Transaction) -> tuple[int, int, str, object]:
        if kind == 0:
            tx.delete(key)
        elif kind == 1:
            tx.add(key, 2)
        elif kind == 2:
            tx.append("q/", key.encode())
        elif head := next(tx.scan("q/", "q0"), None):
            tx.delete(head[0])
        queued = [value for _, value in tx.scan("q/", "q0")]
        return bump(tx), kind, key, (tx.count(*TABLE), [*tx.scan(*TABLE, reverse=True)], tx.count("q/", "q0"), queued)

    for _ in range(20):
        steps = [partial(step, rng.randrange(4), f"t/{rng.randrange(60)}") for _ in range(10)]
        for _, kind, key, seen in sorted(await client.run_all(*steps)):
            if kind == 0:
                table.pop(key, None)
            elif kind == 1:
                table[key] = b"%d" % (int(table.get(key, 0)) + 2)
            else:
                queue = [*queue, key.encode()] if kind == 2 else queue[1:]
            assert seen == (len(table), sorted(table.items(), reverse=True), len(queue), queue)
    assert client.commits == 20


def test_threads_and_tasks_share_a_sync_client_and_keep_their_context() -> None:
    """With a real server, no update is lost."""
    caller: ContextVar[int] = ContextVar("caller")

    def call(number: int) -> tuple[int, int]:
        caller.set(number)
        return runner_of(client).run(lambda tx: (caller.get(), bump(tx))).value

    with Servers() as servers, SyncClient(*servers.addresses, timeout_s=30) as client, ThreadPoolExecutor(8) as pool:
        callers, numbers = zip(*pool.map(call, range(100)), strict=True)
        assert (list(callers), sorted(numbers)) == ([*range(100)], [*range(1, 101)])
        assert asyncio.run(runner_of(client).run_async(bump)).value == 101
