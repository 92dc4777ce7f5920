"""`ReadSnapshot`: keeps the revision of a long call readable while other calls go on writing.

A call reads all its rows at one revision, but a server soon compacts old revisions, and a fetch at one of those raises
Compacted. So a batch can ask the server to keep a view of its revision (storage/kv/state/read_views.py). It does that
after a few fetches of a long call, or once it has lost a revision. The `Fetcher` sends all fetches of a batch through
this class, and the batch calls `close` at its end.

There is no request that opens a view. From then on, each fetch simply carries the view's id, and whichever server gets
it opens the view unless it has it. So both the leader and the local server may have one. Correctness depends on
neither, because a revision names the same state on every server.
"""

import secrets
from contextlib import suppress
from time import monotonic
from typing import Final

from msgspec.structs import replace

from quorate.errors import Compacted
from quorate.replicated.calls.links import BatchLink, IndexUnready, decoded
from storage.kv.messages.commit_protocol import CloseView, Fetch, Fetched
from storage.kv.messages.protocol import encode
from transport.client.errors import ClientError
from transport.client.own_server import PROBE_S
from transport.protocol import LOCAL, ForStore

_PLAIN_FETCHES: Final = 3
"""A long call makes so many fetches without a view. Most calls end by then, and save the request that closes one."""
_LOCAL_WAIT_S: Final = 3 * PROBE_S
"""How long a call waits for the local server if that has its view. The client leaves a silent server out, and tries it
again only every PROBE_S."""
_LOCAL_POLL_S: Final = 0.05


class ReadSnapshot:
    """Sends the fetches of one batch, and asks for a view once they are many or have met a compaction."""

    def __init__(self, link: BatchLink) -> None:
        self._link = link
        self._long_fetches = 0
        self._view_id = 0
        """A random number that names the view, or 0 while none is asked for."""
        self._is_at_local = self._is_at_leader = False
        """Which servers may have opened the view, and so must be told to close it."""
        self._local_revision: int | None = None
        """The revision of the view that this host's server keeps for a long call, as far as the client knows."""

    @property
    def is_open(self) -> bool:
        """Whether a server may keep a view for this batch."""
        return bool(self._view_id)

    def note_long_fetch(self) -> None:
        """Count a fetch that a running method waits for, and ask for a view after a few of them."""
        self._long_fetches += 1
        if self._long_fetches > _PLAIN_FETCHES:
            self._want_view()

    async def ask_local(self, query: Fetch, consistency: str) -> Fetched | None:
        """Fetch from this host's server; None if it is silent, lacks the revision, or answers with an error."""
        self._is_at_local |= bool(self._view_id)  # The server may open the view even if its answer does not come.
        result = await self._link.read_from_local_server(self._encoded(query), consistency)
        if result is None:
            return None
        try:
            answer: Fetched = decoded(result, Fetched)
        except ClientError, IndexUnready:
            # A server that answers with an error is not worth waiting for.
            self._local_revision = None
            return None
        if self._view_id and self._long_fetches:  # Only a long call, which is alone, will wait for this view.
            self._local_revision = answer.revision
        return answer

    async def _wait_for_local(self, query: Fetch) -> Fetched | None:
        """Keep asking the local server, provided that it has a view of the query's revision. None if that fails.

        A short pause of that server should not make a long call start over.
        """
        until = monotonic() + _LOCAL_WAIT_S
        while query.revision is not None and query.revision == self._local_revision and monotonic() < until:
            await self._link.sleep(_LOCAL_POLL_S)
            if answer := await self.ask_local(query, LOCAL):
                return answer
        return None

    async def ask_leader(self, query: Fetch) -> Fetched:
        """Fetch from the leader. If the leader lacks the revision, fall back on the view at this host's server.

        If the revision is gone there too, this raises Compacted, and the call's next attempt asks for a view at once.
        """
        try:
            answer: Fetched = decoded(await self._link.read(ForStore(self._encoded(query))), Fetched)
        except Compacted:
            if from_view := await self._wait_for_local(query):
                return from_view
            self._want_view()
            raise
        self._is_at_leader |= bool(self._view_id)
        return answer

    async def close(self) -> None:
        """Free the servers' memory. A view that is not closed ends by itself."""
        query = encode(CloseView(self._view_id))
        with suppress(ClientError):
            if self._is_at_local:
                await self._link.read_from_local_server(query, LOCAL)
            if self._is_at_leader:
                await self._link.read(ForStore(query))

    def _want_view(self) -> None:
        if not self._view_id:
            self._view_id = 1 + secrets.randbits(52)  # 0 would mean no view.

    def _encoded(self, query: Fetch) -> bytes:
        return encode(replace(query, reader=self._view_id) if self._view_id else query)
