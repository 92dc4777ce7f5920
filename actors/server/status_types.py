"""What a program learns about its `Node` and the cluster: `node.status()` and `node.members()`."""

from __future__ import annotations

from msgspec import Struct, field

from transport.util.public import public


@public
class Member(Struct, frozen=True):
    """A server of the cluster, as this one sees it."""

    name: str
    id: str
    address: str
    status: str
    """alive, suspect, failed, leaving or left."""
    role: str | None
    """leader, follower, standby, or voter for a dead one; "none" outside Raft; None while Raft does not answer."""
    tags: dict[str, str]


@public
class Status(Struct, frozen=True):
    """A server's view of itself and its cluster.  It may be out of date: work for one server alone needs a lock."""

    name: str = field(name="node")
    id: str
    cluster_id: str
    """Empty until the server has joined a cluster."""
    role: str
    """leader, candidate, follower or standby."""
    leader: str
    """The leader's name; empty while none is known."""
    term: int
    has_quorum: bool = field(name="quorum")
    members: list[Member]
    cluster_name: str = ""
    """Empty if the cluster has no name."""
