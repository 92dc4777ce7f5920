"""What the actor `mark` tells Raft, gossip and the gateway. The rules are in actors/edge/backups/ownership.py.

With --backup-to, a cluster must not serve beside a successor that was restored from its backups. `mark` checks the
ownership lease for that, and its *verdict* says until when this server may serve. A verdict has to be renewed, so the
server stops serving if `mark` hangs.
"""

from math import inf
from typing import Literal

from msgspec import Struct

from transport.wire import message

Orphaned = Literal["", "free", "taken", "recovered"]


@message("mark.succession", retry=False)
class Succession(Struct, frozen=True):
    """Which clusters a cluster has replaced, as its ownership lease said.

    Servers of two clusters exchange this message when they meet. Gossip passes it to `mark`, which decides whether this
    server's cluster is among the replaced ones. A follower's `mark` forwards it to the leader's, and gets an
    `OwnershipStatus` as the answer.
    """

    cluster_id: str
    term: int
    """Only the number of recoveries in it counts (actors/shared/origin.py)."""
    location: str
    """The backup target."""
    cluster_name: str
    peers: tuple[str, ...]
    """The DNS names by which its servers find each other."""
    previous_owners: dict[str, int | None]
    """The ids of the latest clusters that owned the target before, oldest first. Each has the revision of its data that
    was restored, or None if that is not known."""


@message("mark.verdict", urgent=True, owed=True)
class OwnershipVerdict(Struct, frozen=True):
    """Whether the backup target lets this server serve.  An actor begins with the default, which says no.

    valid_until: the deadline, by the clock `boot_now`, which keeps running while the machine sleeps.  The receiver
        reads that clock itself, so a late or missing verdict prolongs nothing.
    why_replaced: a line about the successor to which this cluster yields, or "".
    orphaned: why this server's cluster is over.  "free": nobody holds the ownership lease.  "taken": another cluster
        of this deployment does.  Both are said only of a server without data.  "recovered": the owner was recovered
        from this cluster.
    succession: what gossip tells other clusters; None unless this cluster has replaced one.
    """

    valid_until: float = -inf
    why_replaced: str = ""
    orphaned: Orphaned = ""
    succession: Succession | None = None

    def may_serve(self, boot_now: float) -> bool:
        """Whether the verdict is a yes at this time.  Raft still refuses clients during a restore or under a seal."""
        return boot_now < self.valid_until

    @property
    def admits_empty_servers(self) -> bool:
        """False in a cluster that is over: its empty servers would draw each other back into it for ever."""
        return not (self.orphaned or self.why_replaced)


@message("mark.verdict_request", retry=False)
class VerdictRequest(Struct, frozen=True):
    """Ask for the present `OwnershipVerdict`."""
