"""Which of Serf's events a change of a member is."""

import pytest
from msgspec.structs import replace

from actors.edge.events.member_events import KnownMembers
from actors.shared.event_handlers import MemberEvent
from tests.unit.actors.edge.events.harness import member

JOIN, LEAVE, FAILED, UPDATE, REAP = MemberEvent


@pytest.mark.parametrize(
    ("statuses", "events"),
    [
        ("alive", [JOIN]),
        ("alive suspect alive", [JOIN]),
        ("alive suspect failed", [JOIN, FAILED]),
        ("alive failed alive", [JOIN, FAILED, JOIN]),
        ("alive leaving left", [JOIN, LEAVE]),
        ("alive failed left", [JOIN, FAILED, LEAVE]),
        ("alive left left forgotten", [JOIN, LEAVE, REAP]),
        ("suspect alive", [JOIN]),
        ("suspect failed", [FAILED]),
        ("failed failed", [FAILED]),
        ("forgotten", []),
    ],
)
def test_what_a_change_is_called(statuses: str, events: list[MemberEvent]) -> None:
    """Serf's words: a suspicion and an announcement are no events; each event is told once."""
    known = KnownMembers()
    told = [known.change(member("a", status), forgotten=status == "forgotten") for status in statuses.split()]

    assert [event for event in told if event is not None] == events


def test_an_update_is_a_change_of_name_address_or_tags() -> None:
    """Of a member that is there; a failed one that comes back with other tags has joined."""
    known = KnownMembers()
    first = member("a", role="db")
    assert known.change(first, forgotten=False) is JOIN
    assert known.change(replace(first, incarnation=9), forgotten=False) is None
    assert known.change(replace(first, tags={"role": "web"}), forgotten=False) is UPDATE
    assert known.change(replace(first, tags={"role": "web"}, address="b:2"), forgotten=False) is UPDATE
    assert known.change(member("a", "failed"), forgotten=False) is FAILED
    assert known.change(member("a", role="x"), forgotten=False) is JOIN
