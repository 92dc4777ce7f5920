"""The actor `mark`: it holds the mark at the target (mark.py) for founders, and then for its cluster while it leads.

A cluster that was founded with a target serves nobody until its leader has restored the latest backup (founding.py).
Other servers hear from the leader what is wrong, so that `health` says it at each of them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, TypeVar

from attrs import evolve
from msgspec.structs import replace

from actors.app import STORE
from actors.backups.founding import end_restore, restore_latest
from actors.backups.lookout import Lookout
from actors.backups.mark import (
    NAME,
    Claimant,
    Mark,
    MarkRefusedError,
    MustWaitError,
    claim,
    decode,
    dns_names,
    how_stranded,
    is_heir,
    needs_listing,
    numbered,
    recorded,
    released,
    with_formers,
)
from actors.backups.mark_messages import (
    Hold,
    News,
    NewsRequest,
    Outlook,
    OutlookRequest,
    Permit,
    Record,
    Release,
    Sealed,
)
from actors.backups.messages import Mistrust, Tail
from actors.backups.shipping import BACKLOG_BYTES_MAX
from actors.backups.tenure import Tenure, is_elsewhere, succeeds, why_replaced
from actors.gossip.messages import FoundingAnswer, MarkOwner, MayFound, ReadMark
from actors.raft.core.messages import LeaderChanged, RaftStatusRequest, SetSeal, StoreRequest, WhoLeads
from actors.raft.status import RaftStatus
from actors.runtime.actor import Actor, AskError, Context, Died, Sender, handles
from storage.backup.catalog import Backup, backups_in
from storage.backup.file_format import BackupError
from storage.backup.segments import FOLDER, SHIPS_FROM_LEVEL, Segment, part_name
from storage.backup.target import LostRaceError, Stored, Target, TargetError
from transport.telemetry.logs import logger
from transport.util.text import escaped

if TYPE_CHECKING:
    from actors.config import NodeConfig
    from actors.identity import Identity
    from actors.keyring.keyring import Keyring

STALE_S: Final = {"local": 12.0, "lan": 30.0, "wan": 30.0}
"""After so long without a renewal the mark is free, by timing profile."""
RENEWALS: Final = 6
"""How often the leader renews it in that time."""
LOOK_S: Final = 1.0
UNCLEARED_LOOK_S: Final = 0.05
RAFT_TIMEOUT_S: Final = 5.0
RACES_MAX: Final = 4
ANSWER_S: Final = 1.0
"""A write that takes longer begins again, so that a lost answer does not use up a stop.  A slow target gets more."""
ANSWER_MAX_S: Final = 4.0
"""Beyond this the target's own patience counts."""

_NO_VERSION: Final = f'"{0:032}"'

T = TypeVar("T")
Change = Callable[[Mark, Sequence[Backup]], Mark]

_log = logger("quorate.backups")


class NotLeaderError(MarkRefusedError):
    """This server does not lead, so it may not write the mark."""


class MarkActor(Actor):
    """Claims, renews and releases the mark.  After a restart it learns all that it needs from the mark and Raft."""

    def __init__(
        self, context: Context, *, identity: Identity, config: NodeConfig, keyring: Keyring, target: Target
    ) -> None:
        super().__init__(context)
        self._identity, self._config, self._keyring = identity, config, keyring
        self._target, self._log_folder = target, target.below(FOLDER)
        self._shipped = 0
        """The last segment that the shipper knows of."""
        self._stale_s = STALE_S[config.timing_profile]
        self._renew_s = self._stale_s / RENEWALS
        self._watch = Lookout(self._stale_s, config.data_dir, str(target))
        self._tenure = Tenure(self._stale_s / 2, is_replaced=self._watch.is_replaced)
        self._leader_address = ""
        self._leader_changed = asyncio.Event()
        self._formers: dict[str, int | None] = {}
        """The former owners to name if the mark is removed."""
        self._peers = dns_names(config.peers, identity.address)
        self._watching: asyncio.Task[None] | None = None
        self._was_led = True
        self._writing = asyncio.Lock()
        self._written: Stored | None = None
        """The mark as this server has last written it; None if it may have changed."""
        self._fences: bool | None = None
        """Whether the target honours the conditions of a put; None until it was probed."""
        self._answer_s = ANSWER_S
        self._reading = asyncio.Lock()
        self._wake = asyncio.Event()
        self._held: Claimant | None = None
        """As what this server has last renewed the mark; None if that has failed."""
        self._held_at = -inf
        self._restoring: asyncio.Task[None] | None = None
        self._mark_trouble = self._restore_trouble = ""
        self._cannot_restore = False
        self._news = News()
        self._news_until = inf
        """When the trouble in it is out of date."""
        self._tells_until = -inf
        self._founders: set[str] = set()
        """The servers of the cluster when this one restored.  Later ones get the present data, so they are not told."""

    async def on_start(self) -> None:
        """Begin to follow Raft."""
        self.context.watch("raft")
        self.context.ref("raft").tell(WhoLeads(subscribe=True))
        self.context.spawn(self._keep(), name="keep the mark")
        self.context.spawn(self._keep_cleared(), name="keep cleared")

    # --- asks ---

    @handles(MayFound)
    async def on_may_found(self, msg: MayFound, sender: Sender) -> FoundingAnswer:
        """Claim the mark for the cluster that is planned."""
        if self._writing.locked():
            # The question is repeated, and must not pile up behind a target that hangs.
            return FoundingAnswer(self._news.trouble or f"{self._target} has not answered yet")
        try:
            await self._write(self._claimant(msg.cluster_id, 0, (), is_empty=True))
        except (MarkRefusedError, BackupError) as error:
            self._news = News(str(error))  # gossip logs it
        else:
            self._news, self._identity.stranded = News(), ""
        self._news_until = self.context.now() + self._renew_s
        return FoundingAnswer(self._news.trouble)

    @handles(ReadMark)
    async def on_read_mark(self, msg: ReadMark, sender: Sender) -> MarkOwner:
        """Tell a founder whose the target is."""
        if self._reading.locked():
            return MarkOwner()  # the target hangs
        me = self._claimant("", 0, (), is_empty=True)
        try:
            found, _, is_free = await self._read(me)
        except (MarkRefusedError, BackupError):
            return MarkOwner()
        self._identity.stranded = "free" if is_free else ""
        if why_not := self._watch.why_not_found(me, found):
            self._news, self._news_until = News(why_not), self.context.now() + self._stale_s / 2
        return MarkOwner([found.cluster_id, *found.servers] if found else [], is_free, why_not)

    @handles(OutlookRequest)
    async def on_outlook_request(self, msg: OutlookRequest, sender: Sender) -> Outlook:
        """Try a founder's claim as if the mark were free.  Nothing is written."""
        me, place = self._claimant("", 0, (), is_empty=True), str(self._target)
        try:
            stored = await self._target.read(NAME)
            found = decode(stored.data, place) if stored else None
            backups = backups_in(await self._target.entries())
            self._target.check_key()
            former = claim(me, found, backups, place, is_stale=True, stale_s=self._stale_s).served
            raft = await self._raft_status()
        except (TargetError, AskError):
            return Outlook()
        except (MarkRefusedError, BackupError):
            return Outlook(is_refused=True)
        if self._watch.why_not_found(me, found) or self._news.cannot_restore:
            return Outlook(is_refused=True)
        if former and former == self._identity.cluster_id:
            return Outlook(is_returning=raft.restoring and bool(backups))
        version = stored.version if stored and found and not (found.restoring or found.released) else None
        return Outlook(is_returning=bool(former or backups) and not raft.serves, owner_version=version)

    @handles(Hold)
    async def on_hold(self, msg: Hold, sender: Sender) -> Permit:
        """Renew the mark, with the number of one more backup."""
        return await self._permit(numbered)

    @handles(Record)
    async def on_record(self, msg: Record, sender: Sender) -> Permit:
        """Renew the mark, with a backup that was uploaded."""

        def record(mark: Mark, backups: Sequence[Backup]) -> Mark:
            backup = next((one for one in backups if one.name == msg.name), None)
            if backup is None:
                raise TargetError(f"{self._target} does not list {msg.name}, which was uploaded")
            return recorded(mark, backup)

        return await self._permit(record)

    @handles(Release)
    async def on_release(self, msg: Release, sender: Sender) -> Permit:
        """Release the mark."""
        return await self._permit(partial(released, is_shipped=msg.is_shipped))

    @handles(NewsRequest)
    def on_news_request(self, msg: NewsRequest, sender: Sender) -> News:
        """What this server knows, or has lately heard from its leader."""
        news = self._news if self.context.now() < self._news_until else replace(self._news, trouble="", warning="")
        return replace(
            news,
            trouble=self._identity.replaced or news.trouble,
            is_cleared=self._is_cleared,
            has_paused=self._tenure.has_paused,
            yields=bool(self._tenure.successor and self._identity.replaced),
        )

    @handles(News)
    def on_news(self, msg: News, sender: Sender) -> None:
        """Take the leader's news."""
        restored = escaped(msg.restored) or self._news.restored
        news = News(escaped(msg.trouble), restored, msg.is_whole, escaped(msg.warning), msg.cannot_restore)
        self._note(replace(news, had_backup=msg.had_backup))
        self._news_until = self.context.now() + self._stale_s

    @handles(Tail)
    def on_tail(self, msg: Tail, sender: Sender) -> None:
        """Note where the log ends, for the next renewal."""
        if sender.is_local:
            self._shipped = msg.number

    @handles(Died)
    def on_raft_died(self, msg: Died, sender: Sender) -> None:
        """Subscribe again and cancel a restore: the restarted Raft actor knows of neither."""
        self.context.ref("raft").tell(WhoLeads(subscribe=True))
        if self._restoring is not None:
            self._restoring.cancel()

    @handles(LeaderChanged)
    def on_leader_changed(self, msg: LeaderChanged, sender: Sender) -> None:
        """A new leader renews the mark at once."""
        self._leader_address = "" if msg.is_me else msg.address
        self._leader_changed.set()
        self._wake.set()

    async def _permit(self, change: Change) -> Permit:
        try:
            me = self._as_leader(raft := await self._raft_status())
            await self._ask_voters(raft)
            if me.is_empty:
                return Permit("this cluster has not restored its backup yet")
            mark, _ = await self._write(me, change)
        except (NotLeaderError, TargetError, AskError) as error:
            return Permit(str(error))
        except (MarkRefusedError, BackupError) as error:
            # The usual advice, another target, would let this cluster serve beside its successor.
            why_not = self._identity.replaced if self._tenure.is_replaced else ""
            return Permit(why_not or str(error), is_refused=True)
        return Permit("", mark.number)

    # --- whether this server may serve ---

    @property
    def _is_cleared(self) -> bool:
        return self._tenure.is_cleared(self.context.boot_now())

    async def _keep_cleared(self) -> None:
        """This is a task of its own, since a renewal may hang."""
        while True:
            self._leader_changed.clear()
            is_led = False
            with suppress(AskError):  # Raft is starting, or the leader is gone
                raft = await self._raft_status()
                is_led = raft.established or bool(self._leader_address and (raft.quorum or not raft.peers))
                self._tenure.look(self.context.boot_now(), is_led=is_led)
                self._share_tenure()
                if self._leader_address and (self._tenure.has_paused or self._news.trouble):
                    await self._ask_leader()
            is_urgent = is_led and not (self._is_cleared or self._identity.replaced)
            with suppress(TimeoutError):
                async with asyncio.timeout(UNCLEARED_LOOK_S if is_urgent else LOOK_S):
                    await self._leader_changed.wait()

    async def _ask_leader(self) -> None:
        asked_at, address = self.context.boot_now(), self._leader_address
        news: News = await self.context.ref(self.context.name, address).ask(NewsRequest(), timeout_s=LOOK_S)
        if address == self._leader_address:
            self._tenure.heard(asked_at, news)
            if news.yields:
                self._identity.replaced = escaped(news.trouble)
            self._share_tenure()

    async def _ask_voters(self, raft: RaftStatus) -> None:
        """A leader's own restart is no pause of its cluster."""

        async def ask(address: str) -> None:
            asked_at = self.context.boot_now()
            with suppress(AskError):
                news = await self.context.ref(self.context.name, address).ask(NewsRequest(), timeout_s=LOOK_S / 2)
                if news.is_cleared and not self._tenure.successor:
                    self._tenure.heard(asked_at, news)
                    self._share_tenure()

        # A server of 0.4.0 always seems to be cleared.
        if not (self._is_cleared or self._tenure.successor or raft.restoring) and raft.level >= SHIPS_FROM_LEVEL:
            others = [one for one in raft.peers if one.id != self._identity.id and one.voter]
            await asyncio.gather(*(ask(one.address) for one in others))

    def _share_tenure(self) -> None:
        self._identity.cleared_until = self._tenure.cleared_until
        self._watch.note_replaced(self._tenure.is_replaced)
        if self._is_cleared:
            self._identity.replaced = ""

    async def _yield_to(self, successor: Mark, me: Claimant) -> None:
        store = (await self.context.ref("raft").ask(StoreRequest(), timeout_s=RAFT_TIMEOUT_S)).value
        why = why_replaced(successor, me, store["revision"] if store else None, str(self._target))
        self._identity.replaced = self._mark_trouble = why
        if not (await self._raft_status()).sealed and self._tenure.is_replaced:
            await self._seal(me.term)

    async def _seal(self, term: int) -> None:
        try:
            await self.context.ref("raft").ask(SetSeal(term, "closed"), timeout_s=RAFT_TIMEOUT_S)
        finally:
            self.context.ref("final").tell(Sealed())

    # --- while no leader of this cluster holds the mark ---

    def _stand_by(self, raft: RaftStatus) -> None:
        """Look at the mark, unless a leader takes care of it.  A short election costs no request."""
        was_led, self._was_led = self._was_led, raft.quorum or not self._identity.cluster_id
        is_stuck = self._is_restore_stuck(raft)
        if raft.quorum and not is_stuck:
            self._identity.stranded = ""
        is_due = is_stuck or not (was_led or self._was_led) or (raft.established and self._mark_trouble)
        if is_due and (self._watching is None or self._watching.done()):
            self._watching = self.context.spawn(self._watch_mark(raft), name="watch the mark")

    def _is_restore_stuck(self, raft: RaftStatus) -> bool:
        """Whether the leader cannot restore.  The owner may have returned, and taken the mark back."""
        return bool(raft.restoring and self._news.trouble and self.context.now() < self._news_until)

    async def _watch_mark(self, raft: RaftStatus) -> None:
        identity, servers = self._identity, tuple(peer.id for peer in raft.peers)
        me = self._claimant(identity.cluster_id, raft.term, servers, is_empty=raft.restoring or not servers)
        try:
            found, version, is_free = await self._read(me)
            identity.stranded = ""
            if found and found.ships and identity.id not in servers and raft.is_newcomer:
                me = evolve(me, is_empty=True)  # it was still catching up, and `recover` refuses it
            if not (self._was_led or self._is_cleared):
                identity.replaced = ""
                if found and succeeds(found, me) and not is_heir(me, found):
                    if not is_elsewhere(found, me):  # else the other servers may never have paused
                        self._meet(found, me, self.context.boot_now())
                    identity.replaced = why_replaced(found, me, None, str(self._target))
            if found is None or self._watch.why_not_found(me, found):
                return
            is_own = found.cluster_id == me.cluster_id
            if not me.is_empty and (not raft.established if is_own else is_heir(me, found)):
                await self._show_life(found, version)
            elif not self._was_led or (self._is_restore_stuck(raft) and not (is_free or found.restoring)):
                identity.stranded = how_stranded(me, found, is_free=is_free)
        except (MarkRefusedError, BackupError, LostRaceError):
            identity.stranded = ""

    async def _show_life(self, found: Mark, version: str | None) -> None:
        """Change a mark whose renewal is overdue, so that founders wait: this server may have unshipped writes."""
        if not found.released and self._watch.unchanged_s >= self._renew_s:
            data = replace(found, leaderless_s=round(found.leaderless_s + self._watch.unchanged_s, 3)).encode()
            version = await self._insist(partial(self._target.put, NAME, data, replaces=version))
            self._watch.is_stale(version, self.context.now(), self.context.now())

    async def _read(self, me: Claimant) -> tuple[Mark | None, str | None, bool]:
        """The mark, its version, and whether it is free at a target that has passed the probe."""
        async with self._reading:
            asked_at = self.context.now()
            try:
                stored = await self._insist(partial(self._target.read, NAME))
            except TargetError:
                self._watch.failed()
                raise
        found, version = (decode(stored.data, str(self._target)), stored.version) if stored else (None, None)
        is_stale = self._watch.see(me, found, version, asked_at, self.context.now())
        return found, version, bool(found and found.fences and (found.released or is_stale))

    # --- the leader's work ---

    async def _keep(self) -> None:
        while True:
            self._wake.clear()
            with suppress(AskError):  # Raft is starting
                await self._look(await self._raft_status())
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S):
                    await self._wake.wait()

    async def _look(self, raft: RaftStatus) -> None:
        self._stand_by(raft)
        if not raft.established:
            if self._restoring is not None:
                self._restoring.cancel()
            if self._news_until == inf:
                self._news_until = self.context.now() + self._renew_s
            self._held, self._restore_trouble = None, ""
            return
        me = self._as_leader(raft)
        await self._ask_voters(raft)
        if me != self._held or self.context.now() >= self._held_at + self._renew_s or not self._is_cleared:
            await self._renew(me, is_sealed=raft.sealed)
        if self._tenure.successor:
            await self._yield_to(self._tenure.successor, me)
        if not me.is_empty:
            self._restore_trouble = ""
        elif self._held and not raft.sealed and (self._restoring is None or self._restoring.done()):
            self._restoring = self.context.spawn(self._restore(), name="restore")
        self._publish(raft)

    async def _renew(self, me: Claimant, *, is_sealed: bool) -> None:
        began = self.context.now()
        try:
            mark, _ = await self._write(me, keeps_release=is_sealed)
        except (MarkRefusedError, BackupError) as error:
            self._held, self._mark_trouble = None, str(error)
        else:
            self._held, self._held_at, self._mark_trouble = me, began, ""
            if self._fences is None:
                with suppress(TargetError):  # the next renewal tries again
                    await self._probe()
            if self._lets_founders_pass and not mark.fences:
                self._held_at = -inf  # founders need the outcome, should this cluster be lost soon

    @property
    def _lets_founders_pass(self) -> bool:
        """A survivor of 0.4.0 shows no life in the mark, so below level 5 a free mark does not prove it dead."""
        return bool(self._fences) and self._identity.level >= SHIPS_FROM_LEVEL

    async def _probe(self) -> None:
        """Put the mark again as it is, under conditions that do not hold.  That needs no other object or right."""

        async def is_taken(data: bytes, version: str | None) -> bool:
            try:
                async with self._target.within(self._answer_s):
                    await self._target.put(NAME, data, replaces=version)
            except LostRaceError:
                return False
            return True

        async with self._writing:
            if self._written is not None:
                data = self._written.data
                # The first create is right if an operator has just removed the mark.
                overwrites = await is_taken(data, None) and await is_taken(data, None)
                self._fences = not (overwrites or await is_taken(data, _NO_VERSION))

    async def _restore(self) -> None:
        """Restore the latest backup and open the store, or pause after a failure."""
        raft = self.context.ref("raft")
        try:
            me = self._as_leader(await self._raft_status())
            if not me.is_empty:
                return
            mark, backups = await self._write(me)
            if backups and not self._restore_trouble:
                _log.info("restoring %s from %s", backups[-1].name, self._target)
            done = await restore_latest(
                raft,
                me,
                self._target,
                backups,
                self._config.data_dir,
                has_ended=mark.ended,
                reaches=mark.shipped,
                time_of_day=self._identity.time_of_day,
            )
            restored = evolve(me, restored=backups[-1].name if backups else "")
            await self._write(restored, lambda mark, _: with_formers(mark, done.source))
            if me.ships and done.takeover and not await self._insist(partial(self._fence, done.takeover)):
                _log.info("the log at %s has grown during the restore, which begins again", self._target)
                return
            await end_restore(raft, me.term)
            self._restore_trouble = ""
            status = await self._raft_status()
            self._founders = {peer.id for peer in status.peers}
            self._publish(status, done.news)
        except (NotLeaderError, AskError):
            return  # the next look begins again, if this server still leads
        except (MarkRefusedError, BackupError) as error:
            self._restore_trouble = str(error)
            self._cannot_restore = not isinstance(error, TargetError | MustWaitError)
            # Another download of a large, damaged backup is dear.
            await asyncio.sleep(self._renew_s if isinstance(error, TargetError) else self._stale_s / 2)

    async def _fence(self, takeover: Segment) -> bool:
        """Create the next segment, so that no former owner can.  Returns False if one was first."""
        name, data = part_name(takeover.number), takeover.encode()
        try:
            await self._log_folder.put(name, data, replaces=None)
        except LostRaceError:
            found = await self._log_folder.read(name, BACKLOG_BYTES_MAX)
            return found is not None and found.data == data
        return True

    def _publish(self, raft: RaftStatus, restored: News | None = None) -> None:
        """Note how things stand.  Other servers are told while there is trouble, and for a while after a change."""
        before = self._news
        warning = ""
        if self._fences is False:
            warning = (
                f"the target {self._target} ignores the conditions of a put: backups go on, but two clusters can take "
                "it at once, and a former leader can overwrite later changes there; use a service that honours "
                "If-Match and If-None-Match"
            )
        self._note(replace(restored or before, trouble=self._mark_trouble or self._restore_trouble, warning=warning))
        self._news = replace(self._news, cannot_restore=self._cannot_restore and bool(self._restore_trouble))
        self._news_until = inf
        if self._news != before or self._news.trouble or warning:
            self._tells_until = self.context.now() + self._stale_s  # a founder may join late
        if self.context.now() < self._tells_until:
            for peer in raft.peers:
                if peer.id != self._identity.id:
                    news = self._news if peer.id in self._founders else replace(self._news, restored="")
                    self.context.ref(self.context.name, peer.address).tell(news)

    def _note(self, news: News) -> None:
        if news.trouble and news.trouble != self._news.trouble:
            _log.warning("%s", news.trouble)
        if news.warning and news.warning != self._news.warning:
            _log.warning("%s", news.warning)
        if news.restored != self._news.restored:
            _log.log(logging.INFO if news.is_whole else logging.WARNING, "%s", news.restored)
        self._news = news

    # --- Raft and the target ---

    async def _raft_status(self) -> RaftStatus:
        status: RaftStatus = await self.context.ref("raft").ask(RaftStatusRequest(), timeout_s=RAFT_TIMEOUT_S)
        return status

    def _as_leader(self, raft: RaftStatus) -> Claimant:
        if not raft.established:
            raise NotLeaderError("this server does not lead")
        servers = tuple(peer.id for peer in raft.peers)
        me = self._claimant(self._identity.cluster_id, raft.term, servers, is_empty=raft.restoring)
        return evolve(me, ships=me.app == STORE and raft.level >= SHIPS_FROM_LEVEL)

    def _claimant(self, cluster_id: str, term: int, servers: tuple[str, ...], *, is_empty: bool) -> Claimant:
        ring = self._keyring.ring
        keys = tuple(key.fingerprint for key in ring.accepted) if ring else ()
        retired, name = ring.retired if ring else (), self._config.cluster_name or self._identity.cluster_name
        app, peers = self._identity.app, self._peers
        return Claimant(cluster_id, term, servers, keys, app, retired, is_empty, cluster_name=name, peers=peers)

    async def _write(
        self, me: Claimant, change: Change | None = None, *, keeps_release: bool = False
    ) -> tuple[Mark, list[Backup]]:
        """Claim or renew the mark, with a change.  Returns it, and the backups if they were listed."""
        async with self._writing:
            try:
                for _ in range(RACES_MAX):
                    with suppress(LostRaceError):
                        return await self._insist(partial(self._try_write, me, change, keeps_release=keeps_release))
            except TargetError:
                self._watch.failed()
                raise
        raise MustWaitError(f"others keep writing {NAME} at {self._target}")

    async def _insist(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat an attempt that gets no answer, each time with twice the patience."""
        while True:
            began = self.context.now()
            try:
                async with asyncio.timeout(self._answer_s if self._answer_s <= ANSWER_MAX_S else None):
                    outcome = await attempt()
            except TimeoutError:
                self._answer_s *= 2
            else:
                self._answer_s = max(ANSWER_S, 4 * (self.context.now() - began))
                return outcome

    async def _try_write(
        self, me: Claimant, change: Change | None, *, keeps_release: bool
    ) -> tuple[Mark, list[Backup]]:
        place, asked_at, began = str(self._target), self.context.now(), self.context.boot_now()
        stored, self._written = self._written, None
        # Where conditions hold, the put itself shows whether the mark has changed.
        if not (stored and self._fences) or me.is_empty or keeps_release:
            stored = await self._target.read(NAME)
        version = stored.version if stored else None
        found = decode(stored.data, place) if stored else None
        is_stale = self._watch.see(me, found, version, asked_at, self.context.now())
        if found and not me.is_empty:
            if found.cluster_id != me.cluster_id:
                self._meet(found, me, began)
            is_stale = found.leaderless_s + self._watch.unchanged_s >= self._stale_s
        self._check_watched(me, found, place)
        if found and found.cluster_id == me.cluster_id and (not me.term or (found.released and keeps_release)):
            return found, []  # another founder was first, or the cluster is ending
        if me.ships and not me.is_empty and (found is None or found.cluster_id != me.cluster_id):
            self.context.ref("shipper").tell(Mistrust(f"{NAME} was missing, or another cluster's"))
        backups = backups_in(await self._target.entries()) if change or needs_listing(me, found) else []
        if me.is_empty:
            self._target.check_key()
        mark = claim(me, found, backups, place, is_stale=is_stale, stale_s=self._stale_s)
        if me.is_empty and not backups and (why := self._target.why_no_first_start()):
            raise MarkRefusedError(why)
        mark = change(mark, backups) if change else mark
        mark = replace(mark, shipped=self._shipped or mark.shipped)
        if self._fences is not None:
            mark = replace(mark, fences=self._lets_founders_pass)
        if found is None:
            mark = with_formers(mark, self._formers)
        data = mark.encode()
        self._written = Stored(data, await self._target.put(NAME, data, replaces=version))
        self._formers = mark.formers
        if me.term:
            self._tenure.renewed(began)
            self._share_tenure()
        return mark, backups

    def _check_watched(self, me: Claimant, found: Mark | None, place: str) -> None:
        """Raise MarkRefusedError if what this server has seen earlier speaks against its claim."""
        if found and (me.is_empty or is_heir(me, found)) and (why := self._watch.why_not_found(me, found)):
            raise MarkRefusedError(why)
        if found is None and self._tenure.is_replaced and self._watch.unchanged_s < self._stale_s / 2:
            raise MustWaitError(f"{place} has no {NAME}: waiting to see if the successor lives and writes it")

    def _meet(self, other: Mark, me: Claimant, asked_at: float) -> None:
        self._tenure.found(asked_at, self.context.boot_now(), me, other)
        self._share_tenure()
        if succeeds(other, me):
            # If this cluster takes the target back, the other is the one that was replaced.
            self._formers = other.formers | {other.cluster_id: None}
