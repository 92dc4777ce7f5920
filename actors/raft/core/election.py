"""Runs elections (Raft §5.2), and decides which votes are granted and which are counted.

The engine grants and counts the votes of the real election. This module adds the timer, and two things from the Raft
thesis: the pre-vote (§9.6, rule 1) and leader stickiness (§4.2.3, rule 2).

1. Only a voter stands for election, and only after a majority has said in a pre-vote that it would vote for that voter.
   A pre-vote changes nothing on any server.
2. While a server hears from a leader, it votes for nobody else, unless that leader has asked for the election in a
   transfer. A refused request does not change the term either, so a server that was cut off cannot depose the leader
   when it returns.
3. Whether a vote is granted depends on the log and on stickiness, but never on the configuration. Otherwise, a voter
   that has not yet seen the entry which added the candidate could deadlock the cluster (thesis §4.1). Votes are counted
   by the candidate's own latest configuration, and each voter counts once per term.
4. A refused connection is evidence that the leader's process is dead. A server with that evidence stands for election
   without waiting for the timeout, and votes for others at once. All other servers wait for the timeout. So one bad
   link cannot depose a leader, but a killed leader is replaced in a fraction of the timeout.
5. If two servers ask for pre-votes at the same time, one gives way, because two candidates might split the vote. The
   time allowed for the vote depends on how long the pre-vote took, so that a distant server does not stand again before
   the votes can arrive.
6. A server does not vote for a former leader that has contradicted the entries committed here, because one of the two
   has lost acknowledged writes (`Divergence` in state.py).
7. A server that is still loading its state votes, but gives the other servers two timeouts to replace a leader. After
   that it stands for election too, because it may have the longest log. A server that has given way because of its
   broken links does the same (broken_links.py).
8. Entries that take long to apply extend the timeout, because a leader sends no heartbeats while it applies one
   (long_entries.py).

An election goes like this. `tick` asks for pre-votes when the timer is due, and `on_reply` tells the core (core.py)
when a majority has agreed. The core then calls `campaign`, and the engine makes this server the leader once it has
counted enough votes. `outbox.promise` sends a message only after the term and the vote are on disk.
"""

from math import inf
from typing import Literal

from actors.raft.core.messages import VoteReply, VoteRequest
from actors.raft.core.state import RaftState


class Election:
    """The election timer, and the votes of one candidacy."""

    def __init__(self, state: RaftState) -> None:
        self._state = state
        self._stage: Literal["none", "pre", "real"] = "none"
        """Which votes this server is collecting: none, pre-votes, or the votes of the real election."""
        self._voters: set[str] = set()
        """The other voters that have granted their vote in the present stage."""
        self.is_transfer = False
        """Whether a leader asked for the latest candidacy."""
        self.campaigns = 0
        """How often this server has stood for election; lost pre-votes do not count."""
        self.deadline = state.now
        """When the timeout ends, unless long entries extend it."""
        self._reset_at = state.now
        self._asked_at = state.now
        """When the present pre-vote began."""
        self._trip_s = 0.0
        """How long the latest successful pre-vote took."""
        # `is_quorum` counts this server in. So a server that is the only voter keeps this deadline, and stands at once.
        if not state.is_quorum(()):
            self.reset()

    @property
    def due_at(self) -> float:
        """When this server asks for pre-votes, unless it hears a leader before."""
        state = self._state
        # Long entries extend the timeout only while there is a leader that may be busy with one (rule 8).
        # `leader_gone_until` is above -inf from the evidence of rule 4 until this server hears a leader again.
        if not state.long_entries.latest or state.leader is None or state.leader_gone_until > -inf:
            return self.deadline
        # The timeout grows by the time that this server has itself spent on long entries, or by the time that the
        # leader may still need for one, whichever is longer.
        return self.deadline + max(state.long_entries.busy_s(self._reset_at), state.leader_allowance_s())

    def reset(self) -> None:
        """Wait a fresh random election timeout, and drop a candidacy that is under way."""
        state, timing = self._state, self._state.timing
        shortest, longest = timing.election_min_s, timing.election_max_s
        if state.now < state.leader_gone_until:
            # The leader is known to be dead (rule 4), so the timeout only has to leave time for the votes. They take a
            # round trip and a write, for which we allow twice the time of the last pre-vote (rule 5).
            shortest = max(timing.heartbeat_s, 2 * self._trip_s)
            longest = 2 * shortest
        self.deadline = state.now + state.rng.uniform(shortest, longest)
        self._reset_at = state.now
        self._stage = "none"
        self._voters.clear()

    def hurry(self) -> None:
        """Campaign at the next tick."""
        self.deadline = self._state.now

    def leader_is_gone(self) -> None:
        """Campaign soon, with jitter: there is evidence that the leader's process is dead."""
        state = self._state
        state.leader_gone_until = state.now + state.timing.election_max_s
        self.deadline = min(self.deadline, state.now + state.rng.uniform(0.0, state.timing.heartbeat_s))

    def tick(self) -> bool:
        """Begin a pre-vote when the timer is due. Return True if it is won at once, because no other voter exists."""
        state = self._state
        if state.now < self.due_at or state.engine.is_leader:
            return False
        # If this repeats a recent pre-vote, a late answer to the first request counts too. So `_asked_at` stays, or
        # else a long round trip would be measured as a short one.
        if self._stage != "pre" or state.now - self._asked_at > state.timing.election_max_s:
            self._asked_at = state.now
        self.reset()
        state.leader = None
        # Rule 7: a server that is loading, or whose links are broken, lets the others go first.
        is_unfit = state.loads_until or state.now < state.holds_back_until
        gives_way = is_unfit and state.now < state.leader_heard_at + 2 * state.timing.election_max_s
        if gives_way or not state.may_lead:
            return False
        self._stage = "pre"
        if state.is_quorum(()):
            return True
        for peer in self._other_voters():
            state.outbox.send(peer, self._request(pre=True))
        return False

    def campaign(self, transfer: bool) -> None:
        """Stand for election in the next term. transfer: the leader has asked for it, so there was no pre-vote."""
        state = self._state
        if self._stage == "pre":
            self._trip_s = state.now - self._asked_at
        self.reset()
        self.campaigns += 1
        state.leader = None
        state.verified_index = 0  # In the new term, this log has not been compared with any leader's.
        self._stage = "real"
        self.is_transfer = transfer
        state.engine.campaign()
        for peer in self._other_voters():
            state.outbox.promise(peer, self._request(pre=False))

    def on_request(self, sender: str, request: VoteRequest) -> None:
        """Answer a request for a vote or a pre-vote. The core has adopted its term if ``moves_term`` said so."""
        if sender in self._state.divergence.leaders:  # rule 6
            self._answer(sender, request, granted=False)
        elif request.pre:
            granted = request.term > self._state.engine.term and not self._state.hears_leader()
            granted = granted and self._is_up_to_date(request)
            if granted and self._stage == "pre" and self._is_behind(sender, request):
                self.reset()  # This server gives way to the better candidate (rule 5).
            self._answer(sender, request, granted)
        else:
            self._answer(sender, request, self._vote(sender, request))

    def moves_term(self, request: VoteRequest) -> bool:
        """Whether to adopt a request's higher term. We do not for a pre-vote, or if rule 2 refuses it."""
        return not request.pre and (request.transfer or not self._state.hears_leader())

    def on_reply(self, sender: str, reply: VoteReply) -> bool:
        """Count a vote, and return whether a pre-vote has just been won.

        A real vote always returns False. The engine counts it, and the core then asks the engine whether it leads.
        """
        state = self._state
        if not reply.granted or sender in self._voters or sender not in state.configuration.voters:
            return False
        if reply.pre:
            if self._stage != "pre" or reply.request_term != state.engine.term + 1:
                return False
            self._voters.add(sender)
            return state.is_quorum(self._voters)
        if self._stage != "real" or reply.request_term != state.engine.term:
            return False
        self._voters.add(sender)
        state.engine.count_vote(sender)
        return False

    def _vote(self, sender: str, request: VoteRequest) -> bool:
        """Decide on a real vote. If rule 2 has kept us from adopting the request's term, the first test refuses it."""
        engine = self._state.engine
        if request.term != engine.term or engine.role != "follower":
            return False
        if engine.voted_for == sender:
            return True  # The candidate may have missed the first answer.
        granted = engine.vote(sender, request.last_index, request.last_term)
        if granted:
            self.reset()
        return granted

    def _answer(self, sender: str, request: VoteRequest, granted: bool) -> None:
        reply = VoteReply(self._state.engine.term, request.term, request.pre, granted)
        self._state.outbox.promise(sender, reply)

    def _request(self, *, pre: bool) -> VoteRequest:
        journal, term = self._state.journal, self._state.engine.term
        if pre:
            term += 1  # A pre-vote asks about the term that a campaign would begin.
        return VoteRequest(term, journal.last_index, journal.last_term, pre, self.is_transfer and not pre)

    def _is_up_to_date(self, request: VoteRequest) -> bool:
        journal = self._state.journal
        return (request.last_term, request.last_index) >= (journal.last_term, journal.last_index)

    def _is_behind(self, sender: str, request: VoteRequest) -> bool:
        """Whether another candidate has more of the log, or as much and the higher id."""
        journal = self._state.journal
        own = journal.last_term, journal.last_index, self._state.self_id
        return (request.last_term, request.last_index, sender) > own

    def _other_voters(self) -> list[str]:
        return [peer for peer in self._state.peers if peer in self._state.configuration.voters]
