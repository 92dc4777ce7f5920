"""The aiohttp application: its routes, and the middlewares that every request passes on its way to a handler (api.py).

`make_app` is called by the HTTP actor (actor.py), and by `quorate page` (relay.py).  The middlewares run in this order:

1. `HttpCounts.count` counts the answer for the metrics.
2. `_errors_as_json` checks where the request comes from (checks.py) and its token (callers.py).  It also turns every
   error into JSON.
3. `send_within_budget` reserves memory for a large answer, and sends it (sending.py).
4. `_check_parameters_and_headers` refuses what the path does not take.  The parameters of each path come from the
   OpenAPI document, so a new parameter has to be added to openapi.py.

With tracing, a middleware that makes the request's span comes before all of these.  The actor and the relay each add a
middleware of their own.
"""

from collections.abc import Collection, Iterable
from http import HTTPStatus
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from actors.edge.gateway.admission.admission import Admission, Caller, Denied
from actors.web.http.api import GatewayInterface, HttpApi, continue_later, json_response
from actors.web.http.callers import CALLER, admit, drop_unread, error_of
from actors.web.http.checks import ApiError, check_request
from actors.web.http.metrics import HttpCounts
from actors.web.http.openapi import PATHS
from actors.web.http.page_files import add_page, closed_page
from actors.web.http.preconditions import MATCH, NONE_MATCH
from actors.web.http.replicated import ReplicatedApi
from actors.web.http.sending import send_within_budget
from transport.address import Address
from transport.protocol import Code
from transport.telemetry import tracing
from transport.util.text import escaped, shortened

_HEADERS: Final = {
    401: {"WWW-Authenticate": "Bearer"},
    408: {"Connection": "close"},
    413: {"Connection": "close"},
    429: {"Retry-After": "1"},
    503: {"Retry-After": "1"},
}
"""The further headers of an error, by its status.  After a 408 or a 413, a part of the body may still be unread, so the
connection cannot carry another request."""

_BEGUN: Final = web.RequestKey("begun", web.StreamResponse)
"""The key under which a request keeps its streamed response, once the status has been sent."""

_KEY: Final = "/v1/kv/{key}"
"""The route of a key as the OpenAPI document spells it, and as aiohttp reports it."""
_KEY_ROUTE: Final = "/v1/kv/{key:(?s:.+)}"
"""The same route as it is registered.  The pattern makes the key the whole rest of the path, with slashes and line
ends.  aiohttp has decoded it."""


_PARAMETERS: Final = {
    (method.upper(), path): [parameter["name"] for parameter in operation["parameters"] if parameter["in"] == "query"]
    for path, operations in PATHS.items()
    for method, operation in operations.items()
    # Beside its methods, a path may list the parameters that they share.
    if method != "parameters"
}
"""The query parameters that each operation takes, by its method and path."""

_NO_DATE: Final = {"If-Unmodified-Since": "keys have no modification date, so send the key's ETag as If-Match instead"}
_NO_PART: Final = {"Content-Range": "a value can only be set as a whole"}
_REFUSED_HEADERS: Final = {
    ("PUT", _KEY): _NO_DATE | _NO_PART,
    ("DELETE", _KEY): _NO_DATE,
    ("POST", "/v1/txn"): _NO_DATE
    | _NO_PART
    | dict.fromkeys((MATCH, NONE_MATCH), "put the conditions of a transaction in `when`"),
}
"""The headers that each operation refuses, with the reason.  Ignoring one would make a write that the client did not
mean."""


def make_app(
    gateway: GatewayInterface, bound: Address, admission: Admission | None = None, names: Iterable[str] = ()
) -> web.Application:
    """The application that serves the API at `bound` by asking `gateway`.

    admission: the rules on who may call, where None admits every request.  names: the further host names that the
    server answers to (checks.py).
    """
    admission = admission or Admission()
    counts = HttpCounts()
    api = HttpApi(gateway, counts)
    app = web.Application(
        middlewares=[
            counts.count,
            _errors_as_json(bound, frozenset(map(str.lower, names)), admission),
            send_within_budget,
            _check_parameters_and_headers,
        ],
    )
    if tracing.is_on():
        from actors.web.http.traced import trace

        app.middlewares.insert(0, trace)
    router = app.router
    router.add_get("/v1/kv", api.list_keys)
    router.add_get(_KEY_ROUTE, api.get_key)
    router.add_put(_KEY_ROUTE, api.put_key, expect_handler=continue_later)
    router.add_delete(_KEY_ROUTE, api.delete_key)
    router.add_post("/v1/txn", api.transact, expect_handler=continue_later)
    router.add_post("/v1/leases", api.grant_lease)
    router.add_get("/v1/leases/{lease}", api.get_lease)
    router.add_put("/v1/leases/{lease}", api.renew_lease)
    router.add_delete("/v1/leases/{lease}", api.revoke_lease)
    router.add_get("/v1/watch", api.watch)
    replicated = ReplicatedApi(api.browse, api.backlog)
    router.add_get("/v1/replicated/names", replicated.names)
    router.add_get("/v1/replicated/fields", replicated.fields)
    router.add_get("/v1/replicated/rows", replicated.rows)
    router.add_get("/v1/replicated/queues", replicated.queues)
    router.add_get("/v1/status", api.report("status"))
    router.add_get("/v1/members", api.report("members"))
    router.add_get("/v1/raft/peers", api.report("raft.peers"))
    router.add_get("/v1/info", api.info)
    router.add_get("/v1/requests", api.report("requests"))
    router.add_get("/v1/methods", api.methods)
    router.add_get("/v1/methods/instances", api.busiest_instances)
    router.add_get("/v1/sizes", api.sizes)
    router.add_get("/v1/sizes/instances", api.largest_instances)
    router.add_get("/v1/actors", api.report("actors.list"))
    router.add_get("/v1/actors/mailboxes", api.report("actors.mailboxes"))
    router.add_get("/v1/events", api.events)
    for path, handler in (("/health", api.health), ("/ready", api.ready)):
        router.add_get(path, handler)
        router.add_options(path, _with_methods(handler))
    router.add_get("/metrics", api.metrics)
    router.add_get("/v1/openapi.json", api.document)
    add_page(app)
    app.on_response_prepare.append(_begin_response)
    app.on_shutdown.append(lambda _app: api.backlog.close())
    return app


def _with_methods(handler: Handler) -> Handler:
    """Wrap a handler for OPTIONS, which some load balancers probe with: the same answer, plus the methods."""

    async def answer(request: web.Request) -> web.StreamResponse:
        response = await handler(request)
        response.headers["Allow"] = "GET,HEAD,OPTIONS"
        return response

    return answer


@web.middleware
async def _check_parameters_and_headers(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuse headers and parameters that the path does not take: a misspelt condition would be no condition."""
    resource = request.match_info.route.resource
    # The document lists no HEAD or OPTIONS, which take what the GET takes.  An unknown path has no resource.
    operation = (
        "GET" if request.method in ("HEAD", "OPTIONS") else request.method,
        resource.canonical if resource else "",
    )
    for name, why in _REFUSED_HEADERS.get(operation, {}).items():
        if name in request.headers:
            raise ApiError(400, Code.BAD_REQUEST, f"{name} is not supported here: {why}")
    taken = _PARAMETERS.get(operation)
    if taken is not None:
        for name in request.query:
            if name not in taken:
                # The last parameter is always `timeout`, which the message names first.
                known = ", ".join(taken[-1:] + taken[:-1])
                why = f"unknown parameter {shortened(name)}: {request.method} here takes {known}"
                raise ApiError(400, Code.BAD_REQUEST, why)
            if len(request.query.getall(name)) > 1:
                raise ApiError(400, Code.BAD_REQUEST, f"{name} is given twice")
    return await handler(request)


async def _begin_response(request: web.Request, response: web.StreamResponse) -> None:
    """Just before the headers are sent, forbid caches to store the answer, and note if a stream has begun.

    Errors get `no-store` too, or a cache could keep a 404 for as long as it likes.  `no-cache` would not do, because a
    cache could then store a value and ask again by its ETag.  That is a revision, which a new cluster may use for
    another value.  The files of the status page set `no-cache` themselves, because their ETags are checksums.
    """
    response.headers.setdefault("Cache-Control", "no-store")
    # `_errors_as_json` has to know whether it can still send a status.  Only a stream begins while the middlewares run.
    # A `web.Response` is sent afterwards, and is a subclass, so `isinstance` would not tell them apart.
    if type(response) is web.StreamResponse:
        request[_BEGUN] = response


def _errors_as_json(bound: Address, names: Collection[str], admission: Admission) -> Middleware:
    """Check the request and its token, and answer every error as JSON, aiohttp's own too."""

    @web.middleware
    async def answer(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            check_request(request, bound, names)
            # No route has matched, and the path looks like one of etcd's.
            if request.match_info.http_exception and request.path.startswith(("/v3", "/version")):
                raise ApiError(
                    404,
                    "not_found",
                    "etcd's API is served on a separate port: open that port with `start --etcd HOST:PORT`",
                )
            # If the token loses its rights while the handler runs, this `with` block cancels it and raises Denied.
            with Caller(admission, request.headers.get("Authorization", ""), request.transport) as caller:
                request[CALLER] = caller
                admit(request, caller)
                return await handler(request)
        except Denied as denied:
            refusal = error_of(denied)
            # A person has opened the status page, and gets the refusal as a page instead of JSON.
            if request.path == "/":
                return closed_page(refusal.status, str(denied), _HEADERS.get(refusal.status, {}))
            if _BEGUN not in request:
                return _as_json(request, refusal)
            # The token has lost its rights in the middle of a stream, such as a watch, whose 200 is sent already.  So
            # the stream just ends, and the client learns the reason when it connects again.
            drop_unread(request)
            return request[_BEGUN]
        except (ApiError, web.HTTPException) as error:
            return _as_json(request, error)

    return answer


def _as_json(request: web.Request, error: ApiError | web.HTTPException) -> web.StreamResponse:
    """The response for an error.  aiohttp's own errors get the name of their status as the code, as in `not_found`."""
    if isinstance(error, ApiError):
        return json_response(error.body, error.status, _HEADERS.get(error.status))
    code = HTTPStatus(error.status).name.lower()
    allowed = {"Allow": error.headers["Allow"]} if "Allow" in error.headers else {}
    return json_response(
        {"error": code, "message": f"{request.method} {escaped(request.path)}: {error.reason}"}, error.status, allowed
    )
