"""Votes while servers come and go: who gets one, who gives one up, and when a new server is admitted."""

import pytest

from actors.raft.core.configuration import SERVERS_MAX
from actors.reconciler.plan import Planner
from actors.reconciler.readiness import Readiness
from tests.unit.actors.reconciler.harness import LATER_S, NOW, Stage, member, policy, server, view


def later(stage: Stage) -> list[str]:
    """The changes of the next half minute."""
    changes = stage.settle()
    stage.wait(LATER_S)
    return changes + stage.settle()


def why_wait(stage: Stage, readiness: Readiness) -> str:
    """What a server waits for, after one more look at its leader."""
    readiness.look(stage.now, stage.view(), stage.plan().reasons)
    return readiness.why_wait


@pytest.mark.parametrize(("voters_min", "voting"), [(3, "abc"), (4, "abce"), (5, "abcde")])
def test_lost_voters_give_up_their_votes_and_get_them_back(voters_min: int, voting: str) -> None:
    """They keep them for the time of a restart."""
    stage = Stage("abcde", policy=policy(voters_min=voters_min))
    stage.become("failed", "d", "e")
    assert stage.settle() == []
    later(stage)
    assert stage.voting == voting

    stage.become("alive", "d", "e")
    later(stage)
    assert stage.voting == "abcde"


def test_the_fourth_vote_goes_as_soon_as_its_server_fails() -> None:
    """Three of three survive a failure, and three of four do not."""
    stage = Stage("abcd")
    stage.become("failed", "d")
    assert stage.settle() == ["demote d"]


@pytest.mark.parametrize("status", ["alive", "suspect"])
def test_no_fifth_vote_is_given_beside_a_silent_voter(status: str) -> None:
    """The newcomer would be ready, the platform would remove the next host, and two of five voters would be dead."""
    stage = Stage("abcd", "e")
    stage.become(status, "d")
    stage.silent.add("d")
    assert stage.settle() == []
    stage.become("failed", "d")
    assert stage.settle() == ["demote d", "promote e"]


def test_a_voter_that_answers_again_keeps_its_vote() -> None:
    """It may be ready before gossip knows that it is back."""
    stage = Stage("abcde")
    stage.members["e"] = member("e", "failed", age_s=LATER_S)
    assert stage.settle() == []


@pytest.mark.parametrize("status", ["alive", "suspect", "failed"])
def test_no_fourth_vote_is_given_beside_a_silent_voter(status: str) -> None:
    """The standby replaces it instead, whatever gossip says of it."""
    stage = Stage("abc", "d")
    stage.become(status, "c")
    stage.silent.add("c")
    assert stage.settle() == []
    assert later(stage) == ["demote c", "promote d"]


def test_a_voter_that_never_answered_a_new_leader_is_in_doubt() -> None:
    """The leader counts it as heard. A newcomer neither gets a fourth vote beside it, nor is ready without one."""
    raft = view(server("a"), server("b"), server("c", match=0), server("d", voter=False))
    assert Planner(policy()).plan(NOW, map(member, "abcd"), raft).change is None

    readiness = Readiness("d", policy(voters_max=3))
    readiness.look(NOW, raft, Planner(readiness.policy).plan(NOW, map(member, "abcd"), raft).reasons)
    assert "n-c, which does not answer" in readiness.why_wait


def test_an_answer_from_before_a_newcomer_came_proves_nothing() -> None:
    """A platform may have killed that voter just before it started the newcomer."""
    raft = view(server("a"), server("b"), server("c", heard=0.3), server("d", voter=False))
    members = [*map(member, "abcd")]
    planner, readiness = Planner(policy()), Readiness("d", policy())
    full = Planner(policy(voters_max=3)).plan(NOW, members, raft).reasons

    for now, is_trusted in ((NOW, False), (NOW + 0.5, True)):
        readiness.look(now, raft, full)
        assert (readiness.why_wait == "") == is_trusted
        assert (planner.plan(now, members, raft).change is not None) == is_trusted


def test_a_promotion_admits_once_it_is_committed() -> None:
    """Until then the next leader may undo it."""
    readiness = Readiness("b", policy())
    readiness.look(NOW, view(server("a"), server("b"), settled=False), {})
    assert readiness.why_wait
    readiness.look(NOW, view(server("a"), server("b")), {})
    assert not readiness.why_wait


def test_a_standby_beyond_the_leaders_maximum_is_admitted_for_good() -> None:
    """A voter's failure holds back only the servers that start afterwards."""
    stage = Stage("abc", "de", policy(voters_max=3))
    early, late = Readiness("d", policy()), Readiness("e", policy())
    assert why_wait(stage, early) == ""
    stage.become("failed", "c")

    assert why_wait(stage, early) == ""
    assert "the vote of n-c" in why_wait(stage, late)
    later(stage)
    assert why_wait(stage, late) == ""


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("kills_first", [False, True])
@pytest.mark.parametrize(("voters", "voters_max"), [("abc", 5), ("abc", 3), ("abcde", 5)])
def test_replacements_that_wait_for_readiness_keep_the_quorum(voters: str, voters_max: int, kills_first: bool) -> None:
    """There are more of them than a configuration has places."""
    stage = Stage(voters, policy=policy(voters_max=voters_max))
    running = list(voters[1:])
    for new in map(chr, range(0x100, 0x100 + SERVERS_MAX + 2)):
        if kills_first:
            stage.become("failed", running.pop(0))
        stage.become("alive", new)
        running.append(new)
        readiness, until = Readiness(new, stage.policy), stage.now + LATER_S
        while why_wait(stage, readiness):
            assert stage.now < until, readiness.why_wait
            if not stage.step():
                stage.wait(10)
        if not kills_first:
            stage.become("failed", running.pop(0))
        assert stage.has_quorum
