"""Says which rights each route of the HTTP API needs, and which status each refusal gets.

app.py makes a `Caller` (actors/edge/gateway/admission/admission.py) for every request, and calls `admit` before the
handler. A token has a role, "read" or "write", and the prefixes of the keys that it may use. The server's `Admission`
says who is let in:

- Without `tokens`, anybody may call.  With `is_for_own_user`, only the server's own system user and root may.
- With `tokens`, all routes but the OPEN ones and the page's files need a token.
- With `is_closed`, the OPEN routes need a token too.  The status page and its files stay open if any tokens exist.
- With `closes_http`, every request is refused.  That is for a server without tokens inside an application, which an
  attacker might otherwise get to fetch a URL of this port.

The probes /health and /ready are open in all of these cases, because load balancers have no token.
"""

from typing import TYPE_CHECKING, Final

from aiohttp import web

from actors.edge.gateway.admission.admission import Admission, Caller, DenialReason, Denied
from actors.web.http.checks import ApiError
from transport.protocol import Code

if TYPE_CHECKING:
    from actors.edge.gateway.admission.tokens import Role

CALLER: Final = web.RequestKey("caller", Caller)
"""Handlers find the caller of their request as `request[CALLER]`."""

PROBES: Final = frozenset({"/health", "/ready"})
OPEN: Final = PROBES | {"/v1/openapi.json", "/"}
"""Routes that need no token.  The status page is one, as it shows nothing without the API."""
PAGE: Final = "/page/"
"""The path under which the files of the status page are."""

_BESIDE_APPLICATION: Final = (
    "this port serves only /health and /ready, so that the application cannot be made to fetch its own data. Run "
    "`quorate page` to open the status page, or set QUORATE_HTTP_TOKENS to use the API with tokens"
)

_ERRORS: Final = {
    DenialReason.NO_TOKEN: (401, "unauthorized"),
    DenialReason.UNKNOWN_TOKEN: (401, "unauthorized"),
    DenialReason.FORBIDDEN: (403, "forbidden"),
    DenialReason.OTHER_USER: (403, "forbidden"),
    DenialReason.OVER_RATE: (429, "rate_limited"),
    DenialReason.IN_DOUBT: (504, Code.OUTCOME_UNKNOWN),
}


def admit(request: web.Request, caller: Caller) -> None:
    """Check the rights and the rate of a request, before its body is read.  Raises Denied."""
    admission = caller.admission
    if admission.tokens is None and not admission.closes_http:
        # No token is needed, but this raises if the port is for the server's own user and another user calls.
        if request.path not in PROBES:
            caller.grant()
        # Only the rate limit is left to check.
        if admission.rate is None:
            return
    resource = request.match_info.route.resource
    # The route is the path's pattern, such as /v1/kv/{key}, or "" for an unknown path.
    route = resource.canonical if resource is not None else ""
    if admission.closes_http and route not in PROBES:
        raise Denied(DenialReason.NO_TOKEN, _BESIDE_APPLICATION)
    if not _is_open(route, admission):
        caller.require(*_needs(request, route))
    # The rate limit counts only requests about data.  Renewing or revoking a lease is free, so that a busy client does
    # not lose its locks.
    renews_or_revokes = request.method in ("PUT", "DELETE")
    if route.startswith(("/v1/kv", "/v1/txn", "/v1/replicated")) or (
        route.startswith("/v1/leases") and not renews_or_revokes
    ):
        caller.count()


def _is_open(route: str, admission: Admission) -> bool:
    """Whether a route needs no token."""
    if not admission.is_closed:
        return route in OPEN or route.startswith(PAGE)
    # The page's files ask a person for a token, so they are served if there is one to give.
    has_tokens = admission.tokens is not None and bool(admission.tokens.grants)
    return route in PROBES or (has_tokens and (route == "/" or route.startswith(PAGE)))


def error_of(denied: Denied) -> ApiError:
    """The answer to a refused request."""
    return ApiError(*_ERRORS[denied.reason], str(denied))


def drop_unread(request: web.BaseRequest) -> None:
    """Abort the connection of a call that has lost its rights, if bytes are still waiting to be sent to its client.

    An orderly end of the response would wait until the client has read them, which it may never do.
    """
    if request.transport is not None and request.transport.get_write_buffer_size():
        request.transport.abort()


def _needs(request: web.Request, route: str) -> tuple[Role, list[str]]:
    """The role that a request needs, and the keys or prefixes that it is about.

    With no keys, only the role is checked here.  The keys of a transaction are in its body, so its handler checks them.
    The store checks those of a lease.  The handlers under /v1/replicated leave out what the caller may not read.
    """
    role: Role = "read" if request.method in ("GET", "HEAD") else "write"
    if "key" in request.match_info:
        return role, [request.match_info["key"]]
    if route in ("/v1/kv", "/v1/watch"):
        return role, [request.query.get("key", request.query.get("prefix", ""))]
    if role == "read" or route.startswith(("/v1/txn", "/v1/leases")):
        return role, []
    # Any other write needs the empty prefix, which stands for all keys.
    return role, [""]
