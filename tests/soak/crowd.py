"""The crowd of a soak: who writes, watches, waits for locks, keeps leases and lets them end, comes and goes.

What lives here: what each of them does, at a pace that leaves the machine to others. What does not: how late they are
told (lateness.py), what else keeps servers busy (load.py), the servers and the other programs (__main__.py).

Nothing goes wrong with the cluster meanwhile, so every write has to succeed, and every watch is told of it.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, suppress
from itertools import count
from math import inf
from typing import Final, TypeVar

import aiohttp

from quorate import Client, Delete, KeyValue, Lock, Put
from storage.kv.messages.protocol import TXN_OPS_MAX
from tests.chaos.watchers import EventSource, LibraryWatcher, Range, Watcher
from tests.histories.watch_history import WRITE
from tests.soak.lateness import Kind, Lateness
from tests.support.command import PROGRAM, environment
from tests.support.server import Server

T = TypeVar("T")

CLIENTS: Final = 3
WRITERS: Final = 6
WRITE_PAUSE_S: Final = (0.1, 0.7)
WRITE_TIMEOUT_S: Final = 10.0
AREAS: Final = ("soak/a/", "soak/b/")
QUIET: Final = "soak/quiet"
"""Written so seldom that those who watch it mostly wait in vain, and ask again."""
QUIET_PAUSE_S: Final = (5.0, 40.0)
KEYS_EACH: Final = 3
SILENCE_MAX_S: Final = 30.0
"""Twice as long as a server writes nothing to a stream on which nothing happens."""
AUDIENCE: Final = 300
"""So many watch one key that changes often, and as many one that never does."""
HOT: Final = "hot"
HOT_PAUSE_S: Final = (0.5, 2.0)
SILENT: Final = "silent"
ARRIVES_S: Final = 15.0
"""After so long everybody is there."""
STAYS_S: Final = (0.1, 8.0)
STAYS_AWAY_S: Final = (0.0, 4.0)

LOCKS: Final = {"soak-busy": (0.0, 0.5), "soak-seldom": (5.0, 60.0)}
"""How long those who had one wait until they want it again."""
HOLDERS: Final = 4
HOLDS_S: Final = (0.05, 0.6)
LOCK_TTL_S: Final = 2.0
"""Leases last so much longer than their holders may be late."""
QUEUE: Final = "soak-queue"
QUEUERS: Final = 100
"""So many want this lock at a time."""
QUEUE_TTL_S: Final = 15.0
DIES_SHARE: Final = 0.03
"""How often a holder's client goes without a word."""

LEASES: Final = 3
LEASE_TTL_S: Final = (1.0, 4.0)
LARGE_LEASE_KEYS: Final = 3_000
LARGE_LEASE_TTL_S: Final = (10.0, 15.0)
ENDED: Final = "ended/"
MORE: Final = "more/"
GRAIN_S: Final = 0.01
"""Leases last for whole milliseconds of a clock that is read in milliseconds."""

PROCESS_PAUSE_S: Final = (5.0, 15.0)


class Heard(KeyValue):
    """The store, which knows how long its last lease lasts: from when on at the earliest, and at the latest."""

    def __init__(self, client: Client) -> None:
        super().__init__(client)
        self.earliest = 0.0
        """When the last renewal was sent that was answered."""
        self._heard = 0.0
        """When it was answered."""
        self._is_asking = False

    @property
    def latest(self) -> float:
        """A renewal that was not answered may arrive until now."""
        return time.monotonic() if self._is_asking else self._heard

    async def grant(self, ttl_s: float, *, timeout_s: float | None = None) -> int:
        """As the store's."""
        return await self._hear(super().grant(ttl_s, timeout_s=timeout_s))

    async def renew(self, lease: int, *, timeout_s: float | None = None) -> None:
        """As the store's."""
        await self._hear(super().renew(lease, timeout_s=timeout_s))

    async def _hear(self, asked: Awaitable[T]) -> T:
        began, self._is_asking = time.monotonic(), True
        answer = await asked
        self.earliest, self._heard, self._is_asking = began, time.monotonic(), False
        return answer


class Crowd:
    """Everybody, from `run` until it is cancelled. revision: of the store when it begins."""

    def __init__(self, servers: Sequence[Server], lateness: Lateness, seed: int, revision: int) -> None:
        self.came = 0
        """Clients and streams that came and went."""
        self._servers = servers
        self._addresses = [server.address for server in servers]
        self._lateness = lateness
        self._seed = seed
        self._revision = revision
        self._holders: dict[str, str] = {}
        self._waiting: dict[str, dict[str, float]] = {lock: {} for lock in (*LOCKS, QUEUE)}
        self._free: dict[str, tuple[Kind, float]] = dict.fromkeys((*LOCKS, QUEUE), (Kind.LOCK, 0.0))
        """Locks that nobody has, as somebody knows, and since when."""
        self._not_before: dict[str, float] = {}
        """When the lease of a dead holder ends at the earliest."""
        self._tokens = dict.fromkeys((*LOCKS, QUEUE), 0)
        self._ends: dict[str, float] = {}
        """The same of keys with a lease."""
        self._ended: set[str] = set()
        """Keys whose end was told before their holder had noted when it is due."""
        self._told = 0
        """How many of the audience were told of the latest change."""
        self._all_told = asyncio.Event()
        self._numbers = count(1)

    async def run(self) -> None:
        """All of it at once."""
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(self._client(number)) for number in range(CLIENTS)]
            async with asyncio.TaskGroup() as group:

                def begin(does: Callable[..., Coroutine[None, None, None]], *arguments: object) -> None:
                    group.create_task(self._arrive(does, *arguments))

                group.create_task(self._look_at_ourselves())
                group.create_task(self._hear_of_ends(clients[0]))
                for watcher in self._watchers():
                    begin(watcher.run)
                for number in range(WRITERS):
                    begin(self._write_on, clients[number % CLIENTS], f"writer-{number}")
                begin(self._write_seldom, clients[0])
                begin(self._write_hot, clients[0])
                for number in range(AUDIENCE):
                    begin(self._listen, clients[number % CLIENTS], HOT)
                    begin(self._listen, clients[number % CLIENTS], SILENT)
                for server in self._servers:
                    begin(self._write_by_http, server)
                    begin(self._come_and_go, server)
                for number in range(HOLDERS):
                    for lock, pause_s in LOCKS.items():
                        begin(self._hold_on, lock, f"holder-{number}", pause_s)
                for number in range(QUEUERS):
                    begin(self._queue_up, clients[number % CLIENTS], f"queuer-{number}")
                for number in range(LEASES):
                    begin(self._let_leases_end, clients[number % CLIENTS], f"lease-{number}", LEASE_TTL_S)
                begin(self._let_leases_end, clients[0], "lease-large", LARGE_LEASE_TTL_S, LARGE_LEASE_KEYS)
                begin(self._kill_clients)

    async def _arrive(self, does: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Hundreds who come at the same moment would have to wait for each other."""
        await asyncio.sleep(random.uniform(0.0, ARRIVES_S))
        await does(*arguments)

    def _rng(self, name: str) -> random.Random:
        return random.Random(f"{self._seed}-{name}")

    def _client(self, number: int) -> Client:
        return Client(*self._addresses[number:], *self._addresses[:number], timeout_s=WRITE_TIMEOUT_S)

    async def _look_at_ourselves(self) -> None:
        """Who measures on a busy machine is late, too."""
        while True:
            due = time.monotonic() + 0.05
            await asyncio.sleep(0.05)
            self._lateness.note(Kind.OURSELVES, time.monotonic() - due, "")

    # --- watches ----------------------------------------------------------------------------------------------------

    def _watchers(self) -> list[Watcher]:
        recorder = self._lateness.recorder
        everything, area = Range("soak/", is_prefix=True), Range(AREAS[0], is_prefix=True)
        quiet = Range(QUIET, is_prefix=False)
        found: list[Watcher] = []
        for name, what, stays in (
            ("library", everything, True),
            ("library-area", area, True),
            ("library-quiet", quiet, True),
            ("library-visitor", everything, False),
            ("library-quiet-visitor", quiet, False),
        ):
            found.append(
                LibraryWatcher(
                    name, what, recorder, self._rng(name), self._revision, addresses=self._addresses, stays=stays
                )
            )
        # The last server has nobody who stays, so that at times nobody watches there.
        for server in self._servers[:-1]:
            for which, what in (("", everything), ("-quiet", quiet)):
                name = f"events{which}-{server}"
                found.append(self._events(name, what, server))
        return found

    def _events(self, name: str, what: Range, server: Server) -> EventSource:
        return EventSource(
            name,
            what,
            self._lateness.recorder,
            self._rng(name),
            self._revision,
            servers=[server],
            silence_max_s=SILENCE_MAX_S,
        )

    async def _listen(self, client: Client, key: str) -> None:
        """One of an audience."""
        async for _ in await client.kv.watch(key, after=self._revision):
            self._told += 1
            if self._told == AUDIENCE:
                self._all_told.set()

    async def _write_hot(self, client: Client) -> None:
        """Change what an audience listens to, again when the last of it was told."""
        rng = self._rng(HOT)
        for number in count():
            self._told = 0
            self._all_told.clear()
            with self._lateness.has_to_work("a write for an audience"):
                await client.kv.put(HOT, "x")
            # The first change is there before everybody is, and so is owed to nobody in time.
            self._lateness.owe(HOT, Kind.AUDIENCE, time.monotonic() if number else inf)
            await self._all_told.wait()
            self._lateness.pay(HOT)
            await asyncio.sleep(rng.uniform(*HOT_PAUSE_S))

    async def _come_and_go(self, server: Server) -> None:
        """Listen to a server for a while, go in the midst of it, and come again."""
        rng = self._rng(f"visitor-{server}")
        visitor = self._events(f"events-visitor-{server}", Range(AREAS[1], is_prefix=True), server)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.uniform(*STAYS_S)):
                    await visitor.run()
            self.came += 1
            await asyncio.sleep(rng.uniform(*STAYS_AWAY_S))

    async def _kill_clients(self) -> None:
        """Processes that watch, and end without a word."""
        rng = self._rng("killer")
        while True:
            command = [*PROGRAM, "kv", "watch", "soak/", "--address", rng.choice(self._addresses)]
            process = await asyncio.create_subprocess_exec(
                *command, env=environment(), stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL
            )
            try:
                await asyncio.sleep(rng.uniform(*PROCESS_PAUSE_S))
            finally:
                process.kill()
                await process.wait()
            self.came += 1

    # --- writes -----------------------------------------------------------------------------------------------------

    async def _write_on(self, client: Client, name: str) -> None:
        rng = self._rng(name)
        there: set[str] = set()
        keys = [f"{area}{name}.{number}" for area in AREAS for number in range(KEYS_EACH)]
        for number in count(1):
            chosen = rng.sample(keys, rng.choice((1, 1, 2, 3)))
            changes: dict[str, str | None] = {
                key: None if key in there and rng.random() < 0.2 else f"{name}.{number}" for key in chosen
            }
            changes[chosen[0]] = f"{name}.{number}"  # it tells whose write it is
            there = (there | changes.keys()) - {key for key, value in changes.items() if value is None}
            await self._write(client, name, changes)
            await asyncio.sleep(rng.uniform(*WRITE_PAUSE_S))

    async def _write_seldom(self, client: Client) -> None:
        rng = self._rng("seldom")
        for number in count(1):
            await asyncio.sleep(rng.uniform(*QUIET_PAUSE_S))
            await self._write(client, "seldom", {QUIET: f"seldom.{number}"})

    async def _write(self, client: Client, name: str, changes: dict[str, str | None]) -> None:
        ops = [Delete(key) if value is None else Put(key, value.encode()) for key, value in changes.items()]
        pairs = [part for pair in changes.items() for part in pair]
        with (
            self._lateness.has_to_work(f"a write of {name}"),
            self._lateness.recorder.operation(name, "", WRITE, *pairs) as operation,
        ):
            operation.result = (await client.kv.txn([], ops)).revision

    async def _write_by_http(self, server: Server) -> None:
        name = f"http-{server}"
        rng = self._rng(name)
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=WRITE_TIMEOUT_S)) as session:
            for number in count(1):
                key, value = f"{rng.choice(AREAS)}{name}", f"{name}.{number}"
                with (
                    self._lateness.has_to_work(f"a PUT through {server}"),
                    self._lateness.recorder.operation(name, "", WRITE, key, value) as operation,
                ):
                    async with session.put(f"http://{server.http}/v1/kv/{key}", data=value) as response:
                        response.raise_for_status()
                        operation.result = (await response.json())["revision"]
                await asyncio.sleep(rng.uniform(*WRITE_PAUSE_S) * 2)

    # --- locks ------------------------------------------------------------------------------------------------------

    async def _hold_on(self, lock: str, name: str, pause_s: tuple[float, float]) -> None:
        """Get the lock, hold it for a moment, and begin anew; at times the client goes while it has it."""
        rng = self._rng(f"{lock}-{name}")
        with self._lateness.has_to_work(f"{name} of {lock}"):
            while True:
                number = rng.randrange(len(self._addresses))
                async with self._client(number) as client:
                    self.came += 1
                    is_dead = False
                    while not is_dead:
                        await asyncio.sleep(rng.uniform(*pause_s))
                        is_dead = rng.random() < DIES_SHARE
                        await self._hold(client, lock, name, LOCK_TTL_S, rng.uniform(*HOLDS_S), dies=is_dead)

    async def _queue_up(self, client: Client, name: str) -> None:
        """Wait behind many others, again and again."""
        rng = self._rng(name)
        with self._lateness.has_to_work(f"{name} of {QUEUE}"):
            while True:
                await self._hold(client, QUEUE, name, QUEUE_TTL_S, rng.uniform(*HOLDS_S), dies=False)

    async def _hold(self, client: Client, lock: str, name: str, ttl_s: float, holds_s: float, *, dies: bool) -> None:
        """Get a lock and hold it. dies: whether the client goes while it has it."""
        store = Heard(client)
        ttl_s += self._lateness.late_s
        self._wants(lock, name)
        async with Lock(store, lock, ttl_s=ttl_s, value=name.encode()) as holder:
            self._gets(lock, name, holder.token)
            await asyncio.sleep(holds_s)
            if dies:
                await client.close()
                self._not_before[lock] = store.earliest + ttl_s
            del self._holders[lock]
        if dies:
            self._is_free(lock, holder.token, Kind.ORPHANED, store.latest + ttl_s)
        else:
            self._is_free(lock, holder.token, Kind.LOCK, time.monotonic())

    def _wants(self, lock: str, name: str) -> None:
        self._waiting[lock][name] = time.monotonic()
        self._owe(lock)

    def _gets(self, lock: str, name: str, token: int) -> None:
        if lock in self._holders:
            self._lateness.fail(f"{name} got {lock} while {self._holders[lock]} had it")
        if time.monotonic() < self._not_before.pop(lock, 0.0) - GRAIN_S:
            self._lateness.fail(f"{name} got {lock} before the lease of the last holder had ended")
        if token <= self._tokens[lock]:
            self._lateness.fail(f"{name} got {lock} with token {token} after {self._tokens[lock]}")
        self._tokens[lock], self._holders[lock] = token, name
        del self._waiting[lock][name]
        if self._free.pop(lock, None):
            self._lateness.pay(lock)

    def _is_free(self, lock: str, token: int, kind: Kind, since: float) -> None:
        """From then on, as the holder of this token knows."""
        if self._tokens[lock] != token:
            self._lateness.note(kind, 0.0, lock)  # the next one was told first
        else:
            self._free[lock] = kind, since
            self._owe(lock)

    def _owe(self, lock: str) -> None:
        """Somebody has to get it from now on, if it is free and wanted."""
        if self._waiting[lock] and lock in self._free:
            kind, since = self._free[lock]
            self._lateness.owe(lock, kind, max(since, min(self._waiting[lock].values())))

    # --- leases -----------------------------------------------------------------------------------------------------

    async def _let_leases_end(self, client: Client, name: str, ttls_s: tuple[float, float], more: int = 0) -> None:
        """Keep a lease for a while, or not at all, and let it end. more: keys that go with the one that is watched."""
        rng = self._rng(name)
        store = Heard(client)
        while True:
            with self._lateness.has_to_work(f"a lease of {name}"):
                ttl_s = self._lateness.late_s + rng.uniform(*ttls_s)
                lease = await store.grant(ttl_s)
                key = f"{ENDED}{next(self._numbers)}"
                await client.kv.put(key, name, lease=lease)
                puts = [Put(f"{MORE}{name}/{number:05}", b"x", lease) for number in range(more)]
                batches = (puts[first : first + TXN_OPS_MAX] for first in range(0, more, TXN_OPS_MAX))
                await asyncio.gather(*(client.kv.txn([], batch) for batch in batches))
                for _ in range(rng.choice((0, 1, 5))):
                    await asyncio.sleep(ttl_s / 3)
                    await store.renew(lease)
                if key in self._ended:
                    self._lateness.note(Kind.LEASE, 0.0, key)  # it was told before its holder looked again
                else:
                    self._ends[key] = store.earliest + ttl_s
                    self._lateness.owe(key, Kind.LEASE, store.latest + ttl_s)
                await asyncio.sleep(max(0.0, store.latest + ttl_s - time.monotonic()) + rng.uniform(0.0, 2.0))

    async def _hear_of_ends(self, client: Client) -> None:
        async for update in await client.kv.watch(ENDED, prefix=True, after=self._revision):
            for change in update.changes:
                if change.value is None and change.key not in self._ends:
                    self._ended.add(change.key)
                elif change.value is None:
                    if time.monotonic() < self._ends.pop(change.key) - GRAIN_S:
                        self._lateness.fail(f"the lease of {change.key} has ended before its time")
                    self._lateness.pay(change.key)
