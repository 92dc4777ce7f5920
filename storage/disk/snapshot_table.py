"""The three tables in raft.db that hold snapshots.

    chunks     the chunks of all snapshots
    snapshot   one row that describes the snapshot in force, which replaces the beginning of the log
    arriving   one row that says how much of a leader's snapshot has arrived, so that a restart can resume the transfer

Every snapshot gets a new series, so the chunks of an unfinished snapshot never mix with those in force. A chunk's id is
(series << 20) + its number. So each snapshot is one range of ids, and putting it in force changes only the row in
`snapshot`. Garbage is deleted a few chunks at a time, because deleting a large snapshot at once would block the server.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from msgspec import Struct
from msgspec.structs import astuple

from storage.disk.sqlite_file import data_checksum, row_checksum
from storage.errors import CorruptFile, InvalidWriteError

SCHEMA = (
    (
        "CREATE TABLE snapshot (one INTEGER PRIMARY KEY CHECK (one = 1), series INTEGER NOT NULL, idx INTEGER NOT NULL,"
        " term INTEGER NOT NULL, configuration BLOB NOT NULL, chunks INTEGER NOT NULL, size INTEGER NOT NULL,"
        " crc INTEGER NOT NULL)"
    ),
    "CREATE TABLE chunks (id INTEGER PRIMARY KEY, crc INTEGER NOT NULL, data BLOB NOT NULL)",
    (
        "CREATE TABLE arriving (one INTEGER PRIMARY KEY CHECK (one = 1), series INTEGER NOT NULL,"
        " leader TEXT NOT NULL, idx INTEGER NOT NULL, term INTEGER NOT NULL, chunks INTEGER NOT NULL,"
        " arrived INTEGER NOT NULL, size INTEGER NOT NULL, crc INTEGER NOT NULL)"
    ),
)

CHUNKS_MAX = 1 << 20
_SERIES_SHIFT = 20
_GARBAGE_CHUNKS = 4


class SnapshotRow(Struct, frozen=True):
    """The description of a snapshot."""

    series: int
    index: int
    term: int
    configuration: bytes
    chunks: int
    """How many chunks it has."""
    size: int
    """The bytes of all chunks."""


class SnapshotSource(Struct, frozen=True):
    """Identifies a leader's snapshot. Two servers cut the same state into different chunks, which must never mix."""

    leader: str
    """The id of the server that sends it."""
    index: int
    term: int
    """The term of the entry at `index`."""
    chunks: int
    """How many chunks it has in all."""


class StagedChunks(Struct, frozen=True):
    """How much of an unfinished snapshot is stored: the number of its chunks so far, and their bytes."""

    series: int = 0
    """The series of its chunks, or 0 if there is no such snapshot."""
    chunks: int = 0
    size: int = 0
    source: SnapshotSource | None = None
    """None for a snapshot that this server makes."""


class SnapshotTable:
    """The rows of the snapshot. The writing methods work inside the caller's transaction."""

    def __init__(self, connection: sqlite3.Connection, path: Path) -> None:
        self._connection = connection
        self._path = path

    def describe(self) -> SnapshotRow | None:
        """The snapshot in force, None when there is none. Raises CorruptFile when its row is damaged."""
        found = self._connection.execute(
            "SELECT series, idx, term, configuration, chunks, size, crc FROM snapshot"
        ).fetchone()
        if found is None:
            return None
        if row_checksum(*found[:-1]) != found[-1]:
            raise CorruptFile(self._path, "the description of the snapshot does not match its checksum")
        return SnapshotRow(*found[:-1])

    def put_chunk(self, series: int, number: int, chunk: bytes) -> None:
        """Keep one chunk of a series."""
        if number >= CHUNKS_MAX:
            raise InvalidWriteError(f"a snapshot has at most {CHUNKS_MAX} chunks")
        chunk_id = (series << _SERIES_SHIFT) + number
        # The checksum covers the id, so that a chunk under the wrong id counts as damaged. The 0 stands where a log
        # entry has its term.
        self._connection.execute(
            "INSERT INTO chunks (id, crc, data) VALUES (?, ?, ?)", (chunk_id, data_checksum(chunk_id, 0, chunk), chunk)
        )

    def put_in_force(self, row: SnapshotRow) -> None:
        """Put a snapshot in force, after all its chunks are stored."""
        fields = (row.series, row.index, row.term, row.configuration, row.chunks, row.size)
        self._connection.execute(
            "INSERT OR REPLACE INTO snapshot (one, series, idx, term, configuration, chunks, size, crc) "
            "VALUES (1, ?, ?, ?, ?, ?, ?, ?)",
            (*fields, row_checksum(*fields)),
        )

    def put_arriving(self, staging: StagedChunks) -> None:
        """Record how much of a leader's snapshot has arrived. A staging without a source removes that row."""
        source = staging.source
        if source is None:
            self._connection.execute("DELETE FROM arriving")
            return
        # The column `chunks` is the total from `source`, and `arrived` is how many of them are stored.
        fields = (staging.series, *astuple(source), staging.chunks, staging.size)
        self._connection.execute(
            "INSERT OR REPLACE INTO arriving (one, series, leader, idx, term, chunks, arrived, size, crc)"
            " VALUES (1, ?, ?, ?, ?, ?, ?, ?, ?)",
            (*fields, row_checksum(*fields)),
        )

    def arriving(self) -> StagedChunks:
        """How much of a leader's snapshot has arrived. Raises CorruptFile if a chunk is missing or the row damaged."""
        found = self._connection.execute(
            "SELECT series, leader, idx, term, chunks, arrived, size, crc FROM arriving"
        ).fetchone()
        if found is None:
            return StagedChunks()
        if row_checksum(*found[:-1]) != found[-1]:
            raise CorruptFile(self._path, "the description of the arriving snapshot does not match its checksum")
        series, *source, chunks, size, _ = found
        low = series << _SERIES_SHIFT
        # Check the last id, the count and the size of the chunks that have arrived. SQLite stores the length of a blob
        # in its row's header, so this does not read the chunks themselves.
        there = self._connection.execute(
            "SELECT max(id), count(*), sum(length(data)) FROM chunks WHERE id >= ? AND id < ?", (low, low + CHUNKS_MAX)
        ).fetchone()
        if there != (low + chunks - 1, chunks, size):
            raise CorruptFile(self._path, "a chunk of the arriving snapshot is missing, or is not as long as it was")
        return StagedChunks(series, chunks, size, SnapshotSource(*source))

    def last_series(self) -> int:
        """The highest series that has a chunk, garbage included; 0 when there is none."""
        row = self._connection.execute("SELECT max(id) FROM chunks").fetchone()
        return 0 if row[0] is None else int(row[0]) >> _SERIES_SHIFT

    def collect_garbage(self, kept: set[int]) -> bool:
        """Delete a few chunks of a series that is not in `kept`, and return whether there may be more garbage."""
        garbage = self._garbage_series(kept)
        if garbage is None:
            return False
        low, high = garbage << _SERIES_SHIFT, (garbage + 1) << _SERIES_SHIFT
        self._connection.execute(
            "DELETE FROM chunks WHERE id IN (SELECT id FROM chunks WHERE id >= ? AND id < ? LIMIT ?)",
            (low, high, _GARBAGE_CHUNKS),
        )
        return True

    def _garbage_series(self, kept: set[int]) -> int | None:
        """The lowest series that has chunks and is not in `kept`, or None."""
        # This jumps from one series to the next with a look-up in the index, so it never walks through the chunks.
        chunk_id = 0
        while True:
            row = self._connection.execute("SELECT min(id) FROM chunks WHERE id >= ?", (chunk_id,)).fetchone()
            if row[0] is None:
                return None
            series = int(row[0]) >> _SERIES_SHIFT
            if series not in kept:
                return series
            chunk_id = (series + 1) << _SERIES_SHIFT

    def read(self, row: SnapshotRow, number: int) -> bytes:
        """One chunk of a snapshot. Raises CorruptFile at an error."""
        chunk_id = (row.series << _SERIES_SHIFT) + number
        found = self._connection.execute("SELECT id, crc, data FROM chunks WHERE id = ?", (chunk_id,)).fetchone()
        if found is None:
            raise CorruptFile(self._path, f"chunk {number} of the snapshot at {row.index} is missing")
        chunk, error = _checked(row, number, found)
        if error:
            raise CorruptFile(self._path, error)
        return chunk

    def scan(self, row: SnapshotRow) -> Iterator[str]:
        """Yield the error of each chunk of a snapshot, or "". Another error follows if their count or size is wrong."""
        low = row.series << _SERIES_SHIFT
        span = (low, low + CHUNKS_MAX)
        count = size = 0
        with closing(
            self._connection.execute("SELECT id, crc, data FROM chunks WHERE id >= ? AND id < ? ORDER BY id", span)
        ) as rows:
            for found in rows:
                chunk, error = _checked(row, found[0] - low, found)
                if not error and found[0] != low + count:
                    error = f"chunk {count} of the snapshot at {row.index} is missing"
                count += 1
                size += len(chunk)
                yield error
        if (count, size) != (row.chunks, row.size):
            yield f"the snapshot at {row.index} has {count} of {row.chunks} chunks, {size} of {row.size} bytes"


def _checked(row: SnapshotRow, number: int, found: tuple[int, int, object]) -> tuple[bytes, str]:
    """The bytes of a chunk, and its error ("" for none)."""
    chunk_id, crc, data = found
    if not isinstance(data, bytes) or data_checksum(chunk_id, 0, data) != crc:
        return b"", f"chunk {number} of the snapshot at {row.index} does not match its checksum"
    return data, ""
