"""Decides when a leader proposes entries of its own: for deadlines, and for the steps of the store's background work.

1. A deadline gets its entry at once, whatever work is under way. So a lock ends on time during an index build.
2. Only one step is in flight, and the kinds of work alternate.
3. The next step also waits for the followers that clients depend on, so that no call waits behind a pile of steps. A
   voter without clients may fall behind. If it won an election, it would pass the lead on to a voter that is not
   behind, so the steps wait until there is at least one such voter.
4. Each request of a client lengthens the pause after a step. Without clients there is no pause.
5. The wait for followers and the pause are both limited, so the work finishes under any load.

The store knows what is left to do, and a leader's log loses no entry during its term. So a lost step needs no retry:
the next leader applies the log that it has inherited, and continues from there.

Leases and claims end by the log's time (log_clock.py), and keys expire by the wall time (wall_clock.py). The store
reads no clock, so it notices a deadline only when an entry brings a later time. `applier.backlog` lists the kinds of
work that have steps left.

For example, a step takes 10 ms and one command arrives meanwhile. The leader then waits until the followers have
applied the step, and pauses for about 10 ms more.

`leader.step` is the last step: its index, when this leader finished applying it (`applied_at`), and how long that took
(`took_s`). `leader.progress` has what each follower last reported, such as its applied index. A follower *lags* if it
has not applied the latest steps. It is worse off if it is behind (actors/raft/core/state.py).
"""

from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Final

from actors.raft.apply.applier import Applier
from actors.raft.core.core import RaftCore
from actors.raft.core.entries import as_step, time_of
from actors.raft.core.leader import BackgroundStep
from actors.raft.store.log_clock import LogClock
from actors.raft.store.wall_clock import WallClock
from storage.kv.messages.etcd_protocol import DeleteRangeRequest
from storage.kv.state.indexes import STEP_ROWS_MAX
from storage.kv.store import BackgroundWork
from transport.util.decoding import tag_bytes

END_PAUSE_S: Final = 0.1
"""The least time between two entries for the ends of leases and claims, so that near ends share an entry."""

COMMAND_PAUSE: Final = 1.0
READ_PAUSE: Final = 0.25
"""What a request adds to the pause, as a multiple of the time that the step took."""
POLLS_PER_S: Final = 5
"""So many reads a second add nothing to the pause, because a client that waits for the work polls its progress."""
LONGEST_PAUSE: Final = 2.0
"""The longest pause, as a multiple of the step's time. It leaves two thirds of a busy server's time to clients."""
FOLLOWER_PATIENCE: Final = 20
"""A follower may take this many times as long for a step as the leader did."""
DELETE_TAG: Final = tag_bytes(DeleteRangeRequest)
"""These bytes occur in every encoded request for a range delete, so it can be recognized without decoding it."""
SLOWEST_COUNTED: Final = 3
"""The pause after a step grows with the time that followers needed, up to this multiple of the leader's time.

Without this limit, the leader would wait for a very slow follower, and then pause for twice as long again.
"""
LONGEST_WAIT_S: Final = 2.0
"""The limit of a pause, and of the wait for followers. A step seems very long if the process was frozen during it."""
BUSY_S: Final = 1.0
"""For how long after their last requests clients are expected to send more."""
CALLERS_S: Final = 30.0
"""For how long after a call a follower counts as having clients, so that steps do not pile up between rare calls.

Watches and stale reads count only while the follower reports them, because a scrape of the metrics makes stale reads.
"""
_SHORTEST_WAIT_S: Final = 0.002
_STEPS_KEPT: Final = 64


class BackgroundScheduler:
    """One server's scheduler. Call both public methods in every turn while the state has something that will end."""

    def __init__(self, core: RaftCore, applier: Applier, log_clock: LogClock, wall_clock: WallClock) -> None:
        self._core = core
        self._applier = applier
        self._log_clock = log_clock
        self._wall_clock = wall_clock
        self._end_entry_at = -inf
        """When the last entry for the end of a lease or a claim was proposed."""
        self._deadline_entry = 0, 0
        """The index and the term of the last entry for a deadline."""

        self._term = -1
        self._work = max(BackgroundWork)
        """The kind of the last step."""
        self._step_indexes = deque([0], maxlen=_STEPS_KEPT)
        """The indexes of the latest steps, the newest first."""
        self._lagged_at = -inf
        """When a follower was last seen to lag behind the steps."""
        self._ask_at = -inf
        """When to ask the lagging followers again how far they have come."""
        self._busy_until = -inf
        """Until then the cluster counts as busy with clients."""
        self._commands = 0
        """The requests with commands since the last step was proposed. One that waits counts again in each turn."""
        self._reads_before = self._keys_before = 0
        """The count of reads and the number of keys when the last step was proposed."""

    def tick(self, now: float, waiting: Sequence[tuple[int, bytes]]) -> None:
        """Propose what is due. waiting: the clients' proposals that are not in the log yet."""
        if not self._core.state.engine.is_leader:
            if self._applier.next_end_ms is not None:
                # A follower only counts the time, so that it can continue the log's time if it becomes the leader.
                self._log_clock.follow(now)
            return
        backlog = self._applier.backlog
        if backlog:
            # Deletes add no pause, because a client asks whether its large delete has ended by sending further deletes.
            self._commands += sum(DELETE_TAG not in command for _, command in waiting)
            if self._step_at(now) <= now:
                self._ask_or_step(now)
        if self._deadline_at(now) <= now:
            self._propose_for_deadline(now)

    def next_deadline(self, now: float) -> float:
        """When `tick` has something to do; infinity if that depends on a message."""
        if not self._core.state.engine.is_leader:
            return inf
        at = self._deadline_at(now)
        return min(at, self._step_at(now)) if self._applier.backlog else at

    # --- deadlines ----------------------------------------------------------------------------------------------------

    def _deadline_at(self, now: float) -> float:
        """When the next entry for a deadline is due, or infinity.

        While one such entry is in flight, the next has to wait, unless a read needs it or the log's time is due to be
        recorded (`LogClock.next_deadline`).
        """
        applier, (index, term) = self._applier, self._deadline_entry
        if not self._log_clock.is_known:
            return inf
        is_in_flight = applier.applied < index and term == self._core.state.engine.term
        at = inf
        if applier.next_end_ms is not None:  # A lease or a claim will end, or background work is left.
            not_before = inf if is_in_flight else self._end_entry_at + END_PAUSE_S
            at = self._log_clock.next_deadline(now, self._next_end_ms(), not_before)
        # `has_deadlines` means that a key will expire. An entry in flight, or the next step of a mass expiry, brings
        # the wall time soon enough, unless a read is held until a due key has expired.
        if applier.has_deadlines and (
            self._core.reads.is_held or not (is_in_flight or BackgroundWork.EXPIRY in applier.backlog)
        ):
            at = min(at, self._wall_clock.next_entry_at(now))
        return at

    def _next_end_ms(self) -> float:
        """When the next lease or claim ends, by the log's time.

        While steps are left, `next_end_ms` gives the store's present time, which means "at once". But steps have their
        own schedule, so in that case this asks for `next_timer_ms`, which counts only leases and claims.
        """
        end_ms, store = self._applier.next_end_ms, self._applier.store
        if end_ms is None:
            return inf
        return (
            store.next_timer_ms if self._applier.backlog and store is not None and end_ms <= store.time_ms else end_ms
        )

    def _propose_for_deadline(self, now: float) -> None:
        entry = self._log_clock.entry(now, [])
        # END_PAUSE_S begins only if this entry ends a lease or a claim. An entry for a key's expiry must not delay one.
        if self._next_end_ms() <= (time_of(entry) or 0):
            self._end_entry_at = now
        # `propose` returns None if the log takes no entry now.
        self._deadline_entry = self._core.propose(now, entry) or self._deadline_entry

    # --- steps --------------------------------------------------------------------------------------------------------

    def _step_at(self, now: float) -> float:
        """When to propose the next step, or to ask the followers again whether they have applied the last step."""
        state, leader = self._core.state, self._core.leader
        # A new leader treats the log that it has inherited as the step in flight, and waits until that is applied.
        if self._term != state.engine.term:
            self._note_step(now)
        step, pause = leader.step, self._pause()
        if pause >= COMMAND_PAUSE:  # At least one command, or its worth in reads, has come since the last step.
            self._busy_until = now + BUSY_S
        # Nothing is due while the last step is in flight, the log takes no entries, or no kind of work can go on.
        if self._applier.applied < step.index or not self._core.takes_proposals or not self._next_work():
            return inf
        if self._lagging(now):
            self._lagged_at = now
            return self._ask_at
        # The step has lasted until the followers had applied it too, and the pause is a multiple of that time.
        began_at, ended_at = step.applied_at - step.took_s, max(step.applied_at, self._lagged_at)
        step_s = min(ended_at - began_at, SLOWEST_COUNTED * step.took_s)
        pause_s = min(pause * step_s, LONGEST_WAIT_S)
        return max(ended_at + pause_s, began_at + _SHORTEST_WAIT_S)

    def _pause(self) -> float:
        """The pause that clients have earned since the last step was proposed, as a multiple of that step's time."""
        if BackgroundWork.BUILD in self._applier.backlog and self._key_count() - self._keys_before > STEP_ROWS_MAX // 2:
            return 0.0  # A build would never reach the end of a table that grows faster than the build advances.
        reads = max(0, self._wall_clock.read_count - self._reads_before - POLLS_PER_S * self._core.leader.step.took_s)
        return min(COMMAND_PAUSE * self._commands + READ_PAUSE * reads, LONGEST_PAUSE)

    def _key_count(self) -> int:
        return 0 if self._applier.store is None else len(self._applier.store.keyspace.stored_values)

    def _lagging(self, now: float) -> list[str]:
        """The followers for which the next step waits. The longer it has waited, the fewer they are:

        - At first, it waits for each lagging follower that has clients, that writes need for their majority, or that
          has to become a successor.
        - After `FOLLOWER_PATIENCE` times the step's time, it waits only for a successor.
        - After `LONGEST_WAIT_S`, it waits for nobody.
        """
        state, leader = self._core.state, self._core.leader
        waited_s = now - leader.step.applied_at
        if waited_s >= LONGEST_WAIT_S:
            return []
        working = leader.working_peers()  # They have answered lately, and they store entries.
        successors = self._successors_if_behind(working, now)
        if waited_s >= FOLLOWER_PATIENCE * leader.step.took_s:
            return [peer for peer in successors if self._is_busy_with_steps(peer)]
        lagging = [peer for peer in working if self._serves(peer) and self._lags(peer, now)]
        # Every write needs a majority, so the clients of other servers may depend on a voter that has no clients.
        delays_writes = now < self._busy_until and not state.is_quorum({*working} - {*lagging})
        needed = state.configuration.voters if delays_writes else successors
        return [peer for peer in lagging if peer in needed or self._has_clients(peer, now)]

    def _successors_if_behind(self, working: list[str], now: float) -> list[str]:
        """The other voters if all of them are behind, so that none could take the lead (rule 3). Otherwise nobody.

        A voter that has stopped applying entries is left out, because waiting for it is no use.
        """
        voters, progress = self._core.state.configuration.voters, self._core.leader.progress
        successors = [peer for peer in working if peer in voters and self._serves(peer)]
        if not all(progress[peer].is_behind for peer in successors):
            return []
        return [peer for peer in successors if now < progress[peer].advanced_at + LONGEST_WAIT_S]

    def _is_busy_with_steps(self, peer: str) -> bool:
        """Whether a peer has just applied a step, or is about to apply one.

        A peer that is busy with the clients' entries instead may never catch up, however long the steps wait.
        """
        applied = self._core.leader.progress[peer].freshness.applied_index
        return applied in self._step_indexes or applied + 1 in self._step_indexes

    def _lags(self, peer: str, now: float) -> bool:
        """Whether a peer has not applied the latest steps yet.

        A distant follower's reports are old, so it may lag by as many steps as fit into a round trip.
        """
        progress, step = self._core.leader.progress[peer], self._core.leader.step
        allowed = round(progress.round_trip_s / max(step.took_s, _SHORTEST_WAIT_S))
        if now >= self._busy_until:
            allowed += 1  # This saves time in a quiet cluster.
        # The newest step is first in `_step_indexes`, so this is the newest step that the peer must have applied.
        return progress.freshness.applied_index < self._step_indexes[min(allowed, len(self._step_indexes) - 1)]

    def _has_clients(self, peer: str, now: float) -> bool:
        """Whether clients watch or read at this peer now (`wants_news`), or have made a call through it lately."""
        progress = self._core.leader.progress[peer]
        return progress.wants_news or now < progress.called_at + CALLERS_S

    def _serves(self, peer: str) -> bool:
        """Whether a peer applies entries and answers clients at present."""
        progress = self._core.leader.progress[peer]
        return not (progress.is_loading or progress.has_snapshot_pending or progress.is_in_quarantine)

    def _next_work(self) -> BackgroundWork | None:
        """The kind of work whose turn it is: the next higher number after the last step's, or else the lowest.

        Expiry has to wait while this leader is not sure of the wall time.
        """
        possible = [
            work for work in self._applier.backlog if work != BackgroundWork.EXPIRY or self._wall_clock.expiry_time_ms()
        ]
        # False sorts first, so the kinds after the last step's come before those up to it.
        return min(possible, key=lambda work: (work <= self._work, work), default=None)

    def _ask_or_step(self, now: float) -> None:
        """Ask the lagging followers how far they have come, or propose the next step if none lags."""
        leader = self._core.leader
        if lagging := self._lagging(now):
            leader.prompt(lagging, wants_reply=True)
            # The next question comes after a quarter of the time so far, so a slow follower is asked ever more rarely.
            waited_s = leader.step.took_s + now - leader.step.applied_at
            self._ask_at = now + max(waited_s / 4, _SHORTEST_WAIT_S)
        elif work := self._next_work():
            entry = self._log_clock.entry(now, [])
            self._core.propose(now, as_step(entry, work))
            self._note_step(now)
            self._work, self._commands, self._reads_before = work, 0, self._wall_clock.read_count

    def _note_step(self, now: float) -> None:
        state, leader = self._core.state, self._core.leader
        self._step_indexes.appendleft(state.journal.last_index)
        leader.step = BackgroundStep(state.journal.last_index, now)
        self._term, self._ask_at, self._keys_before = state.engine.term, now, self._key_count()
