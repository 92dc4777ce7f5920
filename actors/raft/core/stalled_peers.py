"""Finds peers that answer the leader but store no entries, because their disk hangs, is full or is far too slow.

Such a peer does not help to commit anything, so it counts as failed, like a silent peer. The leader judges a peer only
by its acknowledgements. That needs no report from the peer, so it works with every release.

1. A *stalled peer* is one that lacks a committed entry, and has stored nothing for ``STUCK_TIMEOUTS`` election
   timeouts. A peer that stores too slowly is stalled once it is ``BEHIND_S`` behind.
2. Time counts only while a majority is storing entries. So if all disks stall together, no peer is blamed.
3. An idle cluster does not show whether the other disks work. So before the leader blames a peer there, it appends an
   empty entry as a probe, and waits for its commit.
4. Each chunk of a snapshot counts as progress, and may take ``CHUNK_S``. But a peer may need the snapshot only because
   its disk hung while the log moved on. So the first chunk gets that time only if the peer has been away, or has stored
   no entry under this leader.
5. A peer stays stalled until it keeps up again. An occasional acknowledgement is not enough.
6. A pause for lack of memory (actors/raft/memory/flow_control.py) may take ``CHUNK_S`` too.

`look` keeps two times in each peer's `Lag` (peer_progress.py). `idle_s` is how long the peer has lacked a committed
entry and stored nothing. `behind_s` is how long it has been working towards its `goal`, which is the commit index at
the time when it reached its previous goal. So a peer that stores steadily but too slowly has a low `idle_s` and a
growing `behind_s`.
"""

from math import inf
from typing import Final

from actors.raft.core.entries import NO_OP
from actors.raft.core.leader import Leader
from actors.raft.core.peer_progress import Lag, PeerProgress
from actors.raft.core.snapshots import SnapshotSender
from actors.raft.core.state import RaftState
from actors.raft.core.stuck_disk import STUCK_TIMEOUTS
from transport.telemetry.logs import logger

BEHIND_S: Final = 60.0
CHUNK_S: Final = 30.0
SILENT_S: Final = 5.0
"""A peer that has not answered its leader for longer is reported as down, in every profile."""

_log = logger("quorate.raft")


class StalledPeers:
    """Keeps each peer's ``Lag`` while this server leads."""

    def __init__(self, state: RaftState, leader: Leader, sender: SnapshotSender) -> None:
        self._state = state
        self._leader = leader
        self._sender = sender
        self._stuck_s = STUCK_TIMEOUTS * state.timing.election_max_s
        self._commit = 0
        """The commit index at the last look."""
        self._looked_at = state.now
        self._waited_s = 0.0
        """How long entries have waited for a majority, with none committed."""
        self._probe_index = 0
        """The index of the latest probe."""
        self._probed_at = -inf

    def look(self) -> bool:
        """Judge every peer, and return whether that needs a probe. To be called once a heartbeat.

        This also sets `state.commit_stalled_s`, which heartbeats, `health` and broken_links.py use, and
        `state.unfit_peers`.
        """
        state = self._state
        commit = state.engine.commit
        # A pause of this server does not count against the peers.
        period_s = min(state.now - self._looked_at, 2 * state.timing.heartbeat_s)
        self._looked_at = state.now
        has_committed = commit > self._commit
        self._commit = commit
        # A majority is storing if it has committed something since the last look, or has nothing left to store.
        majority_stores = has_committed or commit == state.journal.last_index
        self._waited_s = 0.0 if majority_stores else self._waited_s + period_s
        state.commit_stalled_s = int(self._waited_s)
        needs_probe = False
        for peer, progress in self._leader.progress.items():
            lag = progress.lag
            self._note_progress(peer, lag)
            is_silent = state.now - progress.last_ack > state.timing.election_max_s
            if is_silent or self._waited_s > self._stuck_s:
                # A silent peer has failed anyway, and nobody is blamed while the majority is stuck too (rule 2). In
                # both cases, the peer gets its full time to catch up afterwards.
                lag.idle_s = lag.behind_s = 0.0
                lag.may_need_snapshot |= is_silent
            elif majority_stores and lag.match < commit:
                lag.idle_s += period_s
                lag.behind_s += period_s
                if lag.is_stalled or not self._is_overdue(progress):
                    continue
                # The peer is blamed only if the other disks are known to work, by a new commit or by a committed probe.
                # If the last entry is a probe, we append no other. A slow peer would lack each new probe in turn, and
                # the probing would never end.
                if has_committed or commit == self._probe_index:
                    self._stall(peer, lag)
                else:
                    needs_probe = True
        state.unfit_peers = tuple(peer for peer, progress in self._leader.progress.items() if self._is_unfit(progress))
        return needs_probe

    def _is_unfit(self, progress: PeerProgress) -> bool:
        return progress.lag.is_stalled or progress.is_loading or self._leader.silent_s(progress) > SILENT_S

    def probe(self) -> None:
        """Give every disk something to store, unless an entry is on its way or the last probe was a moment ago."""
        state, journal = self._state, self._state.journal
        if journal.last_index == state.engine.commit and state.now - self._probed_at >= state.timing.election_max_s:
            self._probe_index, self._probed_at = journal.last_index + 1, state.now
            journal.append([(NO_OP, self._probe_index, state.engine.term)])
            self._leader.is_replication_due = True

    def stored_s_ago(self, peer: str) -> float:
        """How long ago the peer last acknowledged a new entry; infinity if it has not in this term."""
        lag = self._leader.progress[peer].lag
        # `lag` is only as recent as the last look, so a higher match index means that an entry was just stored.
        return 0.0 if self._state.engine.match_index[peer] > lag.match else self._state.now - lag.stored_at

    def _note_progress(self, peer: str, lag: Lag) -> None:
        """Reset a peer's times if it has stored something, and end its stall if it keeps up again (rule 5)."""
        state = self._state
        match, commit = state.engine.match_index[peer], state.engine.commit
        transfer = self._sender.progress_of(peer)
        chunks = transfer.chunks if transfer else 0
        if match > lag.match:
            lag.stored_at = state.now
            lag.idle_s = 0.0
            lag.may_need_snapshot = False
        if chunks > lag.chunks:
            lag.idle_s = lag.behind_s = 0.0
            lag.may_need_snapshot = True
        lag.match, lag.chunks = match, chunks
        if match >= lag.goal:
            # The peer keeps up if it has every committed entry, or has reached this goal quickly.
            if lag.is_stalled and (match >= commit or lag.behind_s <= self._stuck_s):
                lag.is_stalled = False
                _log.info("%s is storing entries again, and has caught up", state.configuration.name_of(peer))
            lag.goal, lag.behind_s = commit, 0.0

    def _is_overdue(self, progress: PeerProgress) -> bool:
        """Whether a peer has been idle or behind for too long (rules 1, 4 and 6)."""
        lag = progress.lag
        # `may_need_snapshot` is false if the peer last stored an entry, and has not been away since. If it then needs a
        # snapshot, the log has merely moved on while it stored nothing, which earns it no extra time.
        is_excused = progress.is_paused or (progress.has_snapshot_pending and lag.may_need_snapshot)
        patience_s = CHUNK_S if is_excused else self._stuck_s
        return lag.idle_s > patience_s or lag.behind_s > BEHIND_S

    def _stall(self, peer: str, lag: Lag) -> None:
        lag.is_stalled = True
        _log.warning(
            "%s counts as failed: it answers, but stays %d entries behind a majority that has stored them; check its "
            "disk and its MTU",
            self._state.configuration.name_of(peer),
            self._state.engine.commit - lag.match,
        )
