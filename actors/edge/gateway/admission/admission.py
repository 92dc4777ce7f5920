"""Admission of clients at every port: who calls, with which rights, how often, and for how long.

A server has one `Admission`. HTTP, etcd's JSON and gRPC make a `Caller` for each call and serve the call inside `with
caller:`. The caller finds the grant of its token. It also holds the call's share of the memory budget until the `with`
block ends.

A watch may stay open for days, so `require` remembers what a call has relied on.  When the file of tokens changes, each
open call is judged again.  If it has lost those rights, its task is cancelled, and the `with` block turns the
cancellation into a refusal.

Quorate's own port needs no `Caller`, because rights never change during a call there. Its clients have key files, and a
limited key file has a grant too. That grant comes with each request, together with a proof that the cluster's key has
issued it. Removing a key closes its connections (transport/links/acceptor.py).
"""

import asyncio
from collections.abc import Awaitable
from enum import Enum, auto
from functools import cached_property
from time import monotonic
from typing import TYPE_CHECKING, Final, Protocol, Self
from weakref import WeakSet

from actors.edge.gateway.admission.budget import MemoryPool, Slots
from actors.edge.gateway.admission.lease_rights import NoLeasesError, rights_of, with_rights
from actors.edge.gateway.admission.memory import ClientMemory, MemoryReservation, ResponseReader
from actors.edge.gateway.admission.pacing import UNPACED_BYTES_MAX, DecodeThrottle
from actors.edge.gateway.admission.permissions import why_refused
from actors.keyring.keyring import Keyring
from transport.links.port import peer_host
from transport.system.owners import why_not_own
from transport.telemetry.audit import ANONYMOUS
from transport.util.text import common_prefix, shortened

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from actors.edge.gateway.admission.rate_limit import RateLimit
    from actors.edge.gateway.admission.tokens import Role, TokenGrant, Tokens
    from actors.shared.identity import Identity
    from storage.kv.messages.protocol import Rights
    from transport.keys import KeyGrant
    from transport.protocol import LimitedRequest, Request


INVALID_KEY_FILE: Final = "key:invalid"
"""The name of all key files whose proof is wrong.  They count as one client, so forging grants gains no share of the
limits, and uses up none of a valid file's."""


class DenialReason(Enum):
    """Why a call is refused or ended.  Each API has its own status for these."""

    NO_TOKEN = auto()
    UNKNOWN_TOKEN = auto()
    FORBIDDEN = auto()
    OTHER_USER = auto()
    OVER_RATE = auto()
    IN_DOUBT = auto()
    """The caller lost its rights while its write was on the way to the log."""


class Denied(Exception):  # noqa: N818
    """A call is refused or ended."""

    def __init__(self, reason: DenialReason, why: str) -> None:
        super().__init__(why)
        self.reason = reason


class Serving(Protocol):
    """What serves a call: its task, or an object that answers it without a task (actors/web/etcd/grpc_direct.py)."""

    def cancelling(self) -> int:
        """Whether it is ending already."""

    def cancel(self) -> object:
        """End the call."""


class Admission:
    """The rules that all ports of a server share.

    tokens: None if no call needs one.
    rate: the limit of --rate-limit, or None if there is none.
    is_closed: a caller without a token learns only whether the probes, such as /health, pass.
    is_for_own_user: there are no tokens, and only the server's own system user and root may call.
    closes_http: there are no tokens, and HTTP serves only the probes, because an application runs beside the server.
    unknown_token: what a caller with an unknown token is told.
    """

    def __init__(
        self,
        tokens: Tokens | None = None,
        rate: RateLimit | None = None,
        identity: Identity | None = None,
        keyring: Keyring | None = None,
        *,
        is_closed: bool = False,
        is_for_own_user: bool = False,
        closes_http: bool = False,
        unknown_token: str = "this server does not recognize the bearer token",
    ) -> None:
        self.unknown_token = unknown_token
        self.is_for_own_user = is_for_own_user
        self.closes_http = closes_http
        self._own_connections: WeakSet[asyncio.BaseTransport] = WeakSet()
        """The connections whose system user has been checked and let in."""
        self.is_closed = is_closed
        self.tokens = tokens
        self.rate = rate
        self.throttle = DecodeThrottle(monotonic)
        self.identity = identity
        self._keyring = keyring or Keyring(None)
        self._proven: dict[KeyGrant, str] = {}
        """The names of the key files whose proof has been checked."""
        self._proven_by = (self._keyring.ring, self._keyring.applied)
        """The keys on disk and the keys in use when those proofs were checked.  A rotation changes them."""
        self.memory = ClientMemory()
        self.etcd_watchers = Slots()
        """Counts the open watches of etcd's API.  It lives here so that the gateway can report them as a metric."""
        self.open_calls: dict[Caller, Serving] = {}
        """The calls that depend on a token, and what serves them."""
        if tokens is not None:
            tokens.on_change = self._review

    def key_file_name(self, grant: KeyGrant) -> str:
        """The name under which limits count a limited key file.  Its proof is checked once for each ring of keys."""
        rings = self._keyring.ring, self._keyring.applied
        if self._proven_by != rings:
            self._proven_by, self._proven = rings, {}
        name = self._proven.get(grant)
        if name is None:
            if not self._keyring.has_granted(grant):
                return INVALID_KEY_FILE
            name = self._proven[grant] = f"{rights_of(grant.prefixes).client}:{grant.role}"
        return name

    def admit_key_file(self, limited: LimitedRequest) -> Request | str:
        """Check a request at Quorate's own port. Returns it as the store gets it, or else why it is refused."""
        assert self.identity is not None, "a gateway's admission has one"
        request, grant = limited.request, limited.grant
        if self.key_file_name(grant) == INVALID_KEY_FILE:
            return (
                "the limits in the key file were not issued with this server's key: the file was modified, or "
                "belongs to another cluster"
            )
        if why := why_refused(grant.role, grant.prefixes, request, self.identity.app):
            return f"this key file {why}"
        try:
            # Only the store can judge a request about a lease, so the rights travel with such a request.
            return with_rights(request, rights_of(grant.prefixes), self.identity)
        except NoLeasesError as error:
            return str(error)

    def key_holder(self, role: str) -> str:
        """The name in the audit log of a client whose key file has this role."""
        return f"key:{role}" if self._keyring.ring else ANONYMOUS

    def why_other_user(self, transport: asyncio.BaseTransport | None) -> str:
        """Why the user of a connection is refused; "" if that user is let in."""
        if not self.is_for_own_user or transport in self._own_connections:
            return ""
        if transport is None:
            return "the connection has ended"
        if why := why_not_own(transport.get_extra_info("peername"), transport.get_extra_info("sockname")):
            return f"{why}. To let other users in, start the server with --http-tokens FILE, and give them tokens"
        self._own_connections.add(transport)
        return ""

    def _review(self) -> None:
        for caller, task in self.open_calls.items():
            # A second cancellation would interrupt a call that is leaving the queue of a lock.
            if not task.cancelling() and caller.has_lost_rights():
                task.cancel()


class Caller:
    """The client of one call.  authorization: the header of that name, or ""."""

    is_under_way = False
    """Set when the request is passed on to the store.  From then on a write cannot be called back."""

    _reservations: tuple[MemoryReservation, ...] = ()
    _grant: TokenGrant | None = None
    _found_in: list[TokenGrant] | None = None
    """The server's list of grants when `_grant` was looked up.  A new list means that the file has changed."""

    # `require` notes here what the call has relied on: the highest role, and the keys.  A stream may name any number
    # of keys, so `_prefix` holds only their common prefix, or nothing before the first key.
    _admitted_by: TokenGrant | None = None
    """The grant at the last `require`; None if the call has required nothing."""
    _role: Role = "read"
    _prefix: tuple[str, ...] = ()
    _ended_by: tuple[DenialReason, str] | None = None
    """The refusal, once `has_lost_rights` has found that the call must end."""

    def __init__(self, admission: Admission, authorization: str, transport: asyncio.BaseTransport | None) -> None:
        self.admission = admission
        self.transport = transport
        self._authorization = authorization

    @property
    def client(self) -> str:
        """The name under which limits count it: its token, or else its IP address."""
        grant = self._find_grant()
        return f"token:{grant.name}" if grant else peer_host(self.transport)

    @property
    def who(self) -> str:
        """Its name in the audit log."""
        return self.client if self._find_grant() else ANONYMOUS

    @property
    def is_shut_out(self) -> bool:
        """Whether the caller is another system user, or has no valid token for a closed server (see `Admission`)."""
        if self.admission.tokens is None:
            return bool(self.admission.why_other_user(self.transport))
        return self.admission.is_closed and self._find_grant() is None

    @cached_property
    def body(self) -> MemoryReservation:
        """The memory for its request.

        A call reserves `body`, `result` and `answer` in this order, so that calls never wait for each other in a
        circle.
        """
        return self._reservation(self.admission.memory.budget.bodies)

    @cached_property
    def result(self) -> MemoryReservation:
        """The memory for what the store may return."""
        return self._reservation(self.admission.memory.budget.results)

    @cached_property
    def answer(self) -> MemoryReservation:
        """The memory for what waits to be sent."""
        return self._reservation(self.admission.memory.budget.answers)

    def release(self) -> None:
        """Release all of its memory."""
        for reservation in self._reservations:
            reservation.release()

    def keep_only_answer(self) -> None:
        """Release the memory that a slow reader does not need."""
        for reservation in self._reservations:
            if reservation is not self.answer:
                reservation.release()

    def send(self, reader: ResponseReader, sending: Awaitable[None]) -> Awaitable[None]:
        """Wait for `sending`.  A client that reads nothing meanwhile is dropped, and named in the log.

        reader: the client's end of the call, which shows whether the client reads, and can end the call.
        """
        return self.admission.memory.send(self.client, reader, sending)

    def grant(self) -> TokenGrant | None:
        """What its token allows now; None where no token is needed.  Raises if it is not let in."""
        if self.admission.tokens is None:
            if self.admission.is_for_own_user and (why := self.admission.why_other_user(self.transport)):
                raise self.error(DenialReason.OTHER_USER, why)
            return None
        if grant := self._find_grant():
            return grant
        if self._authorization:
            raise self.error(DenialReason.UNKNOWN_TOKEN, self.admission.unknown_token)
        if name := self._certified_name():
            # Not UNKNOWN_TOKEN: etcd's clients would authenticate again, and this one has no password.
            raise self.error(
                DenialReason.FORBIDDEN, f"no token matches the name in the client's certificate, {shortened(name)}"
            )
        advice = ""
        if self.admission.is_closed:
            advice = "; if you have the cluster key, `quorate page` opens the status page"
        raise self.error(
            DenialReason.NO_TOKEN, f"a token is required: send the header Authorization: Bearer TOKEN{advice}"
        )

    def rights(self) -> Rights | None:
        """Its token as the store sees it; None where no token is needed."""
        grant = self.grant()
        return None if grant is None else rights_of(tuple(grant.prefixes), self.client)

    def may(self, role: Role, keys: Iterable[str]) -> bool:
        """Whether it has this role for all of these keys or prefixes."""
        grant = self.grant()
        return grant is None or not grant.refusal(role, keys)

    def require(self, role: Role, keys: Iterable[str] = ()) -> None:
        """Raise unless it has this role for these keys or prefixes.  The call ends if it loses the role later."""
        grant = self.grant()
        if grant is None:
            return
        keys = tuple(keys)
        if why := grant.refusal(role, keys):
            raise self.error(DenialReason.FORBIDDEN, why)
        self._admitted_by = grant
        if role == "write":
            self._role = role
        keys += self._prefix
        self._prefix = (common_prefix(keys),) if len(keys) > 1 else keys

    def count(self) -> None:
        """Count the call against --rate-limit, and raise if its client is over it."""
        rate = self.admission.rate
        if rate and not rate.take(self.client):
            raise self.error(DenialReason.OVER_RATE, rate.why)

    async def decode[T](self, decode: Callable[[bytes], T], body: bytes) -> T:
        """Decode a request.  A large one waits if its client is over its share of the time."""
        if len(body) <= UNPACED_BYTES_MAX:
            return decode(body)
        return await self.admission.throttle.decode(self.client, decode, body)

    def error(self, reason: DenialReason, why: str) -> Exception:
        """The exception for a refusal.  An API with errors of its own overrides this."""
        return Denied(reason, why)

    def has_lost_rights(self) -> bool:
        """Judge the call by the present tokens, and keep the reason if it has to end."""
        before, now = self._admitted_by, self._find_grant()
        if before is None:
            return False
        if now is None:
            reason = DenialReason.UNKNOWN_TOKEN if self._authorization else DenialReason.FORBIDDEN
            self._ended_by = reason, f"the token {before.name} was removed"
        # The common prefix may be wider than any of the token's own prefixes: for the keys "a/1" and "b/1" it is "".
        # So a refusal of that prefix only counts if the token has also lost some of its earlier rights.
        elif now.refusal(self._role, before.prefixes) and (why := now.refusal(self._role, self._prefix)):
            self._ended_by = DenialReason.FORBIDDEN, why
        return self._ended_by is not None

    def why_ended(self) -> Exception:
        """The refusal for a call that has lost its rights."""
        assert self._ended_by is not None, "`has_lost_rights` has said so"
        reason, why = self._ended_by
        if self.is_under_way and self._role == "write":
            reason, why = DenialReason.IN_DOUBT, f"{why}; the write may or may not have been applied"
        return self.error(reason, why)

    def __enter__(self) -> Self:
        """Like `asyncio.timeout`: the `with` block is cancelled when the rights are lost, and then raises the
        refusal."""
        if self.admission.tokens is not None and (task := asyncio.current_task()):
            self.admission.open_calls[self] = task
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, _traceback: object) -> None:
        self.release()
        if self._reservations and isinstance(error, ConnectionError | asyncio.CancelledError):
            # The traceback's stack frames would keep the request and the answer in memory, although their room is
            # released.
            error.__traceback__ = None
        task = self.admission.open_calls.pop(self, None)
        is_cancelled = kind is asyncio.CancelledError
        # If the task was also cancelled for another reason, that cancellation has to go on.
        if self._ended_by and isinstance(task, asyncio.Task) and task.uncancel() == 0 and is_cancelled:
            raise self.why_ended() from None

    def _reservation(self, pool: MemoryPool[MemoryReservation]) -> MemoryReservation:
        self._reservations += (MemoryReservation(pool, self.client),)
        return self._reservations[-1]

    def _find_grant(self) -> TokenGrant | None:
        """Look up the token's grant.  The token is hashed once, and again only after the file has changed."""
        tokens = self.admission.tokens
        if tokens is not None and self._found_in is not tokens.grants:
            self._found_in = tokens.grants
            if self._authorization:
                self._grant = tokens.grant(self._authorization)
            elif name := self._certified_name():
                self._grant = next((grant for grant in tokens.grants if grant.name == name), None)
        return self._grant

    def _certified_name(self) -> str | None:
        """With --tls-client-names, the common name of the caller's certificate, which names its token."""
        return self.transport.get_extra_info("token_name") if self.transport else None
