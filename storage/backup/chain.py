"""Decides what a target can restore: which base to begin with, and how far the log leads on from it.

A base's `log_from` is the segment with which its log goes on, or 0 if its cluster shipped no changes. A change set
leads from the revision `after` to `revision`. There are three kinds of change set:

    changes    has the keys that have changed
    break      declares a gap, whose changes are unknown
    takeover   says that the founders of a new cluster have restored revision `after` of the cluster `parent`

The caller shows a `Walk` every change set from the base's first segment on, and applies those that it `takes`. It must
stop once `next_at` is set, because the walk has then met a change set that is too late. This is a walk up to 10:30,
from a base of cluster A at revision 20:

    time    cluster   change set                     the walk
    09:59   A         changes 15 to 20               skips it, because the base has these changes
    10:01   A         changes 20 to 26               takes it
    10:02   A         break 26 to 30                 stays at 26, and sets `broken_at`
    10:03   A         changes 30 to 31               stays at 26
    10:20   B         takeover of A's 26, to 90      takes it, and resets `broken_at`
    10:40   B         changes 90 to 95               sets `next_at`, and ends at B's revision 90

This module does no I/O, and knows a state only by its cluster and its revision. The rules are:

1. A change set is taken if its range includes the revision that the walk has reached. A change set whose changes are in
   the state already is skipped.
2. The walk does not get past a gap, whether a break declares it or revisions are missing. Only a later base leads on.
3. A takeover is taken if its founders have restored exactly the walk's state, even if a gap was declared in between.
   If they have restored another state, the walk's base is a dead end, and the takeover names the right base. That
   happens if a paused server of the old cluster uploads a backup after the founders have chosen theirs.
4. Numbers give the order, and times only say where to stop: before the first change set that is dated too late. So a
   wrong clock never leaves out a change in the middle.

The functions after `Walk` choose the bases for a time, and the range of segments to read.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from math import ceil, inf
from typing import Final

from storage.backup.catalog import Backup
from storage.backup.file_format import Head
from storage.backup.segments import ChangeSet, Part, Uncommitted
from storage.kv.state.keyspace import PendingDelete

NOTHING: Final = Head(0, "", 0.0, "")
"""The state before the first takeover. A log that begins with an empty store needs no base."""


class Walk:
    """A way through the log from one base, up to the time `until`.

    `head` is the first section of the base's file, with its cluster, revision and time. A walk from an empty store has
    None as its base and NOTHING as its head.
    """

    def __init__(self, base: Backup | None, head: Head, until: float = inf) -> None:
        self.cluster_id, self.revision = head.cluster_id, head.revision
        self.moment = head.made_at
        """When the store had the state that the walk has reached."""
        self.sweeps: list[PendingDelete] = []
        """The large deletes that have begun in that state, but have not removed all their keys yet."""
        self.uncommitted: Uncommitted | None = None
        """Set if the last change set that was taken has revisions that its cluster may never have committed."""
        self.has_moved = False
        """Whether a change set was taken."""
        self.next_at: float | None = None
        """The time of the first change set that is too late. The walk has ended if it is set."""
        self.is_next_undated = False
        """Whether some of that change set's changes may not be too late after all. An undated change set says only that
        they were made between its `since` and its `at`."""
        self.broken_at: float | None = None
        """The time of the first change set that does not lead on from here. A later change set that is taken resets
        it."""
        self.other_base: str | None = None
        """Set by a takeover whose founders have restored another state (rule 3). It is the name of their base, or ""
        if they began with an empty store. A later change set that is taken resets it."""
        self._head, self._until = head, until
        self._knows_first_segment = base is None or base.log_from > 0
        """Whether it is known at which segment this walk's log begins. If not, the caller may begin too early."""
        self._is_after_break = False
        """Whether the walk's cluster has declared a gap since the last change set that was taken (rule 2)."""

    def takes(self, cluster_id: str, change_set: ChangeSet) -> bool:
        """Look at the next change set, which the cluster `cluster_id` wrote, and return whether it must be applied."""
        # After a declared gap, the later change sets of the walk's own cluster count as those of a stranger.
        is_own = cluster_id == self.cluster_id and not self._is_after_break
        if is_own and self._includes(change_set):
            # A walk that has not moved is still at its base, which includes this change set. So the earlier change sets
            # that did not fit are older than the base too, and do not break the chain.
            if not self.has_moved:
                self.broken_at = self.other_base = None
            return False
        is_successor = change_set.kind == "takeover" and (change_set.parent, change_set.after) == (
            self.cluster_id,
            self.revision,
        )
        is_stranger = not (is_own or is_successor)
        if is_stranger and self._is_before_base(change_set):
            return False
        if change_set.at > self._until:
            self.next_at = change_set.at
            self.is_next_undated = change_set.is_undated and change_set.since < self._until
            return False
        is_continuation = is_own and change_set.kind == "changes" and change_set.after <= self.revision
        if is_continuation or is_successor:
            self._move_past(cluster_id, change_set)
            return True
        self._note_gap(change_set, is_own=is_own)
        return False

    def _is_before_base(self, change_set: ChangeSet) -> bool:
        """Whether we see a stranger's change set only because the caller has begun to read too early."""
        if self._knows_first_segment or self.has_moved:
            return False
        return change_set.at < self._head.made_at

    def _move_past(self, cluster_id: str, change_set: ChangeSet) -> None:
        self.cluster_id, self.revision = cluster_id, change_set.revision
        self.moment = max(self.moment, change_set.at)
        self.sweeps, self.uncommitted = change_set.sweeps, change_set.uncommitted
        self.has_moved, self._is_after_break = True, False
        self.broken_at = self.other_base = None

    def _note_gap(self, change_set: ChangeSet, *, is_own: bool) -> None:
        if is_own and change_set.kind == "break":
            self._is_after_break = True
        if self.broken_at is None:
            self.broken_at = change_set.at
        if change_set.kind == "takeover":
            self.other_base = change_set.base

    def extend(self, until: float) -> None:
        """Let the walk go on to a later time."""
        self._until, self.next_at = until, None

    def _includes(self, change_set: ChangeSet) -> bool:
        """Whether the state already includes a change set of its own cluster."""
        if change_set.kind == "changes":
            # A large delete can begin without a revision of its own. So a change set with the state's revision is still
            # news if it lists such deletes.
            return change_set.revision < self.revision or (
                change_set.revision == self.revision and not change_set.sweeps
            )
        # A base includes the takeover with which its own cluster began. A break is never included, however low its
        # revisions are: if the servers' disks were put back to an earlier time, the same revisions mean other states.
        return change_set.kind == "takeover" and not self.has_moved and change_set.revision <= self.revision


def bases_until(backups: Sequence[Backup], until: float) -> list[Backup]:
    """The good backups that were made by a time, as their names tell, the latest last.

    The backups that servers write are numbered in their true order, so none counts as older than one with a lower
    number. If number 7 is dated 10:05 and number 8 is dated 10:00, both count as made at 10:05. But if a wrong clock
    has dated number 7 next year, that would hide all later backups. So for those, we date number 7 no later than the
    time at which the target stored its file.
    """
    chosen, not_before = [], -inf
    for backup in backups:
        if backup.is_good and max(backup.made_at, not_before) <= until:
            chosen.append(backup)
        if backup.number:
            not_before = max(not_before, min(backup.made_at, backup.entry.modified_at))
    return chosen


def first_number(base: Backup | None, backups: Sequence[Backup]) -> int:
    """The first segment that may have changes which a base lacks. None stands for the empty store before the log."""
    if base is None:
        return 1
    # A base that names no segment still comes after the segments that earlier bases name.
    return base.log_from or max([1, *(backup.log_from for backup in backups if backup.number < base.number)])


def tail_number(backups: Sequence[Backup]) -> int:
    """The first segment that a restore of the latest state needs.

    Such a restore begins with the latest backup even if that is not good, and never falls back on an older one for that
    reason. So unlike `bases_until`, this does not look at `is_good`.
    """
    return first_number(backups[-1] if backups else None, backups)


def last_number(parts: Sequence[Part], backups: Sequence[Backup], last_shipped: int = 0) -> int:
    """The last segment that is known to have been written, even if it is missing now.

    parts: the log's files. last_shipped: the last segment that the ownership lease names.
    """
    return max([last_shipped, *(part.last for part in parts), *(backup.log_from - 1 for backup in backups)])


def moment_text(at: float) -> str:
    """A time as `restore --at` takes it. It is rounded up, so that it includes the change that it dates."""
    return datetime.fromtimestamp(ceil(at * 1000) / 1000, UTC).isoformat(timespec="milliseconds")[:-6] + "Z"
