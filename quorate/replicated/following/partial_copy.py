"""`PartialCopy`: the part of the store that a local copy knows, at one revision.

A `stale` query runs on it (stale.py), and a `LocalCopy` keeps it up to date (local_copy.py). It can know four things:
that a key has a value, that a key is absent, that it has all rows of a span of keys, and how many rows a span has. If
it has all of the span from "a" to "m", then a key "c" that it lacks is absent, and a new row "d" is taken in. For
anything that it does not know, it raises `Miss`.

Those four things can be kept up to date: `advance` applies the store's changes to them. Beside them, `answers` caches
the latest fetches just as they came. A read uses that cache too, but it is dropped with each new copy.

Once queries can see a partial copy, its rows and its revision never change, so queries need no lock. It only gains what
is true at that revision: further `answers`, and the `_sort_keys` that lookups compute. Its successor is made from a
`copy`, which shares most of its memory.

Transactions pass keys as texts, while the rows are kept under bytes.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from copy import copy
from itertools import chain, islice
from typing import Any, Final

from quorate.replicated.transactions.index_reads import StoredIndex
from quorate.replicated.transactions.read_requests import ReadRequest
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import Fetch, Fetched, OffsetPage, PageRequest, Range, Rows
from storage.kv.messages.keys import ALL_KEYS, Span, key_bytes, key_text
from storage.kv.state.history import LEFT_OUT, KeyChange
from storage.kv.state.sorted_map import HotMap
from storage.kv.state.stored_values import deadline_of, value_of

ANSWERED_BYTES_MAX: Final = 256 << 10
"""The limit for a copy's `answers`."""

_ENTRY_BYTES: Final = 120
"""About what a key takes in memory beside its own bytes and its value's."""
_SPANS_KEPT: Final = 1_024
_COUNTS_KEPT: Final = 64
"""These two limit the known spans and the counts, which `size` does not include, and which each `copy` has to copy."""


class Miss(BaseException):
    """The partial copy does not know the answer.  It is no Exception, so that a query's own `except` lets it pass."""

    def __init__(self, request: ReadRequest) -> None:
        self.request = request


class PartialCopy:
    """The known keys at one revision. A transaction reads from it through `get`, `page`, `count` and the like.

    `size` is about how many bytes it takes. A `HotMap` is a sorted map whose copies share their memory.
    """

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.size = 0
        self.answers: dict[ReadRequest, Any] = {}
        """What queries have fetched lately. Adding each answer to the rows at once would cost more than its fetch.

        A key maps to `(value, revision)`, a page `(start, end, reverse, limit)` to `(rows, has_more)`, and a count
        `(start, end)` to its number.
        """
        self.answered_bytes = 0
        self._rows = HotMap()
        self._absent = HotMap()
        """The keys outside the known spans that are known not to exist."""
        self._edges: list[bytes] = []
        """Start, end, start, end, ... of the spans in which every row is known, in order.

        So a key is in such a span if an odd number of edges are at or before it.
        """
        self._counts: dict[Span, int] = {}
        """The counts that queries have fetched, the earliest first."""
        self._sort_keys: dict[str, list[tuple[str, bytes]]] = {}
        """By the key of an index, its sorted entries. They are computed here, for a table whose rows are all known."""
        self._evict_from = b""
        """Eviction goes round the keys in order, and continues at this one."""

    def copy(self) -> PartialCopy:
        """An equal partial copy that can be changed. It begins without `answers`, which hold only at one revision."""
        made = copy(self)
        made._rows, made._absent = self._rows.copy(), self._absent.copy()
        made._edges, made._counts = self._edges.copy(), self._counts.copy()
        made._sort_keys, made.answers, made.answered_bytes = {}, {}, 0
        return made

    # --- reading ------------------------------------------------------------------------------------------------------

    def knows(self, key: str) -> bool:
        """Whether `get` has an answer."""
        return key in self.answers or self._knows(key_bytes(key))

    def get(self, key: str) -> bytes | None:
        """The value of a key, or None if it does not exist."""
        raw = key_bytes(key)
        value = self._rows.get(raw)
        if value is None and not self._knows(raw):
            value = self._answer(key)[0]
        return value

    def page(self, start: str, end: str, reverse: bool, limit: int, /) -> tuple[list[tuple[str, bytes]], bool]:
        """The first rows of a span, and whether there may be more."""
        span = key_bytes(start), key_bytes(end)
        # The cases are these:
        # - This very page has been fetched. We return that answer, because the known rows may be fewer.
        # - The whole span is known. We return its rows, even if there are none.
        # - The span's first part is known, and has rows. We return those, and say that more may follow.
        # - Otherwise `_answer` raises Miss.
        is_answered = (start, end, reverse, limit) in self.answers
        known = None if is_answered else self._known_part(span, reverse=reverse)
        pairs = self._rows.pairs(*known, reverse=reverse) if known else ()
        rows = [(key_text(key), value) for key, value in islice(pairs, limit + 1)]
        if not rows and known != span:
            page: Rows = self._answer((start, end, reverse, limit))
            return page
        return rows[:limit], len(rows) > limit or known != span

    def count(self, start: str, end: str) -> int:
        """The number of rows in a span."""
        span = key_bytes(start), key_bytes(end)
        if span in self._counts:
            return self._counts[span]
        count: int = self._rows.count(*span) if self._known_part(span) == span else self._answer((start, end))
        return count

    def lookup(self, index: StoredIndex, page: PageRequest, /) -> Rows:
        """A page of an index, and whether more follows. It is computed if the whole table is known, or else cached."""
        start, end, reverse, limit = page
        sort_keys = self._sort_keys_of(index)
        if sort_keys is None:
            rows: Rows = self._answer(page)
            return rows
        # The entries are pairs, and `(start,)` sorts just before each pair that begins with `start`.
        low, high = bisect_left(sort_keys, (start,)), bisect_left(sort_keys, (end,))
        found = sort_keys[max(low, high - limit) : high][::-1] if reverse else sort_keys[low : min(high, low + limit)]
        return found, high - low > limit

    def count_sort_keys(self, index: StoredIndex, span: Range, /) -> int:
        """How many sort keys a range of an index has. It is computed if the whole table is known, or else cached."""
        if (sort_keys := self._sort_keys_of(index)) is None:
            count: int = self._answer(span)
            return count
        return bisect_left(sort_keys, span[1:]) - bisect_left(sort_keys, span[:1])

    def page_at(self, index: StoredIndex | None, page: OffsetPage, /) -> Rows:
        """A page of an index, or without one of a table, that begins after `offset` rows."""
        start, end, reverse, limit, offset = page
        span = key_bytes(start), key_bytes(end)
        sort_keys = self._sort_keys_of(index) if index else None
        if sort_keys is not None:
            positions = range(bisect_left(sort_keys, (start,)), bisect_left(sort_keys, (end,)))
            if reverse:
                positions = positions[::-1]
            positions = positions[offset:]
            return [sort_keys[position] for position in positions[:limit]], len(positions) > limit
        known = None if index else self._known_part(span, reverse=reverse)
        # The rows that are skipped must all be known, and so must the first one after them.
        if known and (known == span or self._rows.count(*known) > offset):
            low, high = self._rows.skip(*span, offset, reverse=reverse)
            return self.page(key_text(low), key_text(high), reverse, limit)
        rows: Rows = self._answer(page)
        return rows

    def _answer(self, request: ReadRequest) -> Any:
        """The cached answer to exactly this request. Raises Miss if there is none."""
        if (answer := self.answers.get(request)) is None:
            raise Miss(request)
        return answer

    def _sort_keys_of(self, index: StoredIndex) -> list[tuple[str, bytes]] | None:
        """The sorted entries of an index, each with its row's value, or None unless it knows the whole table."""
        if (sort_keys := self._sort_keys.get(index.key)) is None:
            span = key_bytes(index.table), key_bytes(prefix_end(index.table))
            if self._known_part(span) != span:
                return None
            rows = (
                (sort_key, value)
                for key, value in self._rows.pairs(*span)
                for sort_key in index.sort_keys(key_text(key), value)
            )
            sort_keys = self._sort_keys[index.key] = sorted(rows)
        return sort_keys

    def _is_in_span(self, key: bytes) -> bool:
        return bisect_right(self._edges, key) % 2 == 1

    def _knows(self, key: bytes) -> bool:
        return self._is_in_span(key) or self._absent.get(key) is not None or self._rows.get(key) is not None

    def _known_part(self, span: Span, *, reverse: bool = False) -> Span | None:
        """As much of a span as is known without a gap, from its start or from its end; None if nothing is.

        If "a" to "m" is known, then "c" to "z" gives "c" to "m", and None in reverse. An empty span is always known.
        """
        start, end = span
        if start >= end:
            return span
        edges_before = bisect_left(self._edges, end) if reverse else bisect_right(self._edges, start)
        if edges_before % 2 == 0:
            return None
        return max(start, self._edges[edges_before - 1]), min(end, self._edges[edges_before])

    # --- learning -----------------------------------------------------------------------------------------------------

    def set_row(self, key: bytes, value: bytes | None) -> None:
        """Note the value of a key, or with None that it does not exist."""
        if value is not None:
            before = self._rows.put(key, value)
            self.size += _size(key, value) if before is None else len(value) - len(before)
            if before is None and len(self._absent) and self._absent.delete(key) is not None:
                self.size -= _size(key, b"")
            return
        self._drop(key)
        if not self._is_in_span(key):
            self._absent.put(key, b"")
            self.size += _size(key, b"")

    def set_span(self, span: Span, *, is_known: bool = True) -> None:
        """Note whether all rows of a span are here."""
        start, end = span
        first, last = bisect_left(self._edges, start), bisect_right(self._edges, end)
        # All edges inside the span go. Each of its ends becomes an edge if the keys just outside have the other state.
        is_known_before, is_known_after = first % 2 == 1, last % 2 == 1
        edges = []
        if is_known_before != is_known:
            edges.append(start)
        if is_known_after != is_known:
            edges.append(end)
        self._edges[first:last] = edges

    def set_count(self, span: Span, count: int) -> None:
        """Note the number of rows in a span."""
        self._counts[span] = count

    def note_answers(self, request: Fetch, fetched: Fetched, size: int) -> None:
        """Cache an answer of this revision in `answers`, unless that is full. Any thread may call this."""
        if self.answered_bytes < ANSWERED_BYTES_MAX:
            self.answered_bytes += size
            # A large answer lacks the last of what was asked for, so the lists may differ in length.
            self.answers.update(zip(request.keys, fetched.rows, strict=False))
            self.answers.update(zip(request.pages, fetched.pages, strict=False))
            self.answers.update(zip(request.counts, fetched.counts, strict=False))

    def learn(self, request: Fetch, fetched: Fetched) -> None:
        """Learn what an answer of this revision shows of the store."""
        assert fetched.revision == self.revision, "rows of two revisions would make a state that never was"
        for key, (value, _) in zip(request.keys, fetched.rows, strict=False):
            self.set_row(key_bytes(key), value)
        for (start, end, reverse, _), (rows, has_more) in zip(request.pages, fetched.pages, strict=False):
            span = key_bytes(start), key_bytes(end)
            if has_more:  # The page shows the span only up to and including its last row.
                last = key_bytes(rows[-1][0])
                span = (last, span[1]) if reverse else (span[0], last + b"\0")
            self.set_span(span)
            for key, value in rows:
                self.set_row(key_bytes(key), value)
        for (start, end), count in zip(request.counts, fetched.counts, strict=False):
            self.set_count((key_bytes(start), key_bytes(end)), count)

    def merge(self, other: PartialCopy) -> None:
        """Learn what another partial copy of the same revision knows."""
        assert other.revision == self.revision, "rows of two revisions would make a state that never was"
        for key, value in other._rows.pairs(*ALL_KEYS):
            self.set_row(key, value)
        for key, _ in other._absent.pairs(*ALL_KEYS):
            self.set_row(key, None)
        for span in zip(other._edges[::2], other._edges[1::2], strict=True):
            self.set_span(span)
        self._counts.update(other._counts)

    def advance(self, changes: Iterable[KeyChange], revision: int) -> None:
        """Move on to a later revision. `changes` must have all changes up to it, and may also have earlier ones.

        A change has the key's stored value `before` and `after` it, or None if the key did not exist. `before` is
        LEFT_OUT if the server's answer had no room for it.
        """
        for change in changes:
            if change.revision <= self.revision:
                continue
            if self._knows(change.key):
                self.set_row(change.key, None if change.after is None else value_of(change.after))
            # A deleted key may have expired if it had a deadline, or if we cannot see whether it had one.
            may_have_expired = change.after is None and (change.before == LEFT_OUT or deadline_of(change.before))
            if may_have_expired:
                # The servers hide an expired row before they delete it. We cannot know whether a count was fetched in
                # between, and so lacks this row already. So we forget the counts around the key.
                self._counts = {span: n for span, n in self._counts.items() if not span[0] <= change.key < span[1]}
            elif change.before is None or change.after is None:
                for start, end in self._counts:
                    if start <= change.key < end:
                        self._counts[start, end] += -1 if change.after is None else 1
        self.revision = revision

    # --- forgetting ---------------------------------------------------------------------------------------------------

    def forget_counts(self) -> None:
        """Forget the fetched counts. A span that is known whole can still be counted by its rows."""
        self._counts.clear()

    def forget_spans(self) -> None:
        """Forget which spans are known whole. The rows stay and are kept up to date, but new rows are not taken in."""
        self._edges.clear()

    def shrink(self, size: int) -> None:
        """Forget rows until the rest fits into this many bytes, and also the spans and counts beyond their limits."""
        del self._edges[: -2 * _SPANS_KEPT]
        for span in list(self._counts)[:-_COUNTS_KEPT]:
            del self._counts[span]
        while self.size > size:
            # Each pass drops less than 1 % of the keys, so that we drop little more than we have to.
            self._evict(1 + (len(self._rows) + len(self._absent)) // 128)

    def _evict(self, count: int) -> None:
        """Drop the next so many keys, and note that their span is no longer known. At the end, start over."""
        ahead = (islice(keys.pairs(self._evict_from, ALL_KEYS[1]), count) for keys in (self._rows, self._absent))
        doomed = sorted(key for key, _ in chain(*ahead))[:count]
        if not doomed:
            self._evict_from = b""
            return
        for key in doomed:
            self._drop(key)
        self._evict_from = doomed[-1] + b"\0"
        self.set_span((doomed[0], self._evict_from), is_known=False)

    def _drop(self, key: bytes) -> None:
        for keys in (self._rows, self._absent):
            value = keys.delete(key)
            if value is not None:
                self.size -= _size(key, value)


def _size(key: bytes, value: bytes) -> int:
    return _ENTRY_BYTES + len(key) + len(value)
