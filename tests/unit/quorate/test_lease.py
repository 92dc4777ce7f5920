"""One Lock or Lease is one holder: it is not entered twice at a time, and as good as new after it was left or lost."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from typing import cast

import pytest

from quorate import KeyValue, Lease, LeaseLost, Lock, LockBusy, NotFound
from quorate.watch import Update
from storage.kv.messages.protocol import Answered, Failed, Found, Page, Put, encode
from tests.support.waiting import DEADLINE_S

TTL_S = 0.3
DAY_S = 86_400.0
ITERATIONS = 9
"""Of the event loop: more than an answer takes to the one who has asked."""


class Leases:
    """A store of leases and of the keys that were put with them, as one client sees it."""

    def __init__(self, ttl_s: float = TTL_S) -> None:
        self._ttl_s = ttl_s
        self._machine = self
        self.granted = 0
        self.alive: set[int] = set()
        self.keys: dict[str, Found] = {}
        self.lists = asyncio.Event()
        self.renewed = asyncio.Event()
        self.refused = asyncio.Event()
        self.answers = asyncio.Event()
        self.answers.set()
        self.gate = asyncio.Event()
        self.gate.set()
        self.ends = asyncio.Event()
        self.ends.set()

    async def grant(self, ttl_s: float) -> int:
        """The next number, once the gate is open."""
        assert ttl_s == self._ttl_s
        await self.gate.wait()
        self.granted += 1
        self.alive.add(self.granted)
        return self.granted

    async def renew(self, lease: int, *, timeout_s: float) -> None:
        """NotFound when it has ended."""
        assert timeout_s > 0
        if lease not in self.alive:
            self.refused.set()
            raise NotFound("no such lease")
        self.renewed.set()
        await self.answers.wait()

    async def revoke(self, lease: int) -> None:
        """With its keys, once that is let through."""
        await self.ends.wait()
        self.alive.discard(lease)
        self.keys = {key: found for key, found in self.keys.items() if int(key.rpartition("/")[2], 16) != lease}

    async def txn(self, _when: list[object], then: list[Put]) -> Answered:
        """The puts; their revision is that of the lease."""
        for put in then:
            self.keys[put.key] = Found(put.key, put.value, self.granted)
        return Answered(True, self.granted, [])

    async def read(self, _query: bytes) -> bytes:
        """It knows no queries of etcd."""
        return encode(Failed("bad_request", "not a command of the key-value store"))

    async def list(self, prefix: str, *, limit: int, **_: object) -> Page:
        """All of them."""
        assert limit
        self.lists.set()
        found = [one for key, one in self.keys.items() if key.startswith(prefix)]
        return Page(found, "", self.granted)

    async def list_down(self, prefix: str, *, limit: int) -> Page:
        """The last of them."""
        found = [one for key, one in self.keys.items() if key.startswith(prefix)]
        return Page(found[: -limit - 1 : -1], "", self.granted)

    async def watch(self, key: str, *, after: int) -> AsyncIterator[Update]:
        """Nothing ever comes of it."""
        assert key
        assert after

        async def updates() -> AsyncIterator[Update]:
            await asyncio.Event().wait()
            yield Update(after, ())

        return updates()


@pytest.fixture(autouse=True)
def unwatched(monkeypatch):
    """Only renewals find a loss here.  test_lock_queue.py has the holder's watch."""
    monkeypatch.setattr("quorate.lock._UNWATCHED_S", 80_000)


def lock_of(store: Leases, timeout_s: float | None = None) -> Lock:
    """A lock over the store."""
    return Lock(cast(KeyValue, store), "shared", ttl_s=TTL_S, value=b"", timeout_s=timeout_s)


async def lose(store: Leases, held: Lock | Lease) -> None:
    """Hold it until the store has ended its lease, the first."""
    async with held:
        await store.revoke(1)
        await asyncio.Event().wait()


async def test_a_lock_that_is_held_is_not_entered_by_another_task() -> None:
    """Used as an asyncio.Lock is, it would let all of them in with one token: it says what to do instead."""
    store = Leases()
    lock = lock_of(store)

    async def other() -> None:
        async with lock:
            raise AssertionError("two are in it")

    async with lock:
        key, token = lock.key, lock.token
        for _ in range(2):
            with pytest.raises(
                RuntimeError, match=r"already in use.*Create a separate Lock.*client\.lock\("
            ) as refused:
                await asyncio.create_task(other())
            assert "\n" not in str(refused.value)
        assert (lock.key, lock.token, lock.is_held) == (key, token, True)
        assert store.granted == 1
    assert not store.alive


async def test_a_lock_that_is_waited_for_is_not_entered_either() -> None:
    """Before it has its lease, too; and a caller that gives up leaves it free to enter."""
    store = Leases()
    store.gate.clear()
    lock = lock_of(store)
    first = asyncio.create_task(lock.__aenter__())
    await asyncio.sleep(0)
    with pytest.raises(RuntimeError, match="already in use"):
        await lock.__aenter__()
    first.cancel()
    with pytest.raises(asyncio.CancelledError):
        await first
    store.gate.set()
    async with lock:
        assert lock.is_held
    assert not store.alive


@pytest.mark.parametrize("timeout_s", [0, 0.01])
async def test_a_lock_is_waited_for_as_long_as_its_holder_is_given(timeout_s: float) -> None:
    """Then the queue is left, and the same object gets the lock once it is free."""
    store = Leases()
    lock = lock_of(store, timeout_s)
    async with lock_of(store):
        with pytest.raises(LockBusy, match="lock 'shared' was not free"):
            await lock.__aenter__()
        assert store.alive == {1}
    async with lock:
        assert lock.is_held
    assert not store.alive


async def test_two_that_wait_for_nobody_do_not_give_up_for_each_other() -> None:
    """One that finds the lock held puts no key into the queue: the next would take it for a holder's."""
    store = Leases()
    async with lock_of(store) as held:
        store.ends.clear()
        giving_up = asyncio.create_task(lock_of(store, 0).__aenter__())
        for _ in range(2 * ITERATIONS):
            await asyncio.sleep(0)
        asked, queue = store.granted, list(store.keys)
        store.ends.set()
        assert (asked, queue) == (2, [held.key])
        with pytest.raises(LockBusy):
            await giving_up


async def test_a_lock_that_was_lost_can_be_taken_again() -> None:
    """`while True: try: async with lock: ... except LeaseLost: continue`: the second round is like the first."""
    store = Leases()
    lock = lock_of(store)
    with pytest.raises(LeaseLost, match="lease 1 has ended"):
        await lose(store, lock)
    async with lock:
        assert (lock.is_held, lock.token) == (True, 2)
        assert store.alive == {2}
    assert not store.alive


async def test_a_lease_keeps_the_same_two_rules() -> None:
    """As the lock that hangs on it."""
    store = Leases()
    lease = Lease(cast(KeyValue, store), TTL_S)
    with pytest.raises(LeaseLost, match="lease 1 has ended"):
        await lose(store, lease)
    async with lease:
        with pytest.raises(RuntimeError, match="already in use"):
            await lease.__aenter__()
        assert (lease.id, lease.is_held) == (2, True)
    assert not store.alive


async def test_a_lock_is_held_by_none_who_waits_for_it() -> None:
    """The lease of who waits is good, and the lock is another's: also for an object that had it before."""
    store = Leases()
    waits = lock_of(store)
    assert [waits.is_held] == [False]
    async with waits:
        assert [waits.is_held] == [True]
    async with lock_of(store) as held:
        store.lists.clear()
        waiting = asyncio.create_task(waits.__aenter__())
        await store.lists.wait()
        assert (waits.is_held, held.is_held) == (False, True)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
    assert not store.alive


async def test_what_is_being_left_is_held_no_more() -> None:
    """From the first moment on: whether the server has it ended yet is not known, and the time to live is not over."""
    store = Leases()
    for made in (lock_of(store), Lease(cast(KeyValue, store), TTL_S)):
        await made.__aenter__()
        seen = [made.is_held]
        store.ends.clear()
        leaving = asyncio.create_task(made.__aexit__(None, None, None))
        await asyncio.sleep(0)
        seen.append(made.is_held)
        store.ends.set()
        await leaving
        assert [*seen, made.is_held] == [True, False, False]
    assert not store.alive


async def test_a_task_that_is_cancelled_ends_wherever_it_is_with_a_lock() -> None:
    """Also while it leaves it: a cancellation that is lost is never asked for again."""

    async def hold(store: Leases) -> None:
        async with lock_of(store):
            pass
        await asyncio.Event().wait()

    for iterations in range(3 * ITERATIONS):
        store = Leases()
        store.ends.clear()
        holding = asyncio.create_task(hold(store))
        for _ in range(iterations):
            await asyncio.sleep(0)
        holding.cancel()
        done, _ = await asyncio.wait([holding], timeout=TTL_S)
        assert done, f"it goes on after it was cancelled at iteration {iterations}"
        assert holding.cancelled()


async def test_a_task_that_is_cancelled_as_it_loses_its_lock_ends() -> None:
    """`except LeaseLost: continue` is right for a lock that was lost, and would go on for ever here."""

    async def hold(store: Leases) -> None:
        with suppress(LeaseLost):
            await lose(store, lock_of(store))
        await asyncio.Event().wait()

    for iterations in range(ITERATIONS):
        store = Leases()
        holding = asyncio.create_task(hold(store))
        await store.refused.wait()
        for _ in range(iterations):
            await asyncio.sleep(0)
        holding.cancel()
        done, _ = await asyncio.wait([holding], timeout=TTL_S)
        assert done, f"it goes on after it was cancelled {iterations} iterations after the renewal was refused"
        assert holding.cancelled()


@pytest.mark.parametrize("has_ended", [False, True])
async def test_a_machine_that_slept_holds_nothing_until_it_has_asked(
    monkeypatch: pytest.MonkeyPatch, *, has_ended: bool
) -> None:
    """However long the lease was for, its holder asks soon after waking; and loses it, if somebody else may have it."""
    monkeypatch.setattr("quorate.lease.LOOK_S", 0.01)
    loop = asyncio.get_running_loop()
    slept_s = 0.0
    store = Leases(DAY_S)
    lease = Lease(cast(KeyValue, store), DAY_S, clock=lambda: loop.time() + slept_s)

    async def hold() -> None:
        nonlocal slept_s
        async with lease:
            seen = [lease.is_held]
            slept_s = 2 * DAY_S
            seen.append(lease.is_held)
            if has_ended:
                store.alive.clear()
            await store.renewed.wait()
            for _ in range(ITERATIONS):
                await asyncio.sleep(0)
            assert [*seen, lease.is_held] == [True, False, True]

    if has_ended:
        with pytest.raises(LeaseLost, match="lease 1 has ended"):
            await asyncio.wait_for(hold(), DEADLINE_S)
    else:
        await asyncio.wait_for(hold(), DEADLINE_S)


@pytest.mark.parametrize("has_ended", [False, True])
async def test_a_body_that_ends_right_after_a_pause_learns_whether_its_lease_had_lasted(has_ended: bool) -> None:
    """No renewal has run yet that could have noticed the loss."""
    loop = asyncio.get_running_loop()
    slept_s = 0.0

    class Strict(Leases):
        async def revoke(self, lease: int) -> None:
            if has_ended:
                raise NotFound("no such lease")

    lease = Lease(cast(KeyValue, Strict(DAY_S)), DAY_S, clock=lambda: loop.time() + slept_s)
    with pytest.raises(LeaseLost, match="lease 1 was not renewed in time") if has_ended else nullcontext():
        async with lease:
            slept_s = 2 * DAY_S
            assert not lease.is_held


async def test_a_renewal_is_not_waited_for_longer_because_the_machine_slept(monkeypatch: pytest.MonkeyPatch) -> None:
    """A network often goes down before the machine does, and comes back after it."""
    monkeypatch.setattr("quorate.lease.LOOK_S", 0.01)
    loop = asyncio.get_running_loop()
    slept_s = 0.0
    store = Leases(DAY_S)
    store.answers.clear()

    async def hold() -> None:
        nonlocal slept_s
        async with Lease(cast(KeyValue, store), DAY_S, clock=lambda: loop.time() + slept_s):
            slept_s = DAY_S / 2
            await store.renewed.wait()
            slept_s = 2 * DAY_S
            await asyncio.Event().wait()

    with pytest.raises(LeaseLost, match="lease 1 could not be renewed in time: the machine was suspended"):
        await asyncio.wait_for(hold(), DEADLINE_S)
