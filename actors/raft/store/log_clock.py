"""Puts a monotonic time into the log, by which leases and claims end."""

from collections.abc import Sequence
from math import inf
from typing import Final

from actors.raft.apply.applier import Applier
from actors.raft.core.core import RaftCore
from actors.raft.core.entries import encode_commands, time_of
from actors.raft.core.journal import FRESH_ANCHOR_INDEX
from actors.raft.store.wall_clock import WallClock

STAMP_S: Final = 1.0
"""While a deadline is pending, the leader logs the time at least this often, because a restart forgets later time."""
STALLED_S: Final = 0.25
"""A leader that has waited this long for a commit counts as unable to commit. This is less than the shortest lease has
left when it is renewed, and more than a commit takes on a sound disk and across an ocean."""


class LogClock:
    """Keeps the log's time, by which leases and claims end.

    An entry's time is the log's time when its leader took over, plus the monotonic time that has passed since. So the
    log's time never goes back, no two clocks are ever compared, and every server that applies an entry reads the
    same time. The time stands still while no lease can be renewed, which can only make a lease last longer:

    1. While nobody leads.
    2. From ``STALLED_S`` after the leader began to wait for a commit, until the next commit.
    3. From ``STALLED_S`` after the leader has missed a heartbeat until its next turn, as when a disk blocks the loop.

    In a quiet cluster, the last entry is older than the change of leader. So a follower counts how long it has heard
    from a leader since its last entry arrived, and adds that time if it takes over. No lease ends early, because that
    time has really passed since the entry was made. The follower stops counting when that entry's commit or the next
    entry is overdue, because the leader may then be unable to commit.

    The deadlines in this class are those of leases and claims. Each entry also carries the time of day, which comes
    from `wall_clock` and has no bearing on the log's time.
    """

    def __init__(self, core: RaftCore, applier: Applier, wall_clock: WallClock | None = None) -> None:
        self._core = core
        self._applier = applier
        self._wall_clock = wall_clock
        self._term = -1
        """The term in which this server last led. In a new term, `_now_ms` starts the count afresh."""
        self._base_ms = 0
        self._since = 0.0
        """When the log's time was ``_base_ms``, plus the length of the pauses since then."""
        self._looked_at = 0.0
        """When `_leave_out_pauses` last ran."""
        self._commit = 0
        """The commit index at ``_looked_at``."""
        self._stalls_at = inf
        """When the time stops unless something is committed; infinity while no entry waits."""
        self._turn_due_at = inf
        """When the time stops unless the leader has a turn. This is infinity while no deadline is pending."""
        self._stamped_at = -inf
        """When this leader last wrote the time into an entry."""
        self._tail = 0, 0
        """The index and term of a follower's last entry."""
        self._led_s = 0.0
        """For how long this follower has heard from a leader since that entry came."""
        self._counted_to = 0.0
        """The moment up to which `_led_s` has been counted."""

    @property
    def is_known(self) -> bool:
        """Whether the log's time is known. It is unknown while the snapshot that holds it is being restored."""
        # The anchor is the index that the log's entries follow. Unless the log is new, a snapshot holds all before it.
        anchor = self._core.state.journal.anchor_index
        return anchor == FRESH_ANCHOR_INDEX or self._applier.applied >= anchor

    def awaits_clocks(self) -> bool:
        """Whether a leader's commands have to wait until it is sure of the wall time."""
        return self._wall_clock is not None and not self._wall_clock.is_sure()

    def entry(self, now: float, commands: Sequence[bytes]) -> bytes:
        """An entry with these commands, for a leader that appends it now."""
        now_ms = self._now_ms(now)
        self._stamped_at = now
        if self._stalls_at == inf:
            self._stalls_at = now + STALLED_S
        wall_ms = 0 if self._wall_clock is None else self._wall_clock.stamp(now)
        return encode_commands(commands, now_ms, wall_ms)

    def next_deadline(self, now: float, end_ms: float, not_before: float) -> float:
        """Return when a leader has to write the time into the log, or infinity while the time stands still.

        Call this in each turn while a deadline is pending at `end_ms` of the log's time. The entry that ends it waits
        until `not_before`. But an entry that only records the time is due every `STAMP_S` in any case.
        """
        # `_now_ms` updates `_stalls_at`, so it has to be called before the check below.
        end_at = max(now + (end_ms - self._now_ms(now)) / 1000, not_before)
        if now >= self._stalls_at:
            return inf
        stamp_at = max(now, self._stamped_at + STAMP_S)
        return min(end_at, stamp_at)

    def follow(self, now: float) -> None:
        """Count how long a follower has heard from its leader. Call this in each turn while a deadline is pending."""
        state = self._core.state
        tail = state.journal.last_index, state.journal.last_term
        if tail != self._tail:
            self._tail, self._led_s, self._counted_to = tail, 0.0, now
        elif state.leader_heard_at > self._counted_to:
            gap_s = state.leader_heard_at - self._counted_to
            # In a longer silence there may have been no leader.
            if gap_s < state.timing.election_min_s:
                is_committed = state.engine.commit >= state.journal.last_index
                # A working leader commits an entry within STALLED_S, and appends the next one within STAMP_S.
                self._led_s = min(self._led_s + gap_s, STAMP_S if is_committed else STALLED_S)
            self._counted_to = state.leader_heard_at

    def _led_ms(self) -> int:
        """Return the time that this leader counted as a follower after the last entry of the earlier leaders."""
        state, (index, term) = self._core.state, self._tail
        # The count is valid only if the entry from which it began is directly followed by this leader's first entry.
        is_last = state.journal.term_at(index) == term and state.journal.term_at(index + 1) == state.engine.term
        return int(self._led_s * 1000) if is_last else 0

    def _now_ms(self, now: float) -> int:
        """The log's time at the leader."""
        term = self._core.state.engine.term
        if term != self._term:  # This leader has just taken over.
            self._term = term
            self._base_ms = self._last_ms() + self._led_ms()
            self._since = self._looked_at = now
            self._stamped_at = -inf
            self._stalls_at = self._turn_due_at = inf
        self._leave_out_pauses(now)
        now_ms = self._base_ms + int((now - self._since) * 1000)
        if now_ms < self._applier.time_ms:  # A restored backup has brought a later time along.
            now_ms = self._applier.time_ms
            self._base_ms, self._since = now_ms, now
        return now_ms

    def _leave_out_pauses(self, now: float) -> None:
        """Subtract the time since the last call during which this leader could not commit (rules 2 and 3)."""
        core, state = self._core, self._core.state
        commit, is_timed = state.engine.commit, self._applier.next_end_ms is not None
        has_committed, self._commit = commit != self._commit, commit
        if is_timed and now > self._turn_due_at:  # rule 3
            self._pause(min(self._turn_due_at, self._stalls_at), now)
        elif now > self._stalls_at:  # rule 2
            self._pause(self._stalls_at, core.committed_at if has_committed else now)
        # The wait for a commit ends when all is committed. It begins anew at each commit, or when entries begin to
        # wait.
        if commit >= state.journal.last_index:
            self._stalls_at = inf
        elif has_committed or self._stalls_at == inf:
            self._stalls_at = now + STALLED_S
        self._looked_at = now
        self._turn_due_at = now + state.timing.heartbeat_s + STALLED_S if is_timed else inf

    def _pause(self, began: float, ended: float) -> None:
        """Take a stretch of time out of the log's time, except for what an earlier call has taken out already."""
        self._since += max(0.0, ended - max(began, self._looked_at))

    def _last_ms(self) -> int:
        journal = self._core.state.journal
        for data, _, _ in reversed(journal.entries(journal.anchor_index + 1, journal.last_index)):
            time_ms = time_of(data)
            if time_ms is not None:
                return max(time_ms, self._applier.time_ms)
        return self._applier.time_ms
