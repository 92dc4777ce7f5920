"""The actor `shipper` uploads the store's changes to the target's log, by the rules of the pure core in shipping.py.

It runs on every server that has --backup-to. Clients' writes never wait for it, and it never waits for a whole backup.
It has three tasks:

- `_keep_cutting` asks Raft for a cut about once a second, and gives it to the core.
- `_keep_shipping` carries out the core's steps at the target, such as finding the log's end or uploading a segment.
- `_follow` asks the leader what it has shipped. A follower keeps its change sets until they are shipped, in case it
  becomes the leader.

With `ShipTail`, other actors ask it to ship at once all that this server has applied. For a recovery, the actor also
says whether the target is ahead of this server (`IsTargetAhead`). And it ships the uncommitted writes of a survivor
that is about to give up its data (`HandOverLog`).

`self._core.server` says how this server stood at the last cut: `ships` if it runs the key-value store, `serves` if that
store has been restored too, and `leads` if it is a leader that has applied an entry of its term.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from math import inf
from typing import Final

from msgspec.structs import replace

from actors.config import NodeConfig
from actors.edge.backups.lease_messages import ASK_TIMEOUT_S as LEASE_TIMEOUT_S
from actors.edge.backups.lease_messages import HoldLease, Permit
from actors.edge.backups.messages import (
    BaseUploaded,
    HandOverLog,
    IsTargetAhead,
    ShippingStatus,
    ShippingStatusRequest,
    ShipTail,
    TargetChanged,
)
from actors.edge.backups.recovery_point import NOT_COMPARABLE, recovery_point_of
from actors.edge.backups.shipping import (
    BACKLOG_BYTES_MAX,
    BACKLOG_BYTES_MIN,
    ConfirmOwnership,
    FindLogEnd,
    LogEnd,
    ReadHistory,
    Shipping,
    Step,
)
from actors.edge.backups.spool import ASK_TIMEOUT_S, LocalReplica
from actors.edge.backups.uncommitted import NoSegment, next_segment
from actors.raft.apply.changes import ChangeBatch, ChangeBatchRequest, ChangesWaiting, Preview, PreviewRequest
from actors.raft.core.messages import LeaderChanged, WhoLeads
from actors.runtime.actor import Actor, AskError, Context, Died, Sender, handles
from actors.shared.identity import Identity
from storage.backup.catalog import listing_hints, recent_backups
from storage.backup.encryption import LostKeyError
from storage.backup.file_format import BackupError
from storage.backup.segments import FOLDER, LogError, Part, Segment, part_name, parts_in, segments_in
from storage.backup.target import PAGE_NAMES, LostRaceError, Target, TargetError, in_thread
from transport.errors import QuorateError
from transport.telemetry.logs import logger
from transport.wire import Json

CUT_EVERY_S: Final = 1.0
"""The longest time between cuts, whatever --ship-every is. A restore takes whole change sets, so it can go to any
second."""
STARTING_S: Final = 0.25
"""How soon it cuts again while the cluster restores, or a new leader catches up."""
ANSWER_S: Final = 1.0
"""The least time limit of a request to the target. It doubles after each slow failure."""
ANSWER_MAX_S: Final = 16.0
"""Once the patience has grown beyond this, only the target's own time limits apply."""
SLOW_BYTES_PER_S: Final = 2 << 20
"""A request gets the patience once more for each so many bytes that it carries."""

_log = logger("quorate.backups")


class ShipperActor(Actor):
    """Ships this server's changes while it leads, or when it is asked to."""

    def __init__(self, context: Context, *, identity: Identity, config: NodeConfig, target: Target) -> None:
        super().__init__(context)
        self._target, self._folder = target, target.below(FOLDER)
        self._identity = identity
        self._copy = LocalReplica(context, identity, config.data_dir)
        self._core = Shipping(config.ship_every, min(max(BACKLOG_BYTES_MIN, config.history_bytes), BACKLOG_BYTES_MAX))
        self._cut_every_s = min(config.ship_every, CUT_EVERY_S)
        self._leader = LeaderChanged(term=0, leader="", address="", is_me=False, ready=False)
        self._cutting = asyncio.Lock()
        self._cut_is_due, self._step_is_due = asyncio.Event(), asyncio.Event()
        self._askers: list[tuple[int, asyncio.Future[ShippingStatus]]] = []
        """The ShipTail requests that wait for their answer, each with the revision that has to be shipped first."""
        self._answer_s, self._is_slow = ANSWER_S, False
        """The present patience with a request, and whether the last request has failed after a long wait."""
        self._just_stored: LogEnd | None = None
        """The log's end if the previous step stored a segment. If the core then asks for the log's end, `_find` still
        lists the log, but need not read that segment back."""
        self._preview: Preview | None = None
        """The changes that this server's uncommitted entries would make. They are kept for the next attempt, because a
        preview is expensive: Raft may have to apply those entries, and then restart to undo that."""
        self._is_failing = False
        """Whether a failure has been logged, and no upload has worked since."""

    async def on_start(self) -> None:
        """Begin, and ask who leads."""
        self.context.watch("raft")
        self.context.ref("raft").tell(WhoLeads(subscribe=True))
        self.context.spawn(self._keep_cutting(), name="cut")
        self.context.spawn(self._keep_shipping(), name="ship")
        self.context.spawn(self._follow(), name="follow")

    @handles(Died)
    def _on_raft_died(self, msg: Died, sender: Sender) -> None:
        self.context.ref("raft").tell(WhoLeads(subscribe=True))

    @handles(LeaderChanged)
    def _on_leader(self, msg: LeaderChanged, sender: Sender) -> None:
        self._leader = msg
        if msg.leader:  # A leader will commit or replace the uncommitted entries.
            self._preview = None
        self._cut_is_due.set()

    @handles(ChangesWaiting)
    def _on_cut_now(self, msg: ChangesWaiting, sender: Sender) -> None:
        self._cut_is_due.set()

    @handles(TargetChanged)
    def _on_target_changed(self, msg: TargetChanged, sender: Sender) -> None:
        if sender.is_local:
            self._core.force_gap(msg.why)

    @handles(BaseUploaded)
    def _on_base_uploaded(self, msg: BaseUploaded, sender: Sender) -> None:
        if sender.is_local:
            self._core.base_uploaded(msg.log_from)
            self._report()

    @handles(ShippingStatusRequest)
    def _on_tail_request(self, msg: ShippingStatusRequest, sender: Sender) -> ShippingStatus:
        return self._core.tail(self.context.boot_now())

    @handles(ShipTail)
    async def _on_ship_tail(self, msg: ShipTail, sender: Sender) -> ShippingStatus:
        if not sender.is_local:
            return ShippingStatus(self._core.server.ships, "only this server's own actors can ask for that")
        try:
            await self._cut()
            if msg.catches_up and self._core.server.is_behind:
                # This server leads, but a follower may have committed more than this server has applied.
                await self._copy.catch_up(final=False)
                await self._cut()
        except (BackupError, QuorateError, AskError) as error:
            return ShippingStatus(self._core.server.ships, str(error))
        if not self._core.server.ships:
            return ShippingStatus()
        answer: asyncio.Future[ShippingStatus] = asyncio.get_running_loop().create_future()
        self._askers.append((self._core.server.revision, answer))
        self._core.hurry()
        self._step_is_due.set()
        return await answer

    @handles(IsTargetAhead)
    async def _on_is_target_ahead(self, msg: IsTargetAhead, sender: Sender) -> Json:
        try:
            point = await recovery_point_of(
                self._target, self._identity.cluster_id, self._copy.scratch_file, msg.patience_s
            )
            await self._cut()
        except (BackupError, QuorateError, AskError) as error:
            return Json(str(error))
        is_target_ahead = self._core.is_target_ahead(point, msg.last_term, msg.last_index)
        return Json(NOT_COMPARABLE if is_target_ahead is None else is_target_ahead)

    @handles(HandOverLog)
    async def _on_hand_over_log(self, msg: HandOverLog, sender: Sender) -> Json:
        """Ship the uncommitted writes.

        The answer is "" if that is done, None if they do not fit, or else a reason to retry.
        """
        if not sender.is_local:
            return Json("only this server's own actors can ask for that")
        try:
            if not (preview := await self._preview_of(msg)):
                return Json("this server has not finished applying its log")
            if preview.change_sets and await self._ship_uncommitted(preview) is NoSegment.DOES_NOT_FIT:
                return Json(None)
            return Json("")
        except (BackupError, QuorateError, AskError) as error:
            return Json(f"the last entries of this server's log have not been shipped yet: {error}")

    async def _preview_of(self, log: HandOverLog) -> Preview | None:
        """The changes of the unapplied entries, or None if Raft's log does not end where the survivor says."""

        def is_current(one: Preview | None) -> bool:
            wanted = self._identity.cluster_id, log.last_term, log.last_index
            return one is not None and (one.cluster_id, one.last_term, one.last_index) == wanted

        if not is_current(self._preview):
            request = PreviewRequest(self._core.backlog.segment_bytes)
            self._preview = (await self.context.ref("raft").ask(request, timeout_s=ASK_TIMEOUT_S)).value
        return self._preview if is_current(self._preview) else None

    async def _ship_uncommitted(self, preview: Preview) -> NoSegment:
        """Upload the previewed writes, one segment at a time, and return why no further segment follows.

        The log's end is read back after each segment, because the survivor is about to give up the only other copy.
        """
        number = 0
        # After a lost race, `next_segment` sees the winner's segment.
        while isinstance(step := next_segment(await self._find(number, None), preview), Segment):
            number, data = step.number, step.encode()
            with suppress(LostRaceError):
                async with self._patience(len(data)):
                    await self._folder.put(part_name(number), data, replaces=None)
        return step

    # --- the store's side ---

    async def _keep_cutting(self) -> None:
        while True:
            self._cut_is_due.clear()
            began = self.context.now()
            with suppress(AskError):  # Raft is starting
                await self._cut()
            self._step_is_due.set()
            self._report()
            server = self._core.server
            is_starting = server.ships and self._leader.ready and not (server.serves and server.leads)
            every_s = STARTING_S if is_starting else self._cut_every_s
            await _wait(self._cut_is_due, began + every_s - self.context.now())

    async def _cut(self) -> None:
        async with self._cutting:
            cut = await self._ask_store(self._core.revision)
            self._core.cut(self.context.boot_now(), cut)

    async def _ask_store(self, after: int | None, *, is_recall: bool = False, until: int = 0) -> ChangeBatch:
        """Ask Raft for the change sets after a revision. A recall gets one old change set from the store's history
        instead."""
        request = ChangeBatchRequest(
            after, self._core.backlog.segment_bytes, self._core.backlog.bytes_max, is_recall, until
        )
        cut: ChangeBatch = (await self.context.ref("raft").ask(request, timeout_s=ASK_TIMEOUT_S)).value
        return cut

    async def _follow(self) -> None:
        while True:
            await asyncio.sleep(CUT_EVERY_S)
            leader = self._leader
            if leader.address and not leader.is_me and self._core.tail(self.context.boot_now()).unshipped_s:
                with suppress(AskError):
                    there = self.context.ref(self.context.name, leader.address)
                    tail = await there.ask(ShippingStatusRequest(), timeout_s=CUT_EVERY_S)
                    self._core.heard(self.context.boot_now(), tail)

    def _report(self) -> None:
        """Send the state of shipping to `backups`, which shows it, and to `mark`, which notes the last segment in the
        lease."""
        tail = self._core.tail(self.context.boot_now())
        if tail.ships:
            self.context.ref("backups").tell(tail)
            self.context.ref("mark").tell(tail)

    # --- the target's side ---

    async def _keep_shipping(self) -> None:
        core = self._core
        while True:
            self._step_is_due.clear()
            step = core.step(self.context.boot_now())
            self._answer_askers(is_over=step is None)
            self._report()
            if step is None:
                await _wait(self._step_is_due, core.retry_at - self.context.boot_now())
                continue
            try:
                await self._take(step)
            except (BackupError, QuorateError, AskError) as error:
                self._fail(str(error))
            except Exception as error:
                # Repeated crashes of this actor would end the server, which is worse than shipping nothing.
                if not self._is_failing:
                    _log.exception("shipping has failed unexpectedly")
                self._fail(f"this server cannot ship changes because of {type(error).__name__}; see its log")

    def _answer_askers(self, *, is_over: bool) -> None:
        """Answer those whose revision is shipped, or all of them if the core has nothing more to do at present."""
        for revision, answer in self._askers:
            if not answer.done() and (is_over or self._core.has_shipped(revision)):
                answer.set_result(replace(self._core.tail(self.context.boot_now(), revision), is_slow=self._is_slow))
        self._askers = [asker for asker in self._askers if not asker[1].done()]

    def _fail(self, why: str) -> None:
        self._core.failed(self.context.boot_now(), why)
        # The core reports an error only from the second failure in a row, so a single failure is not logged.
        if not self._is_failing and self._core.tail(self.context.boot_now()).why_not:
            self._is_failing = True
            _log.warning("cannot ship changes, so they are kept for the next attempt: %s", why)

    async def _take(self, step: Step) -> None:
        began, stored, self._just_stored = self.context.boot_now(), self._just_stored, None
        match step:
            case FindLogEnd(number):
                end = await self._find(number, stored)
                # The log may hold changes from after the last cut, which must not look as if this server lacked them.
                await self._cut()
                self._core.found(began, end)
            case ReadHistory(after, until):
                async with self._cutting:
                    self._core.recalled(await self._ask_store(after, is_recall=True, until=until))
            case ConfirmOwnership(why):
                await self._confirm(why)
            case Segment():
                await self._put(step)

    async def _find(self, number: int, stored: LogEnd | None) -> LogEnd:
        """Find the end of the log. If the last segment is missing or cannot be read, the result has only its number.

        number: a segment that the log is known to have reached.
        stored: the segment that this server has just created, which it need not read.
        """
        async with self._patience():
            # The bases show how far the log has come, and whether a gap is repaired. A base's `log_from` is the first
            # segment after it. Right after its own put, this server needs neither.
            for backup in () if stored else await recent_backups(self._target):
                number = max(number, backup.log_from - 1)
                if backup.is_good and backup.is_of(self._core.server.cluster_id):
                    self._core.base_uploaded(backup.log_from)
            parts = await self._last_parts(number)
        if not parts or parts[-1].last < number:
            return LogEnd(number)
        last = parts[-1]
        if stored and stored.number == last.first:
            return stored
        try:
            async with self._patience(last.entry.size):
                found = await self._folder.read(last.name, last.entry.size)
            if found is None:
                raise TargetError(f"{self._folder} lists {last.name}, but the file is missing")
            return await in_thread(lambda: [*map(LogEnd.of, segments_in(last.name, found.data))][-1])
        except LostKeyError:  # The segment is encrypted with a backup key that no server has any more.
            return LogEnd(last.last)
        except LogError as error:
            _log.warning("%s at %s", error, self._target)
            return LogEnd(last.last)

    async def _last_parts(self, number: int) -> list[Part]:
        """List the log's files from the segment `number` on.

        If they fill more than a page, the listing skips ahead to the segment that the ownership lease names as shipped.
        That hint is unchecked, so if nothing is there, all pages are listed after all.
        """
        after = part_name(max(number - 1, 0))
        entries = await self._folder.entries(after, PAGE_NAMES)
        if len(entries) < PAGE_NAMES:
            return parts_in(entries)
        nearer = max(after, part_name((await listing_hints(self._target)).shipped - 1))
        return parts_in(await self._folder.entries(nearer)) or parts_in(await self._folder.entries(after))

    async def _confirm(self, why: str) -> None:
        """Make sure that this leader has a quorum and the ownership lease, and then have the core prepare a gap.

        `catch_up` is a linearizable read, which succeeds only with a quorum.
        """
        await self._copy.catch_up(final=False)
        permit: Permit = await self.context.ref("mark").ask(HoldLease(), timeout_s=LEASE_TIMEOUT_S)
        if permit.why_not:
            raise BackupError(permit.why_not)
        await self._cut()
        if self._core.confirmed():
            _log.info("the log at %s will continue from a new backup: %s", self._target, why)

    async def _put(self, segment: Segment) -> None:
        data = segment.encode()
        try:
            async with self._patience(len(data)):
                await self._folder.put(part_name(segment.number), data, replaces=None)
        except LostRaceError:
            self._core.lost_race()
            return
        self._just_stored = LogEnd.of(segment)
        self._core.stored(self.context.boot_now(), segment)
        if self._is_failing:
            self._is_failing = False
            _log.info("shipping changes to %s works again", self._target)

    @asynccontextmanager
    async def _patience(self, size: int = 0) -> AsyncIterator[None]:
        """Limit the time of a request for so many bytes, so that a lost answer holds up little."""
        began, weight = self.context.now(), 1 + size // SLOW_BYTES_PER_S
        limit_s = self._answer_s * weight
        try:
            # After several doublings the target may just be that slow, so only its own time limits apply.
            async with self._target.within(limit_s) if self._answer_s <= ANSWER_MAX_S else nullcontext():
                yield
        except TargetError:
            # More patience helps only if the request has taken long. A refused connection fails at once.
            self._is_slow = self.context.now() - began >= limit_s / 2
            if self._is_slow:
                self._answer_s *= 2
            raise
        self._is_slow = False
        # The next request gets four times as long as this one took for its size, so the patience shrinks again too.
        self._answer_s = max(ANSWER_S, round(4 * (self.context.now() - began) / weight))


async def _wait(event: asyncio.Event, limit_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(None if limit_s == inf else max(limit_s, 0.001)):
            await event.wait()
