"""A call's way from a transport to its handler (methods.py): the checks before, and the header afterwards."""

from __future__ import annotations

from asyncio import BaseTransport
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from actors.gateway.etcd import errors
from actors.gateway.etcd.auth import Auth, Caller
from actors.gateway.etcd.cluster import Cluster
from actors.gateway.etcd.errors import EtcdError
from actors.gateway.etcd.keys import Keys, Leases
from actors.gateway.etcd.locks import Locks
from actors.gateway.etcd.messages import AlarmRequest, MoveLeaderRequest
from actors.gateway.etcd.methods import CHANGES, METHODS, Method
from actors.gateway.etcd.watch import Watches
from actors.gateway.http.watch import Unsent
from actors.gateway.requests import SMALL_ANSWER_BYTES
from transport import tracing
from transport.audit import ANONYMOUS, DENIED, OK, REFUSED, UNKNOWN, Change
from transport.links.port import peer_host

if TYPE_CHECKING:
    from actors.gateway.etcd.backend import Backend
    from actors.gateway.http.tokens import Tokens
    from actors.gateway.rate_limit import RateLimit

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
"""The methods that a rate limit counts."""


class Services:
    """etcd's services on one server.  A call that fails raises EtcdError.  Cancel a call when its client has gone."""

    def __init__(self, backend: Backend, tokens: Tokens | None, rate: RateLimit | None = None) -> None:
        self._rate = rate
        self.backend = backend
        self.tokens = tokens
        self.unsent = Unsent(SMALL_ANSWER_BYTES)
        """What waits for slow readers.  Watches count their events; transports count other responses."""
        self.keys = Keys(backend)
        self.leases = Leases(backend)
        self.watches = Watches(backend, self.unsent)
        self.locks = Locks(backend, self.leases, self.unsent)
        self.cluster = Cluster(backend)
        self.auth = Auth(tokens)
        self._handlers = {method: attrgetter(method.handler)(self) for method in METHODS if method.handler}
        self.trace: Callable[[Method, str, Awaitable[Any]], Awaitable[Any]] | None = None
        if tracing.is_on():
            from actors.gateway.etcd.traced import trace

            self.trace = trace

    async def answer(
        self,
        method: Method,
        request: Any,
        token: str = "",
        needs_leader: bool = False,
        transport: BaseTransport | None = None,
    ) -> Any:
        """The response to a unary call."""
        caller = self.admit(method, token, needs_leader, transport)
        if self._rate and method.name.startswith(_COUNTED):
            grant = caller.grant()
            if not self._rate.take(grant.name if grant else peer_host(transport)):
                if method in CHANGES:
                    _change(method, caller, transport, request).log(DENIED, errors.TOO_MANY_REQUESTS[1])
                raise EtcdError(*errors.TOO_MANY_REQUESTS)
        answering = self._handlers[method](request, caller)
        if method in CHANGES or (type(request) is AlarmRequest and request.action.value):
            answering = _audited(_change(method, caller, transport, request), answering)
        response = await answering
        self.backend.sign(response.header)
        return response

    async def stream(
        self, method: Method, requests: AsyncIterator[Any], token: str = "", needs_leader: bool = False
    ) -> AsyncGenerator[Any]:
        """The responses of a streaming call.  Take the next when the client has room, and close it in the end."""
        caller = self.admit(method, token, needs_leader)
        async with aclosing(self._handlers[method](requests, caller)) as responses:
            async for response in responses:
                self.backend.sign(response.header)
                yield response

    def admit(
        self, method: Method, token: str, needs_leader: bool = False, transport: BaseTransport | None = None
    ) -> Caller:
        """The checks that need no request.  A transport may make them before it reads one."""
        caller = Caller(self.tokens, token, needs_leader)
        try:
            caller.admit(method.needs)
            if method.instead:
                raise EtcdError(errors.UNIMPLEMENTED, f"quorate: {method.instead}")
            if needs_leader and not self.backend.has_leader:
                raise EtcdError(*errors.NO_LEADER)
        except EtcdError as error:
            if method in CHANGES:
                _change(method, caller, transport).log(_outcome(error), error.message)
            raise
        return caller


def _change(method: Method, caller: Caller, transport: BaseTransport | None, request: Any = None) -> Change:
    try:
        grant = caller.grant()
    except EtcdError:
        grant = None
    details: dict[str, object] = {"revision": getattr(request, "revision", 0)}
    if type(request) is AlarmRequest:
        details = {"alarm": f"{request.action.name}:{request.alarm.name}"}
    elif type(request) is MoveLeaderRequest:
        details = {"target": f"{request.targetID:016x}"}
    if certificate := transport and transport.get_extra_info("peercert"):
        details["certificate"] = dict(pair for part in certificate["subject"] for pair in part).get("commonName")
    return Change(method.name, f"token:{grant.name}" if grant else ANONYMOUS, "etcd", peer_host(transport), details)


async def _audited(change: Change, answering: Awaitable[Any]) -> Any:
    outcome, why = UNKNOWN, ""
    try:
        response = await answering
        outcome = OK
        return response
    except EtcdError as error:
        outcome, why = _outcome(error), error.message
        raise
    finally:
        change.log(outcome, why if why.startswith("etcdserver:") else "")  # other texts may name a key


def _outcome(error: EtcdError) -> str:
    failure = error.code, error.message
    if failure in (errors.NO_TOKEN, errors.BAD_TOKEN, errors.DENIED) or error.code == errors.UNIMPLEMENTED:
        return DENIED
    return UNKNOWN if failure == errors.TIMED_OUT or error.code == errors.UNKNOWN else REFUSED
