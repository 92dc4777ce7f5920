"""Keeps track of the snapshots in raft.db, of which there can be four kinds at once.

    in_force   the snapshot that replaces the beginning of the log
    made       one that this server is making
    received   one that is arriving from the leader
    held       replaced ones that stay readable, so that their transfer to another server can finish

The chunks of `made` and `received` are staged. When any snapshot is put in force, both stagings end, except that
`received` goes on if its index is later. A restart ends `made` but not `received`, so that a long transfer can
continue.

A transaction changes a copy of `SnapshotSet`. The caller passes that copy to `adopt` once the transaction is on disk,
so a transaction that is rolled back leaves no trace here.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from msgspec import Struct, field
from msgspec.structs import astuple, replace

from storage.disk.raft_messages import Chunk, SnapshotSave
from storage.disk.snapshot_table import SnapshotRow, SnapshotSource, SnapshotTable, StagedChunks
from storage.errors import InvalidWriteError, WriteError


class SnapshotSet(Struct, frozen=True):
    """The snapshot in force, and those being staged: this server's own, and one from its leader."""

    in_force: SnapshotRow | None
    made: StagedChunks = field(default_factory=StagedChunks)
    received: StagedChunks = field(default_factory=StagedChunks)

    @property
    def series(self) -> set[int]:
        """The series whose chunks are needed. It may include 0, which stands for no snapshot and has no chunks."""
        return {self.made.series, self.received.series, self.in_force.series if self.in_force else 0}


class SnapshotStore:
    """The snapshots of one file. The writing methods work inside the caller's transaction."""

    def __init__(self, connection: sqlite3.Connection, path: Path) -> None:
        """Read which snapshots the file has, but not their chunks. Raises CorruptFile."""
        self._table = SnapshotTable(connection, path)
        self.present = SnapshotSet(self._table.describe(), received=self._table.arriving())
        """The snapshots as of the last transaction that is on the disk."""
        # The table finds the last series by its chunks, but the first snapshot of a cluster has a series and no chunks.
        self._last_series = max(self._table.last_series(), *self.present.series)
        self._held: dict[int, SnapshotRow] = {}
        """The replaced snapshots that are still readable, by index."""
        self._to_hold: set[int] = set()
        """The indexes of the last `hold`. If the snapshot in force is among them, it moves into `_held` when it is
        replaced."""
        self.has_garbage = True
        """Whether there may be chunks that are no longer needed."""

    # --- reading ------------------------------------------------------------------------------------------------------

    def scan(self) -> Iterator[str]:
        """Check each chunk of the snapshot in force and of an arriving one, and yield its error, or "" for none."""
        if self.present.in_force is not None:
            yield from self._table.scan(self.present.in_force)
        series, chunks, size, source = astuple(self.present.received)
        if source is not None:
            yield from self._table.scan(SnapshotRow(series, source.index, source.term, b"", chunks, size))

    def read(self, index: int, number: int) -> bytes | None:
        """Read and check one chunk of the snapshot at `index`. Returns None if there is no such snapshot or chunk."""
        row = self.present.in_force
        if row is None or row.index != index:
            row = self._held.get(index)
        return None if row is None or number >= row.chunks else self._table.read(row, number)

    def hold(self, indexes: Iterable[int]) -> None:
        """Keep the snapshots at these indexes, and no others, when a newer one is put in force."""
        self._to_hold = set(indexes)
        self._held = {index: row for index, row in self._held.items() if index in self._to_hold}
        self.has_garbage = True  # A snapshot may just have been released.

    # --- writing ------------------------------------------------------------------------------------------------------

    def stage(self, made: StagedChunks, number: int, chunk: bytes) -> StagedChunks:
        """Add a chunk to a staging of either kind, and return the new staging. Number 0 begins a new series.

        Raises WriteError if the chunk does not follow the one before it.
        """
        if number == 0:
            made = StagedChunks(self._new_series())
        if not made.series or number != made.chunks:
            raise WriteError(f"chunk {number} of a snapshot does not follow the chunks staged before")
        self._table.put_chunk(made.series, number, chunk)
        return replace(made, chunks=number + 1, size=made.size + len(chunk))

    def write(self, save: SnapshotSave | None, stage: Sequence[Chunk], source: SnapshotSource | None) -> SnapshotSet:
        """Do the snapshots' share of a write, and return the set to `adopt` after its commit.

        save: a snapshot to put in force. This server's own comes first, and a leader's after the staging, because its
            last chunks may be in this same write.
        stage, source: chunks of a leader's snapshot, and with chunk 0 which snapshot that is.
        """
        snapshots = self.present
        if save is not None and not save.received:
            snapshots = self._put_in_force(save, snapshots.made)
        for number, chunk in stage:
            received = self.stage(snapshots.received, number, chunk)
            if number == 0:
                received = replace(received, source=source)
            snapshots = replace(snapshots, received=received)
        if stage:
            self._table.put_arriving(snapshots.received)
        if save is not None and save.received:
            snapshots = self._put_in_force(save, snapshots.received)
        return snapshots

    def collect_garbage(self, snapshots: SnapshotSet) -> bool:
        """Delete a few chunks that are no longer needed; returns whether there may be more."""
        if not self.has_garbage:
            return False
        # The series of `present` stay too. This transaction may replace the snapshot in force, which `adopt` may hold.
        kept = snapshots.series | self.present.series | {row.series for row in self._held.values()}
        return self._table.collect_garbage(kept)

    def adopt(self, snapshots: SnapshotSet, *, has_garbage: bool) -> None:
        """Make the snapshots of a transaction the present ones, now that it is on the disk."""
        self.has_garbage = has_garbage
        if snapshots is self.present:
            return
        before, self.present = self.present, snapshots
        replaced = before.in_force
        if replaced is not None and replaced is not snapshots.in_force and replaced.index in self._to_hold:
            self._held[replaced.index] = replaced
        self.has_garbage |= not before.series <= snapshots.series

    def _put_in_force(self, save: SnapshotSave, staging: StagedChunks) -> SnapshotSet:
        """Put a snapshot in force. Its chunks either come with `save`, or are those in `staging`."""
        if save.staged == 0:
            staging = StagedChunks(self._new_series())
            for number, chunk in enumerate(save.chunks):
                staging = self.stage(staging, number, chunk)
        elif save.chunks or not staging.series or save.staged != staging.chunks:
            raise InvalidWriteError(f"{save.staged} staged chunks named where {staging.chunks} are kept")
        row = SnapshotRow(staging.series, save.index, save.term, save.configuration, staging.chunks, staging.size)
        self._table.put_in_force(row)
        arriving = self.present.received
        # A leader's snapshot that is ahead of this server's own is still of use, so its transfer goes on.
        if not save.received and arriving.source is not None and arriving.source.index > save.index:
            return SnapshotSet(row, received=arriving)
        self._table.put_arriving(StagedChunks())  # This forgets the arriving snapshot on the disk too.
        return SnapshotSet(row)

    def _new_series(self) -> int:
        # The number rises even if the transaction is rolled back, so that a series never mixes two snapshots.
        self._last_series += 1
        return self._last_series
