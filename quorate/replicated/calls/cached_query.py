"""`CachedQuery`: the short path of a query with a bookmark, which reads what its client has kept (read_cache.py).

What is missing comes from this host's server. A thread waits for it inside the method, while a task's method is stopped
and runs again. If the server has moved on meanwhile, the query moves along, provided that all its answers so far still
hold. Whatever else happens, the run is discarded and a batch runs the query.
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

    read: None if the method cannot wait. Its caller may then use `ask` and `take`.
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
        # A generation sets its time after its revision, so the revision is at least as new as the time says.
        if real_monotonic() < generation.fresh_until:
            revision, at_least = generation.revision, query.at_least
            if at_least is not None and revision >= at_least and revision >= read_cache.written:
                self.revision = revision

    @property
    def has_state(self) -> bool:
        """Whether the query has a revision to read at, so that it may do without a fetch."""
        return self.revision is not None

    def _miss(self, questions: list[ReadRequest]) -> None:
        if (revision := self.revision) is not None and revision <= self._generation.revision:
            missing = []
            for question in questions:
                if (answer := self._generation.answer(question, revision)) is None:
                    missing.append(question)
                else:
                    self.answers[question] = answer
            if not (questions := missing):
                return
        if self.fetches >= FETCHES_MAX or (type(questions[0]) is tuple and is_long_scan(questions[0])):
            self._query.profile.uncached_calls = UNCACHED_CALLS
        elif not self._has_failed and self.fetch(questions):
            return
        self._has_failed = True
        raise Restart

    def _exchange(self, questions: list[ReadRequest]) -> bool:
        self.missed = questions
        if self._waiting_read is None:
            return False
        asked = self.ask()
        return self.take(asked, self._waiting_read(asked.body, LOCAL, None))

    def ask(self) -> PendingFetch:
        """The local read for what the method has missed."""
        questions, self.missed = self.missed or [], None
        self.fetches += 1
        return self._read_cache.ask(fetch_of(questions, None), granted_prefixes(self._client))

    def take(self, asked: PendingFetch, result: bytes | None) -> bool:
        """Take the server's result, and return whether the query can go on."""
        answer = self._read_cache.learn(asked, result)
        if answer is None or not self._query.may_read_at(revision := answer.revision):
            return False
        generation = self._read_cache.generation
        if self.answers and revision != self.revision:
            # A run must see one state, so what it has read has to be the same at the new revision.
            if generation.revision < revision:
                return False
            if any(generation.answer(question, revision) != old for question, old in self.answers.items()):
                return False
        self._generation, self._has_failed = generation, False
        self.note(asked.query, answer)
        return True
