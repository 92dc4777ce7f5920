"""What becomes of the entries that a survivor has stored, but does not know to be committed. This is a pure core.

A survivor ships its changes to the target's log, from which a successor restores them. Each change set there takes the
store from the revision `after` to `revision`.

The lost leader may have acknowledged the uncommitted entries, so --auto-recover keeps them, as `recover` does. But the
old majority may also have committed other entries in their place, and then the same revisions stand for other writes.
So a survivor ships these entries only as its last act before it gives up its data, and labels their change sets as
`Uncommitted`.

For example, a survivor has applied its log up to revision 10, and has two more entries of term 3:

    its `Preview`   the change sets that these entries would add, 10 to 12 and 12 to 14, and their last write's term, 3
    the `LogEnd`    the target's last segment, which has the number 7 and reaches revision 10
    segment 8       gets the first change set, with the label Uncommitted(after=10, revision=12, term=3)
    segment 9       gets the second change set, with the label Uncommitted(after=10, revision=14, term=3)

A second survivor finds that label in its `LogEnd`. If its own last write is of term 3 too, the revisions mean the same
writes on both servers, because a term has only one leader. So it ships only what it has beyond revision 14.
"""

from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from actors.shared.origin import TERMS
from storage.backup.segments import ChangeSet, Segment, Uncommitted

if TYPE_CHECKING:
    from actors.edge.backups.shipping import LogEnd
    from actors.raft.apply.changes import LastWrite, Preview

SUCCESSOR_LACKS: Final = "the successor is missing writes of this cluster"
DOES_NOT_FIT: Final = "the last entries of this server's log cannot be added to the changes at the backup target"


class NoSegment(Enum):
    """Why a survivor ships no further segment."""

    NOTHING_LEFT = auto()
    """The target has the survivor's writes, or those that have replaced them."""
    DOES_NOT_FIT = auto()
    """The writes cannot be added to the target's log, so the survivor has to keep its data."""


def next_segment(end: LogEnd, preview: Preview) -> Segment | NoSegment:
    """The segment that adds the next previewed change set to the target's log. The shipper uploads it, and calls
    again."""
    own_term, shipped = preview.last_write.term, end.uncommitted
    if end.cluster_id != preview.cluster_id:
        return NoSegment.DOES_NOT_FIT
    if shipped and shipped.term > own_term:
        return NoSegment.NOTHING_LEFT  # Another survivor's writes are of a later term, so they win, as in an election.
    if shipped and shipped.term < own_term:
        return NoSegment.DOES_NOT_FIT  # Our writes would win, but what another survivor has shipped cannot be undone.
    change_sets = [change_set for change_set in preview.change_sets if change_set.revision > end.revision]
    if not change_sets:
        return NoSegment.NOTHING_LEFT
    is_from_later_leader = not shipped and end.term > preview.last_term
    if is_from_later_leader:
        has_shipped_own_term = end.entry > 0  # It has shipped all changes up to an entry of its own term.
        if has_shipped_own_term:
            return NoSegment.NOTHING_LEFT  # It has committed or replaced our entries, and the target has the outcome.
        if end.revision > preview.change_sets[0].after:
            return NoSegment.DOES_NOT_FIT  # The target may have other writes under the previewed revisions.
    leaves_gap = change_sets[0].after > end.revision or any(change_set.kind != "changes" for change_set in change_sets)
    if leaves_gap:
        return NoSegment.DOES_NOT_FIT
    label = Uncommitted(
        after=shipped.after if shipped else end.revision, revision=change_sets[0].revision, term=own_term
    )
    return _segment_after(end, replace(change_sets[0], is_undated=True, uncommitted=label), own_term)


def _segment_after(end: LogEnd, change_set: ChangeSet, own_term: int) -> Segment:
    # No leader continues a log that ends in a higher term than its own, and TERMS is more elections than a cluster ever
    # holds. So if the old cluster returns after all, its leader starts again from a full backup.
    unreachable_term = own_term + TERMS
    # If the log has an earlier gap that only a new full backup can repair, each segment repeats that in `awaits_base`.
    return Segment(end.number + 1, end.cluster_id, unreachable_term, [change_set], awaits_base=end.awaits_base)


def is_restored(write: LastWrite, revision: int, uncommitted: Uncommitted | None) -> bool:
    """Whether a successor has all writes of the server whose last write is `write`.

    The successor has restored the old cluster up to `revision`, and then the `uncommitted` writes, if there were any.
    """
    if write.revision <= revision:
        return True
    return uncommitted is not None and write.term == uncommitted.term and write.revision <= uncommitted.revision
