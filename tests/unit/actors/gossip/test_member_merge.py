"""Records about one server come in any order, any number of times, and lead to the same belief."""

from __future__ import annotations

from functools import reduce
from itertools import permutations

from hypothesis import given
from hypothesis import strategies as st
from msgspec.msgpack import Decoder, Encoder

from actors.gossip.member import (
    ACCUSERS_MAX,
    Accusation,
    Intent,
    Liveness,
    MemberState,
    MemberStatus,
    add_accusers,
    merge,
    state_error,
)
from tests.unit.actors.gossip.core_harness import DEAD, LEAVING, LEFT, SUSPECT, record


def records() -> st.SearchStrategy[MemberState]:
    """Records about one server; what it says of itself depends on its incarnation alone, as it should."""
    return st.builds(
        lambda incarnation, liveness, lamport, intent, accusers: record(
            "a",
            incarnation,
            liveness=liveness,
            lamport=lamport,
            intent=intent,
            accusers=tuple(accusers) if liveness else (),
            address=f"host{incarnation}:1",
        ),
        st.integers(0, 3),
        st.sampled_from(Liveness),
        st.integers(0, 3),
        st.sampled_from(Intent),
        st.lists(st.sampled_from("bcd"), max_size=3, unique=True),
    )


def belief(said: MemberState) -> tuple[object, ...]:
    """What a record amounts to; who accused the dead does not matter."""
    accusers = frozenset(accusation.by for accusation in said.accusers if said.liveness is SUSPECT)
    return said.incarnation, said.address, said.liveness, said.lamport, said.intent, accusers


@given(st.lists(records(), min_size=1, max_size=4))
def test_records_merge_alike_in_any_order(said: list[MemberState]) -> None:
    """The merge is commutative and associative, so all members come to believe the same."""
    beliefs = {belief(reduce(merge, order)) for order in permutations(said)}

    assert len(beliefs) == 1


@given(records(), records())
def test_a_record_heard_twice_changes_nothing(first: MemberState, second: MemberState) -> None:
    """The merge is idempotent: so news comes to an end."""
    merged = merge(first, second)

    assert merge(merged, second) == merged
    assert merge(merged, merged) == merged


@given(records(), records())
def test_a_merge_lowers_neither_incarnation_nor_lamport_time(first: MemberState, second: MemberState) -> None:
    """Neither incarnation nor Lamport time is ever lowered."""
    merged = merge(first, second)

    assert merged.incarnation == max(first.incarnation, second.incarnation)
    assert merged.lamport == max(first.lamport, second.lamport)


@given(records())
def test_a_record_survives_the_wire(said: MemberState) -> None:
    """It is the same after encoding and decoding."""
    assert Decoder(MemberState).decode(Encoder().encode(said)) == said
    assert state_error(said) == ""


def test_liveness_and_intent_determine_the_status() -> None:
    """Every pair of liveness and intent, as it is shown: a leaver is never shown as failed."""
    shown = {
        (liveness, intent): record("a", liveness=liveness, intent=intent).status
        for liveness in Liveness
        for intent in Intent
    }

    assert shown == {
        (Liveness.ALIVE, Intent.JOIN): MemberStatus.ALIVE,
        (SUSPECT, Intent.JOIN): MemberStatus.SUSPECT,
        (DEAD, Intent.JOIN): MemberStatus.FAILED,
        (Liveness.ALIVE, LEAVING): MemberStatus.LEAVING,
        (SUSPECT, LEAVING): MemberStatus.LEAVING,
        (DEAD, LEAVING): MemberStatus.LEFT,
        (Liveness.ALIVE, LEFT): MemberStatus.LEFT,
        (SUSPECT, LEFT): MemberStatus.LEFT,
        (DEAD, LEFT): MemberStatus.LEFT,
        (Liveness.ALIVE, Intent.PRUNED): MemberStatus.LEFT,
        (SUSPECT, Intent.PRUNED): MemberStatus.LEFT,
        (DEAD, Intent.PRUNED): MemberStatus.LEFT,
    }


def test_accusers_are_bounded_and_better_evidence_replaces() -> None:
    """One accuser counts once; a refused connection says more than silence; the list ends somewhere."""
    silent, refused = Accusation("b", "no answer to a probe"), Accusation("b", "connection refused")
    assert add_accusers((silent,), (refused,)) == (refused,)
    assert add_accusers((refused,), (silent,)) == (refused,)

    many = tuple(Accusation(f"a{number}", "x") for number in range(100))
    assert len(add_accusers((), many)) == ACCUSERS_MAX


def test_a_record_beyond_a_limit_gets_its_error() -> None:
    """Each limit of a record, by its line."""
    broken = [
        record(""),
        record("x" * 129),
        record("a", address="h" * 256),
        record("a", tags={"k": "v" * 512}),
        record("a", 2**60),
        record("a", lamport=-1),
        record("a", accusers=tuple("bcdefghij")),
        record("a", accusers=("b",), evidence="e" * 300),
        record("a", age_s=-1),
        record("a", tags={"k": "v\nw"}),
        record("a", address="h\x1b[2J:1"),
    ]

    assert {state_error(said) for said in broken} == {
        "the id or the name has an invalid length",
        "the address has an invalid length",
        "the tags have more than 512 characters",
        "a counter is out of range",
        "the list of accusers is too long, or an accuser is too long or unprintable",
        "the name, the address or a tag contains unprintable characters",
        "the age is out of range",
    }
