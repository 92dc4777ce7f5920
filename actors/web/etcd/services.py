"""The part of etcd's API that gRPC (grpc_api.py) and JSON (json_api.py) have in common.

A transport first calls `admit`, which checks the token.  It then decodes the request, and calls `answer` or `stream`.
These run the handler that methods.py names for the method, such as a method of `KvService` for "KV/Range", and fill in
the response's header.  Calls that change the cluster itself also get a line in the audit log.
"""

from asyncio import BaseTransport
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from actors.web.etcd import errors
from actors.web.etcd.auth import Auth, EtcdCaller
from actors.web.etcd.cluster import ClusterService
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.keys import KvService, LeaseService
from actors.web.etcd.locks import LockService
from actors.web.etcd.messages import AlarmRequest, MoveLeaderRequest
from actors.web.etcd.methods import CHANGES, METHODS, Rpc
from actors.web.etcd.sizes import result_bytes_max
from actors.web.etcd.snapshot import SnapshotService
from actors.web.etcd.watch import WatchService
from transport.frozen_texts import ETCD_PREFIX
from transport.links.port import peer_host
from transport.telemetry import tracing
from transport.telemetry.audit import DENIED, OK, REFUSED, UNKNOWN, AuditedChange

if TYPE_CHECKING:
    from actors.edge.gateway.admission.admission import Admission
    from actors.web.etcd.backend import Backend
    from actors.web.http.propagation import Headers

_COUNTED: Final = (
    "KV/",
    "Lease/LeaseGrant",
    "Lease/LeaseTimeToLive",
    "Lease/LeaseLeases",
    "Lock/Lock",
    "Election/Campaign",
    "Election/Proclaim",
    "Election/Leader",
)
"""The methods that --rate-limit counts, by the start of their names.  Those that keep or release a lease or a lock are
free."""
WAITING: Final = frozenset({"Watch/Watch", "Lock/Lock", "Election/Campaign", "Election/Observe"})
"""The methods that wait for other clients, and so may stay open for any length of time."""


class Services:
    """etcd's services on one server.  A call that fails raises EtcdError.  Cancel a call when its client has gone."""

    def __init__(self, backend: Backend, admission: Admission) -> None:
        self.admission = admission
        self.backend = backend
        self.keys = KvService(backend)
        self.leases = LeaseService(backend)
        self.watches = WatchService(backend, admission.etcd_watchers)
        self.locks = LockService(backend, self.leases)
        self.cluster = ClusterService(backend)
        self.snapshots = SnapshotService(backend)
        self.auth = Auth(admission.tokens)
        self._handlers = {method: attrgetter(method.handler)(self) for method in METHODS if method.handler}
        self.trace: Callable[[Rpc, Headers, Awaitable[Any]], Awaitable[Any]] | None = None
        """If the server traces, the transports wrap each unary call in this function."""
        if tracing.is_on():
            from actors.web.etcd.traced import trace

            self.trace = trace

    async def answer(self, method: Rpc, request: Any, caller: EtcdCaller, is_counted: bool = False) -> Any:
        """The response to a call that has one request and one response.

        is_counted: the rate limit has counted the call already, because grpc_direct.py has begun to serve it.
        """
        if self.admission.rate and not is_counted and method.name.startswith(_COUNTED):
            try:
                caller.count()
            except EtcdError as error:
                if method in CHANGES:
                    _change(method, caller, request).log(DENIED, error.message)
                raise
        # A write cannot be taken back, so there must be room for its largest possible result before it is sent.
        if size := result_bytes_max(request):
            await caller.result.wait(size)
        # If the token is removed from now on, a write is told that its outcome is unknown.  A call that waits for a
        # lock gives up its key then, so it is simply refused.
        caller.is_under_way = method.name not in WAITING
        answering = self._handlers[method](request, caller)
        # The action 0 only lists the alarms.
        if method in CHANGES or (type(request) is AlarmRequest and request.action.value):
            answering = _audited(_change(method, caller, request), answering)
        response = await answering
        self.backend.sign(response.header)
        return response

    async def stream(self, method: Rpc, requests: AsyncIterator[Any], caller: EtcdCaller) -> AsyncGenerator[Any]:
        """Yield the responses of a streaming call.

        Take the next response only when the client has room for it, and close the generator when the call ends.
        """
        async with aclosing(self._handlers[method](requests, caller)) as responses:
            async for response in responses:
                self.backend.sign(response.header)
                yield response
                del response  # a quiet stream must not keep its last one

    def admit(
        self, method: Rpc, token: str, needs_leader: bool = False, transport: BaseTransport | None = None
    ) -> EtcdCaller:
        """Make the checks that need no request, and return the caller.  Raises EtcdError.

        The transport then reads and answers the call inside `with caller:`, which ends it if the token loses its
        rights.

        needs_leader: the client wants an error from a server that knows no leader.
        transport: the client's connection, which is asyncio's kind of transport.
        """
        caller = EtcdCaller(self.admission, token, needs_leader, transport)
        try:
            caller.admit(method.needs)
            if method.instead:
                raise EtcdError(errors.UNIMPLEMENTED, f"quorate: {method.instead}")
            if needs_leader and self.backend.is_leaderless:
                raise EtcdError(*errors.NO_LEADER)
        except EtcdError as error:
            if method in CHANGES:
                _change(method, caller).log(_outcome(error), error.message)
            raise
        return caller


def _change(method: Rpc, caller: EtcdCaller, request: Any = None) -> AuditedChange:
    """The audit log's entry for a call, still without its outcome."""
    transport = caller.transport
    details: dict[str, object] = {"revision": getattr(request, "revision", 0)}
    if type(request) is AlarmRequest:
        details = {"alarm": f"{request.action.name}:{request.alarm.name}"}
    elif type(request) is MoveLeaderRequest:
        details = {"target": f"{request.targetID:016x}"}
    if certificate := transport and transport.get_extra_info("peercert"):
        details["certificate"] = dict(pair for part in certificate["subject"] for pair in part).get("commonName")
    return AuditedChange(method.name, caller.who, "etcd", peer_host(transport), details)


async def _audited(change: AuditedChange, answering: Awaitable[Any]) -> Any:
    """Await a response, and write the call's line in the audit log.  A cancelled call has an unknown outcome."""
    outcome, why = UNKNOWN, ""
    try:
        response = await answering
        outcome = OK
        return response
    except EtcdError as error:
        outcome, why = _outcome(error), error.message
        raise
    finally:
        change.log(outcome, why if why.startswith(ETCD_PREFIX) else "")  # other texts may name a key


def _outcome(error: EtcdError) -> str:
    """How the audit log describes a failure.  After a timeout the change may still have been made."""
    failure = error.code, error.message
    if failure in (errors.NO_TOKEN, errors.BAD_TOKEN, errors.DENIED) or error.code == errors.UNIMPLEMENTED:
        return DENIED
    return UNKNOWN if failure == errors.TIMED_OUT or error.code == errors.UNKNOWN else REFUSED
