"""Remembers what this server has seen of the ownership lease, even across restarts.

The owner keeps rewriting the ownership lease, and each write gives the file a new version. The lease has expired once a
server has watched one version for long enough.

An application may crash because its data is not restored yet, and so stop its server before the lease has expired. The
server therefore adds up the times for which its successive processes have watched the same version of the lease. The
time between those processes does not count, because the target may have been unavailable then.

For example, the lease expires after 30 s. A first process sees it unchanged for 20 s, and ends. If the next process
finds the same version, it waits only 10 s more. Time is carried over only if the claimant `me` has `is_empty` set. That
is so for an empty server, and ownership.py also sets it for a server without a quorum that has --auto-recover.

The same file, `watched` in the data directory, keeps four more facts that must outlast a restart:

- A cluster of another deployment was seen alive at the target, as when staging is given production's target.
- This cluster was replaced by a successor that has served.
- This cluster has replaced certain others.
- Certain servers could found a successor, so the cluster pauses if it loses both them and the target (self_fencing.py).
"""

from math import inf
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from actors.edge.backups.lease import NAME, Claimant, LeaseWatch, OwnershipLease, are_apart
from actors.shared.verdict import Succession
from transport.util.text import escaped

KEPT_SHARE: Final = 0.9
"""At most this share of the expiry is carried over. A new process watches the rest itself, because the owner may have
restarted at the same time."""
_LONG_ENOUGH_S: Final = 3_600.0
"""No rule waits longer for a silent owner, so the file need not be written any more."""


class LeaseObservation(Struct, frozen=True):
    """What a server keeps in its data directory."""

    location: str = field(name="place")
    """The target. What was seen at another target is ignored."""
    version: str | None = None
    """The version of the lease that was being watched; None if there is no time to carry over."""
    unchanged_s: float = 0.0
    """How long this version has been watched, as far as that counts towards its expiry."""
    living: tuple[str, ...] = ()
    """The DNS names of another deployment, which has written the ownership lease while this server watched."""
    is_replaced: bool = False
    """Whether a successor of this server's cluster has served."""
    silent_s: float = 0.0
    """How long this version has been watched in all. Unlike `unchanged_s`, this is not capped by `KEPT_SHARE`."""
    succession: Succession | None = None
    """The clusters that this server's cluster has replaced."""
    counted: frozenset[str] = frozenset()
    """The servers that could begin a successor (self_fencing.py)."""


class ExpiryWatch(LeaseWatch):
    """A watch that goes on from what an earlier process has kept.  The actor saves `kept` when that changes.

    `LeaseWatch` counts `unchanged_s` from `_since`, the time at which it first saw the present `_version` of the lease.
    This class carries time over by moving `_since` back. `stale_s` is the expiry by this server's own timing profile.
    """

    def __init__(self, stale_s: float, kept: LeaseObservation) -> None:
        super().__init__(stale_s)
        self.kept, self.location = kept, kept.location
        self._living = self.kept.living
        self.is_replaced = self.kept.is_replaced
        self._is_first = True
        """True until this process has read the lease once."""
        self._earlier = inf, 0.0
        """The pair (`_since` right after time was carried over, the earlier time that `KEPT_SHARE` has left out). The
        second adds to `silent_s` only while `_since` still equals the first, because otherwise the count has begun
        anew."""
        self.expiry_s = stale_s
        """The expiry of the lease that was read last: this server's own, or the owner's if that is longer."""

    @property
    def silent_s(self) -> float:
        """Like `unchanged_s`, but with all the time that earlier processes have watched."""
        since, left_out_s = self._earlier
        return self.unchanged_s + (left_out_s if since == self._since and self.unchanged_s else 0.0)

    def see(
        self, me: Claimant, found: OwnershipLease | None, version: str | None, asked_at: float, answered_at: float
    ) -> bool:
        """Record a read; returns whether the ownership lease is stale."""
        self.expiry_s = max(self.stale_s, found.expiry_s if found else 0.0)
        # `_living` is cleared unless the owner is of another deployment. A lease that names this cluster, as its owner
        # or as the cluster whose data founders are restoring (`served`), clears it too.
        if found is None or me.cluster_id in filter(None, (found.cluster_id, found.served)) or not are_apart(me, found):
            self._living = ()
        elif version != self._version and not self._is_first and (me.is_empty or not found.leaderless_s):
            # The lease has changed while this process watched, so its owner is alive. If `leaderless_s` is set, the
            # writer was only a server without a leader. That holds back an empty server, but not one that has data.
            self._living = found.peers
        # This only records the read. Its result goes by `stale_s`, whereas `expiry_s` is the one that counts.
        self.is_stale(version, asked_at, answered_at)
        if self._is_first and me.is_empty and version and version == self.kept.version:
            self._since -= self.kept.unchanged_s
            self._earlier = self._since, max(0.0, self.kept.silent_s - self.kept.unchanged_s)
        self._is_first = False
        # Only an empty server needs its time kept. Any other would write the file after each read for nothing.
        if me.is_empty or self._living != self.kept.living:
            self._keep()
        return self.unchanged_s >= self.expiry_s

    def why_not_found(self, me: Claimant, found: OwnershipLease | None) -> str:
        """Why this server must not found a cluster on the target even if the lease is free, or "".

        The reason is that the owner was seen alive in another deployment, and so may only be down for a while. The same
        holds back a cluster that was recovered from the owner's data. An owner with a cluster name needs no such
        evidence, because `claim` compares the names.
        """
        if found is None or found.cluster_name or {*self._living}.isdisjoint(found.peers):
            return ""
        return (
            f"the backups at {self.location} belong to another cluster, which was running under the peer name "
            f"{escaped(found.peers[0][:253])} while this server was running under {me.peers[0]}. Use a different "
            f"--backup-to. To take over that cluster's data instead, stop it permanently and remove {NAME} from the "
            "target"
        )

    def note_replaced(self, is_replaced: bool) -> None:
        """Keep whether a successor has served.

        A replaced cluster normally remembers that by sealing its log, but a server without a quorum cannot do so.
        """
        if is_replaced != self.is_replaced:
            self.is_replaced = is_replaced
            self._keep()

    def note_succession(self, succession: Succession) -> None:
        """Keep which clusters this one has replaced, because it may meet them while the target is away."""
        self.kept = replace(self.kept, succession=succession)

    def note_counted(self, counted: frozenset[str]) -> None:
        """Keep which servers could begin a successor."""
        self.kept = replace(self.kept, counted=counted)

    def failed(self) -> None:
        """Begin the count anew, also for the next process, because an owner cannot renew while the target fails."""
        super().failed()
        if self.kept.unchanged_s:
            self._keep()

    def _keep(self) -> None:
        """Bring `kept` up to date, for the actor to save."""
        unchanged_s = min(self.unchanged_s, KEPT_SHARE * self.expiry_s) if self._version else 0.0
        version = self._version if unchanged_s else None
        silent_s = min(self.silent_s, _LONG_ENOUGH_S) if version else 0.0
        self.kept = replace(
            self.kept,
            version=version,
            unchanged_s=unchanged_s,
            living=self._living,
            is_replaced=self.is_replaced,
            silent_s=silent_s,
        )
