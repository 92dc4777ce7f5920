"""Votes are spread over the zones that the tag `zone` names."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from actors.reconciler.zones import vital_zones, zone_of
from tests.unit.actors.reconciler.harness import Stage, member, policy


def votes(stage: Stage) -> Counter[str]:
    """The votes by zone."""
    return Counter(zone_of(stage.members[id_]) for id_ in stage.voting)


def test_a_vote_moves_out_of_a_crowded_zone() -> None:
    """The standby votes before the other loses its vote, and the leader keeps its own."""
    stage = Stage("abcde", "fg")
    stage.tag(x="abc", y="df", z="eg")

    assert stage.run() == ["promote f", "demote b"]


def test_without_tags_no_vote_moves() -> None:
    """Nor with one tag for all."""
    stage = Stage("abc", "de", policy(voters_max=3))
    assert stage.run() == []
    stage.tag(x="abcde")
    assert stage.run() == []


def test_servers_without_the_tag_count_as_one_zone() -> None:
    """They may all stand in one place."""
    stage = Stage("abc", "de", policy(voters_max=3))
    stage.tag(x="d", y="e")
    stage.run()

    assert votes(stage) == {"": 1, "x": 1, "y": 1}


def test_a_lost_vote_stays_in_its_zone() -> None:
    """No second move is needed."""
    stage = Stage("abc", "de", policy(voters_max=3))
    stage.tag(x="ad", y="b", z="ce")
    stage.become("failed", "c")

    assert stage.run() == ["demote c", "promote e"]


def test_votes_return_to_a_zone_that_was_lost() -> None:
    """Meanwhile the other zones have had them."""
    stage = Stage("abc", "d", policy(voters_max=3))
    stage.tag(x="ad", y="b", z="c")
    stage.become("failed", "c")
    stage.run()
    assert stage.voting == "abd"

    stage.become("alive", "c")
    assert stage.run() == ["promote c", "demote d"]


@pytest.mark.parametrize("doubt", ["suspect", "stalled standby"])
def test_no_vote_moves_while_a_server_is_in_doubt(doubt: str) -> None:
    """A fourth vote would make the majority larger, or go to a disk that hangs."""
    stage = Stage("abc", "d", policy(voters_max=3))
    stage.tag(x="ab", z="d")
    if doubt == "suspect":
        stage.members["c"] = member("c", "suspect")
    else:
        stage.stalled.add("d")

    assert stage.run() == []


@pytest.mark.slow_after(8)
@pytest.mark.parametrize("seed", range(40))
def test_moves_end_at_the_best_spread_and_cost_nothing_on_the_way(seed: int) -> None:
    """For any tags, and again when they change."""
    rng = random.Random(seed)
    size = rng.choice((1, 3, 5, 7))
    ids = "abcdefghijkl"[: size + rng.randint(1, 5)]
    stage = Stage(ids[:size], ids[size:], policy(voters_max=size, voters_min=min(size, 3), stable_s=0.0))
    for _ in range(3):
        for id_ in ids:
            stage.tag(**{rng.choice(("w", "x", "y", "z", "")): id_})
        vital = set(vital_zones(votes(stage).elements(), size))
        for _ in range(2 * size + 1):
            if not stage.step():
                break
            assert len(stage.voting) >= size
            assert vital or not vital_zones(votes(stage).elements(), len(stage.voting))
        assert (stage.step(), len(stage.voting)) == ("", size)
        spare = [votes(stage)[zone_of(stage.members[id_])] for id_ in stage.waiting]
        assert max(votes(stage).values()) <= min(spare) + 1


@pytest.mark.parametrize(
    ("nodes", "moves"), [("xxxyzyz", ["promote f", "demote b"]), ("xyzxyvw", []), ("---xyzz", []), ("xxxxxxx", [])]
)
def test_a_vote_leaves_a_node_only_if_the_quorum_needs_that_node(nodes: str, moves: list[str]) -> None:
    """So the new pods of a rollout take no votes from the old ones, also if those lack the tag."""
    stage = Stage("abcde", "fg")
    for id_, node in zip("abcdefg", nodes, strict=True):
        stage.members[id_] = replace(stage.members[id_], tags={"zone": "", "node": node.strip("-")})

    assert stage.run() == moves
