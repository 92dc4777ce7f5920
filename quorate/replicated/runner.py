"""`Runner`: gathers the calls of one client into batches, from tasks and from threads.

Each instance has a lane, in which one batch is under way while later calls wait for the next. On an event loop a task
drives the lane. Among threads the first caller drives one batch, and then hands over to the next caller. So no method
runs on a SyncClient's own thread, where it would hold up the renewal of leases.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from quorate.client import Client
from quorate.internals import connection_of, timeout_of
from quorate.replicated.batch import Batch
from quorate.replicated.call import Call, Guard, Outcome, is_in_method
from quorate.replicated.fetcher import Cache
from quorate.replicated.links import Link, LoopLink, blocking_link, link_for_thread
from quorate.replicated.snapshot import Snapshot
from quorate.replicated.transaction import Transaction
from quorate.sync_client import SyncClient, run_at_once
from transport.client.errors import ClientError, NoLeader, OutcomeUnknown, Unreachable

T = TypeVar("T")

BATCH_CALLS_MAX: Final = 256
CACHED_INSTANCES_MAX: Final = 128

_INTERRUPTED: Final = "the thread or task that was committing this call was interrupted"


class _Lane:
    """The calls of one instance that wait for a batch."""

    def __init__(self, scope: str) -> None:
        self.cache = Cache(scope)
        self.waiting: deque[Call] = deque()
        self.driver: Call | asyncio.Task[None] | None = None

    async def run_batch(self, link: Link) -> None:
        calls: list[Call] = []
        try:
            while self.waiting and len(calls) < BATCH_CALLS_MAX:
                calls.append(self.waiting.popleft())
            await Batch(link, self.cache, calls).settle()
        except ClientError as error:
            unsent = error
            if isinstance(error, OutcomeUnknown):
                unsent = NoLeader("the cluster did not answer in time: try again; nothing was written")
                unsent.__cause__ = error
            now = time.monotonic()
            for call in calls + [call for call in self.waiting.copy() if call.deadline <= now]:
                call.end(error=error if call.is_sent else unsent)
        except BaseException:
            self.cache.snapshot = Snapshot()  # it may be half updated
            for call in calls:
                if call.is_sent:
                    call.end(error=OutcomeUnknown(f"{_INTERRUPTED}: it may have been applied or not"))
            self.waiting.extendleft(call for call in reversed(calls) if not call.is_over)
            raise

    async def drive(self, link: Link) -> None:
        while self.waiting:
            await self.run_batch(link)
            await asyncio.sleep(0)  # lets the callers that were just answered join the next batch
        self.driver = None

    def driver_ended(self, task: asyncio.Task[None]) -> None:
        if self.driver is task:
            self.driver = None
            error = Unreachable(f"{_INTERRUPTED}; nothing was written") if task.cancelled() else task.exception()
            while self.waiting:
                self.waiting.popleft().end(error=error)

    def hand_over(self) -> None:
        while self.waiting and self.waiting[0].is_over:
            self.waiting.popleft()
        self.driver = self.waiting[0] if self.waiting else None
        if self.driver:
            self.driver.wake()


class _Lanes:
    """The lanes of one client, for one connection to its cluster in one process."""

    def __init__(self, connection: object) -> None:
        self.connection = connection
        self.lock = threading.Lock()
        self._lanes: dict[tuple[str, object], _Lane] = {}

    def join(self, scope: str, loop: object, call: Call) -> _Lane:
        lane = self._lanes.pop((scope, loop), None) or _Lane(scope)
        while len(self._lanes) >= CACHED_INSTANCES_MAX:
            del self._lanes[next(iter(self._lanes))]  # a busy lane finishes its calls all the same
        self._lanes[scope, loop] = lane
        lane.waiting.append(call)
        return lane


_lanes: WeakKeyDictionary[Client | SyncClient, _Lanes] = WeakKeyDictionary()


def runner_of(client: Client | SyncClient) -> Runner:
    """The runner for the next call. After a fork, or with a new connection, it begins with empty caches."""
    if is_in_method.get():
        raise RuntimeError("a method cannot begin another transaction: call methods through `self`, or afterwards")
    connection = os.getpid(), connection_of(client)
    lanes = _lanes.get(client)
    if lanes is None or lanes.connection != connection:
        lanes = _lanes[client] = _Lanes(connection)
    return Runner(client, lanes)


class Runner:
    """Runs methods as transactions. scope: the prefix of the instance's keys."""

    def __init__(self, client: Client | SyncClient, lanes: _Lanes) -> None:
        self._client, self._lanes = client, lanes

    def run(self, method: Callable[[Transaction], T], scope: str = "", guard: Guard | None = None) -> Outcome[T]:
        """Call a method from a thread."""
        client, lanes = self._client, self._lanes
        if not isinstance(client, SyncClient):
            raise TypeError("a Client does not block: write `await method.aio(...)`, or use a SyncClient")
        signal = threading.Lock()
        signal.acquire()
        call = Call(method, guard, timeout_of(client), lambda: _release(signal))
        link, lane = blocking_link(client), None
        try:
            with lanes.lock:
                lane = lanes.join(scope, None, call)
                lane.driver = lane.driver or call
            while not call.is_over:
                if lane.driver is call:
                    run_at_once(lane.run_batch(link))
                else:
                    signal.acquire()
        finally:
            call.is_over = True
            with lanes.lock:
                if lane is not None and lane.driver is call:
                    lane.hand_over()
        while call.is_long:
            call = Call(method, guard, timeout_of(client), lambda: None)
            Batch(link, Cache(scope), [call]).settle_long()
        return _outcome(call)

    async def run_async(
        self, method: Callable[[Transaction], T], scope: str = "", guard: Guard | None = None
    ) -> Outcome[T]:
        """Call a method from a task. A call that is cancelled after its commit was sent may still take effect."""
        client, loop = self._client, asyncio.get_running_loop()
        over: asyncio.Future[None] = loop.create_future()
        call = Call(method, guard, timeout_of(client), lambda: None if over.done() else over.set_result(None))
        with self._lanes.lock:
            lane = self._lanes.join(scope, loop, call)
        if lane.driver is None:
            lane.driver = loop.create_task(lane.drive(LoopLink(client)), name="quorate calls")
            lane.driver.add_done_callback(lane.driver_ended)
        try:
            await over
            while call.is_long:
                call = Call(method, guard, timeout_of(client), lambda: None)
                await asyncio.to_thread(Batch(link_for_thread(client, loop), Cache(scope), [call]).settle_long)
        finally:
            call.is_over = True
        return _outcome(call)


def _release(signal: threading.Lock) -> None:
    with suppress(RuntimeError):  # it was given already
        signal.release()


def _outcome(call: Call) -> Outcome[Any]:
    if call.error is None:
        return Outcome(call.value, call.revision, call.transaction)
    try:
        raise call.error
    finally:
        call.error = None  # else the traceback and the call would keep each other
