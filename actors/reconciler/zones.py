"""Groups the servers into zones, because servers with the same tag `zone` may fail together.

The reconciler's plan (plan.py) chooses voters in different zones, and `health` warns about a bad spread. Servers
without the tag may all be in one location, so they count as one zone. If no server has a tag, there is nothing to
spread.

The tag `node` names the machine on which a container runs. If all servers are in one zone, nodes are used as zones.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final

from actors.gossip.member import GossipMember

TAG: Final = "zone"
NODE_TAG: Final = "node"
UNTAGGED: Final = ""


def zone_of(member: GossipMember | None) -> str:
    """The zone of a server. It is `UNTAGGED` without the tag, or if gossip does not know the server (None)."""
    return member.tags.get(TAG, UNTAGGED) if member else UNTAGGED


def node_of(member: GossipMember | None) -> str:
    """The node of a server. It is `UNTAGGED` without the tag, or if gossip does not know the server (None)."""
    return member.tags.get(NODE_TAG, UNTAGGED) if member else UNTAGGED


def nodes_stand_in(members: Collection[GossipMember]) -> bool:
    """Whether nodes are used as zones, because every server has the tag `node` and all are in one zone."""
    return all(map(node_of, members)) and len({*map(zone_of, members)}) == 1


def evens_out(votes: Counter[str], zone: str) -> bool:
    """Whether a vote should move to this zone from the one with the most. `votes` counts the voters of each zone.

    Each such move lowers the sum of the squares of the zones' votes, so the moves come to an end.
    """
    return votes[zone] + 1 < max(votes.values(), default=0)


def vital_zones(up: Iterable[str], voters: int) -> list[str]:
    """The zones whose loss would end the quorum of `voters` voters.  up: the zone of each voter that is up."""
    votes = Counter(up)
    return sorted(zone for zone, count in votes.items() if (votes.total() - count) * 2 <= voters)
