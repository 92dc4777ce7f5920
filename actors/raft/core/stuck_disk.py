"""Decides what a server does when its disk neither finishes a write nor refuses it.

The event loop keeps running. Without these rules, a leader would commit nothing while its heartbeats prevent an
election.

1. A write is *stuck* after twice the longest election timeout. A shorter stall costs less than a change of leader.
2. A leader hands over if a majority without it has an entry that its own disk lacks. From then on, it first waits for
   the time of rule 1, and for at least ``SLOWER`` times as long as that majority took. For example, if the others took
   3 s, it waits another 12 s. So the leader stays if all disks are slow, or if the other servers need its disk anyway.
3. A change of the configuration is sent only after it is on the leader's disk (leader.py). If the leader is stuck
   before that, the others get no entries, so rule 2 cannot show that their disks are better. The leader then waits
   ``UNPROVEN`` times the time of rule 1, and hands over if a majority without it answers.
4. A follower with a stuck write falls behind. So it fails linearizable reads, which makes clients ask another server.
   Its leader counts it as failed (stalled_peers.py).
5. The time in which this server applies a slow entry does not count, because it cannot get the disk's answer meanwhile.

`must_hand_over` is for a leader (rules 2 and 3), and `is_stuck` is for a follower (rule 4).
"""

from math import inf
from typing import Final

from actors.raft.core.leader import Leader
from actors.raft.core.state import RaftState

STUCK_TIMEOUTS: Final = 2
SLOWER: Final = 4
UNPROVEN: Final = 10


class StuckDisk:
    """Watches this server's own writes."""

    def __init__(self, state: RaftState, leader: Leader) -> None:
        self._state = state
        self._leader = leader
        self._stuck_s = STUCK_TIMEOUTS * state.timing.election_max_s
        self.moved_at = state.now
        """When the disk last finished a write, or got one while it had none. The core and the turn set it."""
        self._watched = 0, 0
        """This leader's term, and the index of the first entry that its disk lacked at the last tick."""
        self._watched_from = 0.0
        """When a tick first found that entry missing."""
        self._others_at = inf
        """When a majority without this server was seen to have that entry."""

    @property
    def is_stuck(self) -> bool:
        """Whether a write has been under way for too long."""
        journal = self._state.journal
        return journal.issued_sequence > journal.written_sequence and self.waited_s > self._stuck_s

    @property
    def waited_s(self) -> float:
        """How long the write under way has taken so far."""
        return self._since_s(self.moved_at)

    def _since_s(self, moment: float) -> float:
        """The time since a moment, without the time spent on applying long entries (rule 5)."""
        return self._state.now - moment - self._state.long_entries.busy_s(moment)

    def must_hand_over(self) -> bool:
        """Whether the others would do better without this leader. To be called at each of its ticks."""
        state = self._state
        # The first entry that this server's disk lacks is timed. If there is none, nothing is stuck.
        index = state.journal.durable_index + 1
        if index > state.journal.last_index:
            return False
        if self._watched != (state.engine.term, index):
            self._watched, self._watched_from, self._others_at = (state.engine.term, index), state.now, inf
        # Only peers that answer and store entries count, and none in quarantine, because such a peer cannot lead.
        heard = [peer for peer in self._leader.working_peers() if not self._leader.progress[peer].is_in_quarantine]
        # Rule 2. `configuration.is_quorum` does not count this server in.
        if state.configuration.is_quorum(peer for peer in heard if state.engine.match_index[peer] >= index):
            self._others_at = min(self._others_at, state.now)
            others_took_s = self._others_at - self._watched_from
            return self._since_s(self._others_at) > max(self._stuck_s, SLOWER * others_took_s)
        # Rule 3. If the latest change of the configuration is not on this disk, the leader is sending no entries.
        is_unsent = state.configurations.latest_index >= index
        is_overdue = self._since_s(self._watched_from) > UNPROVEN * self._stuck_s
        return is_unsent and is_overdue and state.configuration.is_quorum(heard)
