"""What a leader knows of each of its peers. leader.py keeps this, and starts anew in each term."""

from collections import deque
from collections.abc import Callable, Mapping
from math import inf

from attrs import Factory, define, field

from actors.raft.core.messages import HeartbeatReply
from actors.raft.core.state import Freshness, RaftState
from storage.disk.log_table import Entry


@define
class Lag:
    """How a peer keeps up with the majority, as of the last heartbeat (stalled_peers.py)."""

    match: int = 0
    """Its match index."""
    chunks: int = 0
    """How many chunks of a snapshot it has stored."""
    stored_at: float = -inf
    """When its match index last rose."""
    may_need_snapshot: bool = True
    """Whether it has a good reason to need a snapshot, and so gets more time for one. That holds until it stores an
    entry, and again after it has been silent or has stored a chunk."""
    idle_s: float = 0.0
    """How long it has lacked a committed entry and stored nothing."""
    goal: int = 0
    """The index that the peer has to reach next, which is the commit index at the time it reached its previous goal."""
    behind_s: float = 0.0
    """How long it has lacked the goal."""
    is_stalled: bool = False
    """Whether it counts as failed, because it answers but stores too little."""


@define
class PeerProgress:
    """What the leader of a term knows of one peer, besides the engine's nextIndex and matchIndex."""

    last_ack: float
    """When it last answered anything."""
    sequence: int = 0
    """The sequence number of the last append sent."""
    sequence_at_resend: int = 0
    """What `sequence` was when the last resend began. Rejections of the appends up to it are outdated."""
    sequence_at_match: int = 0
    """What `sequence` was when the peer last acknowledged something new. Only the rejection of a later append can show
    that the peer has lost entries."""
    helped_at: float = -inf
    """When it last acknowledged what was not committed yet."""
    acked_round: int = 0
    """The latest round of heartbeats that it has answered."""
    freshness: Freshness = field(default=Factory(lambda self: Freshness(self.last_ack), takes_self=True))
    """How far it had applied the log when it last answered a heartbeat, and how old that state is."""
    advanced_at: float = -inf
    """When it last reported that it had applied more, or all that was committed. Background work stops waiting for a
    peer that does not advance."""
    is_behind: bool = False
    """Whether it was applying entries more than an election timeout late when it last answered a heartbeat."""
    round_trip_s: float = 0.0
    """The shortest time in which it has answered a heartbeat; 0 until that is known."""
    latest_trips_s: deque[float] = field(factory=lambda: deque(maxlen=4))
    """The latest round trips. The shortest of them shows how far away the peer is now, even if an answer was late."""
    link_broke_at: float = -inf
    """When a connection for entries last broke between the leader and this peer (broken_links.py)."""
    in_flight: deque[tuple[int, int]] = field(factory=deque)
    """The sequence number and the size of each append that it has not answered yet."""
    in_flight_bytes: int = 0
    has_snapshot_pending: bool = False
    """Whether it is being sent a snapshot instead of entries (snapshots.py)."""
    level: int = 0
    """The highest level of a cluster that it knows; 0 until it has said so in this leadership."""
    wants_news: bool = True
    """Whether clients of this peer watch, or have read lately, so that its entries should not be delayed for long."""
    called_at: float = -inf
    """When a client last wrote through this peer, or made a linearizable or local read there."""
    is_in_quarantine: bool = False
    """Whether its store differs from the majority's, so that it waits for a snapshot and must not lead."""
    is_loading: bool = False
    """Whether it is still loading its snapshot or replaying its log."""
    is_paused: bool = False
    """It takes no entries for lack of memory (actors/raft/memory/flow_control.py)."""
    must_compare: bool = False
    """Whether the peer has restarted. It has the entries that it acknowledged, but needs a probe to learn that they are
    still the leader's."""
    lag: Lag = field(factory=Lag)

    @property
    def is_catching_up(self) -> bool:
        """Whether it would keep calls waiting as a leader."""
        return self.is_loading or self.is_behind

    def sent(self, entries: list[Entry]) -> int:
        """Note an append on its way; returns its sequence number. A probe takes no room in the window."""
        self.sequence += 1
        if entries:
            before = self.in_flight_bytes
            for data, _, _ in entries:
                self.in_flight_bytes += len(data)
            self.in_flight.append((self.sequence, self.in_flight_bytes - before))
        return self.sequence

    def arrived(self, sequence: int) -> None:
        """The append ``sequence`` was answered, so that none before it is on its way any more."""
        while self.in_flight and self.in_flight[0][0] <= sequence:
            self.in_flight_bytes -= self.in_flight.popleft()[1]

    def note_applied(self, state: RaftState, reply: HeartbeatReply) -> None:
        """Note how far the peer has applied the log."""
        # `verified` is how far the peer knows its log to equal ours, and `unapplied` counts back from there. The peer
        # can apply nothing beyond `verified`, so later commits must not make it look slow at applying.
        applied = reply.verified - reply.unapplied
        committed = min(reply.verified, state.engine.commit)
        if applied > self.freshness.applied_index or applied >= state.engine.commit:
            self.advanced_at = state.now
        self.freshness.applied(applied)
        self.freshness.heard(state.now, committed)
        self.is_behind = self.freshness.is_behind(state.now, committed, state.timing)

    def void(self) -> None:
        """Forget the appends in flight, so that they are sent again."""
        self.sequence_at_resend = self.sequence
        self.in_flight.clear()
        self.in_flight_bytes = 0


def bare_majority(
    state: RaftState, peers: Mapping[str, PeerProgress], rank: Callable[[PeerProgress], float]
) -> list[str]:
    """Just enough other voters to make a majority with this server: those that rank highest."""
    voters = state.configuration.voters
    ranked = sorted([(-rank(progress), peer) for peer, progress in peers.items() if peer in voters])
    # A majority is one more than half of the voters, and this server is that one if it has a vote.
    missing = len(voters) // 2 + (state.self_id not in voters)
    return [peer for _, peer in ranked[:missing]]
