"""The actor `mark`, which decides whether this server's cluster owns the backup target, and so whether it may serve.

The rules are in the pure core `Ownership` (ownership.py), and this actor does its I/O. It runs two loops:

- A tick, at least once a second, lets the core extend its verdict. It never waits for the target.
- A round asks the core for its requests, such as renewing the ownership lease or restoring a backup, and carries them
  out in order. A request that may take long runs as a task, of which there is at most one of each kind.

With --auto-recover, a third loop gives gossip's members to the core, which has to know which servers have left for
good.

Whenever the core may have changed, `_flush` sends its verdict to Raft, gossip and the gateway. Other actors also ask
this one before they write to the target (lease_messages.py). The actor is named after the lease's file, `quorate.mark`.

It also answers gossip, which asks whose the target is (`ReadLease`) and claims it before it founds a cluster
(`MayFound`). And it tells actors/server/survivor.py whether the target could stand in for this server's data
(`DryRunRequest`, `RecoveryOutlookRequest`).
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from attrs import evolve
from msgspec.structs import replace

from actors.config import OWNERSHIP_S
from actors.edge.backups.auto_recovery import why_never
from actors.edge.backups.expiry import ExpiryWatch
from actors.edge.backups.founding import Restorer
from actors.edge.backups.lease import (
    Claimant,
    LeaseRefusedError,
    OwnershipLease,
    dns_names,
    numbered,
    recorded,
    released,
)
from actors.edge.backups.lease_io import Change, LeaseClient, load_seen, save_seen, time_of
from actors.edge.backups.lease_messages import (
    ASK_TIMEOUT_S,
    DryRun,
    DryRunRequest,
    HoldLease,
    OwnershipStatus,
    OwnershipStatusRequest,
    Permit,
    RecordBackup,
    RecoveryOutlook,
    RecoveryOutlookRequest,
    ReleaseLease,
    Sealed,
)
from actors.edge.backups.lease_report import LeaseReport
from actors.edge.backups.messages import ShippingStatus, ShipTail
from actors.edge.backups.ownership import TICK_S, Ownership, OwnershipRequest
from actors.edge.backups.restorable import why_not_restorable
from actors.edge.backups.spool import scratch_in
from actors.gossip.messages import FoundingAnswer, LeaseOwner, MayFound, MembersRequest, MembersView, ReadLease
from actors.raft.core.messages import LeaderChanged, RaftStatusRequest, SetSeal, StoreRequest, WhoLeads
from actors.runtime.actor import Actor, AskError, Context, Died, Sender, handles
from actors.shared.app import STORE
from actors.shared.verdict import OwnershipVerdict, Succession, VerdictRequest
from storage.backup.catalog import Backup, recent_backups
from storage.backup.file_format import BackupError
from storage.backup.target import LostRaceError, Target, TargetError

if TYPE_CHECKING:
    from actors.config import NodeConfig
    from actors.keyring.keyring import Keyring
    from actors.raft.status import RaftStatus
    from actors.shared.identity import Identity

RAFT_TIMEOUT_S: Final = 5.0
LISTENERS: Final = ("raft", "gossip", "gateway")
"""The actors that get the verdict."""


class OwnershipActor(Actor):
    """Drives one `Ownership`.

    A restarted actor has a new core, so it first withdraws the verdict, and then asks the target as a new process
    would.
    """

    def __init__(
        self, context: Context, *, identity: Identity, config: NodeConfig, keyring: Keyring, target: Target
    ) -> None:
        super().__init__(context)
        self._identity, self._config, self._keyring, self._target = identity, config, keyring, target
        self._now = partial(time_of, context)
        self._peers = dns_names(config.peers, identity.address)
        self._saved = load_seen(config.data_dir, str(target))
        """What the file `watched` holds."""
        self._sent: OwnershipVerdict | None = None
        """The verdict that the listeners have."""
        stale_s = OWNERSHIP_S[config.timing_profile]
        self._auto_recovers = auto_recovers = config.auto_recover and not why_never(config, identity.app)
        self._watch, self._lines = ExpiryWatch(stale_s, self._saved), LeaseReport(identity.id, str(target), stale_s)
        """What this server has seen of the lease, and its report for operators. The core changes both."""
        self._core = Ownership(identity.id, self._watch, self._lines, auto_recovers=auto_recovers)
        self._lease = LeaseClient(context, target, self._core, self._flush)
        self._restorer = Restorer(context.ref("raft"), target, self._lease, self._core, self._lines, config.data_dir)
        self._tick_due, self._round_due = asyncio.Event(), asyncio.Event()
        self._observing: asyncio.Task[None] | None = None
        self._restoring: asyncio.Task[None] | None = None
        self._shipping: asyncio.Task[None] | None = None
        self._trying: asyncio.Task[str] | None = None
        """These four are the latest tasks for the requests OBSERVE, RESTORE, SHIP and TRY_RESTORE."""

    async def on_start(self) -> None:
        """Begin to follow Raft.  Ticks have a task of their own, since a round may hang at the target."""
        for listener in LISTENERS:
            self.context.watch(listener)
        self._flush()
        self.context.ref("raft").tell(WhoLeads(subscribe=True))
        self.context.spawn(self._run_rounds(), name="rounds")
        self.context.spawn(self._run_ticks(), name="ticks")
        if self._auto_recovers:
            self.context.spawn(self._follow_members(), name="members")

    def _flush(self) -> None:
        if self._core.verdict != self._sent:
            self._sent = self._core.verdict
            for listener in LISTENERS:
                self.context.ref(listener).tell(self._sent)
        if self._watch.kept != self._saved:
            self._saved = self._watch.kept
            save_seen(self._config.data_dir, self._saved)

    # --- messages ---

    @handles(MayFound)
    async def _on_may_found(self, msg: MayFound, sender: Sender) -> FoundingAnswer:
        """Claim the lease for the cluster that gossip is about to found."""
        if self._lease.writing.locked():
            # The question is repeated, and must not pile up behind a target that hangs.
            return FoundingAnswer(self._lines.latest.error or f"{self._target} has not answered yet")
        why_not = ""
        try:
            await self._lease.claim(self._as_founder(msg.cluster_id))
        except (LeaseRefusedError, BackupError) as error:
            why_not = str(error)
        self._core.founder_claimed(why_not, self._now())
        self._flush()
        return FoundingAnswer(why_not)

    @handles(ReadLease)
    async def _on_read(self, msg: ReadLease, sender: Sender) -> LeaseOwner:
        """Tell gossip whose the target is. An empty `LeaseOwner` means that the lease could not be read."""
        owner = LeaseOwner()
        if not self._lease.reading.locked():  # Otherwise an earlier read hangs, and this one must not queue behind it.
            with suppress(LeaseRefusedError, BackupError):
                owner = self._core.read_for_founder(self._as_founder(), await self._lease.read())
            self._flush()
        return owner

    @handles(DryRunRequest)
    async def _on_dry_run(self, msg: DryRunRequest, sender: Sender) -> DryRun:
        """Find out whether this server could restore as a founder, without writing anything.

        A target that fails gives no answer either way. Any other error, such as a missing backup key, is a refusal.
        """
        try:
            reading, backups = await self._lease.peek(), await recent_backups(self._target)
            self._target.check_key()
            await self._ask_raft()
            return self._core.dry_run(self._as_founder(), self._identity.cluster_id, reading, backups)
        except TargetError, AskError:
            return DryRun()
        except LeaseRefusedError, BackupError:
            return DryRun(is_refused=True)

    @handles(RecoveryOutlookRequest)
    async def _on_outlook_request(self, msg: RecoveryOutlookRequest, sender: Sender) -> RecoveryOutlook:
        """Say whether the target has all of this server's data, after a trial restore if that is asked for."""
        if not (sender.is_local and self._core.is_lost):
            return RecoveryOutlook()
        why = await self._try_restore() if msg.tries_restore else ""
        # `why` is set only if the trial could not be made. A trial that has failed shows in the core's outlook below.
        if why:
            return RecoveryOutlook(is_lost=True, why_needed=why, is_blocked=True)
        try:
            store = (await self.context.ref("raft").ask(StoreRequest(), timeout_s=RAFT_TIMEOUT_S)).value
            raft = await self._ask_raft()
        except AskError as error:
            return RecoveryOutlook(is_lost=True, why_needed=str(error), is_blocked=True)
        # If Raft has applied entries between the two answers, the store's answer may lack the last write.
        is_current = store is not None and store["applied_index"] == raft.applied_index
        return self._core.outlook(store["last_write"] if is_current else None, self._now())

    @handles(HoldLease)
    async def _on_hold(self, msg: HoldLease, sender: Sender) -> Permit:
        # Each permit takes the next number for a backup, whether or not the asker makes one.
        return await self._permit(numbered)

    @handles(RecordBackup)
    async def _on_record(self, msg: RecordBackup, sender: Sender) -> Permit:
        def record(lease: OwnershipLease, backups: Sequence[Backup]) -> OwnershipLease:
            backup = next((backup for backup in backups if backup.name == msg.name), None)
            if backup is None:
                raise TargetError(f"{self._target} does not list {msg.name}, although the file was uploaded")
            return recorded(lease, backup)

        return await self._permit(record)

    @handles(ReleaseLease)
    async def _on_release(self, msg: ReleaseLease, sender: Sender) -> Permit:
        return await self._permit(partial(released, is_shipped=msg.is_shipped))

    @handles(OwnershipStatusRequest)
    def _on_status_request(self, msg: OwnershipStatusRequest, sender: Sender) -> OwnershipStatus:
        return self._core.status(self._now())

    @handles(VerdictRequest)
    def _on_verdict_request(self, msg: VerdictRequest, sender: Sender) -> OwnershipVerdict:
        return self._core.verdict

    @handles(OwnershipStatus)
    def _on_status(self, msg: OwnershipStatus, sender: Sender) -> None:
        self._core.leader_reported(msg, self._now())

    @handles(Succession)
    async def _on_succession(self, msg: Succession, sender: Sender) -> OwnershipStatus | None:
        """Take another cluster's word on which clusters it has replaced.

        If it comes from this server's gossip, a follower passes it on to its leader. If it comes from a follower, the
        answer is this server's status, which tells the follower whether to go on serving.
        """
        with suppress(AskError):  # The two clusters will meet again.
            me = self._as_member(await self._ask_raft())
            asked_at = self._now()
            leader = self._core.met(msg, me, asked_at)
            if leader and sender.is_local:
                answer = await self.context.ref(self.context.name, leader).ask(msg, timeout_s=TICK_S)
                self._core.leader_answered(leader, answer, asked_at, self._now())
        self._flush()
        return None if sender.is_local else self._core.status(self._now())

    @handles(ShippingStatus)
    def _on_tail(self, msg: ShippingStatus, sender: Sender) -> None:
        """Note the log's last segment for the lease, so that a restore notices if that segment is gone."""
        if sender.is_local:
            self._core.shipped(msg.number)

    @handles(Died)
    def _on_died(self, msg: Died, sender: Sender) -> None:
        """Send the verdict again to a listener that restarts.

        A restarted Raft has also forgotten this actor's subscription, and a restore that is under way has to begin
        again.
        """
        self.context.ref(msg.actor).tell(self._core.verdict)
        if msg.actor == "raft":
            self.context.ref("raft").tell(WhoLeads(subscribe=True))
            if self._restoring is not None:
                self._restoring.cancel()

    @handles(LeaderChanged)
    def _on_leader_changed(self, msg: LeaderChanged, sender: Sender) -> None:
        self._core.leader_changed("" if msg.is_me else msg.address)
        self._tick_due.set()
        self._round_due.set()

    async def _permit(self, change: Change) -> Permit:
        """Renew the ownership lease with a change, for an actor that is about to write to the target."""
        try:
            raft = await self._ask_raft()
            if not raft.established:
                return Permit("this server is not the leader")
            if raft.restoring:
                return Permit("this cluster has not restored its backup yet")
            # A new leader's own verdict may have run out although the cluster has served all along. It has to learn
            # that before it reads the lease, because only a cluster that has paused gives way to every successor.
            if self._core.must_ask_voters(raft, self._now()):
                await self._ask_voters(raft)
            lease, _ = await self._lease.claim(self._as_member(raft), change)
        except (TargetError, AskError) as error:
            return Permit(str(error))
        except (LeaseRefusedError, BackupError) as error:
            return self._core.refusal(str(error))
        return Permit("", lease.number)

    # --- time ---

    async def _run_ticks(self) -> None:
        while True:
            self._tick_due.clear()
            raft = None
            with suppress(AskError):  # Raft is starting, or the leader is gone
                raft = await self._ask_raft()
                asked_at = self._now()
                self._core.tick(asked_at)
                self._flush()
                if address := self._core.leader_to_ask(asked_at):
                    self._core.leader_answered(address, await self._ask_server(address, TICK_S), asked_at, self._now())
                    self._flush()
            await _wait(self._tick_due, self._core.next_tick_s(self._now()) if raft else TICK_S)

    async def _follow_members(self) -> None:
        while True:
            with suppress(AskError):  # Gossip is starting
                view: MembersView = await self.context.ref("gossip").ask(MembersRequest(), timeout_s=RAFT_TIMEOUT_S)
                # `pruned` are the members that an operator has just made gossip forget, with `force-leave --prune`.
                self._core.members_seen([*view.members, *view.pruned])
                self._flush()
            await asyncio.sleep(TICK_S)

    async def _run_rounds(self) -> None:
        while True:
            self._round_due.clear()
            with suppress(AskError):  # Raft is starting
                raft = await self._ask_raft()
                me = self._as_member(raft)
                self._core.begin_round(me, raft, self._now())
                self._flush()
                while request := self._core.next_request(me, raft, self._now()):
                    await self._carry_out(request, me, raft)
                    self._flush()
            await _wait(self._round_due, TICK_S)

    # --- the core's requests ---

    async def _carry_out(self, request: OwnershipRequest, me: Claimant, raft: RaftStatus) -> None:
        """Carry out a request.

        If it runs as a task and the previous task has not ended, no case matches, and it is skipped.
        """
        match request:
            case OwnershipRequest.OBSERVE if self._observing is None or self._observing.done():
                self._observing = self.context.spawn(self._observe(me, raft), name="observe")
            case OwnershipRequest.SHIP if self._shipping is None or self._shipping.done():
                self._shipping = self.context.spawn(self._ship(raft), name="ship")
            case OwnershipRequest.TRY_RESTORE if self._trying is None or self._trying.done():
                self._trying = self.context.spawn(self._try_restore(), name="trial restore")
            case OwnershipRequest.CANCEL_RESTORE if self._restoring is not None:
                self._restoring.cancel()
            case OwnershipRequest.ASK_VOTERS:
                await self._ask_voters(raft)
            case OwnershipRequest.RENEW:
                await self._renew(me, is_sealed=raft.sealed)
            case OwnershipRequest.PROBE:
                self._core.probed(await self._lease.probe())
            case OwnershipRequest.READ_REVISION:
                revision = await self._revision()
                await self._ask_raft()  # a stop may have sealed the cluster meanwhile
                self._core.revision_read(me, revision)
            case OwnershipRequest.SEAL:
                await self._seal(me.term)
            case OwnershipRequest.RESTORE if self._restoring is None or self._restoring.done():
                self._restoring = self.context.spawn(self._restore(), name="restore")
            case OwnershipRequest.REPORT:
                self._report(raft)

    async def _observe(self, me: Claimant, raft: RaftStatus) -> None:
        try:
            reading = await self._lease.read()
            if heartbeat := self._core.observed(me, raft, reading):
                self._flush()
                self._core.heartbeat_written(await self._lease.put(heartbeat, reading.version), self._now())
        except LostRaceError:
            pass  # another survivor has written its heartbeat first
        except (LeaseRefusedError, BackupError) as error:
            self._core.observation_failed(str(error))
        self._flush()

    async def _ship(self, raft: RaftStatus) -> None:
        """Have the shipper upload all that this server has applied, although the server has no quorum."""
        unshipped = self._core.unshipped
        try:
            tail = await self.context.ref("shipper").ask(ShipTail(), timeout_s=ASK_TIMEOUT_S)
        except AskError as error:
            tail = ShippingStatus(why_not=str(error))
        unshipped.shipped(raft, tail, self._now().boot)

    async def _try_restore(self) -> str:
        """Rehearse the founders' claim and restore without changing anything, and note the outcome in `unshipped`.

        Returns a reason only if the trial could not be made, because the target or Raft did not answer.
        """
        unshipped, cluster_id = self._core.unshipped, self._identity.cluster_id
        try:
            raft, revision = await self._ask_raft(), await self._revision() or 0
            reading, backups = await self._lease.peek(), await recent_backups(self._target)
            self._target.check_key()
            # Only its exception matters here, which says that founders would be refused.
            self._core.dry_run(self._as_founder(), cluster_id, reading, backups)
            # The restore must reach this server's revision. That is not required if the target has gone on with a
            # successor's data, or if this server has not applied its own cluster's restore (`serves`).
            is_latest = raft.serves and not self._core.outlook(None, self._now()).has_successor
            why_not = await why_not_restorable(
                self._target,
                scratch_in(self._config.data_dir),
                state=(cluster_id, revision) if is_latest else None,
            )
        except (TargetError, AskError) as error:
            return str(error)
        except (LeaseRefusedError, BackupError, OSError) as error:
            why_not = str(error)
        unshipped.tried(why_not, self._now().boot)
        return ""

    async def _ask_voters(self, raft: RaftStatus) -> None:
        """Ask the other voters whether they may still serve. If one may, the cluster has not paused."""

        async def ask(address: str) -> None:
            asked_at = self._now()
            with suppress(AskError):
                self._core.voter_answered(await self._ask_server(address, TICK_S / 2), asked_at, self._now())
                self._flush()

        await asyncio.gather(*(ask(peer.address) for peer in raft.peers if peer.voter and peer.id != self._identity.id))

    async def _renew(self, me: Claimant, *, is_sealed: bool) -> None:
        asked_at = self._now()
        try:
            lease, _ = await self._lease.claim(me, keeps_release=is_sealed)
        except (LeaseRefusedError, BackupError) as error:
            self._core.renewal_failed(str(error), is_refused=not isinstance(error, TargetError))
        else:
            self._core.renewed(me, lease, asked_at)

    async def _seal(self, term: int) -> None:
        """Seal a cluster that was replaced. The actor `final` lifts the seal if the cluster gets the lease back."""
        try:
            await self.context.ref("raft").ask(SetSeal(term, "closed"), timeout_s=RAFT_TIMEOUT_S)
        finally:
            self.context.ref("final").tell(Sealed())

    async def _restore(self) -> None:
        with suppress(AskError):  # the next round begins again, if this server still leads
            raft = await self._ask_raft()
            if not (raft.established and raft.restoring):
                return
            restored = await self._restorer.run(self._as_member(raft), self._identity.time_of_day)
            if restored:
                self._report(await self._ask_raft(), restored)

    def _report(self, raft: RaftStatus, restored: OwnershipStatus | None = None) -> None:
        """Update the leader's status, and send it to the other servers. restored: a restore that has just ended."""
        core, now = self._core, self._now()
        told = self._lines.publish(
            raft.peers, now.monotonic, fences=core.fences, restored=restored, succession=core.verdict.succession
        )
        for address, status in told.items():
            self.context.ref(self.context.name, address).tell(replace(status, state=core.state(now).value))

    # --- what the core is told ---

    async def _ask_raft(self) -> RaftStatus:
        """Return Raft's status, and give it to the core as well. Some callers only want the latter."""
        raft: RaftStatus = await self.context.ref("raft").ask(RaftStatusRequest(), timeout_s=RAFT_TIMEOUT_S)
        self._core.raft_answered(raft)
        return raft

    async def _revision(self) -> int | None:
        store = (await self.context.ref("raft").ask(StoreRequest(), timeout_s=RAFT_TIMEOUT_S)).value
        return store["revision"] if store else None

    async def _ask_server(self, address: str, timeout_s: float) -> OwnershipStatus:
        status: OwnershipStatus = await self.context.ref(self.context.name, address).ask(
            OwnershipStatusRequest(), timeout_s=timeout_s
        )
        return status

    def _as_founder(self, cluster_id: str = "") -> Claimant:
        """This server as one of the founders of a new cluster, which has neither a term nor data yet."""
        # These are the cluster's keys for access, not the backup keys. The lease passes only between clusters that
        # share one.
        ring = self._keyring.ring
        keys = tuple(key.fingerprint for key in ring.accepted) if ring else ()
        retired = ring.retired if ring else ()
        name = self._config.cluster_name or self._identity.cluster_name
        app = self._identity.app
        return Claimant(cluster_id, 0, (), keys, app, retired, is_empty=True, cluster_name=name, peers=self._peers)

    def _as_member(self, raft: RaftStatus) -> Claimant:
        return evolve(
            self._as_founder(self._identity.cluster_id),
            term=raft.term,
            servers=tuple(peer.id for peer in raft.peers),
            is_empty=raft.restoring or not raft.peers,
            ships=self._identity.app == STORE,
        )


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
