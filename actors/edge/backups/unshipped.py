"""Tracks how much of its data a server without a quorum has shipped to the backup target. This is a pure core.

Founders may restore the target's data into a successor once the ownership lease has expired. Any write that only a
survivor has would then be lost. So after it has lost its quorum, a survivor goes through these steps:

1. It keeps reading the lease, to learn whether it may still write to the target (`observed`).
2. It ships the entries that it has applied (`must_ship`, `shipped`). Entries that it has only stored may never have
   been committed, so they wait until the server gives up its data (uncommitted.py).
3. It writes heartbeats into the lease, which hold founders back. With --auto-recover, it stops doing so once the target
   has all that it has applied (`is_dispensable`).
4. With --auto-recover, it also tries whether the target can be restored (`tried`), and `outlook` sums up whether it
   could give up its data. auto_recovery.py decides on that basis.

The servers of a cluster that has a successor get an outlook too, even if they have a quorum.
"""

from math import inf
from typing import TYPE_CHECKING, Final

from actors.edge.backups.lease import NAME, Claimant, OwnershipLease, are_apart, recovers_owner
from actors.edge.backups.lease_messages import RecoveryOutlook
from actors.edge.backups.uncommitted import SUCCESSOR_LACKS, is_restored
from storage.backup.segments import Uncommitted

if TYPE_CHECKING:
    from actors.edge.backups.messages import ShippingStatus
    from actors.raft.apply.changes import LastWrite
    from actors.raft.status import RaftStatus

FRESH_S: Final = 5.0
"""An older read of the ownership lease proves nothing: the process may have been frozen since."""
ELECTION_S: Final = 1.5
"""A survivor waits so long before it ships, because a leader may yet be elected and do so. That is better, because a
server that has restarted no longer knows the times of its writes, whereas the other servers may."""
FIRST_TRY_S: Final = 5.0
"""With --auto-recover, a survivor gets so long to ship before it writes heartbeats, unless shipping fails. A heartbeat
restarts the lease's expiry, so a survivor that keeps restarting would otherwise hold the founders back for ever."""
RETRY_S: Final = 2.0
RETRIAL_S: Final = 60.0
"""The pause after a trial restore has shown a flaw.  Each trial downloads the whole store."""
NOT_ASKED: Final = "the backup target has not answered yet"
NOT_SHIPPED: Final = "the latest writes have not been shipped yet"


class UnshippedWrites:
    """How far a server has brought its data to the target since it has lost its quorum.

    Times are by the boot clock, which goes on while the machine sleeps.
    """

    def __init__(self) -> None:
        self._has_answer = False
        """Whether the latest read of the ownership lease has succeeded."""
        self._why_unfit = ""
        """Why the target cannot take this server's writes, going by that read."""
        self._began_at = inf
        """The time of the first read since the quorum was lost."""
        self._observed_at = -inf
        """The time of the latest read."""
        self._may_ship = False
        """Whether that read has shown that this server may continue the target's log."""
        self._is_free = self._is_released = False
        """Whether the ownership lease has expired or was released, and whether it was released."""
        self._restored: int | None = None
        """The revision of this cluster from which a successor has gone on; None without a successor."""
        self._uncommitted: Uncommitted | None = None
        """The writes beyond that revision which the successor has restored, although they may not have been
        committed."""
        self._shipped_index = -1
        """The target has everything that this server has applied up to this index."""
        self._ship_error, self._ships_at = "", -inf
        """Why shipping has last failed, and when it may be tried again."""
        self._trial_error, self._retrial_at = "", inf
        """Why the last trial restore has failed, and when it is repeated."""

    def observed(self, me: Claimant, found: OwnershipLease | None, now: float, *, is_free: bool) -> None:
        """Take a read of the lease that began at `now`. me: this cluster. found: the lease, if there is one."""
        self._began_at = min(self._began_at, now)
        self._observed_at, self._is_free, self._is_released = now, is_free, bool(found and found.released)
        self._has_answer, self._may_ship = True, False
        self._why_unfit, self._restored = "", None
        if not me.ships:
            self._why_unfit = "only the key-value store ships individual writes"
        elif found is None:
            self._why_unfit = f"the backup target has no {NAME}"
        elif not _honours_conditions(found):
            self._why_unfit = "the backup target is not known to honour the conditions of a put"
        elif found.cluster_id == me.cluster_id or recovers_owner(me, found):
            # The target is this cluster's, or stands for data that this cluster has: `recover` has made this cluster
            # from the owner, or founders are only now restoring this cluster's data.
            self._may_ship = not me.is_empty
        elif are_apart(me, found) or found.previous_owners.get(me.cluster_id) is None:
            # The owner is of another deployment, or has not restored this cluster's data.
            self._why_unfit = "the backup target belongs to another cluster"
        else:  # A successor owns the target.
            self._restored = found.previous_owners[me.cluster_id]
            self._uncommitted = (found.uncommitted or {}).get(me.cluster_id)

    def observation_failed(self, why: str) -> None:
        """Take a failure of that read."""
        self._has_answer, self._why_unfit, self._may_ship = False, why, False

    def must_ship(self, raft: RaftStatus, now: float) -> bool:
        """Whether to ship now."""
        is_due = raft.applied_index > self._shipped_index and now >= max(self._ships_at, self._began_at + ELECTION_S)
        return is_due and not raft.quorum and self._may_ship and self._is_fresh(now)

    def shipped(self, raft: RaftStatus, tail: ShippingStatus, now: float) -> None:
        """Take the shipper's answer.  raft: the status from before the question, since more may be applied by now."""
        # A failure does not matter in two cases. If the log has a gap but the lease is released, the final backup has
        # every write. And if the founders' restore is not applied here (`serves`), this server has applied no client's
        # write.
        is_moot = (tail.needs_base and self._is_released) or not raft.serves
        if (tail.ships and not tail.why_not) or is_moot:
            self._shipped_index, self._ship_error = raft.applied_index, ""
        else:
            self._ship_error, self._ships_at = f"{NOT_SHIPPED}: {tail.why_not or 'Raft is starting'}", now + RETRY_S

    def must_try_again(self, now: float) -> bool:
        """Whether to repeat a trial restore that has failed."""
        return now >= self._retrial_at

    def tried(self, why_not: str, now: float) -> None:
        """Take the outcome of a trial restore."""
        self._trial_error = why_not and f"a trial restore from the backup target failed: {why_not}"
        self._retrial_at = now + RETRIAL_S if why_not else inf

    def _fault(self, raft: RaftStatus) -> str:
        """What is wrong with this server's data or with the target, or ""."""
        if doubt := _doubt(raft):
            return f"this server's copy of the store is in doubt: {doubt}"
        if why := self._why_unfit or self._trial_error:
            return why
        return "" if self._is_shipped(raft) else self._ship_error

    def _why_needed(self, raft: RaftStatus) -> str:
        """Why the target cannot stand in for this server's data, or ""."""
        if fault := self._fault(raft):
            return fault
        if not self._has_answer:
            return NOT_ASKED
        return "" if self._is_shipped(raft) else NOT_SHIPPED

    def is_dispensable(self, raft: RaftStatus) -> bool:
        """Whether founders need not wait for this server, so that it writes no heartbeats.

        That is so once the target has its writes. Unless there is a fault, it is also so during the first
        `FIRST_TRY_S`, and while Raft applies entries again that were shipped before it restarted.
        """
        has_fault = _doubt(raft) or self._why_unfit or self._trial_error or self._ship_error
        is_first_try = self._has_answer and not has_fault and self._observed_at < self._began_at + FIRST_TRY_S
        is_reloading = not has_fault and raft.applied_index < raft.commit_index <= self._shipped_index
        return is_first_try or is_reloading or not self._why_needed(raft)

    def outlook(self, raft: RaftStatus, write: LastWrite | None, now: float, silent_s: float = 0.0) -> RecoveryOutlook:
        """Whether the target can stand in for this server's data.

        write: the store's last write, or None if that is unknown at the moment, in which case the server has to wait.
        silent_s: how long the lease has been unchanged, which is only passed on.

        `is_blocked` marks a reason that may need an operator. The others pass by themselves.
        """
        why = self._why_needed(raft)
        if not why and not self._is_fresh(now):
            why = NOT_ASKED
        is_blocked = bool(self._fault(raft))
        if write is None:
            why = why or NOT_SHIPPED
        elif not why and self._successor_lacks(write):
            why, is_blocked = SUCCESSOR_LACKS, True
        return RecoveryOutlook(
            is_lost=True,
            why_needed=why,
            is_free=self._is_free,
            has_successor=self._restored is not None,
            is_blocked=is_blocked,
            silent_s=silent_s,
            is_released=self._is_released,
        )

    def _is_shipped(self, raft: RaftStatus) -> bool:
        """Whether all committed entries are applied and shipped.

        Once a successor exists, nothing more can be shipped, so it is enough that they are applied. `_successor_lacks`
        then tells whether the successor has them.
        """
        is_loaded = raft.applied_index >= raft.commit_index
        return is_loaded and (raft.applied_index <= self._shipped_index or self._restored is not None)

    def _successor_lacks(self, write: LastWrite) -> bool:
        return self._restored is not None and not is_restored(write, self._restored, self._uncommitted)

    def _is_fresh(self, now: float) -> bool:
        return now - self._observed_at < FRESH_S


def _honours_conditions(lease: OwnershipLease) -> bool:
    """Whether the owner has seen the target refuse a put whose condition did not hold.

    At any other target, a follower could overwrite its leader's segment.
    """
    return lease.fences


def _doubt(raft: RaftStatus) -> str:
    """Why this server's copy of the store cannot be trusted, or ""."""
    return raft.doubt or raft.quarantine or raft.divergence or raft.apply_error
