"""The gateway actor: clients' requests come in here, and their answers go out.

The decisions are made by two pure cores: `_core` for reads and writes (actors/edge/gateway/data/requests.py), and
`_watches` (actors/edge/gateway/data/watches.py). The actor passes its messages to them, and sends what they return.
Operators' requests, such as `status`, run as tasks (actors/edge/gateway/operations/operations.py), and the actor writes
the audit log's line for those that change something.

Requests about data start no task and wait for no timer. The handlers only note them, and `on_turn_end` sends what all
messages of the turn led to, so the puts of a turn reach Raft as one message.

To follow a request, start at `on_request`.  A large one first waits for its client's share of the time and is checked
for its size (`_throttle`, `_screen`).  `_take` then admits it, and hands it to the core, the watches or an operation.

A sender has a `routing_id` if it is a client that has come through the links, and an `address` if it is a server.  A
sender with neither is part of this server, such as the actor of HTTP.  Deadlines use the clock `boot_now`, which goes
on while the machine sleeps.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from actors.edge.gateway.admission.admission import INVALID_KEY_FILE, Admission
from actors.edge.gateway.admission.calls import NOT_LEADER, SMALL_ANSWER_BYTES, STOPPING, UNREAD, ClientCalls, refusal
from actors.edge.gateway.admission.pacing import DecodeThrottle, ThrottledWork
from actors.edge.gateway.admission.request_limits import GatewayLimits
from actors.edge.gateway.admission.screening import UNSCREENED_BYTES_MAX, why_too_large
from actors.edge.gateway.data.leaderless import SEAL_CHECK_S, Leaderless
from actors.edge.gateway.data.messages import (
    Finish,
    Forward,
    Forwarded,
    GatewayContinue,
    GatewayTick,
    LocalRequest,
    OperatorRequest,
    Resume,
)
from actors.edge.gateway.data.requests import AnswerClient, Effect, GatewayCore, ToRaft
from actors.edge.gateway.data.watches import WATCH_KEYS_FROM, Watches
from actors.edge.gateway.operations.audit import details_of, log_answer, only_stages
from actors.edge.gateway.operations.metrics import gateway_samples
from actors.edge.gateway.operations.operations import Operations, Prefixes
from actors.gossip.messages import MemberChanged
from actors.raft.core.messages import (
    AppliedUpTo,
    AwaitApplied,
    ExpectForwarded,
    LeaderChanged,
    RaftResults,
    Read,
    WhoLeads,
)
from actors.runtime.actor import Actor, Context, Died, Sender, handles
from actors.shared.app import STORE
from actors.shared.verdict import OwnershipVerdict
from transport.local_socket import TICKET, SocketTicket
from transport.operations import OPERATIONS, operation
from transport.protocol import NO_GATEWAY, RESTORE_STEP, Code, LimitedRequest, Request, Response, encode_payload
from transport.telemetry import tracing
from transport.telemetry.audit import ANONYMOUS, DENIED, AuditedChange
from transport.telemetry.logs import logger
from transport.util.text import escaped
from transport.wire import Json

if TYPE_CHECKING:
    from collections.abc import Iterable

    from actors.edge.gateway.operations.metrics import Samples
    from actors.edge.gateway.operations.server_interface import ServerInterface

_FOR_RAFT: Final = frozenset(name for name, row in OPERATIONS.items() if row.answered_by == "raft")
_NO_LEADER: Final = Code.NO_LEADER.value
"""A plain string, because every answer is compared with it, and a member of an enum is slow to look up."""
_GONE: Final = frozenset({"failed", "left"})
_KEYS_PER_INCARNATION_BITS: Final = 40
"""Each incarnation has 2**40 keys of its own, so a late answer to an earlier incarnation matches no request."""

log = logger("quorate.gateway")


class Gateway(Actor):
    """One incarnation of the gateway of a server, which lasts from a start of the actor to its next restart.

    admission, calls: the server's rules and counters for clients.  They outlast the incarnation.
    ticket: gives a client the name and the secret of the local socket, or None if the server has no such socket.
    """

    def __init__(
        self,
        context: Context,
        server: ServerInterface,
        limits: GatewayLimits | None = None,
        admission: Admission | None = None,
        calls: ClientCalls | None = None,
        *,
        ticket: Callable[[Sender], SocketTicket | None] = lambda _: None,
    ) -> None:
        super().__init__(context)
        self._ticket = ticket
        self._admission = admission or Admission(identity=server.identity)
        self._server = server
        self._app = server.identity.app
        self._limits = limits or GatewayLimits()
        self._calls = calls or ClientCalls(self._limits, self._admission)
        # An earlier incarnation may have set the flag, and `calls` has outlived it.
        self._calls.is_stopping = False
        first_key = context.incarnation << _KEYS_PER_INCARNATION_BITS
        # Keys begin anew when the whole server restarts, so messages to other gateways also carry its boot count.
        epoch = server.identity.boot
        make_core: Callable[..., GatewayCore] = GatewayCore
        if tracing.is_on():
            from actors.edge.gateway.data.traced import TracedCore

            make_core = partial(TracedCore, server.identity.name)
        self._core = make_core(
            self._limits, epoch=epoch, first_key=first_key, is_full=context.is_full, calls=self._calls
        )
        self._watches = Watches(self._limits, first_key)
        # It adds the reason to each answer that says "no leader".
        self._leaderless = Leaderless(
            context,
            server.identity,
            lambda: server.config.auto_recover and server.survivor.can_auto_recover,
            has_target=bool(server.config.backup_to),
        )
        self._operations = Operations(context, server, self._core, self._leaderless, self._samples)
        self._operations_running = 0
        self._raft = context.ref("raft")
        self._restore_audits: dict[tuple[Sender, int], AuditedChange | None] = {}
        """Commits of restores whose audit line waits for their answer, by sender and request."""
        self._backlog = ThrottledWork(DecodeThrottle(context.now), self._limits.pending_bytes_max)
        """The large requests that wait for their client's share of the time, with a queue for each connection."""
        self._is_resume_due = False
        """Whether a `Resume` is on its way, which is the timer for `_backlog`."""
        self._ticking = False
        """Whether a `GatewayTick` is on its way, which is the timer for deadlines and retries."""
        self._is_continue_due = False
        """Whether a `GatewayContinue` is on its way, with which more requests are answered."""
        self._finishing: list[Sender] = []
        """The senders to tell when all requests are answered."""
        self._stopping = asyncio.Event()

    async def on_start(self) -> None:
        """Ask Raft who leads: it may have said so before this incarnation began."""
        self.context.watch("raft")
        self._raft.tell(WhoLeads())
        if self._leaderless.has_target:
            self.context.spawn(self._follow_seal(), name="follow the seal")

    async def _follow_seal(self) -> None:
        """Refuse watches while the cluster stays sealed.  A sealed cluster takes no writes, to finish its backups.

        A successor may have restored that backup and taken over, and the watches would miss its changes.  The backup
        target usually tells of that (`on_verdict`), but it may be out of reach.
        """
        while True:
            await asyncio.sleep(SEAL_CHECK_S)
            if self._watches.count or self._leaderless.is_sealed:
                await self._leaderless.check_seal()
                self._watches.refuse_all(self._leaderless.why_no_watches())

    # --- data -------------------------------------------------------------------------------------------------------

    @handles(Request, LocalRequest)
    def on_request(self, msg: Request, sender: Sender) -> None:
        """Handle a request with full rights, or one that the actor of HTTP or of etcd's API has checked."""
        # Only clients have a routing id.  A small request must not overtake the large ones of its connection.
        if sender.routing_id and (len(msg.payload) > UNSCREENED_BYTES_MAX or sender.routing_id in self._backlog.queues):
            self._throttle(msg, sender, partial(self._take, msg, sender))
        else:
            self._take(msg, sender)

    @handles(LimitedRequest)
    def on_limited(self, msg: LimitedRequest, sender: Sender) -> None:
        """Handle a request from a client with a limited key file."""
        sender = self._calls.named(sender, msg)
        if len(msg.request.payload) > UNSCREENED_BYTES_MAX or sender.routing_id in self._backlog.queues:
            self._throttle(msg.request, sender, partial(self._take, msg, sender))
        else:
            self._take(msg, sender)

    @handles(Resume)
    def on_resume(self, msg: Resume, sender: Sender) -> None:
        """Take the large requests that have waited long enough."""
        self._is_resume_due = False
        self._backlog.resume()
        self._resume_later()

    def _resume_later(self) -> None:
        if self._backlog.queues and not self._is_resume_due:
            self._is_resume_due = True
            self.context.after(min(self._backlog.wait_s(), self._limits.tick_s), Resume())

    def _throttle(self, request: Request, sender: Sender, take: Callable[[], None]) -> None:
        """Screen and take a request now, or queue it if its client has used up its share of the time."""
        work = partial(self._screen, request, sender, take, self.context.boot_now())
        if self._stopping.is_set():
            # A server that stops refuses every request, so there is nothing to wait for.
            work()
        elif not self._backlog.add(sender.client, sender.routing_id, work, len(request.payload)):
            self.context.reply(sender, refusal(request.id, Code.OVERLOADED))
        self._resume_later()

    def _screen(self, request: Request, sender: Sender, take: Callable[[], None], came_at: float) -> None:
        """Take a queued request, unless it has waited past its timeout, is too large or cannot be decoded."""
        if self.context.boot_now() - came_at > max(request.timeout_ms / 1000, self._limits.tick_s):
            self.context.reply(sender, refusal(request.id, Code.OVERLOADED))
            return
        try:
            code, why = Code.TOO_LARGE, why_too_large(request, self._limits, is_store=self._app == STORE)
        except ValueError as error:
            code, why = Code.BAD_REQUEST, f"cannot decode the {request.op} request: {error}"
        if why:
            self.context.reply(sender, refusal(request.id, code, why))
        else:
            take()

    def _take(self, msg: Request | LimitedRequest, sender: Sender) -> None:
        """Check the client's rights, and pass the request to the part that answers its operation."""
        request = self._calls.admit(msg)
        if isinstance(request, Response):  # It is refused.
            if change := self._change_of(msg, sender):
                if request.code == Code.REFUSED:
                    change.log(DENIED)
                else:
                    log_answer(change, request.code)
            self.context.reply(sender, request)
        elif request.op in _FOR_RAFT:
            # Most steps of a restore only upload data.  Only the one that commits it gets an audit line.
            if request.op == RESTORE_STEP and not only_stages(request.payload):
                self._restore_audits[sender, request.id] = self._change_of(msg, sender)
            self._core.request(self.context.boot_now(), sender, request)
        elif operation(request.op).answered_by == "watches":
            self._watches.request(self.context.boot_now(), sender, request)
        elif request.op == TICKET:
            self.context.reply(sender, Response(request.id, Code.OK, encode_payload(self._ticket(sender))))
        else:
            asked = OperatorRequest(request.op, request.payload, request.timeout_ms, is_audited=True)
            prefixes = tuple(msg.grant.prefixes) if isinstance(msg, LimitedRequest) else None
            self._operate(asked, sender, request.id, self._change_of(msg, sender), prefixes)

    @handles(Forward)
    def on_forward(self, msg: Forward, sender: Sender) -> None:
        """Handle requests that another server's gateway has forwarded."""
        self._core.forward(self.context.boot_now(), sender, msg)

    @handles(Forwarded)
    def on_forwarded(self, msg: Forwarded, sender: Sender) -> None:
        """Handle the leader's answers to forwarded requests."""
        self._core.forwarded(self.context.boot_now(), msg)

    @handles(RaftResults)
    def on_results(self, msg: RaftResults, sender: Sender) -> None:
        """Pass Raft's results to the watches and to the core."""
        # The batch holds pairs of a key and a result.  The keys of watches are above those of all other requests.
        if msg.batch and max(msg.batch)[0] >= WATCH_KEYS_FROM:
            msg = replace(msg, batch=self._watches.results(msg.batch))
        self._core.results(self.context.boot_now(), msg)

    @handles(AppliedUpTo)
    def on_applied_up_to(self, msg: AppliedUpTo, sender: Sender) -> None:
        """Tell the watches that this server's Raft has applied entries, which may have changed their keys."""
        self._watches.applied(msg.applied)

    @handles(OwnershipVerdict)
    def on_verdict(self, msg: OwnershipVerdict, sender: Sender) -> None:
        """Keep the verdict on whether this cluster holds the ownership lease, or has been replaced by a successor."""
        if sender.is_local:
            self._leaderless.verdict = msg
            self._watches.refuse_all(self._leaderless.why_no_watches())

    @handles(LeaderChanged)
    def on_leader_changed(self, msg: LeaderChanged, sender: Sender) -> None:
        """Tell the core which server leads."""
        self._core.leader_changed(self.context.boot_now(), msg)

    @handles(MemberChanged)
    def on_member_changed(self, msg: MemberChanged, sender: Sender) -> None:
        """Tell the core of a server that has failed or left, because requests may have been forwarded to it."""
        if msg.member.status in _GONE:
            self._core.server_gone(self.context.boot_now(), msg.member.address)

    @handles(Died)
    def on_died(self, msg: Died, sender: Sender) -> None:
        """This server's Raft actor has died, so the commands and queries that it held will get no answer from it."""
        self._core.raft_died(self.context.boot_now())
        self._watches.raft_died()

    @handles(GatewayTick)
    def on_tick(self, msg: GatewayTick, sender: Sender) -> None:
        """End the requests and watches that have reached their deadline."""
        self._ticking = False
        now = self.context.boot_now()
        self._core.tick(now)
        if self._watches.count:
            self._watches.tick(now)

    @handles(GatewayContinue)
    def on_continue(self, msg: GatewayContinue, sender: Sender) -> None:
        """End the next portion of overdue requests.  `on_turn_end` then answers the next portion of watches."""
        self._is_continue_due = False
        if self._core.has_more:
            self._core.tick(self.context.boot_now())

    @handles(Finish)
    def on_finish(self, msg: Finish, sender: Sender) -> None:
        """The server stops: take no new requests of clients.  Other gateways are answered until the end."""
        self._calls.is_stopping = True
        self._stopping.set()
        self._backlog.resume(everything=True)
        self._finishing.append(sender)
        self._core.finish(self.context.boot_now(), msg.within_s)
        # This ends every wait.  Each client is told its revision, and goes on from there at another server.
        self._watches.tick(inf)

    def on_turn_end(self) -> None:
        """Send what the messages of this turn led to."""
        now = self.context.boot_now()
        # If a message cannot be sent, the core answers its requests or lets them wait, and has to be flushed again.
        # Neither leads to the same message, so this loop ends.
        while self._carry_out(now, self._core.flush(now)):
            pass
        # Thousands of watches or deadlines may be due at once, so the cores handle one portion in a turn.  `has_more`
        # says that some are left, and `GatewayContinue` starts the turn for the next portion.
        if (self._watches.count or self._core.has_more) and not self._is_continue_due:
            for of_watches in self._watches.flush():
                self._carry_out_watch(of_watches)
            self._is_continue_due = self._watches.has_more or self._core.has_more
            if self._is_continue_due:
                # This is a timer and not a plain message, so that the event loop reads its sockets first.
                self.context.after(0.0, GatewayContinue())
        is_busy = self._core.is_busy or self._watches.count
        if is_busy and not self._ticking:
            self._ticking = True
            self.context.after(self._limits.tick_s, GatewayTick())
        if self._finishing and not is_busy:
            for sender in self._finishing:
                self.context.reply(sender, Json(None))
            self._finishing.clear()

    def _carry_out(self, now: float, effects: Iterable[Effect]) -> bool:
        """Send the effects.  Returns whether a message was refused, which gives the core more to flush."""
        is_refused = False
        for effect in effects:
            if isinstance(effect, AnswerClient):
                if self._restore_audits:
                    log_answer(
                        self._restore_audits.pop((effect.sender, effect.response.id), None), effect.response.code
                    )
                if effect.response.code == _NO_LEADER:
                    self._leaderless.answer(effect)
                else:
                    self.context.reply(effect.sender, effect.response)
            elif isinstance(effect, ToRaft):
                # `tell` returns False if the message was not taken.  `ExpectForwarded` only asks Raft for an early
                # answer to forwarded commands.  Losing it does no harm, because the leader answers those anyway.
                if not self._raft.tell(effect.message) and not isinstance(effect.message, ExpectForwarded):
                    self._core.refused(now, [item[0] for item in effect.message.batch], Code.OVERLOADED)
                    is_refused = True
            else:  # It is for another server's gateway.
                is_sent = self.context.ref(self.context.name, effect.address).tell(effect.message)
                if not is_sent and isinstance(effect.message, Forward):
                    self._core.refused(now, [key for key, _ in effect.message.batch], NOT_LEADER)
                    is_refused = True
        return is_refused

    def _carry_out_watch(self, effect: AnswerClient | Read | AwaitApplied) -> None:
        if isinstance(effect, AnswerClient):
            self._reply_to_read(effect.sender, effect.response)
        elif not self._raft.tell(effect):
            self._watches.refused(effect)

    def _reply_to_read(self, sender: Sender, response: Response) -> None:
        """Answer a request that changed nothing.  A client with many unread answers gets no large one."""
        if len(response.payload) > SMALL_ANSWER_BYTES and self.context.is_full(sender):
            response = refusal(response.id, Code.OVERLOADED, UNREAD)
        self.context.reply(sender, response)

    # --- operators --------------------------------------------------------------------------------------------------

    @handles(OperatorRequest)
    def on_operation(self, msg: OperatorRequest, sender: Sender) -> None:
        """Handle an operator's request from another gateway, or from this server's console."""
        change = None
        if operation(msg.op).is_audited and not msg.is_audited:
            via = "server" if sender.address else "console"
            change = AuditedChange(msg.op, ANONYMOUS, via, sender.address, details_of(msg.payload))
        # `is_audited` says that the audit line is taken care of, so the leader writes no second one if it is forwarded.
        self._operate(replace(msg, is_audited=True), sender, 0, change)

    def _change_of(self, msg: Request | LimitedRequest, sender: Sender) -> AuditedChange | None:
        """The audit log's entry for a request, still without its outcome.

        The result is None if the operation needs no line, or if the actor that has sent the request writes the line.
        """
        role: str
        if isinstance(msg, LimitedRequest):
            request, role = msg.request, msg.grant.role
        else:
            request, role = msg, "all"
        if not operation(request.op).is_audited:
            return None
        if isinstance(request, LocalRequest) and request.is_audited and sender.is_local:
            return None
        who = self._admission.key_holder("invalid" if sender.key_file == INVALID_KEY_FILE else role)
        host = self._server.client_host(sender.routing_id) if sender.routing_id else ""
        details = {"user": request.user, **details_of(request.payload)}
        return AuditedChange(request.op, who, sender.actor or "port", host, details)

    def _samples(self) -> Samples:
        # etcd's watchers share a few "raw" watches, so the watchers are counted in place of those.
        watches = self._watches.count - self._watches.raw_count + self._admission.etcd_watchers.used
        return gateway_samples(self._core, watches, self._server.link_stats().get("local_requests", 0))

    def _operate(
        self,
        request: OperatorRequest,
        sender: Sender,
        request_id: int,
        change: AuditedChange | None,
        prefixes: Prefixes = None,
    ) -> None:
        """Start a task for an operator's request.

        change: its audit line, if it needs one.  prefixes: those of the client's key file, if that file is limited.
        """
        if self._operations_running >= self._limits.operations_max:
            why = f"{self._operations_running} administrative requests are already in progress; try again later"
            log_answer(change, Code.OVERLOADED)
            self.context.reply(sender, Response(request_id, Code.OVERLOADED, b"", why))
            return
        self._operations_running += 1
        self.context.spawn(self._run_operation(request, sender, request_id, change, prefixes), name=escaped(request.op))

    async def _run_operation(
        self,
        request: OperatorRequest,
        sender: Sender,
        request_id: int,
        change: AuditedChange | None,
        prefixes: Prefixes,
    ) -> None:
        answer = Response(0, Code.OUTCOME_UNKNOWN, b"")  # if the gateway ends meanwhile
        try:
            # Only other servers have an address, and a request that one of them has forwarded is not forwarded again.
            answer = await self._answer(request, prefixes, hop=not sender.address)
        finally:
            log_answer(change, answer.code)
            self._operations_running -= 1
        if not operation(request.op).is_long_poll:  # `monitor` polls the log, and would see a line for each poll
            # The answer's message is left out, because it may name a key or a tag.
            log.debug("%s: %s", escaped(request.op), answer.code)
        response = Response(request_id, answer.code, answer.payload, answer.message)
        # Only an answer that the client can safely ask for again may be withheld from a slow reader.
        if operation(request.op).is_repeatable:
            self._reply_to_read(sender, response)
        else:
            self.context.reply(sender, response)

    async def _answer(self, request: OperatorRequest, prefixes: Prefixes, *, hop: bool) -> Response:
        """The operation's answer.  A long poll ends when the server stops.  hop: it may be passed to the leader."""
        if not operation(request.op).is_long_poll:
            return await self._operations.answer(request, prefixes, hop=hop)
        answering = asyncio.ensure_future(self._operations.answer(request, prefixes, hop=hop))
        stopping = asyncio.ensure_future(self._stopping.wait())
        try:
            await asyncio.wait({answering, stopping}, return_when=asyncio.FIRST_COMPLETED)
            return answering.result() if answering.done() else Response(0, NO_GATEWAY, b"", STOPPING)
        finally:
            answering.cancel()
            stopping.cancel()
