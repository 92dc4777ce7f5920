"""Which events a handler is given: S42 of tests/membership/cases.md."""

from __future__ import annotations

from actors.edge.events.coalescing import LONGEST_S, NAMES_MAX, QUIET_S, MemberCoalescer, UserCoalescer
from actors.gossip.member import GossipMember
from actors.gossip.messages import UserEvent
from actors.shared.event_handlers import MemberEvent
from tests.unit.actors.edge.events.harness import member

JOIN, LEAVE, FAILED, UPDATE, REAP = MemberEvent


def gathered(*moments: list[tuple[MemberEvent, GossipMember]]) -> list[list[tuple[MemberEvent, str]]]:
    """What each moment comes to: (event, names)."""
    coalescer = MemberCoalescer()
    outcomes = []
    for moment in moments:
        for event, who in moment:
            coalescer.add(0.0, event, who)
        outcomes.append([(event, " ".join(one.name for one in members)) for event, members in coalescer.take()])
    return outcomes


def test_what_happens_in_one_moment_is_one_event_a_kind() -> None:
    """S42: MemberEventCoalesce_Basic: members that join together are told together."""
    a, b, c = member("a"), member("b"), member("c")

    assert gathered([(JOIN, a), (JOIN, b), (LEAVE, c)]) == [[(JOIN, "a b"), (LEAVE, "c")]]


def test_a_failure_and_a_return_in_one_moment_are_nothing() -> None:
    """S42: it is as it was; across two moments they are both told."""
    a = member("a")

    assert gathered([(JOIN, a)], [(FAILED, a), (JOIN, a)]) == [[(JOIN, "a")], []]
    assert gathered([(JOIN, a)], [(FAILED, a)], [(JOIN, a)]) == [[(JOIN, "a")], [(FAILED, "a")], [(JOIN, "a")]]
    assert gathered([(JOIN, a)], [(FAILED, a), (JOIN, a), (FAILED, a)]) == [[(JOIN, "a")], [(FAILED, "a")]]


def test_an_update_is_never_swallowed() -> None:
    """S42: TagUpdate: nor by a failure and a return in its moment; a join tells the latest tags."""
    old, new = member("a", role="old"), member("a", role="new")

    assert gathered([(JOIN, old)], [(UPDATE, new)], [(UPDATE, old)]) == [
        [(JOIN, "a")],
        [(UPDATE, "a")],
        [(UPDATE, "a")],
    ]
    assert gathered([(JOIN, old)], [(UPDATE, new), (FAILED, new), (JOIN, new)]) == [[(JOIN, "a")], [(UPDATE, "a")]]
    coalescer = MemberCoalescer()
    coalescer.add(0.0, JOIN, old)
    coalescer.add(0.0, UPDATE, new)
    assert coalescer.take() == [(JOIN, [new])]


def test_a_reaped_member_that_comes_back_is_new() -> None:
    """Nothing is kept of it."""
    a = member("a")

    assert gathered([(JOIN, a)], [(LEAVE, a)], [(REAP, a)], [(JOIN, a)])[-1] == [(JOIN, "a")]


def test_a_moment_ends_when_it_is_quiet_and_never_lasts_long() -> None:
    """Serf's: a second of quiet, three seconds at most."""
    coalescer = MemberCoalescer()
    coalescer.add(10.0, JOIN, member("a"))
    assert coalescer.window.deadline == 10.0 + QUIET_S
    coalescer.add(10.9, JOIN, member("b"))
    assert coalescer.window.deadline == 10.9 + QUIET_S
    for tenth in range(20):
        coalescer.add(11.0 + tenth / 10, JOIN, member("c"))
    assert coalescer.window.deadline == 10.0 + LONGEST_S
    coalescer.take()
    assert coalescer.window.deadline == float("inf")


def test_of_user_events_of_one_name_the_newest_is_left() -> None:
    """By Lamport time, in whatever order they come; two of one time are both the newest."""
    coalescer = UserCoalescer()
    for ltime, name, payload in [(5, "a", b"5"), (3, "a", b"3"), (4, "b", b"4"), (7, "a", b"7"), (7, "a", b"7'")]:
        assert coalescer.add(0.0, UserEvent(ltime, name, payload, True))

    assert [(event.name, event.payload) for event in coalescer.take()] == [("a", b"7"), ("a", b"7'"), ("b", b"4")]
    assert coalescer.take() == []


def test_what_finds_no_room_is_handled_by_itself() -> None:
    """A flood of names, or of payloads at one time, is not kept."""
    coalescer = UserCoalescer()
    taken = sum(coalescer.add(0.0, UserEvent(1, f"n{number}", b"", True)) for number in range(2 * NAMES_MAX))
    same = sum(coalescer.add(0.0, UserEvent(1, "n0", b"%d" % number, True)) for number in range(100))

    assert (taken, same) == (NAMES_MAX, 15)
