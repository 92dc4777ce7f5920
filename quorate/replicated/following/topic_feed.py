"""Makes the requests for all of a client's listeners to one topic (quorate/replicated/listeners.py).

Each stored message names the id that it follows, so the messages form a chain. A listener's `position` is the id after
which it goes on. The chain has a gap if the next message is missing.

A feed watches the topic, and keeps the latest part of the chain for a few seconds. Its `head` has the topic's last id.
With each batch of new messages, the feed replaces its head, and marks the old one as outdated. That wakes the
listeners, and each takes the messages after its own position.

So a feed has no queue for each listener. A listener that has fallen behind the feed's part of the chain calls `fetch`,
which reads a page of messages from the store. A slow listener thus delays nobody. Nor does anything depend on the
servers' history, which can shrink at any time: if the watch misses a message, the feed just begins a new chain.

A new listener has the position "", for which `fetch` reads only the topic's last id.

The requests run on the client's loop. Listeners read `head` and call `messages_after` from any thread.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from typing import Final, NamedTuple
from weakref import WeakSet

from quorate.client import Client
from quorate.errors import Compacted
from quorate.internals import feeds_of, loop_of, next_changes, page_slots_of, spawn
from quorate.replicated.calls.client_loop import call_soon, make_future, submit
from quorate.replicated.calls.fence import wait_while_held
from quorate.replicated.following.change_feed import LINGER_S
from quorate.replicated.transactions.transaction import prefix_end
from quorate.results import result_of
from quorate.watch import Watch, is_transient
from storage.kv.messages.commit_protocol import Fetch, Fetched, PageRequest
from storage.kv.messages.protocol import encode
from storage.kv.messages.topic_keys import TOPIC_RESTORED, ids_in, last_id_in, last_id_key, message_key, number_of
from transport.client.errors import ClientError
from transport.protocol import ForStore

RETRY_S: Final = 0.1
_PAGE_MESSAGES: Final = 256
"""A listener takes at most so many messages at a time, from the feed or from the store."""
_RECENT_BYTES: Final = 4 << 20
"""The limit for the part of the chain that one feed keeps."""
_MESSAGE_BYTES: Final = 400
"""About what a recent message takes in memory beside its value."""


class Message(NamedTuple):
    """A message as it is stored."""

    id: str
    value: bytes


class MessagePage(NamedTuple):
    """The messages that follow an id without a gap, and the topic's last id, as of one revision."""

    messages: list[Message]
    last_id: str
    revision: int


class TopicHead:
    """The topic's last id as of a revision. The feed replaces the whole object, so that threads see a matching pair.

    A waiter first registers, and then looks at `is_outdated`. `outdate` first sets that flag, and then looks at the
    waiters. So no wake-up is lost, although there is no lock.
    """

    def __init__(self, last_id: str, revision: int) -> None:
        self.last_id, self.revision = last_id, revision
        self.is_outdated = False
        self._threads: set[Future[None]] = set()
        self._loops: dict[asyncio.AbstractEventLoop, asyncio.Event] = {}

    def outdate(self) -> None:
        """Wake everyone who waits for a later head. All tasks of an event loop cost only one wake-up."""
        self.is_outdated = True
        for loop, event in self._loops.copy().items():
            call_soon(loop, event.set)
        for future in self._threads.copy():
            if future.set_running_or_notify_cancel():
                future.set_result(None)

    async def wait_in_task(self) -> None:
        """Wait until the head is outdated."""
        loop = asyncio.get_running_loop()
        if loop not in self._loops:
            # A quiet topic keeps its head for long, so we drop the event loops that have been closed meanwhile.
            for other in filter(lambda known: known.is_closed(), self._loops.copy()):
                self._loops.pop(other, None)
            self._loops[loop] = asyncio.Event()
        if not self.is_outdated:
            await self._loops[loop].wait()

    def wait_in_thread(self) -> None:
        """Block until the head is outdated. In a singleton, raise LeaseLost as soon as the lock is lost."""
        future = make_future()
        self._threads.add(future)
        try:
            if not self.is_outdated:
                wait_while_held(future)
        finally:
            self._threads.discard(future)


def feed_of(client: Client, topic: str) -> TopicFeed:
    """The client's running feed of the topic with this prefix. It is started if there is none."""
    feeds = feeds_of(client)  # The feeds of watched queries are in this dict too, hence the class in our key.
    feed: TopicFeed | None = feeds.get((TopicFeed, topic))
    if feed is None:
        new = TopicFeed(client, topic)
        feed = feeds.setdefault((TopicFeed, topic), new)
        if feed is new:  # Otherwise another thread was quicker.
            new.start()
    return feed


class TopicFeed:
    """Follows a topic until it has no listener left, or its watch fails for good."""

    def __init__(self, client: Client, topic: str) -> None:
        self._client, self._topic = client, topic
        self.listeners: WeakSet[object] = WeakSet()
        """Listeners add themselves, and leave by being garbage collected. The feed ends when none is left."""
        self.head = TopicHead("", -1)
        """Until the first fetch has been answered, this is a placeholder that is older than any revision."""
        self.error: BaseException | None = None
        """Why the feed has ended, if it has failed. Its listeners raise this."""
        self._recent: OrderedDict[str, Message] = OrderedDict()
        """The latest messages, each under the id that it follows."""
        self._recent_bytes = self._added_since_sweep = 0
        """The size of `_recent`, and how many of its messages have come since the last `_sweep`."""
        self._fetches: dict[str, asyncio.Task[MessagePage]] = {}
        """The fetches that are under way, by the id that they begin after. Listeners at the same id share one."""
        self._sweeper: asyncio.TimerHandle
        """The timer of the next `_sweep`, from the time when `_follow` begins."""

    def start(self) -> None:
        """Begin to follow the topic."""
        # The work gets an empty `Context`, here and in `fetch`, because it serves all listeners, and so must not
        # inherit the context variables of one of them.
        try:
            following = submit(self._client, self._follow, Context())
            # `exception` would raise for a cancelled future, but nobody else has this one. If closing the client
            # cancels the task, the future gets Unreachable.
            following.add_done_callback(lambda done: self._end(done.exception()))
        except BaseException:
            self._end(None)
            raise

    def messages_after(self, position: str, head: TopicHead) -> list[Message]:
        """The next messages up to a head, as far as the feed has them."""
        return _chain(self._recent, position, head.last_id, _PAGE_MESSAGES)

    def fetch(self, position: str) -> Future[MessagePage]:
        """Ask the store for the page after an id. For "", ask only for the last id."""
        return submit(self._client, lambda: self._shared_fetch(position), Context())

    async def _shared_fetch(self, position: str) -> MessagePage:
        """Join the fetch for this position, or begin one. A caller that is cancelled leaves it running for the rest."""
        if not position and position in self._fetches:
            # That fetch began before the caller did, so its last id may be too old: the caller would get a message that
            # was published before it began to listen. So we wait until that fetch is over, and use the next one.
            await asyncio.wait([self._fetches[position]])
        if position not in self._fetches:
            self._fetches[position] = spawn(self._client, self._fetch(position))
            self._fetches[position].add_done_callback(lambda _: self._fetches.pop(position))
        return await asyncio.shield(self._fetches[position])

    async def _fetch(self, position: str) -> MessagePage:
        """Read the page after a position. A client reads only a few pages at a time."""
        slots = page_slots_of(self._client)
        if not position or slots.locked():
            # Reading only the last id is cheap, and does not count as a page. If the client is at its limit, we try
            # that first. A listener that is already at the end then needs no page, and an outage raises its error
            # without a wait.
            page = await self._read("")
            if position in ("", page.last_id):
                return page
        async with slots:
            return await self._read(position)

    async def _read(self, position: str) -> MessagePage:
        """Read the topic's last id, and with a position also the messages after it, at one revision."""
        pages: list[PageRequest] = []
        if position:
            start, end, is_reversed = message_key(self._topic, position), prefix_end(self._topic), False
            pages.append((start, end, is_reversed, _PAGE_MESSAGES))
        query = ForStore(encode(Fetch(keys=[last_id_key(self._topic)], pages=pages, counts=[])))
        while True:
            try:
                fetched = result_of(await self._client.read(query), Fetched)
                break
            except Compacted:  # The instance is being deleted or restored.
                await asyncio.sleep(RETRY_S)
        stored_last_id, _revision = fetched.rows[0]
        last_id = last_id_in(stored_last_id)
        successors = self._by_predecessor(row for rows, _has_more in fetched.pages for row in rows)
        messages = _chain(successors, position, last_id, _PAGE_MESSAGES)
        # An id is a running number and a random stamp, and after a restore the numbers are used again. If this chain
        # reaches the last id's number but not that id, a restore or an import has undone its messages.
        if messages and messages[-1].id != last_id and number_of(messages[-1].id) >= number_of(last_id):
            messages = []
        return MessagePage(messages, last_id, fetched.revision)

    def _by_predecessor(self, rows: Iterable[tuple[str, bytes | None]]) -> dict[str, Message | None]:
        """The messages among these rows, each under the id that it follows.

        If a backup was restored on top of later data, two messages can follow one id. That id gets None, for a gap.
        """
        successors: dict[str, Message | None] = {}
        for key, value in rows:
            if value is None:  # The watch also reports the messages that have expired.
                continue
            ids = ids_in(key[len(self._topic) :])
            if ids:
                previous_id, own_id = ids
                successors[previous_id] = None if previous_id in successors else Message(own_id, value)
        return successors

    async def _follow(self) -> None:
        """Watch the topic until nobody listens.

        `lifetime` is a timeout without a deadline. `_sweep` cancels the watch by giving it one.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as lifetime:
                self._sweeper = loop_of(self._client).call_later(LINGER_S, self._sweep, lifetime)
                try:
                    await self._watch_for_ever()
                finally:
                    self._sweeper.cancel()

    async def _watch_for_ever(self) -> None:
        """After a gap, a compaction or an outage, forget the chain, and begin again at the topic's last id."""
        while True:
            try:
                await self._watch_until_gap()
            except Compacted:
                pass  # The listeners fetch what the watch has missed.
            except ClientError as error:
                if not (is_transient(error) and self._client.is_open):
                    raise
                await asyncio.sleep(RETRY_S)
            self._recent, self._recent_bytes = OrderedDict(), 0

    async def _watch_until_gap(self) -> None:
        """Add new messages to the chain. Returns after a restore, or if a message does not continue the chain."""
        _, last_id, revision = await self._fetch("")
        self._replace_head(last_id, revision)
        restored = self._topic + TOPIC_RESTORED  # A restore writes this key if it changes the topic's last id.
        watch = Watch(self._client, self._topic, is_prefix=True, after=revision, result=result_of)
        while True:
            answer = await next_changes(watch)
            watch.revision = max(watch.revision, answer.revision)
            if any(change.key == restored for change in answer.changes):
                return
            successors = self._by_predecessor((change.key, change.value) for change in answer.changes)
            if not successors:
                continue
            # No id is "", so this follows the chain as far as it goes. Any message that is left over lies beyond a gap.
            messages = _chain(successors, position=last_id, last_id="", most=len(successors))
            if len(messages) < len(successors):
                return
            for message in messages:
                self._recent[last_id] = message
                last_id = message.id
                self._recent_bytes += _MESSAGE_BYTES + len(message.value)
            self._added_since_sweep += len(messages)
            while self._recent_bytes > _RECENT_BYTES:
                self._forget_oldest()
            self._replace_head(last_id, watch.revision)
            await asyncio.sleep(0)  # The listeners go before the next request.

    def _replace_head(self, last_id: str, revision: int) -> None:
        earlier, self.head = self.head, TopicHead(last_id, revision)
        earlier.outdate()

    def _forget_oldest(self) -> None:
        _, oldest = self._recent.popitem(last=False)
        self._recent_bytes -= _MESSAGE_BYTES + len(oldest.value)

    def _sweep(self, lifetime: asyncio.Timeout) -> None:
        """On a timer, forget the messages from before the previous sweep, and end the feed if nobody listens."""
        while len(self._recent) > self._added_since_sweep:
            self._forget_oldest()
        self._added_since_sweep = 0
        if self.listeners:
            # A client may have thousands of quiet feeds. They have nothing to forget, so their timers can be rarer.
            pause_s = LINGER_S if self._recent else 4 * LINGER_S
            self._sweeper = loop_of(self._client).call_later(pause_s, self._sweep, lifetime)
        else:
            lifetime.reschedule(0)

    def _end(self, error: BaseException | None) -> None:
        """Leave the client's feeds, and wake the listeners. They raise the error if there is one, or get a new feed."""
        if feeds_of(self._client).get((TopicFeed, self._topic)) is self:
            del feeds_of(self._client)[TopicFeed, self._topic]
        self.error = error
        self.head.outdate()


def _chain(successors: Mapping[str, Message | None], position: str, last_id: str, most: int) -> list[Message]:
    """The messages that follow each other from one id on, up to the last id or to a gap."""
    messages: list[Message] = []
    while position != last_id and len(messages) < most:
        message = successors.get(position)
        if message is None:
            break
        messages.append(message)
        position = message.id
    return messages
