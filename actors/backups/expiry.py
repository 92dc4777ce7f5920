"""What one server has seen of the ownership lease, kept across its restarts.

An application that crashes for want of its data ends its server before the ownership lease is free.  So the times that
several processes have watched one version add up.  The time between them does not count: the target may have been away.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from actors.backups.lease import NAME, Claimant, LeaseWatch, OwnershipLease, are_apart
from transport.util.text import escaped

KEPT_SHARE: Final = 0.9
"""A new process watches the rest of the time itself, since the owner may have started with it."""


class Seen(Struct, frozen=True):
    """living: the DNS names of another deployment, which has written the ownership lease while this server watched."""

    location: str = field(name="place")
    version: str | None = None
    unchanged_s: float = 0.0
    living: tuple[str, ...] = ()
    is_replaced: bool = False


class ExpiryWatch(LeaseWatch):
    """A watch that goes on from what an earlier process has kept.  The actor saves `kept` when that changes."""

    def __init__(self, stale_s: float, kept: Seen) -> None:
        super().__init__(stale_s)
        self.kept, self.location = kept, kept.location
        self._living = self.kept.living
        self.is_replaced = self.kept.is_replaced
        self._is_first = True
        self.expiry_s = stale_s
        """After how long the ownership lease that was read last is free."""

    def see(
        self, me: Claimant, found: OwnershipLease | None, version: str | None, asked_at: float, answered_at: float
    ) -> bool:
        """Record a read; returns whether the ownership lease is stale."""
        self.expiry_s = max(self.stale_s, found.expiry_s if found else 0.0)
        if found is None or me.cluster_id in filter(None, (found.cluster_id, found.served)) or not are_apart(me, found):
            self._living = ()
        elif version != self._version and not self._is_first and (me.is_empty or not found.leaderless_s):
            self._living = found.peers
        self.is_stale(version, asked_at, answered_at)
        if self._is_first and me.is_empty and version and version == self.kept.version:
            self._since -= self.kept.unchanged_s
        self._is_first = False
        if me.is_empty or self._living != self.kept.living:
            self._keep()
        return self.unchanged_s >= self.expiry_s

    def why_not_found(self, me: Claimant, found: OwnershipLease | None) -> str:
        """Why founders, or a recovered copy of the owner, must leave even a free ownership lease alone, or ""."""
        if found is None or found.cluster_name or {*self._living}.isdisjoint(found.peers):
            return ""
        return (
            f"the backups at {self.location} are of a cluster that has run under {escaped(found.peers[0][:253])} "
            f"while this server ran under {me.peers[0]}: use another --backup-to; to take over its data, stop that "
            f"cluster for good and remove {NAME} there"
        )

    def note_replaced(self, is_replaced: bool) -> None:
        """Keep whether a successor has served.  A server without a quorum cannot seal its cluster instead."""
        if is_replaced != self.is_replaced:
            self.is_replaced = is_replaced
            self._keep()

    def failed(self) -> None:
        """Begin the count anew, also for the next process."""
        super().failed()
        if self.kept.unchanged_s:
            self._keep()

    def _keep(self) -> None:
        unchanged_s = min(self.unchanged_s, KEPT_SHARE * self.expiry_s) if self._version else 0.0
        version = self._version if unchanged_s else None
        self.kept = Seen(self.location, version, unchanged_s, self._living, self.is_replaced)
