"""`Fetcher`: brings rows into a batch's snapshot, and knows whether that snapshot is fresh."""

from __future__ import annotations

from itertools import islice
from typing import Final

from quorate.replicated.call import Call
from quorate.replicated.contention import Contender
from quorate.replicated.links import Link, decoded
from quorate.replicated.snapshot import Question, Snapshot, fetch_of
from storage.kv.commit_protocol import Fetched
from storage.kv.protocol import encode
from transport.protocol import ForStore

_HOT_QUESTIONS: Final = 32


class Cache:
    """What one batch leaves to the next batch of the same instance."""

    def __init__(self, scope: str) -> None:
        self.contender = Contender(scope)
        self.snapshot = Snapshot()
        self.is_trusted = True
        """False while others keep changing its rows: a fetch is then cheaper than a lost commit."""
        self.hot: list[Question] = []
        """What both of the last two batches read. It is fetched before it is missed."""
        self._last_used: set[Question] = set()

    def end_batch(self) -> None:
        """Note what is hot, and drop what is over the limits."""
        used = self.snapshot.used
        self.hot = [*islice(used & self._last_used, _HOT_QUESTIONS)]
        self._last_used = used if len(used) <= 1_024 else set()
        self.snapshot.trim()


class Fetcher:
    """The fetches of one batch."""

    def __init__(self, link: Link, cache: Cache) -> None:
        self._link, self._cache, self._snapshot = link, cache, cache.snapshot
        self.is_fresh = False
        """Whether the snapshot was fetched after all calls of the batch began."""

    def begin_attempt(self) -> None:
        """Have the next fetch move to the present."""
        self.is_fresh = False

    def is_settled(self, calls: list[Call]) -> bool:
        """Whether these calls, which lack no row, need no further fetch."""
        if self.is_fresh:
            return True
        is_blind = not (self._snapshot.used or self._snapshot.guessed)
        return (is_blind or self._cache.is_trusted) and all(call.transaction.writes for call in calls)

    async def fetch(self, calls: list[Call]) -> bool:
        """Fetch what these calls missed, and make the snapshot fresh; returns whether the runs so far still hold."""
        snapshot = self._snapshot
        for call in calls:
            call.fetches += 1
        if self.is_fresh:
            query = fetch_of(snapshot.missed, snapshot.revision)
        else:
            query = fetch_of([*snapshot.missed, *snapshot.used, *snapshot.guessed, *self._cache.hot], None)
        holds = snapshot.learn(query, decoded(await self._link.read(ForStore(encode(query))), Fetched))
        if not self.is_fresh and (snapshot.used or snapshot.guessed):
            self._cache.is_trusted = holds
        self.is_fresh = True
        return holds
