"""What a program learns about its `Node` and the cluster: `node.status()` and `node.members()`."""

from msgspec import Struct, field

from transport.util.public import public


@public
class Member(Struct, frozen=True):
    """A server of the cluster, as this server sees it."""

    name: str
    id: str
    address: str
    status: str
    """One of alive, suspect, failed, leaving or left."""
    role: str | None
    """One of leader, follower or standby, or voter for a dead server that has a vote.  The role is "none" if the server
    is not in the Raft configuration, and None while the Raft actor does not answer."""
    tags: dict[str, str]


@public
class Status(Struct, frozen=True):
    """A server's view of itself and its cluster.

    The view may be out of date, so two servers can both believe that they lead. If only one server may do some work,
    use a lock instead of checking `role`.
    """

    name: str = field(name="node")
    id: str
    cluster_id: str
    """Empty until the server has joined a cluster."""
    role: str
    """One of leader, candidate, follower or standby."""
    leader: str
    """The leader's name, or empty if no leader is known."""
    term: int
    has_quorum: bool = field(name="quorum")
    members: list[Member]
    cluster_name: str = ""
    """Empty if the cluster has no name."""
