"""The end of a cluster and its way back: the actor `final`, which works on the leader.

A stopping voter that finds the quorum ending asks for the final backup (actors/reconciler/stop_plan.py), and stays
until it is stored.  The leader then takes these steps.  The next leader takes them again if it has to.

1. It seals the cluster.  The seal is in Raft's configuration, and no leader appends a command behind it, or
   confirms a read.
2. It makes a backup once the seal is applied.  So that backup has every write that was ever acknowledged.
3. It releases the mark, and notes in the seal that the state is saved.

When nobody asks any more and a majority of the voters stays, the leader holds the mark again and lifts the seal.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any, Final

from msgspec import Struct

from actors.backups import mark_messages
from actors.backups.mark_messages import Hold, Permit, Release
from actors.backups.messages import BackUp
from actors.gossip.member import Member, Status
from actors.raft.core.configuration import SEAL_FROM_LEVEL, Seal
from actors.raft.core.messages import (
    LeaderChanged,
    RaftStatusRequest,
    RaftView,
    ServerView,
    SetSeal,
    ViewRequest,
    WhoLeads,
)
from actors.reconciler.messages import WhoStops
from actors.reconciler.stop_plan import Roll
from actors.runtime.actor import Actor, AskError, Context, Ref, Sender, handles
from transport.telemetry.logs import logger
from transport.wire import message

ASK_TIMEOUT_S: Final = 2.0
WANTED_S: Final = 3.0
"""A request holds this long.  A stopping server repeats it, so a hanging target keeps no seal that nobody wants."""
BACKUP_TIMEOUT_S: Final = 86_400.0
"""The time limit that counts is that of the servers which ask."""
RELEASE_TIMEOUT_S: Final = 2.0
LEVEL_WAIT_S: Final = 1.5
"""A cluster that was founded a moment ago has not reached its level yet."""
STEP_S: Final = 0.02
RETRY_S: Final = 0.5
RETRY_MAX_S: Final = 4.0

_log = logger("quorate.backups")


@message("final.wanted", urgent=True)
class FinalWanted(Struct, frozen=True):
    """From a stopping voter to the leader: the quorum ends.  Answered at once, with `FinalProgress`."""


@message("final.progress", urgent=True)
class FinalProgress(Struct, frozen=True):
    """How far the final backup is.  why_not: what has failed so far.  is_over: waiting would change nothing."""

    is_saved: bool = False
    why_not: str = ""
    is_over: bool = False


async def call_roll(ref: Callable[[str, str], Ref], own: RaftView, timeout_s: float) -> Roll:
    """Ask every voter for its view, and whether it stops.  ref: the actor of a name at an address."""
    views = [own]
    asked: set[str] = set()
    answers: dict[str, bool] = {}

    async def ask(voter: ServerView) -> None:
        # A server has its own notice from the first moment of its stop, whatever gossip says of it.
        itself = Member(voter.id, voter.name, voter.address, Status.ALIVE, {}, 0, 0)
        with suppress(AskError):
            view: RaftView = await ref("raft", voter.address).ask(ViewRequest(), timeout_s=timeout_s)
            stopping = await ref("reconciler", voter.address).ask(WhoStops([itself]), timeout_s=timeout_s)
            if view.local == voter.id:
                views.append(view)
                answers[voter.id] = bool(stopping.value)

    while voters := [one for one in Roll.best(views).servers if one.voter and one.id not in asked]:
        asked.update(voter.id for voter in voters)
        await asyncio.gather(*map(ask, voters))
    return Roll(Roll.best(views), answers)


class FinalActor(Actor):
    """Seals the cluster for its final backup, and lifts the seal."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._term = 0
        """The term in which this server leads; 0 if it does not."""
        self._woken = asyncio.Event()
        self._wanted_until = -inf
        self._progress = FinalProgress()
        self._limit: asyncio.Timeout | None = None
        """The time limit of the attempt under way, by which an event ends it."""
        self._is_lifting = False
        self._backup: tuple[int, int, asyncio.Task[str]] | None = None
        """The final backup that was begun last, with the term and the configuration index of its seal."""
        self._said = ""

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
                self._woken.set()
            self._wanted_until = self.context.now() + WANTED_S
            self._limit_to(0.0 if self._is_lifting else WANTED_S)
        return self._progress

    def _limit_to(self, left_s: float) -> None:
        if self._limit is not None and not self._limit.expired():
            self._limit.reschedule(asyncio.get_running_loop().time() + left_s)
            if not left_s:
                self._limit = None  # so that no later request revives the attempt

    async def _run(self) -> None:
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
        """Go towards the final backup while it is wanted, else back.  Returns whether the cluster is at rest."""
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
        self._warn("no final backup so far", self._progress.why_not)
        return False

    async def _save(self) -> FinalProgress:
        if (level := await self._level()) < SEAL_FROM_LEVEL:
            why_not = await self._back_up(final=False)
            made = f"an ordinary backup failed too ({why_not})" if why_not else "the last backup is not final"
            needs = f"refusing writes takes level {SEAL_FROM_LEVEL}, and the cluster is at level {level}"
            return FinalProgress(why_not=f"{made}: {needs}; upgrade every server", is_over=True)
        if not (await self._view()).seal:
            await self._set("closed")
            _log.info("the quorum is about to end: the cluster is sealed, and takes no more writes")
        is_saved = (await self._view()).seal == "saved"
        has_state = await self._has_state()
        if has_state and not is_saved:
            if why_not := await self._back_up_sealed():
                return FinalProgress(why_not=why_not)
            _log.info("the final backup is stored")
        if has_state:
            await self._release()
        if not is_saved:
            await self._set("saved")
        return FinalProgress(is_saved=True, is_over=True)

    async def _back_up_sealed(self) -> str:
        """Make the final backup, or wait for the one that an earlier attempt has begun under this very seal.

        Requests may pause for longer than they hold, as while a program's `snapshot` blocks the server.
        """
        seal = self._term, (await self._view()).configuration_index
        if self._backup is None or self._backup[:2] != seal:
            self._backup = *seal, self.context.spawn(self._back_up(final=True), name="final backup")
        if why_not := await asyncio.shield(self._backup[2]):
            self._backup = None
        return why_not

    async def _release(self) -> None:
        try:
            why_not = (await self.context.ref("mark").ask(Release(), timeout_s=RELEASE_TIMEOUT_S)).why_not
        except AskError as error:
            why_not = str(error)
        self._warn("the mark is not released, so new servers wait until it is stale", why_not)

    async def _lift(self) -> bool:
        """Lift the seal, if a quorum stays and the target is still this cluster's."""
        view = await self._view()
        if not view.seal:
            return True
        if not (await call_roll(self.context.ref, view, ASK_TIMEOUT_S)).quorum_stays:
            return False
        # Without a state the restore comes next, which waits for the mark itself.
        if await self._has_state():
            permit: Permit = await self.context.ref("mark").ask(Hold(), timeout_s=mark_messages.ASK_TIMEOUT_S)
            if permit.why_not:
                self._warn("the cluster stays sealed, and answers only stale reads", permit.why_not)
                return False
        await self._set("")
        self._said = ""
        _log.info("a quorum stays: the seal is lifted, and the cluster takes writes")
        return True

    async def _level(self) -> int:
        until = self.context.now() + LEVEL_WAIT_S
        status = await self._status_once(lambda raft: raft["level"] >= SEAL_FROM_LEVEL or self.context.now() >= until)
        return int(status["level"])

    async def _set(self, seal: Seal) -> None:
        """Have the seal appended.  Raft refuses while another change, or a handover, is under way."""
        while True:
            if (await self.context.ref("raft").ask(SetSeal(self._term, seal), timeout_s=ASK_TIMEOUT_S)).value:
                return
            await asyncio.sleep(STEP_S)

    async def _has_state(self) -> bool:
        """Wait until the seal and all before it are applied.  Returns whether there is a state to back up.

        A cluster that has not restored its backup yet has taken no write, and must not hide that backup.
        """
        status = await self._status_once(lambda raft: raft["applied_index"] >= raft["configuration_index"])
        return not status.get("restoring")

    async def _status_once(self, holds: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        while True:
            answer = await self.context.ref("raft").ask(RaftStatusRequest(), timeout_s=ASK_TIMEOUT_S)
            if holds(answer.value):
                return dict(answer.value)
            await asyncio.sleep(STEP_S)

    async def _back_up(self, *, final: bool) -> str:
        try:
            return str((await self.context.ref("backups").ask(BackUp(final), timeout_s=BACKUP_TIMEOUT_S)).value)
        except AskError as error:
            return str(error)

    async def _view(self) -> RaftView:
        view: RaftView = await self.context.ref("raft").ask(ViewRequest(), timeout_s=ASK_TIMEOUT_S)
        return view

    def _warn(self, what: str, why: str) -> None:
        if why and why != self._said:
            self._said = why
            _log.warning("%s: %s", what, why)
