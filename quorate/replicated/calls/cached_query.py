"""`CachedQuery`: the fast path of a query with a bookmark, which reads from its client's read cache (read_cache.py).

If the cache has all that the method reads, the query makes no request at all. What is missing comes from this host's
server. A thread waits for it inside the method. A task cannot do that, so its method is stopped, the runner calls
`begin_fetch` and `finish_fetch`, and the method runs again.

The server may have moved on meanwhile. Suppose that the query has read the row A at revision 7, and the fetch of B
comes back at revision 9. If A is still the same at 9, the query moves along to 9. If it is not, or if anything else
goes wrong, the run is discarded and a batch runs the query.

The base class (single_fetch.py) runs the method, keeps what the run has read in `answers`, and calls `_miss` for
anything else. Its `fetch` calls `_exchange`. A *generation* is the cache's present contents, which are all true at the
generation's revision.
"""

from __future__ import annotations

from typing import Any, Final

from quorate.client import Client
from quorate.internals import granted_prefixes
from quorate.replicated.calls.call import Invocation
from quorate.replicated.calls.read_cache import PendingFetch, ReadCache
from quorate.replicated.calls.single_fetch import Reader, SingleFetchQuery
from quorate.replicated.transactions.read_requests import ReadRequest, fetch_of, is_long_scan
from quorate.replicated.transactions.transaction import Restart
from transport.protocol import LOCAL
from transport.system.clock import real_monotonic

FETCHES_MAX: Final = 4
UNCACHED_CALLS: Final = 32
"""After a query has needed more fetches, so many of its calls go straight to a batch, which can fetch ahead."""


class CachedQuery(SingleFetchQuery):
    """One call of a query with a bookmark, and the source of its rows.

    read: The function for a blocking read at this host's server, or None if the method must not wait. The caller may
        then use `begin_fetch` and `finish_fetch`.
    """

    missed: list[ReadRequest] | None = None
    """What the stopped run has lacked, if a fetch can help."""

    def __init__(
        self, query: Invocation[Any], read: Reader | None, pid: int, read_cache: ReadCache, client: Client
    ) -> None:
        self._query, self._waiting_read, self._pid, self.label = query, read, pid, query.label
        self.answers = {}
        self._read_cache, self._client = read_cache, client
        self._generation = generation = read_cache.generation
        # Without a revision from here, the query begins with a fetch. A generation sets `fresh_until` after its
        # revision, so reading them in the opposite order gives a revision that is at least as new as that time says.
        if real_monotonic() < generation.fresh_until:
            revision, at_least = generation.revision, query.at_least
            # The cache must have reached the bookmark, which is `at_least`, and this client's own last write.
            if at_least is not None and revision >= at_least and revision >= read_cache.written:
                self.revision = revision

    @property
    def has_state(self) -> bool:
        """Whether the query has a revision to read at, so that it may do without a fetch."""
        return self.revision is not None

    def _miss(self, requests: list[ReadRequest]) -> None:
        """Get these answers from the cache, or else from the server. If neither works, stop the run."""
        revision = self.revision
        # A generation that is behind the query's revision may have answers that have changed since.
        if revision is not None and revision <= self._generation.revision:
            missing = []
            for request in requests:
                answer = self._generation.answer(request, revision)
                if answer is None:
                    missing.append(request)
                else:
                    self.answers[request] = answer
            if not missing:
                return
            requests = missing
        # A query with many fetches or a long scan is better off in a batch, and so are its next calls.
        if self.fetches >= FETCHES_MAX or (type(requests[0]) is tuple and is_long_scan(requests[0])):
            self._query.profile.uncached_calls = UNCACHED_CALLS
        elif not self._has_failed and self.fetch(requests):
            return
        self._has_failed = True
        raise Restart

    def _exchange(self, requests: list[ReadRequest]) -> bool:
        """Fetch these answers if the method can wait.

        Otherwise leave them in `missed` for the caller, and return False.
        """
        self.missed = requests
        if self._waiting_read is None:
            return False
        fetch = self.begin_fetch()
        return self.finish_fetch(fetch, self._waiting_read(fetch.body, LOCAL, None))

    def begin_fetch(self) -> PendingFetch:
        """The local read for what the method has missed."""
        requests, self.missed = self.missed or [], None
        self.fetches += 1
        return self._read_cache.begin_fetch(fetch_of(requests, None), granted_prefixes(self._client))

    def finish_fetch(self, fetch: PendingFetch, result: bytes | None) -> bool:
        """Take the server's result, and return whether the query can go on."""
        answer = self._read_cache.finish_fetch(fetch, result)
        if answer is None or not self._query.may_read_at(answer.revision):
            return False
        revision = answer.revision
        generation = self._read_cache.generation
        if self.answers and revision != self.revision:
            # A run must see one state, so what it has read has to be the same at the new revision.
            if generation.revision < revision:
                return False
            if any(generation.answer(request, revision) != old for request, old in self.answers.items()):
                return False
        self._generation = generation
        self._has_failed = False  # A task's run was stopped for this fetch, and its next run begins afresh.
        self.note(fetch.query, answer)
        return True
