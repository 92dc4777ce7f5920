"""Zones: servers with the same tag `zone` may fail together.  The plan spreads votes over them, and `health` warns.

Servers without the tag may all stand in one place, so they count as one zone.  Without any tag there is thus a single
zone, and nothing to spread.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from actors.gossip.member import GossipMember

TAG: Final = "zone"
UNTAGGED: Final = ""


def zone_of(member: GossipMember | None) -> str:
    """The zone of a server, which gossip may not know."""
    return member.tags.get(TAG, UNTAGGED) if member else UNTAGGED


def evens_out(votes: Counter[str], zone: str) -> bool:
    """Whether a vote should move to this zone from the one with the most.

    Each such move lowers the sum of the squares of the zones' votes, so the moves come to an end.
    """
    return votes[zone] + 1 < max(votes.values(), default=0)


def vital_zones(up: Iterable[str], voters: int) -> list[str]:
    """The zones whose loss would end the quorum of `voters` voters.  up: the zone of each voter that is up."""
    votes = Counter(up)
    return sorted(zone for zone, count in votes.items() if (votes.total() - count) * 2 <= voters)
