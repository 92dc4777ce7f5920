"""Fills a table that has neither rows nor indexes, without looking up any key or value.

The importer has made sure that the file has no unique value twice, so only another writer could make a duplicate. Each
commit therefore checks that no other writer has come, by two conditions:

- The table still has no index. A call that writes a unique value defines its index first.
- The table has only our rows. This notices another import, and a call that has scanned the table instead of using an
  index. Such a scan works only up to ROWS_READ_MAX rows.

If a condition fails, the importer writes the remaining rows in the ordinary way.
"""

from msgspec.structs import replace

from commands.exports.import_client import ImportClient, range_of
from storage.kv.messages.commit_protocol import ROWS_READ_MAX, TimedCommit
from storage.kv.messages.keys import key_bytes
from storage.kv.messages.layout import KeyPath
from transport.client.errors import TooLarge


class BulkLoad:
    """The load of one table, in the order of its keys. Call `can_begin` first, and stop when `add` returns False."""

    def __init__(self, store: ImportClient, key_path: KeyPath) -> None:
        self._store, self._key_path = store, key_path
        self._table, self._indexes = range_of(key_path.table), range_of(key_path.index_folder)
        self._rows = 0
        """How many rows have been loaded. If the table has exactly so many, nobody else has added one."""
        self._revision = 0
        """The revision since which the next commit's conditions must have held."""

    def can_begin(self) -> bool:
        """Whether the table is still untouched, and the key file covers all of it."""
        if any(self._store.why_not("write", folder) for folder in (self._key_path.table, self._key_path.index_folder)):
            return False
        # Asking for the deadlines of no keys gives just the store's revision.
        self._revision = self._store.deadlines([]).header.revision
        return not any(rows for rows, _ in self._store.pages([self._table, self._indexes], 1))

    def add(self, commit: TimedCommit) -> bool:
        """Make the writes of a commit. Returns False, with nothing written, if another writer has come."""
        # Each condition is a range with the number of rows that it must have. The servers check `scans` for any change
        # since `revision`, but `counts` only for that number. A commit may scan at most ROWS_READ_MAX rows, so beyond
        # that we count the loaded rows, and scan only the empty part of the table that is still ahead.
        start, end = self._table
        loaded = start, end, self._rows
        ahead = min(commit.writes, key=key_bytes), end, 0
        scans = [(*self._indexes, 0), loaded if self._rows <= ROWS_READ_MAX else ahead]
        try:
            if self._store.commit(replace(commit, revision=self._revision, scans=scans, counts=[loaded])):
                return False
        except TooLarge:  # A call has defined an index of a list, and these rows have too many items for one commit.
            return False
        self._revision, self._rows = self._store.revision, self._rows + len(commit.writes)
        return True
