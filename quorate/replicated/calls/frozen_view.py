"""`FrozenView`: a long call's side of the views that servers keep for it (storage/kv/state/read_views.py).

A view only spares a call the limits of the history: a revision names the same state on every server. So each fetch asks
for one, and a server that gets the call after a change of leader opens its own, or answers from its history.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import Final

from quorate.errors import Compacted
from quorate.replicated.calls.links import CountsRefused, IndexUnready, Link, decoded
from storage.kv.messages.commit_protocol import CloseView, CountFetch, Fetch, Fetched, IndexFetch, Unindexed, ViewFetch
from storage.kv.messages.index_entries import index_of, is_lookup
from storage.kv.messages.protocol import encode
from transport.client.errors import BadRequest, ClientError, Refused
from transport.protocol import LOCAL, ForStore

_PLAIN_FETCHES: Final = 3
"""A long call makes so many fetches without a view. Most end then, and save the request that closes it."""


class FrozenView:
    """Sends the fetches of one batch, and asks for a view once they are many or have met a compaction."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._long_fetches = 0
        self._reader = 0
        """Names the view; 0 while none is asked for."""
        self._is_refused = self._is_at_own = self._is_at_leader = False

    @property
    def is_open(self) -> bool:
        """Whether a server may keep a view for this batch."""
        return bool(self._reader)

    def note_long_fetch(self) -> None:
        """Count a fetch that a running method waits for, and ask for a view after a few of them."""
        self._long_fetches += 1
        if self._long_fetches > _PLAIN_FETCHES:
            self._want()

    async def ask_own(self, query: Fetch, consistency: str) -> Fetched | None:
        """Fetch from this host's server; None if it is silent, lacks the revision, or answers with an error."""
        self._is_at_own |= bool(self._reader)
        result = await self._link.read_own(self._encoded(query), consistency)
        try:
            return None if result is None else decoded(result, Fetched)
        except (ClientError, IndexUnready):
            return None

    async def ask_leader(self, query: Fetch) -> Fetched:
        """The leader's answer."""
        try:
            answer: Fetched = decoded(await self._link.read(ForStore(self._encoded(query))), Fetched)
        except Compacted:
            self._want()
            raise
        except (BadRequest, Refused):
            if isinstance(query, CountFetch):
                # This needs the same rights and the same revision. If those are at fault, it raises again.
                await self.ask_leader(Fetch(query.keys, [], [*{*query.named_spans}], query.revision))
                raise CountsRefused from None
            if isinstance(query, IndexFetch):
                # Servers before 0.4.0 know no indexes. If the rest of the fetch is at fault, this raises again.
                pages = [page for page in query.pages if not is_lookup(page[0])]
                await self.ask_leader(Fetch(query.keys, pages, query.counts, query.revision))
                key = next(index_of(page[0]) for page in query.pages if is_lookup(page[0]))
                raise IndexUnready(Unindexed(key, "unavailable")) from None
            if not self._reader:
                raise
            # Servers before 0.4.0 know no views. If the fetch itself is at fault, this raises again.
            answer = decoded(await self._link.read(ForStore(encode(query))), Fetched)
            self._reader, self._is_refused = 0, True
        self._is_at_leader |= bool(self._reader)
        return answer

    async def close(self) -> None:
        """Free the servers' memory. A view that is not closed ends by itself."""
        query = encode(CloseView(self._reader))
        with suppress(ClientError):
            if self._is_at_own:
                await self._link.read_own(query, LOCAL)
            if self._is_at_leader:
                await self._link.read(ForStore(query))

    def _want(self) -> None:
        if not self._reader and not self._is_refused:
            self._reader = 1 + secrets.randbits(52)

    def _encoded(self, query: Fetch) -> bytes:
        if self._reader:
            kind = type(query) if isinstance(query, IndexFetch) else ViewFetch
            return encode(kind(query.keys, query.pages, query.counts, query.revision, self._reader))
        return encode(query)
