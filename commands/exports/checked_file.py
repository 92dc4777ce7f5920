"""Holds the rows of an import's file in a temporary SQLite database.

So the input can be a pipe, memory stays small, and the rows cannot change between their check and their import. The
database also keeps everything else that may be as large as the file. Its tables are:

- `rows`: the file's rows. `is_verbatim` says that the line gave the stored bytes instead of JSON (lines.py).
- `warnings`: the texts to print at the end.
- `blocked`: the rows that were skipped because another row, the `holder`, has one of their unique values.
- `entries`: a dry run's copy of the unique indexes. An entry is a row's indexed values as one text.
- `seen`: scratch space for `has_repeats`.

Several queries skip through the sorted keys. "0" is the character after "/", so replacing the last slash of a prefix by
"0" gives the first key beyond that prefix. For example, "replicated0" ends the keys of all classes.
"""

import sqlite3
from collections.abc import Iterator
from itertools import islice, starmap

from commands.exports.lines import FileRow, LineError
from commands.exports.rows import ExportRow
from storage.kv.messages.layout import ROOT, KeyPath, key_path_of
from storage.kv.messages.protocol import shown

_SCHEMA = """
PRAGMA journal_mode = OFF;
CREATE TABLE rows (key TEXT PRIMARY KEY, value BLOB, deadline INTEGER, line INTEGER, is_verbatim INTEGER);
CREATE TABLE warnings (text TEXT);
CREATE TABLE blocked (key TEXT PRIMARY KEY, holder TEXT, why TEXT, round INTEGER);
CREATE TABLE entries (of_index TEXT, key TEXT, entry TEXT, PRIMARY KEY (of_index, key, entry)) WITHOUT ROWID;
CREATE INDEX by_entry ON entries (of_index, entry);
CREATE TABLE seen (text TEXT);
"""
_TEXTS_AT_ONCE = 5_000


class CheckedFile:
    """The rows, and what an import has to remember about them. Raises sqlite3.OperationalError if the disk is full."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")  # in a file that only its owner can read, and that ends with the process
        self._database.executescript(_SCHEMA)
        self._run = self._database.execute
        self._round = 0
        """How often `unblock` has begun. A row that is blocked again in a round waits for the next one."""

    def close(self) -> None:
        """Remove the database."""
        self._database.close()

    def add(self, lines: Iterator[FileRow]) -> None:
        """Store the rows of these lines. Raises LineError if two lines give different rows for one key."""
        # `table_rows` keeps these two at the line that it has yielded last, which is the culprit if the insert fails.
        number, row = 0, ExportRow("", b"")

        def table_rows() -> Iterator[tuple[object, ...]]:
            nonlocal number, row
            for number, row, is_verbatim, _ in lines:
                # bytearray and int are faster, because sqlite3 looks for an adapter for each bytes and bool.
                yield row.key, bytearray(row.value), row.deadline, number, int(is_verbatim)

        # A key that comes twice stops the insert, but OR FAIL keeps the rows before it. If both lines say the same, a
        # new `table_rows` goes on with the rest of `lines`.
        while True:
            try:
                self._database.executemany("INSERT OR FAIL INTO rows VALUES (?, ?, ?, ?, ?)", table_rows())
                break
            except sqlite3.IntegrityError:
                *first, first_line, _ = self._run("SELECT * FROM rows WHERE key = ?", (row.key,)).fetchone()
            if ExportRow(*first) != row:
                raise LineError(
                    number,
                    f"line {first_line} already has a different row for {shown(row.key)}. Remove one of the two lines",
                )

    def lines(self) -> Iterator[tuple[int, str, bytes, bool]]:
        """The number, key, value and `is_verbatim` of each line, in the order of the file."""
        return self._run("SELECT line, key, value, is_verbatim FROM rows ORDER BY rowid")

    def may_have_lost_value(self, row: ExportRow) -> bool:
        """Whether a row's line has `"value": null`, as it does after a filter has removed its "text" or "base64"."""
        query = "SELECT is_verbatim FROM rows WHERE key = ?"
        return row.value == b"null" and self._run(query, (row.key,)).fetchone() != (1,)

    def set_value(self, key: str, value: bytes) -> None:
        """Give a row another value."""
        self._run("UPDATE rows SET value = ? WHERE key = ?", (value, key))

    def instances(self) -> Iterator[str]:
        """Yield the prefix of each instance that has rows. It reads only one key of each instance."""
        query, start = "SELECT min(key) FROM rows WHERE key >= ? AND key < 'replicated0'", ROOT
        while key := self._run(query, (start,)).fetchone()[0]:
            if key_path := key_path_of(key):
                yield key_path.folder
            # Go on after this instance, or just after a key that holds no data of an instance.
            start = key_path.folder[:-1] + "0" if key_path else key + "\0"

    def warn(self, text: str) -> None:
        """Keep a warning until the progress is no longer shown."""
        self._run("INSERT INTO warnings VALUES (?)", (text,))

    def warnings(self) -> Iterator[str]:
        """What `warn` was told."""
        return (text for (text,) in self._run("SELECT text FROM warnings ORDER BY rowid"))

    def rows(self, folder: str) -> Iterator[ExportRow]:
        """The rows of a prefix that ends in a slash, in the order of their keys."""
        return self.between(folder, folder[:-1] + "0")

    def between(self, start: str, end: str = "") -> Iterator[ExportRow]:
        """The rows from `start` up to but not including `end`, in the order of their keys. "" is no end."""
        query = "SELECT key, value, deadline FROM rows WHERE key >= ? AND key < ? ORDER BY key"
        # Without an end, we compare with an empty blob, because SQLite sorts every blob after every text.
        return starmap(ExportRow, self._run(query, (start, end or b"")))

    def tables_over(self, rows: int) -> Iterator[KeyPath]:
        """Yield one key path for each table that has more than `rows` rows, in order, without reading all rows."""
        query, start = "SELECT key FROM rows WHERE key >= ? ORDER BY key LIMIT 1 OFFSET ?", ""
        while found := self._run(query, (start, rows)).fetchone():
            # We have skipped `rows` keys from `start`, and there are three cases. If the key there is not in a table,
            # we go on from that key. If its table begins after `start`, we count again from the table's beginning.
            # Otherwise all skipped keys were in that table, so it is large enough.
            key_path = key_path_of(found[0])
            if not key_path or not key_path.is_row:
                start = found[0]
            elif start < key_path.table:
                start = key_path.table
            else:
                yield key_path
                start = key_path.table[:-1] + "0"

    def has_repeats(self, texts: Iterator[str]) -> bool:
        """Whether any text comes twice, even among more texts than fit into memory.

        The table has no index, because one sort at the end is quicker than an index that outgrows the cache.
        """
        self._run("DELETE FROM seen")
        while batch := [*islice(texts, _TEXTS_AT_ONCE)]:
            if len({*batch}) < len(batch):
                return True
            self._database.executemany("INSERT INTO seen VALUES (?)", zip(batch))
        return bool(self._run("SELECT 1 FROM seen GROUP BY text HAVING count(*) > 1 LIMIT 1").fetchall())

    # --- rows whose unique value is taken -----------------------------------------------------------------------------

    def block(self, key: str, holder: str, why: str) -> None:
        """Note that the row `key` is skipped, because the row `holder` has its value in the index that `why` names."""
        self._run("INSERT INTO blocked VALUES (?, ?, ?, ?)", (key, holder, why, self._round))

    def blocked(self) -> Iterator[tuple[str, str, str]]:
        """What `block` was told."""
        return self._run("SELECT key, holder, why FROM blocked ORDER BY key")

    def unblock(self, most: int) -> Iterator[list[ExportRow]]:
        """Remove the blocked rows from that list, and yield them for another try, in groups of at most `most`.

        If A waits for a value of B, and B for one of C, they form a chain. A chain is yielded as one group if it fits,
        because rows that swap their values can only be written together.
        """
        self._round += 1
        # The query is completed below, with "> ?" to find the start of the next chain, and with "= ?" to find a holder.
        query = "SELECT key, holder FROM blocked WHERE round < ? AND key "
        row_query = "SELECT key, value, deadline FROM rows WHERE key = ?"
        last = ""
        while found := self._run(query + "> ? ORDER BY key LIMIT 1", (self._round, last)).fetchone():
            last, chain = found[0], list[str]()
            # We follow the holders while they are blocked too. Each row is deleted on the way, so a cycle ends as well.
            while found:
                chain.append(found[0])
                self._run("DELETE FROM blocked WHERE key = ?", found[:1])
                found = self._run(query + "= ?", (self._round, found[1])).fetchone()
            # The chain's end goes first, because that frees the values for the rest.
            while chain:
                yield [ExportRow(*self._run(row_query, (key,)).fetchone()) for key in chain[-most:]]
                del chain[-most:]

    # --- indexes as they would be, for a dry run ----------------------------------------------------------------------

    def enter(self, index: str, key: str, entries: list[str], *, replaces: bool = True) -> None:
        """Set a row's entries in the copy of an index.

        Without `replaces`, a row that the copy has already stays as it is. That is for the store's rows, which must not
        undo what the dry run has pretended to write.
        """
        of_row = "FROM entries WHERE of_index = ? AND key = ?"
        if replaces:
            self._run(f"DELETE {of_row}", (index, key))
        elif self._run(f"SELECT 1 {of_row}", (index, key)).fetchone():
            return
        # A row without entries gets an empty one, so that the check above finds the row.
        for entry in entries or [""]:
            self._run("INSERT INTO entries VALUES (?, ?, ?)", (index, key, entry))

    def holders(self, index: str, entry: str, most: int) -> list[str]:
        """The keys of at most `most` rows that have an entry in the copy of an index."""
        query = "SELECT key FROM entries INDEXED BY by_entry WHERE of_index = ? AND entry = ? LIMIT ?"
        return [key for (key,) in self._run(query, (index, entry, most))]
