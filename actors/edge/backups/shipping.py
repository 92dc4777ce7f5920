"""The rules for uploading changes to the target's log (storage/backup/segments.py).

This is a pure core, which the actor `shipper` drives (shipper.py). About once a second, that actor asks Raft for a cut
of the store's latest changes (actors/raft/apply/changes.py). `Shipping` keeps the change sets in its backlog, and packs
them into numbered segments.

`step` tells the actor what to do next, and the actor reports what has happened through the other methods. For example,
a new leader first gets `FindLogEnd`, and reports to `found` that the log ends with segment 17 at revision 900. Its next
step is then segment 18 with the change sets after revision 900, whose upload it reports to `stored`.

1. Every server keeps its change sets until it knows that they are shipped, so the change sets keep their timestamps
   across an outage or a change of leader. If the change sets take too much room, the oldest are dropped, and are later
   rebuilt from the history, one segment at a time. Rebuilt change sets are undated, so a restore to a time within them
   gives a warning. A server knows only when it applied a change. So its change sets are undated too while it replays
   its log or lags behind.
2. A writer creates the segment with the next number. If that number is taken, the writer reads the end of the log and
   continues from there. So a lost answer, a former leader and a successor need no special rules.
3. Any server may continue its own cluster's log, because change sets hold only committed changes. The leader does so
   without being asked. The only exception is a log that ends with a survivor's uncommitted entries (uncommitted.py).
4. If the log cannot be continued, there is a gap, which only a new base repairs. To write a gap, a leader must have
   confirmed its quorum and the ownership lease after reading the end of the log. Further segments are shipped
   meanwhile, and they tell the next leader which base is still missing.
5. A server whose copy is in doubt ships nothing. If copies have differed, a gap follows, because the damage may already
   have been shipped.
6. Once segments are merged into one file and deleted, their numbers are free again. A writer that has been silent for
   long could then create such a number, far behind the log's end. So its put counts only after a listing has shown the
   end.
7. A follower may commit and ship a change before its leader has applied it. The log then seems to have changes that the
   leader lacks. So when the leader has caught up with the log's end, it reads that end again and writes no gap.

In a change set, a gap has the kind "break". Times named `now` are by the server's boot clock, whereas the `at` of a
change set or a cut is a time of day.
"""

from collections import deque
from math import inf
from typing import Final, NamedTuple

from attrs import frozen
from msgspec.structs import replace

from actors.edge.backups.messages import ShippingStatus
from actors.raft.apply.changes import ChangeBatch, size_of
from storage.backup.segments import ChangeSet, Segment, Uncommitted

BACKLOG_BYTES_MAX: Final = 64 << 20
BACKLOG_BYTES_MIN: Final = 16 << 20
SEGMENT_BYTES: Final = 4 << 20
SEGMENT_BYTES_MIN: Final = 1 << 20
SEGMENTS_PER_BACKLOG: Final = 16
"""The backlog's size follows the memory limit, so that of a segment does too."""
CHANGE_SET_BYTES: Final = 600
"""About what a change set takes in memory beside its changes."""
GAP_APART_S: Final = 0.002
"""A gap is dated at least this long after the change set before, so that a time in whole milliseconds lies between
them."""
LATE_S: Final = 3.0
"""A change set is undated if its changes may be this much older than its time. A healthy server needs less for one
heartbeat from its leader and one cut."""
SILENCE_S: Final = 30.0
"""If the log's end was last seen longer ago than this, it is read again after a put (rule 6)."""
RETRY_MIN_S: Final = 0.25
RETRY_MAX_S: Final = 2.0
NO_BASE: Final = "the log at the backup target has a gap, and the backup that repairs the gap has not been stored yet"


@frozen
class FindLogEnd:
    """Read the log's last segment, for `found`. number: one that the log has reached, or 0."""

    number: int


@frozen
class ReadHistory:
    """Cut one change set after a revision from the store's history, for `recalled`.

    until: the revision after which the backlog has the changes, or 0 if it has none. The change set should end there,
        because a recalled change set has no timestamps and the backlog's change sets do.
    """

    after: int
    until: int


@frozen
class ConfirmOwnership:
    """Confirm the quorum and hold the ownership lease, for `confirmed`. why: the reason for the gap that follows."""

    why: str


Step = FindLogEnd | ReadHistory | ConfirmOwnership | Segment
"""What the actor does next. A `Segment` is to be uploaded, and `stored` or `lost_race` takes the outcome."""


class LogEnd(NamedTuple):
    """Where the log ends. An empty log, or a damaged last segment, is of no cluster.

    number, cluster_id, term: those of the last segment.
    revision, at: the revision that its last change set reaches, or -1, and that change set's time.
    awaits_base: the least `log_from` that a base needs to repair the last gap; 0 without a gap.
    entry: the index in Raft's log up to which all changes are shipped; 0 if that is not known.
    uncommitted: set if the log ends with a survivor's uncommitted writes.
    """

    number: int = 0
    cluster_id: str = ""
    term: int = 0
    revision: int = -1
    awaits_base: int = 0
    entry: int = 0
    at: float = 0.0
    uncommitted: Uncommitted | None = None

    @classmethod
    def of(cls, last: Segment) -> LogEnd:
        """The end of a log with this last segment."""
        revision, at = (last.change_sets[-1].revision, last.change_sets[-1].at) if last.change_sets else (-1, 0.0)
        uncommitted = last.change_sets[-1].uncommitted if last.change_sets else None
        return cls(last.number, last.cluster_id, last.term, revision, last.awaits_base, last.index, at, uncommitted)


@frozen
class RecoveryPoint:
    """What a target can restore of one cluster. By default that is nothing.

    revision: of the store; None if it is not known.
    term, index: an entry of Raft's log, up to which the target has all changes. Each is 0 if it is not known.
    has_more: it may also have changes after that entry.
    """

    revision: int | None = 0
    term: int = 0
    index: int = 0
    has_more: bool = False

    def is_beyond(self, last_term: int, last_index: int) -> bool | None:
        """Whether the target has more than a Raft log with this last entry; None if that cannot be told.

        Entries are compared as in an election, by term and then by index. Without a term, only the indexes count.
        """
        if (last_term, last_index) < (self.term or last_term, self.index):
            return True
        return None if self.has_more else False


class _Waiting(NamedTuple):
    """A change set in the backlog, with the time at which it was cut and its size in memory."""

    change_set: ChangeSet
    since: float
    size: int


class Backlog:
    """The consecutive change sets that are not known to be shipped, within a limit on their size."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max, self.size = bytes_max, 0
        self.segment_bytes = min(SEGMENT_BYTES, max(SEGMENT_BYTES_MIN, bytes_max // SEGMENTS_PER_BACKLOG))
        self._waiting: deque[_Waiting] = deque()

    @property
    def since(self) -> float:
        """When the oldest change set was cut; inf without one."""
        return self._waiting[0].since if self._waiting else inf

    def gap(self, at: float, after: int, revision: int) -> ChangeSet:
        """A gap in place of the change sets. It is dated like the oldest, so that a restore to any later time warns."""
        return _gap(
            self._waiting[0].change_set if self._waiting else ChangeSet(at, after, revision), after, revision, at
        )

    def earliest_at(self) -> float:
        """The time of day from which a restore may need these change sets; inf without one."""
        if not self._waiting:
            return inf
        first = self._waiting[0].change_set
        return first.since if first.is_undated else first.at

    def reached_at(self, revision: int) -> float:
        """A time of day by which the store had a revision; inf if no change set tells."""
        change_sets = (waiting.change_set for waiting in self._waiting)
        return next(
            (
                change_set.at
                for change_set in change_sets
                if change_set.kind == "changes" and change_set.revision >= revision
            ),
            inf,
        )

    def resumes_at(self, revision: int) -> int:
        """The revision at which the first change set of changes beyond `revision` begins; 0 if there is no such change
        set."""
        change_sets = (waiting.change_set for waiting in self._waiting)
        return next(
            (
                change_set.after
                for change_set in change_sets
                if change_set.kind == "changes" and change_set.after > revision
            ),
            0,
        )

    def add(self, change_set: ChangeSet, now: float) -> None:
        """Add the next change set. If the backlog grows too large, one gap replaces its oldest change sets."""
        self._waiting.append(
            _Waiting(change_set, now, CHANGE_SET_BYTES + size_of(change_set.changes, change_set.changes.values()))
        )
        self.size += self._waiting[-1].size
        if self.size > self.bytes_max:
            first = last = self._waiting[0]
            while self.size > self.bytes_max:
                last = self._pop()
            gap = _gap(first.change_set, first.change_set.after, last.change_set.revision)
            self._waiting.appendleft(_Waiting(gap, first.since, 0))

    def drop(self, up_to: float = inf) -> None:
        """Drop the change sets up to a revision."""
        while self._waiting and self._waiting[0].change_set.revision <= up_to:
            self._pop()

    def following(self, revision: int) -> list[ChangeSet]:
        """The oldest change sets, as many as fit into one segment but at least one, if they lead on from this revision.

        The result is empty if the backlog is empty, begins with a gap, or begins after that revision.
        """
        change_sets, size = [], 0
        for change_set, _, set_size in self._waiting:
            if (
                change_set.kind == "break"
                or change_set.after > revision
                or (size and size + set_size > self.segment_bytes)
            ):
                break
            change_sets.append(change_set)
            revision, size = change_set.revision, size + set_size
        return change_sets

    def _pop(self) -> _Waiting:
        self.size -= self._waiting[0].size
        return self._waiting.popleft()


def _gap(first: ChangeSet, after: int, revision: int, at: float = inf) -> ChangeSet:
    """A gap between two revisions, dated like `first`, the oldest change set that it replaces, but no later than
    `at`."""
    return ChangeSet(min(at, first.at), after, revision, kind="break", is_undated=first.is_undated, since=first.since)


class Shipping:
    """One server's part in shipping. One step is under way at a time, and cuts go on meanwhile.

    Three revisions describe its progress. The change sets are cut up to `revision`, they are due up to `_wanted`, and
    they are in the log up to `_shipped`.

    Two fields say which step comes next. While `_end` is None, the log's end has to be read. While `_sending` is set,
    that segment has to be put. Otherwise `_next` works out a new segment, and nothing happens if no change is due.
    """

    def __init__(self, every_s: float, backlog_bytes: int) -> None:
        self._every_s = every_s
        self.backlog = Backlog(backlog_bytes)
        self.server = ChangeBatch()
        """How this server stood at the last cut. `serves` says that it has a store to ship, `leads` that it is a leader
        which has applied an entry of its term, and `is_in_term` that its last applied entry is of the present term."""
        self.revision: int | None = None
        """Where the next cut begins."""
        self.retry_at = inf
        """When a failed step may be tried again; inf if none has failed."""
        self._led_from: float = 0
        """The store's revision when this leadership began; inf once the leader has found that it can continue the log.
        A log that is beyond this revision has changes that the cluster lacks. For example, the disks are put back to
        revision 500 while the log is at 900. Other writes may then take the store past 900 before the log's end is
        read, so the present revision would not show the difference."""
        self._end: LogEnd | None = None
        """None while it has to be read."""
        self._end_seen_at = -inf
        self._number, self._shipped = 0, -1
        """The last segment and revision that are known to be in the log."""
        self._wanted = -1
        """The revision up to which changes are due."""
        self._due_at = -inf
        """When `_wanted` next moves up to the latest cut, which happens once in every --ship-every."""
        self._is_asked = False
        """Whether `hurry` has asked this server to ship even as a follower."""
        self._recalled: list[ChangeSet] | None = None
        """What the history has after the log's end; None until it was asked."""
        self._sending: Segment | None = None
        """The segment that is being uploaded. A retry sends it unchanged, because on a target that ignores the
        conditions of a put, a late copy could otherwise replace a longer segment."""
        self._gap: LogEnd | None = None
        """The log's end once the gap that was last prepared is stored. `found` recognizes the gap by this."""
        self._forced_gap = ""
        """Why the log must get a gap although it could be continued, or ""."""
        self._error = ""
        self._pause_s = RETRY_MIN_S
        """The pause after the next failure. It doubles with each failure in a row."""
        self._base = self._awaited_base = 0
        """The `log_from` of the latest good base, and the least `log_from` that would repair the last gap."""
        self._broken_at = inf
        """Since when changes have been unshipped because of the gap that awaits its base."""
        self._before_gap = 0.0
        """The time of day of the last change set before the gap that this server has written."""
        self._complete_at = 0.0
        """All that was committed by this time of day has been cut; 0 if no such time is known."""

    # --- what happens at this server ---

    def cut(self, now: float, cut: ChangeBatch) -> None:
        """Take the change sets after `revision`."""
        before, self.server = self.server, replace(cut, change_sets=[])
        if (cut.cluster_id, cut.term, cut.leads) != (before.cluster_id, before.term, before.leads):
            # Another server may have shipped meanwhile, so the end of the log has to be read again.
            self._end = self._sending = None
            self._led_from, self._due_at, self.retry_at = cut.revision, -inf, inf
        if self._has_caught_up(before):
            self._end = None
        if cut.differences > before.differences:
            # Rule 5: another difference between the servers' copies was found since the last cut.
            self.force_gap("the servers' copies of the store have differed")
        for change_set in self._dated(before, cut):
            self.backlog.add(change_set, now)
            self.revision = change_set.revision
        if cut.doubt and self.revision is not None:  # Rule 5: the change sets may be wrong, so a gap replaces them.
            self._replace_backlog(now, self.backlog.gap(cut.at, 0, self.revision))
            self._sending = self._recalled = None
        self.backlog.drop(self._shipped)
        if now >= self._due_at or any(change_set.kind == "break" for change_set in cut.change_sets):
            # Cuts do not come exactly on time, and one that is a little early must not wait for the next. So the next
            # changes are due half a cut's interval early. A gap is always due at once, because it needs a new base.
            self._wanted, self._due_at = cut.revision, now + self._every_s - min(self._every_s, 1.0) / 2

    def _dated(self, before: ChangeBatch, cut: ChangeBatch) -> list[ChangeSet]:
        """The change sets of a cut, marked if their changes may be older than they seem (rule 1)."""
        # The new change sets hold what was committed after `since`. If that is long ago, their own time says too
        # little.
        since = self._complete_at
        # `lag_s` is how long ago the server last had all that was committed. Right after a pause or a partition,
        # heartbeats that were held up make that look short. So it is trusted only if the previous cut was recent and up
        # to date too.
        is_steady = cut.at - before.at + before.lag_s <= LATE_S
        if cut.serves and (is_steady or not since):
            self._complete_at = max(0.0, cut.at - cut.lag_s)
        if before.is_loading or cut.is_loading or cut.at - since > LATE_S:
            return [replace(change_set, is_undated=True, since=since) for change_set in cut.change_sets]
        return cut.change_sets

    def _has_caught_up(self, before: ChangeBatch) -> bool:
        """Whether this cut has just reached what another server has shipped in this term (rule 7)."""
        end, server = self._end, self.server
        if end is None or self._sending is not None or (end.cluster_id, end.term) != (server.cluster_id, server.term):
            return False
        return before.revision < end.revision <= server.revision

    def hurry(self) -> None:
        """Ship all that is cut, without a pause and even as a follower, until that is done or fails."""
        self._wanted, self._is_asked, self.retry_at = self.server.revision, True, inf
        if not self.server.leads:  # The leader has probably shipped more since this follower last read the log's end.
            self._end = self._sending = None

    def force_gap(self, why: str) -> None:
        """Have a gap follow, since the log may not lead to this store."""
        self._forced_gap, self._gap = why, None

    def base_uploaded(self, log_from: int) -> None:
        """Note a good backup of this cluster at the target."""
        self._base = max(self._base, log_from)

    def heard(self, now: float, leader: ShippingStatus) -> None:
        """As a follower, take the leader's word for what is shipped, and drop those change sets."""
        if leader.number and not self.server.leads:
            # If a gap is open, this server's status should show it to be as old as the leader says.
            self._note_shipped(now - leader.unshipped_s, leader.number, leader.revision, leader.awaits_base)

    # --- steps and their outcomes ---

    def step(self, now: float) -> Step | None:
        """What to do now; None if nothing, until an event or `retry_at`."""
        if now < self.retry_at < inf:
            return None
        self.retry_at, server = inf, self.server
        may_ship = server.serves and not server.doubt and (server.leads or self._is_asked)
        step = self._next() if may_ship else None
        if step is None:
            self._is_asked, self._error, self._pause_s = False, "", RETRY_MIN_S
        return step

    def _next(self) -> Step | None:
        """The next step of a server that may ship.

        It continues the log from the backlog if it can, and otherwise from the history. If neither works, a gap is due.
        """
        end, server = self._end, self.server
        if end is None:
            return FindLogEnd(self._number)
        if self._sending is not None:
            return self._sending
        why = self._why_not_continued(end)
        if not why:
            if end.revision >= self._wanted:
                return None
            change_sets = self.backlog.following(end.revision) or self._recalled
            if change_sets:
                # A segment that reaches the present state names its entry of Raft's log (recovery_point.py).
                index = server.applied_index if server.is_in_term and change_sets[-1].revision == server.revision else 0
                self._sending = Segment(
                    end.number + 1, server.cluster_id, server.term, change_sets, self._awaits_base, index
                )
                return self._sending
            if self._recalled is None:
                return ReadHistory(end.revision, self.backlog.resumes_at(end.revision))
            why = "the store was restored, or there were too many unshipped changes to keep"
        # Only a leader writes a gap. A sealed one does not, because that would take back a lease that it may have
        # released, and its final backup has all changes anyway.
        return ConfirmOwnership(why) if server.leads and not server.is_sealed else None

    def _why_not_continued(self, end: LogEnd) -> str:
        """Why this server's changes cannot follow on from the end of the log, or "" if they can."""
        server = self.server
        if end.cluster_id != server.cluster_id:
            return "its last segment does not belong to this cluster"
        if server.leads and (end.term > server.term or end.revision > min(self._led_from, server.revision)):
            return "it has changes that this cluster does not have"
        tail = end.uncommitted
        # The log ends with writes after the revision `tail.after` that a server without a quorum had only stored. If
        # this server has writes beyond that revision too, they are the same only if they came from the same leader.
        if tail and server.revision > tail.after and server.last_write.term != tail.term:
            return "it ends with changes that this cluster may not have committed"
        return self._forced_gap if server.leads else ""

    def found(self, now: float, end: LogEnd) -> None:
        """Take the log's end. now: when the request for it began.

        The actor must cut between the target's answer and this call. Otherwise the log could have changes that this
        server has applied since its last cut, and would seem to be ahead of this server.
        """
        if end == self._gap:
            # The prepared gap is in the log, even if the answer to its put was lost. So the reasons for it are settled.
            self._forced_gap, self._led_from, self._gap = "", inf, None
        self._end, self._end_seen_at, self._sending, self._recalled = end, now, None, None
        if self._why_not_continued(end):
            self._number, self._shipped = end.number, -1
        else:
            self._led_from = inf
            self._note_shipped(now, end.number, end.revision, end.awaits_base)

    def recalled(self, cut: ChangeBatch) -> None:
        """Take the change set that the history has after the log's end. If it has none, a gap is due."""
        # The change set comes dated with the present time. But a restore to a past time stops at the first change set
        # that is too late, and so would never reach the backlog's change sets behind this one. So it is dated no later
        # than they are.
        self._recalled = [
            replace(change_set, at=min(change_set.at, self.backlog.reached_at(change_set.revision)), is_undated=True)
            for change_set in cut.change_sets
            if change_set.kind == "changes" and not cut.doubt
        ]
        if self._recalled:
            # The change set may reach beyond the last cut, and the log must not then seem to be ahead of this server.
            self.server = replace(self.server, revision=cut.revision)

    def confirmed(self) -> bool:
        """Prepare the segment with the gap, now that the quorum and the lease are confirmed.

        Returns False if no gap is due any more.
        """
        end, server = self._end, self.server
        if end is not None and not server.doubt:
            # If the log is empty or another cluster's, the gap leads from revision 0. Unless the log is empty, the gap
            # is undated, because after a recovery it stands for all that the survivor had not shipped, of any age.
            change_set = ChangeSet(server.at, 0, server.revision, kind="break", is_undated=end.number > 0)
            if end.cluster_id == server.cluster_id:
                change_set = self.backlog.gap(server.at, max(end.revision, 0), server.revision)
                change_set, self._before_gap = replace(change_set, at=max(change_set.at, end.at + GAP_APART_S)), end.at
            index = server.applied_index if server.is_in_term else 0
            # The gap takes the next number, so the base that repairs it must lead on with the number after that.
            self._sending = Segment(end.number + 1, server.cluster_id, server.term, [change_set], end.number + 2, index)
            self._gap = LogEnd.of(self._sending)
        return self._sending is not None

    def stored(self, now: float, segment: Segment) -> None:
        """Note that a segment was created. It is the log's end, unless rule 6 applies or `_sending` was reset."""
        self._error, self._pause_s = "", RETRY_MIN_S
        if segment is self._sending and now - self._end_seen_at < SILENCE_S:
            self.found(now, LogEnd.of(segment))
        else:
            self.lost_race()

    def lost_race(self) -> None:
        """Note that the number was taken, or may have been used before (rule 6). The log's end has to be read again."""
        self._end = self._sending = None

    def failed(self, now: float, why: str) -> None:
        """Note that a step has failed. A put may have taken effect all the same."""
        self._error, self._is_asked = why, False
        self.retry_at, self._pause_s = now + self._pause_s, min(2 * self._pause_s, RETRY_MAX_S)

    # --- how it stands ---

    def is_target_ahead(self, point: RecoveryPoint, last_term: int, last_index: int) -> bool | None:
        """Like `RecoveryPoint.is_beyond` for this server's Raft log. The store's revision settles more cases."""
        server = self.server
        if server.serves and point.revision is not None:
            if point.revision <= server.revision:
                return False
            if server.applied_index == last_index:
                # The target has a later revision, and this server has no unapplied entry that could lead there.
                return True
        # The changes may be among the entries that this server has not applied.
        return point.is_beyond(last_term, last_index)

    def has_shipped(self, revision: int) -> bool:
        """Whether the log has got to a revision. It never has for a leader that must still write a forced gap."""
        return self._shipped >= revision and not (self._forced_gap and self.server.leads)

    def tail(self, now: float, revision: int | None = None) -> ShippingStatus:
        """How shipping stands: in general, or for the changes up to a revision."""
        if not self.server.serves:
            return ShippingStatus(self.server.ships, "" if revision is None else "this server has no state to ship yet")
        # The error is shown only from the second failure in a row, when `_pause_s` has doubled twice. But a caller that
        # waits for a revision gets it at once.
        error = self._error if revision is not None or self._pause_s > 2 * RETRY_MIN_S else ""
        why_not = f"this server's copy is in doubt: {self.server.doubt}" if self.server.doubt else error
        needs_base = bool(self._awaits_base)
        if revision is not None and not self.server.doubt:
            is_shipped = self.has_shipped(revision)
            # If the revision is not shipped although nothing has failed, the log cannot be continued.
            needs_base |= not (is_shipped or why_not)
            if needs_base:
                why_not = NO_BASE
            elif is_shipped:
                why_not = ""
        shipped, age_s = max(self._shipped, 0), max(0.0, now - self._unshipped_since)
        tail = ShippingStatus(
            True, why_not, shipped, needs_base, age_s, self._number, self._awaits_base, self._before_gap
        )
        if self._awaits_base:
            return tail
        return replace(tail, lacks_from=min(self.server.at, self.backlog.earliest_at()))

    @property
    def _awaits_base(self) -> int:
        """The `log_from` that a base needs to repair the last gap, or 0 if such a base exists."""
        return self._awaited_base if self._awaited_base > self._base else 0

    @property
    def _unshipped_since(self) -> float:
        return min(self.backlog.since, self._broken_at if self._awaits_base else inf)

    def _note_shipped(self, now: float, number: int, revision: int, awaits_base: int) -> None:
        # This comes before the change sets are dropped, because those behind a gap cannot be restored until its base is
        # stored.
        self._broken_at = min(now, self._unshipped_since)
        self._number, self._shipped, self._awaited_base = number, revision, awaits_base
        self.backlog.drop(revision)

    def _replace_backlog(self, now: float, change_set: ChangeSet) -> None:
        since = min(now, self.backlog.since)
        self.backlog.drop()
        self.backlog.add(change_set, since)
