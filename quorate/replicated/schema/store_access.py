"""The requests with which a check of a class (store_check.py) reads and writes the store, in all instances."""

from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import suppress
from time import monotonic
from typing import Final

from quorate.client import Client
from quorate.errors import StoreFull
from quorate.internals import granted_prefixes
from quorate.replicated.calls.early_builds import class_prefix
from quorate.replicated.calls.links import decoded
from quorate.replicated.schema.class_schema import ClassSchema
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import Fetch, Fetched, PageRequest, Range, Rows
from storage.kv.messages.layout import KeyPath, key_path_of
from storage.kv.messages.protocol import Answered, Delete, Put, encode, txn
from transport.protocol import ForStore
from transport.telemetry.logs import logger

PAGE_ROWS: Final = 500
INDEXES_AT_ONCE: Final = 32
"""A class may have thousands of instances, so one request, or one round of searches, covers only so many indexes."""
_FIRST_PROGRESS_S: Final = 1.0
_PROGRESS_S: Final = 5.0

_log = logger("quorate.calls")


class StoreAccess:
    """The requests of one check.

    declared: the class of this process.
    prefix: the prefix of the keys of one instance of the class.
    """

    def __init__(self, client: Client, declared: ClassSchema, prefix: str, *, is_stale: bool) -> None:
        self._client, self._declared = client, declared
        self.is_stale = is_stale
        """Whether reads go to one server's copy, which needs no quorum."""
        of_class = class_prefix(prefix)
        self.scope = of_class if of_class.startswith(granted_prefixes(client)) else prefix
        """The prefix whose rows are checked: that of all instances, unless the client may read only its own."""
        self.heard_at = monotonic()
        """When the servers last answered."""
        self._progress_at = monotonic() + _FIRST_PROGRESS_S

    async def instances(self) -> list[str]:
        """The prefixes of the instances that have stored anything, in order."""
        return [*{path.folder: None async for _, path, _ in self.values(())}]

    async def tables(self) -> list[KeyPath]:
        """The tables of all instances that have rows."""
        return [*{path.table: path async for _, path, _ in self.values(()) if path.is_row}.values()]

    async def values(self, fields: Collection[str]) -> AsyncIterator[tuple[str, KeyPath, bytes]]:
        """Yield the key, its parts and the value of all that is stored in these fields, in all instances.

        Of any other table, this yields at least one row and skips the rest, so without any fields it lists the
        instances and tables. The caller may remove fields from the collection while it loops.
        """
        start, end = self.scope, prefix_end(self.scope)
        while True:
            [(rows, has_more)] = await self.first_pages([(start, end)])
            path = None
            for key, value in rows:
                if path := key_path_of(key):
                    yield key, path, value
            if not has_more:
                return
            last_key, _ = rows[-1]
            start = last_key + "\0"
            if path and path.is_row and path.field not in fields:
                start = prefix_end(path.table)  # The page ends in a table that nobody asks for, so we skip its rest.
            if monotonic() >= self._progress_at:
                await self._show_progress(start)

    async def _show_progress(self, reached: str) -> None:
        """Log how far the check is. It is a warning, so that a program without any logging setup shows it too."""
        self._progress_at = monotonic() + _PROGRESS_S
        spans = [(self.scope, reached), (self.scope, prefix_end(self.scope))]
        done, total = await self.count(spans)
        message = "the first calls of %s wait while this release is checked against the stored data: %d of %d keys"
        _log.warning(message, self._declared.entry.by, done, total)

    async def write(self, writes: dict[str, bytes | None]) -> None:
        """Put these keys, and delete those whose value is None."""
        for batch in batches([*writes], INDEXES_AT_ONCE):
            pairs = [(key, writes[key]) for key in batch]
            steps = [Delete(key) if value is None else Put(key, value) for key, value in pairs]
            # If the store is too full for an index, calls scan the table instead, which keeps new values unique too.
            # `decoded` raises the error that the answer may hold.
            with suppress(StoreFull):
                decoded(await Client.propose(self._client, ForStore(txn([], steps))), Answered)
                self.heard_at = monotonic()

    async def count(self, spans: list[Range]) -> list[int]:
        """Return the number of keys in each range."""
        return (await self.fetch(Fetch(keys=[], pages=[], counts=spans))).counts

    async def first_pages(self, spans: list[Range]) -> list[Rows]:
        """Return for each range its first keys with their values, and whether more follow."""
        pages = [ascending(start, end, PAGE_ROWS) for start, end in spans]
        return (await self.fetch(Fetch(keys=[], pages=pages, counts=[]))).pages

    async def fetch(self, query: Fetch) -> Fetched:
        """Read from the leader, or from one server's copy if the check is stale.

        We call the methods of the class `Client`, so that a test which wraps its own client's `read` sees only its own
        requests.
        """
        request = ForStore(encode(query))
        if self.is_stale:
            result = (await Client.read_stale(self._client, request)).answer
        else:
            result = await Client.read(self._client, request)
        self.heard_at = monotonic()
        answer: Fetched = decoded(result, Fetched)
        return answer


def ascending(start: str, end: str, limit: int) -> PageRequest:
    """Return the request for the first `limit` rows of a range, in rising order."""
    return start, end, False, limit


def batches[T](items: list[T], size: int) -> Iterator[list[T]]:
    """Cut a list into parts of up to this size."""
    return (items[at : at + size] for at in range(0, len(items), size))
