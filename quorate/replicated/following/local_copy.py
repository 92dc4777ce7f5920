"""`LocalCopy`: keeps a partial copy of one instance up to date, for `stale` queries (stale.py).

The copy begins with the instance's first rows, and gains the rows that queries fetch later. Queries read its `view`,
which is a `PartialCopy` of the rows at one revision, with the time at which that revision was last known to be current.
That time gives a query's `age_s`. The rows of a view never change, so each update publishes a new view.

The loop `_follow` asks for the changes since the view's revision. It does that by stale reads, because their answers
say how old the server's own state is. A watch would not do, because a silent watch cannot tell a quiet store from a
server that is cut off. So a watch only wakes the loop.

A query fetches at the revision of its view, and the copy may move on before it takes that answer in. So the copy also
keeps its recent changes, and applies them to such an answer first.

All of this runs on the client's loop, except that other threads read `view`, set `is_used` and call `keep`.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import chain
from math import inf
from typing import Final, NamedTuple

from quorate.client import Client
from quorate.internals import copies_of, loop_of, spawn, timeout_of
from quorate.replicated.following.partial_copy import ANSWERED_BYTES_MAX, PartialCopy
from quorate.replicated.transactions.read_requests import asks_index
from quorate.results import exception_of
from quorate.watch import is_transient
from storage.kv.messages.commit_protocol import Fetch, Fetched
from storage.kv.messages.keys import key_bytes, prefix_span
from storage.kv.messages.layout import BEING_RESTORED
from storage.kv.messages.protocol import LIST_BYTES_MAX, ChangesIn, Failed, encode, watch
from storage.kv.state.history import CHANGE_BYTES, KeyChanges
from transport.client.errors import ClientError, Overloaded
from transport.client.requests import TIMEOUT_MAX_S, WATCH
from transport.client.stale_reads import OLD_S
from transport.protocol import ForStore, Stale
from transport.system.clock import boot_time
from transport.util.decoding import Decode, decoder

COPIES_MAX: Final = 256
"""A client follows at most so many instances. A query on any other instance fetches all that it reads."""
COPIES_BYTES_MAX: Final = 32 << 20
"""The memory for all copies of a client."""

FIRST_ROWS: Final = 1_000
"""A new copy loads so many rows, so a small instance is copied whole."""
HEARTBEAT_S: Final = 0.25
"""How often the copy of a quiet instance renews its age. It is also the pause after an error."""
GATHER_S: Final = 0.005
"""The pause after changes, so that those of a busy instance come in batches."""
IDLE_S: Final = 600.0
"""A copy that no query has used for this long is dropped."""

_GROWTH_BYTES: Final = 256 << 10
"""A copy stops taking in new rows unasked once changes have added more than this, and more than half of its size."""
_RECENT_BYTES: Final = LIST_BYTES_MAX // 4
"""The limit for a copy's recent changes. They also get at most an eighth of the copy's share of the memory."""

_decode_changes: Decode[KeyChanges | Failed] = decoder(KeyChanges | Failed)


class CopyView(NamedTuple):
    """What a query reads.  fresh_at: the `boot_time` at which it was up to date, -inf if that is unknown."""

    rows: PartialCopy
    fresh_at: float


class LocalCopy:
    """The copy of the keys with one prefix. It puts itself into `copies_of(client)`, and leaves when `_follow` ends."""

    def __init__(self, client: Client, prefix: str, view: CopyView) -> None:
        self.view = view
        self.is_used = True
        """Each query sets this, and `_follow` clears it. That is cheaper for the query than reading a clock."""
        self._client = client
        self._prefix = prefix
        self._copies = copies_of(client)
        self._recent: deque[tuple[KeyChanges, int]] = deque()
        """The latest changes, with their sizes.  They update what a query has fetched while the copy moved on."""
        self._recent_bytes = 0
        self._recent_after = view.rows.revision
        """The revision after which `_recent` has all changes."""
        self._fetched: deque[tuple[Fetch, Fetched, int]] = deque()
        """The answers that queries have got, with their sizes, until they are added to the rows."""
        self._fetched_bytes = 0
        """The size of the answers since a new view was last made or asked for, also of those not in `_fetched`."""
        self._grown = 0
        """The bytes that changes have added to the rows. What queries have fetched does not count."""
        self._watch: asyncio.Task[None] | None = None
        """The long poll that wakes `_follow` at the next change."""
        self._copies[prefix] = self
        spawn(client, self._follow()).add_done_callback(self._end)

    def keep(self, request: Fetch, fetched: Fetched, size: int) -> None:
        """Keep the answer to a query's fetch, so that the next view has it among its rows.

        Until then, the present view serves it from a small cache, `PartialCopy.answers`. We ask for a new view at once
        if that cache is filling up, or cannot have this answer because the view is at another revision.
        """
        # We could not keep the answer up to date if it has an offset, entries of an index, or keys of another instance.
        starts = [*request.named_keys, *(start for start, _ in request.named_spans)]
        has_entries = any(map(asks_index, request.pages)) or any(map(asks_index, request.counts))
        if type(request) is Fetch and not has_entries and all(key.startswith(self._prefix) for key in starts):
            self._fetched.append((request, fetched, size))
        self._fetched_bytes += size
        is_late = fetched.revision != self.view.rows.revision
        if is_late or self._fetched_bytes >= min(ANSWERED_BYTES_MAX, self._share // 8):
            self._fetched_bytes = 0
            with suppress(RuntimeError):  # The loop has ended.
                loop_of(self._client).call_soon_threadsafe(self._publish_fetched)

    def _publish_fetched(self) -> None:
        self._publish(self._with_fetched(), self.view.fresh_at)

    def _with_fetched(self) -> PartialCopy:
        """Return a copy of the view's rows, at the same revision, with the answers in `_fetched` added.

        An answer from an earlier revision is first brought up to date with the recent changes. It is dropped if those
        do not reach back far enough, and so is an answer from a later revision, or one that is too large for the copy.
        """
        rows = self.view.rows.copy()
        self._fetched_bytes = 0
        earlier: dict[int, PartialCopy] = {}
        # Other threads may append meanwhile, so we take only the answers that are there now.
        for _ in range(len(self._fetched)):
            request, fetched, size = self._fetched.popleft()
            revision = fetched.revision
            can_be_updated = self._recent_after <= revision <= rows.revision
            if size > self._share or not can_be_updated:
                continue
            if revision < rows.revision and revision not in earlier:
                earlier[revision] = PartialCopy(revision)
            earlier.get(revision, rows).learn(request, fetched)
        for old in earlier.values():
            old.advance(chain.from_iterable(batch.changes for batch, _ in self._recent), rows.revision)
            rows.merge(old)
        return rows

    @property
    def _share(self) -> int:
        """How many bytes this copy may take. A client's copies share their memory equally."""
        return COPIES_BYTES_MAX // max(1, len(self._copies))

    def _publish(self, rows: PartialCopy, fresh_at: float) -> None:
        """Make these rows the view, after evicting what does not fit beside the recent changes."""
        rows.shrink(max(0, self._share - self._recent_bytes))
        self.view = CopyView(rows, fresh_at)

    async def _follow(self) -> None:
        """Apply changes as they come, and renew the copy's age in between, until no query has used it for IDLE_S."""
        used_at = boot_time()
        while self.is_used or boot_time() < used_at + IDLE_S:
            if self.is_used:
                self.is_used, used_at = False, boot_time()
            try:
                has_changed = await self._catch_up()
            except ClientError as error:
                if not is_transient(error):
                    return  # The next query begins a new copy, and gets the error itself.
                self._publish_fetched()  # The view keeps its `fresh_at`, so its age grows during the outage.
                await asyncio.sleep(HEARTBEAT_S)
                continue
            # We pause after a watch has ended, even if we have found no change. The watch asks the leader, which may
            # report a change before the server that we read from has it. Each new watch would then return at once.
            was_woken = self._watch is not None and self._watch.done()
            if was_woken:
                self._watch = None
            if has_changed or was_woken:
                await asyncio.sleep(GATHER_S)
                continue
            if self._watch is None:
                self._watch = spawn(self._client, self._until_changed())
            await asyncio.wait([self._watch], timeout=HEARTBEAT_S)

    def _end(self, _: object) -> None:
        del self._copies[self._prefix]
        if self._watch is not None:
            self._watch.cancel()

    async def _until_changed(self) -> None:
        """Return at the next change. An error only delays the return, because `_catch_up` decides what errors mean."""
        query = watch(self._prefix, self.view.rows.revision, is_prefix=True)
        try:
            await self._client.call(WATCH, query, timeout_s=TIMEOUT_MAX_S)
        except ClientError:
            await asyncio.sleep(HEARTBEAT_S)

    async def _catch_up(self) -> bool:
        """Publish a view with the next changes and a new age, and return whether there were any changes."""
        asked_at = boot_time()
        query = ChangesIn(prefix_span(key_bytes(self._prefix)), self.view.rows.revision)
        stale = await self._client.read_stale(ForStore(encode(query)))
        answer = _decode_changes(stale.answer)
        if isinstance(answer, Failed):
            if answer.code != "compacted":
                raise exception_of(answer)
            await self._begin_anew()
            return True
        # A restore replaces an instance in several steps, during which this key exists. No query may see a mix of old
        # and restored rows, so we keep the present view while `_begin_anew` waits for the end of the restore.
        marker = key_bytes(self._prefix + BEING_RESTORED)
        if any(change.key == marker for change in answer.changes):
            await self._begin_anew()
            return True
        rows, fresh_at = self._with_fetched(), self.view.fresh_at
        size_before = rows.size
        # This is at least the size by which the server has limited its answer.
        size = len(stale.answer) + CHANGE_BYTES * len(answer.changes)
        # An answer below the size limit has all changes, so the copy is now as fresh as the server.
        if size < LIST_BYTES_MAX:
            fresh_at = max(fresh_at, _fresh_at(asked_at, stale.age_s))
        else:
            # The server may have more changes, so the age stays. It may also have left out what the keys held before,
            # and without that we cannot tell an insert, which changes a count, from an update.
            rows.forget_counts()
        rows.advance(answer.changes, answer.revision)
        self._grown = max(0, self._grown + rows.size - size_before)
        if self._grown > max(_GROWTH_BYTES, rows.size // 2):
            # A span that is known whole takes in each new row. So a table that began small would be copied whole
            # however large it grows, although queries may read only a few of its rows.
            rows.forget_spans()
            self._grown = 0
        self._remember(answer, size)
        self._publish(rows, fresh_at)
        return bool(answer.changes)

    def _remember(self, answer: KeyChanges, size: int) -> None:
        """Add an answer to the recent changes, and drop the oldest ones beyond the limit."""
        if answer.changes:
            self._recent.append((answer, size))
            self._recent_bytes += size
        while self._recent_bytes > min(_RECENT_BYTES, self._share // 8):
            oldest, size = self._recent.popleft()
            self._recent_bytes -= size
            self._recent_after = oldest.revision

    async def _begin_anew(self) -> None:
        """Load the copy again when changes are missing, as after a compaction or a restore."""
        view = await load(self._client, self._prefix, FIRST_ROWS, self.view.rows.revision)
        self._recent.clear()
        self._recent_bytes, self._recent_after = 0, view.rows.revision
        self._publish(*view)


async def open_view(client: Client, prefix: str) -> CopyView:
    """Return the view of a prefix's copy. If there is no such copy, begin one, unless the client has too many."""
    if prefix not in copies_of(client):
        view = await load(client, prefix, FIRST_ROWS if len(copies_of(client)) < COPIES_MAX else 1)
        # Other queries may have begun copies while we waited, so we check again. The new copy registers itself.
        if prefix not in copies_of(client) and len(copies_of(client)) < COPIES_MAX:
            LocalCopy(client, prefix, view)
    if prefix in copies_of(client):
        view = copies_of(client)[prefix].view
    return view  # If there is no room for another copy, the loaded view serves only one query.


async def load(client: Client, prefix: str, limit: int, seen: int = 0) -> CopyView:
    """The first rows with a prefix, as one server has them now. This waits while the instance is being restored.

    seen: A revision that queries have already read. If the server is behind that, we try a linearizable read instead,
        so that queries do not go back in time.
    """
    until = boot_time() + timeout_of(client)
    while (view := await _load_unless_mixed(client, prefix, limit, seen)) is None:
        if boot_time() >= until:
            raise Overloaded("the instance is being restored. Try again when that has finished")
        await asyncio.sleep(HEARTBEAT_S)
    return view


async def _load_unless_mixed(client: Client, prefix: str, limit: int, seen: int) -> CopyView | None:
    """The first rows, or None while a restore has replaced only some of the instance's rows."""
    asked_at = boot_time()
    stale = await client.kv.list_stale(prefix, limit=limit)
    if stale.answer.revision < seen:
        stale = await ask_quorum_instead(client, stale, partial(client.kv.list, prefix, limit=limit))
    page, (start, end) = stale.answer, prefix_span(key_bytes(prefix))
    if any(row.key == prefix + BEING_RESTORED for row in page.items):
        return None
    rows = PartialCopy(page.revision)
    # The copy has all rows up to `page.next`, at which the next page would begin. That is "" after the last page.
    rows.set_span((start, key_bytes(page.next) or end))
    for row in page.items:
        rows.set_row(key_bytes(row.key), row.value)
    return CopyView(rows, _fresh_at(asked_at, stale.age_s))


async def ask_quorum_instead[T](client: Client, behind: Stale[T], read: Callable[..., Awaitable[T]]) -> Stale[T]:
    """Replace the answer of a server that is behind the copy by a linearizable one, if that comes soon.

    Otherwise the result is `behind` itself. We do not even try if that answer is older than OLD_S or has no age,
    because the client then most likely reaches no leader. A stale read at the leader would not do, because a follower
    can learn before the leader that an entry is committed, and so the copy can be ahead of the leader.

    read: Makes the linearizable read, and takes `timeout_s`.
    """
    if behind.age_s is not None and behind.age_s <= OLD_S:
        with suppress(ClientError):
            return Stale(await read(timeout_s=min(OLD_S, timeout_of(client) / 2)), 0.0)
    return behind


def _fresh_at(asked_at: float, age_s: float | None) -> float:
    """When an answer was last known to be current. This counts from the request, since the answer may be delayed."""
    return -inf if age_s is None else asked_at - age_s
