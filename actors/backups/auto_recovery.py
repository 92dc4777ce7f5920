"""When a server without a quorum ships, and when --auto-recover lets it *step aside*.  This is a pure core.

Every such server ships what it has applied.  Entries that it has only stored may never have been committed, so they
stay.  To step aside is to keep a copy of its files and begin as an empty server.  Founders then restore the cluster, as
after the loss of all servers.  That gives up a vote for good, so all of these must hold:

1. Its settings and its target allow an unattended restore (`why_never`, `Remainder.observed`).
2. The target has all that it has applied.  Until then it writes heartbeats, which hold all others back.
3. The ownership lease is free.  So no leader reaches the target, and no survivor there has unshipped writes.
4. The servers that answer show no majority, none of them must keep its data, and none is paused.
5. They are enough to found a cluster, and so many are new that the missing voters were replaced (`why_stay`).
6. A trial restore has reached its last write.
7. It has neither voted nor stored an entry meanwhile (actors/server/survivor.py).

Of several survivors one may be late.  Once a successor has restored all that it has applied, 3 to 5 are moot.
It then waits until that successor has a quorum (`_why_not_join`).
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

from actors.app import STORE
from actors.backups.lease import NAME, Claimant, OwnershipLease, are_apart, recovers_owner
from actors.backups.lease_messages import Prospect
from actors.raft.recovery import Evidence, Standing, why_in_doubt, why_majority_runs
from storage.backup.segments import SHIPS_FROM_LEVEL
from transport.util.text import counted, escaped

if TYPE_CHECKING:
    from actors.backups.messages import Tail
    from actors.config import NodeConfig
    from actors.raft.status import RaftStatus

FRESH_S: Final = 5.0
"""An older read of the ownership lease proves nothing: the process may have been frozen since."""
ELECTION_S: Final = 1.5
"""A server first leaves shipping to a new leader.  After a restart only the others know the times of its writes."""
FIRST_TRY_S: Final = 5.0
"""For so long no heartbeat is needed, unless shipping fails.  Else each restart would begin the expiry anew."""
RETRY_S: Final = 2.0
RETRIAL_S: Final = 60.0
"""The pause after a trial restore has shown a flaw.  Each trial downloads the whole store."""
NOT_ASKED: Final = "the backup target has not answered yet"
NOT_SHIPPED: Final = "the last writes are not shipped yet"


def why_never(config: NodeConfig, app: str) -> str:
    """Why --auto-recover cannot act with these settings, or ""."""
    if not config.backup_to:
        return "it needs --backup-to"
    if app != STORE:
        return f"{app} ships no single writes, so a restore would lose those since the last backup"
    if not (config.peers and config.bootstrap_expect):
        return "it needs --peer and --bootstrap-expect"
    return ""


class Remainder:
    """How far a server has brought its data to the target since it has lost its quorum.  Times are by `boot_now`."""

    def __init__(self) -> None:
        self._has_answer, self._why_unfit = False, ""
        self._began_at, self._observed_at = inf, -inf
        self._may_ship = self._is_free = self._is_released = False
        self._restored: int | None = None
        """The revision of this cluster from which a successor has gone on."""
        self._shipped_index = -1
        self._ship_error, self._ships_at = "", -inf
        self._trial_error, self._retrial_at = "", inf

    def observed(self, me: Claimant, found: OwnershipLease | None, now: float, *, is_free: bool) -> None:
        """Take a read of the ownership lease."""
        self._began_at = min(self._began_at, now)
        self._observed_at, self._is_free, self._is_released = now, is_free, bool(found and found.released)
        self._has_answer, self._why_unfit, self._may_ship, self._restored = True, "", False, None
        if not me.ships:
            self._why_unfit = f"the cluster ships no single writes below level {SHIPS_FROM_LEVEL}"
        elif found is None:
            self._why_unfit = f"the backup target has no {NAME}"
        elif not _honours_conditions(found):
            self._why_unfit = "the backup target is not known to honour the conditions of a put"
        elif found.cluster_id == me.cluster_id or recovers_owner(me, found):
            self._may_ship = not me.is_empty
        elif are_apart(me, found) or found.previous_owners.get(me.cluster_id) is None:
            self._why_unfit = "the backup target belongs to another cluster"
        else:
            self._restored = found.previous_owners[me.cluster_id]

    def observation_failed(self, why: str) -> None:
        """Take a failure of that read."""
        self._has_answer, self._why_unfit, self._may_ship = False, why, False

    def must_ship(self, raft: RaftStatus, now: float) -> bool:
        """Whether to ship now."""
        is_due = raft.applied_index != self._shipped_index and now >= max(self._ships_at, self._began_at + ELECTION_S)
        return is_due and self._may_ship and self._is_fresh(now)

    def shipped(self, raft: RaftStatus, tail: Tail, now: float) -> None:
        """Take the shipper's answer.  raft: from before the question."""
        # A final backup stands in for a log with a gap.  A server that has not served has applied no client's write.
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
        self._trial_error = why_not and f"the backup target does not restore: {why_not}"
        self._retrial_at = now + RETRIAL_S if why_not else inf

    def _fault(self, raft: RaftStatus) -> str:
        """What is wrong with this server's data or with the target, or ""."""
        if doubt := _doubt(raft):
            return f"the copy is in doubt: {doubt}"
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
        """Whether founders need not wait for this server."""
        has_fault = _doubt(raft) or self._why_unfit or self._trial_error or self._ship_error
        is_first_try = self._has_answer and not has_fault and self._observed_at < self._began_at + FIRST_TRY_S
        return is_first_try or not self._why_needed(raft)

    def prospect(self, raft: RaftStatus, revision: int, now: float) -> Prospect:
        """How conditions 1 to 3 stand.  revision: the store's."""
        why = self._why_needed(raft) or ("" if self._is_fresh(now) else NOT_ASKED)
        is_blocked = bool(self._fault(raft))
        if not why and self._successor_lacks(revision):
            why, is_blocked = "the successor lacks writes of this cluster", True
        return Prospect(True, why, self._is_free, has_successor=self._restored is not None, is_blocked=is_blocked)

    def _is_shipped(self, raft: RaftStatus) -> bool:
        is_loaded = raft.applied_index >= raft.commit_index
        return is_loaded and (raft.applied_index == self._shipped_index or self._restored is not None)

    def _successor_lacks(self, revision: int) -> bool:
        return self._restored is not None and self._restored < revision

    def _is_fresh(self, now: float) -> bool:
        return now - self._observed_at < FRESH_S


def _honours_conditions(lease: OwnershipLease) -> bool:
    """Otherwise a follower could overwrite its leader's segment."""
    return lease.fences


def _doubt(raft: RaftStatus) -> str:
    return raft.doubt or raft.quarantine or raft.divergence or raft.apply_error


def why_stay(prospect: Prospect, evidence: Evidence, expect: int) -> str:
    """Why a survivor must not step aside now; "" if conditions 1 to 5 hold.  expect: --bootstrap-expect."""
    if prospect.why_needed:
        return prospect.why_needed
    if prospect.has_successor:
        return _why_not_join(evidence, expect)
    own, others = evidence.own, _others(evidence)
    return (
        _why_alive(evidence, others)
        or why_in_doubt(evidence)
        or _why_others_stay(own, others)
        or _why_too_few([own, *others], expect)
        or _why_not_replaced(evidence, [own, *others])
        or _why_held(prospect)
    )


def is_held_back(evidence: Evidence) -> bool:
    """Whether another server keeps --auto-recover from acting until an operator steps in."""
    others = [one for one in _others(evidence) if one.auto_recover_blocked or not one.auto_recover_fault]
    return bool(_why_others_stay(evidence.own, others))


def _others(evidence: Evidence) -> list[Standing]:
    ours = "", evidence.own.cluster_id
    return [*{one.id: one for one in evidence.answers.values() if one.cluster_id in ours}.values()]


def _why_not_join(evidence: Evidence, expect: int) -> str:
    """Once it is empty, a late survivor would pass for the replacement of a successor's voter that only restarts.

    But it does not wait if real replacements have come, and are too few without it.
    """
    answers, own = {one.id: one for one in evidence.answers.values()}.values(), evidence.own
    later = [one for one in answers if not (one.is_survivor and (one.is_replaced or one.cluster_id == own.cluster_id))]
    is_needed = len(later) < expect and any(one.is_newcomer or not one.has_data for one in later)
    return "" if is_needed or any(one.quorum for one in later) else "no server of the successor answers with a quorum"


def _why_alive(evidence: Evidence, others: list[Standing]) -> str:
    for one in (evidence.own, *others):
        if one.quorum:
            return f"{one.node} has a quorum"
    ids = {peer.id for peer in evidence.peers}
    for one in (evidence.own, *evidence.answers.values()):
        if one.id in ids and (one.recovering or one.cluster_id != evidence.own.cluster_id):
            return f"{one.node} is recovered by `recover`"
    return why_majority_runs(evidence)


def _why_others_stay(own: Standing, others: list[Standing]) -> str:
    for one in others:
        if one.auto_recover_fault:
            return f"at {one.node}, {escaped(one.auto_recover_fault)}"
        if one.is_survivor and one.auto_recover_fault is None:
            return f"{one.node} has data, and runs without --auto-recover"
        if one.unshipped_max_s is None:
            return f"{one.node} runs without --backup-to, or a release that restores no log"
        if one.known_level < own.level:
            return f"{one.node} runs a release that does not know level {own.level}"
    return ""


def _why_too_few(servers: list[Standing], expect: int) -> str:
    return f"a new cluster takes {expect} servers, and it finds {len(servers)}" if len(servers) < expect else ""


def _why_not_replaced(evidence: Evidence, servers: list[Standing]) -> str:
    """A cluster may have grown beyond --bootstrap-expect, so that count alone does not rule out a restart.

    A standby may be the replacement of the voter that was lost first.  But some server must have come since.
    """
    voters = {peer.id for peer in evidence.peers if peer.voter}
    spare = [one for one in servers if one.id not in voters]
    has_new = any(one.is_newcomer or not one.has_data for one in spare)
    lacking = max((len(voters) + 1) // 2 - len(spare), 0 if has_new else 1)
    if not lacking:
        return ""
    return f"the missing voters may only be restarting: if they are lost, start {counted(lacking, 'more empty server')}"


def _why_held(prospect: Prospect) -> str:
    return "" if prospect.is_free else "the ownership lease has not expired yet"
