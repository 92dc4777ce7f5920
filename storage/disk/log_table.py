"""The table in raft.db that holds Raft's log. Each row is an entry with its checksum.

The anchor is stored elsewhere in raft.db, together with the log's last index, so the caller passes both in. Saving a
snapshot only moves the anchor, and leaves the rows up to it as garbage for later writes, because deleting a long log at
once would block the server.

`load` reads the log, and stops at the first damage. `scan` is slower, and reports all damage.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

from storage.disk.sqlite_file import data_checksum
from storage.errors import CorruptFile

Entry = tuple[bytes, int, int]
"""(data, index, term). Raft's core keeps entries in this order too, so that nothing is converted on the hot path."""

SCHEMA = (
    # data is last: the other columns can then be read without walking the overflow pages of a large entry.
    "CREATE TABLE entries (idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, crc INTEGER NOT NULL, data BLOB NOT NULL)",
)

_GARBAGE_ROWS_MIN = 32
"""Even a small write deletes so many rows of garbage, unless they exceed the limit of bytes."""
_GARBAGE_BYTES = 1 << 20
"""The usual limit of bytes for one deletion of garbage, because SQLite walks all pages of a deleted row."""


class LogTable:
    """The rows of the log. The methods that write do so inside the caller's transaction."""

    def __init__(self, connection: sqlite3.Connection, path: Path) -> None:
        self._connection = connection
        self._path = path

    def append(self, entries: Sequence[Entry]) -> None:
        """Add rows; the caller has checked that they follow the last one."""
        self._connection.executemany(
            "INSERT INTO entries (idx, term, crc, data) VALUES (?, ?, ?, ?)",
            [(index, term, data_checksum(index, term, data), data) for data, index, term in entries],
        )

    def delete_from(self, index: int) -> None:
        """Delete this entry and all after it."""
        self._connection.execute("DELETE FROM entries WHERE idx >= ?", (index,))

    def term_of(self, index: int) -> int | None:
        """The term of an entry, None when there is no such row."""
        row = self._connection.execute("SELECT term FROM entries WHERE idx = ?", (index,)).fetchone()
        return None if row is None else int(row[0])

    def first_row(self, default: int) -> int:
        """The lowest index in the table, garbage included; `default` when it is empty."""
        row = self._connection.execute("SELECT min(idx) FROM entries").fetchone()
        return default if row[0] is None else int(row[0])

    def collect_garbage(
        self, first_row: int, anchor_index: int, appended: Sequence[Entry], rows_min: int = _GARBAGE_ROWS_MIN
    ) -> int:
        """Delete some garbage from `first_row` on, and return the lowest index that is left.

        appended: the entries that the same transaction adds. A large write deletes about a quarter more rows and bytes
        than it adds, so that the garbage shrinks faster than the log grows. At least one row goes, however large it is.
        """
        count = len(appended)
        end = min(first_row + max(rows_min, count + count // 4), anchor_index + 1)
        size_max = max(_GARBAGE_BYTES, sum(len(data) for data, _, _ in appended) * 5 // 4)
        # SQLite stores the length of a blob in its row's header, so this does not read the entries' data.
        rows = self._connection.execute("SELECT idx, length(data) FROM entries WHERE idx < ? ORDER BY idx", (end,))
        size = 0
        for index, length in rows.fetchall():
            size += length
            if size > size_max and index > first_row:
                end = index
                break
        self._connection.execute("DELETE FROM entries WHERE idx < ?", (end,))
        return end

    def load(self, anchor: tuple[int, int], last: tuple[int, int]) -> list[Entry]:
        """The entries after `anchor` up to `last`, which are both (index, term). Raises CorruptFile at an error."""
        entries: list[Entry] = []
        # A starting server may have hundreds of thousands of entries to read. So this loop repeats the tests of
        # `_row_error`, instead of calling it for each row.
        add = entries.append
        index, term = anchor
        with closing(self._rows_after(index)) as rows:
            for row in rows:
                data, number, new_term, crc = row
                if (
                    number != index + 1
                    or type(data) is not bytes
                    or type(new_term) is not int
                    or new_term < term
                    or data_checksum(number, new_term, data) != crc
                ):
                    raise CorruptFile(self._path, _row_error(row, index, term))
                index, term = number, new_term
                add((data, number, new_term))
        if (index, term) != last:
            raise CorruptFile(self._path, _early_end(index, term, last))
        return entries

    def scan(self, anchor: tuple[int, int], last: tuple[int, int]) -> Iterator[tuple[Entry | None, str]]:
        """Yield each row after the anchor with its error, or "". If the log does not end at `last`, None follows."""
        index, term = anchor
        with closing(self._rows_after(index)) as rows:
            for row in rows:
                error = _row_error(row, index, term)
                index = row[1]
                term = term if error else row[2]  # The term of a damaged row must not make the next row look wrong.
                yield row[:3], error
        if (index, term) != last:
            yield None, _early_end(index, term, last)

    def _rows_after(self, index: int) -> sqlite3.Cursor:
        """The rows after an index. Close the cursor even if a check fails, or the connection keeps the file open."""
        return self._connection.execute("SELECT data, idx, term, crc FROM entries WHERE idx > ? ORDER BY idx", (index,))


def _early_end(index: int, term: int, last: tuple[int, int]) -> str:
    return f"the log ends at entry {index} (term {term}) instead of {last[0]}"


def _row_error(row: tuple[object, int, object, int], before: int, term_before: int) -> str:
    """What is wrong with a row that follows the entry with index `before` and term `term_before`; "" if nothing is."""
    data, index, term, crc = row
    if index != before + 1:
        return f"log entry {before + 1} is missing (the next one is {index})"
    if not isinstance(data, bytes) or not isinstance(term, int):
        return f"log entry {index} does not have the type it was written with"
    if data_checksum(index, term, data) != crc:
        return f"log entry {index} does not match its checksum"
    if term < term_before:
        return f"log entry {index} has term {term}, the one before it {term_before}"
    return ""
