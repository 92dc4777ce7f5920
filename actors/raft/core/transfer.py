"""Leadership transfer (Raft thesis §3.10).

During a transfer, the leader accepts no proposals. It waits until the target has the whole log, and then asks the
target to stand for election. The target's vote requests mention the transfer, so voters grant them although they still
hear from a leader. The leader gives up and continues to serve after one election timeout, or as soon as it knows that
the target's process is gone. PySyncObj's own transfer is not used, because it refuses while any entry is in flight
(docs/internals/raft.md, row 11).

If a leader were still loading its state, every call would have to wait. So only a stopping leader hands over to a
loading server, and a loading server that wins an election passes the leadership on. The same goes for a server that is
behind with applying entries, as a slow server is after an import.

There are three ways to hand over. `begin` starts the orderly transfer above, and `pass_on` calls it for a leader that
is loading or behind. `ask_successor` waits for nothing, and is for a leader that has to step down at once.
"""

from math import inf

from msgspec import Struct

from actors.raft.core.leader import Leader
from actors.raft.core.messages import TimeoutNow
from actors.raft.core.state import RaftState


class _Attempt(Struct, frozen=True):
    target: str
    deadline: float


class Transfer:
    """The leader's attempt to hand over to another voter; one at a time."""

    def __init__(self, state: RaftState, leader: Leader) -> None:
        self._state = state
        self._leader = leader
        self.attempt: _Attempt | None = None
        self._gone_at: dict[str, float] = {}
        """By peer: when its port last refused a connection, which shows that its process is dead."""

    @property
    def is_under_way(self) -> bool:
        """Whether proposals and configuration changes have to wait."""
        return self.attempt is not None

    def begin(self, target: str, *, is_stopping: bool = False) -> str:
        """Start handing over to the voter with this id ("" picks one); returns "" or the reason why not."""
        state = self._state
        if not state.engine.is_leader:
            return "this server is not the leader"
        own = state.configuration.get(state.self_id)
        if own is not None and target == own.id:
            return f"{own.name} leads already"
        successor = self.successor()
        if successor is None:
            return "there is no other voter to hand over to"
        if target and target not in state.configuration.voters:
            return "the target is not another voter"
        chosen = target or successor
        if self._leader.progress[chosen].is_in_quarantine:
            return f"{state.configuration.name_of(chosen)} cannot lead until its store is resynced"
        # A target that the caller has named is tried even if it has been silent. The attempt may then run out of time.
        if not target and not self._is_heard(successor):
            return "no other voter answers"
        if self._leader.progress[chosen].lag.is_stalled:
            return f"{state.configuration.name_of(chosen)} cannot lead until it stores entries again"
        if self._leader.progress[chosen].is_loading and not is_stopping:
            return f"{state.configuration.name_of(chosen)} cannot lead until it has loaded its store"
        if self._leader.progress[chosen].is_behind and not is_stopping:
            return f"{state.configuration.name_of(chosen)} cannot lead until it has applied its log"
        self.attempt = _Attempt(chosen, state.now + state.timing.election_max_s)
        self._leader.hurry(self.attempt.target)  # The target needs the whole log, so no entry may be delayed.
        return ""

    def pass_on(self, index: int) -> None:
        """Hand over if the best other voter has answered a heartbeat, and has applied the log up to this index.

        A leader that is loading or behind calls this at each tick, so it does not matter if `begin` refuses. Until a
        voter has answered a heartbeat, the leader does not know whether that voter is loading too.
        """
        successor = self.successor()
        if self.attempt is None and successor is not None:
            progress = self._leader.progress[successor]
            if progress.acked_round and progress.freshness.applied_index >= index:
                self.begin("")

    def successor(self) -> str | None:
        """The best other voter to hand over to (`_fitness`), or None if there is no other voter."""
        return max(self._state.configuration.voters - {self._state.self_id}, key=self._fitness, default=None)

    def ask_successor(self) -> None:
        """Ask the best other voter to campaign at once. It may lose, because it may lack the latest entries."""
        successor = self.successor()
        if successor is not None:
            self._state.outbox.send(successor, TimeoutNow(self._state.engine.term))

    def peer_gone(self, peer: str) -> None:
        """There is evidence that a peer's process is dead: it will not take over."""
        self._gone_at[peer] = self._state.now
        if self.attempt is not None and self.attempt.target == peer:
            self.attempt = None

    def drop(self) -> None:
        """End the transfer: it has succeeded, or leadership was lost some other way."""
        self.attempt = None
        self._gone_at.clear()

    def tick(self) -> None:
        """Give up after an election timeout."""
        if self.attempt is not None and self._state.now >= self.attempt.deadline:
            self.attempt = None

    def flush(self) -> None:
        """Ask the target to campaign once it has the whole log. Each later turn asks again, in case that was lost."""
        attempt, state = self.attempt, self._state
        if attempt is None or attempt.target not in self._leader.progress:
            return
        if state.engine.match_index[attempt.target] == state.journal.last_index:
            state.outbox.send(attempt.target, TimeoutNow(state.engine.term))

    def _fitness(self, peer: str) -> tuple[bool, bool, int, float, str]:
        """The key by which successors are ranked, where the highest is the best.

        It matters most that a voter answers, has a sound store and has a working disk. Among those, we prefer one that
        is neither loading nor behind, then the longest log, and then the shortest round trip. The id breaks a tie.
        """
        progress = self._leader.progress[peer]
        is_fit = self._is_heard(peer) and not progress.is_in_quarantine and not progress.lag.is_stalled
        round_trip_s = min(progress.latest_trips_s, default=inf)
        return is_fit, not progress.is_catching_up, self._state.engine.match_index[peer], -round_trip_s, peer

    def _is_heard(self, peer: str) -> bool:
        """Whether a peer has answered within three heartbeats, and since its process was last reported dead."""
        last_ack = self._leader.progress[peer].last_ack
        since = self._state.now - 3 * self._state.timing.heartbeat_s
        return last_ack >= since and last_ack > self._gone_at.get(peer, -inf)
