"""What a stopping server waits for, and what its leader does meanwhile."""

import pytest
from msgspec.structs import replace

from actors.reconciler.messages import StopNotice
from actors.reconciler.plan import VOTE_WAIT_S
from actors.reconciler.stop_plan import NEWCOMERS_S, NOTICE_S, TOGETHER_S, Handover, StopNotices
from tests.unit.actors.reconciler.harness import LATER_S, NOW, Stage, member, policy, server, view


def step_of(stage: Stage, stopping: str, *, leaves: bool = False, after_s: float = TOGETHER_S) -> str:
    """The next step of the first of the stopping servers."""
    handover = Handover(stopping[0], stage.policy, leaves, stage.now - after_s)
    step = handover.next(stage.now, stage.members.values(), stopping, stage.view())
    return f"{step.kind} {step.successor.id}" if step.successor else step.kind


def changes_for(stage: Stage, stopping: str) -> list[str]:
    """What the leader changes at once while these servers stop."""
    for _ in range(10):
        if change := stage.planner.plan(stage.now, stage.members.values(), stage.view(), stopping).change:
            stage.make(change)
    return stage.changes


@pytest.mark.parametrize(
    ("voters", "standbys", "stopping", "changes"),
    [
        ("abc", "", "c", []),
        ("abcde", "", "de", []),
        ("abcd", "", "cd", ["demote c"]),
        ("abcde", "f", "e", ["promote f", "demote e"]),
        ("abcde", "fg", "de", ["promote f", "demote d", "promote g", "demote e"]),
        ("abcde", "f", "ef", []),
    ],
)
def test_a_voter_stays_while_its_vote_can_go(voters: str, standbys: str, stopping: str, changes: list[str]) -> None:
    """It goes to a standby that stays, or is dropped if it is spare.  A plain restart changes nothing."""
    stage = Stage(voters, standbys)
    assert step_of(stage, stopping) == ("wait" if changes else "stop")
    assert changes_for(stage, stopping) == changes
    assert step_of(stage, stopping) == step_of(stage, stopping[::-1]) == "stop"


@pytest.mark.parametrize(("far_s", "far_match", "successor"), [(0.08, 5, "b"), (None, 5, "b"), (0.08, 6, "c")])
def test_the_round_trip_decides_between_equally_fit_successors(far_s, far_match, successor) -> None:
    near = replace(server("b", match=5), round_trip_s=0.001)
    far = replace(server("c", match=far_match), round_trip_s=far_s)
    handover = Handover("a", policy(), leaves=False, began=NOW)
    assert handover.next(NOW, map(member, "abc"), "a", view(server("a"), near, far)).successor.id == successor


def test_a_stop_cuts_the_waits_for_a_failed_voter_and_a_new_standby_short() -> None:
    """Otherwise the quorum would end with the stopping server."""
    stage = Stage("abc")
    stage.plan()
    stage.wait(LATER_S)
    stage.become("failed", "b")
    stage.become("alive", "d")
    assert changes_for(stage, "c") == ["add_standby d", "demote b", "promote d"]


@pytest.mark.parametrize(
    ("dead", "stopping", "changes"),
    [("e", "c", []), ("de", "c", ["demote d", "demote e"]), ("e", "cd", ["demote e", "demote c"])],
)
def test_a_voter_that_the_quorum_needs_outlasts_the_votes_of_the_dead(dead, stopping, changes) -> None:
    """They died a moment ago, so they are not lost yet."""
    stage = Stage("abcde")
    stage.become("failed", *dead)
    assert step_of(stage, stopping) == ("wait" if changes else "stop")
    assert changes_for(stage, stopping) == changes
    assert step_of(stage, stopping) == "stop"


@pytest.mark.parametrize(("match", "step"), [(0, "wait"), (1, "stop")])
def test_a_stop_does_not_trust_a_new_leader_about_voters_that_never_answered(match: int, step: str) -> None:
    """The stopping server has just handed over, and its successor counts two dead voters as heard."""
    raft = view(server("a"), server("b"), server("c"), server("d", match=match), server("e", match=match))
    handover = Handover("c", policy(), leaves=False, began=NOW - 0.1)
    assert handover.next(NOW, map(member, "abcde"), "c", raft).kind == step


def test_a_leader_that_takes_no_vote_does_not_hold_a_stop_up_for_long() -> None:
    """It may be of an older release."""
    assert step_of(Stage("abcd"), "d", after_s=VOTE_WAIT_S) == "stop"


def test_a_leader_tries_the_voters_that_stay_in_turn() -> None:
    """The first may be unable to lead."""
    stage, handover = Stage("abcde"), Handover("a", policy(), leaves=False, began=NOW)
    steps = [handover.next(NOW, stage.members.values(), "ade", stage.view()) for _ in range(3)]
    assert [step.successor and step.successor.id for step in steps] == ["c", "b", "c"]


def test_the_only_voter_makes_a_standby_its_successor() -> None:
    """For that moment one more than --max-voters vote."""
    stage = Stage("a", "b", policy(voters_max=1))
    assert step_of(stage, "a") == "wait"
    assert changes_for(stage, "a") == ["promote b"]
    assert step_of(stage, "a") == "transfer b"


def test_a_server_leaves_only_if_another_stays_and_there_is_a_quorum() -> None:
    """It listens for the notices of others first."""
    stage = Stage("abc")
    assert step_of(stage, "b", leaves=True, after_s=0) == "wait"
    assert step_of(stage, "bc", leaves=True) == "leave"
    assert step_of(stage, "bca", leaves=True) == "stop"

    stage = Stage("abcde")
    stage.become("failed", *"cde")
    assert step_of(stage, "b", leaves=True) == "stop"


def test_a_dead_voter_makes_way_for_one_that_leaves_on_stop() -> None:
    """A plain `leave` can be refused, since its server stays.  A stopping server would take the quorum with it."""
    stage = Stage("abc")
    stage.become("failed", "c")
    stage.members["b"] = member("b", "leaving")
    assert changes_for(stage, "") == []
    assert changes_for(stage, "b") == ["demote c", "remove b"]


@pytest.mark.parametrize(("heard_s_ago", "is_removed"), [(0.4, False), (0.1, True)])
def test_a_server_leaves_once_the_rest_has_answered_since_its_stop(heard_s_ago: float, is_removed: bool) -> None:
    """The third voter may have been killed just before."""
    stage = Stage("abc")
    assert changes_for(stage, "b") == []
    stage.members["b"] = member("b", "leaving")
    later = view(server("a"), server("b"), server("c", heard=heard_s_ago))
    decision = stage.planner.plan(NOW + 0.3, stage.members.values(), later, "b")
    assert (decision.change is not None) == is_removed
    assert decision.look_again


def test_a_notice_ends_with_its_process() -> None:
    """A server that has started again must not lose its vote to it."""
    notices, old = StopNotices(), member("b")
    notices.add(NOW, StopNotice("b", old.incarnation))

    assert notices.stopping(NOW, [old, member("c")]) == {"b"}
    assert not notices.stopping(NOW, [replace(old, incarnation=old.incarnation + 1)])
    assert not notices.stopping(NOW, [member("b", "failed")])
    assert not notices.stopping(NOW + NOTICE_S, [old])


@pytest.mark.parametrize(
    ("leaves", "other", "stopping", "after_s", "kind"),
    [
        (True, "alive", "b", 0.0, "wait"),
        (True, "alive", "b", VOTE_WAIT_S, "stop"),
        (True, "alive", "ab", 0.0, "stop"),
        (True, "failed", "b", 0.0, "stop"),
        (True, "", "b", 0.0, "wait"),
        (True, "", "b", NEWCOMERS_S, "stop"),
        (False, "alive", "b", 0.0, "stop"),
    ],
)
def test_a_new_server_waits_for_its_first_configuration_in_order_to_leave(
    leaves: bool, other: str, stopping: str, after_s: float, kind: str
) -> None:
    """The leader may have added it already, and would keep it as a failed standby."""
    empty = replace(view(server("b")), local="b", is_leader=False, servers=[])
    members = [member("b"), member("a", other)] if other else [member("b")]
    handover = Handover("b", policy(), leaves, NOW)

    assert handover.next(NOW + after_s, members, stopping, empty).kind == kind


def test_a_standby_that_stops_with_a_voter_waits_for_a_vote_that_is_on_its_way() -> None:
    """It must hand that vote on. Otherwise it would take the stop for the cluster's end, and seal it."""
    members, handover = [*map(member, "abcde")], Handover("d", policy(), False, NOW)
    before, after = (view(*(server(one, voter=one in voters) for one in "abcde")) for voters in ("abc", "abcd"))
    assert handover.next(NOW, members, "d", before).kind == "stop"
    assert handover.next(NOW, members, "cd", before).kind == "wait"
    assert handover.next(NOW + TOGETHER_S, members, "cd", before).kind == "stop"
    assert handover.next(NOW + TOGETHER_S, members, "cd", after).kind == "wait"
