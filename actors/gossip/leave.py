"""Announces that this server leaves, and finds the member that an operator wants to force out (`to_force`).

A leave has phases. The server first announces "leaving", and then "left" once Raft has removed it, or "stay" if the
leave is called off. actors/reconciler/leaving.py coordinates these steps. For each phase, this server changes the
intent in its own state (member.py), sends the state directly to the live members, and repeats that until they answer
or the time is up. The effect `LeaveDone` then reports who has answered.
"""

from math import inf
from typing import TYPE_CHECKING

from actors.gossip.member import Intent, MemberStatus
from actors.gossip.messages import LeaveDone, LeaveNotice

if TYPE_CHECKING:
    from actors.gossip.context import GossipState, Source
    from actors.gossip.member import MemberState
    from actors.gossip.members import MemberTable
    from actors.gossip.messages import LeaveNoticeAck, LeavePhase
    from actors.gossip.state import LocalMember

TOLD_MAX = 64
_INTENTS = {"leaving": Intent.LEAVING, "left": Intent.LEFT, "stay": Intent.JOIN}
"""The intent that each phase announces. A server that stays announces a join again, at a later Lamport time."""


class ForceLeaveError(LookupError):
    """An operator has named a member that is unknown, or that cannot be declared left. The message says why."""


SILENT_AFTER = 3
"""A member that has missed so many notices has probably died, though no probe has shown that yet."""


class LeaveAnnouncement:
    """The announcement under way, if there is one, and the members that have yet to acknowledge it."""

    def __init__(self, shared: GossipState, local: LocalMember) -> None:
        self._shared = shared
        self._local = local
        self._phase: LeavePhase | None = None
        """The phase that is being announced, or None between announcements."""
        self._sequence = 0
        self._missing: set[str] = set()
        self._acknowledged: set[str] = set()
        self._notices = 0
        """How often the notices of the present phase have been sent."""
        self._silent: set[str] = set()
        """The members that never acknowledged "leaving". The next phase does not wait for them, provided that another
        member has acknowledged it and so can pass it on."""
        self._until = inf
        self._again_at = inf

    def begin(self, now: float, phase: LeavePhase) -> None:
        """Announce a phase. If an earlier one is still under way, it ends now with its own `LeaveDone`."""
        self._end()
        self._local.announce(now, _INTENTS[phase])
        told = self._shared.members.choose(TOLD_MAX, lambda member: member.is_live)
        self._phase = phase
        self._sequence = self._shared.sequence()
        self._missing = {member.id for member in told}
        self._until = now + self._shared.config.leave_timeout_s
        self._send_notices(now)
        self._end_if_done()

    def on_ack(self, now: float, source: Source, ack: LeaveNoticeAck) -> None:
        if self._phase is not None and ack.sequence == self._sequence and source.id in self._missing:
            self._missing.discard(source.id)
            self._acknowledged.add(source.id)
            self._end_if_done()

    def next_deadline(self) -> float:
        return min(self._until, self._again_at)

    def tick(self, now: float) -> None:
        if now >= self._until:
            self._end()
        elif now >= self._again_at:
            self._send_notices(now)
            self._end_if_done()

    def _send_notices(self, now: float) -> None:
        self._notices += 1
        self._again_at = now + self._shared.config.gossip_interval_s
        for member in self._awaited():
            self._shared.send(member.address, LeaveNotice(self._sequence, self._local.state))

    def _awaited(self) -> list[MemberState]:
        """The members that have yet to acknowledge it, without those that have died or left meanwhile."""
        missing = (self._shared.members.get(member_id) for member_id in sorted(self._missing))
        return [member for member in missing if member is not None and member.is_live]

    def _end_if_done(self) -> None:
        """End the phase if nobody is awaited, or if somebody has answered and only the silent members are left."""
        if all(self._acknowledged and member.id in self._silent for member in self._awaited()):
            self._end()

    def _end(self) -> None:
        if self._phase is None:
            return
        names_of = self._shared.members.names_of
        self._shared.out.append(LeaveDone(self._phase, names_of(self._acknowledged), names_of(self._missing)))
        self._silent = self._missing if self._phase == "leaving" and self._notices >= SILENT_AFTER else set()
        self._notices = 0
        self._phase = None
        self._missing = set()
        self._acknowledged = set()
        self._until = self._again_at = inf


def to_force(members: MemberTable, name: str, *, prune: bool) -> MemberState:
    """Find the member that `force-leave` means by a name or an id. Raises ForceLeaveError.

    Among several members of one name, a failed member is chosen, because it cannot leave by itself. A live member is
    refused, because it would object, and Raft would meanwhile remove a voter only to add it again. `prune` says that
    the member is to be forgotten at once.
    """
    found = [member for member in members.named(name) if member.id != members.own_id]
    exact = [member for member in found if member.id == name]
    failed = [member for member in found if member.status is MemberStatus.FAILED]
    live = [member for member in found if member.is_live]
    choice = exact or failed or live or found[:1]
    if not choice and name in (members.own.name, members.own_id):
        raise ForceLeaveError(f"{name} is this server itself: use 'leave' instead")
    if not choice:
        raise ForceLeaveError(f"there is no member named {name}; run 'members' to list them")
    if len(choice) > 1:
        ids = ", ".join(member.id for member in choice)
        raise ForceLeaveError(f"{len(choice)} members are named {name}: give the id of one of them ({ids})")
    member = choice[0]
    if member.status is MemberStatus.ALIVE:
        raise ForceLeaveError(
            f"{member.name} is alive, so it cannot be forced to leave: run 'leave' on it (--address "
            f"{member.address}), or stop it first"
        )
    if member.status is MemberStatus.SUSPECT or (member.status is MemberStatus.LEAVING and prune):
        raise ForceLeaveError(
            f"{member.name} is {member.status.value}: try again in a few seconds, when its status has settled"
        )
    return member
