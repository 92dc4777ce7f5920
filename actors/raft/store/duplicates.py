"""Names the duplicates in unique indexes, for `health`.

The store refuses new duplicates, so each index is searched only once, after it has become unique or has been loaded
(storage/kv/tables/unique.py). The search pauses between its steps, because nothing waits for it.

Duplicates can exist because an index may become unique after its rows were written. Indexes in which some were found
are checked again after the store has changed, so that the warning ends when they are removed.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from actors.runtime.actor import Context
from storage.errors import DamagedPageError
from storage.kv.state.keyspace import Keyspace
from storage.kv.tables.unique import DuplicateSearch

_PAUSE_S: Final = 0.02
_LOOK_S: Final = 1.0


class DuplicateWatch:
    """The search of one server. keyspace: gives the store, or None while the store is loading."""

    def __init__(self, context: Context, keyspace: Callable[[], Keyspace | None]) -> None:
        self._context, self._keyspace = context, keyspace
        self._search: DuplicateSearch | None = None
        self._is_searching = False
        self._look_at, self._revision = 0.0, 0
        """When `tick` next looks for work, and the store's revision at its last look."""

    def tick(self, now: float) -> None:
        """Search the indexes that are new, and those with duplicates if the store has changed."""
        if now < self._look_at or self._is_searching:
            return
        self._look_at = now + _LOOK_S
        if (keys := self._keyspace()) is None:
            self._search = None
            return
        # A snapshot or a restore may have replaced the store, and then the search begins anew.
        if self._search is None or not self._search.is_of(keys):
            self._search = DuplicateSearch(keys)
        if keys.revision != self._revision:
            self._revision = keys.revision
            self._search.look_again(keys)
        if self._search.has_work(keys):
            self._is_searching = True
            self._context.spawn(self._run(self._search), name="duplicates")

    async def _run(self, search: DuplicateSearch) -> None:
        try:
            with suppress(DamagedPageError):  # The Raft actor sees that too, and puts the store in quarantine.
                while (keys := self._keyspace()) and search.has_work(keys):
                    search.step(keys)
                    del keys  # If a snapshot replaces the store during the pause, the old one must not stay in memory.
                    await asyncio.sleep(_PAUSE_S)
        finally:
            self._is_searching = False

    def warnings(self, prefixes: tuple[str, ...]) -> list[str]:
        """A line about the duplicates, if there are any.

        `prefixes` are those of the keys that the asking client may read. The line gives rows as an example only if the
        client may read them.
        """
        found = [*self._search.found.values()] if self._search else []
        if not found:
            return []
        line = "rows share a value in " + ("a unique index" if len(found) == 1 else f"{len(found)} unique indexes")
        for duplicates in found:
            if all(row.startswith(prefixes) for row in duplicates.rows):
                line += f", such as {' and '.join(map(repr, duplicates.rows))} in the index on {duplicates.attributes}"
                break
        return [f"{line}. Change or delete all but one of those rows; the index's duplicates() lists them"]
