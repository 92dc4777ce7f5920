"""Watches: a client asks what changed after a revision, and is answered once something has.

A watch is a long poll, repeated each time from the revision of the last answer.  So a server keeps no queue for a slow
watcher, and a watch can go on at any other server.  A watcher that falls behind the history of the store is told
"compacted", but only if it has missed a change of its own keys.

1. One reader (`_ChangeReader`) serves all waiting watches.  When Raft's actor says that it has applied entries, the
   reader asks the store for every change after its cursor.  Watches are found by the changed key (pending_watches.py).
2. A watch from before the cursor begins with a search of the store's history (`_HistorySearch`), and waits if that
   finds nothing.  When a server dies, thousands come to another one at once.  So all ranges share one search, which
   looks through the history once, and all watches about one key share another.
3. A watch that reaches its deadline is answered without changes, and with the revision up to which it missed none.
4. Thousands of watches may be answered at once.  Their answers leave in portions, and other actors have a turn
   between two of them.
5. Messages between this core and Raft's actor may get lost. Raft's actor answers in order, so an answer shows that
   earlier queries without one are lost, and they are sent again. If no answer comes for a while, a query that costs
   nothing is sent as a probe. A query that is merely late is not repeated, because Raft's actor may just be busy, and
   would get even more work.
6. The history may drop changes before the reader or a shared search has seen them.  Each span then gets a search of
   its own, since the store can tell whether any of them were in that span.
7. Small answers leave before large ones. To save memory, only a few different large answers wait at a time. A further
   one is dropped, and its watches are *put off*: they search again together when there is room.
8. A server whose cluster may have a successor refuses all watches.  They would be silent while the data changes there.

`Watches` is a pure core: the gateway actor passes events to it, and sends what `flush` returns. Only the watches of
etcd's feed (actors/web/etcd/feed.py) have `is_raw`.

A watch moves through these collections:
- `_new_keys` or `_new_ranges`, until its search begins;
- a search in `_searches`, until that finds changes for it or reaches the reader's cursor;
- `_waiting`, where the reader serves it.  A watch that is not behind the cursor starts here;
- `_answered` or `_large`, until its answer is sent.  If `_large` is full, it waits in `_put_off` and starts over.

A watch that ends early, as at its deadline, may stay in a search.  `is_open` is false then, so it is answered only
once.
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, count, islice, takewhile
from math import inf
from sys import maxsize
from typing import TYPE_CHECKING, Final

from attrs import define

from actors.edge.gateway.admission.budget import SMALL_BYTES, Slots
from actors.edge.gateway.admission.calls import refusal
from actors.edge.gateway.data.pending_watches import ChangesFor, PendingWatch, PendingWatches
from actors.edge.gateway.data.requests import AnswerClient
from actors.raft.core.messages import AwaitApplied, Read
from storage.envelope import RAW
from storage.kv.messages.etcd_protocol import RangeWatch
from storage.kv.messages.keys import ALL_KEYS, Span, is_one_key, span_of
from storage.kv.messages.protocol import ChangesIn, Failed, Watch, encode, watch
from storage.kv.messages.watch_protocol import RawWatch, decode_watch
from storage.kv.state.history import KeyChanges
from transport.protocol import STALE, Code, Response, decode_payload
from transport.util.decoding import UNDECODABLE, Decode, decoder
from transport.wire import WireError

if TYPE_CHECKING:
    from actors.edge.gateway.admission.request_limits import GatewayLimits
    from actors.runtime.actor import Sender
    from transport.protocol import Request


WATCH: Final = "watch"

LATE_S: Final = 0.25
"""An answer that takes longer is late (rule 5).  The request to be told of applied entries may get lost too, so it is
repeated at this interval."""

WATCH_KEYS_FROM: Final = 1 << 62
"""Keys of these queries are higher than those of the gateway's other queries (requests.py)."""

_PROBE: Final = watch("", 1 << 62, is_prefix=True)
"""A query that costs nothing: the changes after a revision that is never reached."""

_ENDED_KEPT: Final = 1_000
"""An answered watch stays in the heap of deadlines, because removing it would be slow.  The heap is rebuilt without
such watches when its length exceeds twice the number of watches by this much."""

_LARGE_ANSWERS_MAX: Final = 16
"""How many different large answers may wait in memory (rule 7)."""

_OWN_RANGES_MAX: Final = 4
"""How many ranges begin their own searches (rule 6) at a time.  Each such search looks through the whole history."""

_decode_changes: Decode[KeyChanges | Failed] = decoder(KeyChanges | Failed)

_MakeResponse = Callable[[PendingWatch], Response]
"""A response is made when it is sent: a turn is too short to make thousands."""


@define
class _ChangeReader:
    """Reads all changes, for all waiting watches.  cursor: the revision up to which it has read."""

    cursor: int = 0
    query_key: int = 0
    """The key of the reader's unanswered query, else 0."""
    asked_after: int = 0
    """The value that `cursor` had when the last query was sent."""
    is_following: bool = False
    """Whether Raft's actor was asked to tell of the next applied entries."""
    applied: int = 0
    """The applied index that Raft's actor last reported."""


@define(eq=False)
class _HistorySearch:
    """Searches the history for the watches on one key, or on ranges within its span.

    after: the revision up to which it has searched.
    """

    watches: PendingWatches
    span: Span
    after: int


class Watches:
    """The pending watches of one incarnation of the gateway, which lasts from a start of the actor to its next restart.

    first_key: where the keys of queries begin, above WATCH_KEYS_FROM.  It is higher for each incarnation, so that a
    late answer to an earlier one matches no query.
    """

    def __init__(self, limits: GatewayLimits, first_key: int) -> None:
        self._limits = limits
        self.count = 0
        """Watches whose answer has not been sent."""
        self.raw_count = 0
        """How many of them are the feed's."""
        self._why_refused = ""
        """Why all watches are refused (rule 8), or empty."""
        self._slots = Slots()
        """Counts each client's watches against `watches_max`."""
        self._reader = _ChangeReader()
        self._waiting = PendingWatches()
        """Watches that the reader serves."""
        self._new_keys: dict[Span, list[PendingWatch]] = {}
        """The watches on one key, and the feed's, whose search is to begin.  Each span gets a search."""
        self._new_ranges: list[PendingWatch] = []
        """The other watches whose search is to begin.  They all share one."""
        self._own_keys: deque[_HistorySearch] = deque()
        """Searches of rule 6 for keys that are still to begin.  `_own_ranges` has those for ranges."""
        self._own_ranges: deque[_HistorySearch] = deque()
        self._searches: dict[int, _HistorySearch] = {}
        """The running searches, by the key of their query.  The keys are in ascending order, so the oldest is first."""
        self._refused_searches: list[_HistorySearch] = []
        """The searches whose query found Raft's mailbox full.  They are sent again with the next tick."""
        self._deadlines: list[tuple[float, int, PendingWatch]] = []
        """A heap of the watches by deadline.  The number in the middle keeps watches from being compared."""
        self._numbers = count()
        self._ticked = 0.0
        """The time of the last tick."""
        self._answered: deque[tuple[PendingWatch, _MakeResponse]] = deque()
        """Watches whose answer is still to be sent."""
        self._large: deque[tuple[deque[PendingWatch], ChangesFor]] = deque()
        """Watches whose large answer is still to be sent.  The answers are served round-robin."""
        self._until_next_large = 0
        """How many answers of `_answered` leave before the next large one joins that queue."""
        self._put_off: list[PendingWatch] = []
        """The watches whose large answer found no room.  They search again when `_large` is half empty."""
        self._queries: list[tuple[int, bytes, str]] = []
        """The (key, query, consistency) that the next flush sends to Raft's actor."""
        self._follow: AwaitApplied | None = None
        """The request to be told of applied entries, if the next flush has to send it."""
        self._last_key = WATCH_KEYS_FROM + first_key
        self._checked = 0.0
        """When late answers were last looked for."""
        self._last_key_then = 0
        """`_last_key` at that time.  A query up to this key that still has no answer is late."""

    @property
    def has_more(self) -> bool:
        """Whether answers are left that the last portion had no room for."""
        return bool(self._answered or self._large) or self._is_one_due

    # --- events -------------------------------------------------------------------------------------------------------

    def request(self, now: float, sender: Sender, request: Request) -> None:
        """A client asks.  The payload is the bytes of a Watch, a RangeWatch or a RawWatch."""
        client = sender.client
        # Every watch holds a slot until its answer is sent, so even one that is refused takes a slot beyond the limit.
        if is_full := not self._slots.take(client, self._limits.watches_max):
            self._slots.take(client, maxsize)
        self.count += 1
        try:
            query = decode_watch(decode_payload(request.payload))
        except (WireError, *UNDECODABLE) as error:
            self._refuse(
                [PendingWatch(sender, request.id)], Code.BAD_REQUEST, f"cannot decode the watch request: {error}"
            )
            return
        if not isinstance(query, Watch | RangeWatch | RawWatch) or query.after < 0:
            self._refuse(
                [PendingWatch(sender, request.id)],
                Code.BAD_REQUEST,
                "the request is not a watch for the changes after a revision of 0 or more",
            )
            return
        if isinstance(query, Watch):
            pending = PendingWatch(sender, request.id, query.span, query.after)
        elif isinstance(query, RawWatch):
            self.raw_count += 1
            pending = PendingWatch(
                sender, request.id, query.span, query.after, is_etcd=True, is_raw=True, until=query.until
            )
        else:
            span = span_of(query.key, query.range_end)
            pending = PendingWatch(sender, request.id, span, query.after, is_etcd=True, prev_kv=query.prev_kv)
        if self._why_refused:
            self._refuse([pending], Code.NO_LEADER, self._why_refused)
        elif is_full:
            self._refuse(
                [pending],
                Code.OVERLOADED,
                f"this server has reached its limit of {self._limits.watches_max} open watches; try again later",
            )
        else:
            self._note_deadline(pending, now + min(max(request.timeout_ms / 1000, 0.0), self._limits.timeout_max_s))
            # The reader's cursor is only up to date while watches wait.  A watch with `until` asks about the past.
            if self._waiting and pending.after >= self._reader.cursor and not pending.until:
                self._waiting.add(pending)
            else:
                self._search_soon(pending)

    def results(self, batch: list[tuple[int, str, bytes]]) -> list[tuple[int, str, bytes]]:
        """Handle Raft's answers, which are (key, code, result).  Returns those that belong to other requests."""
        last = 0
        for key, code, result in batch:
            if key >= WATCH_KEYS_FROM:
                last = key
            if key == self._reader.query_key:
                self._reader.query_key = 0
                self._on_read(code, result)
            elif key in self._searches:
                self._on_searched(self._searches.pop(key), code, result)
        self._repeat_lost(last)
        return [answer for answer in batch if answer[0] < WATCH_KEYS_FROM]

    def applied(self, index: int) -> None:
        """Raft has applied entries up to this index."""
        self._reader.is_following = False
        self._reader.applied = index
        self._read_on()

    def refused(self, message: Read | AwaitApplied) -> None:
        """Raft's mailbox was full.  The message is sent again with the next tick."""
        if isinstance(message, AwaitApplied):
            self._reader.is_following = False
            return
        for key, _, _ in message.batch:
            if key == self._reader.query_key:
                self._reader.query_key = 0
            elif key in self._searches:
                self._refused_searches.append(self._searches.pop(key))

    def refuse_all(self, why: str) -> None:
        """End the open watches, and refuse new ones until this is called with ""."""
        self._why_refused = why
        if why:
            self._refuse((pending for _, _, pending in self._deadlines), Code.NO_LEADER, why)
            self._deadlines, self._waiting = [], PendingWatches()

    def raft_died(self) -> None:
        """Raft's actor died, and its answers are lost: all queries are sent again."""
        self._reader = _ChangeReader(self._reader.cursor)
        searches, self._searches = self._searches, {}
        for search in searches.values():
            self._search(search)
        self._read_on()

    def tick(self, now: float) -> None:
        """Note the time, so that `flush` ends the watches that are due, and repeat refused or lost messages."""
        self._ticked = max(self._ticked, now)
        refused, self._refused_searches = self._refused_searches, []
        for search in refused:
            self._search(search)
        self._read_on()
        if now >= self._checked + LATE_S:
            self._checked = now
            self._check_for_losses()

    def flush(self) -> list[AnswerClient | Read | AwaitApplied]:
        """The effects of all events since the last flush: a portion of the answers, and messages to Raft's actor."""
        self._end_waits()
        effects: list[AnswerClient | Read | AwaitApplied] = [*self._next_responses()]
        self._begin_searches()
        if self._queries:
            effects.append(Read(self._queries))
            self._queries = []
        if self._follow is not None:
            effects.append(self._follow)
            self._follow = None
        return effects

    # --- answers ------------------------------------------------------------------------------------------------------

    def _answer(self, watches: Iterable[PendingWatch], response: _MakeResponse) -> None:
        for pending in watches:
            if pending.is_open:
                pending.is_open = False
                self._answered.append((pending, response))

    def _answer_large(self, watches: Iterable[PendingWatch], changes: ChangesFor) -> None:
        """Queue a large answer, or put its watches off if too many such answers wait (rule 7)."""
        unanswered = deque(pending for pending in watches if pending.is_open)
        if len(self._large) >= _LARGE_ANSWERS_MAX:
            self._put_off += unanswered
        elif unanswered:
            for pending in unanswered:
                pending.is_open = False
            self._large.append((unanswered, changes))

    def _refuse(self, watches: Iterable[PendingWatch], code: str, why: str) -> None:
        self._answer(watches, lambda pending: refusal(pending.request_id, code, why))

    def _answer_by(self, search: _HistorySearch, code: str, result: bytes) -> tuple[int, bool]:
        """Answer the watches that the store's result answers.

        Returns the revision up to which the others have missed nothing, and whether the search has reached the end of
        the history.  The store limits the size of an answer, so only one without changes proves that.  If the query has
        failed, all watches are refused, and the revision is 0.
        """
        watches = search.watches
        answer = _decoded(result) if code == "ok" else None
        if isinstance(answer, KeyChanges):
            for answered, changes in watches.take(answer):
                # The result holds the changes of many spans.  Only a span whose own part is large counts as large.
                if len(result) > SMALL_BYTES and changes.size(len(result) // len(answer.changes)) > SMALL_BYTES:
                    self._answer_large(answered, changes)
                else:
                    self._answer(answered, changes.response)
            return answer.revision, not answer.changes
        if isinstance(answer, Failed) and answer.code == "compacted":
            self._on_compacted(search, answer)
            return answer.revision, False
        # Raft has refused the query, or has answered with something that no store would send.
        why = "this server runs a custom state machine instead of the key-value store"
        refused_for = (Code.FAILED, why) if code == "ok" else (code, result.decode(errors="replace"))
        self._refuse(watches.take_before(inf), *refused_for)
        return 0, False

    def _on_compacted(self, search: _HistorySearch, failed: Failed) -> None:
        """Handle a search whose start the history has dropped (rule 6).

        The store's refusal is only certain for the watches with exactly the search's span and revision.  The other
        watches from before the dropped revision may have missed nothing, so each span and revision gets a search of its
        own.
        """
        groups: dict[tuple[Span, int], list[PendingWatch]] = {}
        for pending in search.watches.take_before(failed.revision):
            pending.after = max(pending.after, search.after)
            groups.setdefault((pending.span, pending.after), []).append(pending)
        self._answer(groups.pop((search.span, search.after), ()), lambda pending: pending.compacted(failed))
        for (span, after), watches in groups.items():
            queue = self._own_keys if is_one_key(span) else self._own_ranges
            queue.append(_HistorySearch(PendingWatches(watches), span, after))

    def _take_answered(self) -> Iterator[tuple[PendingWatch, _MakeResponse]]:
        """Yield the watches whose answers are due.

        One large answer at a time joins the queue of small ones, so that neither kind starves the other.
        """
        while self._answered or self._large:
            if self._large and not self._until_next_large:
                watches, changes = self._large.popleft()
                self._answered.append((watches.popleft(), changes.response))
                self._until_next_large = len(self._answered)
                if watches:
                    self._large.append((watches, changes))
            self._until_next_large = max(0, self._until_next_large - 1)
            yield self._answered.popleft()

    def _next_responses(self) -> Iterator[AnswerClient]:
        """The next portion, the oldest first."""
        size = 0
        for pending, make_response in islice(self._take_answered(), self._limits.watches_per_turn):
            response = make_response(pending)
            self.count -= 1
            self.raw_count -= pending.is_raw
            self._slots.release(pending.sender.client)
            yield AnswerClient(pending.sender, response)
            size += len(response.payload)
            if size >= self._limits.watch_bytes_per_turn:
                break

    # --- deadlines ----------------------------------------------------------------------------------------------------

    @property
    def _is_one_due(self) -> bool:
        return bool(self._deadlines) and self._deadlines[0][0] <= self._ticked

    def _note_deadline(self, pending: PendingWatch, deadline: float) -> None:
        heapq.heappush(self._deadlines, (deadline, next(self._numbers), pending))
        if len(self._deadlines) > 2 * self.count + _ENDED_KEPT:
            self._deadlines = [entry for entry in self._deadlines if entry[2].is_open]
            heapq.heapify(self._deadlines)

    def _end_waits(self) -> None:
        """Answer watches whose deadline has come, at most as many as a turn may send."""
        for _ in range(self._limits.watches_per_turn):
            if not self._is_one_due:
                break
            pending = heapq.heappop(self._deadlines)[2]
            if pending.is_open:
                # A watch that the reader serves has missed nothing up to the reader's cursor (rule 3).
                seen = pending.after
                if pending in self._waiting:
                    self._waiting.remove(pending)
                    seen = max(seen, self._reader.cursor)
                self._answer([pending], ChangesFor([], seen).response)

    # --- searches -----------------------------------------------------------------------------------------------------

    def _search_soon(self, pending: PendingWatch) -> None:
        # The feed's watch without `until` is nearly up to date, and is about all keys.  In the shared search it would
        # have to wait for watches from long ago, and would widen their search to all keys.
        if is_one_key(pending.span) or (pending.is_raw and not pending.until):
            self._new_keys.setdefault(pending.span, []).append(pending)
        else:
            self._new_ranges.append(pending)

    def _begin_searches(self) -> None:
        """Start a search for each new key, and one for all new ranges if no other search for ranges runs."""
        if self._put_off and len(self._large) <= _LARGE_ANSWERS_MAX // 2:
            for pending in self._put_off:
                self._search_soon(pending)
            self._put_off.clear()
        for key in [*islice(self._new_keys, max(0, self._limits.watches_per_turn - len(self._searches)))]:
            watches = self._new_keys.pop(key)
            self._search(_HistorySearch(PendingWatches(watches), key, _oldest_revision(watches)))
        while self._own_keys and len(self._searches) < self._limits.watches_per_turn:
            self._search(self._own_keys.popleft())
        # A search for ranges looks through the whole history, so new ones wait until those that run have ended.
        running = chain(self._searches.values(), self._refused_searches)
        if not (self._new_ranges or self._own_ranges) or not all(is_one_key(search.span) for search in running):
            return
        most = len(self._searches) + _OWN_RANGES_MAX
        while self._own_ranges and len(self._searches) < most:
            self._search(self._own_ranges.popleft())
        if self._new_ranges:
            watches, self._new_ranges = self._new_ranges, []
            self._search(_HistorySearch(PendingWatches(watches), _around(watches), _oldest_revision(watches)))

    def _search(self, search: _HistorySearch) -> None:
        """Send the next query of a search, unless all its watches have ended."""
        if any(pending.is_open for pending in search.watches):
            key = self._next_key()
            self._searches[key] = search
            self._query(key, encode(ChangesIn(search.span, search.after)))

    def _on_searched(self, search: _HistorySearch, code: str, result: bytes) -> None:
        """Go on until the search has reached the reader's cursor.  Then the reader serves its watches."""
        search.after, is_end = self._answer_by(search, code, result)
        for pending in search.watches:
            pending.after = max(pending.after, search.after)
            # The span had no change up to the revision that the watch asked about.
            if 0 < pending.until <= pending.after:
                self._answer([pending], ChangesFor([], pending.after).response)
        left = [pending for pending in search.watches if pending.is_open]
        reader = self._reader
        if not left:
            return
        if not is_end:
            # The history has more changes.  Narrow the search to the watches that are left, because hundreds of
            # megabytes may concern only those that have been answered.
            search.span, search.after = _around(left), _oldest_revision(left)
            # Search on if the reader is ahead.  Otherwise the reader takes over, and reads the rest itself.
            if (self._waiting and search.after < reader.cursor) or any(pending.until for pending in left):
                self._search(search)
                return
        if not self._waiting or search.after < reader.cursor:
            # The reader has stood still, as nobody waited.  Or its cursor is ahead of what this server has applied: a
            # watch came from a server that was further, or Raft's actor has started again and applies entries anew.
            reader.cursor, reader.is_following, reader.applied = search.after, False, 0
        for pending in left:
            self._waiting.add(pending)
        self._read_on()

    # --- the reader ---------------------------------------------------------------------------------------------------

    def _read_on(self) -> None:
        """Ask for the changes after the cursor, if any watch waits.

        The reader asks nothing while it waits for an answer, or for Raft to apply more entries.
        """
        reader = self._reader
        if self._waiting and not reader.query_key and not reader.is_following:
            reader.query_key = self._next_key()
            reader.asked_after = reader.cursor
            self._query(reader.query_key, encode(ChangesIn(ALL_KEYS, reader.cursor)))

    def _on_read(self, code: str, result: bytes) -> None:
        """The changes after the cursor have come.  If there are none, Raft's actor is asked to tell of the next."""
        reader = self._reader
        if not self._waiting:
            return  # the next watch begins with a search
        if reader.cursor < reader.asked_after:
            self._read_on()  # the cursor was set back, and the answer lacks changes after it
            return
        # The reader's answer is handled like that of a search of all keys for the waiting watches.
        seen, is_end = self._answer_by(_HistorySearch(self._waiting, ALL_KEYS, reader.asked_after), code, result)
        reader.cursor = max(reader.cursor, seen)
        if is_end:
            reader.is_following = True
            self._follow = AwaitApplied(reader.applied)
        else:
            self._read_on()

    # --- queries to Raft's actor --------------------------------------------------------------------------------------

    def _next_key(self) -> int:
        self._last_key += 1
        return self._last_key

    def _query(self, key: int, query: bytes) -> None:
        # The byte RAW tells the state machine that one plain query follows.  A stale read needs no leader, and is safe
        # here, because a server that lags only delivers the changes later.
        self._queries.append((key, RAW + query, STALE))

    def _repeat_lost(self, answered: int) -> None:
        """Raft's actor has answered the query with this key: earlier queries without an answer are lost."""
        for key in list(takewhile(lambda key: key < answered, self._searches)):
            self._search(self._searches.pop(key))
        if 0 < self._reader.query_key < answered:
            self._reader.query_key = 0
            self._read_on()

    def _check_for_losses(self) -> None:
        """Send a probe if an answer is late, and ask again to be told of applied entries."""
        oldest = min(filter(None, (self._reader.query_key, next(iter(self._searches), 0))), default=0)
        if 0 < oldest <= self._last_key_then:
            self._query(self._next_key(), _PROBE)
        self._last_key_then = self._last_key
        if self._reader.is_following:
            self._follow = AwaitApplied(self._reader.applied)


def _around(watches: list[PendingWatch]) -> Span:
    return min(watch.span[0] for watch in watches), max(watch.span[1] for watch in watches)


def _oldest_revision(watches: Iterable[PendingWatch]) -> int:
    return min(pending.after for pending in watches)


def _decoded(result: bytes) -> KeyChanges | Failed | None:
    try:
        return _decode_changes(result)
    except ValueError:
        return None
