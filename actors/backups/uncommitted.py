"""What becomes of the entries that a survivor has stored, but does not know to be committed. This is a pure core.

The lost leader may have acknowledged these entries, so --auto-recover keeps them, as `recover` does. But the old
majority may also have committed other entries in their place, and then the same revisions stand for other writes. So a
survivor ships these entries only as its last act before it steps aside, and labels their frames as `Uncommitted`.

A `Preview` has the frames that the entries would add to the store, and the term of the last write among them. A
`LogEnd` describes the last segment at the target, whose `uncommitted` is set if a survivor has shipped such entries
before. Revisions mean the same writes on two servers if the last writes have the same term, because a term has only one
leader.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from actors.origin import TERMS
from storage.backup.segments import Segment, Uncommitted

if TYPE_CHECKING:
    from actors.backups.shipping import LogEnd
    from actors.raft.apply.changes import LastWrite, Preview

SUCCESSOR_LACKS: Final = "the successor is missing writes of this cluster"
DOES_NOT_FIT: Final = "the last entries of this server's log cannot be added to the changes at the backup target"


def next_segment(end: LogEnd, preview: Preview) -> Segment | str:
    """The segment that adds the previewed writes to the target's log, or why there is none; "" if none is needed."""
    write, earlier = preview.last_write, end.uncommitted
    if end.cluster_id != preview.cluster_id:
        return DOES_NOT_FIT
    if earlier and earlier.term != write.term:
        # As in an election, the log with the later term wins.
        return "" if earlier.term > write.term else DOES_NOT_FIT
    frames = [frame for frame in preview.frames if frame.revision > end.revision]
    if not frames:
        return ""
    if not earlier and end.term > preview.last_term:
        if end.entry:
            return ""  # A later leader has committed or replaced these entries, and the target has the outcome.
        if end.revision > preview.frames[0].after:
            return DOES_NOT_FIT
    # The frames must follow on from the log without a gap.
    if frames[0].after > end.revision or any(frame.kind != "changes" for frame in frames):
        return DOES_NOT_FIT
    label = Uncommitted(earlier.after if earlier else end.revision, frames[0].revision, write.term)
    frame = replace(frames[0], is_undated=True, uncommitted=label)
    # Adding TERMS gives a term that no election of the old cluster reaches, and no leader continues a log that ends in
    # a higher term than its own. So if the old cluster returns after all, its leader starts again from a full backup.
    return Segment(end.number + 1, end.cluster_id, write.term + TERMS, [frame], end.awaits_base)


def is_restored(write: LastWrite, revision: int, uncommitted: Uncommitted | None) -> bool:
    """Whether a successor has a server's writes, if it has restored this revision and then these uncommitted writes."""
    if write.revision <= revision:
        return True
    return uncommitted is not None and write.term == uncommitted.term and write.revision <= uncommitted.revision
