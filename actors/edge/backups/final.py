"""On the leader, the actor `final` seals a stopping cluster for its final backup, and later lifts the seal.

If a stopping voter finds that the quorum ends with it, the voter asks for the final backup
(actors/reconciler/stop_plan.py), and stays until that backup is stored. The leader then seals the cluster. The seal is
part of Raft's configuration, and after it no leader appends a command or confirms a read.

The leader ships the remaining changes to the backup target's log. It also makes a whole backup if there is enough time,
if shipping fails, or if it knows that the target cannot be restored. It then releases the ownership lease, so that new
servers can restore at once, without waiting for the lease to expire. When no server asks for the final backup any more,
and a majority of the voters stays or has come back, the leader tries to lift the seal.

The seal records how far the stop has come, so that another leader can go on from there:

- "": there is no seal, and the cluster serves.
- "held": the cluster still has its lease. So it can lift the seal again even while the target is away.
- "closed": the cluster may have released the lease, so it serves again only after it has got the lease back.
- "saved": all steps are done.

The pure functions at the end of ownership.py give the steps for each seal, and say whether the seal may be lifted.

One task (`_run`) makes one attempt after another. While requests (`FinalWanted`) keep coming, an attempt goes towards
"saved", and each request extends its time limit. Otherwise an attempt lifts the seal. A change of leader ends the
attempt at once, and so does a request that arrives while the seal is being lifted.

`call_roll` finds out whether a majority of the voters stays. A stopping server uses it too.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Final

from msgspec import Struct

from actors.edge.backups import lease_messages
from actors.edge.backups.lease_messages import HoldLease, Permit, ReleaseLease, Sealed
from actors.edge.backups.messages import (
    AbortBackups,
    BackUp,
    BackupStatus,
    BackupStatusRequest,
    ShippingStatus,
    ShipTail,
    Throttled,
)
from actors.edge.backups.ownership import FinalStep, final_steps, needs_target, seal_after_claim
from actors.gossip.member import GossipMember, MemberStatus
from actors.raft.core.configuration import Seal
from actors.raft.core.messages import (
    LeaderChanged,
    RaftStatusRequest,
    RaftView,
    ServerView,
    SetSeal,
    ViewRequest,
    WhoLeads,
)
from actors.raft.status import RaftStatus
from actors.reconciler.messages import WhoStops
from actors.reconciler.stop_plan import RollCall
from actors.runtime.actor import Actor, AskError, Context, Ref, Sender, handles
from transport.telemetry.logs import logger
from transport.wire import message

ASK_TIMEOUT_S: Final = 2.0
WANTED_S: Final = 3.0
"""A request holds this long.  A stopping server repeats it, so a hanging target keeps no seal that nobody wants."""
BACKUP_TIMEOUT_S: Final = 86_400.0
"""Practically no limit. An attempt ends anyway when the stopping servers no longer ask."""
LEASE_TIMEOUT_S: Final = 4.0
"""Long enough for the actor `mark` to repeat a request twice whose answers were lost."""
LEASE_TRIES: Final = 3
RELEASE_S: Final = 2.0
"""So much of the time that a stop has left is reserved for releasing the ownership lease."""
BACKUP_BYTES_PER_S: Final = 50 << 20
"""An optimistic speed. A backup that is not needed is only begun if it would be in time at this speed."""
STEP_S: Final = 0.02
"""How often Raft is asked again while this actor waits for it."""
RETRY_S: Final = 0.5
RETRY_MAX_S: Final = 4.0

_NOT_RELEASED: Final = "the ownership lease was not released, so new servers will have to wait until it expires"

_log = logger("quorate.backups")


@message("final.wanted", urgent=True)
class FinalWanted(Struct, frozen=True):
    """From a stopping voter to the leader: the quorum ends.  Answered at once, with `FinalProgress`.

    left_s: how long that voter can stay.
    """

    left_s: float


@message("final.progress", urgent=True)
class FinalProgress(Struct, frozen=True):
    """How far the final backup is.

    is_saved: the target has every write, and the leader has no step left to take.
    why_not: what has failed so far.
    is_over: waiting would change nothing.
    is_stored: the target has every write. Until `is_saved`, the leader still needs its quorum to release the lease.
    """

    is_saved: bool = False
    why_not: str = ""
    is_over: bool = False
    is_stored: bool = False


_SAVED: Final = FinalProgress(is_saved=True, is_over=True, is_stored=True)


async def call_roll(ref: Callable[[str, str], Ref], own: RaftView, timeout_s: float) -> RollCall:
    """Ask every voter for its view, and whether it stops.  ref: the actor of a name at an address.

    `RollCall.best` picks the leader's view, or else the most recent. That view may have a newer configuration with
    further voters, so the call goes on until all of those were asked. A silent voter does not count as staying.
    """
    views = [own]
    asked: set[str] = set()
    answers: dict[str, bool] = {}

    async def ask(voter: ServerView) -> None:
        # `WhoStops` asks which of the given members are stopping. Each voter is asked only about itself, because it
        # knows that from the first moment of its stop. So a made-up member state will do, whatever gossip says of the
        # voter.
        itself = GossipMember(voter.id, voter.name, voter.address, MemberStatus.ALIVE, {}, 0, 0)
        with suppress(AskError):
            view: RaftView = await ref("raft", voter.address).ask(ViewRequest(), timeout_s=timeout_s)
            stopping = await ref("reconciler", voter.address).ask(WhoStops([itself]), timeout_s=timeout_s)
            if view.local == voter.id:  # Otherwise another server has taken over the voter's address.
                views.append(view)
                answers[voter.id] = bool(stopping.value)

    while voters := [server for server in RollCall.best(views).servers if server.voter and server.id not in asked]:
        asked.update(voter.id for voter in voters)
        await asyncio.gather(*map(ask, voters))
    return RollCall(RollCall.best(views), answers)


class FinalActor(Actor):
    """Seals the cluster for its final backup, and lifts the seal."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._term = 0
        """The term in which this server leads; 0 if it does not."""
        self._woken = asyncio.Event()
        self._wanted_until = -inf
        """When the latest request for the final backup runs out."""
        self._ends_at = inf
        """When the first of the servers that ask has to go."""
        self._progress = FinalProgress()
        """The answer that stopping servers get at present."""
        self._limit: asyncio.Timeout | None = None
        """The time limit of the attempt under way. The handlers move it to extend or cancel that attempt."""
        self._is_lifting = self._is_shipped = False
        """Whether the latest attempt lifts the seal, and whether the target's log has every write of the cluster."""
        self._flaw = ""
        """Why the target cannot be restored, as the actor `backups` has reported. It is kept for the whole stop,
        because that warning may be cleared in between although the target was not repaired."""
        self._backup: tuple[int, int, asyncio.Task[str]] | None = None
        """The final backup that was begun last, with the term and the configuration index of its seal."""
        self._throttled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done once the target is known to limit the writes of the ownership lease, which leaves no time for a spare
        backup."""
        self._said = ""
        """The reason that was logged last, so that retries do not repeat it."""

    async def on_start(self) -> None:
        """Begin, and ask who leads."""
        self.context.spawn(self._run(), name="seal")
        self.context.ref("raft").tell(WhoLeads(subscribe=True))

    @handles(LeaderChanged)
    def _on_leader(self, msg: LeaderChanged, sender: Sender) -> None:
        term = msg.term if msg.is_me and msg.ready else 0
        if term != self._term:
            self._term, self._progress, self._wanted_until = term, FinalProgress(), -inf
            self._limit_to(0.0)
            self._woken.set()

    @handles(FinalWanted)
    def _on_wanted(self, msg: FinalWanted, sender: Sender) -> FinalProgress:
        if self._term:
            if self.context.now() >= self._wanted_until:
                # The earlier requests have run out, so this one belongs to a new stop.
                self._ends_at, self._flaw = inf, ""
                self._woken.set()
            self._ends_at = min(self._ends_at, self.context.now() + msg.left_s)
            self._wanted_until = self.context.now() + WANTED_S
            self._limit_to(0.0 if self._is_lifting else WANTED_S)
        return self._progress

    @handles(Throttled)
    def _on_throttled(self, msg: Throttled, sender: Sender) -> None:
        if not self._throttled.done():
            self._throttled.set_result(None)

    @handles(Sealed)
    def _on_sealed(self, msg: Sealed, sender: Sender) -> None:
        self._woken.set()

    def _limit_to(self, left_s: float) -> None:
        """Let the attempt under way run for this much longer. With 0, it is cancelled."""
        if self._limit is not None and not self._limit.expired():
            self._limit.reschedule(asyncio.get_running_loop().time() + left_s)
            if not left_s:
                self._limit = None  # so that no later request revives the attempt

    async def _run(self) -> None:
        """Repeat attempts while this server leads, until the cluster is unsealed and nobody wants a final backup."""
        # Attempts to save are `RETRY_S` apart, because a stop is short. Attempts to lift the seal may fail for as long
        # as the cluster is replaced, so their pause grows.
        pause_s = RETRY_S
        while True:
            self._woken.clear()
            if self._term and not await self._attempt():
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_s if self._is_lifting else RETRY_S):
                        await self._woken.wait()
                pause_s = min(2 * pause_s, RETRY_MAX_S) if self._is_lifting else RETRY_S
            else:
                await self._woken.wait()
                pause_s = RETRY_S

    async def _attempt(self) -> bool:
        """Go towards the final backup if it is wanted, or else lift the seal.

        Returns True if no seal remains to lift. Even a successful save returns False, because the seal has to be lifted
        if the requests end and the quorum stays after all.
        """
        self._is_lifting = self.context.now() >= self._wanted_until
        try:
            async with asyncio.timeout(None if self._is_lifting else WANTED_S) as self._limit:
                if self._is_lifting:
                    self._progress = FinalProgress()
                    return await self._lift()
                if not self._progress.is_over:
                    self._progress = await self._save()
        except AskError as error:
            self._progress = FinalProgress(why_not=str(error))
        except TimeoutError:
            pass
        finally:
            self._limit = None
        self._warn("the final backup is not stored yet", self._progress.why_not)
        return False

    async def _save(self) -> FinalProgress:
        """Seal the cluster, and take the steps that remain, as far as they succeed."""
        if not (await self._view()).seal:
            await self._set("held")
            _log.info("the cluster is about to lose its quorum, so it is now sealed and accepts no more writes")
        seal = (await self._view()).seal
        if seal == "saved":
            # Another leader may have taken the steps. The release is repeated, and has to say that no write is missing.
            self._is_shipped = True
        for step in final_steps(seal, has_data=await self._has_state()):
            if outcome := await self._take(step):
                return outcome
        return _SAVED

    async def _take(self, step: FinalStep) -> FinalProgress | None:
        """Take one step.  Returns the attempt's outcome if no other step may follow."""
        match step:
            case FinalStep.STORE:
                if why_not := await self._store():
                    return FinalProgress(why_not=why_not)
                self._progress = FinalProgress(is_stored=True)
            case FinalStep.RENEW:
                if why_not := (await self._ask_lease(HoldLease())).why_not:
                    # The target has every write, so the stop has succeeded even without the release.
                    self._warn(_NOT_RELEASED, why_not)
                    return _SAVED
            case FinalStep.CLOSE:
                await self._set("closed")
                await self._applied()
            case FinalStep.RELEASE:
                self._progress = FinalProgress(is_stored=True)
                self._warn(_NOT_RELEASED, (await self._ask_lease(ReleaseLease(self._is_shipped))).why_not)
            case FinalStep.FINISH:
                await self._set("saved")
        return None

    async def _store(self) -> str:
        """Have the target hold every write of the sealed cluster. Returns why it does not yet, or "".

        Shipping the last changes is enough, unless the shipper fails, the target cannot be restored (`_flaw`), or the
        server runs a program's own state machine, which ships nothing (`tail.ships`). Then it takes a whole backup.
        """
        tail: ShippingStatus = await self.context.ref("shipper").ask(ShipTail(), timeout_s=BACKUP_TIMEOUT_S)
        status: BackupStatus = await self.context.ref("backups").ask(BackupStatusRequest(), timeout_s=ASK_TIMEOUT_S)
        if status.unrestorable:
            self._flaw = status.upkeep_error
        self._is_shipped = tail.ships and not (tail.why_not or self._flaw)
        if self._is_shipped:
            self._progress = FinalProgress(is_stored=True)
            _log.info("shipped the last changes, up to revision %d", tail.revision)
            if why_not := await self._back_up_in_spare_time():
                _log.info("skipping the full backup, which is not needed after that: %s", why_not)
            return ""
        backup = await self._sealed_backup()
        # The log cannot save the cluster at present, so a whole backup has to. Where changes are shipped, the backup
        # goes on in the background while the next attempt ships again, because shipping may still succeed first.
        await asyncio.wait([backup], timeout=STEP_S if tail.ships else None)
        if not backup.done():
            return self._flaw or tail.why_not
        if why_not := backup.result():
            # A backup that has failed is forgotten, so that the next attempt begins another.
            self._backup = None
        return f"{self._flaw}; {why_not}" if self._flaw and why_not else why_not

    async def _back_up_in_spare_time(self) -> str:
        """Make a whole backup unless that endangers the ownership lease's release; returns why there is none."""
        size = (await self._applied()).store_bytes
        spare_s = self._ends_at - RELEASE_S - self.context.now()
        # A backup writes the ownership lease twice, which takes too long at a target that limits those writes. A new
        # leader may learn of that limit only during the backup, so the wait below ends on that news too.
        if size < spare_s * BACKUP_BYTES_PER_S and not self._throttled.done():
            backup = await self._sealed_backup()
            ends: list[asyncio.Future[str] | asyncio.Future[None]] = [backup, self._throttled]
            await asyncio.wait(ends, timeout=spare_s, return_when=asyncio.FIRST_COMPLETED)
            if backup.done():
                return backup.result()
        # No backup may go on, because it would take the lease back after the release. That includes a scheduled backup
        # from before the seal.
        self.context.ref("backups").tell(AbortBackups())
        if self._backup is not None:
            await asyncio.wait([self._backup[2]])
            self._backup = None
        return (
            "the target limits writes" if self._throttled.done() else "there is not enough time within --stop-timeout"
        )

    async def _sealed_backup(self) -> asyncio.Task[str]:
        """Return the task of the final backup, and begin it unless an earlier attempt has done so under the same seal.

        The task outlives its attempt, because the requests may pause for longer than `WANTED_S`, for example while a
        program's `snapshot` blocks the server.
        """
        seal = self._term, (await self._view()).configuration_index
        if self._backup is None or self._backup[:2] != seal:
            self._backup = *seal, self.context.spawn(self._back_up(final=True), name="final backup")
        return self._backup[2]

    async def _ask_lease(self, question: HoldLease | ReleaseLease, timeout_s: float = LEASE_TIMEOUT_S) -> Permit:
        """Ask, and again if the target fails."""
        permit, until = Permit("the backup target did not answer in time"), self.context.now() + timeout_s
        with suppress(AskError):
            for _ in range(LEASE_TRIES):
                permit = await self.context.ref("mark").ask(question, timeout_s=max(STEP_S, until - self.context.now()))
                if not permit.why_not or permit.is_refused:
                    break
        return permit

    async def _lift(self) -> bool:
        """Lift the seal, if a quorum stays and the target is still this cluster's."""
        view = await self._view()
        if not view.seal:
            return True
        if not (await call_roll(self.context.ref, view, ASK_TIMEOUT_S)).quorum_stays:
            return False
        # Founders that have yet to restore need no lease to lift the seal, because their restore claims the lease
        # first.
        if await self._has_state() and not await self._may_serve(view.seal):
            return False
        await self._set("")
        self._said = ""
        _log.info("a majority of the voters is staying, so the seal is lifted and writes are accepted again")
        return True

    async def _may_serve(self, seal: Seal) -> bool:
        """Try to take the ownership lease back; returns whether the seal may be lifted."""
        # With the seal "held", the cluster may serve without the target, so it does not wait long for an answer.
        permit = await self._ask_lease(
            HoldLease(), lease_messages.ASK_TIMEOUT_S if needs_target(seal) else LEASE_TIMEOUT_S
        )
        # The next seal is "" if the claim has succeeded, or if the seal is "held" and the target merely failed. If the
        # target refuses a "held" cluster, the seal becomes "closed", so that a later outage cannot lift it.
        if not (next_seal := seal_after_claim(seal, permit)):
            self._warn(
                "the cluster has not released its backup target, and continues to serve without it", permit.why_not
            )
            return True
        if next_seal != seal:
            await self._set(next_seal)
        self._warn("the cluster stays sealed, and answers only stale reads", permit.why_not)
        return False

    async def _set(self, seal: Seal) -> None:
        """Have Raft append the seal, and retry while it refuses because of another change or a handover.

        If this server has lost its leadership, `_on_leader` ends the loop by cancelling the attempt.
        """
        while True:
            if (await self.context.ref("raft").ask(SetSeal(self._term, seal), timeout_s=ASK_TIMEOUT_S)).value:
                return
            await asyncio.sleep(STEP_S)

    async def _has_state(self) -> bool:
        """Wait until the seal is applied. Returns False if there is no data, because the restore is still to come."""
        return not (await self._applied()).restoring

    async def _applied(self) -> RaftStatus:
        return await self._status_once(lambda raft: raft.applied_index >= raft.configuration_index)

    async def _status_once(self, holds: Callable[[RaftStatus], bool]) -> RaftStatus:
        while True:
            status: RaftStatus = await self.context.ref("raft").ask(RaftStatusRequest(), timeout_s=ASK_TIMEOUT_S)
            if holds(status):
                return status
            await asyncio.sleep(STEP_S)

    async def _back_up(self, *, final: bool) -> str:
        try:
            why_not = str((await self.context.ref("backups").ask(BackUp(final), timeout_s=BACKUP_TIMEOUT_S)).value)
        except AskError as error:
            return str(error)
        if final and not why_not:
            _log.info("the final backup is stored")
        return why_not

    async def _view(self) -> RaftView:
        view: RaftView = await self.context.ref("raft").ask(ViewRequest(), timeout_s=ASK_TIMEOUT_S)
        return view

    def _warn(self, what: str, why: str) -> None:
        if why and why != self._said:
            self._said = why
            _log.warning("%s: %s", what, why)
