"""Operators' requests: everything a client can ask of a server besides reading and writing data.

`Operations.table` maps an operation's name to the type of its arguments and to its handler.  Often that type is a
message of another actor, such as gossip's `JoinPeers`, so the handler can pass the decoded arguments on to that actor.

Types of arguments forbid unknown fields.  So a client of a later release is told what this server does not know, and no
request is half obeyed.  An operation never raises: whatever goes wrong is a response with a code and a line of text.

Most handlers ask Raft, gossip or another actor for its status, and let reports.py arrange the answers.  Who may ask for
an operation, and whether the leader has to answer it, is in transport/operations.py.  The actor `mark` looks after the
ownership lease, and the server's `survivor` carries out recoveries.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec
from msgspec.structs import replace

from actors.edge.backups.lease_messages import OwnershipStatus, OwnershipStatusRequest
from actors.edge.backups.messages import BackupStatus, BackupStatusRequest, ShippingStatus, ShipTail
from actors.edge.events.messages import EventsStatusRequest, FollowQuery, WatchEvents
from actors.edge.gateway.data.leaderless import why_unjoined
from actors.edge.gateway.data.messages import OperatorRequest
from actors.edge.gateway.operations.log_tap import Level
from actors.edge.gateway.operations.methods import (
    ReaderArguments,
    instances_report,
    methods_report,
    visible_instances,
    visible_rows,
    within_rights,
)
from actors.edge.gateway.operations.metrics import (
    Samples,
    actor_samples,
    backup_samples,
    gossip_samples,
    raft_samples,
    storage_samples,
    tls_samples,
)
from actors.edge.gateway.operations.reports import (
    failure_tolerance,
    force_leave_report,
    health_report,
    info_report,
    member_rows,
    peer_rows,
    releases_report,
    requests_report,
    status_report,
    version_report,
    why_report,
    with_backups,
    with_lease,
    with_verdict,
)
from actors.edge.gateway.operations.status import ServerStatus
from actors.gossip.messages import (
    ChangeTags,
    ForceLeave,
    GossipStatusRequest,
    JoinPeers,
    MembersRequest,
    RttRequest,
    RttsRequest,
    SendEvent,
    SendQuery,
)
from actors.keyring.messages import KeysList, KeysStep
from actors.persistence import PersistenceStatusRequest
from actors.raft.apply.differences import ResolveDispute, Verify
from actors.raft.core.messages import BackupRequest, RaftStatusRequest, TakeSnapshot, TransferLeadership
from actors.raft.status import RaftStatus
from actors.raft.store.instance_sizes import InstanceQuestion, InstanceSizesRequest
from actors.raft.store.table_sizes import SizesRequest
from actors.reconciler.leaving import LeaveError
from actors.reconciler.messages import ReadinessRequest, ReconcilerStatusRequest, RemoveServer
from actors.runtime.actor import AskError, MailboxFull, RemoteError, Timeout
from storage.backup.location import is_url
from transport.errors import QuorateError
from transport.instance_stats import INSTANCES_MAX, InstanceStats, InstanceTable
from transport.method_stats import MethodReport, MethodTable
from transport.operations import operation
from transport.protocol import Code, Response, encode_payload
from transport.system.spool import STDERR, STDOUT
from transport.telemetry import audit
from transport.telemetry.logs import logger
from transport.util.decoding import decoder

if TYPE_CHECKING:
    from actors.edge.gateway.data.leaderless import Leaderless
    from actors.edge.gateway.data.requests import GatewayCore
    from actors.edge.gateway.operations.server_interface import Faults, ServerInterface
    from actors.gossip.messages import MembersView
    from actors.runtime.actor import Context
    from actors.shared.progress import Progress

LOOK_TIMEOUT_S: Final = 1.0
"""The timeout for a local actor's status.  A slower actor counts as down."""

ANSWER_MARGIN_S: Final = 1.0
"""A wait for events ends this long before its request's deadline, so that the answer arrives in time."""

HOP_MARGIN_S: Final = 0.2
"""A forwarded request's timeout is this much shorter, so that the client gets the leader's own answer."""

ASKED_AT_ONCE: Final = 16
"""How many servers are asked for their release or their statistics at a time."""

_LIVING: Final = ("alive", "suspect")

log = logger("quorate.gateway")


class NoArguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An empty map."""


class MonitorArguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Log lines after a cursor, of a level and above, and how long to wait for one."""

    level: Level = "info"
    cursor: str = ""
    wait_s: float = 0.0


class TransferArguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The next leader by name or id; "" lets Raft choose."""

    name: str = ""


class KillArguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One incarnation of an actor, as NAME@INCARNATION."""

    target: str


class KeyArguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Takes one member to the next stage of a rotation of the cluster key.

    member: its id.  new: the text of the new key file.  proof: an HMAC of the other three fields, which shows that the
    operator has the cluster key.
    """

    member: str
    stage: str
    new: str
    proof: str


class ReportArguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The stage that `quorate restore` or `quorate compact` reports for the audit log.

    To a server, the writes of these commands look like any others.  So they announce themselves by an operation that
    does nothing but get its audit line.
    """

    stage: Literal["begun", "done", "failed"]
    revision: int
    force: bool = False
    replace: bool = False
    instance: str | msgspec.UnsetType = msgspec.UNSET


class RecoverPlanArguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """force: only warn, and do not refuse, if the backup target may have writes that this server lacks."""

    force: bool = False


class RecoverArguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The cluster and the last log index from the plan that the operator has confirmed.  Both must still be true."""

    cluster_id: str
    last_index: int
    force: bool = False


class CutArguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A server's address, and which of its frames are dropped."""

    address: str
    inbound: bool = True
    outbound: bool = True


class CrashArguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An actor by its name."""

    actor: str


class OperationError(Exception):
    """An operation fails: the code, and a line that says why."""

    def __init__(self, code: str, why: str) -> None:
        super().__init__(why)
        self.code = code


Handler = Callable[[Any, float], Awaitable[Any]]
"""Takes the arguments and a timeout in seconds; returns the answer, which is encoded for the client."""

Prefixes = tuple[str, ...] | None
"""The prefixes of the keys that the client's key file allows.  None if the client has full rights."""


class Operations:
    """The operations of one gateway.

    core: the gateway's reads and writes.  It knows who leads, and has the statistics of requests and methods.
    leaderless: explains why there is no leader, and knows whether another cluster has replaced this one.
    own_samples: returns the gateway's own metrics.
    """

    def __init__(
        self,
        context: Context,
        server: ServerInterface,
        core: GatewayCore,
        leaderless: Leaderless,
        own_samples: Callable[[], Samples],
    ) -> None:
        self._context = context
        self._server = server
        self._core = core
        self._leaderless = leaderless
        self._own_samples = own_samples
        self._backed_up_at = 0.0
        """When a client last reported that it has stored a backup from this server, for a metric."""
        self.table: dict[str, tuple[type[msgspec.Struct], Handler]] = {
            "status": (NoArguments, self._status),
            "releases": (NoArguments, self._releases),
            "info": (NoArguments, self._info),
            "health": (ReaderArguments, self._health),
            "metrics": (NoArguments, self._metrics),
            "methods": (ReaderArguments, self._methods),
            "methods.local": (ReaderArguments, self._methods_local),
            "methods.instances": (ReaderArguments, self._busiest),
            "methods.instances.local": (ReaderArguments, self._busiest_local),
            "methods.report": (MethodReport, self._methods_report),
            "sizes": (ReaderArguments, self._sizes),
            "sizes.instances": (InstanceQuestion, self._instance_sizes),
            "requests": (NoArguments, _report(lambda: requests_report(core))),
            "links": (NoArguments, _report(server.link_stats)),
            "version": (NoArguments, _report(version_report)),
            "monitor": (MonitorArguments, self._monitor),
            "members": (MembersRequest, self._members),
            "rtt": (RttRequest, self._rtt),
            "tags": (ChangeTags, self._tags),
            "join": (JoinPeers, partial(self._ask, "gossip")),
            "leave": (NoArguments, self._leave),
            "force_leave": (ForceLeave, self._force_leave),
            "event.send": (SendEvent, partial(self._ask, "gossip")),
            "event.watch": (WatchEvents, self._wait_for_events),
            "query.send": (SendQuery, partial(self._ask, "gossip")),
            "query.follow": (FollowQuery, self._wait_for_events),
            "raft.peers": (NoArguments, self._raft_peers),
            "raft.transfer": (TransferArguments, self._raft_transfer),
            "raft.remove": (RemoveServer, partial(self._ask, "reconciler")),
            "raft.snapshot": (TakeSnapshot, partial(self._ask, "raft")),
            "verify": (Verify, partial(self._ask, "raft")),
            "replicas.keep": (ResolveDispute, partial(self._ask, "raft")),
            "backup": (BackupRequest, self._backup),
            "backup.done": (NoArguments, self._backup_done),
            "backup.ship": (NoArguments, self._backup_ship),
            "recover.plan": (RecoverPlanArguments, self._recover_plan),
            "recover.begin": (RecoverArguments, self._recover_begin),
            "actors.list": (NoArguments, _report(server.system.actors)),
            "actors.tree": (NoArguments, _report(server.system.tree)),
            "actors.mailboxes": (NoArguments, _report(server.system.mailboxes)),
            "actors.dead_letters": (NoArguments, _report(server.system.dead_letters)),
            "actors.kill": (KillArguments, self._actors_kill),
            "keys.list": (NoArguments, self._keys_list),
            "keys.step": (KeyArguments, self._keys_step),
            # These two only get their audit line, which the gateway writes, and answer with an empty dict.
            "restore": (ReportArguments, _report(dict)),
            "compact": (ReportArguments, _report(dict)),
            "fault.cut": (CutArguments, self._fault_cut),
            "fault.heal": (NoArguments, self._fault_heal),
            "fault.crash": (CrashArguments, self._fault_crash),
        }

    async def answer(self, request: OperatorRequest, prefixes: Prefixes = None, *, hop: bool) -> Response:
        """Carry out one operation.  The response's id is 0, and the gateway replaces it with that of the request.

        hop: whether it may be forwarded to the leader.  That is false if another server has sent it, to rule out loops.
        """
        op = request.op
        timeout_s = max(request.timeout_ms, 1) / 1000
        try:
            known = self.table.get(op)
            if known is None:
                raise OperationError(Code.BAD_REQUEST, f"this server does not know the operation {op!r}")
            shape, handler = known
            arguments: Any = decoder(shape)(request.payload)
            if prefixes is not None:
                arguments = within_rights(arguments, prefixes)
            # "server" is this one.  "leader" needs the leader, and "leader if any" falls back on this server.
            answered_by = operation(op).answered_by
            if hop and answered_by != "server":
                answer = await self._ask_leader(request, timeout_s)
                if answer is not None:
                    return answer
            if answered_by == "leader" and not self._core.leader.is_me:
                why = await self._leaderless.why()
                raise OperationError(
                    Code.NO_LEADER, f"{op} needs the leader, but this server does not know a leader: {why}"
                )
            return Response(0, Code.OK, encode_payload(await handler(arguments, timeout_s)))
        except OperationError as error:
            return Response(0, error.code, b"", str(error))
        except msgspec.DecodeError as error:
            return Response(0, Code.BAD_REQUEST, b"", f"invalid arguments for {op}: {error}")
        except AskError as error:
            return Response(0, _code_of(error), b"", error.text if isinstance(error, RemoteError) else str(error))
        except LeaveError as error:
            return Response(0, Code.NO_LEADER, b"", str(error))
        except QuorateError as error:
            return Response(0, Code.REFUSED, b"", str(error))
        except Exception as error:
            # A bug in a handler must not crash the gateway, which would end all reads and writes in progress.
            log.exception("the operation %s failed", op)
            return Response(0, Code.FAILED, b"", f"{op} failed in the server: {type(error).__name__}: {error}")

    async def _ask_leader(self, request: OperatorRequest, timeout_s: float) -> Response | None:
        """The leader's answer, or None if this server has to answer by itself.

        That is so if it leads or knows no leader, or if the leader fails and the operation can do without it.
        """
        leader = self._core.leader
        if leader.is_me or not leader.leader:
            return None
        needs_leader = operation(request.op).answered_by == "leader"
        gateway = self._context.ref(self._context.name, leader.address)
        try:
            answer: Response = await gateway.ask(request, timeout_s=max(timeout_s - HOP_MARGIN_S, timeout_s / 2))
        except AskError:
            if needs_leader:
                raise
            return None
        return None if answer.code != Code.OK and not needs_leader else answer

    # --- questions to actors of this server -------------------------------------------------------------------------

    async def _raft(self, prefixes: tuple[str, ...] = ()) -> RaftStatus:
        """Raft's status.

        prefixes: the reader's, which decide whether a line about a full store names the largest table.
        """
        status: RaftStatus = await self._context.ref("raft").ask(RaftStatusRequest(prefixes), timeout_s=LOOK_TIMEOUT_S)
        return status

    async def _gossip(self, why: str = "") -> MembersView:
        """Gossip's members.  why: the name or id of a member whose history of statuses is wanted too."""
        view: MembersView = await self._context.ref("gossip").ask(MembersRequest(why), timeout_s=LOOK_TIMEOUT_S)
        return view

    async def _gossip_status(self) -> dict[str, Any]:
        value: dict[str, Any] = await self._ask("gossip", GossipStatusRequest(), LOOK_TIMEOUT_S)
        return value

    async def _lease(self) -> OwnershipStatus:
        """The state of the ownership lease.  It is empty without --backup-to, and while its actor does not answer."""
        if not self._server.config.backup_to:
            return OwnershipStatus()
        return (
            await _or_none(self._context.ref("mark").ask(OwnershipStatusRequest(), timeout_s=LOOK_TIMEOUT_S))
            or OwnershipStatus()
        )

    async def _backups(self) -> BackupStatus | None:
        """The state of the backups.  None without --backup-to, and while their actor does not answer."""
        if not self._server.config.backup_to:
            return None
        return await _or_none(self._context.ref("backups").ask(BackupStatusRequest(), timeout_s=LOOK_TIMEOUT_S))

    async def _ask(self, actor: str, message: object, timeout_s: float) -> Any:
        """The JSON that an actor answers.  Raises OperationError when it says {"ok": false, "reason": …}."""
        value = (await self._context.ref(actor).ask(message, timeout_s=timeout_s)).value
        if isinstance(value, dict) and value.get("ok") is False:
            raise OperationError(Code.REFUSED, str(value.get("reason") or "it was refused"))
        return value

    # --- operations -------------------------------------------------------------------------------------------------

    async def _status(self, _arguments: NoArguments, _timeout_s: float) -> Any:
        return (await self._server_status()).to_json()

    async def _server_status(self) -> ServerStatus:
        gossip = await self._gossip_status()
        raft, view = await self._raft(), await self._gossip()
        status = status_report(self._server, raft, view, gossip, self._leaderless.verdict.why_replaced)
        ownership = await self._lease()
        return replace(
            status,
            raft=replace(raft, progress=self._progress(raft, ownership)),
            ownership=ownership.state or None,
            mark_error=ownership.error,
            restored=ownership.restored,
            backups=await self._backups(),
        )

    def _progress(self, raft: RaftStatus, ownership: OwnershipStatus) -> list[Progress]:
        """The long waits to show: the restore of a new cluster, Raft's own, and the countdown of --auto-recover."""
        restore = [] if raft.serves else ownership.progress  # The leader's last report may outlast the restore.
        return [*restore, *raft.progress, *self._server.survivor.countdown.shown]

    async def _releases(self, _arguments: NoArguments, timeout_s: float) -> Any:
        raft, view = await self._raft(), await self._gossip()
        statuses = {view.local: await self._server_status()}
        for _, answer in await self._ask_others(view, "status", timeout_s):
            if answer.code == Code.OK:
                status = ServerStatus.from_json(decoder(dict[str, Any])(answer.payload))
                statuses[status.id] = status
        return releases_report(raft, statuses)

    async def _ask_others(self, view: MembersView, op: str, timeout_s: float) -> Iterable[tuple[str, Response]]:
        """Ask all other living servers, and return the id and the response of each that responds in time."""
        others = (member for member in view.members if member.status in _LIVING and member.id != view.local)
        # Each server gets a quarter of the time and all together half, so that the client still gets its report.
        wait_s = timeout_s / 4
        question = OperatorRequest(op, encode_payload({}), int(wait_s * 1000))
        answers = []

        # Several of these run at once, and take their members from the one generator `others`.
        async def ask_one_by_one() -> None:
            for member in others:
                gateway = self._context.ref(self._context.name, member.address)
                if (answer := await _or_none(gateway.ask(question, timeout_s=wait_s))) is not None:
                    answers.append((member.id, answer))

        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*(ask_one_by_one() for _ in range(ASKED_AT_ONCE))), 2 * wait_s)
        return answers

    async def _gather(self, op: str, add: Callable[[bytes], None], timeout_s: float) -> list[tuple[str, str]]:
        """Pass each other server's statistics to `add`. Return the name of each that is missing, and the reason."""
        raft, view = await _or_none(self._raft()), await self._gossip()
        # Gossip remembers a replaced server for a long time, but nobody misses it once it has left Raft.
        in_raft = {peer.id for peer in raft.peers} if raft else set()
        names = {member.id: member.name for member in view.members if member.status in _LIVING or member.id in in_raft}
        missing = dict.fromkeys(names.keys() - {view.local}, "did not answer")
        for server, answer in await self._ask_others(view, op, timeout_s):
            if answer.code == Code.OK:
                add(answer.payload)
                del missing[server]
                await asyncio.sleep(0)  # Adding up a large cluster must not hold up other requests.
            elif answer.code == Code.BAD_REQUEST:
                missing[server] = "runs an older release"
        return [(names[server], why) for server, why in missing.items()]

    async def _methods(self, arguments: ReaderArguments, timeout_s: float) -> Any:
        total = MethodTable()
        total.add(self._core.calls.methods.rows.values())

        def add(payload: bytes) -> None:
            total.add(decoder(MethodReport)(payload).methods)

        missing = await self._gather("methods.local", add, timeout_s)
        return methods_report(visible_rows(total, arguments.prefixes), missing)

    async def _methods_local(self, arguments: ReaderArguments, _timeout_s: float) -> Any:
        return MethodReport(visible_rows(self._core.calls.methods, arguments.prefixes))

    async def _busiest(self, arguments: ReaderArguments, timeout_s: float) -> Any:
        total = InstanceTable(most=4 * INSTANCES_MAX)  # Each server may know other instances.
        total.add(await self._busiest_local(arguments, timeout_s))

        def add(payload: bytes) -> None:
            total.add(visible_instances(decoder(list[InstanceStats])(payload), arguments.prefixes))

        missing = await self._gather("methods.instances.local", add, timeout_s)
        return instances_report(total.rows.values(), missing)

    async def _busiest_local(self, arguments: ReaderArguments, _timeout_s: float) -> list[InstanceStats]:
        return visible_instances(self._core.calls.methods.instances.rows.values(), arguments.prefixes)

    async def _methods_report(self, report: MethodReport, _timeout_s: float) -> Any:
        self._core.calls.methods.add_report(report)
        return {}

    async def _sizes(self, arguments: ReaderArguments, timeout_s: float) -> Any:
        return await self._measure(partial(SizesRequest, arguments.prefixes), timeout_s)

    async def _instance_sizes(self, question: InstanceQuestion, timeout_s: float) -> Any:
        return await self._measure(partial(InstanceSizesRequest, question), timeout_s)

    async def _measure(self, request_for: Callable[[float], object], timeout_s: float) -> Any:
        """Ask the Raft actor for the sizes of tables or instances, which it may have to measure first.

        request_for: makes the message, given the number of seconds that the actor may wait for that measurement.
        """
        if not (await self._raft()).has_keys:
            why = "this server runs a program's own state machine, so it has no tables whose sizes it could estimate"
            raise OperationError(Code.NOT_FOUND, why)
        request = request_for(max(timeout_s - ANSWER_MARGIN_S, timeout_s / 2))
        report = (await self._context.ref("raft").ask(request, timeout_s=timeout_s)).value
        if report is None:
            raise OperationError(Code.OVERLOADED, "this server is still loading or measuring its store; try again")
        return report

    async def _info(self, _arguments: NoArguments, _timeout_s: float) -> Any:
        gossip = await self._gossip_status()
        handlers = await _or_none(self._ask("events", EventsStatusRequest(), LOOK_TIMEOUT_S))
        return info_report(self._server, await self._raft(), gossip, await self._gossip(), handlers or {})

    async def _health(self, arguments: ReaderArguments, _timeout_s: float) -> Any:
        raft, view = await _or_none(self._raft(arguments.prefixes)), await _or_none(self._gossip())
        # The reconciler starts after Raft, so it is not asked while Raft is silent: a probe would wait for both.
        # `why_wait` says why a starting server still waits for its vote.
        why_wait = await _or_none(self._ask("reconciler", ReadinessRequest(), LOOK_TIMEOUT_S)) if raft else None
        identity = self._server.identity
        gossip = await _or_none(self._gossip_status()) if view and not identity.cluster_id else None
        # `mustering` lists what a founder still waits for before it creates the cluster.
        unjoined = why_unjoined(identity.name, gossip) if gossip and gossip["mustering"] else ""
        report = health_report(self._server, raft, view, why_wait, unjoined, self._leaderless.verdict.why_replaced)
        if backups := await self._backups():
            report = with_backups(report, backups, self._server.config.ship_every)
        if (ownership := await self._lease()).warning:
            report["warnings"].append(ownership.warning)
        if raft and (progress := self._progress(raft, ownership)):
            report["progress"] = progress
        return with_verdict(with_lease(report, ownership.error, may_serve=ownership.may_serve))

    async def _metrics(self, _arguments: NoArguments, _timeout_s: float) -> Samples:
        """What all actors of this server count; one that does not answer is left out."""
        system = self._server.system
        samples = self._own_samples() | actor_samples(
            system.actors(), system.mailboxes(), system.dead_letters(), system.loop_lag_s()
        )
        if self._server.tls:
            samples |= tls_samples(self._server.tls)
        samples |= backup_samples(await self._backups() or BackupStatus(""), self._backed_up_at, time.time())
        samples["audit_changes"] = [([outcome], count) for outcome, count in audit.counts.items()]
        samples["log_dropped_lines"] = [([], STDERR.dropped + STDOUT.dropped)]
        for part in (self._raft_samples, self._gossip_samples, self._storage_samples):
            samples |= await _or_none(part()) or {}
        return samples

    async def _raft_samples(self) -> Samples:
        raft, view = await self._raft(), await _or_none(self._gossip())
        samples = raft_samples(raft)
        if view is not None:
            samples["raft_failure_tolerance"] = [([], failure_tolerance(raft, view))]
        return samples

    async def _gossip_samples(self) -> Samples:
        view = await self._gossip()
        return gossip_samples((str(member.status) for member in view.members), await self._gossip_status())

    async def _storage_samples(self) -> Samples:
        return storage_samples(await self._ask("persistence", PersistenceStatusRequest(), LOOK_TIMEOUT_S))

    async def _monitor(self, arguments: MonitorArguments, timeout_s: float) -> Any:
        wait_s = max(0.0, min(arguments.wait_s, timeout_s))
        return (await self._server.logs.read(arguments.level, arguments.cursor, wait_s)).report()

    async def _members(self, question: MembersRequest, _timeout_s: float) -> Any:
        view = await self._gossip(question.why)
        rtts = await _or_none(self._ask("gossip", RttsRequest(), LOOK_TIMEOUT_S))
        rows = member_rows(view, await _or_none(self._raft()), rtts or {})
        if not question.why:
            return rows
        report = why_report(view, rows)
        if report is None:
            raise OperationError(
                Code.NOT_FOUND, f"there is no member named {question.why!r}; run 'members' to list them"
            )
        return report

    async def _rtt(self, question: RttRequest, timeout_s: float) -> Any:
        answer = await self._ask("gossip", question, timeout_s)
        return {key: answer[key] for key in ("from", "to", "rtt_ms")}

    async def _tags(self, change: ChangeTags, timeout_s: float) -> Any:
        answer = await self._ask("gossip", change, timeout_s)
        return {key: answer[key] for key in ("name", "tags", "incarnation")}

    async def _leave(self, _arguments: NoArguments, _timeout_s: float) -> Any:
        raft = await _or_none(self._raft())
        if raft and raft.has_last_copy:
            raise OperationError(
                Code.REFUSED,
                "cannot leave, because the replicas differ and only this server has its version of the store, which "
                "may be the right version. Look at `replicas diff`, and decide with `replicas keep NAME` first",
            )
        return await self._server.leave()

    async def _force_leave(self, request: ForceLeave, timeout_s: float) -> Any:
        member = await self._ask("gossip", request, timeout_s)
        return force_leave_report(member, await _or_none(self._raft()))

    async def _wait_for_events(self, question: WatchEvents | FollowQuery, timeout_s: float) -> Any:
        wait_s = max(0.0, min(question.wait_s, timeout_s - ANSWER_MARGIN_S))
        return await self._ask("events", replace(question, wait_s=wait_s), timeout_s)

    async def _raft_peers(self, _arguments: NoArguments, _timeout_s: float) -> Any:
        raft = await self._raft()
        reasons = await _or_none(self._ask("reconciler", ReconcilerStatusRequest(), LOOK_TIMEOUT_S))
        view = await _or_none(self._gossip())
        return peer_rows(raft, reasons or {}, view.members if view else ())

    async def _raft_transfer(self, arguments: TransferArguments, timeout_s: float) -> Any:
        return await self._ask("raft", TransferLeadership(arguments.name), timeout_s)

    async def _backup(self, request: BackupRequest, timeout_s: float) -> Any:
        """Return one page for the command `backup`. All its pages come from one frozen view."""
        page = await self._ask("raft", request, timeout_s)
        if page is None:
            raise OperationError(Code.NOT_FOUND, "this server has no read view of the store for this backup")
        return page

    async def _backup_ship(self, _arguments: NoArguments, timeout_s: float) -> Any:
        """Upload all writes to the backup target now, and tell the command `restore` how complete the target is.

        The answer is None if the cluster does not ship, or if the actor of the backups does not answer. Otherwise it
        has these keys:

        why_not: why the target could not restore all writes, or "" if it could.
        is_coming: the shipped changes have a gap, and no known error keeps the next whole backup from closing it.
        target, at: the target's location, and the present time of day.
        before_break: the time of the last change before the last gap in the shipped changes, or 0.
        lacks_from: the target has all changes from before this time.  It is 0 if no such time is known.
        is_slow: the target has failed after a long wait or has not answered yet, so more patience may help.
        """
        location, backups = self._server.config.backup_to, await self._backups()
        if not location or backups is None:
            return None
        tail = await _or_none(self._context.ref("shipper").ask(ShipTail(catches_up=True), timeout_s=timeout_s / 2))
        tail = tail or ShippingStatus(backups.ships, f"{backups.target} has not answered yet", is_slow=True)
        if not tail.ships:
            return None
        error = backups.ship_error or backups.error
        return {
            "why_not": tail.why_not and (error or tail.why_not),
            "is_coming": tail.needs_base and not error,
            "target": location if is_url(location) else backups.target,
            "at": self._server.identity.time_of_day(),
            "before_break": tail.before_gap,
            "lacks_from": tail.lacks_from,
            "is_slow": tail.is_slow,
        }

    async def _backup_done(self, _arguments: NoArguments, _timeout_s: float) -> Any:
        """Record a finished backup.  Only the command knows whether the pages have reached a disk."""
        self._backed_up_at = time.time()
        return {}

    async def _recover_plan(self, arguments: RecoverPlanArguments, timeout_s: float) -> Any:
        return await self._server.survivor.examine(timeout_s, force=arguments.force)

    async def _recover_begin(self, confirmed: RecoverArguments, timeout_s: float) -> Any:
        await self._server.survivor.recover(
            confirmed.cluster_id, confirmed.last_index, timeout_s, force=confirmed.force
        )
        return {}

    async def _actors_kill(self, arguments: KillArguments, _timeout_s: float) -> Any:
        name, at, incarnation = arguments.target.rpartition("@")
        if not (name and at and incarnation.isdecimal()):
            raise OperationError(
                Code.BAD_REQUEST,
                f"{arguments.target!r} does not name an incarnation of an actor: write NAME@INCARNATION, for example "
                "raft@1",
            )
        try:
            return {"result": self._server.system.kill(name, int(incarnation))}
        except (LookupError, ValueError) as error:
            raise OperationError(Code.REFUSED, str(error)) from None

    async def _keys_list(self, _arguments: NoArguments, timeout_s: float) -> Any:
        return await self._ask("keys", KeysList(timeout_s), timeout_s)

    async def _keys_step(self, step: KeyArguments, timeout_s: float) -> Any:
        return await self._ask("keys", KeysStep(step.member, step.stage, step.new, step.proof, timeout_s), timeout_s)

    # --- faults on purpose ------------------------------------------------------------------------------------------

    def _faults(self) -> Faults:
        if self._server.faults is None:
            raise OperationError(
                Code.REFUSED,
                "this server does not inject faults on request: fault hooks are only for local clusters and tests",
            )
        return self._server.faults

    async def _fault_cut(self, arguments: CutArguments, _timeout_s: float) -> Any:
        self._faults().cut(arguments.address, inbound=arguments.inbound, outbound=arguments.outbound)
        return {"cut": arguments.address, "inbound": arguments.inbound, "outbound": arguments.outbound}

    async def _fault_heal(self, _arguments: NoArguments, _timeout_s: float) -> Any:
        self._faults().heal()
        return {"healed": True}

    async def _fault_crash(self, arguments: CrashArguments, _timeout_s: float) -> Any:
        try:
            self._faults().crash(arguments.actor)
        except (LookupError, ValueError) as error:
            raise OperationError(Code.REFUSED, str(error)) from None
        return {"crashed": arguments.actor}


def _report(make: Callable[[], Any]) -> Handler:
    """A handler that asks no actor."""

    async def answer(_arguments: NoArguments, _timeout_s: float) -> Any:
        return make()

    return answer


async def _or_none[T](asked: Awaitable[T]) -> T | None:
    """The answer, or None where the actor gives none."""
    try:
        return await asked
    except AskError:
        return None


def _code_of(error: AskError) -> Code:
    if isinstance(error, Timeout):
        return Code.TIMEOUT
    if isinstance(error, MailboxFull):
        return Code.OVERLOADED
    return Code.REFUSED if isinstance(error, RemoteError) else Code.FAILED
