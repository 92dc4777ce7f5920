"""Each side of a dispute has a vote, since `replicas keep` makes the chosen server the leader."""

from __future__ import annotations

from tests.unit.actors.reconciler.harness import Stage, policy


def test_the_only_server_of_a_side_gets_back_the_vote_that_it_lost_while_it_was_down() -> None:
    """Without a dispute it would stay a standby."""
    stage = Stage("abc", "d", policy(voters_max=3))
    stage.sides = {"a": 1, "b": 2, "c": 1, "d": 1}
    stage.become("failed", "b")
    assert stage.run() == ["demote b", "promote d"]

    stage.become("alive", "b")
    assert stage.run() == ["promote b", "demote c"]
    assert stage.run() == []


def test_votes_move_between_zones_only_after_a_dispute() -> None:
    """The move would take the only vote of a side."""
    stage = Stage("abc", "d", policy(voters_max=3))
    stage.tag(x="ab", y="c", z="d")
    stage.sides = {"a": 1, "b": 2, "c": 1, "d": 1}
    assert stage.run() == []

    stage.sides.clear()
    assert stage.run() == ["promote d", "demote b"]


def test_a_move_that_is_under_way_leaves_each_side_a_vote() -> None:
    """The dispute has begun between its two steps."""
    stage = Stage("abcd", "", policy(voters_max=3))
    stage.tag(x="ab", y="c", z="d")
    stage.sides = {"a": 1, "b": 2, "c": 1, "d": 1}
    assert stage.run() == ["demote c"]


def test_votes_rest_where_there_are_more_sides_than_votes() -> None:
    """No side can spare one."""
    stage = Stage("abc", "d", policy(voters_max=3))
    stage.sides = {"a": 1, "b": 2, "c": 3, "d": 4}
    assert stage.run() == []


def test_a_server_that_is_left_behind_gets_no_vote() -> None:
    """It could help no commit."""
    stage = Stage("abc", "d", policy(voters_max=3))
    stage.sides = {"a": 1, "b": 1, "c": 1, "d": 2}
    stage.stalled.add("d")
    assert stage.run() == []
