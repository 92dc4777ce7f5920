"""The service Watch.  Each watcher of a stream is a task that asks the gateway for the changes after its revision.

No queue grows for a slow client.  A stream sends one response at a time; a watcher that has to wait with a large one
drops it, and asks again when its turn has come.  If the store's history has moved on by then, it is told "compacted".
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterable, Iterator
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from attrs import define, field
from msgspec.structs import replace

from actors.etcd import errors
from actors.etcd.errors import EtcdError
from actors.etcd.messages import WatchCreateRequest, WatchRequest, WatchResponse
from actors.etcd.store_client import answer_bytes
from actors.gateway.budget import FREE_BYTES, Places
from actors.gateway.requests import SMALL_ANSWER_BYTES
from storage.kv.etcd_protocol import Event, Events, RangeWatch, ResponseHeader

if TYPE_CHECKING:
    from actors.etcd.auth import Caller
    from actors.etcd.backend import Backend

WATCHERS_MAX: Final = 10_000
_FIRST_WAIT_S: Final = 2.0
_LAST_WAIT_S: Final = 32.0
"""The longest poll of a quiet watcher.  Polls start shorter: the gateway keeps a cancelled one to its end."""
LEADERLESS_S: Final = 3
"""After so long without a leader a stream ends, if its client has asked for that."""
FRAGMENT_BYTES: Final = 1 << 20

_NO_ID: Final = -1
_PROBES_MAX: Final = 128
"""Watchers of one stream whose progress is asked for at a time."""
_PAIR_BYTES: Final = 64
"""About what a key's revisions take in a response."""


@define
class Watches:
    """The service Watch.  places: the watchers of all streams."""

    backend: Backend
    places: Places = field(factory=Places)

    def watch(self, requests: AsyncIterator[WatchRequest], caller: Caller) -> AsyncGenerator[WatchResponse]:
        """Follow ranges.  With `progress_notify` a quiet watch hears its revision about twice a minute."""
        return _Stream(self, caller).responses(requests)


@define
class _Watcher:
    """One watch of a stream.  query.after: the revision sent so far.  seen: the one that the client knows it has."""

    id: int
    request: WatchCreateRequest
    query: RangeWatch
    seen: int
    task: asyncio.Task[None] = field(init=False)


class _Stream:
    """One client's watchers.  They go on when the client has sent its last request."""

    def __init__(self, service: Watches, caller: Caller) -> None:
        self._service = service
        self._backend = service.backend
        self._caller = caller
        self._client = caller.client
        self._watchers: dict[int, _Watcher] = {}
        self._ids = count()
        self._tasks: set[asyncio.Task[None]] = set()
        self._outbox: asyncio.Queue[WatchResponse | BaseException] = asyncio.Queue()
        self._turn = asyncio.Lock()
        """Held by the watcher whose large response is being sent."""
        self._queued = 0
        """Watchers that have the turn, or wait for it."""

    async def responses(self, requests: AsyncIterator[WatchRequest]) -> AsyncGenerator[WatchResponse]:
        self._start(self._read(requests))
        if self._caller.needs_leader:
            self._start(self._mind_leader())
        try:
            while True:
                response = await self._outbox.get()
                if isinstance(response, BaseException):
                    raise response
                yield response
                del response  # a quiet stream must not keep its last one
                self._outbox.task_done()
        finally:
            self._service.places.release(self._client, len(self._watchers))
            self._watchers.clear()
            for task in self._tasks:
                task.cancel()

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        if not task.cancelled() and (error := task.exception()):
            self._outbox.put_nowait(error)

    def _send(self, revision: int, watch_id: int, **fields: Any) -> None:
        self._outbox.put_nowait(WatchResponse(ResponseHeader(revision=revision), watch_id, **fields))

    async def _mind_leader(self) -> None:
        missed = 0
        while missed < LEADERLESS_S:
            await asyncio.sleep(1)
            missed = 0 if self._backend.has_leader else missed + 1
        raise EtcdError(*errors.NO_LEADER)

    # --- requests -----------------------------------------------------------------------------------------------------

    async def _read(self, requests: AsyncIterator[WatchRequest]) -> None:
        async for request in requests:
            if request.create_request is not None:
                await self._create(request.create_request)
            elif request.cancel_request is not None:
                await self._outbox.join()  # unsent events must not outlast their reservation
                self._cancel(request.cancel_request.watch_id, self._backend.revision)
            elif request.progress_request is not None:
                await self._tell_progress()
            await self._outbox.join()

    async def _create(self, request: WatchCreateRequest) -> None:
        now = await self._backend.revisions()
        start = request.start_revision or now.revision + 1
        query = RangeWatch(request.key or b"\0", request.range_end, start - 1, request.prev_kv)
        reason = self._why_not(request.watch_id, query)
        if not reason and not self._service.places.take(self._client, WATCHERS_MAX):
            reason = f"quorate: {WATCHERS_MAX} watches are open here: try another server"
        if reason:
            self._send(now.revision, _NO_ID, created=True, canceled=True, cancel_reason=reason)
            return
        watch_id = request.watch_id or next(one for one in self._ids if one not in self._watchers)
        self._send(now.revision, watch_id, created=True)
        if start < max(now.compact_revision, 0):
            self._send(0, watch_id, canceled=True, compact_revision=now.compact_revision or -1)
            self._service.places.release(self._client)
            return
        watcher = self._watchers[watch_id] = _Watcher(watch_id, request, query, query.after)
        watcher.task = self._start(self._follow(watcher))

    def _why_not(self, watch_id: int, query: RangeWatch) -> str:
        try:
            self._caller.check("read", query)
        except EtcdError as error:
            if error.code != errors.PERMISSION_DENIED:
                raise
            return f"rpc error: code = PermissionDenied desc = {error.message}"
        if query.range_end not in (b"", b"\0") and query.key >= query.range_end:
            return "mvcc: watcher range is empty"
        if watch_id and watch_id in self._watchers:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        if len(query.key) + len(query.range_end) > 2 * SMALL_ANSWER_BYTES:
            return "quorate: no key is as long as that of this watch"
        return ""

    def _cancel(self, watch_id: int, revision: int, compact_revision: int = 0) -> None:
        if watcher := self._watchers.pop(watch_id, None):
            watcher.task.cancel()
            self._service.places.release(self._client)
            self._send(revision, watch_id, canceled=True, compact_revision=compact_revision)

    async def _tell_progress(self) -> None:
        """Name a revision that all watchers have reached and none has passed: clients resume them all from there.

        As with etcd, there is no answer while a watcher stays behind, or is ahead of this server.
        """
        for _ in range(5):
            revision = (await self._backend.revisions()).revision
            watchers = [*self._watchers.values()]
            reached: list[bool] = []
            while len(reached) < len(watchers) and all(reached):
                some = watchers[len(reached) : len(reached) + _PROBES_MAX]
                reached += await asyncio.gather(*(self._has_reached(one, revision) for one in some))
            if all(reached) and all(one.seen <= revision for one in watchers):
                for one in watchers:
                    one.seen = revision
                self._send(revision, _NO_ID)
                return

    async def _has_reached(self, watcher: _Watcher, revision: int) -> bool:
        if watcher.query.after >= revision:
            return True
        try:
            news = await self._backend.store.watch(watcher.query, 0.01)
        except EtcdError:
            return False
        return (not news.events and news.revision >= revision) or watcher.query.after >= revision

    # --- one watcher --------------------------------------------------------------------------------------------------

    async def _follow(self, watcher: _Watcher) -> None:
        wait_s = _FIRST_WAIT_S
        try:
            while True:
                wait_s = _FIRST_WAIT_S if await self._pass_on(watcher, wait_s) else min(4 * wait_s, _LAST_WAIT_S)
        except EtcdError as error:
            if error.code == errors.RESOURCE_EXHAUSTED:
                # With this code clients resume their watches; with the other they give them up.
                raise EtcdError(errors.UNAVAILABLE, error.message) from None
            if not error.compact_revision:
                raise
            self._cancel(watcher.id, 0, error.compact_revision)
        except asyncio.CancelledError:
            return  # a cancelled task keeps its traceback, and so the events, until the next full collection

    async def _pass_on(self, watcher: _Watcher, wait_s: float) -> bool:
        """Send the next changes; returns whether any came within this time."""
        store = self._backend.store
        news: Events | None = await store.watch(watcher.query, wait_s)
        assert news is not None
        if _size(news.events) <= FREE_BYTES:
            await self._deliver(watcher, news, is_quiet=wait_s == _LAST_WAIT_S)
            return bool(news.events)
        size = room_for(news)
        if self._queued:
            news = None
        self._queued += 1
        try:
            async with self._turn:
                with self._caller.answer as room:
                    if news is None or not room.take(size):
                        news = None
                        await room.wait(size)
                        news = await room.read(partial(store.watch, watcher.query, _FIRST_WAIT_S), room_for)
                    await self._deliver(watcher, news)
        finally:
            self._queued -= 1
        return True

    async def _deliver(self, watcher: _Watcher, news: Events, *, is_quiet: bool = False) -> None:
        self._caller.check("read", watcher.query)
        request = watcher.request
        watcher.query = replace(watcher.query, after=news.revision)
        # A filter has the number of the type of event that it leaves out.
        events = [event for event in news.events if int(event.type) not in request.filters]
        if events:
            watcher.seen = events[-1].kv.mod_revision
            parts = [*_fragments(events)] if request.fragment else [events]
            for part in parts:
                self._send(news.revision, watcher.id, events=part, fragment=part is not parts[-1])
        elif is_quiet and request.progress_notify:
            now = await self._backend.revisions()
            if watcher.seen <= news.revision <= now.revision:
                watcher.seen = news.revision
                self._send(news.revision, watcher.id)
        await self._outbox.join()


def room_for(news: Events) -> int:
    """The memory of events that are being sent: they, and their encoded form."""
    return _size(news.events) + answer_bytes(kv for one in news.events for kv in (one.kv, one.prev_kv) if kv)


def _size(events: Iterable[Event]) -> int:
    return sum(_PAIR_BYTES + len(kv.key) + len(kv.value) for one in events for kv in (one.kv, one.prev_kv) if kv)


def _fragments(events: list[Event]) -> Iterator[list[Event]]:
    part: list[Event] = []
    room = FRAGMENT_BYTES
    for event in events:
        size = _size([event])
        if part and size > room:
            yield part
            part, room = [], FRAGMENT_BYTES
        part.append(event)
        room -= size
    yield part
