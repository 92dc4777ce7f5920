"""Whether a stopping server goes, or stays for a final backup.  tests/simulation/test_ending.py tries many timings."""

import pytest
from msgspec.structs import replace

from actors.raft.core.configuration import Seal
from actors.reconciler.stop_plan import DOUBT_S, LINGER_S, FinalBackupPlan, RollCall
from tests.unit.actors.reconciler.harness import NOW, member, server, view


def roll(stays: str, stops: str, *, seal: Seal = "", index: int = 7, has_leader: bool = True) -> RollCall:
    """The answers of voters a, b and c, beside a standby d.  Those that are not named are silent."""
    raft = view(server("a"), server("b"), server("c"), server("d", voter=False), index=index)
    return RollCall(replace(raft, seal=seal, is_leader=has_leader), {one: one in stops for one in stays + stops})


def verdict(who: str, answers: RollCall, *, after_s: float = 0.0, noticed: str = "", failed: str = "") -> str:
    """The first verdict of a server."""
    members = [member(one, "failed" if one in failed else "alive") for one in "abcd"]
    return FinalBackupPlan(who, NOW - after_s).next(NOW, members, noticed, answers)


def test_a_voter_goes_only_if_a_majority_stays() -> None:
    """A standby that stays is no help."""
    assert verdict("c", roll("ab", "c")) == "go"
    assert verdict("c", roll("a", "bc")) == "ask"


def test_a_voter_that_is_only_slow_causes_no_seal() -> None:
    """Nobody waits for one that has given notice, or has failed."""
    answers = roll("a", "c")
    assert verdict("c", answers) == "wait"
    assert verdict("c", answers, after_s=DOUBT_S) == "ask"
    assert verdict("c", answers, noticed="b") == verdict("c", answers, failed="b") == "ask"


def test_a_server_without_a_vote_seals_nothing() -> None:
    """The voters that stop may be about to leave, as in a surge."""
    assert verdict("d", roll("a", "bc")) == "wait"


@pytest.mark.parametrize(("seal", "last"), [("", "missed"), ("closed", "missed"), ("saved", "saved")])
def test_a_server_that_is_left_alone_says_how_the_cluster_has_ended(seal: Seal, last: str) -> None:
    """It gives no backup up while the others may only be busy."""
    answers = roll("", "c", seal=seal, has_leader=False)
    assert verdict("c", answers) == "wait"
    assert verdict("c", answers, failed="ab") == last


def test_a_seal_from_before_the_stop_needs_the_word_of_a_leader() -> None:
    """That leader may be lifting it.  One that was saved during this stop needs no word."""
    members = [*map(member, "abcd")]
    ending = FinalBackupPlan("c", NOW)
    assert ending.next(NOW, members, "", roll("a", "bc", seal="saved")) == "ask"
    assert ending.next(NOW, members, "", roll("a", "bc", index=8)) == "ask"
    assert ending.next(NOW, members, "", roll("a", "bc", seal="saved", has_leader=False)) == "wait"
    assert ending.next(NOW, members, "", roll("a", "bc", seal="saved", index=10, has_leader=False)) == "saved"


def test_the_last_quorum_stays_a_moment_for_a_server_that_is_leaving() -> None:
    """Its removal needs them."""
    members = [member("a"), member("b", "leaving"), member("c")]
    ending = FinalBackupPlan("c", NOW)
    ending.hear_saved(NOW)
    assert ending.next(NOW, members, "", roll("", "abc", seal="saved")) == "wait"
    assert ending.next(NOW + LINGER_S, members, "", roll("", "abc", seal="saved")) == "saved"
