"""The real store and the real client in one event loop, with seeded faults between them."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from contextvars import ContextVar, copy_context
from queue import SimpleQueue
from random import Random
from typing import Any, Final, cast

import pytest

from quorate import Client, NoLeader, OutcomeUnknown
from quorate.replicated.backends import ClusterBackend
from quorate.replicated.calls import cached_query, read_cache, runner
from quorate.replicated.calls import call as calls
from quorate.replicated.calls.batch import Batch
from quorate.replicated.calls.fetcher import InstanceCache
from quorate.replicated.calls.links import LoopLink
from quorate.replicated.calls.local_read_history import LocalReadHistory
from quorate.replicated.calls.loop_batcher import LoopBatcher
from quorate.replicated.calls.single_fetch import SingleFetchQuery
from quorate.replicated.workers import failures, renewals
from quorate.sync_client import run_at_once
from storage.kv.messages.protocol import Changes, decode_result
from storage.kv.state import keyspace
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL
from tests.serializability.callers import CLAIM_TTL_S, Caller, consuming
from tests.serializability.checker import Call, check
from tests.serializability.venue import CONSUMERS, Operation, Venue
from tests.support.fake_clients import pretend_open
from tests.unit.actors.runtime.virtual_time import VirtualLoop
from transport.client.own_reads import OWN
from transport.client.requests import WATCH
from transport.protocol import LINEARIZABLE, LOCAL

LAGS: Final = 0, 3, 12, 3, 6
IN_BURSTS: Final = range(1, sys.maxsize, 4)
"""The seeds with which each client's tasks call together, and then rest."""
_EPOCH_MS: Final = 1_800_000_000_000
_join: Final = LoopBatcher.join


async def pause(iterations: int) -> None:
    """Let other tasks run."""
    for _ in range(iterations):
        await asyncio.sleep(0)


class LoggedStore(KeyValueStore):
    """The leader's store, which keeps its commands for replicas."""

    def __init__(self, level: int = LEVEL) -> None:
        super().__init__()
        self.log: list[tuple[int, bytes]] = []
        self.level = level
        self.at_cluster_level(level)

    def pass_time(self, time_ms: int) -> None:
        """Begin an entry of the log."""
        self.advance(time_ms)
        if self.level >= 4:
            self.advance_wall(_EPOCH_MS + time_ms)

    def apply(self, command: bytes) -> bytes:
        self.log.append((self.time_ms, command))
        return super().apply(command)


class Replica:
    """The server on a client's host. It lags by up to `lag` commands, and is cut off or silent at times."""

    def __init__(self, leader: LoggedStore, rng: Random, lag: int) -> None:
        self.leader, self.rng, self.lag, self.store = leader, rng, lag, LoggedStore(leader.level)
        self.is_cut_off = False

    async def read(self, query: bytes, consistency: str) -> bytes | None:
        await pause(self.rng.randrange(2))
        self.is_cut_off ^= self.rng.random() < (0.03 if self.is_cut_off else 0.01)
        if self.rng.random() < 0.03 or (self.is_cut_off and consistency == LINEARIZABLE):
            return None
        if not self.is_cut_off:
            lag = 0 if consistency == LINEARIZABLE else self.rng.randint(0, self.lag)
            for time_ms, command in self.leader.log[len(self.store.log) : max(0, len(self.leader.log) - lag)]:
                self.store.pass_time(time_ms)
                self.store.apply(command)
        answer = self.store.read(query)
        await pause(self.rng.randrange(2))
        return answer


class FlakyClient(Client):
    """Delays and loses requests and answers. lag: that of its own server; None if it has none."""

    def __init__(self, store: LoggedStore, rng: Random, loss: float, lag: int | None = None) -> None:
        super().__init__()
        self.store, self.rng, self.loss = store, rng, loss
        self.replica = Replica(store, rng, lag or 0)
        self._own_reads.address = "" if lag is None else "this host"

    def _ask(self, op: str, body: Any, timeout_s: float | None) -> Any:
        assert op == OWN
        return None, self.replica.read(*body)

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        return await self._exchange(self.store.read, query)

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        return await self._exchange(self.store.apply, command)

    async def _exchange(self, serve: Callable[[bytes], bytes], request: bytes) -> bytes:
        await pause(self.rng.choice([0, 1, 1, 2, 20]))
        if self.rng.random() < self.loss:
            raise self.rng.choice([NoLeader, OutcomeUnknown])("the request was lost")
        self.store.advance(self.store.time_ms + 10)
        answer = serve(request)
        await pause(self.rng.randrange(3))
        if self.rng.random() < self.loss:
            raise OutcomeUnknown("the answer was lost")
        return answer


# --- in virtual time --------------------------------------------------------------------------------------------------


class TimedClient(FlakyClient):
    """Its requests take time, and now and then its process stands still for longer than a claim lasts."""

    def __init__(self, store: LoggedStore, rng: Random, loss: float, lag: int | None = None) -> None:
        super().__init__(store, rng, loss, lag)
        self._loop = asyncio.get_running_loop()
        pretend_open(self)
        self._paused_until = 0.0

    def _ask(self, op: str, body: Any, timeout_s: float | None) -> Any:
        if body[1] == LINEARIZABLE:  # The own server asks the leader how far it has to catch up.
            self._tick()
        return super()._ask(op, body, timeout_s)

    async def call(self, op: str, arguments: Any = None, *, timeout_s: float | None = None) -> Any:
        assert op == WATCH
        while isinstance(result := decode_result(answer := self.store.read(arguments)), Changes) and not result.changes:
            await asyncio.sleep(0.03)
            self._tick()
        return answer

    async def _exchange(self, serve: Callable[[bytes], bytes], request: bytes) -> bytes:
        if self.rng.random() < self.loss / 4:
            self._paused_until = _now() + 1.5 * CLAIM_TTL_S
        await asyncio.sleep(max(0, self._paused_until - _now()) + self.rng.expovariate(300))
        if self.rng.random() < self.loss:
            raise self.rng.choice([NoLeader, OutcomeUnknown])("the request was lost")
        if serve == self.store.apply:
            self.store.pass_time(int(1_000 * _now()))
        else:
            self._tick()
        answer = serve(request)
        await asyncio.sleep(self.rng.expovariate(500))
        if self.rng.random() < self.loss:
            raise OutcomeUnknown("the answer was lost")
        return answer

    def _tick(self) -> None:
        """As a leader does before a read, make an entry if a deadline has passed."""
        time_ms, due_ms = int(1_000 * _now()), self.store.next_deadline_ms
        has_claim_ended = self.store.keyspace.stored_values.timers.ended_claims(time_ms, 1)
        if has_claim_ended or (due_ms is not None and due_ms <= _EPOCH_MS + time_ms):
            self.store.pass_time(time_ms)
            self.store.apply(b"")


class _LockstepLink(LoopLink):
    """The link of a long call. Its thread and the loop never run at once, so their order follows from the seed."""

    def __init__(self, client: Any, call: calls.MethodCall) -> None:
        super().__init__(client, [call])
        self.asked = SimpleQueue[Awaitable[Any] | None]()
        self.answered = SimpleQueue[tuple[Any, BaseException | None]]()

    async def _send(self, request: Any, body: bytes, timeout_s: float, /) -> Any:
        return self._wait(request(body, timeout_s=timeout_s))

    async def _sleep(self, seconds: float) -> None:
        self._wait(asyncio.sleep(seconds))

    async def _read_local(self, query: bytes) -> bytes | None:
        return await self.read_from_local_server(query, LOCAL)

    def _wait(self, work: Awaitable[Any]) -> Any:
        self.asked.put(work)
        result, error = self.answered.get()
        if error:
            raise error
        return result


async def _settle_long(owner: runner.CallRunner, call: calls.MethodCall, cache: InstanceCache, _: object) -> None:
    link = _LockstepLink(owner._client, call)
    await _in_lockstep(link, Batch(link, cache, [call]).settle_long)


async def _leave_to_thread(owner: runner.CallRunner, query: calls.Invocation[Any], *_: object) -> float:
    query.read_cache = owner._batchers.read_cache
    return 0.0


async def _join_directly(batcher: Any, client: Any, call: calls.MethodCall) -> None:
    """A task's call goes as that of a thread with a local socket does."""
    if call.chained or not client._own_reads.address or client.rng.random() < 0.2:
        await _join(batcher, client, call)
        return
    call._clock, call._limit = calls.WaitClock(), call.deadline
    link: Any = _LockstepLink(client, call)
    caches = vars(batcher).setdefault("direct_caches", [])
    link.is_local, cache = True, caches.pop() if caches else InstanceCache(batcher.scope)
    if call.is_query and not call.guard and not link.is_own_server_a_detour():
        await _in_lockstep(link, lambda: _run_fast(link, call))
    if call.ending is None:
        await _in_lockstep(link, Batch(link, cache, [call]).settle_direct)
    caches.append(cache)


def _run_fast(link: _LockstepLink, call: Any) -> None:
    def read(query: bytes, consistency: str, _: None) -> bytes | None:
        return run_at_once(link.read_from_local_server(query, consistency))

    short = SingleFetchQuery(call.method, read, call.pid)
    if call.method.read_cache and call.method.at_least is not None:
        short = cached_query.CachedQuery(call.method, read, call.pid, call.method.read_cache, link._client)
    try:
        if outcome := call.context.run(short.run):
            call.value, call.transaction = outcome.value, outcome.transaction
            call.end(outcome.revision)
    except Exception as error:
        call.end(error=error)


async def _in_lockstep(link: _LockstepLink, settle: Callable[[], None]) -> None:
    with ThreadPoolExecutor(1) as pool:
        settled = pool.submit(copy_context().run, settle)
        settled.add_done_callback(lambda _: link.asked.put(None))
        while work := link.asked.get():
            try:
                link.answered.put((await work, None))
            except BaseException as error:
                link.answered.put((None, error))
    settled.result()


class _BlockCaller(Caller):
    """Makes half of its calls in blocks, whose threads run in lockstep with the loop."""

    block_share = 0.5
    link: ContextVar[_LockstepLink] = ContextVar("link")

    async def in_thread(self, block: Callable[[], str]) -> str:
        client, results = vars(self._entrances[0])["_quorate_backend"].client, []
        link = _LockstepLink(client, cast("Any", None))
        link.is_local = bool(client._own_reads.address) and client.rng.random() < 0.5
        self.link.set(link)
        await _in_lockstep(link, lambda: results.append(block()))
        return results[0]

    @classmethod
    def link_for(cls, call: calls.MethodCall) -> _LockstepLink:
        cls.link.get()._calls = [call]
        return cls.link.get()


def _now() -> float:
    return asyncio.get_running_loop().time()


def play(
    operations: Sequence[Operation],
    seeds: range,
    *,
    is_direct: bool = False,
    has_blocks: bool = False,
    level: int = LEVEL,
) -> None:
    """Check a history of these operations for each seed."""
    for seed in seeds:
        print("seed", seed)
        simulate(_play(operations, seed, _BlockCaller if has_blocks else Caller, level), seed, is_direct=is_direct)


def simulate(work: Coroutine[Any, Any, None], seed: int, *, is_direct: bool) -> None:
    """Run calls in virtual time, in an order that follows from the seed."""
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=VirtualLoop) as loop:
        for name, module in [*sys.modules.items()]:
            if name.startswith("quorate.replicated.") and getattr(module, "monotonic", None) is time.monotonic:
                patch.setattr(module, "monotonic", loop.get_loop().time)
        for module in read_cache, cached_query:
            patch.setattr(module, "real_monotonic", loop.get_loop().time)
        patch.setattr(runner.CallRunner, "_settle_long", _settle_long)
        patch.setattr(ClusterBackend, "link_for", _BlockCaller.link_for)
        patch.setattr(ClusterBackend, "check_blocking", lambda *_: None)
        if is_direct:
            patch.setattr(LoopBatcher, "join", _join_directly)
            patch.setattr(runner.CallRunner, "_run_cached", _leave_to_thread)
        patch.setattr(renewals.Watchdog, "add", lambda *_: None)
        patch.setattr(failures, "random", Random(seed))
        patch.setattr(keyspace, "EXPIRED_KEYS_MAX", 1)  # Overdue rows are left over, as in a mass expiry.
        if seed % 2:  # Commands keep reading at their own servers, although they lose by it.
            patch.setattr(LocalReadHistory, "is_worth_trying", lambda _: True)
        loop.run(work)


async def _play(operations: Sequence[Operation], seed: int, kind: type[Caller], level: int) -> None:
    """Five clients call, alone and in batches, and two of them consume. Some tasks are cancelled."""
    rng, store, history = Random(seed), LoggedStore(level), list[Call]()
    venues = [Venue.on(TimedClient(store, rng, 0.02, lag if seed % 2 else rng.choice([None, lag]))) for lag in LAGS]
    steady = Venue.on(TimedClient(store, rng, 0))
    async with AsyncExitStack() as stack:
        for venue in venues[:2] if CONSUMERS[0] in operations else ():
            await stack.enter_async_context(consuming(venue, rng))
        callers = [
            kind(venue, f"{seed}/{number}/{task}", history.append, operations, lambda: int(1e9 * _now()))
            for number, (venue, tasks) in enumerate(zip(venues, (1, 1, 1, 3, 6), strict=True))
            for task in range(tasks)
        ]
        async with asyncio.TaskGroup() as group:
            periods_s = [0.11, 0.13, 0.17, *[0.19] * 3, *[0.23] * 6] if seed in IN_BURSTS else [0] * len(callers)
            works = [caller.run_async(15, period_s) for caller, period_s in zip(callers, periods_s, strict=True)]
            for task in rng.sample([*map(group.create_task, works)], 3):
                await asyncio.sleep(rng.random() / 3)
                task.cancel()
        await asyncio.sleep(2 * CLAIM_TTL_S)  # for the commits of cancelled calls
        for _ in range(60):
            if await steady.is_drained.aio():
                break
            await asyncio.sleep(5)
        journal, final = await steady.ending.aio()
    check(history, journal, final)
    assert len(journal) > 10
