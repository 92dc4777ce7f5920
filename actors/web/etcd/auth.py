"""etcd's service Auth, and `EtcdCaller`, which checks the rights of one call.

Quorate has no users of etcd's kind. It uses the tokens of its HTTP API (--http-tokens) in their place: the user is a
token's name, and the password is the token.

etcd's clients log in with Authenticate, and send what it returns with every call.  Here it returns the password itself.
So a login is valid on every server, also after a restart, and ends when its entry leaves the file of tokens.

The docstrings of the methods of `Auth` are copied into docs/reference/etcd.md.
"""

from math import inf
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, unquote

from actors.edge.gateway.admission.admission import Admission, Caller, DenialReason
from actors.edge.gateway.admission.lease_rights import store_checks
from actors.edge.gateway.admission.permissions import EVERY_KEY, keys_in
from actors.web.etcd import errors
from actors.web.etcd import messages as m
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.methods import Needs
from storage.kv.messages.keys import key_bytes

if TYPE_CHECKING:
    from asyncio import BaseTransport
    from collections.abc import Callable

    from actors.edge.gateway.admission.tokens import Role, TokenGrant, Tokens
    from storage.kv.messages.protocol import Rights

_ERRORS: Final = {
    DenialReason.NO_TOKEN: errors.NO_TOKEN,
    DenialReason.UNKNOWN_TOKEN: errors.BAD_TOKEN,
    DenialReason.FORBIDDEN: errors.DENIED,
    DenialReason.OVER_RATE: errors.TOO_MANY_REQUESTS,
    DenialReason.IN_DOUBT: errors.TIMED_OUT,
}


def end_of(prefix: bytes) -> bytes:
    """The `range_end` of the keys with this prefix."""
    # The end is the prefix with its last byte raised, and 0xff cannot be raised.  If nothing is left, b"\0" is etcd's
    # way to say that the range has no end.
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"


class EtcdCaller(Caller):
    """The client of one call of etcd's API.  needs_leader: it wants an error from a server that knows no leader.

    The base class has `grant`, which looks up the token, and `require`, which checks a role for some keys.  Both raise
    what `error` returns.  On a server without tokens they let everybody in, unless the server `is_for_own_user`, which
    restricts it to its own system user and root.
    """

    is_json = False
    """Set for a stream in JSON, whose events take more memory."""
    last_grant_at = inf
    """The last time, by the event loop's clock, at which the call may win a lock (deadlines.py).  After that, its
    client would give up before it heard that it has the lock."""
    give_back: Callable[[], object] | None = None
    """Set when the call has won a lock or an election.  Call it if the answer cannot be sent."""

    def __init__(
        self, admission: Admission, token: str, needs_leader: bool = False, transport: BaseTransport | None = None
    ) -> None:
        # etcd's clients send the bare token that `authenticate` has returned. Others send a whole header value.
        is_bare = token and " " not in token
        super().__init__(admission, f"Bearer {unquote(token)}" if is_bare else token, transport)
        self.needs_leader = needs_leader

    def error(self, reason: DenialReason, why: str) -> EtcdError:
        """The exception for a refusal.  Where etcd has an error for it, `why` is dropped: clients match etcd's text."""
        if reason is DenialReason.OTHER_USER:
            return EtcdError(errors.PERMISSION_DENIED, f"quorate: {why}")
        return EtcdError(*_ERRORS[reason])

    def admit(self, needs: Needs) -> None:
        """Check what a method needs before its request is read.  The handler calls `check` for the request's keys."""
        if (self.admission.tokens is not None or self.admission.is_for_own_user) and needs is not Needs.NOTHING:
            role: Role = "write" if needs in (Needs.WRITE, Needs.WRITE_ALL) else "read"
            self.require(role, [EVERY_KEY] if needs in (Needs.READ_ALL, Needs.WRITE_ALL) else [])

    def require_if_closed(self) -> None:
        """Require a token, or the server's own user, if this server is closed to strangers.  Raises EtcdError.

        This is for a method that usually needs no token.
        """
        if self.admission.is_closed or self.admission.is_for_own_user:
            self.require("read")

    def check(self, role: Role, *requests: Any) -> None:
        """Raise EtcdError unless the caller has this role for all keys of these requests to the store."""
        if self.admission.tokens is not None:
            self.require(role, [key for request in requests for key in keys_in(request)])

    def lease_rights(self) -> Rights | None:
        """The token's name and prefixes, to send with a request that may use leases, since only the store can judge it.

        Returns None without tokens, or if the server runs a program's own state machine instead of the built-in store.
        """
        return self.rights() if self.admission.tokens is not None and store_checks(self.admission.identity) else None


class Auth:
    """The service Auth."""

    def __init__(self, tokens: Tokens | None) -> None:
        self._tokens = tokens

    async def authenticate(self, request: m.AuthenticateRequest, _caller: EtcdCaller) -> m.AuthenticateResponse:
        """Log in with a token's name as the user, and the token itself as the password."""
        if self._tokens is None:
            raise EtcdError(*errors.AUTH_OFF)
        grant = self._tokens.grant(f"Bearer {request.password}")
        if grant is None or grant.name != request.name:
            raise EtcdError(*errors.AUTH_FAILED)
        # The token is quoted because it comes back in a header.  `EtcdCaller` unquotes it.
        return m.AuthenticateResponse(token=quote(request.password, safe=""))

    async def status(self, _request: m.Empty, _caller: EtcdCaller) -> m.AuthStatusResponse:
        """Report whether this server requires tokens."""
        return m.AuthStatusResponse(enabled=self._tokens is not None)

    async def users(self, _request: m.Empty, _caller: EtcdCaller) -> m.AuthUserListResponse:
        """List the names of the tokens."""
        return m.AuthUserListResponse(users=sorted(self._grants()))

    async def roles(self, _request: m.Empty, _caller: EtcdCaller) -> m.AuthRolesResponse:
        """List the roles.  Each token has one role, which has the same name as the token."""
        return m.AuthRolesResponse(roles=sorted(self._grants()))

    async def user(self, request: m.AuthUserGetRequest, caller: EtcdCaller) -> m.AuthRolesResponse:
        """Get a token's role.  To look up a token other than your own, you need `write` for all keys."""
        return m.AuthRolesResponse(roles=[self._named(request.name, caller, errors.NO_SUCH_USER).name])

    async def role(self, request: m.AuthRoleGetRequest, caller: EtcdCaller) -> m.AuthRoleGetResponse:
        """Get a token's prefixes.  To look up a token other than your own, you need `write` for all keys."""
        grant = self._named(request.role, caller, errors.NO_SUCH_ROLE)
        kind = m.PermissionType.READWRITE if grant.role == "write" else m.PermissionType.READ
        prefixes = map(key_bytes, grant.prefixes)
        return m.AuthRoleGetResponse(perm=[m.Permission(kind, prefix or b"\0", end_of(prefix)) for prefix in prefixes])

    def _grants(self) -> dict[str, TokenGrant]:
        return {grant.name: grant for grant in self._tokens.grants} if self._tokens else {}

    def _named(self, name: str, caller: EtcdCaller, missing: tuple[int, str]) -> TokenGrant:
        """The grant with this name, if the caller may see it.  missing: the error if there is none."""
        grant = caller.grant()
        if grant is None or grant.name != name:
            caller.admit(Needs.WRITE_ALL)
            grant = self._grants().get(name)
        if grant is None:
            raise EtcdError(*missing)
        return grant
