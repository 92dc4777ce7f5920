"""Coalesces events for handlers, as Serf does: they get the outcome of a short window, while clients see each event.

A window ends after a second without events, and after three seconds at the latest.  A member that failed and came back
within it gives no event, but an update always does.  Of the user events whose sender allows coalescing, only the
newest of each name is left. Their `ltime`, a Lamport time, says which is the newest.
"""

from math import inf
from typing import TYPE_CHECKING, Final

from actors.shared.event_handlers import MemberEvent

if TYPE_CHECKING:
    from actors.gossip.member import GossipMember
    from actors.gossip.messages import UserEvent

QUIET_S: Final = 1.0
LONGEST_S: Final = 3.0
NAMES_MAX: Final = 512
"""A window holds user events of at most this many names."""
PER_TIME_MAX: Final = 16
"""A window holds at most this many user events with the same name and time."""


class Window:
    """The time in which events are coalesced.  `extend` opens it, and its deadline is `inf` while it is closed."""

    def __init__(self) -> None:
        self._quiet_at = inf
        self._latest_at = inf

    @property
    def deadline(self) -> float:
        return min(self._quiet_at, self._latest_at)

    def extend(self, now: float) -> None:
        self._quiet_at = now + QUIET_S
        if self._latest_at == inf:
            self._latest_at = now + LONGEST_S

    def end(self) -> None:
        self._quiet_at = self._latest_at = inf


class MemberCoalescer:
    """Coalesces member events."""

    def __init__(self) -> None:
        self.window = Window()
        self._last: dict[str, MemberEvent] = {}
        """The last event that handlers got of each member, without updates."""
        self._present: dict[str, tuple[MemberEvent, GossipMember]] = {}
        """Each member's latest event in this window. An update does not replace another event."""
        self._updated: set[str] = set()
        """The members that had an update in this window."""

    def add(self, now: float, event: MemberEvent, member: GossipMember) -> None:
        self.window.extend(now)
        if event is MemberEvent.UPDATE:
            self._updated.add(member.id)
            before = self._present.get(member.id)
            event = before[0] if before is not None else event
        self._present[member.id] = (event, member)

    def take(self) -> list[tuple[MemberEvent, list[GossipMember]]]:
        """End the window, and return each kind of event with the members that it concerns."""
        self.window.end()
        by_event: dict[MemberEvent, list[GossipMember]] = {}
        for member_id, (event, member) in self._present.items():
            outcome = self._outcome(member_id, event)
            if outcome is not None:
                by_event.setdefault(outcome, []).append(member)
        self._present.clear()
        self._updated.clear()
        return list(by_event.items())

    def _outcome(self, member_id: str, event: MemberEvent) -> MemberEvent | None:
        """The event that handlers get for a member at the end of a window, or None if they would learn nothing new."""
        last = self._last.get(member_id)
        if event is MemberEvent.UPDATE:
            return event
        if event is last:
            # The member is back in the state that handlers know. Only a change of its details is news.
            is_update = event is MemberEvent.JOIN and member_id in self._updated
            return MemberEvent.UPDATE if is_update else None
        if event is MemberEvent.REAP:
            self._last.pop(member_id, None)
        else:
            self._last[member_id] = event
        return event


class UserCoalescer:
    """Coalesces user events by name."""

    def __init__(self) -> None:
        self.window = Window()
        self._newest: dict[str, list[UserEvent]] = {}
        """For each name, the events with the highest `ltime` in this window."""

    def add(self, now: float, event: UserEvent) -> bool:
        """Add an event, or drop it if a newer one is known.  False means no room, so the caller must handle it now."""
        known = self._newest.get(event.name)
        if known is None and len(self._newest) >= NAMES_MAX:
            return False
        self.window.extend(now)
        if known is None or event.ltime > known[0].ltime:
            self._newest[event.name] = [event]
        elif event.ltime == known[0].ltime:
            # Sent by two members that did not know of each other's event: neither is newer.
            if len(known) >= PER_TIME_MAX:
                return False
            known.append(event)
        return True

    def take(self) -> list[UserEvent]:
        """End the window; returns the newest events of each name."""
        self.window.end()
        taken = [event for events in self._newest.values() for event in events]
        self._newest.clear()
        return taken
