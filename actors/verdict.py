"""What the actor `mark` tells Raft, gossip and the gateway.  The rules are in actors/backups/ownership.py."""

from math import inf
from typing import Literal

from msgspec import Struct

from transport.wire import message

Orphaned = Literal["", "free", "taken", "recovered"]


@message("mark.verdict", urgent=True, owed=True)
class OwnershipVerdict(Struct, frozen=True):
    """Whether the backup target lets this server serve.  An actor begins with the default, which says no.

    valid_until: by `boot_now`.  The receiver reads the clock itself, so a late or missing verdict prolongs nothing.
    why_replaced: a line about the successor to which this cluster yields, or "".
    orphaned: why this server's cluster is over.  "free": nobody holds the ownership lease.  "taken": another cluster
        of this deployment does.  Both are said only of a server without data.  "recovered": the owner was recovered
        from this cluster.
    """

    valid_until: float = -inf
    why_replaced: str = ""
    orphaned: Orphaned = ""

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
