"""Tells the watched queries of a client when something that they have read changes.

They share long polls (quorate/watch.py), and an index finds the readers of a changed key.

1. One poll serves an instance. It asks for the longest prefix that all watched keys share.
2. A poll that keeps bringing changes which nobody has read is split: each watched key or range gets a poll of its own.
   Only a field with more than `FIELD_POLLS_MAX` of them keeps one poll for all.
3. Such a poll pauses while it brings only unread changes, so that they come in batches.
4. A reader comes with the revision of its run, which the poll may have passed. So a poll remembers its latest keys,
   and goes back if those are too few. A reader that is far behind gets polls of its own, and holds up no other.

All of this runs on the client's loop.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from copy import copy
from itertools import takewhile
from os.path import commonprefix
from typing import Final, NamedTuple

from quorate.client import Client
from quorate.errors import Compacted
from quorate.internals import feeds_of, granted_prefixes, loop_of, next_changes, spawn
from quorate.replicated.transactions.transaction import Transaction
from quorate.results import result_of
from quorate.watch import Watch
from storage.kv.messages.keys import key_bytes, key_text, shared_prefix
from storage.kv.messages.protocol import Change

FIELD_POLLS_MAX: Final = 16
UNREAD_MAX: Final = 16
"""A poll is split after so many changes that nobody has read."""
GATHER_S: Final = 0.025
RECENT_KEYS_MAX: Final = 1_024
_RECENT_VALUE_BYTES_MAX: Final = 1_024
REWIND_MAX: Final = 4_096
"""A shared poll goes back by at most so many revisions for a new reader."""
LINGER_S: Final = 5.0
"""A poll outlasts its readers by up to this long, since they come back after their next run."""


class _WatchedKeys(NamedTuple):
    """A key, or all keys with a prefix."""

    key: str
    is_prefix: bool

    def covers(self, other: _WatchedKeys) -> bool:
        return other.key.startswith(self.key) if self.is_prefix else self == other


class _WaitingQuery:
    """One run of a query, which waits for a change."""

    def __init__(self, read: Transaction, revision: int) -> None:
        self.read, self.revision = read, revision
        self.woken: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        self.polls: dict[_WatchedKeys, _Poll] = {}

    def wake(self, error: BaseException | None = None) -> None:
        if not self.woken.done():
            self.woken.set_result(error)


class _Subscription(NamedTuple):
    """A reader's wait for one target. It has missed no change of it up to `revision`."""

    revision: int
    target: _WatchedKeys
    reader: _WaitingQuery


async def until_changed(client: Client, read: Transaction, revision: int) -> None:
    """Return once something that a run has read may have changed after its revision."""
    reader, feeds = _WaitingQuery(read, revision), dict[str, _ScopeFeed]()
    try:
        for target in _targets(read):
            if scope := _scope(client, target.key):
                if scope not in feeds:
                    feeds[scope] = _feed_for(client, scope, revision)
                feeds[scope].add(_Subscription(revision, target, reader))
        if error := await reader.woken:
            raise copy(error)
    finally:
        for target, poll in reader.polls.items():
            poll.remove(target, reader)


def _feed_for(client: Client, scope: str, revision: int) -> _ScopeFeed:
    shared: _ScopeFeed = feeds_of(client).setdefault(scope, _ScopeFeed(client, scope))
    return _ScopeFeed(client, scope) if shared.is_far_ahead_of(revision) else shared


def _targets(read: Transaction) -> set[_WatchedKeys]:
    spans = {(key_bytes(start), key_bytes(end)) for start, end in read.read_spans + read.counted if start < end}
    tables = {_WatchedKeys(reads.index.table, True) for reads in read.indexes.values()}
    prefixes = tables | {_WatchedKeys(key_text(_whole_characters(shared_prefix(span))), True) for span in spans}
    return prefixes | {_WatchedKeys(key, False) for key in read.read}


def _whole_characters(prefix: bytes) -> bytes:
    try:
        prefix.decode()
    except UnicodeDecodeError as error:
        return prefix[: error.start]
    return prefix


def _scope(client: Client, key: str) -> str:
    """The widest prefix that a poll for this key may ask for: its instance, or the part that the client may read.

    It is empty for a key of no instance, such as the lock that a singleton's query has read.
    """
    *names, _ = key.split("/", 3)
    if len(names) < 3 or names[0] != "replicated":
        return ""
    granted = min((prefix for prefix in granted_prefixes(client) if key.startswith(prefix)), key=len, default=key)
    return max("/".join(names) + "/", granted, key=len)


def _field(target: _WatchedKeys) -> list[str]:
    return target.key.split("/", 4)[3:4]


class _ScopeFeed:
    """The polls of one scope. The shared one is among its client's feeds until they have ended."""

    def __init__(self, client: Client, scope: str) -> None:
        self.client, self._scope = client, scope
        self._polls: list[_Poll] = []
        self._is_split = False
        self._sweep: asyncio.TimerHandle | None = None

    def is_far_ahead_of(self, revision: int) -> bool:
        """Whether a poll might have to go back too far for a reader with this revision."""
        return any(poll.recent_after > revision + REWIND_MAX for poll in self._polls)

    def add(self, place: _Subscription) -> None:
        """Find a poll for a reader, or make one."""
        poll = next((poll for poll in self._polls if poll.target.covers(place.target)), None)
        (poll or self._make_poll(place)).add(place)

    def _make_poll(self, place: _Subscription) -> _Poll:
        """A poll for the target alone, or one that replaces its siblings if they are too many."""
        siblings = [poll for poll in self._polls if not self._is_split or _field(poll.target) == _field(place.target)]
        moved = []
        if len(siblings) >= (FIELD_POLLS_MAX if self._is_split else 1):
            moved = [one for poll in siblings for one in self._end(poll)]
        targets = {place.target, *(one.target for one in moved)}
        prefix = commonprefix([target.key for target in targets])  # noqa: RUF071 - keys, not paths
        after = min((one.revision for one in moved), default=place.revision)
        poll = _Poll(self, _WatchedKeys(prefix, len(targets) > 1 or place.target.is_prefix), after)
        self._polls.append(poll)
        for one in moved:
            poll.add(one)
        return poll

    def split(self, poll: _Poll) -> None:
        """Replace a poll by narrower ones, if there are any."""
        is_narrowest = poll.target in poll.readers or (self._is_split and len(poll.readers) > FIELD_POLLS_MAX)
        if not is_narrowest:
            self._is_split = True
            for place in sorted(self._end(poll), key=lambda place: place.revision):
                self.add(place)

    def close(self, poll: _Poll, error: BaseException | None = None) -> None:
        """End a poll. Its readers run again, or raise the error."""
        for place in self._end(poll):
            place.reader.wake(error)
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
        if feeds_of(self.client).get(self._scope) is self:
            del feeds_of(self.client)[self._scope]


class _Poll:
    """Follows the changes of one target, for the readers of the targets that it covers."""

    def __init__(self, feed: _ScopeFeed, target: _WatchedKeys, after: int) -> None:
        self._feed, self.target = feed, target
        self.readers: dict[_WatchedKeys, set[_WaitingQuery]] = {}
        self._prefix_lengths: Counter[int] = Counter()
        """How many of the prefixes in `readers` have each length."""
        self._unread = 0
        self._has_new_reader = asyncio.Event()
        self._start(after)

    def _start(self, after: int) -> None:
        self._revision = after
        """No reader has missed a change up to here."""
        self._recent: OrderedDict[str, int] = OrderedDict()
        """The revision of each key that has changed after `recent_after`, the latest last."""
        self._values: dict[str, bytes | None] = {}
        """The small ones among their values, which tell whether a lookup would show them."""
        self.recent_after = after
        self._task: asyncio.Task[None] | None = spawn(self._feed.client, self._follow())
        self._task.add_done_callback(self._ended)

    def _cancel(self) -> None:
        task, self._task = self._task, None
        if task:
            task.cancel()

    def stop(self) -> list[_Subscription]:
        """Ask no more; returns the places of its readers."""
        self._cancel()
        readers, self.readers = self.readers, {}
        return [
            _Subscription(max(one.revision, self._revision), target, one)
            for target in readers
            for one in readers[target]
        ]

    def add(self, place: _Subscription) -> None:
        """Take a reader, and wake it if it has missed a change already."""
        revision, target, reader = place
        if revision < self.recent_after:
            self._cancel()
            self._start(revision)
        elif self._has_missed(place):
            reader.wake()
        if target not in self.readers and target.is_prefix:
            self._prefix_lengths[len(target.key)] += 1
        self.readers.setdefault(target, set()).add(reader)
        reader.polls[target] = self
        self._has_new_reader.set()

    def _has_missed(self, place: _Subscription) -> bool:
        if not place.target.is_prefix:
            return self._recent.get(place.target.key, 0) > place.revision
        later = takewhile(lambda key: self._recent[key] > place.revision, reversed(self._recent))
        read, values = place.reader.read, self._values
        return any(read.is_changed_by(key, values[key]) if key in values else read.has_read(key) for key in later)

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
        client, (key, is_prefix) = self._feed.client, self.target
        unread_answers = 0
        while self.readers:
            watch = Watch(client, key, is_prefix=is_prefix, after=self._revision, result=result_of)
            answer = await next_changes(watch)
            unread = self._tell(answer.changes)
            self._revision = max(self._revision, answer.revision)
            self._unread += unread
            if self._unread >= UNREAD_MAX:
                self._unread = 0
                self._feed.split(self)
            unread_answers = unread_answers + 1 if 0 < unread == len(answer.changes) else 0
            # The readers that were woken leave first. If none is left, no further request is needed.
            await (self._gather() if unread_answers > 1 else asyncio.sleep(0))

    async def _gather(self) -> None:
        """Pause so that changes come in batches. A new reader ends the pause, since it may wait for its own write."""
        self._has_new_reader.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(GATHER_S):
                await self._has_new_reader.wait()

    def _tell(self, changes: Iterable[Change]) -> int:
        """Wake the readers of these changes; returns how many had none."""
        unread = 0
        for change in changes:
            readers = [*self._readers_of(change.key, change.value)]
            unread += not readers
            for reader in readers:
                if reader.revision < change.revision:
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
        yield from self.readers.get(_WatchedKeys(key, False), ())
        for length in self._prefix_lengths:
            readers = self.readers.get(_WatchedKeys(key[:length], True), ())
            yield from (one for one in readers if one.read.is_changed_by(key, value))

    def _ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if task is not self._task:
            return
        if error is None and not task.cancelled() and self.readers:
            self._start(self._revision)  # A reader came just as the task ended.
        else:
            self._feed.close(self, None if isinstance(error, Compacted) else error)
