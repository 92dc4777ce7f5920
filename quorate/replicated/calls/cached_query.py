"""`CachedQuery`: the fast path of a query with a bookmark, which reads from its client's read cache (read_cache.py).

If the cache has all that the method reads, the query makes no request at all. What is missing comes from this host's
server. A thread waits for it inside the method. A task cannot do that, so its method is stopped, the runner calls
`begin_fetch` and `finish_fetch`, and the method runs again.

The server may have moved on meanwhile. Suppose that the query has read the row A at revision 7, and the fetch of B
comes back at revision 9. If A is still the same at 9, the query moves along to 9. If it is not, or if anything else
goes wrong, the run is discarded and a batch runs the query.

The base class (single_fetch.py) runs the method. It keeps what the run has read in `answers`, all of it true at
`revision`, and calls `_miss` for anything else. Its `fetch` calls `_send_fetch`, and hides exceptions from the method.
`_is_stopped` tells it that the run was stopped with `Restart`, so that its result must be discarded.

The cache's present `CacheGeneration` may be used without asking the server until `fresh_until`, which is a few
milliseconds after the server last answered.
"""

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
"""The most fetches that one call makes on this path. A call that needs another is moved to a batch."""
UNCACHED_CALLS: Final = 32
"""After a query has been moved to a batch for its size, so many of its next calls go straight to a batch too."""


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
        # If the cache cannot be used, `revision` stays None, and the query begins with a fetch.
        # Another thread may be updating the generation, and sets its revision before `fresh_until`. We read the two in
        # the opposite order, so that we never take an old revision to be fresh.
        if real_monotonic() < generation.fresh_until:
            revision, at_least = generation.revision, query.at_least
            # The cache must have reached the bookmark, which is `at_least`, and this client's own last write.
            if at_least is not None and revision >= at_least and revision >= read_cache.written:
                self.revision = revision

    @property
    def has_revision(self) -> bool:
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
        # A batch can fetch rows ahead, so a query with many fetches or a long scan is better off there. Only a range
        # is a tuple, and that test spares a single key the call of `is_long_scan`.
        if self.fetches >= FETCHES_MAX or (type(requests[0]) is tuple and is_long_scan(requests[0])):
            self._query.profile.uncached_calls = UNCACHED_CALLS
        elif not self._is_stopped and self.fetch(requests):
            return
        self._is_stopped = True
        raise Restart

    def _send_fetch(self, requests: list[ReadRequest]) -> bool:
        """Fetch these answers if the method can wait.

        Otherwise leave them in `missed` for the caller, and return False.
        """
        self.missed = requests
        if self._waiting_read is None:
            return False
        fetch = self.begin_fetch()
        return self.finish_fetch(fetch, self._waiting_read(fetch.body, LOCAL, None))

    def begin_fetch(self) -> PendingFetch:
        """Prepare the request for what is in `missed`. The caller sends its `body` to this host's server."""
        requests, self.missed = self.missed or [], None
        self.fetches += 1
        return self._read_cache.begin_fetch(fetch_of(requests, None), granted_prefixes(self._client))

    def finish_fetch(self, fetch: PendingFetch, result: bytes | None) -> bool:
        """Put the server's result into the cache and into `answers`, and return whether the query can go on.

        It cannot if the server has not answered, if the server is behind the bookmark, or if the run's earlier reads
        are not known to hold at the new revision.
        """
        answer = self._read_cache.finish_fetch(fetch, result)
        if answer is None or not self._query.may_read_at(answer.revision):
            return False
        revision = answer.revision
        generation = self._read_cache.generation
        if self.answers and revision != self.revision:
            # A run must see one state, so what it has read has to be the same at the new revision. The cache knows
            # that only if it has reached this revision too. It has then dropped each answer that has changed.
            if generation.revision < revision:
                return False
            if any(generation.answer(request, revision) != old for request, old in self.answers.items()):
                return False
        self._generation = generation
        self._is_stopped = False  # A task's run was stopped for this fetch, and its next run begins afresh.
        self.add_answers(fetch.query, answer)
        return True
