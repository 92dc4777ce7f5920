"""raft.db holds the term, vote, log and snapshot, which a server must never forget.

Each write is one transaction, and is on disk when `RaftDb.write` returns. Each write is also checked against the
invariants that need no other server (Raft, figures 2 and 3). The term never falls, and has only one vote. The entries
have no gaps, and their terms never fall. A committed entry is never truncated, and no `write` changes the cluster id
once it is set. A write that would break an invariant raises InvalidWriteError, because it reveals a bug, and stopping
is safer than storing it.

`JournalState` is the one row that describes the log, and each of its methods checks one kind of change. A write has two
halves, so that a thread can do the slow one: `prepare_write` runs the SQL statements, and returns a `Commit`, a
function that ends the transaction and waits for the disk. The fields of `RaftDb` change only after that, so a failed
transaction leaves them as they were.

In `fold_log` and `has_long_log`, the log is the WAL. `commit_index`, `committed` and `write.commit` are about Raft's
commit of an entry, whereas every other commit is that of a transaction.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import astuple, replace

from storage.disk.log_table import SCHEMA as LOG_SCHEMA
from storage.disk.log_table import Entry, LogTable
from storage.disk.raft_messages import HardState, RaftLoaded, RaftWrite, SnapshotSave
from storage.disk.snapshot_store import SnapshotSet, SnapshotStore
from storage.disk.snapshot_table import SCHEMA as SNAPSHOT_SCHEMA
from storage.disk.snapshot_table import SnapshotRow, StagedChunks
from storage.disk.sqlite_file import Commit, FreeSpace, SqliteFile, errors_of, row_checksum
from storage.errors import CorruptFile, InvalidWriteError
from storage.levels import LEVEL

# --- the journal's state ----------------------------------------------------------------------------------------------

SCHEMA = (
    (
        "CREATE TABLE state (one INTEGER PRIMARY KEY CHECK (one = 1), server_id TEXT NOT NULL, cluster_id TEXT NOT NULL"
        ", term INTEGER NOT NULL, voted_for TEXT, commit_index INTEGER NOT NULL, anchor_index INTEGER NOT NULL,"
        " anchor_term INTEGER NOT NULL, last_index INTEGER NOT NULL, last_term INTEGER NOT NULL, crc INTEGER NOT NULL)"
    ),
)


class JournalState(Struct, frozen=True):
    """The one row of the table `state`: the hard state, the cluster id, the commit index and both ends of the log.

    The fields are in the order of the columns.
    """

    server_id: str
    cluster_id: str
    term: int
    voted_for: str | None
    commit_index: int
    """A lower bound of Raft's commit index, up to which a restarted server can apply its log at once."""
    anchor_index: int
    """The index before the first entry that is kept."""
    anchor_term: int
    last_index: int
    """The last index of the log, stored redundantly to detect a lost tail."""
    last_term: int

    def voted(self, term: int, voted_for: str | None) -> JournalState:
        """A copy with this hard state."""
        if term < self.term:
            raise InvalidWriteError(f"term {term} after term {self.term}")
        if term == self.term and self.voted_for is not None and voted_for != self.voted_for:
            raise InvalidWriteError(f"a second vote in term {term}: {voted_for} after {self.voted_for}")
        return replace(self, term=term, voted_for=voted_for)

    def joined(self, cluster_id: str) -> JournalState:
        """A copy with this cluster id."""
        if self.cluster_id not in ("", cluster_id):
            raise InvalidWriteError(f"cluster {cluster_id} after cluster {self.cluster_id}")
        return replace(self, cluster_id=cluster_id)

    def recovered(self, cluster_id: str, term: int) -> JournalState:
        """A copy for another cluster, in a new term without a vote.  Only an operator's recovery does this."""
        if term <= self.term:
            raise InvalidWriteError(f"a recovery in term {term} after term {self.term}")
        return replace(self, cluster_id=cluster_id, term=term, voted_for=None)

    def truncated(self, index: int, term_before: int | None) -> JournalState:
        """A copy without the entries from `index` on.

        term_before: the term of entry `index - 1`, or None if the log has no such entry. Nothing is cut off then.
        """
        if index <= self.commit_index:
            raise InvalidWriteError(f"deleting from entry {index} on, but {self.commit_index} is committed")
        if index > self.last_index or term_before is None:
            return self
        return replace(self, last_index=index - 1, last_term=term_before)

    def appended(self, entries: Sequence[Entry]) -> JournalState:
        """A copy with these entries appended."""
        expected, last_term = self.last_index, self.last_term
        for _, index, term in entries:
            expected += 1
            if index != expected:
                raise InvalidWriteError(f"entry {index} where {expected} is due")
            if term < last_term:
                raise InvalidWriteError(f"entry {index} of term {term} behind term {last_term}")
            last_term = term
        if last_term > self.term:
            raise InvalidWriteError(f"an entry of term {last_term} in term {self.term}")
        return replace(self, last_index=expected, last_term=last_term)

    def committed(self, index: int) -> JournalState:
        """A copy with the commit index raised to this one, but not above the last entry."""
        index = min(index, self.last_index)
        return replace(self, commit_index=index) if index > self.commit_index else self

    def emptied(self, index: int, term: int) -> JournalState:
        """A copy with an empty log that continues after this entry, which a snapshot covers."""
        if index < self.commit_index:
            raise InvalidWriteError(f"a snapshot at {index} would replace entries up to {self.commit_index}")
        return replace(self, last_index=index, last_term=term)._with_anchor(index, term)

    def anchored(self, index: int, term: int) -> JournalState:
        """A copy compacted up to and including this entry, which a snapshot covers."""
        if index < self.anchor_index:
            raise InvalidWriteError(f"an anchor at {index} after one at {self.anchor_index}")
        return self._with_anchor(index, term)

    def _with_anchor(self, index: int, term: int) -> JournalState:
        if not 0 <= term <= self.term:
            raise InvalidWriteError(f"an anchor of term {term} in term {self.term}")
        return replace(self, anchor_index=index, anchor_term=term)


def fresh_state(server_id: str) -> JournalState:
    """The state of a new server. Raft's core begins every log with a dummy entry of index 1 and term 0, the anchor."""
    return JournalState(server_id, "", 0, None, 1, 1, 0, 1, 0)


def put_state(connection: sqlite3.Connection, state: JournalState) -> None:
    """Write the row."""
    row = astuple(state)
    connection.execute(
        "INSERT OR REPLACE INTO state VALUES (1, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
        (*row, row_checksum(*row)),
    )


def read_state(connection: sqlite3.Connection, path: Path) -> JournalState:
    """Read and check the row. Raises CorruptFile."""
    rows = connection.execute(
        "SELECT server_id, cluster_id, term, voted_for, commit_index, anchor_index, anchor_term, last_index, last_term,"
        " crc FROM state"
    ).fetchall()
    if len(rows) != 1:
        raise CorruptFile(path, "the row with the hard state (term and vote) is missing")
    (row,) = rows
    if row_checksum(*row[:-1]) != row[-1]:
        raise CorruptFile(path, "the row with the hard state (term and vote) does not match its checksum")
    return JournalState(*row[:-1])


# --- the file ---------------------------------------------------------------------------------------------------------

FILE_NAME = "raft.db"

_SCHEMA = (*SCHEMA, *LOG_SCHEMA, *SNAPSHOT_SCHEMA)
_GARBAGE_ROWS = 1024
"""How many rows of garbage `prepare_shrink` deletes at once. It can take more than a write, as nobody waits for it."""


class RaftDb:
    """An open raft.db. Its methods wait for the disk, except that `prepare_…` leave the waiting to a `Commit`."""

    def __init__(self, path: Path) -> None:
        """Open an existing file and check its state. Raises CorruptFile or StorageError."""
        self._path = path
        self._file = SqliteFile(path, _SCHEMA, LEVEL)
        self._log = LogTable(self._file.connection, path)
        self._space = FreeSpace(self._file)
        self.has_long_log = self._file.has_long_log
        self.fold_log = self._file.fold_log
        try:
            with errors_of(path):
                self._state = read_state(self._file.connection, path)
                self._snapshots = SnapshotStore(self._file.connection, path)
                self._first_row = self._log.first_row(self._state.anchor_index + 1)
                """The lowest index in the table. If it is not above the anchor, there is garbage."""
        except BaseException:
            self._file.abandon()
            raise

    @staticmethod
    def create(path: Path, server_id: str) -> None:
        """Make an empty raft.db that belongs to this server."""
        SqliteFile.create(path, _SCHEMA, lambda connection: put_state(connection, fresh_state(server_id)))

    @property
    def server_id(self) -> str:
        """The server the file was made for."""
        return self._state.server_id

    @property
    def cluster_id(self) -> str:
        """The cluster whose log the file holds, "" for none yet."""
        return self._state.cluster_id

    @property
    def is_fresh(self) -> bool:
        """Whether nothing was ever written."""
        return self._state == fresh_state(self.server_id)

    def load(self) -> RaftLoaded:
        """Everything in the file but the snapshot's chunks. Raises CorruptFile when a row is damaged."""
        state = self._state
        with errors_of(self._path):
            anchor, last = (state.anchor_index, state.anchor_term), (state.last_index, state.last_term)
            entries = self._log.load(anchor, last)
        self._check_log(entries)
        snapshot = self._snapshots.present.in_force
        return RaftLoaded(
            hard_state=HardState(state.term, state.voted_for),
            cluster_id=state.cluster_id,
            anchor_index=state.anchor_index,
            anchor_term=state.anchor_term,
            entries=entries,
            commit=state.commit_index,
            snapshot=self._saved(snapshot) if snapshot else None,
            arriving=self._snapshots.present.received,
        )

    def errors(self) -> Iterator[str]:
        """All damage in the file; reads everything, the snapshot's chunks too."""
        state = self._state
        anchor, last = (state.anchor_index, state.anchor_term), (state.last_index, state.last_term)
        with errors_of(self._path):
            # This empties SQLite's cache. Otherwise a file that is in use would be checked in memory, not on the disk.
            self._file.connection.execute("PRAGMA shrink_memory")
            # `load` is quick but stops at the first error, so the slower `scan` runs only if there is one.
            try:
                self._check_log(self._log.load(anchor, last))
            except CorruptFile as error:
                yield from [reason for _, reason in self._log.scan(anchor, last) if reason] or [error.what]
            yield from filter(None, self._snapshots.scan())

    def chunk(self, index: int, number: int) -> bytes | None:
        """One chunk of the snapshot at `index`, or None if that snapshot is gone. Raises CorruptFile."""
        with errors_of(self._path):
            return self._snapshots.read(index, number)

    def hold(self, indexes: Iterable[int]) -> None:
        """Keep the snapshots at these indexes, and no others, readable when a newer one is put in force."""
        self._snapshots.hold(indexes)

    def _check_log(self, entries: list[Entry]) -> None:
        state, snapshot = self._state, self._snapshots.present.in_force
        if state.last_term > state.term:
            raise CorruptFile(self._path, f"the log has an entry of term {state.last_term} in term {state.term}")
        if snapshot is None:
            if state.anchor_index != fresh_state("").anchor_index:
                raise CorruptFile(self._path, f"the snapshot before log entry {state.anchor_index + 1} is missing")
            return
        # The snapshot must end at an entry of the log with the same term, or at the anchor, whose position is -1.
        position = snapshot.index - state.anchor_index - 1
        term = entries[position][2] if 0 <= position < len(entries) else state.anchor_term
        if position >= len(entries) or position < -1 or term != snapshot.term:
            raise CorruptFile(self._path, f"the snapshot at {snapshot.index} does not belong to the log")

    def _saved(self, row: SnapshotRow) -> SnapshotSave:
        """Describe the snapshot in force for `load`. Its chunks stay in the file, and `staged` is their count."""
        return SnapshotSave(
            index=row.index,
            term=row.term,
            configuration=row.configuration,
            chunks=[],
            keep_from=self._state.anchor_index,
            keep_from_term=self._state.anchor_term,
            discard_log=False,
            staged=row.chunks,
            size=row.size,
        )

    def stage(self, first: int, *chunks: bytes) -> None:
        """Store chunks of a snapshot that this server makes, numbered from `first` on. Number 0 begins a new snapshot.

        Raises WriteError if they cannot be stored, or do not follow the chunk before them. All staged chunks are then
        dropped, and the caller has to begin again.
        """
        self.prepare_stage(first, *chunks)()
        self._file.fold_long_log()

    def prepare_stage(self, first: int, *chunks: bytes) -> Commit:
        """The first half of `stage`, which returns the commit."""
        snapshots = self._snapshots.present
        # `made` describes the chunks that this server has staged. It is cleared first, so that they are dropped if this
        # transaction fails. The commit sets it again.
        self._snapshots.adopt(replace(snapshots, made=StagedChunks()), has_garbage=True)
        with self._file.preparation():
            for number, chunk in enumerate(chunks, first):
                snapshots = replace(snapshots, made=self._snapshots.stage(snapshots.made, number, chunk))
                has_garbage = self._snapshots.collect_garbage(snapshots)
        return partial(self._commit, self._state, self._first_row, snapshots, has_garbage)

    def write(self, write: RaftWrite) -> None:
        """One transaction, on the disk when this returns.

        After WriteError, nothing was stored and the file can still be used. After SyncError, nobody knows what was
        stored, so close the file and open it again. InvalidWriteError means a bug, and nothing was stored.
        """
        self.prepare_write(write)()
        self._file.fold_long_log()

    def prepare_write(self, write: RaftWrite) -> Commit:
        """The first half of `write`, which returns the commit. After the commit, call `fold_log` if `has_long_log`."""
        save = write.snapshot
        with self._file.preparation():
            state = self._state
            if write.hard_state is not None:
                state = state.voted(write.hard_state.term, write.hard_state.voted_for)
            if write.cluster_id is not None:
                state = state.joined(write.cluster_id)
            if write.truncate_from is not None:
                state = self._truncate(state, write.truncate_from)
            if save is not None:
                state = self._move_anchor(state, save)
            snapshots = self._snapshots.present
            if save is not None or write.stage:
                snapshots = self._snapshots.write(save, write.stage, write.source)
            if write.append:
                state = state.appended(write.append)
                self._log.append(write.append)
            # This comes after the append, because the snapshot may end at an entry that this same write brings.
            if save is not None and self._term_of(state, save.index) != save.term:
                raise InvalidWriteError(f"the snapshot at {save.index} does not belong to the log")
            in_force = snapshots.in_force
            # Everything that a snapshot covers is committed.
            state = state.committed(max(write.commit or 0, in_force.index if in_force else 0))
            put_state(self._file.connection, state)
            if write.level is not None:
                self._file.record_level(write.level)  # Releases that do not know this level now refuse the file.
            first_row = self._first_row
            if first_row <= state.anchor_index:
                first_row = self._log.collect_garbage(first_row, state.anchor_index, write.append)
            has_garbage = self._snapshots.has_garbage and self._snapshots.collect_garbage(snapshots)
        return partial(self._commit, state, first_row, snapshots, has_garbage)

    def _commit(self, state: JournalState, first_row: int, snapshots: SnapshotSet, has_garbage: bool) -> None:
        """Commit the transaction, and only then copy what it has changed into this object's fields."""
        self._file.commit()
        self._state, self._first_row = state, first_row
        if snapshots is not self._snapshots.present or has_garbage != self._snapshots.has_garbage:
            self._snapshots.adopt(snapshots, has_garbage=has_garbage)

    def recover(self, cluster_id: str, term: int, data: bytes) -> None:
        """Move this log to a recovered cluster, and append an entry with `data` in a new term. Raises as `write`."""
        with self._file.transaction():
            state = self._state.recovered(cluster_id, term)
            entries = [(data, state.last_index + 1, term)]
            state = state.appended(entries)
            self._log.append(entries)
            put_state(self._file.connection, state)
        self._state = state

    def forget_cluster(self) -> None:
        """Forget the cluster, the term and the vote. Only a server without entries may do that. Raises as `write`."""
        state = fresh_state(self.server_id)
        if self._state.last_index != state.last_index:
            raise InvalidWriteError(f"a log up to entry {self._state.last_index} cannot move to another cluster")
        with self._file.transaction():
            put_state(self._file.connection, state)
        self._state = state

    def check_intact(self) -> None:
        """Check that nobody has removed or replaced the file, and count its free pages. Call this once a second.

        Raises FileGone, or as `write`.
        """
        self._file.check_intact()
        snapshot = self._snapshots.present.in_force
        # The next snapshot will need as much room as this one, so that many free pages are not given back to the disk.
        self._space.count_free_pages(reserved_bytes=snapshot.size if snapshot else 0)

    @property
    def fold_error(self) -> str:
        """Why the last `fold_log` has failed, or "". Writes are refused until one succeeds."""
        return self._file.fold_error

    @property
    def can_shrink(self) -> bool:
        """Whether there is garbage to delete, or there are free pages to give back to the disk."""
        return self._snapshots.has_garbage or self._first_row <= self._state.anchor_index or self._space.has_surplus

    def prepare_shrink(self) -> Commit:
        """Delete some garbage, and give some free pages back to the disk. Returns the commit, and raises as `write`.

        Writes delete garbage too, but an idle server may get none for a long time.
        """
        first_row, anchor_index = self._first_row, self._state.anchor_index
        with self._file.preparation():
            if first_row <= anchor_index:
                first_row = self._log.collect_garbage(first_row, anchor_index, [], _GARBAGE_ROWS)
            has_garbage = self._snapshots.collect_garbage(self._snapshots.present)
            self._space.give_back()

        def commit() -> None:
            self._commit(self._state, first_row, self._snapshots.present, has_garbage)
            self._space.given_back()

        return commit

    def close(self) -> None:
        """Fold the WAL into the file and close. Raises StorageError when that fails, with the file closed."""
        self._file.close()

    def _truncate(self, state: JournalState, index: int) -> JournalState:
        state = state.truncated(index, self._term_of(state, index - 1))
        self._log.delete_from(index)
        return state

    def _move_anchor(self, state: JournalState, save: SnapshotSave) -> JournalState:
        """Move the anchor to `save.keep_from` for a new snapshot. There are three cases.

        - Usually that entry is in the log, and the entries after it stay.
        - With `discard_log`, a leader's snapshot replaces the whole log.
        - If that entry is beyond the last one that was written here, the log is empty too, and continues after it.
        """
        if save.keep_from > save.index or (save.discard_log and save.keep_from != save.index):
            raise InvalidWriteError(f"a log kept from {save.keep_from} beside a snapshot at {save.index}")
        before = self._snapshots.present.in_force
        if before is not None and save.index < before.index:
            raise InvalidWriteError(f"a snapshot at {save.index} after one at {before.index}")
        if save.discard_log:
            # The rows up to the new anchor become garbage, but those after it would pass for entries, so they go now.
            self._log.delete_from(save.index + 1)
        if save.discard_log or save.keep_from > state.last_index:
            return state.emptied(save.keep_from, save.keep_from_term)
        if self._term_of(state, save.keep_from) != save.keep_from_term:
            raise InvalidWriteError(f"entry {save.keep_from} does not have term {save.keep_from_term}")
        return state.anchored(save.keep_from, save.keep_from_term)

    def _term_of(self, state: JournalState, index: int) -> int | None:
        return state.anchor_term if index == state.anchor_index else self._log.term_of(index)
