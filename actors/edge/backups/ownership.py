"""Who owns the backup target, and who may serve. This is a pure state machine, and each server has its own.

New servers can restore a cluster's backups while that cluster is only cut off or frozen. They are then its successor,
and the old cluster must stop serving. This file finds out when that has happened. Its states change as follows, and the
words of the table are explained below it.

    When                                                  The state becomes   Method
    ---------------------------------------------------   -----------------   ---------------------
    the server starts                                     ASKING              __init__
      and it knows of a successor from before             REPLACED
    the leader has written the ownership lease            OWNER               written
    a renewal by the OWNER fails                          CUT_OFF             renewal_failed
      because the target refuses it                       STRANGER
    the target has been silent for 3.5 s of ASKING        CUT_OFF             tick
    the ownership lease belongs to                                            _found_other_owner
      the cluster from which this one was recovered       RECOVERED
      an unrelated cluster                                STRANGER
      a successor in another deployment, without a pause  RIVAL
      new servers that are restoring this cluster's data  YIELDING
      any other successor                                 REPLACED
    gossip meets the successor while the target is silent REPLACED            met
    a server without a quorum finds no successor          ASKING              _check_for_successor
    the leader, or a voter that still serves, answers     that server's       leader_answered, voter_answered
    the leader reports another state that serves          the leader's        leader_reported

Every change goes through `_enter`. The method `state` shows three more states, which only Raft knows: WAITING,
RESTORING and SEALED. It also shows ASKING whenever the verdict has expired.

The owner's leader renews the ownership lease by conditional puts (lease.py). The inputs are Raft's status, the time,
and the answers of the target and of other servers. The outputs are requests and the verdict (actors/shared/verdict.py).
The times below are for an expiry (`stale_s`) of 30 s.

When does a cluster stop serving?
    - When it finds a successor.
    - When its verdict expires. A verdict is valid for 15 s, and is extended while the server has a leader, so an
      election costs nothing. A start, or 15 s frozen or without a leader, counts as a pause. After a pause the cluster
      has to ask the target whether it has a successor.
    - With --auto-recover, when it has reached neither the target nor all of its servers for 22 s (self_fencing.py).
    - When its quorum shuts down, which seals the cluster (`final_steps`). If the quorum stays after all,
      `seal_after_claim` says whether the seal may be lifted.

When may new servers restore?
    When the ownership lease is free: it was released, or they have seen it unchanged for 30 s (`read_for_claim`).
    A server with data and no leader keeps changing the lease, so they wait for that server too (`observed`). With
    --auto-recover such a server stops once its writes are shipped (auto_recovery.py). The name, key and app must match,
    and the latest backup must be there (`next_lease`). The new servers serve once their restore is committed.

What happens while the target is silent?
    A cluster that serves continues, and a cluster that has to ask serves after 3.5 s, because an outage of the target
    must not become an outage of the application. So a whole cluster that is cut off can serve beside its successor,
    until the two meet. New servers wait for the target, and start their 30 s again (`target_failed`). A cluster also
    waits if it knows that it was replaced, or if it is sealed and may have released the ownership lease.

How does the actor drive this? Once a second it calls `tick`, which extends the verdict. Separately it runs a round: it
    calls `begin_round`, carries out each `next_request`, and reports the answer to the method that the request names.
    `me` is this cluster as it would claim the lease. An empty server is *orphaned* if the lease shows that its cluster
    is over, and it then starts anew (actors/server/survivor.py).
"""

from collections.abc import Iterator, Sequence
from enum import Enum, StrEnum, auto
from math import inf
from typing import Final, NamedTuple

from attrs import evolve
from msgspec.structs import replace

from actors.edge.backups.expiry import ExpiryWatch
from actors.edge.backups.lease import (
    NAME,
    Claimant,
    LeaseRefusedError,
    MustWaitError,
    OwnershipLease,
    are_apart,
    claim,
    is_elsewhere,
    lease_of_successor,
    recovers_owner,
    succeeds,
    succession_of,
    why_replaced,
    with_previous_owners,
)
from actors.edge.backups.lease_messages import DryRun, OwnershipStatus, Permit, RecoveryOutlook
from actors.edge.backups.lease_report import LeaseReport
from actors.edge.backups.self_fencing import SelfFence
from actors.edge.backups.unshipped import UnshippedWrites
from actors.gossip.member import GossipMember
from actors.gossip.messages import LeaseOwner
from actors.raft.apply.changes import LastWrite
from actors.raft.core.configuration import Seal
from actors.raft.status import RaftStatus
from actors.shared.origin import descends
from actors.shared.verdict import Orphaned, OwnershipVerdict, Succession
from storage.backup.catalog import Backup
from transport.util.text import escaped

RENEWALS: Final = 6
"""How often the leader renews the ownership lease in the time after which it would be free."""
PATIENCE_S: Final = 3.5
"""How long a cluster asks a silent target before it serves.  That is enough to retry after two lost answers."""
TICK_S: Final = 1.0
ASKING_TICK_S: Final = 0.05


class OwnershipState(StrEnum):
    """How a cluster stands at its target, as one server knows it.  docs/reference/troubleshooting.md lists them."""

    WAITING = "waiting"
    """The server has no cluster yet."""
    RESTORING = "restoring"
    """New servers have taken the ownership lease, and have not committed their restore."""
    ASKING = "asking"
    """The cluster has paused for so long that it may have a successor."""
    OWNER = "owner"
    """It holds the ownership lease."""
    CUT_OFF = "cut off"
    """The target fails."""
    RECOVERED = "recovered"
    """It was recovered from the owner, and takes the ownership lease once that is free."""
    STRANGER = "stranger"
    """The ownership lease is an unrelated cluster's, or cannot be used."""
    RIVAL = "rival"
    """Its successor is of another deployment, and it has served without a pause. So it goes on serving, because the
    successor may be a staging cluster that was given the wrong target."""
    YIELDING = "yielding"
    """New servers are restoring its data."""
    REPLACED = "replaced"
    """A successor has served."""
    SEALED = "sealed"
    """Its quorum has stopped in order."""

    @property
    def serves(self) -> bool:
        """Whether a cluster in this state answers clients."""
        return self in (
            OwnershipState.OWNER,
            OwnershipState.CUT_OFF,
            OwnershipState.RECOVERED,
            OwnershipState.STRANGER,
            OwnershipState.RIVAL,
        )


class OwnershipRequest(Enum):
    """What the actor is asked to do, in the order of a round.  Each names the method that takes the answer."""

    OBSERVE = auto()
    """Read the ownership lease in the background: `observed`."""
    SHIP = auto()
    """Without a quorum, ship what is applied, in the background: `UnshippedWrites.shipped`."""
    TRY_RESTORE = auto()
    """Repeat a trial restore in the background: `UnshippedWrites.tried`."""
    CANCEL_RESTORE = auto()
    ASK_VOTERS = auto()
    """Ask whether they may still serve, since a leader's own restart is no pause of its cluster: `voter_answered`."""
    RENEW = auto()
    """Claim or renew the ownership lease: `renewed` or `renewal_failed`."""
    PROBE = auto()
    """Try whether the target honours the conditions of a put: `probed`."""
    READ_REVISION = auto()
    """Ask Raft for the store's revision, to say what the successor lacks: `revision_read`."""
    SEAL = auto()
    """Seal a replaced cluster, which outlasts leaders and restarts."""
    RESTORE = auto()
    """Restore in the background, unless that is under way."""
    REPORT = auto()
    """Tell the other servers what is wrong."""


class Time(NamedTuple):
    """One moment by both clocks.

    Only the boot clock goes on while a machine sleeps. The verdict uses it, so that the verdict runs out during a
    sleep. The lease's expiry uses the monotonic clock, because a sleeping server has not watched the lease.
    """

    monotonic: float
    boot: float


class RoundTrip(NamedTuple):
    """When a question was asked, and when its answer came."""

    asked_at: Time
    answered_at: Time


class LeaseReading(NamedTuple):
    """The target's answer to a read of the ownership lease.  lease, version: None if it has none."""

    lease: OwnershipLease | None
    version: str | None
    asked_at: Time
    answered_at: Time


class Ownership:
    """One server's state machine.

    watch: counts for how long the lease has been unchanged, and has the facts that outlast a restart.
    report: the errors and warnings for operators.

    The actor makes both, because it saves the first and publishes the second.
    """

    def __init__(self, server_id: str, watch: ExpiryWatch, report: LeaseReport, *, auto_recovers: bool = False) -> None:
        self._server_id, self._location = server_id, watch.location
        self.stale_s, self.renew_s = watch.stale_s, watch.stale_s / RENEWALS
        self._watch, self._report = watch, report
        self._auto_recovers = auto_recovers
        self._fence = SelfFence(server_id, watch.stale_s, watch.kept.counted)
        """With --auto-recover, it limits the verdict to the time in which no successor can have begun."""
        self.unshipped = UnshippedWrites()
        """What this server has shipped since it lost its quorum. Each loss gets a new object, and a request reports to
        the object with which it began, so a late answer has no effect."""
        self.verdict = OwnershipVerdict(succession=watch.kept.succession)
        self.fences: bool | None = None
        """Whether the target honours the conditions of a put; None until it was probed."""

        self._state = OwnershipState.REPLACED if watch.is_replaced else OwnershipState.ASKING
        """What the target or the leader has said last.  `state` adds Raft's part and the time."""
        self._successor: OwnershipLease | None = None
        """The ownership lease of the successor to which this cluster gives way, if it has found one."""
        self._has_paused = True
        """Whether the verdict has run out at some time after the target last answered. A start counts as a pause."""
        self._ticked_at = -inf
        """The time of the last tick. A long time between two ticks means that the process was frozen."""
        self._asks_since = inf
        """Since when this server has been waiting for the target's word in order to serve, or infinity."""
        self._written_at = -inf
        """When this server last sent a put of the ownership lease that succeeded."""

        self._raft = RaftStatus()
        self._leader_address = ""
        self._rounds_without_quorum = 0
        """How many rounds in a row have found no quorum. One such round may be just an election."""
        self._round: Iterator[OwnershipRequest] = iter(())
        """The requests that the present round has yet to consider."""

        self._renewal: tuple[Claimant, OwnershipLease, float] | None = None
        """The claimant, the lease and the time of this leader's last renewal; None before it, and after a failure."""
        self._is_probe_due = False
        """Set by a renewal while `fences` is unknown, because a probe needs a lease that this server has just
        written."""
        self._shipped = 0
        """The last segment of the target's log, as the shipper has reported it."""
        self._previous_owners: dict[str, int | None] = {}
        """The previous owners to name in a new lease, if an operator removes the lease's file."""

    # --- the state, and who may serve ---

    def state(self, now: Time) -> OwnershipState:
        """The present state."""
        if self._state in (OwnershipState.YIELDING, OwnershipState.REPLACED):
            return self._state
        if not self._raft.peers:
            return OwnershipState.WAITING
        if self._raft.sealed:
            return OwnershipState.SEALED
        if self._raft.restoring:
            return OwnershipState.RESTORING
        return self._state if self._may_serve(now) else OwnershipState.ASKING

    def _may_serve(self, now: Time) -> bool:
        return self.verdict.may_serve(now.boot)

    def _enter(self, state: OwnershipState, confirmed: RoundTrip | None = None) -> None:
        """Change the state. A state that does not serve ends the verdict.

        confirmed: the question and answer which showed that the cluster may serve. Only this extends the verdict.
        """
        self._state = state
        if not state.serves:
            self.verdict = replace(self.verdict, valid_until=-inf)
        elif confirmed:
            # The verdict lasts half of the expiry from when the question was sent. A successor has to watch the lease
            # for the whole expiry, so none can have taken it by then.
            until = confirmed.asked_at.boot + self.stale_s / 2
            if self._is_fenced:
                until = min(until, self._fence.until)
            valid_until = max(self.verdict.valid_until, until)
            # The line about a successor stays if the answer has come so late that the verdict has run out already.
            why = "" if confirmed.answered_at.boot < valid_until else self.verdict.why_replaced
            self.verdict = replace(self.verdict, valid_until=valid_until, why_replaced=why)
            self._successor = None
            self._watch.note_replaced(False)

    @property
    def _is_fenced(self) -> bool:
        """Whether the verdict is limited by `_fence`, because a server that is cut off could begin a successor.

        Such a server acts only with --auto-recover, at a target that honours the conditions of a put, and if the lease
        is this cluster's.
        """
        return (
            self._auto_recovers
            and self.fences is not False
            and self._state in (OwnershipState.OWNER, OwnershipState.CUT_OFF)
        )

    def tick(self, now: Time) -> None:
        """Let time pass.  A server that has a leader extends a valid verdict, without a word from the target.

        A cluster that has served without a pause needs no such word, because its leader has kept renewing the lease as
        far as the target allowed. After a pause, the verdict is renewed here only once the target has been silent for
        `PATIENCE_S`.
        """
        may_serve, was_frozen = self._may_serve(now), now.boot - self._ticked_at > PATIENCE_S
        self._ticked_at = now.boot
        if self._auto_recovers and self._raft.established:
            self._fence.look(self._raft, now.boot)
            self._watch.note_counted(self._fence.counted)
        # The wait for the target counts only while this server runs and has a leader.
        if may_serve or was_frozen or not self._has_leader:
            self._asks_since = inf
        if not may_serve:
            self._has_paused, self._asks_since = True, min(self._asks_since, now.boot)
        if self._has_leader and may_serve:
            self._enter(self._state, RoundTrip(now, now))
        elif self._has_leader and self._has_waited(now):  # The target is silent, so the cluster serves without it.
            self._enter(OwnershipState.CUT_OFF, RoundTrip(now, now))

    def next_tick_s(self, now: Time) -> float:
        """The time until the next `tick`.  It is short while clients wait for the verdict alone."""
        # A cluster that has paused for self_fencing.py may wait for a long time, so quick ticks would be wasted.
        is_long = self._is_fenced and self._has_waited(now)
        is_urgent = self._has_leader and not (self._may_serve(now) or self.verdict.why_replaced or is_long)
        return ASKING_TICK_S if is_urgent else TICK_S

    def _has_waited(self, now: Time) -> bool:
        """Whether the target has been silent for long enough to serve without it. A replaced cluster never may."""
        return now.boot - self._asks_since >= PATIENCE_S and not self._watch.is_replaced

    def _found_other_owner(self, me: Claimant, other: OwnershipLease, asked_at: Time, now: Time) -> None:
        """Enter the state that follows from another cluster's ownership lease, by the table at the top."""
        if not succeeds(other, me):
            state = OwnershipState.RECOVERED if recovers_owner(me, other) else OwnershipState.STRANGER
        elif self._may_serve(now) and not self._has_paused and is_elsewhere(other, me):
            state = OwnershipState.RIVAL
        else:
            state = OwnershipState.YIELDING if recovers_owner(me, other) else OwnershipState.REPLACED
        self._enter(state, RoundTrip(asked_at, now))
        if state.serves:
            self._has_paused = False
        else:
            # The target has just answered, so its silence counts anew. A cluster that is only YIELDING may serve again
            # after such a silence, whereas REPLACED is remembered.
            self._successor, self._asks_since = other, now.boot
            self._watch.note_replaced(state is OwnershipState.REPLACED)
        if succeeds(other, me):
            # If this cluster takes the target back, the other is the one that was replaced.
            self._previous_owners = other.previous_owners | {other.cluster_id: None}

    def met(self, other: Succession, me: Claimant, now: Time) -> str:
        """Take the word of a cluster that gossip has met, on which clusters it has replaced.

        If it has replaced this cluster, a follower returns its leader's address, because the leader has to decide. Any
        other server decides itself. The word is ignored if this server has just written the ownership lease, because
        the cluster cannot have a successor yet.
        """
        lease = lease_of_successor(other, self.verdict.succession, me, self._location)
        if lease is None or self._successor or now.boot - self._written_at < self.stale_s / 2:
            return ""
        if not self._leader_address:
            self._found_other_owner(me, lease, now, now)
            self.revision_read(me, None)
        return self._leader_address

    def _note_succession(self, succession: Succession | None) -> None:
        if succession:
            self._watch.note_succession(succession)
            self.verdict = replace(self.verdict, succession=succession)

    def revision_read(self, me: Claimant, revision: int | None) -> None:
        """Put a line about the successor into the report and the verdict.

        revision: this store's, from which the line counts the writes that the successor lacks; None if it is not known.
        """
        if self._successor:
            self._report.lease_error = why_replaced(self._successor, me, revision, self._location)
            self.verdict = replace(self.verdict, why_replaced=self._report.lease_error)

    # --- Raft and the other servers ---

    def raft_answered(self, raft: RaftStatus) -> None:
        """Take Raft's latest status."""
        self._raft = raft

    def members_seen(self, members: Sequence[GossipMember]) -> None:
        """Take gossip's members, for --auto-recover."""
        self._fence.members_seen(members)
        self._watch.note_counted(self._fence.counted)

    def leader_changed(self, address: str) -> None:
        """Take the leader's address: "" if this server leads, or none does."""
        self._leader_address = address

    @property
    def _has_leader(self) -> bool:
        """Whether this server leads, or hears a leader. Before it has a configuration, knowing the leader is enough."""
        raft = self._raft
        return raft.established or bool(self._leader_address and (raft.quorum or not raft.peers))

    def leader_to_ask(self, now: Time) -> str:
        """The address to ask after a tick, or "".  A follower asks its leader in place of the target.

        It asks after a pause, while it shows an error that may be over, and when the time of `_fence` runs short.
        """
        is_due = self._auto_recovers and self._fence.is_due(now.boot)
        return self._leader_address if self._has_paused or self._report.latest.error or is_due else ""

    def leader_answered(self, address: str, answer: OwnershipStatus, asked_at: Time, now: Time) -> None:
        """Take over the leader's verdict."""
        if address != self._leader_address:  # The leader has changed since the question.
            return
        if answer.may_serve and not answer.error:
            self._report.leader_has_no_error()
        self._asks_since = inf
        self._note_succession(answer.succession)
        if answer.may_serve:
            self._serve_like(answer, asked_at, now)
        elif answer.yields:  # The leader gives way to a successor.
            # If the answer names no state, the seal tells which it is: only a replaced cluster seals itself.
            is_replaced = answer.state == OwnershipState.REPLACED if answer.state else self._raft.sealed
            self._enter(OwnershipState.REPLACED if is_replaced else OwnershipState.YIELDING)
            self.verdict = replace(self.verdict, why_replaced=escaped(answer.error))

    def leader_reported(self, status: OwnershipStatus, now: Time) -> None:
        """Take what the leader tells unasked.  Its age is unknown, so it neither extends nor ends the verdict."""
        self._report.heard(status, now.monotonic)
        self._note_succession(status.succession)
        if self._state.serves:
            self._enter(_serving_state(status))

    def must_ask_voters(self, raft: RaftStatus, now: Time) -> bool:
        """Whether a leader whose verdict has run out should ask the voters before the target.

        Its own restart is no pause of the cluster if another voter has served all along.
        """
        return not (self._may_serve(now) or self._successor or raft.restoring)

    def voter_answered(self, answer: OwnershipStatus, asked_at: Time, now: Time) -> None:
        """Take over the verdict of a voter that may still serve."""
        if answer.may_serve and not self._successor:
            self._serve_like(answer, asked_at, now)

    def _serve_like(self, other: OwnershipStatus, asked_at: Time, now: Time) -> None:
        """Take over another server's state, and extend the verdict on its word."""
        self._fence.told(other.fenced_in_s, other.counted, asked_at.boot)
        self._watch.note_counted(self._fence.counted)
        self._enter(_serving_state(other), RoundTrip(asked_at, now))
        self._has_paused, self._asks_since = other.has_paused, inf

    def status(self, now: Time) -> OwnershipStatus:
        """The answer to other servers, `status` and `health`."""
        status = self._report.current(now.monotonic)
        return replace(
            status,
            error=self.verdict.why_replaced or self._why_fenced(now, status.error) or status.error,
            fenced_in_s=max(0.0, self._fence.until - now.boot) if self._is_fenced else None,
            counted=sorted(self._fence.counted),
            may_serve=self._may_serve(now),
            has_paused=self._has_paused,
            yields=bool(self._successor and self.verdict.why_replaced),
            state=self.state(now).value,
            succession=self.verdict.succession,
        )

    def _why_fenced(self, now: Time, error: str) -> str:
        """The line for operators while the cluster has paused by the rule of self_fencing.py, or ""."""
        if not (self._is_fenced and self._has_leader and self._has_waited(now)) or now.boot < self._fence.until:
            return ""
        missing = self._fence.missing(self._raft) if self._raft.established else []
        return (
            f"the cluster has paused, because it reaches neither its backup target nor "
            f"{escaped(', '.join(missing)) or 'all of its servers'}, so --auto-recover may have begun a successor "
            "there. Bring either back, or run `force-leave NAME` for each server that is gone for good. If you are "
            "sure that no other server runs, you can also restart these servers without --auto-recover. The target's "
            f"error is: {error or 'no answer'}"
        )

    # --- requests ---

    def begin_round(self, me: Claimant, raft: RaftStatus, now: Time) -> None:
        """Begin a round of requests.  One is due every `TICK_S`, and at each change of leader."""
        if raft.quorum or not me.cluster_id:
            self._rounds_without_quorum = 0
        else:
            self._rounds_without_quorum += 1
        if raft.quorum and not self._may_rejoin:
            self.unshipped = UnshippedWrites()
        if self._auto_recovers and raft.quorum and self._state.serves and not (raft.established or raft.restoring):
            # A follower that hears its leader restarts its count of the lease's expiry. The leader relies on that: it
            # serves on in the belief that no server's wait for the expiry began before their last contact.
            self._watch.failed()
        if raft.quorum and not self._is_restore_stuck(raft, now):
            self._set_orphaned("")
        if not (raft.established and raft.restoring):
            self._report.restore_error = ""
        if not raft.established:
            self._renewal = None
            self._report.stepped_down(until=now.monotonic + self.renew_s)
        self._round = iter(OwnershipRequest)

    def next_request(self, me: Claimant, raft: RaftStatus, now: Time) -> OwnershipRequest | None:
        """The round's next request, given the answers so far; None at its end."""
        # The lease is observed by a server without a quorum, by a leader whose renewals fail, by a replaced cluster
        # that may join its successor, and by founders that cannot restore.
        is_failing = raft.established and bool(self._report.lease_error)
        is_stuck = self._may_rejoin or self._is_restore_stuck(raft, now)
        due = {
            # One round without a quorum is an election, which costs no request.
            OwnershipRequest.OBSERVE: self._rounds_without_quorum > 1 or is_failing or is_stuck,
            OwnershipRequest.SHIP: self.unshipped.must_ship(raft, now.boot),
            OwnershipRequest.TRY_RESTORE: self.unshipped.must_try_again(now.boot),
            OwnershipRequest.CANCEL_RESTORE: not raft.established,
        }
        if raft.established:
            due |= {
                OwnershipRequest.ASK_VOTERS: self.must_ask_voters(raft, now),
                OwnershipRequest.RENEW: self._is_renewal_due(me, now),
                OwnershipRequest.PROBE: self._is_probe_due,
                OwnershipRequest.READ_REVISION: self._successor is not None,
                OwnershipRequest.SEAL: self._must_seal(),
                OwnershipRequest.RESTORE: raft.restoring and self._renewal is not None and not raft.sealed,
                OwnershipRequest.REPORT: True,
            }
        # `_round` iterates over all requests in their order, and keeps its position between calls. So a round considers
        # each request once, in order, and with the answers to the earlier ones.
        return next(filter(due.get, self._round), None)

    def _is_renewal_due(self, me: Claimant, now: Time) -> bool:
        if self._renewal is None or not self._may_serve(now):
            return True
        renewed_as, lease, renewed_at = self._renewal
        # The lease is also renewed early if the cluster's term, servers or keys have changed, or if a probe has shown
        # that the target honours conditions. New servers need that in the lease, should this cluster be lost soon.
        is_outdated = me != renewed_as or (self.fences and not lease.fences)
        return is_outdated or now.monotonic >= renewed_at + self.renew_s

    def _must_seal(self) -> bool:
        """Whether a successor has served, and this cluster is not sealed yet."""
        return self._successor is not None and self._watch.is_replaced and not self._raft.sealed

    def _is_restore_stuck(self, raft: RaftStatus, now: Time) -> bool:
        """Whether an error keeps founders from restoring, as when the old owner has taken the lease back."""
        return raft.restoring and bool(self._report.current(now.monotonic).error)

    # --- writing the ownership lease: `read_for_claim`, `next_lease`, a conditional put, `written` ---

    def read_for_claim(self, me: Claimant, reading: LeaseReading) -> bool:
        """Take the read before a put; returns whether the ownership lease has expired.  Raises LeaseRefusedError."""
        found, is_stale = reading.lease, self._see(me, reading)
        if found is None:
            if self._watch.is_replaced and self._watch.unchanged_s < self.stale_s / 2:
                # An operator may have removed the lease to give the target back. But a successor that still runs writes
                # it again.
                raise MustWaitError(
                    f"{self._location} has no {NAME}; waiting to see whether the successor cluster is running and "
                    "writes that file"
                )
            return is_stale
        if not me.is_empty:
            if found.cluster_id != me.cluster_id:
                self._found_other_owner(me, found, reading.asked_at, reading.answered_at)
            # Heartbeats of survivors restart `unchanged_s`, which holds new servers back. But they add the time to
            # `leaderless_s`, so a cluster with data can count from the last renewal by a leader.
            is_stale = found.leaderless_s + self._watch.unchanged_s >= self._watch.expiry_s
        # Neither founders nor a recovered cluster may take the lease from an owner that was seen alive in another
        # deployment.
        if me.is_empty or recovers_owner(me, found):
            why = self._watch.why_not_found(me, found)
            if why:
                raise LeaseRefusedError(why)
        return is_stale

    def next_lease(
        self, me: Claimant, found: OwnershipLease | None, backups: Sequence[Backup], *, is_stale: bool
    ) -> OwnershipLease:
        """The ownership lease to put in place of the one that was read.  Raises LeaseRefusedError."""
        lease = claim(me, found, backups, self._location, is_stale=is_stale, stale_s=self._watch.expiry_s)
        # Within a cluster, the lease keeps the longest expiry, because a leader with a slower profile may lead again.
        is_own = found is not None and found.cluster_id == me.cluster_id
        lease = replace(lease, expiry_s=max(self.stale_s, lease.expiry_s if is_own else 0.0))
        lease = replace(lease, shipped=self._shipped or lease.shipped)
        if self.fences is not None:
            lease = replace(lease, fences=bool(self.fences))
        return lease if found else with_previous_owners(lease, self._previous_owners)

    def written(self, me: Claimant, lease: OwnershipLease, asked_at: Time, now: Time) -> None:
        """The target has taken the put.  Servers that only plan a cluster have no term, and do not serve yet."""
        self._previous_owners, self._written_at = lease.previous_owners, asked_at.boot
        if me.term:
            self._fence.renewed(self._raft, asked_at.boot)
            self._enter(OwnershipState.OWNER, RoundTrip(asked_at, now))
            self._has_paused = False
            self._note_succession(succession_of(lease, self._location))

    def renewed(self, me: Claimant, lease: OwnershipLease, asked_at: Time) -> None:
        """A round's renewal has succeeded."""
        self._renewal, self._report.lease_error = (me, lease, asked_at.monotonic), ""
        self._is_probe_due = self.fences is None

    def renewal_failed(self, why: str, *, is_refused: bool) -> None:
        """A round's renewal has failed.  That alone stops no cluster.  is_refused: the target has answered."""
        self._renewal, self._report.lease_error = None, why
        if self._state in (OwnershipState.OWNER, OwnershipState.CUT_OFF):
            self._enter(OwnershipState.STRANGER if is_refused else OwnershipState.CUT_OFF)

    def refusal(self, why: str) -> Permit:
        """The answer to an actor that wants to write to the target, if the lease rules this cluster out."""
        # The usual reason advises another --backup-to, which would let a replaced cluster serve beside its successor.
        if self._watch.is_replaced and self.verdict.why_replaced:
            why = self.verdict.why_replaced
        return Permit(why, is_refused=True)

    def target_failed(self) -> None:
        """Count the expiry anew: during an outage a living owner cannot renew either."""
        self._watch.failed()

    def probed(self, fences: bool | None) -> None:
        """Take the probe's outcome.  After None, the next renewal probes again."""
        self.fences, self._is_probe_due = fences, False

    def shipped(self, number: int) -> None:
        """Note the log's last segment, for the next renewal."""
        self._shipped = number

    # --- new servers ---

    def _see(self, me: Claimant, reading: LeaseReading) -> bool:
        lease, version, asked_at, answered_at = reading
        return self._watch.see(me, lease, version, asked_at.monotonic, answered_at.monotonic)

    def _owner_is_gone(self, lease: OwnershipLease | None) -> bool:
        """Whether the lease that was read last is released or has expired, at a target that honours conditions.

        At any other target, two clusters could both take the lease, so a free lease proves nothing.
        """
        return bool(lease and lease.fences and (lease.released or self._watch.unchanged_s >= self._watch.expiry_s))

    def read_for_founder(self, me: Claimant, reading: LeaseReading) -> LeaseOwner:
        """Tell gossip whose the target is, before it founds a cluster.

        If the lease is free, founders need not wait for silent addresses, at which the old cluster might otherwise
        live.
        """
        self._see(me, reading)
        found, is_free = reading.lease, self._owner_is_gone(reading.lease)
        self._set_orphaned("free" if is_free else "")
        if why_not := self._watch.why_not_found(me, found):
            self._report.say(why_not, until=reading.answered_at.monotonic + self.stale_s / 2)
        if found is None:
            return LeaseOwner([], is_free, why_not, (), 0.0)
        # The cluster that has served last is not replaced yet, because founders are still restoring its data.
        replaced = tuple(cluster for cluster in found.previous_owners if cluster != found.served)
        lasts_s = 0.0 if found.released else self._watch.expiry_s
        return LeaseOwner([found.cluster_id, *found.servers], is_free, why_not, replaced, lasts_s)

    def founder_claimed(self, why_not: str, now: Time) -> None:
        """Take the outcome of the claim for a planned cluster."""
        self._report.say(why_not, until=now.monotonic + self.renew_s)
        if not why_not:
            self._set_orphaned("")

    def dry_run(self, me: Claimant, cluster_id: str, reading: LeaseReading, backups: Sequence[Backup]) -> DryRun:
        """Try a new server's claim as if the ownership lease were free.  Raises LeaseRefusedError.

        cluster_id: the cluster to which this server belongs at present, or "".
        """
        found = reading.lease
        # `claim` raises if founders would be refused. Otherwise `served` is the cluster whose data they would restore.
        served = claim(me, found, backups, self._location, is_stale=True, stale_s=self.stale_s).served
        if self._watch.why_not_found(me, found) or self._report.latest.cannot_restore:
            return DryRun(is_refused=True)
        if served and served == cluster_id:
            # That is this server's own cluster. With --auto-recover it returns without a person if this server has
            # nothing that the target lacks. Otherwise it does so only if its restore is under way.
            if self._auto_recovers and found and found.fences and not self._raft.quorum:
                is_empty = self._raft.is_newcomer or self._raft.restoring
                return DryRun(is_returning=is_empty or self.unshipped.is_dispensable(self._raft))
            return DryRun(is_returning=self._raft.restoring and bool(backups))
        # The data is another cluster's, or there is none. The server is returning if there is something to restore, and
        # it has not applied a restore yet (`serves`). The version lets the caller notice an owner that is still alive.
        version = reading.version if found and not (found.restoring or found.released) else None
        return DryRun(is_returning=bool(served or backups) and not self._raft.serves, owner_version=version)

    # --- while no leader of this cluster renews the ownership lease ---

    def observed(self, me: Claimant, raft: RaftStatus, reading: LeaseReading) -> OwnershipLease | None:
        """Take the answer to `OBSERVE`. Returns a heartbeat to put in place of the ownership lease, if one is due.

        The method takes these steps:

        1. It records the read in the count of the lease's expiry, and tells `unshipped` whether the target can take
           this server's writes.
        2. A server without a quorum whose verdict has run out checks whether there is a successor.
        3. If the server has the data that the lease stands for, and no leader renews the lease, it holds founders back
           with heartbeats. With --auto-recover, it stops once the target has its writes.
        4. Any other server checks whether it is orphaned.

        If a newcomer holds nothing that founders would have to wait for, it is treated as empty.
        """
        found, now = reading.lease, reading.answered_at
        # The watch carries its count across restarts only for an empty server. With --auto-recover a survivor waits for
        # the expiry too, so it is passed as empty.
        keeps_count = self._auto_recovers and found and found.cluster_id == me.cluster_id
        self._see(evolve(me, is_empty=True) if keeps_count else me, reading)
        self._set_orphaned("")
        is_newcomer = bool(found and found.ships and raft.is_newcomer)
        if is_newcomer and self._server_id not in me.servers:
            # Its log does not even list it yet. It was still catching up, and `recover` would refuse it.
            me = evolve(me, is_empty=True)
        if self._rounds_without_quorum or self._may_rejoin:
            self.unshipped.observed(me, found, reading.asked_at.boot, is_free=self._owner_is_gone(found))
        if self._rounds_without_quorum and not self._may_serve(now):
            self._check_for_successor(me, found, now)
        if found is None or self._watch.why_not_found(me, found):
            return None
        is_own = found.cluster_id == me.cluster_id
        if is_newcomer and is_own and not self._auto_recovers and self.unshipped.is_dispensable(raft):
            # It got its log from a leader that had lost its majority, and the target has all that it has applied. Its
            # heartbeats would hold back founders for nothing.
            me = evolve(me, is_empty=True)
        # Another cluster's lease stands for this server's data too, if this cluster was recovered from that one, or if
        # that one is only now restoring this cluster's data.
        is_survivor = not raft.established if is_own else recovers_owner(me, found)
        if is_survivor and not me.is_empty:
            return None if self._auto_recovers and self.unshipped.is_dispensable(raft) else self._heartbeat(found)
        # These are founders that have a quorum but cannot restore, because a living cluster with data holds the lease.
        has_lost_lease = self._is_restore_stuck(raft, now) and not (self._owner_is_gone(found) or found.restoring)
        if self._rounds_without_quorum or has_lost_lease:
            self._set_orphaned(self._how_orphaned(me, found))
        return None

    def outlook(self, write: LastWrite | None, now: Time) -> RecoveryOutlook:
        """The answer for --auto-recover.  write: the store's last, or None if that is unknown."""
        if not self.is_lost:
            return RecoveryOutlook()
        outlook = self.unshipped.outlook(self._raft, write, now.boot, self._watch.silent_s)
        return replace(outlook, expires_in_s=self._watch.expiry_s - self._watch.unchanged_s)

    @property
    def is_lost(self) -> bool:
        """Whether this server has had no quorum for longer than an election takes, or has one that is of no use."""
        raft = self._raft
        if raft.quorum:
            # Only a server that has caught up with a sealed log knows all the writes of its cluster.
            return self._may_rejoin and raft.sealed and raft.caught_up and raft.configuration_committed
        return self._rounds_without_quorum > 1

    @property
    def _may_rejoin(self) -> bool:
        """Whether this server's cluster was replaced, and --auto-recover may take the server into the successor."""
        return self._auto_recovers and self._state is OwnershipState.REPLACED

    def observation_failed(self, why: str = "") -> None:
        """Take a failed read.

        The server stops counting as orphaned, because it must not start anew on an old answer.
        """
        self.unshipped.observation_failed(why)
        self._set_orphaned("")

    def heartbeat_written(self, version: str, now: Time) -> None:
        """Record this server's own heartbeat as a read, so that the time to the next heartbeat counts from now."""
        self._watch.is_stale(version, now.monotonic, now.monotonic)

    def _heartbeat(self, found: OwnershipLease) -> OwnershipLease | None:
        """The lease with a heartbeat, once it has been unchanged for as long as a leader takes between renewals.

        The heartbeat makes new servers wait, because this server may have unshipped writes. A released lease gets none,
        because the target has all writes then.
        """
        if found.released or self._watch.unchanged_s < self.renew_s:
            return None
        return replace(found, leaderless_s=round(found.leaderless_s + self._watch.unchanged_s, 3))

    def _check_for_successor(self, me: Claimant, found: OwnershipLease | None, now: Time) -> None:
        """For a server without a quorum, enter REPLACED if the lease shows a successor, and otherwise ASKING."""
        why = ""
        if found and succeeds(found, me) and not recovers_owner(me, found):
            why = why_replaced(found, me, None, self._location)
            # A successor in another deployment is not remembered for good. The rest of this cluster may have served
            # without a pause, and would then go on as a RIVAL.
            if not is_elsewhere(found, me):
                self._found_other_owner(me, found, now, now)
        self._enter(OwnershipState.REPLACED if why or self._watch.is_replaced else OwnershipState.ASKING)
        self.verdict = replace(self.verdict, why_replaced=why)

    def _how_orphaned(self, me: Claimant, found: OwnershipLease) -> Orphaned:
        """Why this server's cluster is over, or "" if the lease does not prove that.

        The answer is "recovered" if the owner was recovered from this cluster. An empty server also gets "free" if
        nobody holds the lease, and "taken" if another living cluster of this deployment does.
        """
        is_own = found.cluster_id == me.cluster_id
        if not found.fences or are_apart(me, found):
            return ""
        if descends(found.cluster_id, found.term, me.cluster_id, me.term) and not is_own:
            return "recovered"
        if me.is_empty and self._owner_is_gone(found):
            return "free"
        return "taken" if me.is_empty and not (is_own or found.leaderless_s) else ""

    def _set_orphaned(self, orphaned: Orphaned) -> None:
        self.verdict = replace(self.verdict, orphaned=orphaned)


def _serving_state(status: OwnershipStatus) -> OwnershipState:
    """The state of a server that serves on another's word. It is the other's state, if that is one that serves."""
    named = (state for state in OwnershipState if state.serves and state == status.state)
    return next(named, OwnershipState.CUT_OFF if status.error else OwnershipState.OWNER)


# --- the final backup ---
# Its state is the seal in Raft's configuration, so the next leader goes on from there:
# "" (serving) -> "held" (the ownership lease is not released) -> "closed" (it may be) -> "saved".
# final.py takes the steps.


class FinalStep(Enum):
    """What the leader of a sealed cluster does before its quorum ends."""

    STORE = auto()
    """Bring every write to the target.  No other step is taken until this has succeeded."""
    RENEW = auto()
    """If this fails, the steps end: the seal stays "held", so the cluster can return while the target is away."""
    CLOSE = auto()
    """Commit the seal "closed" first, since a release may arrive although its answer is lost."""
    RELEASE = auto()
    """Free the ownership lease.  If this fails, new servers wait for its expiry."""
    FINISH = auto()
    """Set the seal "saved"."""


def final_steps(seal: Seal, *, has_data: bool) -> list[FinalStep]:
    """The steps that remain once a seal is applied.

    Founders that have not restored have no data (`has_data`). They store no backup, which would hide the one that they
    were about to restore, and they do not release the lease.

    At "saved", the release is repeated, because it may have failed or been undone since. At "closed", STORE is still
    needed, because a stop is not the only way to that seal: a cluster also gets it when the target refuses it.
    """
    if seal == "saved":
        return [FinalStep.RELEASE] if has_data else []
    if not has_data:
        return [FinalStep.FINISH]
    if seal == "held":
        return [*FinalStep]
    return [FinalStep.STORE, FinalStep.RELEASE, FinalStep.FINISH]


def needs_target(seal: Seal) -> bool:
    """Whether a sealed cluster must hear from the target before it serves: it may have invited a successor."""
    return seal != "held"


def seal_after_claim(seal: Seal, permit: Permit) -> Seal:
    """The seal of a cluster whose quorum stays after all, once it has claimed the ownership lease.  "" serves."""
    if not permit.why_not:
        return ""
    if needs_target(seal):
        return seal
    # The seal is "held". If the target has merely failed, the cluster serves. If the target has refused it, the seal
    # becomes "closed", so that a later outage of the target cannot lift it.
    return "closed" if permit.is_refused else ""
