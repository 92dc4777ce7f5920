"""Derives member events, such as `member-join`, from gossip's changes.  The events are those of HashiCorp's Serf.

A member that is suspected, or that is leaving, gives no event yet.

Gossip tells of every change of a member's state, and `KnownMembers` compares it with what it has seen before. A member
joins when it becomes alive, also after a failure. A new name, address or tags of a live member make an update, and a
member is *reaped* when gossip forgets it.
"""

from typing import TYPE_CHECKING

from actors.gossip.member import MemberStatus
from actors.shared.event_handlers import MemberEvent

if TYPE_CHECKING:
    from actors.gossip.member import GossipMember


_GONE = {MemberStatus.FAILED.value: MemberEvent.FAILED, MemberStatus.LEFT.value: MemberEvent.LEAVE}


class KnownMembers:
    """The last event and the details of each member."""

    def __init__(self) -> None:
        self._last: dict[str, MemberEvent] = {}
        """By member id, the last of JOIN, LEAVE and FAILED.  A member that has had none of them is missing."""
        self._details: dict[str, tuple[object, ...]] = {}
        """By member id, the name, address and tags of every member that gossip has told of and not forgotten."""

    def knows(self, member_id: str) -> bool:
        return member_id in self._details

    def change(self, member: GossipMember, *, forgotten: bool) -> MemberEvent | None:
        """Note a member's new state, and return its event or None. forgotten: gossip has dropped the member."""
        if forgotten:
            self._details.pop(member.id, None)
            return MemberEvent.REAP if self._last.pop(member.id, None) else None
        event = self._event(member)
        self._details[member.id] = _details(member)
        if event is not None and event is not MemberEvent.UPDATE:
            self._last[member.id] = event
        return event

    def _event(self, member: GossipMember) -> MemberEvent | None:
        last = self._last.get(member.id)
        gone = _GONE.get(member.status)
        if gone is not None:
            return gone if gone is not last else None
        if last is not MemberEvent.JOIN:
            return MemberEvent.JOIN if member.status == MemberStatus.ALIVE else None
        return MemberEvent.UPDATE if self._details.get(member.id) != _details(member) else None


def _details(member: GossipMember) -> tuple[object, ...]:
    return member.name, member.address, member.tags
