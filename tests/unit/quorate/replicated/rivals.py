"""Processes that contend for rows, in virtual time: the real store and client, with a model of the network between."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from random import Random
from typing import TypeAlias

import pytest

from quorate import Client, Counter, Queue, Replicated, Table, command
from storage.kv.state.stored_values import value_of
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from tests.support.fake_clients import pretend_open

HOP_S = 0.0012
"""One way between two hosts, with the work on a message. A commit takes four hops, and a read two."""

_process: ContextVar[Process] = ContextVar("process")


class Bank(Replicated, name="bank"):
    """Rows to contend for."""

    accounts: Table[str, int]
    jobs: Queue[int]
    visits: Counter

    @command
    def bump(self, names: str, work_s: float = 0) -> None:
        """Raise the row of each letter."""
        for name in names:
            self.accounts[name] = self.accounts.get(name, 0) + 1
        _process.get().busy_s += work_s

    @command
    def bump_in(self, instances: list[str], work_s: float = 0) -> None:
        """Raise the row a of each instance."""
        for instance in instances:
            Bank.on(self, instance).bump("a", work_s / len(instances))

    @command
    def count_visit(self) -> None:
        """Write a row without reading it."""
        self.visits.add()

    @command
    def reset_visits(self, work_s: float) -> None:
        """Read that row, and write it."""
        self.visits.reset(self.visits.value // 2)
        _process.get().busy_s += work_s

    @command
    def audit(self, names: str, work_s: float) -> None:
        """Read many rows, and write another."""
        self.accounts["total"] = sum(self.accounts.get_many([*names]).values())
        _process.get().busy_s += work_s

    @command
    def add_jobs(self, count: int) -> None:
        """Fill the queue."""
        for job in range(count):
            self.jobs.append(job)

    @command
    def take(self, work_s: float = 0) -> int:
        """Consume the head of the queue."""
        _process.get().busy_s += work_s
        return self.jobs.popleft()


class Process(Client):
    """A client on another host than the leader. All share one loop, so the time that a method takes is owed."""

    def __init__(self, world: World, timeout_s: float) -> None:
        super().__init__(timeout_s=timeout_s)
        self.world = world
        self.busy_s = 0.0
        self.is_paused = False
        self.took_s: list[float] = []

    def open_for_consumers(self) -> None:
        """Have it run background tasks, although it has no connection."""
        self._loop = asyncio.get_running_loop()
        pretend_open(self)

    async def call(self, method: Callable[[Bank], Awaitable[object]]) -> None:
        """Make one call, and note how long it takes."""
        _process.set(self)
        began = now()
        try:
            await method(Bank.on(self))
        finally:
            self.took_s.append(now() - began)

    async def repeat(self, method: Callable[[Bank], Awaitable[object]], seconds: float, pause_s: float = 0) -> None:
        """Call again and again. The pauses vary at random."""
        end = now() + seconds
        while now() < end:
            await self.call(method)
            await asyncio.sleep(2 * pause_s * self.world.rng.random())

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        """The store's answer, two hops later."""
        self.world.reads += 1
        await self._hops(1)
        answer = self.world.store.read(query)
        await self._hops(1)
        return answer

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        """The leader stamps a command, replicates it, and applies it in the order of the log."""
        world, loop = self.world, asyncio.get_running_loop()
        world.commits += 1
        await self._hops(1)
        time_ms = int(1_000 * loop.time())
        world.applied_at = max(world.applied_at + 1e-6, loop.time() + world.delay_s(2))
        await asyncio.sleep(world.applied_at - loop.time())
        world.store.advance(time_ms)
        result = world.store.apply(command)
        await self._hops(1)
        return result

    async def _hops(self, count: int) -> None:
        busy_s, self.busy_s = self.busy_s, 0
        await asyncio.sleep(busy_s + self.world.delay_s(count))
        if self.is_paused:
            await asyncio.Event().wait()


class World:
    """A store, and the count of its requests."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, seed: int, level: int = LEVEL) -> None:
        self.rng, self.store = Random(seed), KeyValueStore()
        self.store.at_cluster_level(level)
        self.reads = self.commits = 0
        self.applied_at = 0.0
        self.hop_s = HOP_S
        """It is longer while the hosts are busy."""
        for name, module in [*sys.modules.items()]:
            if name.startswith("quorate.replicated.") and getattr(module, "monotonic", None) in (time.monotonic, now):
                monkeypatch.setattr(module, "monotonic", now)

    def processes(self, count: int, timeout_s: float = 30) -> list[Process]:
        """So many new clients."""
        return [Process(self, timeout_s) for _ in range(count)]

    def delay_s(self, hops: int) -> float:
        """The time of so many hops. A few take much longer than most."""
        return sum(self.hop_s * (0.85 + self.rng.expovariate(1 / 0.15)) for _ in range(hops))


def work(seconds: float) -> None:
    """Have the running method take so long."""
    _process.get().busy_s += seconds


def now() -> float:
    """The time as the running process sees it. None passes for a consumer's thread, which has no loop."""
    if asyncio._get_running_loop() is None:
        return 0
    process = _process.get(None)
    return asyncio.get_running_loop().time() + (process.busy_s if process else 0)


Method: TypeAlias = Callable[[Bank], Awaitable[object]]

ROW_A = "replicated/bank/default/accounts/a"


def bump(names: str, work_s: float = 0) -> Method:
    """A call that reads and writes the row of each letter."""
    return lambda bank: bank.bump.aio(names, work_s)


def value_of_a(world: World) -> int:
    """What the store has in the row a."""
    return int(value_of(world.store.keyspace.stored(ROW_A.encode()) or b""))


async def pause_in_reservation(world: World, slow: Method, quick: Method) -> None:
    """A process loses to the quick method after a run of 4 s, and stops for good in its next run."""
    paused, rival = world.processes(2)
    task = asyncio.create_task(paused.call(slow))
    await asyncio.sleep(1)
    await rival.call(quick)
    await asyncio.sleep(3.5)
    paused.is_paused = True
    task.cancel()
