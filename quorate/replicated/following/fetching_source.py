"""`FetchingSource`: the rows of a `stale` query that needs more than the client's copy has.

This source first asks a `PartialCopy`, which has some rows of one instance at one revision, and raises `Miss` for the
others. Say that the copy is at revision 7, and that the query reads `self.stock["pen"]`, which the copy lacks:

1. `get` blocks, and asks a server for that key as of revision 7 (`_read_rows`). Any server that has the revision will
   do, so no quorum is needed, and the query still sees one state.
2. `keep_answer` adds the row to the copy, so the next query needs no request.

Pages and counts go through `_answer`, which also fetches those that the query's loops will probably ask for next.

A failed fetch raises `FetchFailed`, which the query cannot catch by accident. stale.py then starts over or gives up.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from quorate.client import Client
from quorate.internals import copies_of, read_nearest
from quorate.key_value import check_key
from quorate.replicated.calls.client_loop import submit, wait_for
from quorate.replicated.calls.links import IndexUnready, decoded
from quorate.replicated.following.local_copy import ask_quorum_instead
from quorate.replicated.following.partial_copy import Miss, PartialCopy
from quorate.replicated.transactions.index_reads import StoredIndex, definition_put
from quorate.replicated.transactions.read_requests import ReadRequest, fetch_of
from quorate.replicated.transactions.speculation import Speculation
from quorate.replicated.transactions.transaction import Transaction, prefix_end
from quorate.replicated.transactions.working_set import WorkingSet
from quorate.sync_client import SyncClient
from storage.kv.messages.commit_protocol import (
    Fetch,
    Fetched,
    OffsetPage,
    PageRequest,
    Range,
    Rows,
)
from storage.kv.messages.index_entries import index_of
from storage.kv.messages.protocol import Failed, decode_result, encode
from transport.client.errors import ClientError, Refused, TooLarge
from transport.protocol import ForStore
from transport.util.decoding import decoder
from transport.util.interrupts import is_from_signal

_ANSWER_BYTES: Final = 400
"""About what an answer takes in memory beside its own bytes."""

_decode_failed = decoder(Failed)


class FetchFailed(BaseException):
    """Carries an error past the query's own `except Exception`."""

    def __init__(self, error: ClientError) -> None:
        self.error = error


class FetchingSource:
    """A source for a transaction that reads from a partial copy, and fetches what that lacks, at the same revision.

    blocking: The SyncClient that runs `client`, if the query was called through one.
    prefix: The prefix of the instance's keys.
    known: The rows that the copy had when the query began.
    """

    def __init__(self, client: Client, blocking: SyncClient | None, prefix: str, known: PartialCopy) -> None:
        self._client, self._blocking = client, blocking
        self._prefix = prefix
        self._known = known
        self._required: dict[str, bytes | None] = {}
        """The values that `require` has fetched. They are kept here, because the copy may have no room for them."""
        self._prefetched = WorkingSet()
        """Its `prefetch_queue` has the pages and counts that the query's loops are predicted to ask for next.

        `_answer` adds those to its fetch, and keeps their answers here. The query does not read from this directly.
        """

    def begin(self) -> Transaction:
        """A transaction on this source."""
        run = Transaction(self)
        # The query's loops put their predictions into `_prefetched` through these hints. `is_allowed=False` forbids
        # guessing that a key is absent, because nothing would check that guess.
        run.prefetch_hints = Speculation(self._prefetched, None, is_allowed=False)
        return run

    def require(self, keys: list[str]) -> None:
        """Fetch together those of these keys that the copy lacks."""
        for key in keys:
            check_key(key)
        # One fetch may have no room for all keys, so we repeat until none is left.
        while keys := [key for key in keys if key not in self._required and not self._known.knows(key)]:
            request = fetch_of(keys, self._known.revision)
            self._required.update(zip(request.keys, (row[0] for row in self._fetch(request).rows), strict=False))

    @property
    def revision(self) -> int | None:
        """The revision at which it reads."""
        return self._known.revision

    def get(self, key: str) -> bytes | None:
        """The value of a key, or None."""
        if key in self._required:
            return self._required[key]
        if self._known.knows(key):
            return self._known.get(key)
        return self._fetch(Fetch([key], [], [], self._known.revision)).rows[0][0]

    def page(self, start: str, end: str, reverse: bool, limit: int, /) -> Rows:
        """The first rows of a range, and whether more follow."""
        with suppress(Miss):
            return self._known.page(start, end, reverse, limit)
        rows: Rows = self._answer((start, end, reverse, limit), self._fetch)
        return rows

    def count(self, start: str, end: str) -> int:
        """How many rows a range has."""
        with suppress(Miss):
            return self._known.count(start, end)
        count: int = self._answer((start, end), self._fetch)
        return count

    def lookup(self, index: StoredIndex, page: PageRequest, /) -> Rows | None:
        """A page of an index, or None if the index cannot answer. Only the present view caches such a page."""
        with suppress(Miss):
            return self._known.lookup(index, page)
        rows: Rows | None = self._answer(page, partial(self._fetch_if_ready, index))
        return rows

    def count_sort_keys(self, index: StoredIndex, span: Range, /) -> int | None:
        """How many entries a range of an index has, or None if the index cannot answer."""
        with suppress(Miss):
            return self._known.count_sort_keys(index, span)
        count: int | None = self._answer(span, partial(self._fetch_if_ready, index))
        return count

    def page_at(self, index: StoredIndex | None, page: OffsetPage, /) -> Rows | None:
        """A page of a table or an index that begins at an offset, or None if the index cannot answer."""
        with suppress(Miss):
            return self._known.page_at(index, page)
        rows: Rows | None = self._answer(page, partial(self._fetch_if_ready, index))
        return rows

    def _answer(self, wanted: ReadRequest, fetch: Callable[[Fetch], Fetched | None]) -> Any:
        """Fetch a page or a count, together with the predicted ones of the same kind. None if an index cannot answer.

        fetch: `_fetch`, or `_fetch_if_ready` for a request that may need an index.
        """
        prefetched = self._prefetched
        # A request is a tuple that begins with the start of its range, and its length tells a page from a count.
        kind = len(wanted), index_of(wanted[0])
        if prefetched.knows(wanted):
            return prefetched.peek(wanted)
        # If a loop needs the second page of one prefetched range, it will likely need those of the others too.
        prefetched.expect_second_pages(wanted)
        # We add only requests of the same kind. So the wanted answer is the first in the only list that is not empty,
        # and an index that is not ready cannot fail a request that does not need it.
        others = [other for other in prefetched.prefetch_queue.requests if (len(other), index_of(other[0])) == kind]
        request = fetch_of([wanted, *others], self._known.revision)
        try:
            fetched = fetch(request)
        except FetchFailed as failure:
            # The predicted requests may have been too large, or outside the client's rights. `give_up` drops them for
            # good, and returns whether there were any. If so, we try again without them.
            if not (isinstance(failure.error, Refused | TooLarge) and prefetched.prefetch_queue.give_up()):
                raise
            return self._answer(wanted, fetch)
        if not fetched:
            return None
        if others:
            prefetched.learn(request, fetched)
        return (fetched.pages or fetched.counts)[0]

    def _fetch_if_ready(self, index: StoredIndex | None, request: Fetch) -> Fetched | None:
        """Like `_fetch`, but return None if the request's index is not ready. The query then scans the table."""
        try:
            answer: Fetched = self._read_rows(request)
        except IndexUnready as unready:
            assert index, "the request has named one"
            # If nobody has defined the index, we do so by writing its key. But we skip an empty table, because that key
            # would be left in an instance whose name is misspelt, or that has been deleted.
            if unready.answer.state == "missing" and self.count(index.table, prefix_end(index.table)):
                # The index is for later queries. We do not wait for the write, because that needs a quorum.
                submit(self._client, partial(self._client.propose, definition_put(index)))
            return None
        except ClientError as error:
            raise FetchFailed(error) from None
        return answer

    def _fetch(self, request: Fetch) -> Fetched:
        """Like `_read_rows`, but with errors that the query cannot catch."""
        try:
            return self._read_rows(request)
        except ClientError as error:
            raise FetchFailed(error) from None

    def _read_rows(self, request: Fetch) -> Fetched:
        """Fetch from any server that has the revision, because all of them give the same rows.

        With a SyncClient, this thread first asks the nearest server itself. If that server refuses, or without a
        SyncClient, the client's loop sends the request, and asks a quorum if the server is behind.
        """
        keep = partial(keep_answer, self._client, self._prefix, self._known, request)
        if self._blocking is not None:
            fetched = keep(read_nearest(self._blocking, ForStore(encode(request))))
            if fetched:
                return fetched
        result = wait_for(submit(self._client, partial(self._read, request)))
        fetched = keep(result)
        if fetched:
            return fetched
        refusal: Fetched = decoded(result, Fetched)  # The answer is a refusal, so this raises the matching error.
        return refusal

    async def _read(self, request: Fetch) -> bytes:
        query = ForStore(encode(request))
        stale = await self._client.read_stale(query)
        if _may_be_behind(stale.answer):
            stale = await ask_quorum_instead(self._client, stale, partial(self._client.read, query))
        return stale.answer


def keep_answer(client: Client, prefix: str, known: PartialCopy, request: Fetch, result: bytes) -> Fetched | None:
    """Decode a server's answer to a fetch, keep it for later queries, and return it. Returns None for a refusal.

    known: The rows that the query is reading. They cache the answer at once, and the copy adds it to its later views.
    """
    try:
        fetched = decode_result(result)
    except ValueError as error:
        # An answer that cannot be decoded counts as a refusal. But a signal's handler may also raise ValueError, and
        # that one belongs to the program.
        if is_from_signal(error):
            raise
        return None
    if type(fetched) is not Fetched:
        return None
    size = len(result) + _ANSWER_BYTES
    known.note_answers(request, fetched, size)
    if copy := copies_of(client).get(prefix):
        copy.keep(request, fetched, size)
        # The copy may have published a view during the fetch, only to renew its age. The answer holds there too.
        present = copy.view.rows
        if present is not known and present.revision == fetched.revision:
            present.note_answers(request, fetched, size)
    return fetched


def _may_be_behind(answer: bytes) -> bool:
    """Whether this is how a server refuses a revision that it has not reached."""
    try:
        return _decode_failed(answer).code == "bad_request"
    except ValueError:
        return False
