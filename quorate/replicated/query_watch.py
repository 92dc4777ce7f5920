"""`QueryWatch`, which runs a query again whenever a key that it has read changes.

Three parts serve a loop such as `async for count in desk.count.watch()`. The change feed (following/change_feed.py)
says when something that the last run has read may have changed. A `QueryWatcher` (shared_watch.py) then gets a new
answer, from its own run or from that of an equal query. `_ResultFilter` decides whether that answer is news to this
loop.
"""

import sys
from collections.abc import AsyncIterator, Callable, Hashable, Iterator
from contextlib import closing
from typing import Any, Final

from quorate.bookmarks import doubt_bookmarks
from quorate.replicated.backends import Backend
from quorate.replicated.encoding.values import copy_data
from quorate.replicated.own_writes import LAST_WRITE, LoopBody
from quorate.replicated.shared_watch import QueryWatcher, SharedResult, TaskWatcher, ThreadWatcher
from quorate.replicated.transactions.transaction import Transaction
from quorate.sync_client import run_at_once

_NOTHING: Final = object()


class QueryWatch[R]:
    """The answers of a query: `async for count in desk.count.watch()`, or `for` with a SyncClient.

    The present answer comes first, and then each one that differs, has another item at the head of a queue, or follows
    a write of the loop itself.  A slow loop skips to the latest.  After its first answer it outlasts outages,
    compactions and restores.  Each loop over it starts afresh.
    """

    def __init__(
        self, backend: Backend, query: Callable[[Transaction], R], identify: Callable[[], Hashable] = lambda: None
    ) -> None:
        self._watcher_arguments = backend, query, identify
        """The arguments for each loop's watcher.

        `identify` returns a value that is equal for queries which can share their runs, or None for no sharing.
        """

    def __iter__(self) -> Iterator[R]:
        watcher = ThreadWatcher(*self._watcher_arguments)
        # An iterator in a global variable may be closed at exit, after Python has cleared our modules' variables.
        is_exiting = sys.is_finalizing
        try:
            news = _ResultFilter(watcher)
            while True:
                yield news.hand_out(run_at_once(news.next()))
        finally:
            if not is_exiting():
                watcher.close()

    async def __aiter__(self) -> AsyncIterator[R]:
        with closing(TaskWatcher(*self._watcher_arguments)) as watcher:
            news = _ResultFilter(watcher)
            while True:
                yield news.hand_out(await news.next())


class _ResultFilter:
    """Picks the answers to yield to one loop, and skips repeated ones."""

    def __init__(self, watcher: QueryWatcher) -> None:
        self._watcher = watcher
        self._value: object = _NOTHING
        """The last answer, in a copy that the loop cannot change."""
        self._heads: dict[str, str] = {}
        """By a queue's prefix, the stored key of the item that the query last saw at its head."""
        self._last_write = 0
        """The revision of this thread's or task's last write, as it was when the loop got its last answer."""
        self._body: LoopBody | None = None
        """The current pass of the loop, or None before the first answer."""

    async def next(self) -> SharedResult:
        """Wait for an answer that the loop is to get.

        An answer that equals the last one is normally skipped. But take a loop that handles the first job and removes
        it, while the next job happens to be equal. The loop must still get that one. So an equal answer is news too:

        - if a queue has another item at its head, which we see by its stored key, or
        - if the loop itself has written, because jobs in a table or a list have no such key that we would know.
        """
        body, watcher = self._body, self._watcher
        # After a write of the loop, the answer must come from a run that began after that write. The watcher could
        # otherwise take an earlier answer from another loop over an equal query.
        has_written = body is not None and (body.may_have_written or self._last_write != LAST_WRITE.get())
        if has_written:
            watcher.refuse_earlier_runs()
        # The first answer needs no wait. Neither does one after a command has ended with OutcomeUnknown. If that
        # command was lost, no change will come, and the loop has to get the same job again.
        if body is not None and not body.has_unknown_outcome:
            await watcher.until_changed()
        while True:
            answer = await watcher.next_answer()
            # A queue that is empty now keeps its last head, so that an empty queue alone does not count as a new item.
            heads = {**self._heads, **answer.outcome.transaction.heads}
            if has_written or heads != self._heads or self._value != answer.outcome.value:
                self._heads = heads
                return answer
            await watcher.until_changed()

    def hand_out(self, answer: SharedResult) -> Any:
        """Begin a pass of the loop, and return the answer's value, which the loop may change.

        So we need two objects: one for the loop, and one to compare with the next answer.
        """
        # In a `with Bookmark():` block, make the next query linearizable, so that it sees no older state than this one.
        doubt_bookmarks()
        self._last_write, self._body = LAST_WRITE.get(), LoopBody()
        value, copied = answer.outcome.value, copy_data(answer.outcome.value)
        if answer.is_shared:  # Other loops will copy the original too, so this loop gets the copy.
            self._value = value
            return copied
        self._value = copied
        return value
