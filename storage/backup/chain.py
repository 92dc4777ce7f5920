"""What a target can restore: which base to begin with, and how far the log (segments.py) leads on from it.

This is a pure core. A state is known by its cluster and revision. Rules:

1. A frame is taken if its range has the revision that was reached. One that the state has already is passed over.
2. Nothing is taken after a gap, whether a frame declares it or revisions are missing: only a later base leads on from
   there.
3. A takeover leads from the state that founders restored to theirs, also past a gap whose base never came. If they
   restored another state, this one is off the chain, as the late backup of a paused owner is. They name their base.
4. Numbers give the order, and times only say where to stop: before the first frame that is dated too late. So a wrong
   clock never leaves out a change in the middle.

A frame leads from the revision `after` to `revision`. Its kind is "changes", "break" for a declared gap, or "takeover".
A base's `log_from` is the segment with which its log goes on, or 0 if its cluster shipped nothing. The caller shows a
`Walk` every frame from there on, and applies those that it `takes`.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from math import ceil, inf
from typing import Final

from storage.backup.catalog import Backup
from storage.backup.file_format import Head
from storage.backup.segments import Frame, Part, Uncommitted
from storage.kv.state.keyspace import PendingDelete

NOTHING: Final = Head(0, "", 0.0, "")
"""The state before the first takeover. A log that begins with an empty store needs no base."""


class Walk:
    """A way through the log from one base, up to a time."""

    def __init__(self, base: Backup | None, head: Head, until: float = inf) -> None:
        self.cluster_id, self.revision = head.cluster_id, head.revision
        self.moment = head.made_at
        """When the store was as it is here."""
        self.sweeps: list[PendingDelete] = []
        """The large deletes that are in progress here."""
        self.uncommitted: Uncommitted | None = None
        """Set if the last frame that was taken has revisions that its cluster may never have committed."""
        self.has_moved = False
        """Whether a frame was taken."""
        self.next_at: float | None = None
        """The time of the first frame that is too late. The walk has ended if it is set."""
        self.is_next_undated = False
        """Whether that frame's changes have lost their times, so that some of them may not be too late after all."""
        self.broken_at: float | None = None
        """The time of the first frame that does not lead on from here. A later frame that is taken resets it."""
        self.other_base: str | None = None
        """The base that a takeover has restored instead of this state; "" if it had none, and None without such a
        takeover."""
        self._head, self._until = head, until
        self._is_placed = base is None or base.log_from > 0
        """Whether the base says at which segment its log begins."""
        self._is_cut = False
        """Whether this cluster has declared a gap since the last frame that was taken (rule 2)."""

    def takes(self, cluster_id: str, frame: Frame) -> bool:
        """Look at the next frame, which this cluster wrote; returns whether it must be applied."""
        is_own = cluster_id == self.cluster_id and not self._is_cut
        if is_own and self._has(frame):
            if not self.has_moved:  # Any break that the walk has seen so far is older than the base too.
                self.broken_at = self.other_base = None
            return False
        is_successor = frame.kind == "takeover" and (frame.parent, frame.after) == (self.cluster_id, self.revision)
        if not (self._is_placed or self.has_moved or is_own or is_successor) and frame.at < self._head.made_at:
            return False  # The base has no place in the log, and this frame is of an earlier cluster.
        if frame.at > self._until:
            self.next_at, self.is_next_undated = frame.at, frame.is_undated and frame.since < self._until
            return False
        if is_successor or (is_own and frame.kind == "changes" and frame.after <= self.revision):
            self.cluster_id, self.revision, self.moment = cluster_id, frame.revision, max(self.moment, frame.at)
            self.has_moved, self._is_cut, self.sweeps = True, False, frame.sweeps
            self.uncommitted = frame.uncommitted
            self.broken_at = self.other_base = None
            return True
        # The frame does not lead on from here.
        if is_own and frame.kind == "break":
            self._is_cut = True
        if self.broken_at is None:
            self.broken_at = frame.at
        if frame.kind == "takeover":
            self.other_base = frame.base
        return False

    def extend(self, until: float) -> None:
        """Let the walk go on to a later time."""
        self._until, self.next_at = until, None

    def _has(self, frame: Frame) -> bool:
        """Whether the state already includes a frame of its own cluster."""
        if frame.kind == "changes":
            # A large delete can begin without a revision of its own.
            return frame.revision < self.revision or (frame.revision == self.revision and not frame.sweeps)
        # The revisions of a gap prove nothing: after disks were put back, the same ones mean other states.
        return frame.kind == "takeover" and not self.has_moved and frame.revision <= self.revision


def bases_until(backups: Sequence[Backup], until: float) -> list[Backup]:
    """The good backups that were made by a time, as their names tell; the latest last.

    A backup of the numbered series counts as no older than those before it, whatever its leader's clock said. For that
    purpose its date is limited by the target's own clock, or one date in the future would hide all later backups.
    """
    chosen, reached = [], -inf
    for backup in backups:
        if backup.is_good and max(backup.made_at, reached) <= until:
            chosen.append(backup)
        if backup.number:
            reached = max(reached, min(backup.made_at, backup.entry.modified_at))
    return chosen


def first_number(base: Backup | None, backups: Sequence[Backup]) -> int:
    """The first segment that may have changes which a base lacks."""
    if base is None:
        return 1
    # A base that names no segment still comes after the segments that earlier bases name.
    return base.log_from or max([1, *(backup.log_from for backup in backups if backup.number < base.number)])


def tail_number(backups: Sequence[Backup]) -> int:
    """The first segment that a restore of the latest state needs."""
    return first_number(backups[-1] if backups else None, backups)


def last_number(parts: Sequence[Part], backups: Sequence[Backup], reaches: int = 0) -> int:
    """The last segment that is known to have been written. reaches: as the ownership lease says."""
    return max([reaches, *(part.last for part in parts), *(backup.log_from - 1 for backup in backups)])


def moment_text(at: float) -> str:
    """A time as `restore --at` takes it. It is rounded up, so that it includes the change that it dates."""
    return datetime.fromtimestamp(ceil(at * 1000) / 1000, UTC).isoformat(timespec="milliseconds")[:-6] + "Z"
