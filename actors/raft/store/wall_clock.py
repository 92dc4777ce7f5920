"""Puts the time of day into the log, so that keys can expire (storage/kv/state/overdue.py).

The store must not read a clock, because every server has to expire the same keys at the same entry. So the leader
writes the time into its entries, and the store knows only that time. `WallClock` also compares this server's own clock
with the cluster's time, in order to warn the operator of a clock that is wrong.

1. Each entry of commands carries the cluster's time (actors/raft/core/clocks.py). While the leader is in doubt
   about that time, commands wait. Reads wait too if the store has deadlines.
2. When a key's deadline is due, the leader appends an entry for it (scheduler.py). Until then it needs no entry.
3. A linearizable read must not show a key that was due when the read arrived, although the entry of rule 2 may not
   exist yet. The leader knows only the deadlines that it has applied. So the read first waits until the leader has
   applied its index. If a key was due, the read then also waits until the entry of rule 2 is applied.
4. The wall time of a sealed cluster stands still, so that its state stays equal to its final backup.

`core.clocks` (actors/raft/core/clocks.py) works out the cluster's time from the voters' clocks. A follower only knows
what the last heartbeat has told it. A new leader's time is *hearsay* while it still rests on such a heartbeat, which
may have been late by any amount. A leader whose clock has jumped, or disagrees with that hearsay, is not sure of the
time until a quorum has told it their clocks. The clocks count as split if no majority of them agrees.

`_lead_s` and `lead_ms` say how far this server's clock is ahead, and have nothing to do with the leader.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from actors.raft.apply.applier import Applier
from actors.raft.core.clocks import AGREED_MS
from actors.raft.core.core import RaftCore
from actors.raft.core.entries import wall_of

PAUSE_S: Final = 0.01
"""The least time from an entry to the next one for a deadline, so that near deadlines share an entry. It does not apply
while a read is waiting."""
SKEW_MAX_S: Final = 5.0
"""A clock that differs from the cluster's time by more causes a warning."""
_CHECK_EVERY_S: Final = 1.0
_LOG_EVERY_S: Final = 600.0
_ADVICE: Final = "keep all clocks synchronized with NTP"
_SPLIT: Final = (
    "the voters' clocks disagree and no majority has the same time, so rows and delays expire by elapsed time "
    f"instead: {_ADVICE}"
)


class WallClock:
    """One server's use of the time of day.

    `wall_ms` reads this server's own clock, in milliseconds since 1970. `now` reads the core's monotonic clock.
    """

    def __init__(self, core: RaftCore, applier: Applier, wall_ms: Callable[[], int], now: Callable[[], float]) -> None:
        self._core = core
        self._applier = applier
        self._clocks = clocks = core.clocks
        # The core may read no clock itself, so it is given these functions.
        clocks.own_ms, clocks.now, clocks.logged_ms = wall_ms, now, self._logged_ms
        self._stamped_ms = 0
        """The wall time in this leader's latest entry."""
        self._stamped_at = -inf
        """When that entry was made, by the monotonic clock."""
        self._seen_ms = 0
        """The time in the last heartbeat that `look` has seen."""
        self._lead_s, self._lead_since = 0.0, inf
        """How far this clock was ahead of the heartbeats' time, and since when that difference has stayed about the
        same."""
        self._skew_s = 0.0
        """The latest difference, once it has been steady for SKEW_MAX_S, and 0 until then."""
        self._check_at = -inf
        """When `warning_to_log` checks again."""
        self.read_count = 0
        """How often this leader has given an index to its own or its followers' reads during background work."""
        core.reads.clock = self

    def is_sure(self) -> bool:
        """Whether this leader knows the cluster's time. A program's own state machine has no store, and needs none."""
        return self._applier.store is None or self._sure_ms() > 0

    def _sure_ms(self) -> int:
        """The cluster's time, or 0 while this leader is in doubt. A new doubt makes it ask for the clocks."""
        clocks = self._clocks
        time_ms = clocks.time_ms()
        if clocks.is_question_due:
            self._core.leader.heartbeat()
        return time_ms if clocks.is_sure else 0

    def _logged_ms(self) -> int:
        """The latest wall time in the log, or else in the snapshot."""
        journal, store = self._core.state.journal, self._applier.store
        for data, _, _ in reversed(journal.entries(journal.anchor_index + 1, journal.last_index)):
            if wall_ms := wall_of(data):
                return wall_ms
        return 0 if store is None else store.wall_ms

    def stamp(self, now: float) -> int:
        """The wall time for an entry that is appended now; 0 for none."""
        configuration = self._core.state.configuration
        if configuration.seal:
            return 0
        self._stamped_ms, self._stamped_at = self._clocks.time_ms(), now
        return self._stamped_ms

    def expiry_time_ms(self) -> int:
        """The cluster's time, if this server may propose an entry that expires keys; otherwise 0."""
        core, configuration = self._core, self._core.state.configurations.latest
        leads = core.takes_proposals and core.leader.is_established
        return self._sure_ms() if leads and not configuration.seal else 0

    def next_entry_at(self, now: float) -> float:
        """When the next deadline needs an entry, by the monotonic clock.

        The result is infinity if no key has a deadline, if this server may not expire keys now, or if an entry that
        will expire the next key is already in the log.
        """
        core, store = self._core, self._applier.store
        if store is None:
            return inf
        time_ms = self.expiry_time_ms()
        if not time_ms:
            return inf
        due_ms = store.next_deadline_ms
        if due_ms is None:
            return inf
        is_all_applied = self._applier.applied == core.state.journal.last_index
        if not is_all_applied and self._stamped_ms >= due_ms:
            return inf  # An entry that is on its way will expire that key.
        earliest = -inf if core.reads.is_held else self._stamped_at + PAUSE_S
        return max(now, earliest, now + (due_ms - time_ms) / 1000)

    def read_index(self, commit: int, came_at: float) -> int | None:
        """The index for reads that came at this monotonic time and commit index; None while they must wait (rule 3)."""
        applier = self._applier
        if applier.store is None:
            return commit
        if applier.applied < commit:
            return None
        due_ms = applier.store.next_deadline_ms if applier.has_deadlines else None
        if due_ms is not None:
            waited_ms, time_ms = int((self._clocks.now() - came_at) * 1000), self._sure_ms()
            came_at_ms = time_ms - waited_ms
            if not time_ms or due_ms <= came_at_ms:
                return None
        # The scheduler slows background work down according to this count.
        if applier.backlog:
            self.read_count += 1
        # Keys may have expired in entries after `commit`, and a follower that answered at `commit` would still show
        # them. So the read must include `timed_index`, the last applied entry around which a key had a deadline.
        return max(commit, applier.timed_index)

    def look(self, now: float) -> None:
        """Compare a follower's clock with the time in the leader's heartbeats.

        Only a steady difference counts. Heartbeats that have queued up make the clock look fast too, but that
        difference shrinks as they are handled.
        """
        told_ms = self._clocks.told_ms
        if self._core.state.engine.is_leader and self._clocks.is_hearsay:
            return  # `error_s` still needs what this server has seen as a follower.
        if not told_ms or self._core.state.engine.is_leader:  # There is no heartbeat to compare with.
            self._skew_s, self._lead_since = 0.0, inf
        elif told_ms != self._seen_ms:  # A new heartbeat has come.
            self._seen_ms, lead_s = told_ms, (self._clocks.own_ms() - told_ms) / 1000
            if abs(lead_s - self._lead_s) > SKEW_MAX_S / 2 or self._lead_since == inf:
                # The difference has jumped, or this is the first one. So the wait for a steady one begins again.
                self._lead_s, self._lead_since, self._skew_s = lead_s, now, 0.0
            elif now >= self._lead_since + SKEW_MAX_S:
                self._skew_s = lead_s

    def error_s(self) -> float:
        """How far this clock is ahead of the cluster's time, for dating backups.

        In doubt the result is too low rather than too high, so that the corrected time is never too early.
        """
        state, clocks = self._core.state, self._clocks
        if state.engine.is_leader and clocks.time_ms() and (clocks.is_sure or not clocks.is_hearsay):
            # This leader's time rests on the voters' own answers. A clock that is ahead by no more than AGREED_MS
            # agrees with them and needs no correction, but one that is behind is always corrected.
            error_ms = clocks.least_error_ms()
            return 0.0 if 0 < error_ms <= AGREED_MS else error_ms / 1000
        # A heartbeat that comes late looks like a fast clock, also to a new leader until the voters have answered. So a
        # clock counts as ahead only by a difference that has been steady. No delay can make a clock look slow, so a
        # negative `lead_ms` counts at once.
        return min(clocks.lead_ms() / 1000, self._skew_s if self._skew_s * 1000 > AGREED_MS else 0.0)

    def offset_s(self) -> float:
        """How far this clock is ahead of the cluster's time, for the metrics."""
        state = self._core.state
        if state.engine.is_leader and not self._clocks.is_hearsay:
            return self._clocks.errors_ms().get(state.self_id, 0) / 1000
        return self._skew_s

    def warning_to_log(self, now: float) -> str:
        """The warnings, if this server's own clock is wrong and they have not been logged recently; otherwise ""."""
        if now < self._check_at:
            return ""
        is_wrong = abs(self.offset_s()) > SKEW_MAX_S
        self._check_at = now + (_LOG_EVERY_S if is_wrong else _CHECK_EVERY_S)
        return "; ".join(self.warnings()) if is_wrong else ""

    def warnings(self) -> list[str]:
        """For `status` and `health`."""
        state = self._core.state
        # A leader knows every server's clock, and a follower knows only its own.
        errors_ms = self._clocks.errors_ms() if state.engine.is_leader else {state.self_id: int(self._skew_s * 1000)}
        lines = [_SPLIT] if self._clocks.is_split else []
        for server, error_ms in errors_ms.items():
            error_s = abs(error_ms) / 1000
            if error_s > SKEW_MAX_S:
                name = "this server" if server == state.self_id else state.configuration.name_of(server)
                side = "ahead of" if error_ms > 0 else "behind"
                lines.append(f"{name}'s clock is about {error_s:.0f} s {side} the cluster's time: {_ADVICE}")
        return lines
