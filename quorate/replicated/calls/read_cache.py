"""`ReadCache`: the rows, pages and counts that a client's bookmarked queries have read, for the next such queries.

Each fetch of such a query names the revision of what is kept, and this host's server adds the keys that have changed
since then (storage/kv/tables/cache_invalidation.py). These rules keep the promises of a bookmark:

1. A kept answer is true from its own revision up to that of its `CacheGeneration`. Outdated answers are removed before
   the generation moves on, and a generation never moves back. So a reader needs no lock, and an interrupt leaves
   nothing wrong behind.
2. A run reads at one revision, which must have reached its bookmark and the client's own last write.
3. A generation serves only for FRESH_S after the start of a request that the server has answered. So a server that is
   cut off, or that has stopped accepting the client's key, ends the use of the generation too.
4. A generation belongs to one history of one server, and to one list of rights. After a restart, a restore or a
   recovery, or if the server cannot list the changes, the client begins a new generation.

Only bytes are kept, and each run decodes its own objects, so a caller may change what it gets.
"""

from __future__ import annotations

from _thread import RLock
from collections import OrderedDict
from typing import Any, Final, TypeAlias

from msgspec import Struct, msgpack

from quorate.replicated.transactions.read_requests import ReadRequest
from storage.kv.messages.commit_protocol import CacheFetch, CacheFetched, Fetch, Fetched, OffsetPage, Rows, guarded
from storage.kv.messages.keys import Span, key_bytes, key_text
from storage.kv.messages.protocol import decode_result, encode
from transport.system.clock import real_monotonic

FRESH_S = 0.01
"""For so long after it has asked its server, a client answers from what it has kept."""
CACHE_BYTES_MAX = 32 << 20
"""About how much memory one client's answers may take. Those that were used least recently go first."""
_ANSWER_BYTES_MAX: Final = 256 << 10
_ENTRY_BYTES: Final = 350
_RANGE_BYTES: Final = 1_100
"""About what Python needs for a row, and for a page or a count, besides their keys and values."""
_CANDIDATES_MAX: Final = 8_192
_SPANS_MAX: Final = 256
"""Under one prefix, because each changed key is compared with all of them. A query that counts the rows up to the
present time, for example, has a new span in each call."""

_Place: TypeAlias = tuple[bytes, Span]
_Entry: TypeAlias = tuple[Any, int, int, _Place | None]
"""An answer, the revision at which it was read, its size, and for a range its place in `CacheGeneration._spans`."""

_decode_page: Final = msgpack.Decoder(Rows).decode


class CacheGeneration:
    """The answers that are true at one revision of a history."""

    def __init__(self, history: int = 0, prefixes: tuple[str, ...] = (), revision: int = 0) -> None:
        self.history, self.prefixes, self.revision = history, prefixes, revision
        self.fresh_until = 0.0
        self.size = 0
        self._entries: OrderedDict[ReadRequest, _Entry] = OrderedDict()
        self._spans: dict[bytes, dict[Span, set[ReadRequest]]] = {}
        """The pages and counts that depend on each span of keys, under the prefix that all those keys share."""
        self._prefix_lengths: set[int] = set()
        self._candidates: set[int] | None = None
        """Once the generation has been full, the hashes of the latest questions whose answers it has not kept."""

    def answer(self, question: ReadRequest, revision: int) -> Any:
        """The answer at a revision that the generation has already reached, or None if it is not known."""
        entry = self._entries.get(question)
        if entry is None or entry[1] > revision:
            return None
        try:
            self._entries.move_to_end(question)
        except KeyError:  # Another thread has just dropped it.
            return None
        return _decode_page(entry[0]) if type(entry[0]) is bytes else entry[0]

    def move_on(self, changed: list[bytes], revision: int) -> None:
        """Go to a later revision, at which only these keys are different."""
        for key in changed:
            self._drop(key_text(key))
            for length in self._prefix_lengths:
                if spans := self._spans.get(key[:length]):
                    for question in [one for span in spans if span[0] <= key < span[1] for one in spans[span]]:
                        self._drop(question)
        self.revision = revision

    def add(self, query: Fetch, answer: Fetched) -> None:
        """Keep what a fetch has found at the generation's revision."""
        for at, row in enumerate(answer.rows):
            if (key := query.keys[at]) not in self._entries and (self._candidates is None or self._admits(key)):
                self._put(key, row, _ENTRY_BYTES + len(key) + len(row[0] or b""), None)
        if answer.pages or answer.counts:
            for page, rows in zip(query.pages, answer.pages, strict=False):
                if self._admits(page):
                    # One object for a whole page takes half the memory, and spares the garbage collector.
                    found, packed = rows[0], encode(rows)
                    self._put_range(page, packed, len(packed), found[-1][0] if found and rows[1] else None)
            for span, count in zip(query.counts, answer.counts, strict=False):
                if self._admits(span):
                    self._put_range(span, count, 0, None)
        while self.size > CACHE_BYTES_MAX and self._entries:
            self._candidates = self._candidates or set()
            self._forget(*self._entries.popitem(last=False))

    def _admits(self, question: ReadRequest) -> bool:
        """A full generation takes only what is asked for again, so that rows which are read once push nothing out."""
        if (candidates := self._candidates) is None or hash(question) in candidates:
            return question not in self._entries
        if len(candidates) >= _CANDIDATES_MAX:
            candidates.clear()
        candidates.add(hash(question))
        return False

    def _put_range(self, question: Any, answer: Any, size: int, last: str | None) -> None:
        """last: the key at which a page ends before the end of its range."""
        start, end = question[:2]
        size += _RANGE_BYTES + 3 * (len(start) + len(end))
        if size > _ANSWER_BYTES_MAX:
            return
        if (table := guarded(start, end))[0] != start:  # Any row of the table may enter the range of an index.
            (start, end), last = table, None
        low, high = key_bytes(start), key_bytes(end)
        if last is not None and type(question) is not OffsetPage:
            # If all later rows go, the page still says that more follow, and the next page is then empty.
            low, high = (key_bytes(last), high) if question[2] else (low, key_bytes(last) + b"\0")
        prefix = _common_prefix(low, high)
        self._prefix_lengths.add(len(prefix))
        spans = self._spans.setdefault(prefix, {})
        spans.setdefault((low, high), set()).add(question)
        self._put(question, answer, size, (prefix, (low, high)))
        if len(spans) > _SPANS_MAX:
            for old in [*spans[oldest := next(iter(spans))]]:
                self._drop(old)
            spans.pop(oldest, None)  # An interrupt may have left it without its answers.

    def _put(self, question: ReadRequest, answer: Any, size: int, place: _Place | None) -> None:
        if size <= _ANSWER_BYTES_MAX:
            self._entries[question] = answer, self.revision, size, place
            self.size += size

    def _drop(self, question: ReadRequest) -> None:
        if entry := self._entries.pop(question, None):
            self._forget(question, entry)

    def _forget(self, question: ReadRequest, entry: _Entry) -> None:
        self.size -= entry[2]
        if entry[3]:
            prefix, span = entry[3]
            spans = self._spans[prefix]
            spans[span].discard(question)
            if not spans[span]:
                del spans[span]
            if not spans:
                del self._spans[prefix]


def _common_prefix(one: bytes, other: bytes) -> bytes:
    """Every key between two keys begins with this."""
    length = min(len(one), len(other))
    difference = int.from_bytes(one[:length]) ^ int.from_bytes(other[:length])
    return one[: length - (difference.bit_length() + 7) // 8]


class PendingFetch(Struct, frozen=True):
    """A fetch that is on its way to this host's server. body: the request."""

    body: bytes
    query: Fetch
    generation: CacheGeneration
    prefixes: tuple[str, ...]
    began: float


class ReadCache:
    """What one client keeps in one process. Threads, tasks and signal handlers share it."""

    def __init__(self) -> None:
        self.generation = CacheGeneration()
        self.written = 0
        """The revision of the client's last write."""
        self._lock = RLock()
        self._is_learning = False
        """A signal's handler may make a call while its thread holds the lock."""

    def ask(self, query: Fetch, prefixes: tuple[str, ...]) -> PendingFetch:
        """Prepare a local read of the present. prefixes: those of the keys that the client may read."""
        generation, now = self.generation, real_monotonic()
        history = generation.history if generation.prefixes == prefixes else 0
        return PendingFetch(
            encode(CacheFetch(query, history, generation.revision, prefixes)), query, generation, prefixes, now
        )

    def learn(self, asked: PendingFetch, result: bytes | None) -> Fetched | None:
        """Take in the server's result, and return the answer to the fetch; None if there is none."""
        answer = decode_result(result) if result else None
        if type(answer) is not CacheFetched:
            return None
        with self._lock:
            if not self._is_learning:
                try:
                    self._is_learning = True
                    self._update(asked, answer)
                finally:
                    self._is_learning = False
        return answer.fetched

    def _update(self, asked: PendingFetch, answer: CacheFetched) -> None:
        generation, revision = asked.generation, answer.fetched.revision
        if generation is not self.generation:
            return
        if answer.changed is None:
            generation = self.generation = CacheGeneration(answer.history, asked.prefixes, revision)
        elif (
            revision > generation.revision
        ):  # The list may begin before the generation's revision, which only drops more.
            generation.move_on(answer.changed, revision)
        if answer.history and revision == generation.revision:
            generation.add(asked.query, answer.fetched)
            generation.fresh_until = asked.began + FRESH_S
