"""The queue for a lock: each who waits knows of one before it, and the end of that one wakes nobody else."""

from __future__ import annotations

import asyncio
import random
from typing import Any
from unittest import mock

import msgspec
import pytest

from actors.edge.gateway.admission.permissions import keys_in
from quorate import KeyValue, LeaseLost, Lock, LockBusy, NoLeader, Unreachable
from quorate.lock import holder_of, prefix_of
from quorate.lock_queue import LockQueue
from storage.kv import store as kv
from storage.kv.etcd import etcd_commands
from storage.kv.messages.etcd_protocol import RangeFrom, RangePage
from storage.kv.messages.protocol import (
    Changes,
    Failed,
    Found,
    KvResult,
    Page,
    Put,
    Revoke,
    decode_command,
    decode_query,
    decode_result,
    encode,
    txn,
)
from storage.kv.store import KeyValueStore
from tests.unit.transport.client.harness import until
from transport.client.errors import ClusterReplaced, TurnedAway
from transport.protocol import Stale

MANY = 100
TOLD_MAX = 40
"""Keys that one may be told of until it waits, and once more until it has the lock."""

_decode = msgspec.msgpack.Decoder(KvResult | RangePage).decode


class Shop:
    """A store as a client sees it, which counts what it tells and wakes who waits for a change.

    is_own: it answers as a store that a program's state machine keeps, which knows none of etcd's queries.
    """

    def __init__(self, *, is_own: bool = False) -> None:
        self.store = KeyValueStore()
        self.store.at_cluster_level(2)
        self.outage: Exception | None = None
        self.refused: list[type] = []
        self.is_open = True
        self.is_own = is_own
        self.told = 0
        self.reads = 0
        self.waiting = 0
        self._changed = asyncio.Condition()

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        """Apply it, unless there is an outage."""
        if self.outage:
            self.refused.append(type(decode_command(command)))
            raise self.outage
        answer = self.store.apply(command)
        async with self._changed:
            self._changed.notify_all()
        return answer

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        """Ask the store."""
        await asyncio.sleep(0)
        self.reads += 1
        if self.is_own and isinstance(decode_query(query), RangeFrom):
            return encode(Failed("bad_request", "not a command of the key-value store: Invalid value 'range_from'"))
        answer = self.store.read(query)
        result = _decode(answer)
        self.told += len(result.kvs) if isinstance(result, RangePage) else 0
        self.told += len(result.items) if isinstance(result, Page) else 0
        return answer

    async def read_stale(self, query: bytes, *, timeout_s: float | None = None) -> Stale[bytes]:
        """The same; it is not counted."""
        return Stale(self.store.read(query), 0.0)

    async def call(self, op: str, arguments: Any = None, *, timeout_s: float | None = None) -> Any:
        """A watch's question, answered once there is something."""
        assert op == "watch"
        self.waiting += 1
        try:
            async with self._changed:
                await self._changed.wait_for(lambda: _changes(self.store.read(arguments)))
        finally:
            self.waiting -= 1
        return self.store.read(arguments)


def _changes(answer: bytes) -> bool:
    result = decode_result(answer)
    assert isinstance(result, Changes)
    return bool(result.changes)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_own", [False, True])
async def test_all_get_the_lock_in_the_order_of_their_tokens(*, is_own: bool) -> None:
    """And who waits is told of a few keys, however many wait; only a program's own store has to tell all."""
    shop = Shop(is_own=is_own)
    kv = KeyValue(shop)
    first = Lock(kv, "shared", ttl_s=60, value=b"first")
    held: list[int] = []

    async def hold() -> None:
        async with Lock(kv, "shared", ttl_s=60, value=b"") as lock:
            assert all(token < lock.token for token in held)
            held.append(lock.token)
            holder = await holder_of(kv, "shared")
            assert holder is not None
            assert holder.revision == lock.token

    async with first:
        tasks = [asyncio.create_task(hold()) for _ in range(MANY)]
        await until(lambda: shop.waiting == MANY + 1)  # The holder watches its own key.
        assert is_own or shop.told <= MANY * TOLD_MAX
        before, shop.reads = shop.reads, 0
        holder = await holder_of(kv, "shared")
        assert holder is not None
        assert holder.value == b"first"
        assert shop.reads < before
    await asyncio.gather(*tasks)
    assert len(held) == MANY


@pytest.mark.parametrize("is_watching", [False, True])
@pytest.mark.parametrize("how", ["revoke", "delete"])
async def test_a_holder_stops_without_a_renewal_when_its_lock_is_taken_away(how, is_watching):
    shop = Shop()
    kv = KeyValue(shop)
    lock = Lock(kv, "shared", ttl_s=80_000, value=b"")

    async def hold():
        async with lock:
            if is_watching:
                await until(lambda: shop.waiting)
            await (kv.delete(lock.key) if how == "delete" else kv.revoke(int(lock.key[-16:], 16)))
            await asyncio.Event().wait()

    with pytest.raises(LeaseLost, match="is gone, or its key"):
        await asyncio.wait_for(hold(), 30)
    async with lock:
        await until(lambda: shop.waiting)
        assert lock.is_held
    await until(lambda: not shop.waiting)


async def test_the_end_of_one_wakes_the_one_behind_it_alone() -> None:
    """Also of one that gives up in the middle of the queue."""
    shop = Shop()
    kv = KeyValue(shop)
    async with Lock(kv, "shared", ttl_s=60, value=b""):
        tasks = []
        for _ in range(MANY):
            tasks.append(asyncio.create_task(Lock(kv, "shared", ttl_s=60, value=b"").__aenter__()))
            await until(lambda: shop.waiting == len(tasks) + 1)
        shop.reads = 0
        tasks[MANY // 2].cancel()
        await until(lambda: shop.reads == 2 and shop.waiting == MANY)
        for _ in range(MANY):
            await asyncio.sleep(0)
        assert shop.reads == 2
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def test_a_long_queue_is_not_looked_through_when_the_lock_is_passed_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server passes over newer keys in pages: the next holder needs as few of them as in a short queue."""
    monkeypatch.setattr(kv, "LIST_PASSED_MAX", 5)
    monkeypatch.setattr(etcd_commands, "LIST_LIMIT_MAX", 5)
    shop = Shop()
    client = KeyValue(shop)
    async with Lock(client, "shared", ttl_s=60, value=b""):
        following = Lock(client, "shared", ttl_s=60, value=b"")
        tasks = []
        for lock in [following, *(Lock(client, "shared", ttl_s=60, value=b"") for _ in range(MANY))]:
            tasks.append(asyncio.create_task(lock.__aenter__()))
            await until(lambda: shop.waiting == len(tasks) + 1)
        shop.reads = 0
    await until(lambda: following.is_held)

    assert shop.reads <= 3
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(4))
async def test_who_came_crosswise_is_served_by_token(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """Leases are granted in one order and places taken in another: nobody gets the lock before an older one is gone."""
    monkeypatch.setattr(kv, "LIST_PASSED_MAX", 7)
    chance = random.Random(seed)
    shop = Shop()
    client = KeyValue(shop)
    prefix = prefix_of("shared")
    names = [f"{prefix}{number:016x}" for number in range(50)]
    order = sorted(names, key=lambda name: names.index(name) + chance.choice((0, 0, 0, 5, 200)) * chance.random())
    tops = {}
    for number, name in enumerate(order):
        shop.store.apply(txn([], [Put(name, b"")]))
        tops[name] = max(order[: number + 1])
    tokens = {name: token for token, name in enumerate(order, 1)}
    queue = LockQueue(client, prefix)
    proclaimed = chance.sample(order, 15)
    for name in proclaimed:
        await client.put(name, b"")
    while order:
        holder = await holder_of(client, "shared")
        assert holder == Found(order[0], b"", tokens[order[0]])
        for name in order:
            for top in ("", tops[name]):
                one, _ = await queue.predecessor(name, tokens[name], top)
                if name in proclaimed:
                    assert one is None
                    continue
                assert one is not None
                assert tokens[one] < tokens[name] or (one == name == order[0])
        gone = order.pop(chance.randrange(len(order)) if chance.random() < 0.5 else 0)
        await client.delete(gone)
        assert (await queue.predecessor(gone, tokens[gone]))[0] is None


async def test_a_key_of_another_lease_is_not_taken_over() -> None:
    """A restored holder's key is named after the lease that the next client draws."""
    client = KeyValue(Shop())
    lease = await client.grant(60)
    key = f"lock/shared/{lease + 1:016x}"
    token = await client.put(key, b"restored", lease=lease)

    with pytest.raises(LockBusy):
        await Lock(client, "shared", ttl_s=60, value=b"", timeout_s=0.5).__aenter__()

    assert await holder_of(client, "shared") == Found(key, b"restored", token)


async def waiter_in_an_outage(shop: Shop, timeout_s: float | None = None) -> asyncio.Task[int]:
    """A task that has waited behind the key lock/shared/0 and lost its lease.  It returns its token."""
    client = KeyValue(shop)
    await client.put("lock/shared/0", b"")

    async def hold() -> int:
        async with Lock(client, "shared", ttl_s=1, value=b"", timeout_s=timeout_s) as lock:
            assert (await client.txn([lock.guard()], [Put("x", b"")])).succeeded
            return lock.token

    waiter = asyncio.create_task(hold())
    await until(lambda: shop.waiting == 1)
    shop.outage = NoLeader("no leader")
    await until(lambda: Revoke in shop.refused or waiter.done())
    return waiter


@pytest.mark.slow
async def test_a_waiter_queues_again_after_an_outage() -> None:
    """It does not wait for its own old key, whose lease never ends in this store."""
    shop = Shop()
    waiter = await waiter_in_an_outage(shop)
    shop.outage, before = None, shop.store.revision

    await KeyValue(shop).delete("lock/shared/0")

    await until(waiter.done)
    assert await waiter > before


@pytest.mark.slow
@pytest.mark.parametrize("why", ["time", "closed", "refused", "replaced"])
async def test_a_waiter_gives_up_in_an_outage_for_a_reason(why: str) -> None:
    """Its time is over, its client is closed, its key file is refused, or its cluster is gone."""
    shop = Shop()
    waiter = await waiter_in_an_outage(shop, 3 if why == "time" else None)
    shop.is_open = why != "closed"
    shop.outage = {"refused": TurnedAway("wrong key"), "replaced": ClusterReplaced("another")}.get(why, shop.outage)

    await until(waiter.done)
    assert waiter.exception() is shop.outage


async def test_a_cluster_that_has_never_answered_is_not_waited_for() -> None:
    """Its address may be wrong."""
    shop = Shop()
    shop.outage = Unreachable("nobody listens")
    with pytest.raises(Unreachable):
        await Lock(KeyValue(shop), "shared", ttl_s=1, value=b"").__aenter__()


async def test_a_key_file_for_one_lock_may_ask_for_its_holder() -> None:
    """Every query stays within the lock's prefix, also in a long queue."""
    shop = Shop()
    await KeyValue(shop).put_many({f"lock/shared/{number}": b"" for number in range(MANY)})

    with mock.patch.object(shop, "read", wraps=shop.read) as read:
        await holder_of(KeyValue(shop), "shared")

    assert {key for call in read.call_args_list for key in keys_in(decode_query(call.args[0]))} == {"lock/shared/"}
