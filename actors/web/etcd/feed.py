"""The feed reads the store's changes once, for all watchers of etcd's API on a server.

A *watcher* is one watch that a client has created on its stream. watch.py adds the watchers to the feed, and sends them
their events. The feed has one task, which asks the server again and again for the changes of all keys after its
`cursor`, the revision up to which it has read. It sorts them by the watched spans into *news*: batches of events that
are ready to be sent.

A watcher is *idle* if it has been sent everything up to the cursor. Otherwise it is busy, and its stream has to serve
it.

1. Watchers with the same range and options are a group, and get the same `EventBatch`.
2. A group keeps its news until all its watchers have taken them.  A watcher has only a revision, and no queue.
3. All groups together keep at most HELD_BYTES_MAX.  Beyond that, the group that has kept news longest loses its oldest.
4. A busy watcher is behind if it needs changes that are older than its group's news. It reads the store's history in
   steps, until it has reached the news.
5. If the history drops changes before the feed has read them, all watchers are behind.  Each then asks the store, which
   knows whether a dropped change was in that watcher's span.
6. The option `prev_kv` asks for each key's value from before its change.  For a very large revision, the store's
   answer has no room for all of those.  A watcher that wants them falls behind, and reads that revision for its own
   span.
"""

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable
from itertools import takewhile
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from attrs import define, field

from actors.edge.gateway.data.pending_watches import Spans
from actors.edge.gateway.data.watches import WATCH
from actors.web.etcd import errors
from actors.web.etcd.encoded_events import EventBatch
from actors.web.etcd.errors import EtcdError
from storage.kv.messages.etcd_protocol import COMPACTED, Refusal, RevisionsRequest
from storage.kv.messages.keys import ALL_KEYS, Span
from storage.kv.messages.protocol import ChangesIn, Failed, encode
from storage.kv.messages.watch_protocol import RawWatch
from storage.kv.state.history import CHANGE_BYTES, LEFT_OUT, KeyChange, KeyChanges
from transport.protocol import encode_payload
from transport.util.decoding import Decode, decoder

if TYPE_CHECKING:
    from actors.web.etcd.backend import Backend
    from actors.web.etcd.messages import FilterType

HELD_BYTES_MAX: Final = 16 << 20
"""The most news that the feed keeps (rule 3)."""
PREVIOUS_BYTES_MAX: Final = 64 << 20
"""The most bytes of previous values that a watcher gets for one revision (rule 6).  They leave in one message."""

_POLL_S: Final = 2.0
"""How long one query waits for changes."""
_RETRY_S: Final = 0.1
"""The pause after the server has refused a query because it is overloaded."""
_WAKES_PER_YIELD: Final = 64
"""How many streams are woken before other tasks may run."""

_decode: Decode[KeyChanges | Refusal] = decoder(KeyChanges | Refusal)
_decode_own: Decode[KeyChanges | Failed] = decoder(KeyChanges | Failed)
_last = attrgetter("last")


class FeedStream(Protocol):
    """What the feed needs of a client's stream."""

    due: dict[EtcdWatcher, None]
    """An ordered set.  The feed adds the watchers that were idle, and now have news or are behind."""

    def wake(self) -> None:
        """Have the stream serve the watchers in `due`, and look at the feed's cursor again."""

    def fail(self, error: BaseException) -> None:
        """End with this error."""


class WatchOptions(NamedTuple):
    """What a watch wants to know: whether it gets the previous values, and which kinds of events it leaves out."""

    prev_kv: bool
    filters: frozenset[FilterType]


@define(eq=False)
class EtcdWatcher:
    """One watch of a stream.  It has been sent all changes up to `after`; if it is idle, up to the feed's cursor."""

    id: int
    stream: FeedStream
    after: int
    seen: int
    """The last revision that its client was told, in an event or a notice of progress.  `after` may be further on,
    because it also passes revisions without events."""
    wants_fragments: bool = False
    is_idle: bool = False
    group: _WatcherGroup = field(init=False)

    @property
    def is_behind(self) -> bool:
        """Whether its next changes have to come from the store's history.  This means nothing for an idle watcher."""
        return self.after < self.group.floor

    def next_news(self) -> EventBatch:
        """What it gets next, if it is neither idle nor behind."""
        news = self.group.news
        return news[bisect_right(news, self.after, key=_last)].after(self.after)


@define(eq=False)
class _WatcherGroup:
    """The watchers with the same span and options (rule 1)."""

    span: Span
    options: WatchOptions
    floor: int
    """`news` has all changes of the span after this revision, up to the feed's cursor."""
    watchers: dict[EtcdWatcher, None] = field(factory=dict)
    news: deque[EventBatch] = field(factory=deque)
    busy: int = 0
    """How many of its watchers are not idle.  When none is, the news are dropped."""


class WatchFeed:
    """The feed of one server.  cursor: the revision up to which it has read.  size: the bytes of the news it keeps."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self.cursor = 0
        self.size = 0
        self.waiting: set[FeedStream] = set()
        """Streams that are woken when the cursor has moved, also without news."""
        self._spans = Spans()
        """The keys of `_groups`, in a form that quickly finds the spans that contain a key."""
        self._groups: dict[Span, dict[WatchOptions, _WatcherGroup]] = {}
        self._holders: dict[_WatcherGroup, None] = {}
        """The groups that keep news, in the order in which they began to."""
        self._task: asyncio.Task[None] | None = None

    # --- watchers -----------------------------------------------------------------------------------------------------

    def add(self, watcher: EtcdWatcher, span: Span, options: WatchOptions, revision: int) -> None:
        """Add a watcher.  If it is not idle afterwards, the caller has to put it into its stream's `due`.

        revision: the cluster's present one, at which the feed starts if it is not running.
        """
        if self._task is None:
            self._skip_to(revision)
            self._task = asyncio.create_task(self._run())
        if span not in self._groups:
            self._groups[span] = {}
            self._spans.add(span)
        groups = self._groups[span]
        group = watcher.group = groups[options] = groups.get(options) or _WatcherGroup(span, options, self.cursor)
        group.watchers[watcher] = None
        # A new watcher starts busy, and `advance` makes it idle if nothing waits for it.
        group.busy += 1
        self.advance(watcher, watcher.after)

    def remove(self, watcher: EtcdWatcher) -> None:
        """Remove a watcher."""
        group = watcher.group
        if not watcher.is_idle:
            self._rest(watcher)
        del group.watchers[watcher]
        if not group.watchers:
            del self._groups[group.span][group.options]
            if not self._groups[group.span]:
                del self._groups[group.span]
                self._spans.remove(group.span)

    def advance(self, watcher: EtcdWatcher, revision: int) -> None:
        """Record that a watcher has been sent everything up to this revision.  It becomes idle if there is no more."""
        group = watcher.group
        watcher.after = revision
        # The watcher is still behind.
        if revision < group.floor:
            return
        news = group.news
        if not news or news[-1].last <= revision:
            self._rest(watcher)
        else:
            # Skip to just before its next change.  If it falls behind later, it then needs less of the history.
            watcher.after = max(revision, news[bisect_right(news, revision, key=_last)].first - 1)

    async def read(self, watcher: EtcdWatcher, previous_bytes: int = 0) -> EventBatch:
        """The next events for a watcher that is not idle.  Raises EtcdError if the history has dropped its changes.

        previous_bytes: if one answer of the store lacks values for `prev_kv`, ask for more of them up to this size.
        """
        if not watcher.is_behind:
            return watcher.next_news()
        group = watcher.group
        found = await self._changes(RawWatch(group.span, watcher.after, until=group.floor))
        news = EventBatch.of(found.changes, max(found.revision, watcher.after), *group.options)
        if not news.lacks_previous:
            return news
        # Rule 6.  A revision with missing values is always the last of its answer.  The revisions before it are
        # complete, so they are sent first, and it is read by itself in the next step.
        revision = found.changes[-1].revision
        earlier = [change for change in found.changes if change.revision < revision]
        del found, news
        if earlier:
            return EventBatch.of(earlier, revision - 1, *group.options)
        return EventBatch.of(await self._with_previous(group.span, revision, previous_bytes), revision, *group.options)

    async def _with_previous(self, span: Span, revision: int, bytes_max: int) -> list[KeyChange]:
        """The changes of a span at one revision, with their previous values up to about `bytes_max`.

        This asks the store directly.  The gateway may share an answer among several watches, and so spend its room on
        the values of other ranges.
        """
        changes: list[KeyChange] = []
        size = 0
        while True:
            found = _decode_own(await self._backend.read_own_copy(encode(ChangesIn(span, revision - 1, len(changes)))))
            if isinstance(found, Failed):  # The history has dropped the revision.
                raise EtcdError(*COMPACTED, found.revision + 1)
            if found.revision < revision:  # This server's copy has gone back, because it is applying its log again.
                raise EtcdError(*errors.TIMED_OUT)
            rest = [change for change in found.changes if change.revision == revision]
            # The next query skips the changes that have come with their values.
            whole = [*takewhile(lambda one: one.before != LEFT_OUT, rest)]
            size += sum(len(change.before or b"") for change in whole)
            if len(whole) == len(rest) or size >= bytes_max:
                return changes + rest
            changes += whole

    def _rest(self, watcher: EtcdWatcher) -> None:
        group = watcher.group
        watcher.is_idle = True
        group.busy -= 1
        if not group.busy:
            self._drop_all(group)

    # --- the store's changes ------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        """Read until no watcher is left.  The last query is not cancelled, because the gateway would keep it anyway."""
        try:
            while self._groups:
                await self._read_on()
                streams, self.waiting = [*self.waiting], set()
                for number, stream in enumerate(streams, 1):
                    stream.wake()
                    if number % _WAKES_PER_YIELD == 0:
                        await asyncio.sleep(0)
        except Exception as error:  # Each stream reports the error to its client.
            for stream in {watcher.stream for group in self._all_groups() for watcher in group.watchers}:
                stream.fail(error)
        finally:
            self._task = None

    async def _read_on(self) -> None:
        """Wait for the next changes, and give them to the groups."""
        try:
            try:
                self._spread(await self._changes(RawWatch(ALL_KEYS, self.cursor)))
            except EtcdError as error:
                if not error.compact_revision:
                    raise
                # The history has dropped the changes after the cursor (rule 5).
                self._skip_to((await self._backend.store.call(RevisionsRequest(serializable=True))).revision)
        except EtcdError as error:
            if error.code != errors.RESOURCE_EXHAUSTED:
                raise
            await asyncio.sleep(_RETRY_S)

    async def _changes(self, query: RawWatch) -> KeyChanges:
        """Wait up to _POLL_S for changes.  If the history has dropped them, the EtcdError has a `compact_revision`."""
        answer = _decode(await self._backend.ask(WATCH, encode_payload(query), _POLL_S))
        if isinstance(answer, Refusal):
            raise EtcdError(answer.code, answer.message, answer.compact_revision)
        return answer

    def _spread(self, found: KeyChanges) -> None:
        """Turn changes into news for each group whose span they touch, and move the cursor."""
        made: dict[tuple[object, ...], EventBatch] = {}
        # `added` measures the work of this call in bytes, and `is_cut` says that values are missing (rule 6).
        added, is_cut = 0, any(change.before == LEFT_OUT for change in found.changes)
        for span, changes in self._spans.by_span(found.changes).items():
            for options, group in self._groups[span].items():
                if added > HELD_BYTES_MAX:  # thousands of ranges may overlap, and this must not block the event loop
                    self._leave_behind(group, changes[0].revision, changes[-1].revision)
                    continue
                # Groups with different spans share one batch if they get the very same changes.
                same = options, *map(id, changes)
                news = made[same] = made.get(same) or EventBatch.of(changes, found.revision, *options)
                # A batch that a filter has emptied counts too, because making it has taken time.
                added += news.size or CHANGE_BYTES * len(changes)
                if is_cut and news.lacks_previous:
                    self._leave_behind(group, changes[0].revision, changes[-1].revision)
                elif news.size:
                    self._offer(group, news)
        self.cursor = max(self.cursor, found.revision)
        while self.size > HELD_BYTES_MAX:
            self._drop_oldest(next(iter(self._holders)))

    def _offer(self, group: _WatcherGroup, news: EventBatch) -> None:
        self._make_due(group, news.first, news.last)
        group.news.append(news)
        self._holders[group] = None
        self.size += news.size
        if not group.busy:  # All its watchers start at later revisions, so none needs these news.
            self._drop_all(group)

    def _skip_to(self, revision: int) -> None:
        """Move the cursor without reading the changes on the way.  The watchers have to get those from the history."""
        if revision > self.cursor:
            for group in self._all_groups():
                self._leave_behind(group, self.cursor + 1, revision)
            self.cursor = revision

    def _leave_behind(self, group: _WatcherGroup, first: int, last: int) -> None:
        """Give a group no news of the revisions `first` to `last`, so that its watchers read them by themselves."""
        self._drop_all(group)
        group.floor = last
        self._make_due(group, first, last)

    def _make_due(self, group: _WatcherGroup, first: int, last: int) -> None:
        """Make a group's idle watchers busy, because its span has changed, or may have, from `first` to `last`."""
        for watcher in group.watchers:
            if watcher.is_idle and watcher.after < last:
                watcher.is_idle = False
                watcher.after = max(watcher.after, first - 1)
                watcher.stream.due[watcher] = None
                self.waiting.add(watcher.stream)
                group.busy += 1

    def _drop_all(self, group: _WatcherGroup) -> None:
        while group.news:
            self._drop_oldest(group)

    def _drop_oldest(self, group: _WatcherGroup) -> None:
        news = group.news.popleft()
        group.floor = news.last
        self.size -= news.size
        if not group.news:
            del self._holders[group]

    def _all_groups(self) -> Iterable[_WatcherGroup]:
        return (group for groups in self._groups.values() for group in groups.values())
