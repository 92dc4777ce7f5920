"""Finds out how much of a cluster's history the backup target has, so that `recover` drops no writes unknowingly.

A survivor may be behind the target, because the lost leader may have shipped writes that never reached the survivor.
The answer is a `RecoveryPoint`. It has the last revision that the target can restore, and the `term` and `index` of an
entry of Raft's log up to which the target has all changes. `has_more` says that the target may have changes beyond that
entry too. The caller compares the point with the end of the survivor's Raft log.

The point comes from the cluster's last segments in the target's log. If there are none, it comes from the cluster's
latest base.

The file also has the texts with which `recover` refuses or warns.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import BinaryIO, Final, TypeAlias

from actors.edge.backups.lease import NAME as LEASE_NAME
from actors.edge.backups.lease import LeaseRefusedError, decode
from actors.edge.backups.shipping import RecoveryPoint
from storage.backup.catalog import Backup, backups_in, recent_entries
from storage.backup.file_format import BackupReader
from storage.backup.segments import FOLDER, Part, Segment, cover, missing, part_name, parts_in, segments_in
from storage.backup.target import Target, hedged, in_thread

LOOK_BACK: Final = 64
"""So many of the last parts are searched for a segment that names its entry of Raft's log. A segment does so only if it
has reached the state that its writer had at the time."""

TARGET_AHEAD: Final = "the backup target has later writes than this server"
WAYS_ON: Final = (
    "Keep its data directory, and start the servers on empty directories so that they restore those writes. To give "
    "up the writes instead, add --force"
)
GIVEN_UP: Final = f"{TARGET_AHEAD}, and the recovery gives them up"
TARGET_MAY_BE_AHEAD: Final = "the backup target may have later writes"
WAYS_TO_KNOW: Final = "If the target fails, repair it or raise --timeout. To give up any such writes, add --force"
NOT_COMPARABLE: Final = "the target's last changes do not record their position in this server's log"

_Scratch: TypeAlias = Callable[[], AbstractAsyncContextManager[BinaryIO]]


async def recovery_point_of(target: Target, cluster_id: str, scratch: _Scratch, patience_s: float) -> RecoveryPoint:
    """Find out how much of this cluster the target has. Raises BackupError.

    patience_s: the time limit for the first answers. A target that has answered once is then waited for. `hedged` sends
        a request again while no answer comes.
    """
    async with target.within(patience_s):
        entries, stored = await asyncio.gather(
            hedged(partial(recent_entries, target)), hedged(partial(target.read, LEASE_NAME))
        )
    backups, folder = backups_in(entries), target.below(FOLDER)
    own = [backup for backup in backups if backup.is_good and backup.number and backup.is_of(cluster_id)]
    # The log has reached at least this segment, so the listing can begin shortly before it.
    reached = max((backup.log_from for backup in backups), default=0)
    if stored:
        with suppress(LeaseRefusedError):  # A damaged ownership lease only makes the listing longer.
            reached = max(reached, decode(stored.data, str(target)).shipped)
    parts = parts_in(await hedged(partial(folder.entries, after=part_name(max(reached - LOOK_BACK, 0)))))
    point = await _of_log(folder, cover(parts)[-LOOK_BACK:], cluster_id, own[-1].log_from if own else 0)
    if point:
        return point
    if own:
        return await _of_base(target, own[-1], scratch)
    return RecoveryPoint()


async def _of_log(folder: Target, parts: Sequence[Part], cluster_id: str, log_from: int) -> RecoveryPoint | None:
    """Go back through the log to the last segment that names its entry of Raft's log.

    Returns None if the log is empty, or if the walk meets another cluster's segment before it has found one of this
    cluster that can be restored. `log_from` is that of the cluster's latest base.
    """
    # `revision` is that of the latest segment that can be restored, which is the first one to get past the two tests.
    revision, has_more = None, False
    for part in reversed(parts):
        for segment in reversed(await _segments(folder, part)):
            if segment.cluster_id != cluster_id:
                return None if revision is None else RecoveryPoint(revision, has_more=has_more)
            if segment.awaits_base > log_from or not segment.change_sets:
                continue  # The segment is empty, or follows a gap that no base has repaired, so it cannot be restored.
            if revision is None:
                revision = segment.change_sets[-1].revision
            # `index` is the entry of Raft's log up to which all is shipped, or 0 if the segment does not say. A
            # takeover is the segment that founders write after their restore, so nothing of the cluster comes before
            # it.
            if segment.index or segment.change_sets[-1].kind == "takeover":
                return RecoveryPoint(revision, segment.term, segment.index, has_more)
            has_more = True  # This segment has changes, but does not say from which entries.
    return RecoveryPoint(revision, has_more=True) if parts else None


async def _segments(folder: Target, part: Part) -> list[Segment]:
    stored = await folder.read(part.name, part.entry.size)
    if stored is None:
        raise missing(part.first, part.last)
    return await in_thread(lambda: [*segments_in(part.name, stored.data)])


async def _of_base(target: Target, base: Backup, scratch: _Scratch) -> RecoveryPoint:
    """The point that a base reaches. The base is downloaded for its head, which has its revision."""
    async with scratch() as file:
        await target.download(base.name, file)
        head = BackupReader(file, f"{base.name} at {target}").head
    # For a program's own state machine (`head.app`), the head's revision is an index of Raft's log. For the key-value
    # store, it is the store's revision, and no entry is known.
    return RecoveryPoint(None, index=head.revision) if head.app else RecoveryPoint(head.revision, has_more=True)
