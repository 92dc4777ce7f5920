"""Delays a lone entry for the peers that its commit does not need.

An append costs a follower half a millisecond of a processor, whether it has one entry or ten, and nobody waits for an
answer that comes after a majority's. So a *lone entry*, which is the only uncommitted one, goes at once only to a *bare
majority*, which is just enough voters to commit with the leader.

Suppose that A leads B and C, and that a client writes one key after another. B has helped to commit the last entry, so
it gets each new entry at once. C gets them together after ``spread_s``, which is 10 ms by default. If B stops
answering, the next entry is committed when C gets it. C is then the last to have helped, so the two swap roles.

The leader (leader.py) calls `choose` before it sends entries, and skips the peers in `waiting`. It ends a delay early
with `make_due`, for example for a peer that has asked for a read index, or is about to become the leader.
"""

from collections.abc import Collection, Mapping
from math import inf
from operator import attrgetter

from attrs import define

from actors.raft.core.peer_progress import PeerProgress, bare_majority
from actors.raft.core.state import RaftState

QUICK = 0.5
"""Entries are delayed only while commits take less than this fraction of ``spread_s``.

With a slower disk or network, it is quicker to ask every peer and take the first answer than to wait for a chosen peer.
"""
UNWATCHED = 5
"""The longest delay for peers at which no client watches or reads, as a multiple of ``spread_s``.

They still get the last entry of a series within ``spread_s``, so this leaves an election just as many candidates.
"""
_WEIGHT = 1 / 8
"""The weight of the latest sample in the moving average: a few late answers in a hundred change little."""

_helped_at = attrgetter("helped_at")


@define
class DeferredAppends:
    """Which peers wait for their entries, and until when."""

    state: RaftState
    waiting: Collection[str] = ()
    due_at: float = inf
    """When the waiting peers get their entries, or infinity if none waits. Each new entry moves this to ``spread_s``
    from then, but never beyond `_latest_at`."""
    _latest_at: float = inf
    _commit_s: float = 0.0
    """How long a lone entry takes to be committed, smoothed."""
    _timed_index: int = 0
    """The lone entry that is being timed, or 0."""
    _timed_since: float = 0.0

    def begin(self) -> None:
        """A leadership begins."""
        self._commit_s, self._timed_index = 0.0, 0
        self.end()

    def choose(self, peers: Mapping[str, PeerProgress], local_readers: Collection[str]) -> None:
        """Begin, prolong or end a delay. The waiting peers stay the same until it ends.

        local_readers: The peers that serve local reads, which never wait.
        """
        if not self._may_delay():
            self.end()
            return
        state, spread_s = self.state, self.state.timing.spread_s
        if not self.waiting:
            served_first = [*bare_majority(state, peers, _helped_at), *local_readers]
            last, next_index = state.journal.last_index, state.engine.next_index
            self.waiting = [peer for peer in peers if peer not in served_first and next_index[peer] <= last]
            if not self.waiting:
                self.due_at = inf
                return
            is_watched = any(peers[peer].wants_news for peer in self.waiting)
            self._latest_at = state.now + (spread_s if is_watched else UNWATCHED * spread_s)
        self.due_at = min(self._latest_at, state.now + spread_s)

    def make_due(self) -> None:
        """Have the next `choose` end the delay."""
        self._latest_at = self.due_at = self.state.now

    def end(self) -> None:
        """Let no peer wait."""
        self.waiting, self.due_at = (), inf

    def _may_delay(self) -> bool:
        state = self.state
        commit, spread_s = state.engine.commit, state.timing.spread_s
        # Under load, each append carries several entries anyway. A change of the configuration never waits.
        is_lone = state.journal.last_index <= commit + 1 and state.configurations.latest_index <= commit
        return is_lone and spread_s > 0 and self._commit_s <= QUICK * spread_s and state.now < self.due_at

    def observe(self) -> None:
        """Time lone entries. To be called whenever the commit index may have moved, and before anything is sent."""
        state = self.state
        commit = state.engine.commit
        if self._timed_index > commit:
            return  # The timed entry is still under way.
        if self._timed_index:
            self._commit_s += (state.now - self._timed_since - self._commit_s) * _WEIGHT
        last = state.journal.last_index
        self._timed_index = last if last == commit + 1 else 0
        self._timed_since = state.now
