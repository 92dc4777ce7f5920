"""Gossip's reports about the members, the reasons for a member's status, and its own health.

The gossip actor answers `members`, `rtt` and `status` from these. `now` is the actor's time, which `GossipState.time`
converts to the core's clock by leaving out pauses of this process. Round-trip times, or RTTs, are estimated from the
members' coordinates (coordinates.py).
"""

from typing import TYPE_CHECKING, Any

from attrs import frozen

from actors.gossip.member import MemberStatus
from actors.gossip.messages import TimelineEntry

if TYPE_CHECKING:
    from collections.abc import Iterable

    from actors.gossip.bootstrap import Bootstrap
    from actors.gossip.context import GossipState
    from actors.gossip.coordinates import Coordinate
    from actors.gossip.events import UserMessages
    from actors.gossip.join import Joiner
    from actors.gossip.member import GossipMember, MemberState
    from actors.gossip.members import MemberTable
    from actors.gossip.second_cluster import OtherClusters
    from actors.gossip.state import LocalMember


@frozen
class Report:
    """One server's answers about its membership."""

    _shared: GossipState
    _local: LocalMember
    _joiner: Joiner
    _bootstrap: Bootstrap
    _user_messages: UserMessages
    _other_clusters: OtherClusters

    @property
    def _members(self) -> MemberTable:
        return self._shared.members

    def members(self, now: float) -> list[GossipMember]:
        return sorted(self._views(now, self._members.shown()), key=lambda member: (member.name, member.id))

    def pruned(self, now: float) -> list[GossipMember]:
        """The members that were lately removed with `force-leave --prune`. They are shown as left."""
        return self._views(now, self._members.pruned())

    def other_clusters(self, now: float) -> list[str]:
        """A line for each other cluster that this server has met lately."""
        return self._other_clusters.report(self._shared.time(now))

    def named(self, now: float, name: str) -> list[GossipMember]:
        """The members of that name or id, live ones first."""
        return self._views(now, self._members.named(name))

    def _views(self, now: float, members: Iterable[MemberState]) -> list[GossipMember]:
        return [self._members.view(member, self._shared.time(now)) for member in members]

    def why(self, now: float, name: str) -> dict[str, list[TimelineEntry]]:
        """For each member of this name or id, the latest steps that led to its status, for `members --why`."""
        return {member.id: self._timeline(now, member.id) for member in self._members.named(name)}

    def rtt(self, start: str, to: str) -> dict[str, Any]:
        """The estimated round trip between two members, by name or id; `to`: "" for this server."""
        ends = []
        for name in (start, to or self._members.own_id):
            found = self._members.named(name)
            if not found:
                return {"ok": False, "reason": f"there is no member named {name!r}; run 'members' to list them"}
            ends.append(found[0])
        if ends[0].id == ends[1].id:
            return {
                "ok": False,
                "reason": f"both ends of the round trip are {ends[0].name}: name two different members",
            }
        coordinates = [self._coordinate(end.id) for end in ends]
        if coordinates[0] is None or coordinates[1] is None:
            missing = ends[coordinates.index(None)].name
            own = self._members.own.name
            why = (
                f"{own} has not measured the round trip to {missing} yet, because that needs an answer to one of its "
                "own probes"
            )
            return {"ok": False, "reason": f"{why}. Try again in a few seconds"}
        ms = _ms(coordinates[0].distance_s(coordinates[1]))
        return {"ok": True, "from": ends[0].name, "to": ends[1].name, "rtt_ms": ms}

    def rtts(self) -> dict[str, float]:
        """The estimated RTT in ms to each member with a known coordinate, by id."""
        own = self._shared.coordinates.own
        coordinates = ((member.id, self._shared.coordinates.of(member.id)) for member in self._members.others())
        return {
            member_id: _ms(own.distance_s(coordinate))
            for member_id, coordinate in coordinates
            if coordinate is not None
        }

    def status(self, now: float) -> dict[str, Any]:
        """Gossip's part of `status`.

        "seeking" lists the addresses that this server tries to reach, "mustering" what a founder is waiting for, and
        "turned_away" the servers that were refused. "health_score" is above 0 while this server seems slow itself. The
        queues hold the news that has yet to be spread.
        """
        now = self._shared.time(now)
        return {
            "cluster_id": self._shared.cluster_id,
            "join_state": self.join_state(),
            "seeking": self._joiner.report(now),
            "mustering": self._bootstrap.missing(now),
            "turned_away": self._shared.turned_away.report(now),
            "other_clusters": self._other_clusters.report(now),
            "health_score": self._shared.awareness.score,
            "incarnation": self._local.state.incarnation,
            "lamport": self._local.clock,
            "event_clock": self._user_messages.events.clock,
            "query_clock": self._user_messages.queries.clock,
            "members": sum(1 for _ in self._members.shown()),
            "live": self._members.live_count,
            "queue": len(self._shared.broadcasts),
            "event_queue": len(self._shared.user_broadcasts),
            "event_queue_dropped": self._shared.user_broadcasts.dropped,
            "refutations": self._local.refutations,
            "coordinate_resets": self._shared.coordinates.resets,
            "counters": dict(sorted(self._shared.counts.items())),
        }

    def join_state(self) -> str:
        """joining (no cluster yet), alone (nobody else is alive here), joined, leaving or left."""
        if self._local.is_leaving:
            return self._local.state.status.value
        if not self._shared.cluster_id:
            return "joining"
        return "joined" if any(member.status is MemberStatus.ALIVE for member in self._members.others()) else "alone"

    def _coordinate(self, member_id: str) -> Coordinate | None:
        coordinates = self._shared.coordinates
        return coordinates.own if member_id == self._members.own_id else coordinates.of(member_id)

    def _timeline(self, now: float, member_id: str) -> list[TimelineEntry]:
        now, name_of = self._shared.time(now), self._members.name_of
        return [
            TimelineEntry(round(now - step.at, 3), step.event, name_of(step.by or self._members.own_id), step.detail)
            for step in self._shared.timelines.get(member_id, ())
        ]


def _ms(seconds: float) -> float:
    return round(seconds * 1000, 3)
