"""The gossip actor finds the other servers and keeps track of which of them are alive.

Servers probe each other regularly and pass on what they learn, so every server gets the list of members without needing
a leader. The protocol is SWIM with the Lifeguard extensions, as in HashiCorp's Serf. Gossip also handles joining and
leaving, and carries tags, user events and queries. It does not decide who votes: the reconciler actor does that, based
on the members that gossip reports.

The protocol itself is in the gossip core (core.py), which has no clock and no network, so that tests can simulate both.
This actor passes each incoming message and the current time to the core. It then carries out the effects that the core
returns, such as sending a message, telling other actors that a member has changed, or having the persistence actor save
the members in serf.db. After a restart, the actor loads serf.db and contacts the members that it knew.

The actor also does the slow work that the core asks for, and reports each result back to the core. It looks up DNS
names, has Raft found a cluster, and consults the actor `mark`, which manages the ownership lease at the backup target.
`SerfWriter`, at the end of this file, does all reading and writing of serf.db.
"""

import asyncio
import logging
from collections import deque
from math import inf
from typing import TYPE_CHECKING, Final

from msgspec import Struct
from msgspec.structs import asdict, replace
from tenacity import AsyncRetrying, retry_if_exception_type, wait_fixed

from actors.gossip import messages
from actors.gossip.context import InitialState, Source, Wanted
from actors.gossip.core import Swim
from actors.gossip.events import DispatchError
from actors.gossip.leave import ForceLeaveError
from actors.gossip.member import GossipMember, Intent, Liveness, MemberState, MemberStatus, first_seen, state_error
from actors.gossip.state import CLOCK_RESERVE, RESERVE
from actors.gossip.tags import TagsError, changed, tags_at_start, tags_error
from actors.runtime.actor import Actor, AskError, Context, Sender, Timer, handles
from actors.shared.identity import Identity
from actors.shared.verdict import OwnershipVerdict
from storage.disk.serf_db import KnownMember, SerfLoad, SerfLoaded, SerfWrite, SerfWritten, merged
from transport.address import parse_address
from transport.address_choice import servers_of
from transport.errors import QuorateError
from transport.telemetry.logs import Rate, logger
from transport.util.text import counted
from transport.wire import Json, message

if TYPE_CHECKING:
    from collections.abc import Callable

    from actors.gossip.config import GossipConfig

DISK_TIMEOUT_S = 30.0
DISK_RETRY_S = 1.0
GATHER_S = 0.2
"""How long non-critical writes to serf.db are batched."""
LAG_PERIOD_S = 1.0
FOUND_TIMEOUT_S = 10.0
FOUND_RETRY_S = 0.5
ADDRESSES_MAX: Final = 100
LISTENERS = ("raft", "reconciler", "gateway", "events", "keys")
"""The actors that are told of every change of a member."""
_NO_LINK_LOG_S = 30.0
_TIMER_SLACK_S = 0.001
_TIMER_EARLY_S = 0.1

_log = logger("quorate.gossip")


class IdentityError(QuorateError):
    """This server's name, address or tags break a limit of gossip."""

    exit_code = 2


class IdentityTakenError(QuorateError):
    """Another live server has this server's name or id, so this server was not let in, or has to stop."""


class ProcessHooks(Struct, frozen=True):
    """What gossip needs of its process. `loop_lag_s` tells how late the event loop runs, and `end` ends the process."""

    loop_lag_s: Callable[[], float]
    end: Callable[[QuorateError], None]


@message("gossip.tick")
class GossipTick(Struct, frozen=True):
    """The core's deadline has come."""


class GossipActor(Actor):
    """Connects the gossip core to the clock, the disk and the other actors.

    The timer is set again at the end of each turn. Code that calls the core from a task runs outside a turn, so it has
    to call `_arm` itself.
    """

    def __init__(
        self, context: Context, *, identity: Identity, config: GossipConfig, process: ProcessHooks, wanted: Wanted
    ) -> None:
        super().__init__(context)
        self._identity = identity
        self._config = config
        self._process = process
        self._verdict = OwnershipVerdict()
        """The latest word from the actor `mark` on whether this cluster has ended or has been replaced."""
        # The core calls these functions when it needs the answer, so it always sees the latest verdict.
        self._wanted = replace(
            wanted,
            may_end=lambda: wanted.may_end() or not self._verdict.admits_empty_servers,
            is_replaced=lambda: bool(self._verdict.why_replaced),
            succession=lambda: self._verdict.succession,
        )
        self._lag_at = 0.0
        self._serf = SerfWriter(context)
        self._listeners = [context.ref(name) for name in LISTENERS]
        self._events = context.ref("events")
        self._links = context.ref("links")
        self._swim: Swim
        self._timer: Timer | None = None
        self._timer_at = inf
        self._joins: dict[str, asyncio.Future[str]] = {}
        """The addresses for which the command `join` waits. Each future gets the reason of a failure, or ""."""
        self._leavers: deque[Sender] = deque()
        """The senders of the steps of a leave. Each step ends with one `LeaveDone`, in the same order."""
        self._tagging = asyncio.Lock()
        self._asks_gate = False
        """Whether a request for the backup target's permission to found a cluster is under way."""
        self._stops: dict[str, int] = {}
        """By id, the incarnation in which a member has announced its stop. Only the log depends on it."""
        self._no_link_rate = Rate(context.now, 1, _NO_LINK_LOG_S)

    # --- life ---

    async def on_start(self) -> None:
        """Resume from serf.db with an unused incarnation number, and contact the known members."""
        beginning = await self._serf.begin(self._identity, self._wanted)
        self._swim = Swim(beginning, config=self._config, rng=self.context.rng)
        _log.info("%s", outlook(beginning))
        self._carry_out(self._swim.start(self.context.now()))
        self._arm()

    def on_turn_end(self) -> None:
        self._arm()

    async def on_stop(self) -> None:
        self._serf.write_gathered()

    # --- from other servers ---

    @handles(*messages.BETWEEN_SERVERS)
    def _on_peer(self, msg: object, sender: Sender) -> None:
        if sender.address:
            self._carry_out(self._swim.handle(self.context.now(), Source(sender.server, sender.address), msg))

    # --- from this server ---

    @handles(GossipTick)
    def _on_tick(self, msg: GossipTick, sender: Sender) -> None:
        self._timer = None
        self._timer_at = inf
        now = self.context.now()
        if now - self._lag_at >= LAG_PERIOD_S:
            self._lag_at = now
            self._swim.observe_lag(self._process.loop_lag_s())
        self._carry_out(self._swim.tick(now))

    @handles(OwnershipVerdict)
    def _on_verdict(self, msg: OwnershipVerdict, sender: Sender) -> None:
        if sender.is_local:
            self._verdict = msg

    @handles(messages.SuspectDead)
    def _on_suspect_dead(self, msg: messages.SuspectDead, sender: Sender) -> None:
        self._carry_out(self._swim.evidence(self.context.now(), msg.address, msg.reason))

    @handles(messages.NoLink)
    def _on_no_link(self, msg: messages.NoLink, sender: Sender) -> None:
        self._swim.no_link(msg.address, msg.reason)
        # Failed members are still dialled, and in containers an address vanishes with its member. So the warning is
        # only for a member that should answer, or for a server that has yet to join.
        holders = [member for member in self._swim.report.members(self.context.now()) if member.address == msg.address]
        should_answer = any(
            member.status == MemberStatus.ALIVE and not self._has_announced_stop(member) for member in holders
        )
        if (should_answer or not self._identity.cluster_id) and self._no_link_rate.take("no link") is not None:
            _log.warning("this server needs to reach %s, but has no link to it: %s", msg.address, msg.reason)

    @handles(messages.MemberStops)
    def _on_member_stops(self, msg: messages.MemberStops, sender: Sender) -> None:
        if any(member.id == msg.id for member in self._swim.report.members(self.context.now())):
            self._stops[msg.id] = msg.incarnation

    @handles(messages.MembersRequest)
    def _on_members(self, msg: messages.MembersRequest, sender: Sender) -> messages.MembersView:
        now = self.context.now()
        report = self._swim.report
        why = report.why(now, msg.why) if msg.why else {}
        members, others = report.members(now), report.other_clusters(now)
        return messages.MembersView(members, self._identity.id, why, report.pruned(now), others)

    @handles(messages.GossipStatusRequest)
    def _on_status(self, msg: messages.GossipStatusRequest, sender: Sender) -> Json:
        return Json(self._swim.report.status(self.context.now()))

    @handles(messages.RttRequest)
    def _on_rtt(self, msg: messages.RttRequest, sender: Sender) -> Json:
        return Json(self._swim.report.rtt(msg.start, msg.to))

    @handles(messages.RttsRequest)
    def _on_rtts(self, msg: messages.RttsRequest, sender: Sender) -> Json:
        return Json(self._swim.report.rtts())

    @handles(messages.ChangeTags)
    async def _on_change_tags(self, msg: messages.ChangeTags, sender: Sender) -> Json:
        async with self._tagging:
            before = self._swim.tags
            try:
                tags = changed(before, msg.put, msg.remove)
            except TagsError as error:
                return _refused(error)
            if tags != before:
                refusal = await self._serf.refusal(SerfWrite(tags=tags))
                if refusal:
                    # The failed write stays pending and may succeed later, so it has to be undone.
                    self._serf.write(SerfWrite(tags=before))
                    return _refused(f"the tags were not changed: {refusal}")
                self._carry_out(self._swim.retag(self.context.now(), tags))
                self._arm()
        incarnation = self._swim.own.incarnation
        return Json({"ok": True, "name": self._identity.name, "tags": tags, "incarnation": incarnation})

    @handles(messages.JoinPeers)
    async def _on_join_peers(self, msg: messages.JoinPeers, sender: Sender) -> Json:
        outcomes = {address: _address_error(address) for address in msg.peers[:ADDRESSES_MAX]}
        sound = [address for address, error in outcomes.items() if not error]
        answers = [self._joins.setdefault(address, asyncio.Future()) for address in sound]
        self._carry_out(self._swim.join(self.context.now(), sound))
        self._arm()
        outcomes |= zip(sound, await asyncio.gather(*answers), strict=True)
        failed = {address: why for address, why in outcomes.items() if why}
        joined = sorted(outcomes.keys() - failed.keys())
        reason = "" if joined else "; ".join(f"{address}: {why}" for address, why in sorted(failed.items()))
        return Json({"ok": bool(joined), "reason": reason, "joined": joined, "failed": failed})

    @handles(messages.LeaveRequest)
    def _on_leave(self, msg: messages.LeaveRequest, sender: Sender) -> None:
        # `_leave_done` sends the reply, once the other members have acknowledged this step or the time is up.
        self._leavers.append(sender)
        self._serf.write(SerfWrite(left=msg.phase == "left"))
        self._carry_out(self._swim.leave(self.context.now(), msg.phase))

    @handles(messages.ForceLeave)
    def _on_force_leave(self, msg: messages.ForceLeave, sender: Sender) -> Json:
        try:
            member, effects = self._swim.force_leave(self.context.now(), msg.name, prune=msg.prune)
        except ForceLeaveError as error:
            return _refused(error)
        self._carry_out(effects)
        return Json({"ok": True, "id": member.id, "name": member.name, "status": member.status.value})

    @handles(messages.SendEvent)
    def _on_send_event(self, msg: messages.SendEvent, sender: Sender) -> Json:
        try:
            event, effects = self._swim.send_event(self.context.now(), msg.name, msg.payload, coalesce=msg.coalesce)
        except DispatchError as error:
            return _refused(error)
        self._carry_out(effects)
        return Json({"ok": True, "ltime": event.ltime})

    @handles(messages.SendQuery)
    def _on_send_query(self, msg: messages.SendQuery, sender: Sender) -> Json:
        try:
            started, effects = self._swim.ask_query(self.context.now(), msg)
        except DispatchError as error:
            return _refused(error)
        self._carry_out(effects)
        return Json({"ok": True, **asdict(started)})

    @handles(messages.AnswerQuery)
    def _on_answer_query(self, msg: messages.AnswerQuery, sender: Sender) -> None:
        error, effects = self._swim.answer_query(self.context.now(), msg.query, msg.payload, msg.error)
        if error and error != msg.error:
            _log.info("an answer to a query was not sent: %s", error)
        self._carry_out(effects)

    # --- effects ---

    def _carry_out(self, effects: list[messages.Effect]) -> None:
        self._identity.cluster_name = self._swim.cluster_name
        for effect in effects:
            self._do(effect)

    def _do(self, effect: messages.Effect) -> None:
        """Carry out an effect at once, or pass it to `_begin`."""
        match effect:
            case messages.Send():
                self._send(effect)
            case messages.MemberChanged():
                self._tell_change(effect)
            case messages.Heard() | messages.LookElsewhere():
                (self._events if isinstance(effect, messages.Heard) else self._links).tell(effect)
            case messages.StoreEffect():
                self._serf.store(effect)
            case messages.Adopt():
                self._adopt(effect)
            case messages.JoinDone(address, reason):
                self._joins.pop(address).set_result(reason)
            case messages.LeaveDone():
                self._leave_done(effect)
            case messages.EndProcess(reason):
                self._process.end(IdentityTakenError(reason))
            case messages.Note(level, text):
                _log.log(level, "%s", text)
            case _:
                self._begin(effect)

    def _begin(self, effect: messages.Effect) -> None:
        """Begin an effect that takes time, or that only concerns the actor `mark`.

        A `MayFound` is dropped while another is under way, because the core repeats it. `MetSuccessor` is dropped
        without a backup target (`is_gated`), because there is no `mark` then.
        """
        match effect:
            case messages.ReserveIncarnations(upto):
                self.context.spawn(self._reserve(upto), name="reserve")
            case messages.LookUp(name):
                self.context.spawn(self._look_up(name), name="look up")
            case messages.MayFound() if not self._asks_gate:
                self._asks_gate = True
                self.context.spawn(self._ask_gate(effect), name="gate")
            case messages.ReadLease():
                self.context.spawn(self._read_lease(effect), name="read the ownership lease")
            case messages.FoundCluster():
                self.context.spawn(self._found(effect), name="found")
            case messages.MetSuccessor(succession) if self._wanted.is_gated:
                self.context.ref("mark").tell(succession)

    def _tell_change(self, change: messages.MemberChanged) -> None:
        self._log_change(change)
        if change.forgotten:
            self._stops.pop(change.member.id, None)
        for listener in self._listeners:
            listener.tell(change)

    def _log_change(self, change: messages.MemberChanged) -> None:
        """Log a member's change. A failure is a warning only if it is news and was not announced as a stop."""
        member = change.member
        status = "forgotten" if change.forgotten else member.status
        if status == MemberStatus.FAILED and self._has_announced_stop(member):
            _log.info("%s at %s has stopped, as it announced", member.name, member.address)
        elif status == MemberStatus.SUSPECT and self._has_announced_stop(member):
            _log.debug("%s at %s is stopping, as it announced", member.name, member.address)
        elif status == MemberStatus.FAILED and change.old_status in ("", MemberStatus.FAILED):
            # Only the servers that saw it go know why.
            _log.info("%s at %s is down", member.name, member.address)
        else:
            level = logging.WARNING if status == MemberStatus.FAILED else logging.INFO
            is_said = change.reason in ("", first_seen(status, member.address))
            why = "" if is_said else f" ({change.reason})"
            _log.log(level, "%s at %s is %s%s", member.name, member.address, status, why)

    def _has_announced_stop(self, member: GossipMember) -> bool:
        """Whether a member has announced a stop, and has not started again since with a higher incarnation."""
        return member.incarnation <= self._stops.get(member.id, -1)

    def _send(self, effect: messages.Send) -> None:
        """Send a message. If a `Join` cannot be sent, the core hears of it at once, and need not wait for a timeout."""
        told = self.context.ref("gossip", effect.address).tell(effect.message)
        if not told and isinstance(effect.message, messages.Join):
            self._carry_out(self._swim.undelivered(self.context.now(), effect.address))

    def _adopt(self, adopt: messages.Adopt) -> None:
        cluster_id = adopt.cluster_id
        if self._identity.adopt_cluster(cluster_id):
            self.context.ref("raft").tell(adopt)
            self.context.spawn(self._serf.adopt(cluster_id), name="adopt")
            _log.info("joined cluster %s", cluster_id)

    def _leave_done(self, done: messages.LeaveDone) -> None:
        if done.missing:
            _log.warning("%s: not acknowledged by %s", done.phase, ", ".join(done.missing))
        if self._leavers:
            self.context.reply(self._leavers.popleft(), Json({"ok": True, **asdict(done)}))

    async def _look_up(self, name: str) -> None:
        addresses, why = [], ""
        try:
            addresses = [*map(str, await servers_of(parse_address(name), parse_address(self._wanted.bind)))]
        except OSError as error:
            why = error.strerror or str(error)
        self._carry_out(self._swim.resolved(self.context.now(), name, addresses, why))
        self._arm()

    async def _ask_gate(self, request: messages.MayFound) -> None:
        try:
            answer = await self.context.ref("mark").ask(request, timeout_s=FOUND_TIMEOUT_S)
        except AskError as error:
            answer = messages.FoundingAnswer(f"the backup target has not answered ({error})")
        self._asks_gate = False
        self._carry_out(self._swim.gate_answered(self.context.now(), request.cluster_id, answer.why_not))
        self._arm()

    async def _read_lease(self, request: messages.ReadLease) -> None:
        try:
            owner = await self.context.ref("mark").ask(request, timeout_s=FOUND_TIMEOUT_S)
        except AskError:
            owner = messages.LeaseOwner()  # This means that the lease could not be read.
        self._carry_out(self._swim.lease_read(self.context.now(), owner))
        self._arm()

    async def _found(self, request: messages.FoundCluster) -> None:
        """Ask Raft to found the cluster until it answers, and only then store the cluster's id in serf.db."""
        await AsyncRetrying(retry=retry_if_exception_type(AskError), wait=wait_fixed(FOUND_RETRY_S))(
            self.context.ref("raft").ask, request, timeout_s=FOUND_TIMEOUT_S
        )
        await self._serf.written(SerfWrite(cluster_id=request.cluster_id))

    async def _reserve(self, upto: int) -> None:
        """Store that incarnations up to this one may be used, and then let the core use them."""
        await self._serf.written(SerfWrite(incarnation=upto))
        self._carry_out(self._swim.reserved(self.context.now(), upto))
        self._arm()

    def _arm(self) -> None:
        """Set the timer to the core's next deadline."""
        deadline = self._swim.next_deadline()
        # A timer that fires a little early finds nothing due and is set again. That is cheaper than moving it after
        # every message.
        if self._timer_at - _TIMER_SLACK_S <= deadline <= self._timer_at + _TIMER_EARLY_S:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = deadline
        delay_s = max(0.0, deadline - self.context.now())
        self._timer = None if deadline == inf else self.context.after(delay_s, GossipTick())


def _refused(why: object) -> Json:
    return Json({"ok": False, "reason": str(why)})


def _address_error(address: str) -> str:
    try:
        parse_address(address)
    except ValueError as error:
        return str(error)
    return ""


def outlook(beginning: InitialState) -> str:
    """Describe for the log what this server is about to do."""
    cluster_id, remembered, wanted = beginning.cluster_id, beginning.remembered, beginning.wanted
    named = ", ".join(wanted.peers)
    if not cluster_id and wanted.expect == 1:
        return "starting a cluster with only this server, as soon as the backup target allows it"
    if not cluster_id and wanted.expect:
        return (
            f"starting a cluster of {wanted.expect} servers with {named}; first asking each of them whether it "
            "already has a cluster"
        )
    if not cluster_id:
        return f"joining the cluster of {named}, and waiting for an answer"
    if remembered or wanted.peers:
        known = counted(len(remembered), "known member")
        return f"returning to cluster {cluster_id}: {known}, peers: {named or 'none'}"
    return f"this server is the only member of cluster {cluster_id}"


class SerfWriter:
    """Writes serf.db by way of the persistence actor.

    Incarnations and the Lamport clock must not go back at a restart, because no number may be used twice. So they are
    reserved in ranges: the file has a number above those in use, and the next run begins there. The members and the
    times of events are less critical, so they are gathered for a moment and written together. That leaves the disk free
    for Raft.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._persistence = context.ref("persistence")
        self._gathered: list[SerfWrite] = []

    async def begin(self, identity: Identity, wanted: Wanted) -> InitialState:
        """The initial state of a run, once its incarnations and Lamport times are reserved.

        Raises TagsError and IdentityError.
        """
        loaded: SerfLoaded = await self._persistence.ask(SerfLoad(), timeout_s=DISK_TIMEOUT_S)
        state = loaded.state
        tags = tags_at_start(state.tags, state.given_tags, identity.tags)
        error = tags_error(tags)
        if error:
            raise TagsError(f"{error} (counting both --tag and the tags that were set while the server was running)")
        own = MemberState(identity.id, identity.name, identity.address, tags, state.incarnation + 1, lamport=0)
        error = state_error(own)
        if error:
            raise IdentityError(f"cannot join a cluster as {identity.name}: {error}")
        identity.adopt_cluster(state.cluster_id)
        reserved = state.incarnation + RESERVE
        await self.written(
            SerfWrite(
                incarnation=reserved,
                clock=state.clock + CLOCK_RESERVE,
                cluster_id=identity.cluster_id or None,
                left=False,
                name=identity.name,
                tags=tags,
                given_tags=dict(identity.tags),
            )
        )
        known = tuple(map(_remembered_state, state.members))
        heard = state.event_clock, state.query_clock
        return InitialState(own, identity.cluster_id, state.clock, reserved, *heard, known, wanted)

    def write(self, write: SerfWrite) -> None:
        """Send a write without waiting for it."""
        self._persistence.tell(write)

    async def written(self, write: SerfWrite) -> None:
        """Send a write, and wait until it is on disk."""
        while refusal := await self.refusal(write):
            _log.warning("cannot write serf.db, and will try again: %s", refusal)
            await asyncio.sleep(DISK_RETRY_S)

    async def refusal(self, write: SerfWrite) -> str:
        """Try a write once, and return why it is not on disk, or "". Persistence may still complete a failed write."""
        try:
            written: SerfWritten = await self._persistence.ask(write, timeout_s=DISK_TIMEOUT_S)
        except AskError as error:
            return str(error)
        return written.error

    async def adopt(self, cluster_id: str) -> None:
        """Store the members that this server has met, and only then the id of their cluster.

        In the other order, a server that is killed in between would know a cluster without members, and take itself for
        its founder.
        """
        self.write_gathered()
        await self.written(SerfWrite(cluster_id=cluster_id))

    def store(self, effect: messages.StoreEffect) -> None:
        """Write the Lamport clock and the tags at once. Gather any other effect for `GATHER_S`."""
        match effect:
            case messages.StoreClock(upto):
                self.write(SerfWrite(clock=upto))
                return
            case messages.StoreTags(tags):
                self.write(SerfWrite(tags=tags))
                return
            case messages.StoreMember(member):
                write = SerfWrite(upsert=[_known_member(member)])
            case messages.DropMember(member_id):
                write = SerfWrite(remove=[member_id])
            case messages.StoreEventClocks(events, queries):
                write = SerfWrite(event_clock=events or None, query_clock=queries or None)
        if not self._gathered:
            self._context.spawn(self._write_soon(), name="gather")
        self._gathered.append(write)

    async def _write_soon(self) -> None:
        await asyncio.sleep(GATHER_S)
        self.write_gathered()

    def write_gathered(self) -> None:
        if self._gathered:
            self.write(merged(*self._gathered))
            self._gathered = []


def _known_member(member: MemberState) -> KnownMember:
    return KnownMember(member.id, member.name, member.address, member.status.value, member.incarnation, member.tags)


def _remembered_state(member: KnownMember) -> MemberState:
    """A stored member as a state. Its Lamport time is not kept, so whatever is heard of it now is later."""
    liveness = Liveness.DEAD if member.status == MemberStatus.FAILED else Liveness.ALIVE
    intent = Intent.LEAVING if member.status == MemberStatus.LEAVING else Intent.JOIN
    return MemberState(member.id, member.name, member.address, member.tags, member.incarnation, 0, liveness, intent)
