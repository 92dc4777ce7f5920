"""Tells the watched queries of a client when something that they have read changes.

Each query could have a long poll of its own on the store, but a thousand queries over one room should need only one. So
queries share their polls, and most of this file decides how wide each poll is.

Suppose that one query has read the row "seats/A7", and another has scanned the prefix "seats/B". Both then wait as
readers (`_WaitingQuery`), with that key and that prefix as their targets. One poll for "seats/" serves both. It also
brings the changes of "seats/C1", which we call *unread*, because they concern none of its readers.

The polls of one instance are in a `_ScopeFeed`, and follow these rules:

1. At first, the feed has one poll. It asks for the longest prefix that all targets share.
2. A poll that has brought many unread changes is split, and each target gets a poll of its own. But if one field of the
   class would then have more than `FIELD_POLLS_MAX` polls, they are merged into one.
3. A poll that still brings only unread changes pauses between its requests, so that the changes come in batches.
4. A new reader needs the changes after the revision of its run, and the poll may be past that. So a poll remembers the
   keys that have changed lately. If it does not remember far enough, it asks again from the reader's revision.
5. All readers of a poll have to wait while it catches up again. So a reader that is far behind gets a feed of its own.

All of this runs on the client's loop.
"""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from copy import copy
from itertools import takewhile
from typing import Final, NamedTuple

from quorate.client import Client
from quorate.errors import Compacted
from quorate.internals import feeds_of, granted_prefixes, loop_of, next_changes, spawn
from quorate.replicated.transactions.transaction import Transaction
from quorate.results import result_of
from quorate.watch import Watch
from storage.kv.messages.keys import key_bytes, key_text, shared_prefix
from storage.kv.messages.protocol import Change
from transport.util.text import common_prefix

FIELD_POLLS_MAX: Final = 16
"""After a split, the targets in one field have at most so many polls."""
UNREAD_MAX: Final = 16
"""A poll tries to split each time that it has brought so many unread changes."""
GATHER_S: Final = 0.025
"""The pause of a poll that keeps bringing only unread changes."""
RECENT_KEYS_MAX: Final = 1_024
"""A poll remembers the latest change of so many keys, for the readers that come late."""
_RECENT_VALUE_BYTES_MAX: Final = 1_024
"""A poll also remembers the value of such a change, unless that is larger than this."""
REWIND_MAX: Final = 4_096
"""A shared poll goes back by at most so many revisions for a new reader."""
LINGER_S: Final = 5.0
"""A poll outlasts its readers by up to this long, since they come back after their next run."""


class _WatchedKeys(NamedTuple):
    """The target of a reader or of a poll: a key, or all keys with a prefix."""

    key: str
    is_prefix: bool

    def covers(self, other: _WatchedKeys) -> bool:
        return other.key.startswith(self.key) if self.is_prefix else self == other


class _WaitingQuery:
    """A reader: one run of a query, which waits for a change to what its transaction has read at `revision`."""

    def __init__(self, transaction: Transaction, revision: int) -> None:
        self.transaction, self.revision = transaction, revision
        self.woken: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        """Its result is None if the query should run again, and otherwise the error that has ended one of its polls."""
        self.polls: dict[_WatchedKeys, _Poll] = {}

    def wake(self, error: BaseException | None = None) -> None:
        if not self.woken.done():
            self.woken.set_result(error)


class _Subscription(NamedTuple):
    """A reader's wait for one target. Only the changes after `revision` still have to be checked for it."""

    revision: int
    target: _WatchedKeys
    reader: _WaitingQuery


async def until_changed(client: Client, transaction: Transaction, revision: int) -> None:
    """Return once something that a run has read may have changed after its revision."""
    reader, feeds = _WaitingQuery(transaction, revision), dict[str, _ScopeFeed]()
    try:
        for target in _targets(transaction):
            if scope := _scope(client, target.key):
                if scope not in feeds:
                    feeds[scope] = _feed_for(client, scope, revision)
                feeds[scope].add(_Subscription(revision, target, reader))
        if error := await reader.woken:
            raise copy(error)  # All readers of the poll get this error, and each needs a traceback of its own.
    finally:
        for target, poll in reader.polls.items():
            poll.remove(target, reader)


def _feed_for(client: Client, scope: str, revision: int) -> _ScopeFeed:
    """The client's shared feed for a scope, or a private one for a reader that is too far behind it."""
    shared: _ScopeFeed = feeds_of(client).setdefault(scope, _ScopeFeed(client, scope))
    return _ScopeFeed(client, scope) if shared.is_far_ahead_of(revision) else shared


def _targets(transaction: Transaction) -> set[_WatchedKeys]:
    """What a run has read, as keys and prefixes. A lookup in an index counts as a read of its whole table."""
    # A poll cannot ask for a range, so each one that was scanned or counted is widened to the prefix of its keys.
    ranges = transaction.read_spans + transaction.counted
    spans = {(key_bytes(start), key_bytes(end)) for start, end in ranges if start < end}
    tables = {_WatchedKeys(reads.index.table, is_prefix=True) for reads in transaction.indexes.values()}
    prefixes = {_WatchedKeys(key_text(_whole_characters(shared_prefix(span))), is_prefix=True) for span in spans}
    return tables | prefixes | {_WatchedKeys(key, False) for key in transaction.read}


def _whole_characters(prefix: bytes) -> bytes:
    """Cut an incomplete character off a prefix. Two keys may share only the first byte of a character in UTF-8."""
    try:
        prefix.decode()
    except UnicodeDecodeError as error:
        return prefix[: error.start]
    return prefix


def _scope(client: Client, key: str) -> str:
    """The widest prefix that a poll for this key may ask for: its instance, or the part that the client may read.

    It is empty for a key of no instance, such as the lock that a singleton's query has read.
    """
    # The key of an instance is "replicated/CLASS/INSTANCE/...".
    *names, _ = key.split("/", 3)
    if len(names) < 3 or names[0] != "replicated":
        return ""
    # A limited client may read only some prefixes. The shortest one that has this key is the widest. If none has it, we
    # can ask only for the key itself. Of that prefix and the instance's, the longer one is the narrower.
    granted = min((prefix for prefix in granted_prefixes(client) if key.startswith(prefix)), key=len, default=key)
    return max("/".join(names) + "/", granted, key=len)


def _field(target: _WatchedKeys) -> list[str]:
    """The target's field, as in ["seats"] for "replicated/desk/default/seats/A7". It is [] for a shorter key."""
    return target.key.split("/", 4)[3:4]


class _ScopeFeed:
    """The polls of one instance, or of the part of it that the client may read.

    The client keeps its shared feed for the scope in `feeds_of(client)`, until the last poll has ended.
    """

    def __init__(self, client: Client, scope: str) -> None:
        self.client, self._scope = client, scope
        self._polls: list[_Poll] = []
        self._is_split = False
        """Whether a poll has brought too many unread changes. From then on, targets get polls of their own."""
        self._sweep: asyncio.TimerHandle | None = None
        """The timer that will end the polls without readers."""

    def is_far_ahead_of(self, revision: int) -> bool:
        """Whether a poll might have to go back too far for a reader with this revision."""
        return any(poll.recent_after > revision + REWIND_MAX for poll in self._polls)

    def add(self, subscription: _Subscription) -> None:
        """Find a poll for a reader, or make one."""
        poll = next((poll for poll in self._polls if poll.target.covers(subscription.target)), None)
        (poll or self._make_poll(subscription)).add(subscription)

    def _make_poll(self, subscription: _Subscription) -> _Poll:
        """Make a poll for a target that no poll covers.

        If the scope has too many polls, or after a split the target's field does, the new poll replaces them, and asks
        for the prefix that all their targets share.
        """
        if self._is_split:
            siblings = [poll for poll in self._polls if _field(poll.target) == _field(subscription.target)]
            siblings_max = FIELD_POLLS_MAX
        else:
            siblings, siblings_max = [*self._polls], 1
        moved: list[_Subscription] = []
        if len(siblings) >= siblings_max:
            for sibling in siblings:
                moved += self._end(sibling)

        targets = {subscription.target, *(other.target for other in moved)}
        prefix = common_prefix([target.key for target in targets])
        is_prefix = len(targets) > 1 or subscription.target.is_prefix
        after = min((other.revision for other in moved), default=subscription.revision)
        poll = _Poll(self, _WatchedKeys(prefix, is_prefix), after)
        self._polls.append(poll)
        for other in moved:
            poll.add(other)
        return poll

    def split(self, poll: _Poll) -> None:
        """Replace a poll by narrower ones, if there are any."""
        if poll.target in poll.readers:
            return  # Some reader needs all that the poll asks for.
        if self._is_split and len(poll.readers) > FIELD_POLLS_MAX:
            return  # This is a field's merged poll, and the polls of so many targets would only be merged again.
        self._is_split = True
        # The earliest revision comes first, so that no new poll has to go back for a later subscription.
        for subscription in sorted(self._end(poll), key=lambda subscription: subscription.revision):
            self.add(subscription)

    def close(self, poll: _Poll, error: BaseException | None = None) -> None:
        """End a poll. Its readers run again, or raise the error."""
        for subscription in self._end(poll):
            subscription.reader.wake(error)
        self.sweep_later()

    def _end(self, poll: _Poll) -> list[_Subscription]:
        self._polls.remove(poll)
        return poll.stop()

    def sweep_later(self) -> None:
        """See to it that polls without readers end, and the feed with the last of them."""
        if not self.client.is_open:
            self._leave()
        elif self._sweep is None:
            self._sweep = loop_of(self.client).call_later(LINGER_S, self._end_idle_polls)

    def _end_idle_polls(self) -> None:
        self._sweep = None
        for poll in [poll for poll in self._polls if not poll.readers]:
            self._end(poll)
        if not self._polls:
            self._leave()

    def _leave(self) -> None:
        if feeds_of(self.client).get(self._scope) is self:  # A private feed is not there.
            del feeds_of(self.client)[self._scope]


class _Poll:
    """Follows the changes of one target, for the readers of the targets that it covers."""

    def __init__(self, feed: _ScopeFeed, target: _WatchedKeys, after: int) -> None:
        self._feed, self.target = feed, target
        self.readers: dict[_WatchedKeys, set[_WaitingQuery]] = {}
        """The waiting readers, by their own targets."""
        self._prefix_lengths: Counter[int] = Counter()
        """How many of the prefixes in `readers` have each length.

        To find the readers of a changed key, we cut the key to each of these lengths, instead of trying every prefix.
        """
        self._unread = 0
        """How many unread changes the poll has brought since it last tried to split."""
        self._has_new_reader = asyncio.Event()
        self._start(after)

    def _start(self, after: int) -> None:
        """Begin to ask for the changes after a revision, and forget the recent ones."""
        self._revision = after
        """No reader has missed a change up to here."""
        self._recent: OrderedDict[str, int] = OrderedDict()
        """The revision of each key that has changed after `recent_after`, the latest last."""
        self._values: dict[str, bytes | None] = {}
        """The new values of those keys, if they are small. None stands for a deletion.

        A late reader that has looked rows up in an index needs the value, to tell whether the row would now be found.
        """
        self.recent_after = after
        """The revision after which `_recent` has every changed key."""
        self._task: asyncio.Task[None] | None = spawn(self._feed.client, self._follow())
        self._task.add_done_callback(self._ended)

    def _cancel(self) -> None:
        task, self._task = self._task, None
        if task:
            task.cancel()

    def stop(self) -> list[_Subscription]:
        """Stop asking, and return the subscriptions, which another poll can continue from where this one has come."""
        self._cancel()
        readers, self.readers = self.readers, {}
        return [
            _Subscription(max(reader.revision, self._revision), target, reader)
            for target in readers
            for reader in readers[target]
        ]

    def add(self, subscription: _Subscription) -> None:
        """Take a reader, and wake it if it has missed a change already."""
        revision, target, reader = subscription
        if revision < self.recent_after:  # The poll does not remember that far, so it goes back.
            self._cancel()
            self._start(revision)
        elif self._has_missed(subscription):
            reader.wake()
        if target not in self.readers and target.is_prefix:
            self._prefix_lengths[len(target.key)] += 1
        self.readers.setdefault(target, set()).add(reader)
        reader.polls[target] = self
        self._has_new_reader.set()

    def _has_missed(self, subscription: _Subscription) -> bool:
        """Whether the poll has already passed a change that the reader's run has not seen."""
        if not subscription.target.is_prefix:
            return self._recent.get(subscription.target.key, 0) > subscription.revision
        # The target is a prefix, so we ask the reader's transaction about each key that has changed since.
        later = takewhile(lambda key: self._recent[key] > subscription.revision, reversed(self._recent))
        transaction, values = subscription.reader.transaction, self._values
        # Without the value, we use the coarser `has_read`, which after a lookup holds for each row of that table.
        return any(
            transaction.is_changed_by(key, values[key]) if key in values else transaction.has_read(key) for key in later
        )

    def remove(self, target: _WatchedKeys, reader: _WaitingQuery) -> None:
        """Let a reader go."""
        if target not in self.readers:
            return  # The poll has ended.
        self.readers[target].remove(reader)
        if not self.readers[target]:
            del self.readers[target]
            if target.is_prefix:
                self._prefix_lengths -= Counter([len(target.key)])
        if not self.readers:
            self._feed.sweep_later()

    async def _follow(self) -> None:
        """Ask for changes and wake their readers, for as long as there are readers."""
        client, (key, is_prefix) = self._feed.client, self.target
        unread_answers = 0  # How many answers in a row have had only unread changes.
        while self.readers:
            watch = Watch(client, key, is_prefix=is_prefix, after=self._revision, result=result_of)
            answer = await next_changes(watch)
            unread = self._deliver(answer.changes)
            self._revision = max(self._revision, answer.revision)
            self._unread += unread
            if self._unread >= UNREAD_MAX:
                self._unread = 0
                self._feed.split(self)  # If the poll is replaced, this task is cancelled at its next `await`.
            is_all_unread = 0 < unread == len(answer.changes)
            unread_answers = unread_answers + 1 if is_all_unread else 0
            # Either wait lets the woken readers leave. If none is left then, the loop ends without another request.
            if unread_answers > 1:
                await self._pause()
            else:
                await asyncio.sleep(0)

    async def _pause(self) -> None:
        """Pause so that changes come in batches. A new reader ends the pause, since it may wait for its own write."""
        self._has_new_reader.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(GATHER_S):
                await self._has_new_reader.wait()

    def _deliver(self, changes: Iterable[Change]) -> int:
        """Wake the readers of these changes, remember the changes for late readers, and return how many were unread."""
        unread = 0
        for change in changes:
            readers = [*self._readers_of(change.key, change.value)]
            unread += not readers
            for reader in readers:
                if reader.revision < change.revision:  # Otherwise the reader's run has already seen this change.
                    reader.wake()
            self._recent[change.key] = change.revision
            self._recent.move_to_end(change.key)
            self._values[change.key] = change.value
            if len(change.value or b"") > _RECENT_VALUE_BYTES_MAX:
                del self._values[change.key]
            if len(self._recent) > RECENT_KEYS_MAX:
                key, self.recent_after = self._recent.popitem(last=False)
                self._values.pop(key, None)
        return unread

    def _readers_of(self, key: str, value: bytes | None) -> Iterator[_WaitingQuery]:
        """The readers that a change concerns.

        A prefix may be wider than what the run has read, so its transaction decides whether the change matters.
        """
        yield from self.readers.get(_WatchedKeys(key, False), ())
        for length in self._prefix_lengths:
            readers = self.readers.get(_WatchedKeys(key[:length], True), ())
            yield from (reader for reader in readers if reader.transaction.is_changed_by(key, value))

    def _ended(self, task: asyncio.Task[None]) -> None:
        """After the poll's task has ended, restart it or close the poll.

        If the servers no longer have the changes (Compacted), the readers get no error, and just run again.
        """
        error = None if task.cancelled() else task.exception()
        if task is not self._task:  # The poll has been stopped, or has begun anew.
            return
        if error is None and not task.cancelled() and self.readers:
            self._start(self._revision)  # A reader came just as the task ended.
        else:
            self._feed.close(self, None if isinstance(error, Compacted) else error)
