"""Lets a leader give way if its heartbeats arrive, but its entries or their acknowledgements do not.

This happens on a host that loses large packets. Without these rules, its heartbeats would prevent an election.

1. Time alone is no evidence, because a slow link or a stalled disk delays commits too. A link counts as *broken* only
   if its connection for entries has ended while its connection for heartbeats held. The kernel ends a connection when
   no byte is acknowledged for five seconds. A follower reports its own broken connection to the leader.
2. A leader is *in the way* if nothing has been committed for ``STALL_S``, it has no majority without the broken links,
   and the voters that answer it are a majority without it.
3. An election pauses reads, and does not help if every host has the fault. So the leader first asks the other voters to
   send each other a large message. It gives way only if one of them has exchanged such messages with a majority that
   would vote for that voter.
4. To give way, the leader falls silent. It does not step down, so if the election fails after all, it continues in the
   same term and answers reads again. In a new term it could not, because it would have to commit an entry first.
5. A server that has given way lets the others stand first in the next elections (election.py). It also waits longer
   each time before it gives way again.

The core calls `add` for each broken connection, and `look` once a heartbeat. Giving way goes like this:

- `look` finds the leader in the way, and sends `ProbeLinks` to the other voters.
- They send each other a large `LinkProbe`, and report each one that arrives to the leader with `ProbeArrived`.
- A later `look` finds a voter that could lead, and has the outbox drop all messages until `_silent_until`.
- Either another leader is elected and the core calls `step_down`, or the silence ends and this server leads on.

A peer counts as working if it answers the leader and is not stalled (stalled_peers.py). `state.commit_stalled_s` is how
long the leader's entries have waited with none committed.
"""

from math import inf
from typing import Final

from actors.raft.core.leader import Leader
from actors.raft.core.messages import LinkProbe, ProbeArrived, ProbeLinks
from actors.raft.core.state import RaftState
from transport.telemetry.logs import logger

STALL_S: Final = 2
BROKEN_S: Final = 12.0
"""How long a link counts as broken. A lasting fault ends two more connections in this time."""
PROBE_BYTES: Final = 10_000
"""A probe fills even a jumbo frame of Ethernet."""
PROBE_EVERY_S: Final = 5.0
PROBE_AGAIN_S: Final = 0.5
"""If all probes have arrived but found no voter who would be elected, we ask again so soon. Entries that were still
arriving may have made each sender's log look shorter than its receiver's."""
SILENT_TIMEOUTS: Final = 3
"""The silence lasts this many election timeouts, which leaves time for a split vote."""
BACKOFF_MIN_S: Final = 30.0
"""After its silence, a leader waits this long before it gives way again. The wait doubles each time (rule 5)."""
BACKOFF_MAX_S: Final = 600.0
REPAIRED_S: Final = 60.0
"""The fault counts as repaired if no link breaks for this long while this server leads."""

_log = logger("quorate.raft")


class BrokenLinks:
    """Collects a leader's evidence of broken links, and decides when the leader is silent."""

    def __init__(self, state: RaftState, leader: Leader) -> None:
        self._state = state
        self._leader = leader
        self._broke_at = -inf
        """When a link to any peer last broke."""
        self._silent_until = -inf
        self._next_try_at = -inf
        """This leader does not give way again before this time (rule 5)."""
        self._backoff_s = BACKOFF_MIN_S
        self._probed_at = -inf
        self._arrived: dict[tuple[str, str], bool] = {}
        """Has the key (source, target) for each probe that has arrived since the leader last asked for probes. The
        value says whether the target would vote for the source."""

    @property
    def is_giving_way(self) -> bool:
        """Whether this leader must not step down for lack of answers (rule 4).

        That holds during the silence, and for an election timeout after it, in which the peers can answer again.
        """
        return self._state.now < self._silent_until + self._state.timing.election_max_s

    def add(self, peer: str) -> None:
        """Record that a connection for entries between this leader and a peer has broken."""
        now, progress = self._state.now, self._leader.progress.get(peer)
        # If the peer does not answer heartbeats either, it is simply down or cut off (rule 1).
        if progress is None or not self._leader.is_heard(progress):
            return
        if now - self._broke_at > REPAIRED_S:
            # This is a new fault, so the backoff of the last one no longer applies.
            self._next_try_at = now
            self._backoff_s = BACKOFF_MIN_S
        self._broke_at = progress.link_broke_at = now

    def look(self) -> None:
        """Begin or end the silence. To be called once a heartbeat."""
        state = self._state
        if state.commit_stalled_s >= STALL_S and state.now >= self._next_try_at and self._is_in_the_way():
            waited_s, voters = state.now - self._probed_at, self._other_followers()
            if waited_s >= PROBE_EVERY_S:
                self._ask_for_probes()
            elif any(map(self._could_lead, voters)):
                self._give_way()
            elif waited_s >= PROBE_AGAIN_S and len(self._arrived) == len(voters) * (len(voters) - 1):
                self._ask_for_probes()
        state.outbox.is_silent = state.now < self._silent_until

    def send_probes(self, sender: str, request: ProbeLinks) -> None:
        """As a follower, send a large message to the other voters (rule 3)."""
        state, journal = self._state, self._state.journal
        if request.term == state.engine.term and sender == state.leader:
            probe = LinkProbe(request.term, journal.last_index, journal.last_term, state.may_lead, bytes(PROBE_BYTES))
            for voter in self._other_followers():
                state.outbox.send(voter, probe)

    def on_probe(self, sender: str, probe: LinkProbe) -> None:
        """As a follower, tell the leader that a large message has arrived."""
        state, journal = self._state, self._state.journal
        if probe.term == state.engine.term and state.leader is not None and not state.engine.is_leader:
            is_up_to_date = (probe.last_term, probe.last_index) >= (journal.last_term, journal.last_index)
            # The report waits for the disk, because a server with a stuck disk could not vote either.
            state.outbox.promise(state.leader, ProbeArrived(probe.term, sender, probe.may_lead and is_up_to_date))

    def on_probe_arrived(self, sender: str, report: ProbeArrived) -> None:
        """As the leader, record that a large message has passed between two followers."""
        if report.term == self._state.engine.term and report.source in self._leader.progress:
            self._arrived[report.source, sender] = report.would_vote

    def step_down(self) -> None:
        """End the silence, because this server no longer leads."""
        state = self._state
        if self.is_giving_way:
            # This server lets the others stand first for two timeouts after it last heard a leader (rule 5). It has
            # been the leader itself, so that time has to be set here.
            state.leader_heard_at = state.now
        self._silent_until, state.outbox.is_silent = -inf, False
        self._probed_at = -inf

    def _other_followers(self) -> list[str]:
        """The voters other than this server and the leader. On the leader itself, that is all other voters."""
        state = self._state
        return sorted(state.configuration.voters - {state.self_id, state.leader})

    def _ask_for_probes(self) -> None:
        state = self._state
        self._probed_at = state.now
        self._arrived.clear()
        for voter in self._other_followers():
            state.outbox.send(voter, ProbeLinks(state.engine.term))

    def _could_lead(self, candidate: str) -> bool:
        """Whether large messages pass in both directions between this voter and a majority that would elect it."""
        supporters = {
            voter
            for voter in self._other_followers()
            if self._arrived.get((candidate, voter)) and (voter, candidate) in self._arrived
        }
        return self._state.configuration.is_quorum({candidate, *supporters})

    def _give_way(self) -> None:
        state = self._state
        _log.warning(
            "letting the other servers elect a leader, because nothing commits and the connections for log entries "
            "break while heartbeats still arrive. Large packets may be getting lost, so check the MTU of this host"
        )
        self._silent_until = state.now + SILENT_TIMEOUTS * state.timing.election_max_s
        # Until the same moment, this server also lets the others stand for election first.
        self._next_try_at = state.holds_back_until = self._silent_until + self._backoff_s
        self._backoff_s = min(2 * self._backoff_s, BACKOFF_MAX_S)

    def _is_in_the_way(self) -> bool:
        """Whether broken links cost this leader its majority, while the other voters could form one (rule 2)."""
        state, leader = self._state, self._leader
        broken = {
            peer
            for peer, progress in leader.progress.items()
            if leader.is_heard(progress) and state.now - progress.link_broke_at < BROKEN_S
        }
        working = set(leader.working_peers())
        # `state.is_quorum` counts this server in, while `configuration.is_quorum` counts only the given servers. A peer
        # behind a broken link gets no entries and may count as stalled, but it could still help to elect another
        # leader.
        return not state.is_quorum(working - broken) and state.configuration.is_quorum(working | broken)
