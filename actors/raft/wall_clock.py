"""Real time in the log, by which keys of the store expire (storage/kv/state/timers.py).

1. From level 4 on, each entry of commands carries its leader's wall clock. No other clock decides anything.
2. The leader makes an entry of its own when a deadline is due, and one after another while overdue keys are left. A
   deadline that is far away needs none.
3. The leader gives a linearizable read an index only if the state there shows no key that was due when the read came.
   It knows the deadlines of what it has applied. So the read waits for that, and then for the entry of rule 2.
4. A sealed cluster takes no wall time: its state stays that of its final backup.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from actors.raft.apply.applier import Applier
from actors.raft.core.core import RaftCore

WALL_FROM_LEVEL: Final = 4
PAUSE_S: Final = 0.01
"""The least time from one entry to the leader's own next one, unless a read waits for it: near deadlines share one."""
STEP_PAUSE_S: Final = 0.002
"""The same while overdue keys are left."""
SKEW_MAX_S: Final = 5.0
"""A follower warns if its clock differs from the leader's by more."""


class WallClock:
    """One server's part in that. wall_ms: tells its clock, in milliseconds since 1970."""

    def __init__(self, core: RaftCore, applier: Applier, wall_ms: Callable[[], int]) -> None:
        self._core = core
        self._applier = applier
        self.wall_ms = wall_ms
        self._stamped_ms = 0
        self._stamped_at = -inf
        self._seen_ms = 0
        """The store's wall time at the last look."""
        self._lead_s, self._lead_since = 0.0, inf
        """How far this clock was ahead of the entries that came, and since when it has been about that."""
        self._skew_s = 0.0
        core.reads.clock = self

    def stamp(self, now: float) -> int:
        """The wall time for an entry that is appended now; 0 for none."""
        configuration = self._core.state.configuration
        if configuration.level < WALL_FROM_LEVEL or configuration.seal:
            return 0
        # A clock before 1970 still has to be one.
        self._stamped_ms, self._stamped_at = max(1, self.wall_ms()), now
        return self._stamped_ms

    def next_entry_at(self, now: float) -> float:
        """When the leader has to make an entry of its own; infinity for never, or not before more is applied."""
        core, state, store = self._core, self._core.state, self._applier.store
        if store is None or not (core.takes_proposals and core.leader.is_established) or state.configuration.seal:
            return inf
        if state.configuration.level < WALL_FROM_LEVEL:
            return inf
        is_idle, due_ms = self._applier.applied == state.journal.last_index, store.next_deadline_ms
        at = self._stamped_at + STEP_PAUSE_S if is_idle and store.has_overdue else inf
        if due_ms is not None and (is_idle or self._stamped_ms < due_ms):
            earliest = -inf if core.reads.is_held else self._stamped_at + PAUSE_S
            at = min(at, max(earliest, now + (due_ms - self.wall_ms()) / 1000))
        return max(now, at)

    def read_index(self, commit: int, came_ms: int) -> int | None:
        """The index for reads that came at this wall time and commit index; None while they have to wait (rule 3)."""
        applier = self._applier
        if applier.store is None or self._core.state.configuration.level < WALL_FROM_LEVEL:
            return commit
        if applier.applied < commit:
            return None
        due_ms = applier.store.next_deadline_ms if applier.has_deadlines else None
        # If the clock has gone back since, no entry with the earlier time would come.
        if due_ms is not None and due_ms <= came_ms and due_ms <= self.wall_ms():
            return None
        return max(commit, applier.timed_index)

    def look(self, now: float) -> None:
        """Compare this clock with the leader's. A steady difference is one of clocks: that of a backlog shrinks."""
        store = self._applier.store
        if store is None or not self._applier.has_deadlines or self._core.state.engine.is_leader:
            self._skew_s, self._lead_since = 0.0, inf
        elif store.wall_ms != self._seen_ms:
            self._seen_ms, lead_s = store.wall_ms, (self.wall_ms() - store.wall_ms) / 1000
            if abs(lead_s - self._lead_s) > SKEW_MAX_S / 2 or self._lead_since == inf:
                self._lead_s, self._lead_since, self._skew_s = lead_s, now, 0.0
            elif now >= self._lead_since + SKEW_MAX_S:
                self._skew_s = lead_s

    def warnings(self) -> list[str]:
        """For `status` and `health`."""
        if abs(self._skew_s) <= SKEW_MAX_S:
            return []
        side = "ahead of" if self._skew_s > 0 else "behind"
        advice = "rows expire by the clock of the server that leads, so keep all in step with NTP"
        return [f"this server's clock is about {abs(self._skew_s):.0f} s {side} the leader's: {advice}"]
