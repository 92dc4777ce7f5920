"""`ReadCache`: the rows, pages and counts that a client's bookmarked queries have read, for the next such queries.

A query with a bookmark may read any state from the bookmark's revision on, so it can often do without a request. The
cache maps each request for a row, a page or a count to its answer. A cached page also answers the requests for its
single rows, as when a visitor opens an item of a list.

The cache is invalidated by polling. Each fetch of such a query names the cache's revision, and this host's server adds
the keys that have changed since then (storage/kv/tables/cache_invalidation.py). Suppose that the cache has the rows A
and B at revision 7, and a query fetches C. The server answers with C at revision 9, and says that A has changed. The
cache drops A, and now has B and C at revision 9.

The entries are in a `CacheGeneration`, which is replaced as a whole when it cannot be brought up to date. These rules
keep the promises of a bookmark:

1. A cached answer is true from its own revision up to that of its generation. Outdated answers are removed before the
   generation moves on, and it never moves back. So a reader needs no lock, and an interrupt leaves nothing wrong
   behind.
2. A run reads at one revision, which must have reached its bookmark and the client's own last write.
3. A generation serves only for FRESH_S after the start of a request that the server has answered. So a server that is
   cut off, or that has stopped accepting the client's key, ends the use of the cache too.
4. A generation belongs to one list of rights, and to one server's history, which has a random id. After a restart, a
   restore or a recovery, or if the server cannot list the changes, the client begins a new generation.

This file keeps `fresh_until` and `written` up to date, and cached_query.py checks rules 2 and 3 with them.

Only bytes are cached, and each run decodes its own objects, so a caller may change what it gets.
"""

from _thread import RLock
from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict, deque
from operator import itemgetter
from sys import getsizeof
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import Struct, msgpack

from quorate.replicated.transactions.read_requests import ReadRequest, asks_index
from storage.kv.messages.commit_protocol import CacheFetch, CacheFetched, Fetch, Fetched, OffsetPage, Row, Rows, guarded
from storage.kv.messages.keys import Span, key_bytes, key_text
from storage.kv.messages.protocol import decode_result, encode
from transport.system.clock import real_monotonic

FRESH_S = 0.01
"""For so long after it has asked its server, a client answers from its cache."""
CACHE_BYTES_MAX = 32 << 20
"""About how much memory one client's answers may take. Those that were used least recently go first."""
_ANSWER_BYTES_MAX: Final = 256 << 10
"""A larger answer is not cached, because it would push out many small ones."""
_ENTRY_BYTES: Final = 350
_RANGE_BYTES: Final = 1_200
"""About what Python needs for a row, and for a page or a count, besides their keys and values."""
_SEARCHED_PAGE_BYTES_MAX: Final = 8 << 10
"""A larger page answers no request for a single row, because the whole page is decoded for each such request."""
_REFILL_SHARE: Final = 0.9
"""A full cache takes in every answer again once changes have emptied it down to this share of its size."""
_CANDIDATES_MAX: Final = 8_192
"""The cache remembers so many requests that it has seen only once, and then forgets them all."""
_SPANS_MAX: Final = 256
"""The most spans under one prefix, because each changed key is compared with all of them. Spans can pile up: a query
that counts the rows up to the present time has a new one in each call."""


class _PageBounds(NamedTuple):
    """The lowest and the highest key among the rows of a cached page."""

    lowest: str
    highest: str
    request: ReadRequest


_Location: TypeAlias = tuple[bytes, Span, _PageBounds | None]
"""Where a range is listed: its prefix and its span in `CacheGeneration._spans`, and its item in `_pages`, if any."""
_Entry: TypeAlias = tuple[Any, int, int, _Location | None]
"""An answer, the revision at which it was read, its size, and for a range its location. It is a plain tuple for
speed."""

_decode_page: Final = msgpack.Decoder(Rows).decode
_lowest_key: Final = itemgetter(0)


class CacheGeneration:
    """The answers that are true at one revision, with the least recently used first.

    A changed key makes its own row outdated, and every page or count that depends on a span with that key. To find
    those without a look at all of them, we group the spans by the common prefix of their two ends. The span from
    "users/a" to "users/m" is under "users/".

    history: The id of the history that the answers come from, or 0 for none.
    prefixes: The key prefixes that the client had the right to read when the generation began.
    """

    def __init__(self, history: int = 0, prefixes: tuple[str, ...] = (), revision: int = 0) -> None:
        self.history, self.prefixes, self.revision = history, prefixes, revision
        self.fresh_until = 0.0
        """Until when queries may use the generation without asking the server (rule 3)."""
        self.size = 0
        """About how many bytes the entries take."""
        self._entries: OrderedDict[ReadRequest, _Entry] = OrderedDict()
        self._spans: dict[bytes, dict[Span, set[ReadRequest]]] = {}
        """The pages and counts that depend on each span of keys, under the prefix that all those keys share."""
        self._prefix_lengths: set[int] = set()
        """The lengths of all prefixes that `_spans` has had. A changed key is looked up once for each of them."""
        self._pages: list[_PageBounds] = []
        """The pages in which a single row may be found, in the order of their keys."""
        self._found_in_pages: deque[str] = deque(maxlen=_CANDIDATES_MAX)
        """The keys of the rows that pages have served since the last fetch. Readers hold no lock, so they only note a
        key here, and `add` gives the row an entry if it is popular."""
        self._is_full = False
        self._candidates: set[int] = set()
        """The hashes of the latest requests that get an entry only if they are made again."""

    def answer(self, request: ReadRequest, revision: int) -> Any:
        """The answer at a revision that the generation has already reached, or None if it is not known."""
        entry = self._entries.get(request)
        if entry is None:
            if not self._pages or type(request) is not str:
                return None
            row = self._row_in_page(request, revision)
            if row:
                self._found_in_pages.append(request)
            return row
        answer, read_at, _, _ = entry
        if read_at > revision:  # It may have been different at the query's revision.
            return None
        try:
            self._entries.move_to_end(request)
        except KeyError:  # Another thread has just dropped it.
            return None
        # Only a page is kept as bytes. A row is a tuple, and a count is a number.
        return _decode_page(answer) if type(answer) is bytes else answer

    def _row_in_page(self, key: str, revision: int) -> Row | None:
        """A row that a cached page has. We try only the last page that begins at or before the key."""
        position = bisect_right(self._pages, key, key=_lowest_key)
        # Unlike an index, a slice cannot fail if another thread has just shortened the list.
        for bounds in self._pages[position - 1 : position]:
            page = self.answer(bounds.request, revision) if key <= bounds.highest else None
            if page:
                rows, _has_more = page
                value = dict(rows).get(key)
                # A page does not say when its rows last changed. Only guards ask that, and they never read the cache.
                return None if value is None else (value, 0)
        return None

    def move_on(self, changed: list[bytes], revision: int) -> None:
        """Go to a later revision, at which only these keys are different."""
        for key in changed:
            self._drop(key_text(key))
            for length in self._prefix_lengths:
                spans = self._spans.get(key[:length])
                if not spans:
                    continue
                outdated = [request for span in spans if span[0] <= key < span[1] for request in spans[span]]
                for request in outdated:
                    self._drop(request)
        self.revision = revision
        if self.size < _REFILL_SHARE * CACHE_BYTES_MAX:
            self._is_full = False

    def add(self, query: Fetch, answer: Fetched) -> None:
        """Cache what a fetch has found at the generation's revision."""
        # The answers are in the order of the requests, but a large result ends early, hence `strict=False`. A row is a
        # value, or None if the key is absent, and the revision of its last change.
        for position, row in enumerate(answer.rows):
            key = query.keys[position]
            if key not in self._entries and (not self._is_full or self._is_repeated(key)):
                self._put(key, row, _ENTRY_BYTES + len(key) + len(row[0] or b""), None)
        if answer.pages or answer.counts:
            for page, rows in zip(query.pages, answer.pages, strict=False):
                if self._admits(page):
                    self._put_page(page, rows)
            for span, count in zip(query.counts, answer.counts, strict=False):
                if self._admits(span):
                    self._put_range(span, count, 0)
        if self._found_in_pages:
            self._put_popular_rows()
        while self.size > CACHE_BYTES_MAX and self._entries:
            self._is_full = True
            self._forget(*self._entries.popitem(last=False))

    def _put_popular_rows(self) -> None:
        """Give an entry to each row that pages have served twice, so that further reads need not decode its page."""
        for _ in range(len(self._found_in_pages)):  # Other threads may go on adding keys.
            key = self._found_in_pages.popleft()
            if key in self._entries or not self._is_repeated(key):
                continue
            if row := self._row_in_page(key, self.revision):
                self._put(key, row, _ENTRY_BYTES + len(key) + len(row[0] or b""), None)

    def _admits(self, request: ReadRequest) -> bool:
        """Whether to cache the answer to a request.

        A full cache takes only what is asked for again, so that rows which are read once push nothing out.
        """
        return request not in self._entries and (not self._is_full or self._is_repeated(request))

    def _is_repeated(self, request: ReadRequest) -> bool:
        """Return whether a request is among the candidates. If it is not, it becomes one."""
        candidates = self._candidates
        if hash(request) in candidates:
            return True
        if len(candidates) >= _CANDIDATES_MAX:
            candidates.clear()
        candidates.add(hash(request))
        return False

    def _put_page(self, request: ReadRequest, page: Rows) -> None:
        packed = encode(page)  # One object for a whole page takes half the memory, and spares the garbage collector.
        rows, has_more = page
        if not rows:
            self._put_range(request, packed, len(packed))
            return
        first, last = rows[0][0], rows[-1][0]
        size, bounds = len(packed) + 2 * len(last), None  # The span and its prefix may repeat the last key.
        if len(packed) <= _SEARCHED_PAGE_BYTES_MAX and not asks_index(request):  # An index's page has no rows' keys.
            bounds = _PageBounds(min(first, last), max(first, last), request)
            size += getsizeof(first) + getsizeof(last)
        self._put_range(request, packed, size, last if has_more else None, bounds)

    def _put_range(
        self, request: Any, answer: Any, size: int, last: str | None = None, bounds: _PageBounds | None = None
    ) -> None:
        """Cache a page or a count, and note the span of keys in which a change makes it outdated.

        last: The last key of a page after which more rows follow. It is None for any other page, and for a count.
        bounds: Given for a page that is to answer the requests for its rows.
        """
        start, end = request[:2]
        size += _RANGE_BYTES + 3 * (len(start) + len(end))  # The request, the span and the prefix repeat the bounds.
        if size > _ANSWER_BYTES_MAX:
            return
        # For the range of an index, `guarded` gives the range of its table. Any other range stays as it is.
        table = guarded(start, end)
        if table[0] != start:  # It is the range of an index, which any row of the table may enter.
            start, end = table
            last = None
        low, high = key_bytes(start), key_bytes(end)
        if last is not None and type(request) is not OffsetPage:
            # Rows beyond the page do not matter, so the span ends with `last`. If all those rows are deleted, the page
            # still says that more follow. That is harmless, because the next page is then empty.
            is_reversed = request[2]
            if is_reversed:
                low = key_bytes(last)
            else:
                high = key_bytes(last) + b"\0"  # A span excludes its end, and this is the first key after `last`.
        prefix = _common_prefix(low, high)
        self._prefix_lengths.add(len(prefix))
        spans = self._spans.setdefault(prefix, {})
        spans.setdefault((low, high), set()).add(request)
        if bounds:
            insort(self._pages, bounds)
        self._put(request, answer, size, (prefix, (low, high), bounds))
        if len(spans) > _SPANS_MAX:
            oldest = next(iter(spans))
            for old_request in [*spans[oldest]]:
                self._drop(old_request)
            # Dropping a span's last request removes the span, unless an interrupt has left it without its entries.
            spans.pop(oldest, None)

    def _put(self, request: ReadRequest, answer: Any, size: int, location: _Location | None) -> None:
        if size <= _ANSWER_BYTES_MAX:
            self._entries[request] = answer, self.revision, size, location
            self.size += size

    def _drop(self, request: ReadRequest) -> None:
        if entry := self._entries.pop(request, None):
            self._forget(request, entry)

    def _forget(self, request: ReadRequest, entry: _Entry) -> None:
        """Update `size`, `_spans` and `_pages` for an entry that the caller has taken out of `_entries`."""
        _, _, size, location = entry
        self.size -= size
        if location:
            prefix, span, bounds = location
            if bounds:
                del self._pages[bisect_left(self._pages, bounds)]
            spans = self._spans[prefix]
            spans[span].discard(request)
            if not spans[span]:
                del spans[span]
            if not spans:
                del self._spans[prefix]


def _common_prefix(one: bytes, other: bytes) -> bytes:
    """The longest prefix of both keys. Every key between the two begins with it too."""
    length = min(len(one), len(other))
    # The highest bit of the exclusive or is in the first byte that differs. This avoids a loop in Python.
    difference = int.from_bytes(one[:length]) ^ int.from_bytes(other[:length])
    return one[: length - (difference.bit_length() + 7) // 8]


class PendingFetch(Struct, frozen=True):
    """A fetch that is on its way to this host's server, with the generation and the time at which it has begun.

    `body` is the encoded request, which has the query and asks what has changed since the generation's revision.
    """

    body: bytes
    query: Fetch
    generation: CacheGeneration
    prefixes: tuple[str, ...]
    began: float


class ReadCache:
    """The cache of one client in one process. Threads, tasks and signal handlers share it."""

    def __init__(self) -> None:
        self.generation = CacheGeneration()
        self.written = 0
        """The revision of the client's last write, which the runner sets (rule 2)."""
        self._lock = RLock()
        self._is_updating = False
        """Whether `_update` is running. A signal's handler may make a call meanwhile, so the lock has to be reentrant.
        This flag keeps that call from updating a generation that is half updated."""

    def begin_fetch(self, query: Fetch, prefixes: tuple[str, ...]) -> PendingFetch:
        """Prepare a read of the local server's present state. prefixes: the key prefixes that the client may read."""
        generation, now = self.generation, real_monotonic()
        # After a change of rights, name no history. The server then cannot tell what has changed, so `_update` begins a
        # new generation.
        history = generation.history if generation.prefixes == prefixes else 0
        return PendingFetch(
            encode(CacheFetch(query, history, generation.revision, prefixes)), query, generation, prefixes, now
        )

    def finish_fetch(self, fetch: PendingFetch, result: bytes | None) -> Fetched | None:
        """Take in the server's result, and return the answer to the fetch; None if there is none."""
        answer = decode_result(result) if result else None
        if type(answer) is not CacheFetched:
            return None
        with self._lock:
            if not self._is_updating:
                try:
                    self._is_updating = True
                    self._update(fetch, answer)
                finally:
                    self._is_updating = False
        return answer.fetched

    def _update(self, fetch: PendingFetch, answer: CacheFetched) -> None:
        """Bring the generation up to the answer's revision, add the answer, and renew its freshness."""
        generation, revision = fetch.generation, answer.fetched.revision
        if generation is not self.generation:  # The list of changes is for a generation that has been replaced.
            return
        if answer.changed is None:  # The server cannot tell what has changed.
            generation = self.generation = CacheGeneration(answer.history, fetch.prefixes, revision)
        elif revision > generation.revision:
            # Another fetch may have moved the generation on meanwhile. The list then also has changes that the
            # generation already knows, which only drops more answers than necessary.
            generation.move_on(answer.changed, revision)
        # The server names no history if its answer must not be cached. Nor is an answer cached that a later one has
        # overtaken, because it may be outdated already.
        if answer.history and revision == generation.revision:
            generation.add(fetch.query, answer.fetched)
            generation.fresh_until = fetch.began + FRESH_S
