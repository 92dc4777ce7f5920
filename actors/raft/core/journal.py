"""Holds the log in memory, and tracks which part of it is not on disk yet.

The journal turns all changes into numbered writes, which the Raft actor sends to raft.db, and records how far the log
is durable. The engine would sync nothing (docs/internals/raft.md, row 22), so it gets this ``Journal`` instead of its
own. That is why some methods have PySyncObj's names.

1. ``_log[0]`` is the anchor. Only its index and term are known. The anchor of a fresh log is (1, 0) on every server, so
   the logs of a new cluster match from the start.
2. A write holds everything that has changed since the previous write, so the writes in their order rebuild the log.
3. ``durable_index`` never exceeds what a finished write holds, and a truncation lowers it at once.
4. The engine addresses entries by their position after the anchor. All other code uses Raft's indexes.

An entry is a tuple (bytes, index, term). Each change updates the log in memory, and is noted in `_unsaved`.
`take_write` turns those notes into a `RaftWrite` with the next sequence number, and `written` reports that it is on
disk. A leader's snapshot arrives in chunks, which are staged until the whole snapshot is installed.
"""

import zlib
from collections import deque
from operator import itemgetter
from typing import Any, overload

from msgspec import Struct, field
from pysyncobj.journal import Journal as EngineJournal

from actors.raft.core.entries import NO_OP
from storage.disk.log_table import Entry
from storage.disk.raft_messages import Chunk, HardState, RaftLoaded, RaftWrite, SnapshotSave
from storage.disk.snapshot_table import SnapshotSource

FRESH_ANCHOR_INDEX = 1
ENTRY_OVERHEAD_BYTES = 200
"""What an entry of the log costs in memory beside its bytes, about."""


class _Unsaved(Struct):
    """What the next write must carry.

    `hard_state` and `commit` say whether those have changed. The write deletes the entries from `truncate_from` on, and
    then appends those from `first_index` to the end of the log. `stage` has chunks of a leader's snapshot, and `source`
    identifies that snapshot if its first chunk is among them. None means that there is nothing new.
    """

    hard_state: bool = False
    commit: bool = False
    truncate_from: int | None = None
    first_index: int | None = None
    cluster_id: str | None = None
    snapshot: SnapshotSave | None = None
    stage: list[Chunk] = field(default_factory=list)
    source: SnapshotSource | None = None
    level: int | None = None


class _Issued(Struct):
    """A write that is under way. Once it is done, the log is durable up to `last_index`."""

    sequence: int
    last_index: int


class Journal(EngineJournal):
    """One server's log, with its term, vote and commit index."""

    hard_state_is_durable = True
    """Whether a restart would find the present term and vote."""

    def __init__(self, loaded: RaftLoaded, incarnation: int = 1) -> None:
        """Go on with what a server found on its disk, as this incarnation of the raft actor."""
        self._incarnation = incarnation
        """Which run of the Raft actor this is. The persistence actor refuses the writes of earlier runs."""
        self._log: list[Entry] = [(NO_OP, loaded.anchor_index, loaded.anchor_term), *loaded.entries]
        self.anchor_index = loaded.anchor_index
        """The index of the anchor (rule 1). The entry with index i is at `_log[i - anchor_index]`."""
        self.last_index = self._log[-1][1]
        self._term = loaded.hard_state.term
        self._voted_for = loaded.hard_state.voted_for
        self._commit = max(loaded.commit, loaded.anchor_index)
        self._cluster_id = loaded.cluster_id
        self._level = 0
        self._unsaved = _Unsaved()
        self._issued: deque[_Issued] = deque()
        self.written_sequence = 0
        """The number of the last write that is on disk."""
        self.issued_sequence = 0
        """The number of the last write that `take_write` has returned. `_issued` has those that are not on disk yet."""
        self._hard_state_in = 0
        """The number of the last write that holds a term and a vote."""
        self.durable_index = self.last_index
        """The index up to which the log is on disk (rule 3)."""
        self.is_write_due = False
        """Whether something has changed that must be written. The commit index, the cluster id and the level do not set
        this, and go along with the next write. A restart can learn the commit index again, the cluster id is not needed
        until there is a log, and the level changes only together with the log."""

    # --- reading --------------------------------------------------------------------------------------------------

    @property
    def anchor_term(self) -> int:
        """The term of the anchor."""
        return self._log[0][2]

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self._log[-1][2]

    def term_at(self, index: int) -> int | None:
        """The term of an entry, the anchor's included; None outside the log."""
        position = index - self.anchor_index
        return self._log[position][2] if 0 <= position < len(self._log) else None

    def checksum_at(self, index: int) -> int:
        """The checksum of an entry's bytes; 0 for one that is not here."""
        position = index - self.anchor_index
        return zlib.crc32(self._log[position][0]) if 0 < position < len(self._log) else 0

    def agrees(self, index: int, term: int, crc: int = 0) -> bool:
        """Whether a log with an entry of this term at this index can equal ours up to there.

        An entry before the anchor is gone, so we know only that its term was at most the anchor's. `crc` is the
        checksum of the other log's entry. It is compared unless it is 0, or our entry is the anchor, whose bytes are
        gone.
        """
        if index < self.anchor_index:
            return term <= self.anchor_term
        return self.term_at(index) == term and (not crc or self.checksum_at(index) in (0, crc))

    def contains(self, entry: Entry) -> bool:
        """Whether our log has this entry with the same bytes. For a dropped entry, only the term can be checked."""
        data, index, term = entry
        if not self.agrees(index, term):
            return False
        return index <= self.anchor_index or self._log[index - self.anchor_index][0] == data

    def entries(self, first: int, last: int) -> list[Entry]:
        """Entries first to last, both included, as far as they are here."""
        anchor = self.anchor_index
        if last <= anchor:
            return []
        start = first - anchor if first > anchor else 1  # Position 0 is the anchor itself.
        return self._log[start : last - anchor + 1]

    def run(self, first: int, bytes_max: int) -> list[Entry]:
        """Entries from ``first`` on, up to and including the one that reaches ``bytes_max``."""
        begin = end = first - self.anchor_index
        while end < len(self._log) and bytes_max > 0:
            bytes_max -= len(self._log[end][0])
            end += 1
        return self._log[begin:end]

    def bytes_after(self, index: int) -> int:
        """About how much memory the entries after ``index`` take."""
        entries = self.entries(index + 1, self.last_index)
        return sum(map(len, map(itemgetter(0), entries))) + ENTRY_OVERHEAD_BYTES * len(entries)

    def before_tail(self, index: int, entries_max: int, bytes_max: int) -> int:
        """Return the index just before the longest run of entries that ends at ``index`` and is within both limits.

        For example, if entries 98 to 100 fit and entry 97 does not, the result for ``index`` 100 is 97.
        """
        first = max(index - entries_max, self.anchor_index)
        for data, at, _ in reversed(self.entries(first + 1, index)):
            bytes_max -= len(data)
            if bytes_max < 0:
                return at
        return first

    def first_index_of_term(self, index: int) -> int:
        """The first index after the anchor whose entry has the same term as the entry at ``index``."""
        term = self.term_at(index)
        first = index
        while first - 1 > self.anchor_index and self.term_at(first - 1) == term:
            first -= 1
        return first

    # --- writing --------------------------------------------------------------------------------------------------

    def append(self, entries: list[Entry]) -> None:
        """Put entries at the end of the log."""
        first = entries[0][1]
        if first != self.last_index + 1:
            raise AssertionError(f"the log ends at {self.last_index}, and entry {first} was to follow it")
        self._log += entries
        self.last_index = entries[-1][1]
        if self._unsaved.first_index is None:
            self._unsaved.first_index = first
        self.is_write_due = True

    def truncate_from(self, index: int) -> None:
        """Delete the entries from ``index`` on, if there are any."""
        if index > self.last_index:
            return
        del self._log[index - self.anchor_index :]
        self.last_index = index - 1
        unsaved = self._unsaved
        self.is_write_due = True
        unsaved.truncate_from = index if unsaved.truncate_from is None else min(unsaved.truncate_from, index)
        if unsaved.first_index is not None and unsaved.first_index >= index:
            unsaved.first_index = None
        self.durable_index = min(self.durable_index, index - 1)
        # The writes under way hold the old entries, so their end must not make the new ones count as durable.
        for issued in self._issued:
            issued.last_index = min(issued.last_index, index - 1)

    # --- what the engine calls ------------------------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        self.append([(command, idx, term)])

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        raise AssertionError("the engine takes no entries; see truncate_from")

    def deleteEntriesTo(self, entryTo: int) -> None:
        raise AssertionError("the engine never compacts the log; see save_snapshot")

    def clear(self) -> None:
        raise AssertionError("the engine never clears the log; see install_snapshot")

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: Any) -> Any:
        return self._log[item]

    def __len__(self) -> int:
        return len(self._log)

    def _destroy(self) -> None:
        return None

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        if raftCommitIndex != self._commit:
            self._commit = raftCommitIndex
            self._unsaved.commit = True

    def getRaftCommitIndex(self) -> int:
        return min(self._commit, self.last_index)

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        if (term, votedForNodeId) != (self._term, self._voted_for):
            self._term = term
            self._voted_for = votedForNodeId
            self._unsaved.hard_state = self.is_write_due = True
            self.hard_state_is_durable = False

    def getCurrentTerm(self) -> int:
        return self._term

    def getVotedForNodeId(self) -> str | None:
        return self._voted_for

    # --- what the guard changes ---------------------------------------------------------------------------------------

    def fill_no_op(self, data: bytes) -> Entry:
        """Put other bytes into a new leader's no-op, before it is written or sent. Return the new entry."""
        no_op, index, term = self._log[-1]
        if no_op != NO_OP or self._unsaved.first_index is None:
            raise AssertionError(f"entry {index} is no fresh no-op")
        self._log[-1] = entry = (data, index, term)
        return entry

    def save_commit(self) -> None:
        """Write the commit index if it has changed, without waiting for the next entry."""
        self.is_write_due |= self._unsaved.commit

    def take_level(self, level: int) -> None:
        """Note the cluster's level, and save a change, so that a release which lacks the level will not open raft.db.

        The first call, while `_level` is 0, passes the level that was loaded from disk, so it saves nothing.
        """
        if level != self._level and self._level:
            self._unsaved.level = level
        self._level = level

    def store_cluster_id(self, cluster_id: str) -> None:
        """Keep the cluster id with the next write, unless the log has one already."""
        if cluster_id and not self._cluster_id:
            self._cluster_id = self._unsaved.cluster_id = cluster_id

    # --- snapshots ------------------------------------------------------------------------------------------------

    def save_snapshot(self, snapshot: SnapshotSave) -> None:
        """Keep a snapshot of our own and drop the entries up to its ``keep_from``, in one write."""
        self._unsaved.snapshot = snapshot
        self.is_write_due = True
        self._drop_to(snapshot.keep_from)

    def stage(self, number: int, chunk: bytes, source: SnapshotSource) -> None:
        """Keep a chunk of a leader's snapshot; number 0 begins one."""
        if number == 0:
            self._unsaved.stage.clear()
            self._unsaved.source = source
        self._unsaved.stage.append((number, chunk))
        self.is_write_due = True

    def unstage(self) -> None:
        """Drop the unwritten chunks of a leader's snapshot, because a snapshot of this server has made it needless."""
        self._unsaved.stage.clear()

    def install_snapshot(self, snapshot: SnapshotSave) -> None:
        """Make a leader's snapshot the new beginning of the log (Raft §7).

        If this log has the snapshot's last entry, the later entries stay. Otherwise `discard_log` is set, and all go.
        """
        if snapshot.discard_log:
            self._log = [(NO_OP, snapshot.index, snapshot.term)]
            self.anchor_index = self.last_index = snapshot.index
            self._unsaved.first_index = None
            self._unsaved.truncate_from = None
            # Nothing of the new log is durable until the write with this snapshot has finished.
            self.durable_index = 0
            for issued in self._issued:
                issued.last_index = 0
        else:
            self._drop_to(snapshot.index)
        self._unsaved.snapshot = snapshot
        self.is_write_due = True
        self._commit = max(self._commit, snapshot.index)

    def _drop_to(self, index: int) -> None:
        term = self.term_at(index)
        if term is None:
            raise AssertionError(f"no entry {index} to compact the log to")
        # Dropped entries that were never written need no write, because the snapshot that replaces them is written.
        self._log[: index - self.anchor_index + 1] = [(NO_OP, index, term)]
        self.anchor_index = index

    # --- writes ---------------------------------------------------------------------------------------------------

    @property
    def next_promise(self) -> int:
        """The number of the write that makes the current state durable: the next if one is due, and else the last."""
        return self.issued_sequence + self.is_write_due

    @property
    def can_wait(self) -> bool:
        """Whether the next write may wait for the one under way, so that more changes share its sync.

        A write with a snapshot or chunks may not, because it has to reach the disk before chunks are staged or read.
        """
        return self._unsaved.snapshot is None and not self._unsaved.stage

    def take_write(self) -> RaftWrite | None:
        """The next write, or None when nothing needs one."""
        if not self.is_write_due:
            return None
        unsaved, self._unsaved = self._unsaved, _Unsaved()
        self.is_write_due = False
        self.issued_sequence += 1
        self._issued.append(_Issued(self.issued_sequence, self.last_index))
        if unsaved.hard_state:
            self._hard_state_in = self.issued_sequence
        # A snapshot may have dropped the first new entries since, and the write then begins after the anchor.
        first = unsaved.first_index
        return RaftWrite(
            incarnation=self._incarnation,
            sequence=self.issued_sequence,
            hard_state=HardState(self._term, self._voted_for) if unsaved.hard_state else None,
            truncate_from=unsaved.truncate_from,
            append=[] if first is None else self._log[max(first - self.anchor_index, 1) :],
            commit=self._commit if unsaved.commit else None,
            cluster_id=unsaved.cluster_id,
            snapshot=unsaved.snapshot,
            stage=unsaved.stage,
            source=unsaved.source,
            level=unsaved.level,
        )

    def written(self, sequence: int) -> None:
        """Write ``sequence``, and with it every one before, is on disk."""
        while self._issued and self._issued[0].sequence <= sequence:
            issued = self._issued.popleft()
            self.written_sequence = issued.sequence
            self.durable_index = max(self.durable_index, issued.last_index)
        self.hard_state_is_durable = not self._unsaved.hard_state and self._hard_state_in <= self.written_sequence
