"""Rows 18 to 21: what is applied, what is answered, and what is read."""

from collections.abc import Sequence
from typing import Any
from unittest.mock import PropertyMock, patch

from actors.raft import turn as attesting
from actors.raft.apply.applier import Applier, Query
from actors.raft.core.core import RaftCore
from actors.raft.core.leader import Leader
from actors.raft.core.messages import ClockQuestion, Heartbeat
from actors.raft.core.reads import Reads
from actors.raft.core.state import RaftState
from actors.raft.proposals import DuplicateProposals
from actors.raft.store.wall_clock import WallClock
from storage.sessions import SessionMachine
from tests.simulation.mutations.table import Patch, Table, rewritten
from transport.client import quorum_reads as client_attested
from transport.protocol import Attestation, encode_attestation

MUTATIONS = Table()
_ROUNDS = "../simulation/test_read_rounds.py"
_READS = "actors/raft/core/test_follower_reads.py"


@MUTATIONS.row(18, story="actors/raft/core/test_guard_clients.py::test_failing_command_is_an_answer")
def a_failing_command_stops_the_server() -> Patch:
    """an exception of the state machine is let through (the simulated store raises none)"""
    return patch.object(Applier, "_apply_one", lambda self, command, *_: ("ok", self.machine.apply(command)))


@MUTATIONS.row(19, seed=46)
def answers_are_keyed_by_index_alone() -> Patch:
    """the proposer of an entry takes the answer of another term's at its index"""
    original = Applier._take_waiting_keys

    def claim(self: Applier, index: int, term: int) -> Sequence[int]:
        is_next = bool(self._pending) and self._pending[0][0] == index
        return original(self, index, self._pending[0][1] if is_next else term)

    return patch.object(Applier, "_take_waiting_keys", claim)


@MUTATIONS.row(20, scenario="deposing")
def a_read_is_not_confirmed() -> Patch:
    """a leader answers reads without asking whether it still leads"""
    return rewritten(Reads, "_finish_rounds", "state.is_quorum(self._leader.acked(rounds[0].number))", "True")


@MUTATIONS.row(20, story=f"{_ROUNDS}::test_an_answer_confirms_no_later_round")
def the_oldest_round_confirms_all() -> Patch:
    """overlapping rounds finish with the oldest (it does harm only if an answer is delayed for a whole election)"""
    confirm = "self._leader.confirm()"
    return rewritten(Reads, "flush", confirm, f"min([{confirm}, *(one.number for one in self._rounds)])")


@MUTATIONS.row(20)
def overlapping_rounds_share_a_floor() -> Patch:
    """a round takes the floor of the oldest round that is under way"""
    floor = "self._leader.announcements.floor()"
    return rewritten(Reads, "flush", floor, f"self._rounds[0].index if self._rounds else {floor}")


@MUTATIONS.row(20, story=f"{_ROUNDS}::test_an_answer_confirms_no_later_round")
def a_deposed_leader_forgets_later_rounds() -> Patch:
    """a leader that steps down fails only its oldest round (simulated clients ask again after a silence)"""
    return rewritten(Reads, "fail_all", "in self._rounds", "in [*self._rounds][:1]")


@MUTATIONS.row(20, story=f"{_ROUNDS}::test_each_read_takes_one_round_trip")
def rounds_do_not_overlap() -> Patch:
    """a read waits for the previous read's round (that is only slow)"""
    return rewritten(Reads, "flush", "ROUNDS_MAX", "1")


@MUTATIONS.row(20, story="actors/raft/core/test_guard_clients.py::test_read_waits_for_a_round_of_heartbeats")
def an_earlier_round_confirms_a_read() -> Patch:
    """answers to heartbeats that were sent before a read arrived count for it (few simulated runs show it)"""

    def begin_round(self: Leader, peers: Any, *, wants_reply: bool, clock: ClockQuestion | None = None) -> int:
        state = self._state
        self.round += 1
        for peer in peers:
            state.outbox.send(peer, Heartbeat(state.engine.term, self.round, state.engine.commit, wants_reply, clock))
        return self.round - 1

    return patch.object(Leader, "_begin_round", begin_round)


@MUTATIONS.row(20, seed=8)
def a_new_leader_reads_at_once() -> Patch:
    """a leader reads before an entry of its term is committed"""
    original = Reads.flush

    def flush(self: Reads) -> None:
        with patch.object(Leader, "is_established", PropertyMock(return_value=True)):
            original(self)

    return patch.object(Reads, "flush", flush)


@MUTATIONS.row(20, scenario="deposing", seed=2)
def attestations_of_any_term_confirm_a_read() -> Patch:
    """an attested read is confirmed by servers that may have voted for another leader since"""

    def is_confirmed(leader: Attestation, attestations: Sequence[Attestation]) -> bool:
        return (
            len({attestation.server for attestation in attestations}.intersection(leader.voters))
            > len(leader.voters) // 2
        )

    return patch.object(client_attested, "is_confirmed", is_confirmed)


@MUTATIONS.row(20, scenario="deposing", seed=2)
def a_leaders_attestation_confirms_a_read() -> Patch:
    """an attested read is confirmed by the leader alone"""
    return patch.object(client_attested, "is_confirmed", lambda leader, attestations: True)


@MUTATIONS.row(20, scenario="deposing", seed=3)
def a_new_leader_attests_at_once() -> Patch:
    """a leader answers attested reads before an entry of its term is committed"""

    def attest(query: Query, core: RaftCore, applier: Applier) -> None:
        state = core.state
        voters = sorted(state.configuration.voters) if state.engine.is_leader else []
        applier.read_at(
            state.engine.commit, query, encode_attestation(Attestation(state.self_id, state.engine.term, voters))
        )

    return patch.object(attesting, "_attest", attest)


@MUTATIONS.row(20, story="actors/raft/core/test_guard_clients.py::test_only_a_majority_of_voters_confirms_a_read")
def a_minority_confirms_a_read() -> Patch:
    """one answer confirms a read, from any server (only a deposed leader with a follower shows it)"""
    original, is_quorum = Reads._finish_rounds, RaftState.is_quorum

    def finish(self: Reads) -> None:
        with patch.object(RaftState, "is_quorum", lambda self, ids: bool(list(ids)) or is_quorum(self, ())):
            original(self)

    return patch.object(Reads, "_finish_rounds", finish)


@MUTATIONS.row(20, scenario="deposing", seed=7)
def any_followers_request_confirms_a_read() -> Patch:
    """a standby, or one follower of five voters, gets an index without a round"""
    return patch.object(
        Reads, "_needs_no_round", lambda self, peer: self._leader.is_established and not self._state.configuration.seal
    )


@MUTATIONS.row(20, scenario="deposing", seed=55)
def a_new_leader_gives_an_index_at_once() -> Patch:
    """a follower gets an index before an entry of the leader's term is committed"""
    return patch.object(Reads, "_needs_no_round", lambda self, peer: self._state.is_quorum([peer]))


@MUTATIONS.row(20, story=f"{_READS}::test_a_sealed_cluster_serves_no_read_at_a_follower")
def a_sealed_leader_gives_an_index() -> Patch:
    """a follower gets an index in a sealed cluster (no simulated client reads from a cluster that has a successor)"""
    return patch.object(
        Reads, "_needs_no_round", lambda self, peer: self._leader.is_established and self._state.is_quorum([peer])
    )


@MUTATIONS.row(20, story=f"{_READS}::test_a_copy_in_doubt_serves_no_local_read")
def any_copy_serves_local_reads() -> Patch:
    """a copy in doubt answers local reads (simulated clients commit nothing that they have read there)"""
    return patch.object(Reads, "may_be_local", PropertyMock(return_value=True))


@MUTATIONS.row(20, story="../simulation/test_deadlines.py::test_no_read_shows_an_overdue_key")
def a_read_ignores_deadlines() -> Patch:
    """a leader gives a read its commit index although a key is due by its clock (storms write no deadlines)"""
    return patch.object(WallClock, "read_index", lambda self, commit, came_at: commit)


@MUTATIONS.row(20, seed=3)
def a_read_does_not_wait_to_be_applied() -> Patch:
    """a read is answered from the state as it is, whatever index it has to see"""
    return patch.object(
        Applier, "read_at", lambda self, index, query, attestation=b"": self.read_now(query, attestation)
    )


@MUTATIONS.row(21)
def a_retry_is_applied_again() -> Patch:
    """a session's command is applied as often as it is sent: no outcome is remembered"""
    original = SessionMachine._apply_once

    def apply_once(self: SessionMachine, session: Any, first: int, commands: list[bytes]) -> Any:
        for sequence in range(first, first + len(commands)):
            session.outcomes.pop(sequence, None)
        return original(self, session, first, commands)

    return patch.multiple(SessionMachine, _apply_once=apply_once, recall=lambda self, session, first, end: None)


@MUTATIONS.row(21, seed=1)
def a_copy_is_appended() -> Patch:
    """what is sent again while it is on its way gets an entry of its own"""
    return patch.object(DuplicateProposals, "sift", lambda self, proposals: (proposals, []))
