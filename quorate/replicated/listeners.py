"""`listen`: one reader's position in a topic.

Each message names the one before it, so a listener needs only the id of the last message that it has taken. Its client
has one feed for all listeners to the topic (following/topic_feed.py).

When a listener has handed out all that it has taken, `_advance` does the first of these that applies:

1. If the feed has the messages after the position, the listener takes them.
2. If the listener is not known to be at the topic's end, it fetches a page from the store. If the store lacks the next
   message too, that is a gap, and the listener raises Compacted.
3. Otherwise it waits until the feed replaces its head.

`for` and `async for` share their code. With `blocks=True` the coroutines block instead of awaiting, so `run_at_once`
can run them without an event loop.
"""

import asyncio
from collections import deque
from concurrent.futures import Future
from copy import copy
from typing import Self

from quorate.bookmarks import doubt_bookmarks
from quorate.client import Client
from quorate.errors import Compacted
from quorate.internals import async_client
from quorate.replicated.calls.client_loop import is_on_loop, wait_for
from quorate.replicated.calls.fence import current_guard
from quorate.replicated.following.listener_starts import note_start
from quorate.replicated.following.topic_feed import RETRY_S, Message, MessagePage, TopicFeed, feed_of
from quorate.replicated.method_runs import is_method_running
from quorate.replicated.topics import Topic, TopicReference
from quorate.sync_client import run_at_once
from quorate.watch import is_transient
from storage.kv.messages.topic_keys import is_id
from transport.client.errors import ClientError
from transport.system.greenlets import sleep_in_process


class listen[V]:  # noqa: N801 - programs call it like a function
    """Iterate over the messages of a topic, each as a pair of its id and the message.

    Write `async for id, message in listen(room.said)`. With a `SyncClient`, a plain `for` works too. All listeners get
    each message once, and in the same order. Once the loop has reached the cluster, it waits through outages.

    The loop raises Compacted instead of skipping a message that has expired or was deleted, and also if a restore has
    undone the message at which the loop stands.

    after: The id of the last message that you have seen, or the topic's `last_id`. A malformed id raises ValueError.
        If it is None or empty, you get the messages from now on. On an event loop, this call does not wait for the
        cluster, so "now" is a round trip later, but before your task's next command or query on this client.
    """

    def __init__(self, topic: Topic[V], *, after: str | None = None) -> None:
        if is_method_running():
            raise TypeError("listen cannot be part of a transaction. Call it outside your commands and queries")
        if not isinstance(topic, TopicReference):
            raise TypeError(f"listen takes the Topic of an object, such as Room.on(client).said, not {topic!r:.80}")
        self._topic: TopicReference = topic
        self._position = _checked_id(after)
        """The id of the last message that the listener has taken; "" until it knows where to begin."""
        self._taken: deque[Message] = deque()
        """The messages that the listener has taken, but has not handed out yet. The last one is at the position."""
        self._revision: int | None = None
        """The revision of the last page that the listener has fetched from the store, or None before the first."""
        self._is_at_end = False
        """Whether the position is the topic's last id, according to the latest page or head that we have used."""
        self._is_waiting = False
        """Whether a caller is inside `_next`. A second caller is refused."""
        # Without `after`, the listener begins at the topic's last id, and asks for that at once.
        self._fetching: Future[MessagePage] | None = None if after else self._feed().fetch("")
        """The fetch whose page `_fetch` has yet to take, even if it has already been answered."""
        # The caller must not publish a message before the listener knows its start, or the listener would miss it. A
        # thread simply waits. An event loop must not block, so `note_start` has the task's next calls wait instead.
        if self._fetching and (is_on_loop() or isinstance(topic.backend.client, Client)):
            note_start(topic.backend.client, self._fetching)
        elif self._fetching:
            wait_for(self._fetching)

    def __iter__(self) -> Self:
        return self

    def __aiter__(self) -> Self:
        return self

    def __next__(self) -> tuple[str, V]:
        self._topic.backend.check_blocking("`async for`")
        return run_at_once(self._next(blocks=True))

    async def __anext__(self) -> tuple[str, V]:
        if not self._taken:
            await asyncio.sleep(0)  # A busy topic must not starve the other tasks.
        return await self._next(blocks=False)

    async def _next(self, *, blocks: bool) -> tuple[str, V]:
        """Wait for the next message, and return it with its id.

        A cancellation or an interrupt loses no message, because `_taken` and `_fetching` outlast this call. So a
        program may wait with a timeout, and then go on.
        """
        if self._is_waiting:
            raise RuntimeError("another task or thread is waiting on this listener. Call listen once for each of them")
        try:
            self._is_waiting = True
            # We decode messages with the class's types, so the class must have passed its check against the stored
            # data.
            if blocks:
                self._topic.backend.schema.wait_for_check()
            else:
                await self._topic.backend.schema.wait_for_check_async()
            while not self._taken:
                await self._advance(blocks=blocks)
        finally:
            self._is_waiting = False
        current_guard()  # This raises LeaseLost in a singleton or a job that has lost its lock or claim meanwhile.
        # In a `with Bookmark():` block, make the next query linearizable, so that it sees the publishing command.
        doubt_bookmarks()
        message = self._taken.popleft()
        try:
            return message.id, self._topic.codec.decode(message.value, message.id)
        except Exception as error:
            error.add_note(f"To skip this message, listen again with after={message.id!r}")
            raise

    async def _advance(self, *, blocks: bool) -> None:
        """Take the next messages from the feed or from the store, or else wait until there may be some."""
        feed = self._feed()
        head = feed.head
        # We use the feed only after a first page from the store, because it may have messages that are gone there.
        # Its head must also be newer than our last page, and no fetch for the present position may be outstanding.
        if self._revision is not None and head.revision > self._revision and not self._fetching:
            # If the feed lacks the next message, this takes nothing and clears `_is_at_end`, so that we fetch below.
            self._take(MessagePage(feed.messages_after(self._position, head), head.last_id, self._revision))
        if self._taken:
            return
        if not self._is_at_end:
            await self._fetch(feed, blocks=blocks)
            return
        if blocks:
            head.wait_in_thread()
        else:
            await head.wait_in_task()
        # Each listener raises a copy, because an exception collects the traceback of whoever raises it.
        if feed.error:
            raise copy(feed.error)

    async def _fetch(self, feed: TopicFeed, *, blocks: bool) -> None:
        """Take the page after the position from the store. Raises Compacted if the next message is gone.

        After a transient error, this only pauses, and the caller tries again.
        """
        current_guard()  # A singleton or a job that has lost its lock or claim must not go on retrying.
        # An interrupt of a blocking wait cancels the fetch. In a task, `shield` keeps it for the next call.
        if self._fetching is None or self._fetching.cancelled():
            self._fetching = feed.fetch(self._position)
        try:
            page = wait_for(self._fetching) if blocks else await asyncio.shield(asyncio.wrap_future(self._fetching))
        except ClientError as error:
            self._fetching = None
            # We do not wait for a cluster that we have never reached, because its address may be wrong.
            if self._revision is None or not (is_transient(error) and self._topic.backend.is_open):
                raise copy(error) from None
            if blocks:
                sleep_in_process(RETRY_S)
            else:
                await asyncio.sleep(RETRY_S)
            return
        self._fetching = None
        # A listener without `after` learns its start here.
        self._position = self._position or page.last_id
        self._take(page)
        is_gap = not page.messages and not self._is_at_end
        if is_gap:
            raise Compacted(
                f"{self._topic.codec.label} cannot continue after {self._position}. The next message has expired or "
                "was deleted, or the id is from before a restore or from another topic. Read the state again together "
                "with the topic's last_id, and listen after that id"
            )

    def _take(self, page: MessagePage) -> None:
        """Move the position past the messages of a page, and keep them for the loop."""
        if page.messages:
            self._taken, self._position = deque(page.messages), page.messages[-1].id
        self._revision, self._is_at_end = page.revision, self._position == page.last_id

    def _feed(self) -> TopicFeed:
        """The feed is looked up each time, because a fork or a new connection begins another feed."""
        feed = feed_of(async_client(self._topic.backend.client), self._topic.prefix)
        feed.listeners.add(self)  # This is a weak set, and the feed runs for as long as it has any listener.
        return feed


def _checked_id(after: object) -> str:
    if not isinstance(after, str | None):
        raise TypeError(f"after must be the id of a message as a str, not {type(after).__name__}")
    if after and not is_id(after):
        raise ValueError(
            f"{after[:80]!r} is not the id of a message. Pass an id that listen has yielded, or the topic's last_id"
        )
    return after or ""
