"""etcd's service Watch, which sends clients the changes of ranges of keys.

A client opens a stream, and creates any number of watchers on it. `_WatchStream.responses` yields all that the stream
sends, and the transport takes the next response only when the client has room for it.

The watchers get their changes from the server's feed (feed.py). A client may also ask for *progress*, which is a
revision up to which it has all events.

A watcher has been sent every change up to its revision `after`.  Its `seen` is the last revision that its client was
told, which may be lower, because `after` also passes revisions without events.

1. A stream sends in rounds.  A round brings all watchers that have news to one revision, the feed's cursor at its
   beginning.  So progress can be named between two rounds, however busy the watchers are.
2. A watcher that is behind, or whose news find no room in its client's share of the server's memory, takes a step in a
   task, which reads and sends its next events, and may wait. The stream's other watchers go on meanwhile.
3. No queue grows for a slow client.  A step that has to wait with large news drops them, and reads them again when it
   may send.  If the store's history has moved on by then, the watcher is told "compacted".
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine
from contextlib import aclosing
from functools import partial
from itertools import chain, count
from typing import TYPE_CHECKING, Any, Final

from actors.edge.gateway.admission.budget import FREE_BYTES, Slots
from actors.edge.gateway.admission.calls import SMALL_ANSWER_BYTES
from actors.edge.gateway.admission.memory import MemoryReservation
from actors.web.etcd import errors
from actors.web.etcd.encoded_events import FRAGMENT_BYTES, EventBatch, Fanout, room_for
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.feed import PREVIOUS_BYTES_MAX, EtcdWatcher, WatchFeed, WatchOptions
from actors.web.etcd.messages import WatchCreateRequest, WatchRequest, WatchResponse
from actors.web.etcd.pipeline import Pipeline
from storage.kv.messages.etcd_protocol import RangeWatch, ResponseHeader, Revisions
from storage.kv.messages.keys import span_of

if TYPE_CHECKING:
    from actors.web.etcd.auth import EtcdCaller
    from actors.web.etcd.backend import Backend

WATCHERS_MAX: Final = 10_000
"""The watchers of all streams of a server."""
LEADERLESS_S: Final = 3
"""After this long without a leader a stream ends, if its client has asked for that."""
NOTIFY_S: Final = 30.0
"""How often a quiet watch with `progress_notify` hears its revision."""

_NO_ID: Final = -1
"""The `watch_id` of a refusal to create a watch, and of progress that holds for the whole stream."""
_REQUESTS_MAX: Final = 1_024
"""The most requests in progress on all streams together, not counting the first of each stream."""
_UNSENT_MAX: Final = 64
"""A stream takes no requests while this many responses wait for its client."""
_PROGRESS_REQUESTS_MAX: Final = 1_024
"""If more requests for progress than this cannot be answered yet, a stream forgets the oldest ones."""
_PREVIOUS_BYTES: Final = PREVIOUS_BYTES_MAX // 4, PREVIOUS_BYTES_MAX // 2, PREVIOUS_BYTES_MAX
"""The sizes that a step tries in turn for the previous values (`prev_kv`) of a very large revision.  It begins small,
because room for the largest is rarely free."""
_FANOUT_BYTES: Final = 48 << 10
_FANOUT_MAX: Final = 256
"""A stream sends this many responses, or this many bytes of small ones, before it lets other tasks run."""


class WatchService:
    """The service Watch.  slots: the watchers of all streams."""

    def __init__(self, backend: Backend, slots: Slots) -> None:
        self.backend = backend
        self.slots = slots
        self.feed = WatchFeed(backend)
        self.pipeline = Pipeline(_REQUESTS_MAX)

    def watch(
        self, requests: AsyncIterator[WatchRequest], caller: EtcdCaller
    ) -> AsyncGenerator[WatchResponse | Fanout]:
        """Watch ranges of keys.  With `progress_notify`, an idle watch gets its revision about twice a minute."""
        return _WatchStream(self, caller).responses(requests)


class _WatchStream:
    """The watchers of one stream.  They go on even after the client has sent its last request.

    A watcher that is not idle is in one of `due`, `_round` and `_steps`.  Events leave in a `Fanout`, which holds the
    responses for several watchers, and which the transport encodes.
    """

    def __init__(self, service: WatchService, caller: EtcdCaller) -> None:
        self._service = service
        self._backend = service.backend
        self._feed = service.feed
        self._caller = caller
        self._client = caller.client
        self._watchers: dict[int, EtcdWatcher] = {}
        self._ids = count()
        self._tasks: set[asyncio.Task[None]] = set()
        self._outbox: asyncio.Queue[WatchResponse | Fanout | BaseException] = asyncio.Queue()
        """All responses but the news of rounds, and any error that ends the stream.  They are sent before the news.
        `join` waits until the transport has sent them all."""
        self._woken = asyncio.Event()

        self.due: dict[EtcdWatcher, None] = {}
        """The watchers of the next round, as an ordered set.  The feed adds those that get news or fall behind."""
        self._round: deque[EtcdWatcher] = deque()
        """The watchers that the present round has yet to bring to `_round_revision`."""
        self._round_revision = 0
        self._room = MemoryReservation(caller.admission.memory.budget.answers, self._client)
        """The reservation in the server's memory budget for the news of a round.  Steps use `caller.answer`."""
        self._room_for = partial(room_for, is_json=caller.is_json)

        self._steps: dict[EtcdWatcher, asyncio.Task[None]] = {}
        """The watchers that are taking a step (rule 2), with their tasks."""
        self._send_lock = asyncio.Lock()
        """Held by the step whose large news are being sent."""
        self._queued = 0
        """How many steps hold the lock, or wait for it."""

        self._progress_requests: deque[int] = deque(maxlen=_PROGRESS_REQUESTS_MAX)
        """For each unanswered request for progress, the cluster's revision when it came."""
        self._notified: dict[EtcdWatcher, int] = {}
        """The watchers with `progress_notify`, and the `seen` of each when `_notify` last looked."""
        self._notifying: asyncio.Task[None] | None = None

    async def responses(self, requests: AsyncIterator[WatchRequest]) -> AsyncGenerator[WatchResponse | Fanout]:
        """Yield all responses of the stream: first the outbox, then the present round, and then the next round."""
        self._start(self._read(requests))
        if self._caller.needs_leader:
            self._start(self._mind_leader())
        try:
            while True:
                if not self._outbox.empty():
                    response = self._outbox.get_nowait()
                    if isinstance(response, BaseException):
                        raise response
                    yield response
                    del response  # a quiet stream must not keep its last one
                    self._outbox.task_done()
                    if (self._outbox.qsize() + 1) % _FANOUT_MAX == 0:
                        await asyncio.sleep(0)
                elif self._round:
                    with self._room:
                        if deliveries := self._next_deliveries():
                            yield Fanout(ResponseHeader(revision=self._round_revision), deliveries)
                        del deliveries
                    if self._round:
                        await asyncio.sleep(0)
                else:
                    await self._begin_round()
        finally:
            self._close()

    def wake(self) -> None:
        """Have `responses` look for work again.  The feed calls this when it has changed `due` or moved its cursor."""
        self._woken.set()

    def fail(self, error: BaseException) -> None:
        # The feed gives the same error to all streams, so each raises a copy with its own traceback.
        self._post(EtcdError(error.code, error.message) if isinstance(error, EtcdError) else error)

    def _close(self) -> None:
        self._service.slots.release(self._client, len(self._watchers))
        self._feed.waiting.discard(self)
        while self._watchers:
            self._feed.remove(self._watchers.popitem()[1])
        for task in self._tasks:
            task.cancel()
        # Watchers and their stream refer to each other, and only a rare full collection would free unsent news.
        while not self._outbox.empty():
            self._outbox.get_nowait()

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that ends with the stream.  If it raises, the stream ends with its error."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        if not task.cancelled() and (error := task.exception()):
            self._post(error)

    def _post(self, response: WatchResponse | Fanout | BaseException) -> None:
        self._outbox.put_nowait(response)
        self.wake()

    def _send(self, revision: int, watch_id: int, **fields: Any) -> None:
        self._post(WatchResponse(ResponseHeader(revision=revision), watch_id, **fields))

    async def _mind_leader(self) -> None:
        """End the stream when the server has had no leader at LEADERLESS_S checks in a row, one each second."""
        missed = 0
        while missed < LEADERLESS_S:
            await asyncio.sleep(1)
            missed = 0 if self._backend.has_leader else missed + 1
        raise EtcdError(*errors.NO_LEADER)

    # --- requests -----------------------------------------------------------------------------------------------------

    async def _read(self, requests: AsyncIterator[WatchRequest]) -> None:
        """Carry out the client's requests in order.  The pipeline fetches the revisions for several at a time."""
        async with aclosing(self._service.pipeline.results(self._client, requests, self._dated)) as dated:
            async for request, now in dated:
                if request.create_request is not None:
                    self._create(request.create_request, now)
                elif request.cancel_request is not None:
                    if self._queued:
                        await self._outbox.join()  # unsent events must not outlast their reservation
                    self._cancel(request.cancel_request.watch_id, self._backend.revision)
                elif request.progress_request is not None:
                    self._progress_requests.append(now.revision)
                    self.wake()
                if self._outbox.qsize() >= _UNSENT_MAX:
                    await self._outbox.join()

    async def _dated(self, request: WatchRequest) -> tuple[WatchRequest, Revisions]:
        """Pair a request with the cluster's present and compacted revisions, which are read after it has come.

        Only a new watch and a request for progress need them, so any other request gets zeros.
        """
        if request.create_request is None and request.progress_request is None:
            return request, Revisions(0, 0)
        return request, await self._backend.revisions()

    def _create(self, request: WatchCreateRequest, now: Revisions) -> None:
        """Add a watcher and confirm it, or tell the client why not.  A refused watch does not end the stream."""
        start = request.start_revision or now.revision + 1
        query = RangeWatch(request.key or b"\0", request.range_end, start - 1)
        reason = self._why_not(request.watch_id, query)
        if not reason and not self._service.slots.take(self._client, WATCHERS_MAX):
            reason = f"quorate: this server has reached its limit of {WATCHERS_MAX} open watches: try another server"
        if reason:
            self._send(now.revision, _NO_ID, created=True, canceled=True, cancel_reason=reason)
            return
        watch_id = request.watch_id or next(watch_id for watch_id in self._ids if watch_id not in self._watchers)
        self._send(now.revision, watch_id, created=True)
        # As in etcd, such a watch is first confirmed and then cancelled.  -1 says that nothing was ever compacted.
        if start < max(now.compact_revision, 0):
            self._send(0, watch_id, canceled=True, compact_revision=now.compact_revision or -1)
            self._service.slots.release(self._client)
            return
        watcher = self._watchers[watch_id] = EtcdWatcher(watch_id, self, query.after, query.after, request.fragment)
        options = WatchOptions(request.prev_kv, frozenset(request.filters))
        self._feed.add(watcher, span_of(query.key, query.range_end), options, now.revision)
        if not watcher.is_idle:
            self.due[watcher] = None
        if request.progress_notify:
            self._notified[watcher] = watcher.seen
            self._notifying = self._notifying or self._start(self._notify())

    def _why_not(self, watch_id: int, query: RangeWatch) -> str:
        """Why a watch is refused, in etcd's own words where it has some; "" if it is not."""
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
            return "quorate: the key of this watch is longer than any key can be"
        return ""

    def _cancel(self, watch_id: int, revision: int, compact_revision: int = 0) -> None:
        """End a watcher, if it exists, and tell the client.  It may stay in `_round`, where it counts as idle."""
        if watcher := self._watchers.pop(watch_id, None):
            self._feed.remove(watcher)
            self.due.pop(watcher, None)
            self._notified.pop(watcher, None)
            if step := self._steps.pop(watcher, None):
                step.cancel()
            self._service.slots.release(self._client)
            self._send(revision, watch_id, canceled=True, compact_revision=compact_revision)

    # --- rounds -------------------------------------------------------------------------------------------------------

    async def _begin_round(self) -> None:
        """Answer the requests for progress, and then begin a round, or wait until there is something to do."""
        if self._progress_requests:
            self._tell_progress()
        # Even a round without watchers is useful, because it raises the revision that progress can name.
        if self.due or self._round_revision < self._feed.cursor:
            self._round_revision = self._feed.cursor
            self._round += self.due
            self.due.clear()
        elif self._outbox.empty():
            if self._progress_requests:
                self._feed.waiting.add(self)
            self._woken.clear()
            await self._woken.wait()

    def _next_deliveries(self) -> list[tuple[int, EventBatch]]:
        """Take the next news of the round, each with its watcher's id, and reserve their memory."""
        deliveries: list[tuple[int, EventBatch]] = []
        # `size` is the bytes of the news taken so far, and `reserved` is how many may be taken.  The first FREE_BYTES
        # need no reservation.
        size, reserved = 0, FREE_BYTES
        for _ in range(_FANOUT_MAX):
            if not self._round:
                break
            watcher = self._round.popleft()
            if watcher.is_idle:  # it was cancelled
                continue
            if watcher.is_behind:
                self._steps[watcher] = self._start(self._step(watcher))
                continue
            news = watcher.next_news()
            if news.revision > self._round_revision:
                # These news have come after the round began, so they belong to the next one.
                self.due[watcher] = None
                continue
            if size + news.size > reserved:
                # Memory is reserved only once for these deliveries.  News that do not fit wait for the next deliveries
                # or, if they are the first, take a step, which can wait for room.
                wanted = max(news.size, _FANOUT_BYTES)
                if reserved > FREE_BYTES or size + news.size > wanted or not self._room.take(self._room_for(wanted)):
                    if deliveries:
                        self._round.appendleft(watcher)
                        break
                    self._steps[watcher] = self._start(self._step(watcher))
                    continue
                reserved = wanted
            size += news.size
            deliveries += _deliveries(watcher, news)
            watcher.seen = news.last
            self._feed.advance(watcher, news.revision)
            if not watcher.is_idle:
                self._round.append(watcher)
        if reserved > FREE_BYTES:
            # This shrinks the reservation to what was used.
            self._room.take(self._room_for(size))
        return deliveries

    # --- steps --------------------------------------------------------------------------------------------------------

    async def _step(self, watcher: EtcdWatcher) -> None:
        """Send one watcher its next events (rule 2), and then return it to the rounds."""
        try:
            revision = await self._pass_on(watcher)
        except EtcdError as error:
            if error.code == errors.RESOURCE_EXHAUSTED:
                # After UNAVAILABLE clients resume their watches, but after RESOURCE_EXHAUSTED they give them up.
                raise EtcdError(errors.UNAVAILABLE, error.message) from None
            if not error.compact_revision:
                raise
            self._cancel(watcher.id, 0, error.compact_revision)
        except asyncio.CancelledError:
            return  # a cancelled task keeps its traceback, and so the events, until the next full collection
        else:
            del self._steps[watcher]
            self._feed.advance(watcher, revision)
            if not watcher.is_idle:
                self.due[watcher] = None
            self.wake()

    async def _pass_on(self, watcher: EtcdWatcher) -> int:
        """Send a watcher's next news.  Returns the revision that it has reached."""
        read = partial(self._feed.read, watcher)
        news: EventBatch | None = await read()
        assert news is not None
        if news.size <= FREE_BYTES and not news.lacks_previous:
            return await self._deliver(watcher, news)
        size = self._room_for(news.size)
        # This step has to wait for another, so it drops its news (rule 3).  So does each `news = None` below.
        if self._queued:
            news = None
        self._queued += 1
        try:
            async with self._send_lock:
                with self._caller.answer as room:
                    if news is None or not room.take(size):
                        news = None
                        await room.wait(size)
                        news = await room.read(read, lambda again: self._room_for(again.size))
                    # If previous values are missing, read the revision again with more room.  After the last attempt,
                    # it is sent with those that have fitted.
                    for most in _PREVIOUS_BYTES:
                        if news.lacks_previous:
                            news = None
                            await room.wait(self._room_for(most))
                            news = await read(most)
                            await room.wait(self._room_for(news.size))
                    return await self._deliver(watcher, news)
        finally:
            self._queued -= 1

    async def _deliver(self, watcher: EtcdWatcher, news: EventBatch) -> int:
        """Send news through the outbox, and wait until they have left.  Returns the revision that they reach."""
        if news.size:
            watcher.seen = news.last
            self._post(Fanout(ResponseHeader(revision=news.revision), _deliveries(watcher, news)))
            await self._outbox.join()
        return news.revision

    # --- progress -----------------------------------------------------------------------------------------------------

    def _tell_progress(self) -> None:
        """Answer requests for progress with the last round's revision, if it is true for all watchers of the stream.

        A client that reconnects resumes all its watchers from that revision.  So the requests wait while a watcher has
        not reached it, because that watcher would miss events, and while a watcher has seen a later one, because it
        would get events twice.  A request also waits until the rounds have reached the revision at which it came.
        """
        asked, watchers = self._progress_requests, self._watchers.values()
        revision = self._round_revision if watchers else max(asked)
        if asked[0] > revision or any(one.after < revision for one in chain(self.due, self._steps)):
            return
        if all(watcher.seen <= revision for watcher in watchers):
            while asked and asked[0] <= revision:
                asked.popleft()
                self._send(revision, _NO_ID)

    async def _notify(self) -> None:
        """Tell each quiet watcher with `progress_notify` the feed's cursor, every NOTIFY_S."""
        while True:
            await asyncio.sleep(NOTIFY_S)
            cursor = self._feed.cursor
            for watcher, seen in self._notified.items():
                # The watcher has been sent nothing since the last look, and does not start beyond the cursor.
                if watcher.is_idle and watcher.seen == seen <= cursor:
                    watcher.seen = cursor
                    self._send(cursor, watcher.id)
                self._notified[watcher] = watcher.seen
            await self._outbox.join()


def _deliveries(watcher: EtcdWatcher, news: EventBatch) -> list[tuple[int, EventBatch]]:
    """The news as one response, or as several if they are large and the watcher has asked for fragments."""
    if watcher.wants_fragments and news.size > FRAGMENT_BYTES:
        return [(watcher.id, part) for part in news.fragments()]
    return [(watcher.id, news)]
