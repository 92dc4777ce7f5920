"""What becomes of the entries that a survivor has stored, but does not know to be committed. This is a pure core.

A *survivor* is a server that has outlived its cluster's majority. It uploads, or *ships*, its changes to the log at the
backup target, from which a new cluster, the *successor*, restores them. That log consists of numbered *segments*. Each
holds *frames*, and a frame takes the store from the revision `after` to `revision`.

The lost leader may have acknowledged the uncommitted entries, so --auto-recover keeps them, as `recover` does. But the
old majority may also have committed other entries in their place, and then the same revisions stand for other writes.
So a survivor ships these entries only as its last act before it gives up its data, and labels their frames as
`Uncommitted`.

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
    """The segment that adds the next previewed frame to the target's log.

    The shipper uploads it and calls again, until it gets a text. That is "" if nothing more has to be shipped, and
    DOES_NOT_FIT if the writes cannot be added.
    """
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
        # The last segment is from a leader whose term is later than any in this server's log. If `end.entry` is set,
        # that leader has shipped all changes up to an entry of its own term.
        if end.entry:
            return ""  # A later leader has committed or replaced these entries, and the target has the outcome.
        # Otherwise the target's log must not reach into the previewed revisions, as it may have other writes there.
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
    """Whether a successor has all writes of the server whose last write is `write`.

    The successor has restored the old cluster up to `revision`, and then the `uncommitted` writes, if there were any.
    """
    if write.revision <= revision:
        return True
    return uncommitted is not None and write.term == uncommitted.term and write.revision <= uncommitted.revision
