"""The messages between the raft actor and the persistence actor about raft.db, and the values in them.

The raft actor begins with `RaftLoad`, and then sends a `RaftWrite` for each turn in which it has changed something. Its
`incarnation` changes when it is restarted, so that late messages of its predecessor can be told apart.

A snapshot may be too large for one transaction. So `SnapshotStage` stages the chunks of the server's own snapshot, and
`RaftWrite.stage` those of a leader's. A `SnapshotSave` in a write then puts the snapshot in force. `SnapshotRead` reads
the chunks back one by one.

In `@message`, `retry=False` means that the message is not delivered again after its handler has crashed, and `owed`
that even a full mailbox accepts it.
"""

from msgspec import Struct, field
from msgspec.structs import replace

from storage.disk.log_table import Entry
from storage.disk.snapshot_table import SnapshotSource, StagedChunks
from transport.wire import message

Chunk = tuple[int, bytes]
"""A chunk of a snapshot with its number, from 0 without gaps."""


class HardState(Struct, frozen=True):
    """The term and the vote, which must be on the disk before a vote or an acknowledgement is sent (Raft, figure 2)."""

    term: int
    voted_for: str | None
    """The id of the server that got this server's vote in `term`, or None."""


class SnapshotSave(Struct, frozen=True):
    """A snapshot of the state machine, and from where on the log is kept."""

    index: int
    """The index of the last entry that the snapshot covers. `term` is that entry's term."""
    term: int
    configuration: bytes
    """Raft's configuration as of `index`, which is stored without being decoded."""
    chunks: list[bytes]
    """All chunks of the snapshot, or an empty list if they are staged in raft.db already."""
    keep_from: int
    """The new anchor. Despite the name, this entry is deleted too, with all before it. It is at most `index`, and a
    lower value leaves some entries for slow followers. If it is beyond the last entry that was written, the log becomes
    empty, and continues after it."""
    keep_from_term: int
    discard_log: bool
    """Whether the snapshot replaces the whole log, because it comes from a leader and the log does not have its last
    entry. `keep_from` is `index` then."""
    staged: int = 0
    """How many chunks the snapshot has in raft.db. It is 0 if they come in `chunks`."""
    received: bool = False
    """Whether the snapshot comes from a leader. Otherwise this server has made it."""
    size: int = 0
    """The bytes of the staged chunks."""

    @property
    def total(self) -> int:
        """How many chunks it has."""
        return len(self.chunks) or self.staged

    def without_chunks(self) -> SnapshotSave:
        """A copy that describes the snapshot once it is saved, so that its chunks need not stay in memory."""
        if not self.chunks:
            return self
        return replace(self, chunks=[], staged=len(self.chunks), size=sum(map(len, self.chunks)))


@message("raft.stage", retry=False)
class SnapshotStage(Struct, frozen=True):
    """Stages chunks of a snapshot that this server makes. It is an ask, which is answered by `SnapshotStaged`.

    The chunks have no effect until a `RaftWrite` has a `SnapshotSave` whose `staged` is their count. Chunk 0 drops the
    chunks that were staged before. They are also dropped if any other snapshot is put in force.
    """

    incarnation: int
    """The raft actor's incarnation, as in `RaftWrite`."""
    number: int
    """The number of the first of these chunks. A snapshot's chunks are numbered from 0 without gaps."""
    chunks: list[bytes]


@message("raft.staged")
class SnapshotStaged(Struct, frozen=True):
    """The chunks are stored, unless there is an `error`. In that case all staged chunks are dropped."""

    error: str = ""


@message("raft.read_snapshot")
class SnapshotRead(Struct, frozen=True):
    """Asks for one chunk of the snapshot at `index` (answer: `SnapshotPiece`)."""

    index: int
    number: int


@message("raft.snapshot_piece")
class SnapshotPiece(Struct, frozen=True):
    """The chunk, or None if that snapshot is gone."""

    data: bytes | None


@message("raft.hold_snapshots", retry=False)
class SnapshotHold(Struct, frozen=True):
    """Keeps the snapshots at these indexes readable when a newer one is put in force, until the next such message.

    A leader holds the snapshots that it is still sending to other servers.
    """

    incarnation: int
    indexes: list[int]


@message("raft.write", retry=False)
class RaftWrite(Struct, frozen=True, array_like=True):
    """Everything that changed in one turn of the raft actor, for one transaction.

    The changes are made in this order: hard state, cluster id, truncation, this server's own snapshot, staging, a
    leader's snapshot, append, commit index. None or an empty list changes nothing. `RaftWritten` is the answer.
    """

    incarnation: int
    """The raft actor's incarnation.  Only the one that loaded last may write."""
    sequence: int
    """The number of this write, from 1 in each incarnation. If write 7 fails, the later writes are refused too until 7
    is sent again, because they would leave a gap. A write that is on the disk already is only acknowledged again."""
    hard_state: HardState | None = None
    truncate_from: int | None = None
    """Entries with this index and above are deleted, before anything is appended."""
    append: list[Entry] = field(default_factory=list)
    commit: int | None = None
    """Raft's commit index, as a hint for the next start. The stored one never falls, nor exceeds the last entry."""
    cluster_id: str | None = None
    snapshot: SnapshotSave | None = None
    stage: list[Chunk] = field(default_factory=list)
    """Chunks of a leader's snapshot as they arrive. Chunk 0 drops what was staged of an earlier leader's snapshot."""
    source: SnapshotSource | None = None
    """Identifies the leader's snapshot, and comes with chunk 0. A restarted server can then resume the transfer."""
    level: int | None = None
    """The cluster's level, if it has changed. Releases that do not know that level then refuse to open the file."""


@message("raft.written", urgent=True, owed=True)
class RaftWritten(Struct, frozen=True, array_like=True):
    """The answer to a write. The write is on the disk, unless there is an `error`. In that case none of it is."""

    incarnation: int
    sequence: int
    error: str = ""


@message("raft.disk_fault")
class DiskErrorReport(Struct, frozen=True):
    """Tells Raft of a disk error outside of its own writes, such as a failed checkpoint. "" says that it is over."""

    error: str


@message("raft.load")
class RaftLoad(Struct, frozen=True):
    """Asks for everything raft.db holds (answer: `RaftLoaded`); from then on only this incarnation's writes count."""

    incarnation: int


@message("raft.loaded")
class RaftLoaded(Struct, frozen=True):
    """All that raft.db holds but the snapshot's chunks, with each row checked, and the state of the quarantine."""

    hard_state: HardState
    cluster_id: str
    """It is "" if the server has never belonged to a cluster."""
    anchor_index: int
    """The index before the first kept entry. It is 1 in a new file, because every log begins with a dummy entry."""
    anchor_term: int
    entries: list[Entry]
    """The entries from `anchor_index + 1` on, without gaps."""
    commit: int
    """A lower bound of the commit index. It is at least the snapshot's index, and at most that of the last entry."""
    snapshot: SnapshotSave | None
    """The snapshot in force, whose chunks stay in raft.db. Its `keep_from` is the anchor."""
    arriving: StagedChunks = field(default_factory=StagedChunks)
    """What has arrived of a leader's snapshot."""
    quarantine: str = ""
    """Why the store must not be served, if it was found to differ from the other servers' stores; else ""."""
    evidence: list[str] = field(default_factory=list)
    """The folders with copies of the databases, which were kept when the store was put in quarantine."""


@message("raft.quarantine")
class QuarantineStore(Struct, frozen=True):
    """Says that the store differs from the majority's, and must not be served until a leader's snapshot replaces it.

    The persistence actor records that on the disk, copies the files as evidence, and has the raft actor restarted.
    """

    why: str
