"""On the leader, this actor makes scheduled backups if the store has changed, and prunes old backups.

A new leader learns everything that it needs from the file names at the target (storage/backup/catalog.py). The other
servers only ask the leader for its status, so that `health` gives the same answer everywhere. Clients' writes never
wait for this actor.

One backup (`_store`) takes these steps. The actor asks the shipper where the target's log ends, gets a number for the
base from the ownership lease, and waits until its copy of the store is up to date. It then writes the store into a
temporary file (spool.py), and uploads that file unless the latest base has the same content. Finally it records the
base in the lease.

A backup is also made ahead of the schedule if the log has a gap, if the backup key has changed, or if the target cannot
be restored. And final.py asks for the final backup of a cluster that stops. Pruning is the work of a `Compaction`
(compaction.py), for which this actor is the `CompactionHost`.
"""

import asyncio
import time
from contextlib import suppress
from functools import partial
from io import BytesIO
from typing import Final

from msgspec.structs import replace

from actors.config import NodeConfig
from actors.edge.backups.compaction import Compaction, policy_of
from actors.edge.backups.lease_messages import ASK_TIMEOUT_S as LEASE_TIMEOUT_S
from actors.edge.backups.lease_messages import HoldLease, OwnershipStatusRequest, Permit, RecordBackup
from actors.edge.backups.messages import (
    AbortBackups,
    BackUp,
    BackupKeyChanged,
    BackupStatus,
    BackupStatusRequest,
    BaseUploaded,
    ShippingStatus,
    ShipTail,
)
from actors.edge.backups.restorable import why_not_restorable
from actors.edge.backups.schedule import first_wait_s, next_wait_s, retry_wait_s
from actors.edge.backups.spool import LocalReplica, SpooledBackup, StatePosition, scratch_in
from actors.raft.core.messages import LeaderChanged, WhoLeads
from actors.runtime.actor import Actor, AskError, Context, Died, Sender, handles
from actors.shared.app import STORE
from actors.shared.identity import Identity
from storage.backup.catalog import Backup, name_of, recent_backups
from storage.backup.file_format import BackupError, BackupReader
from storage.backup.target import HEDGE_S, SMALL_BYTES_MAX, Target, TargetError, hedged, in_thread
from transport.errors import QuorateError
from transport.telemetry.logs import logger
from transport.util.text import amount
from transport.wire import Json

ASK_LEADER_EVERY_S: Final = 2.0
OUTAGE_CHECK_S: Final = 1.0
HELD_BACK_S: Final = 0.25
"""How soon a leader looks again whether its cluster is still being restored, or sealed."""
UNCHANGED_SEGMENTS_MAX: Final = 4096
"""Taking and releasing locks adds segments to the log, although the store counts as unchanged. Once so many segments
follow the latest base, a new base is made anyway, so that a restore need not read them all."""

_log = logger("quorate.backups")


class BackupsActor(Actor):
    """Makes one backup at a time."""

    def __init__(self, context: Context, *, identity: Identity, config: NodeConfig, target: Target) -> None:
        super().__init__(context)
        self._identity, self._config, self._target = identity, config, target
        self._copy = LocalReplica(context, identity, config.data_dir)
        self._leader = LeaderChanged(term=0, leader="", address="", is_me=False, ready=False)
        """Raft's latest news. `ready` means that this server leads, and has committed an entry of its term."""
        self._status = BackupStatus(str(target))
        self._schedule: asyncio.Task[None] | None = None
        """The task that makes the scheduled backups; None on a follower."""
        self._asked: set[asyncio.Timeout] = set()
        """One `asyncio.Timeout` for each BackUp in progress. They have no deadline, and serve only as handles by which
        AbortBackups cancels those backups."""
        self._one_at_a_time = asyncio.Lock()
        self._whole: Backup | None = None
        """The latest base that is known to be undamaged, because this server has uploaded or verified it."""
        self._saved: tuple[StatePosition, str] | None = None
        """The position of the state when it was last spooled, and the digest of its content then."""
        self._recorded = ""
        """The name of the base that this server has last recorded in the ownership lease."""
        self._awaited_base = 0
        """The least `log_from` that a base needs to repair the log's gap, as the shipper has reported it; 0 without a
        gap."""
        self._is_due = asyncio.Event()
        """Setting this makes the schedule back up now."""
        self._is_storing = False
        """Whether a backup is being spooled or uploaded."""
        self._is_leader_silent = False
        """Whether the leader has not answered for its status, as happens if it runs without --backup-to. The status
        then shows this server's own figures of shipping."""
        self._compaction: tuple[Compaction, asyncio.Task[None]] | None = None
        """On the leader, the compaction and the task that runs it."""
        self._outdated = ""
        """The name of a base that has to be made again, because it is not encrypted with the backup key in use."""
        self._unsound = 0
        """The highest number of a base when the target was last found unrestorable. Only a later base counts as up to
        date."""

    async def on_start(self) -> None:
        """Ask who leads."""
        self.context.watch("raft")
        self.context.ref("raft").tell(WhoLeads(subscribe=True))
        self.context.spawn(self._follow(), name="follow")
        self.context.spawn(self._retry_after_outages(), name="retry after outages")

    @handles(Died)
    def _on_raft_died(self, msg: Died, sender: Sender) -> None:
        self._on_leader(LeaderChanged(term=0, leader="", address="", is_me=False, ready=False), sender)
        self.context.ref("raft").tell(WhoLeads(subscribe=True))

    @handles(LeaderChanged)
    def _on_leader(self, msg: LeaderChanged, sender: Sender) -> None:
        self._leader = msg
        if msg.is_me and not self._config.backup_key:
            # These warnings came from the previous leader. Without a key, this server's `backup_key` would never
            # replace them.
            self._status = replace(self._status, key_warnings=[])
        self._set_compaction(leads=msg.ready)
        if not msg.ready:
            # If the cluster ships, a base that is being stored may finish although this server no longer leads, because
            # the log leads on from that base all the same. Otherwise a base that takes longer than each leadership
            # would never be made.
            if not (self._is_storing and self._ships):
                self._end_schedule()
        elif self._schedule is None:
            self._begin_schedule()

    @handles(ShippingStatus)
    def _on_tail(self, msg: ShippingStatus, sender: Sender) -> None:
        """Take the local shipper's report.

        A new gap makes a base due. The figures go into the status, unless this server is a follower that copies its
        leader's status.
        """
        if not sender.is_local:
            return
        if msg.awaits_base > self._awaited_base:
            self._is_due.set()
        elif not msg.awaits_base:
            self._is_due.clear()
        self._awaited_base = msg.awaits_base
        if self._leader.is_me or not self._leader.address or self._is_leader_silent:
            self._status = replace(
                self._status,
                ships=msg.ships,
                shipped_revision=msg.revision,
                unshipped_s=msg.unshipped_s,
                ship_error=msg.why_not,
            )

    @property
    def _ships(self) -> bool:
        """Whether the changes between bases are shipped, which only the key-value store can do."""
        return self._identity.app == STORE

    @handles(BackupKeyChanged)
    def _on_key_news(self, msg: BackupKeyChanged, sender: Sender) -> None:
        if sender.is_local:
            self._status, self._outdated = replace(self._status, key_warnings=msg.warnings), msg.outdated
            # This message comes every second, so it must not cut short the pause after a failure, or queue a second
            # backup.
            if msg.outdated and not (self._status.error or self._one_at_a_time.locked()):
                self._is_due.set()

    @handles(BackupStatusRequest)
    def _on_status(self, msg: BackupStatusRequest, sender: Sender) -> BackupStatus:
        return self._status

    @handles(BackUp)
    async def _on_back_up(self, msg: BackUp, sender: Sender) -> Json:
        if not sender.is_local:
            return Json("only this server's own actors can ask for a backup")
        try:
            async with asyncio.timeout(None) as limit:
                self._asked.add(limit)
                await self.back_up(msg.final)
        except TimeoutError:
            return Json("the backup was interrupted")
        except BackupError as error:
            return Json(str(error))
        finally:
            self._asked.discard(limit)
        return Json("")

    @handles(AbortBackups)
    def _on_break_off(self, msg: AbortBackups, sender: Sender) -> None:
        """Cancel all backups. Those that were asked for end by their time limits, which are moved into the past."""
        if not sender.is_local:
            return
        while self._asked:
            self._asked.pop().reschedule(0)
        self._end_schedule()
        if self._leader.ready:
            self._begin_schedule()  # The cluster is sealed, so the new schedule makes no backup until that is lifted.

    async def _follow(self) -> None:
        """On a follower, keep a copy of the leader's status."""
        while True:
            await asyncio.sleep(ASK_LEADER_EVERY_S)
            leader = self._leader
            if leader.address and not leader.is_me:
                status = None
                with suppress(AskError):
                    there = self.context.ref(self.context.name, leader.address)
                    status = await there.ask(BackupStatusRequest(), timeout_s=ASK_LEADER_EVERY_S)
                    self._status = status if self._leader == leader else self._status
                self._is_leader_silent = status is None

    async def _retry_after_outages(self) -> None:
        """Retry a failed backup or pruning as soon as an outage of the target ends.

        The lease's renewals and the shipping use the target all the time, so their errors show when it is back. Without
        this, the warning in `health` would stay until the next regular retry.
        """
        was_away = False
        while True:
            await asyncio.sleep(OUTAGE_CHECK_S)
            if not (self._compaction and (self._status.error or self._status.upkeep_error)):
                was_away = False
                continue
            with suppress(AskError):
                lease = await self.context.ref("mark").ask(OwnershipStatusRequest(), timeout_s=LEASE_TIMEOUT_S)
                is_away = bool(lease.error or self._status.ship_error)
                if was_away and not is_away:
                    self._retry_now()
                was_away = is_away

    def _retry_now(self) -> None:
        if self._status.error:
            self._is_due.set()
        if self._compaction:
            self._compaction[0].wake()

    # --- the schedule ---

    def _begin_schedule(self) -> None:
        self._schedule = self.context.spawn(self._keep_schedule(), name="schedule")

    def _end_schedule(self) -> None:
        if self._schedule is not None:
            self._schedule.cancel()
            self._schedule = None

    async def _keep_schedule(self) -> None:
        """Back up whenever a backup is due, for as long as this server leads.

        The first pass (`is_new`) makes no backup, but works out from the latest base when one is due. The schedule
        begins again in that way after a restore or a seal, during which it makes no backups.
        """
        every_s, failures, is_new = self._config.backup_every, 0, True
        while True:
            began = self.context.now()
            self._is_due.clear()
            try:
                if await self._copy.is_held_back():
                    wait_s, is_new = HELD_BACK_S, True
                elif is_new:
                    latest, now = next(reversed(await self._list()), None), self._identity.time_of_day()
                    wait_s = first_wait_s(latest, self._identity.cluster_id, every_s, now, ships=self._ships)
                    # The status was copied from the previous leader. If its last backup failed, only another backup can
                    # show that the fault is over. An open gap needs a base at once too.
                    if self._status.error or self._awaited_base:
                        wait_s = 0.0
                    is_new = False
                else:
                    await self.back_up(final=False)
                    failures, wait_s = 0, next_wait_s(every_s, self.context.now() - began)
            except (BackupError, AskError) as error:
                if self._leader.ready:
                    self._note_error(str(error))
                failures += 1
                wait_s = retry_wait_s(every_s, failures)
            # `_on_leader` has let this task finish a base after the leadership ended, so the task has to end itself.
            if not self._leader.ready:
                self._schedule = None
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._is_due.wait()

    def _note_error(self, error: str) -> None:
        if error and not self._status.error:
            _log.warning("backups fail and will be retried: %s", error)
        elif self._status.error and not error:
            _log.info("backups to %s are working again", self._target)
        self._status = replace(self._status, error=error)

    # --- merging and pruning ---

    def _set_compaction(self, *, leads: bool) -> None:
        if leads and self._compaction is None:
            compaction = Compaction(
                self, self._target, self._identity.cluster_id, policy_of(self._config), self.context.now
            )
            self._compaction = compaction, self.context.spawn(compaction.run(), name="compaction")
        elif self._compaction and not leads:
            self._compaction[1].cancel()
            self._compaction = None

    async def is_in_doubt(self) -> bool:
        """Whether this server's copy may be damaged."""
        return await self._copy.is_in_doubt()

    def shipped_revision(self) -> int:
        """The last revision in the target's log."""
        return self._status.shipped_revision

    async def rehearse(self) -> str:
        """Run a trial restore, and return why it fails, or "". A fault of the local disk does not count."""
        folder = self._config.data_dir
        try:
            return await why_not_restorable(self._target, scratch_in(folder))
        except OSError as error:
            _log.warning("cannot run a trial restore in %s: %s", folder, error.strerror or error)
            return ""

    def need_base(self, above: int) -> None:
        """Back up now, even an unchanged store, unless there is a base with a higher number than this."""
        self._unsound = above
        self._is_due.set()

    def warn(self, warning: str, *, unrestorable: bool) -> None:
        """Show the compaction's warning in `health`; "" ends it."""
        if warning and (not self._status.upkeep_error or unrestorable != self._status.unrestorable):
            _log.warning("%s", warning)
        self._status = replace(self._status, upkeep_error=warning, unrestorable=unrestorable)

    # --- one backup ---

    async def back_up(self, final: bool) -> None:
        """Have the target hold every write that was acknowledged before this call. Raises BackupError.

        A final backup cancels a scheduled one, is written even if nothing has changed, and starts no pruning. This
        method has no time limit of its own.

        A copy of the store that is in doubt is uploaded too, with a flag. But founders will not restore it, so a final
        backup then raises.
        """
        if final:
            self._end_schedule()
        try:
            async with self._one_at_a_time:
                latest = await self._store(final=final)
                # If the lease's file is deleted, the name of the latest base goes with it. A cluster that ships then
                # makes a new base anyway, so it records each base only once. Other clusters record it after every
                # backup.
                if latest.name != self._recorded or not self._ships:
                    await self._ask_lease(RecordBackup(latest.name))
                    self._recorded = latest.name
                if self._compaction and not final:
                    self._compaction[0].note_base(latest.name)
                if final and latest.is_in_doubt:
                    raise BackupError(
                        f"{latest.name} was made from a copy of the store that is in doubt, so a new cluster will not "
                        "restore it"
                    )
        except BackupError:
            raise
        except (QuorateError, AskError) as error:
            raise BackupError(f"this server cannot make a backup: {error}") from None
        except Exception as error:
            # Repeated crashes of this actor would end the server, which is worse than having no backup.
            _log.exception("a backup has failed unexpectedly")
            raise BackupError(f"this server cannot make a backup: {type(error).__name__}; see its log") from None
        finally:
            if final and self._leader.ready and not self.context.has_ended:
                # The new schedule backs up as soon as the seal is lifted. Otherwise the latest base would still be
                # marked as final, and pass for complete, while the cluster takes writes again.
                self._end_schedule()
                self._begin_schedule()
        self._note_error("")

    async def _store(self, *, final: bool) -> Backup:
        """Upload a base unless the latest one is up to date, and return the base that holds the present state."""
        if not final and await self._copy.is_held_back():
            raise BackupError("the cluster is being restored, or has been sealed for its final backup")
        if self._ships and not final:
            # A new leader ships nothing until it has applied Raft's log, and its first segment may be a gap. A base
            # from before that gap would have to be made again.
            await self._copy.catch_up(final=False)
        # `tail.number` is the last segment of the target's log. It is noted before the store is read, so that the base
        # contains all changes up to that segment.
        tail = (
            await self.context.ref("shipper").ask(ShipTail(), timeout_s=LEASE_TIMEOUT_S)
            if self._ships
            else ShippingStatus()
        )
        # The base's number is taken before the store is read too, so that a higher number always has a later state. It
        # comes from the lease and not from the listing, which may already show the bases of a cluster that has replaced
        # this one.
        permit, backups = await self._ask_lease(HoldLease()), await self._list(final=final)
        self._target.check_key()  # The listing has shown which backup key the target needs. Fail now if it is missing.
        began_at, position = time.time(), await self._copy.catch_up(final=final)
        final = final and not position.doubt
        # The latest base can stand in for a new one only if it repairs any gap, and the log after it is not too long.
        needed = max(tail.awaits_base, tail.number - UNCHANGED_SEGMENTS_MAX)
        latest = backups[-1] if backups and not final and backups[-1].log_from >= needed else None
        # If the state has not moved since it was last read, its digest is known, and the store need not be read again.
        if not (latest and self._saved and self._saved[0] == position and await self._holds(latest, *self._saved)):
            self._is_storing = True
            # Only spooling the store gives its digest, which may then show that the latest base will do after all.
            try:
                async with self._copy.spooled(position, final=final) as spool:
                    self._saved = position, spool.digest
                    if not (latest and await self._holds(latest, *self._saved)):
                        latest = await self._upload(spool, permit.number, tail.number + 1 if tail.number else 0)
            finally:
                self._is_storing = False
        if not position.doubt:  # A base in doubt must not silence the alert about missing backups.
            self._status = replace(self._status, current_at=began_at)
        return latest

    async def _holds(self, backup: Backup, position: StatePosition, digest: str) -> bool:
        """Whether an existing base can stand in for a new one of the state with this digest.

        The base must have the same content and flag of doubt, be this cluster's, and be undamaged. A final base never
        will do, because it would pass for complete while the cluster takes writes.
        """
        if backup.name == self._outdated or backup.number <= self._unsound:
            return False
        # At an encrypted target, names have a keyed form of the digest.
        digest = await self._target.digest_for_name(digest)
        is_alike = (backup.digest, backup.is_in_doubt, backup.is_final) == (digest, bool(position.doubt), False)
        return is_alike and backup.is_of(self._identity.cluster_id) and await self._is_whole(backup)

    async def _is_whole(self, backup: Backup) -> bool:
        """Download and verify a backup, once.  Otherwise a damaged one of an idle store would stay the latest."""
        if backup != self._whole:
            async with self._copy.scratch_file() as file:
                async with self._target.transfer_of(backup.entry.size):
                    await self._target.download(backup.name, file)
                try:
                    await in_thread(lambda: BackupReader(file, backup.name).check())
                except BackupError as error:
                    _log.warning("making a new backup, because %s", error)
                    return False
            self._whole = backup
        return True

    async def _upload(self, spool: SpooledBackup, number: int, log_from: int) -> Backup:
        """Verify the spool, upload it as the base with this number, and check that the target lists all of it."""
        await in_thread(spool.check)
        name = name_of(spool.head, number, await self._target.digest_for_name(spool.digest), log_from=log_from)
        size = self._target.stored_size(spool.size)
        async with self._target.transfer_of(spool.size):
            await (self._upload_final(name, spool) if spool.head.final else self._target.upload(name, spool.file))
        stored = next((backup for backup in await self._list(final=spool.head.final) if backup.name == name), None)
        if stored is None or stored.entry.size != size:
            raise TargetError(
                f"{self._target} accepted the upload of {name}, but does not list the file with its full size of "
                f"{size} bytes"
            )
        self._whole = stored
        _log.info("backed up revision %d, %s, to %s/%s", spool.head.revision, amount(spool.size), self._target, name)
        if spool.head.doubt:
            _log.warning("the backup is marked as in doubt: %s", spool.head.doubt)
        return stored

    async def _upload_final(self, name: str, spool: SpooledBackup) -> None:
        """Upload a final backup, for which there is no time to wait for an answer that may be lost.

        A small file is sent again while no answer comes (`hedged`). A large file is sent once, and counts as stored as
        soon as a listing shows it.
        """
        if spool.size <= SMALL_BYTES_MAX:
            spool.file.seek(0)
            data = await in_thread(spool.file.read)
            await hedged(lambda: self._target.upload(name, BytesIO(data)))
            return
        upload = asyncio.create_task(self._target.upload(name, spool.file))
        try:
            while not (await asyncio.wait([upload], timeout=HEDGE_S))[0]:
                with suppress(TargetError):
                    if any(backup.name == name for backup in await hedged(partial(recent_backups, self._target))):
                        return
            upload.result()
        finally:
            upload.cancel()

    async def _list(self, *, final: bool = False) -> list[Backup]:
        """List the latest bases, update the status from them, and tell the shipper about this cluster's latest base.

        For a final backup, a slow request is sent again. A base `is_good` unless it is marked as in doubt or stale.
        """
        listing = partial(recent_backups, self._target)
        backups = await (hedged(listing) if final else listing())
        name, made_at = (backups[-1].name, backups[-1].made_at) if backups else ("", 0.0)
        self._status = replace(self._status, target=str(self._target), latest=name, latest_at=made_at)
        if backups and backups[-1].is_good and not self._status.current_at:
            # After a restart, the next backup may be a day away. Until then the latest base's time stands in for
            # `current_at`, so that no alert calls the backups missing.
            self._status = replace(self._status, current_at=min(made_at, time.time()))
        own = (backup.log_from for backup in backups if backup.is_good and backup.is_of(self._identity.cluster_id))
        # The shipper may be waiting for this base to repair a gap.
        if log_from := max(own, default=0):
            self.context.ref("shipper").tell(BaseUploaded(log_from))
        return backups

    async def _ask_lease(self, question: HoldLease | RecordBackup) -> Permit:
        """Raises BackupError unless this cluster owns the target."""
        permit: Permit = await self.context.ref("mark").ask(question, timeout_s=LEASE_TIMEOUT_S)
        if permit.why_not:
            raise BackupError(permit.why_not)
        return permit
