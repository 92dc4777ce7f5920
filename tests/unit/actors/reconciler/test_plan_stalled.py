"""A server that answers but does not store has failed: for votes, leaving, stopping and readiness."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from actors.raft.core.messages import ServerView
from actors.reconciler.plan import STALLED, Planner
from actors.reconciler.readiness import Readiness
from actors.reconciler.stop_plan import Handover
from tests.unit.actors.reconciler.harness import COMMIT, NOW, Stage, member, policy, server, view
from transport.frozen_texts import ENOUGH_VOTERS


def idle(server_id: str, *, voter: bool = True) -> ServerView:
    """A server that has all entries, and got the last one long ago."""
    return replace(server(server_id, voter=voter), stored_s_ago=600.0)


def test_a_standby_takes_the_vote_of_a_stalled_voter() -> None:
    """After as long as for a dead one.  The vote does not move back."""
    stage = Stage("abc", "d", policy(voters_max=3))
    stage.stalled.add("c")
    assert stage.run(9) == []
    assert stage.reasons["c"] == STALLED
    assert stage.run() == ["demote c", "promote d"]

    stage.stalled.clear()
    assert stage.run() == []


@pytest.mark.parametrize(("voters", "left"), [("abc", "abc"), ("abcde", "abde")])
def test_without_a_standby_a_stalled_voter_loses_its_vote_down_to_min_voters(voters: str, left: str) -> None:
    """It votes again when it has caught up."""
    stage = Stage(voters)
    stage.stalled.add("c")
    stage.run()
    assert stage.voting == left

    stage.stalled.clear()
    stage.run()
    assert stage.voting == voters


def test_a_server_that_stalls_again_and_again_waits_ever_longer_for_its_vote() -> None:
    """A restart wipes the slate."""
    stage = Stage("abcde")
    waits = []
    for has_restarted in (False, False, False, True):
        stage.stalled.add("c")
        assert stage.run() == ["demote c"]
        stage.stalled.clear()
        stage.members["c"] = replace(stage.members["c"], incarnation=1 + has_restarted)
        began = stage.now
        while not stage.run(1):
            pass
        waits.append(stage.now - began)
    assert waits == [10, 40, 160, 10]


def test_a_voter_cannot_leave_the_quorum_to_a_stalled_one() -> None:
    """Two voters would be left, of which one stores nothing."""
    stage = Stage("abc")
    stage.stalled.add("c")
    stage.members["b"] = member("b", "leaving")

    assert stage.run() == []
    assert stage.reasons["b"] == "refused: only 1 of the 2 remaining voters would be up"


def test_a_leave_waits_for_the_disks_that_stay() -> None:
    """In an idle cluster, a disk may have hung for hours without a sign."""
    planner, members = Planner(policy()), [member("a"), member("b", "leaving"), member("c")]
    first = planner.plan(NOW, members, view(server("a"), idle("b"), idle("c")))
    assert (first.change, first.needs_probe, first.look_again) == (None, True, True)

    # However slow the disk was to answer the probe.
    second = planner.plan(NOW + 5, members, view(server("a"), idle("b"), replace(server("c"), stored_s_ago=3.0)))
    assert second.change is not None
    assert (second.change.kind, second.change.id, second.needs_probe) == ("remove", "b", False)


def test_a_standby_shows_that_it_stores_before_it_votes() -> None:
    """Other changes go on meanwhile."""
    raft = view(server("a"), server("b"), idle("c", voter=False))
    decision = Planner(policy()).plan(NOW, map(member, "abcd"), raft)

    assert decision.reasons["c"] == "waiting: n-c must first show that it can store entries"
    assert decision.change is not None
    assert decision.change.kind == "add_standby"


def test_a_stopping_leader_does_not_choose_a_stalled_successor() -> None:
    """Although that one has as much of the log."""
    raft = view(server("a"), server("b"), replace(server("c"), is_stalled=True))
    handover = Handover("a", policy(), leaves=False, began=NOW)

    assert [handover.next(NOW, map(member, "abc"), (), raft).successor for _ in range(2)] == [server("b")] * 2


@pytest.mark.parametrize(
    ("voter", "fault"),
    [(replace(server("c"), is_stalled=True), "does not store entries"), (server("c", match=COMMIT - 1), "is behind")],
)
def test_a_new_standby_is_not_ready_beside_a_hung_disk(voter: ServerView, fault: str) -> None:
    """Also before the leader has found the voter stalled: the platform would end the next server."""
    readiness, reasons = Readiness("d", policy(voters_max=3)), {"d": ENOUGH_VOTERS.format(3)}
    readiness.look(NOW, view(server("a"), server("b"), voter, server("d", voter=False)), reasons)
    assert readiness.why_wait == f"this server may have to take the vote of n-c, which {fault}"

    readiness.look(NOW + 1, view(server("a"), server("b"), server("c"), server("d", voter=False)), reasons)
    assert not readiness.why_wait
