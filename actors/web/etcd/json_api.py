"""Serves etcd's methods as JSON, as etcd's own JSON gateway does, and also /version, /health and /metrics.

A call is a POST of its request to a path such as /v3/kv/put. The body of a stream may have several requests, one after
the other, and its responses are lines {"result": …}.

The actor passes requests over HTTP/1 to `answer_http1`, and grpc_api.py passes those over HTTP/2 to `answer`. An
`HttpExchange` (exchanges.py) hides the difference. Every request first passes the checks of HTTP
(actors/web/http/checks.py). Then services.py checks its token and makes the response. Large bodies and responses wait
for room in the server's memory budget, which `caller.body` and `caller.answer` reserve.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import aclosing
from functools import partial
from http import HTTPStatus
from sys import maxsize
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web
from msgspec import Raw
from msgspec.structs import replace

from actors.edge.gateway.admission.budget import FREE_BYTES
from actors.web.etcd import errors
from actors.web.etcd.auth import EtcdCaller
from actors.web.etcd.cluster import API_VERSION
from actors.web.etcd.deadlines import json_limit
from actors.web.etcd.encoded_events import Fanout
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.exchanges import HEADERS, STREAM_HEADERS, EtcdRequest, Http1Exchange, HttpExchange, SmallResponse
from actors.web.etcd.json_codec import decode, dumps, plain
from actors.web.etcd.messages import Empty
from actors.web.etcd.methods import METHODS, MethodKind, Needs, Rpc
from actors.web.etcd.store_client import LongRange
from actors.web.http.actor import ABOUT_THE_SERVER, Connections
from actors.web.http.checks import ApiError, check_request
from actors.web.http.limits import BODY_TIMEOUT_S, STREAMS_MAX
from actors.web.http.metrics import CONTENT_TYPE, UNMATCHED, HttpCounts, exposition
from actors.web.http.sending import PART_BYTES
from storage.kv.messages.etcd_protocol import TOO_LARGE, LeaseKeepAliveRequest, RangeResponse, RevisionsRequest
from transport.limits import COMMAND_BYTES_MAX
from transport.util.text import shortened
from transport.version import __version__

if TYPE_CHECKING:
    from actors.web.etcd.services import Services
    from transport.address import Address

BODY_BYTES_MAX: Final = COMMAND_BYTES_MAX * 3 // 2
"""Enough for the largest command, which base64 makes a third larger, and for the names of JSON's fields."""
SHORT_BYTES_MAX: Final = 16 << 10
"""The size limit of a request in a stream, and of one that needs no token."""
PAIRS_PER_YIELD: Final = 1_000
"""How many keys of a range are encoded before other tasks may run."""

_STATUS: Final = {
    errors.INVALID_ARGUMENT: 400,
    errors.DEADLINE_EXCEEDED: 504,
    errors.NOT_FOUND: 404,
    errors.PERMISSION_DENIED: 403,
    errors.RESOURCE_EXHAUSTED: 429,
    errors.FAILED_PRECONDITION: 412,
    errors.OUT_OF_RANGE: 400,
    errors.UNIMPLEMENTED: 501,
    errors.UNAVAILABLE: 503,
    errors.UNAUTHENTICATED: 401,
}
"""HTTP's status for each of gRPC's codes.  Any other code is a 500."""
_DECODERS: Final = {method.request: partial(decode, method.request) for method in METHODS}
_BRACES: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"?|[{}]', re.DOTALL)
"""Matches a brace or a string, so that the braces inside a string are skipped.  The last string may be unfinished."""


class JsonApi:
    """The handlers of one server.

    bound, names: the port's address, and the other host names that a request may be meant for.  The actor sets
    `is_stopping` when the server is about to stop, after which each response over HTTP/1 closes its connection.
    """

    def __init__(self, services: Services, connections: Connections, bound: Address, names: Collection[str]) -> None:
        self.is_stopping = False
        self._services = services
        self._connections = connections
        self._bound = bound
        self._names = frozenset(map(str.lower, names))
        self._counts = HttpCounts()
        self._routes: dict[tuple[str, str], Callable[[HttpExchange], Awaitable[SmallResponse | None]]] = {
            ("POST", path): partial(self._unary if method.kind is MethodKind.UNARY else self._stream, method)
            for method in METHODS
            for path in method.paths
        }
        for path, handler in (("/version", self._version), ("/health", self._health), ("/metrics", self._metrics)):
            self._routes["GET", path] = self._routes["HEAD", path] = handler

    async def answer_http1(self, request: web.BaseRequest) -> web.StreamResponse:
        """The handler for aiohttp, whose router and middlewares would add to the cost of every call."""
        exchange = Http1Exchange(request)
        is_over = self._connections.heard(request.transport)
        if reply := await self.answer(exchange, is_over):
            response: web.StreamResponse = web.Response(body=reply.body, status=reply.status, headers=reply.headers)
        elif exchange.response is not None:
            response = exchange.response
        else:  # A stream has ended without a line.
            response = web.StreamResponse(headers=STREAM_HEADERS)
        if is_over or self.is_stopping:
            response.force_close()
        return response

    async def answer(self, exchange: HttpExchange, is_over: bool) -> SmallResponse | None:
        """The reply to any request, or None if the handler has written it to the exchange already.

        is_over: the connection is beyond the port's limit, so it may only ask for the health and the metrics.
        """
        request = exchange.request
        path = request.path
        handler = self._routes.get((request.method, path))
        reply: SmallResponse | None
        try:
            check_request(request, self._bound, self._names)
            if is_over and path not in ABOUT_THE_SERVER:
                reply = _error(
                    503, errors.UNAVAILABLE, "quorate: this server has too many connections: try another server"
                )
            else:
                reply = await handler(exchange) if handler else self._no_route(path)
        except EtcdError as error:
            reply = reply_to(error)
        except ApiError as error:
            code = errors.INVALID_ARGUMENT if error.status == HTTPStatus.BAD_REQUEST else errors.PERMISSION_DENIED
            reply = _error(error.status, code, f"quorate: {error}")
        self._counts.add(path if handler else UNMATCHED, reply.status if reply else 200)
        return reply

    def _no_route(self, path: str) -> SmallResponse:
        """The error for a request without a handler: 405 if its path takes another method, and otherwise 404."""
        for verb in ("POST", "GET"):
            if (verb, path) in self._routes:
                return _error(405, errors.UNIMPLEMENTED, f"quorate: {path} takes a {verb}", {"Allow": verb})
        return _error(
            404,
            errors.NOT_FOUND,
            f"quorate: {shortened(path)} is not a path of etcd's v3 API; a valid path looks like /v3/kv/put",
        )

    async def _unary(self, method: Rpc, exchange: HttpExchange) -> SmallResponse | None:
        request = exchange.request
        caller = self._services.admit(method, *metadata(request), request.transport)
        with caller, json_limit(request.headers.get("Grpc-Timeout"), caller):
            bytes_max = SHORT_BYTES_MAX if method.needs is Needs.NOTHING else BODY_BYTES_MAX
            body = await _body(exchange, caller, bytes_max)
            answering: Awaitable[Any] = self._services.answer(
                method, await caller.decode(_DECODERS[method.request], body), caller
            )
            if trace := self._services.trace:
                answering = trace(method, request.raw_headers, answering)
            del body  # a slow reader must not keep it in memory
            answer = await answering
            # Only the beginning of such a range is in memory, and the rest is read as the client takes it.
            if type(answer) is LongRange:
                await exchange.respond(caller, _parts(answer))
                return None
            answer = await _encode(answer)
            if len(answer) <= exchange.reply_bytes_max:
                return SmallResponse(answer)
            await caller.answer.wait(len(answer))
            caller.keep_only_answer()
            await exchange.respond(caller, answer)
            return None

    async def _stream(self, method: Rpc, exchange: HttpExchange) -> None:
        caller = self._services.admit(method, *metadata(exchange.request), exchange.request.transport)
        caller.is_json = True
        client = caller.client
        # Streams are limited so that they leave connections for other calls.  Renewals are exempt, because a refusal
        # would end their leases.
        streams_max = maxsize if method.request is LeaseKeepAliveRequest else STREAMS_MAX
        if not self._counts.streams.take(client, streams_max):
            raise EtcdError(*errors.TOO_MANY_REQUESTS)
        try:
            with caller, json_limit(exchange.request.headers.get("Grpc-Timeout"), caller):
                async with aclosing(
                    self._services.stream(method, _requests(method, exchange, caller), caller)
                ) as stream:
                    async for message in stream:
                        await _write_lines(exchange, caller, message)
                        del message  # a quiet stream must not keep its last one
        except EtcdError as error:
            if not exchange.has_begun:
                raise
            # The status 200 has been sent, so the error becomes the stream's last line.  But a call that has lost its
            # rights or its time must not stay open for a client that is slow to read.
            if error.code in (errors.UNAUTHENTICATED, errors.PERMISSION_DENIED, errors.DEADLINE_EXCEEDED):
                exchange.drop_unread()
            status = HTTPStatus(_status_of(error))
            end = {"grpc_code": error.code, "http_code": status, "message": error.message, "http_status": status.phrase}
            await exchange.write(caller, dumps({"error": end}) + b"\n")
        finally:
            self._counts.streams.release(client)

    async def _version(self, exchange: HttpExchange) -> SmallResponse:
        """Tell anybody the API's version, because clients ask for it before they log in.

        Quorate's own release is hidden from a caller who `is_shut_out`, which means that the server is closed to
        strangers, and the caller has no valid token or is another system user.
        """
        release = {} if self._caller(exchange).is_shut_out else {"quorate": __version__}
        return SmallResponse(dumps({"etcdserver": API_VERSION, "etcdcluster": API_VERSION, **release}))

    async def _health(self, exchange: HttpExchange) -> SmallResponse:
        """A server is healthy if it answers a read.  With ?serializable=true it needs no leader for that."""
        backend = self._services.backend
        is_local = exchange.request.query.get("serializable") == "true"
        try:
            checks = [] if is_local else (await backend.ask("health", {}))["checks"]
            reason = "; ".join(check["detail"] for check in checks if not check["ok"])
            if not reason:
                await backend.store.call(RevisionsRequest(is_local))
        except EtcdError as error:
            reason = error.message
        if reason and self._caller(exchange).is_shut_out:
            reason = "see `quorate health`"
        health = {"health": "false", "reason": reason} if reason else {"health": "true"}
        return SmallResponse(dumps(health), 503 if reason else 200)

    async def _metrics(self, exchange: HttpExchange) -> SmallResponse:
        self._caller(exchange).admit(Needs.TOKEN)
        samples = await self._services.backend.ask("metrics", {}) | self._counts.samples()
        return SmallResponse(exposition(samples), headers={**HEADERS, "Content-Type": CONTENT_TYPE})

    def _caller(self, exchange: HttpExchange) -> EtcdCaller:
        return EtcdCaller(self._services.admission, *metadata(exchange.request), exchange.request.transport)


def metadata(request: EtcdRequest) -> tuple[str, bool]:
    """The caller's token, and whether it needs a leader."""
    get = request.headers.get
    return get("Authorization") or get("Grpc-Metadata-Token", ""), get("Grpc-Metadata-Hasleader") == "true"


class LateBodyError(EtcdError):
    """A request's body has not arrived in time. That is the client's fault, unlike other missed deadlines."""

    def __init__(self) -> None:
        super().__init__(errors.DEADLINE_EXCEEDED, f"quorate: the body did not arrive within {BODY_TIMEOUT_S:g} s")


def reply_to(error: EtcdError) -> SmallResponse:
    """An error as etcd's gateway sends it."""
    is_busy = (error.code, error.message) == errors.TOO_MANY_REQUESTS
    return _error(_status_of(error), error.code, error.message, {"Retry-After": "1"} if is_busy else None)


def _status_of(error: EtcdError) -> int:
    return 408 if isinstance(error, LateBodyError) else _STATUS.get(error.code, 500)


def _error(status: int, code: int, message: str, headers: dict[str, str] | None = None) -> SmallResponse:
    return SmallResponse(dumps({"error": message, "message": message, "code": code}), status, HEADERS | (headers or {}))


async def _encode(response: Any) -> bytes:
    """A response as JSON.  A long range takes several iterations of the event loop."""
    if type(response) is not RangeResponse or len(response.kvs) <= PAIRS_PER_YIELD:
        return dumps(plain(response))
    parts = []
    for start in range(0, len(response.kvs), PAIRS_PER_YIELD):
        # Each part is a list without its brackets, so that the parts together become one list below.
        parts.append(Raw(dumps([*map(plain, response.kvs[start : start + PAIRS_PER_YIELD])])[1:-1]))
        await asyncio.sleep(0)
    return dumps(plain(replace(response, kvs=[])) | {"kvs": parts})


async def _write_lines(exchange: HttpExchange, caller: EtcdCaller, message: Any) -> None:
    if type(message) is Fanout:
        for line in message.as_json():
            await exchange.write(caller, line)
    else:
        await exchange.write(caller, dumps({"result": plain(message)}) + b"\n")


async def _parts(found: LongRange) -> AsyncIterator[bytes]:
    """A long range as one JSON object, in pieces.  Each piece is made only when the previous one has been taken."""
    # The closing brace is cut off, so that the keys can follow.
    yield dumps(plain(replace(found.head, kvs=[])))[:-1] + b',"kvs":['
    comma, has_more = b"", False
    async for part in found.parts():
        has_more = part.more
        if part.kvs:
            yield comma + dumps([*map(plain, part.kvs)])[1:-1]
            comma = b","
    yield b'],"more":true}' if has_more else b"]}"


async def _body(exchange: HttpExchange, caller: EtcdCaller, bytes_max: int) -> bytes:
    """Read the body of a unary call, after reserving memory for the most that it may hold."""
    announced = exchange.body_bytes()
    size = bytes_max if announced is None else min(announced, bytes_max)
    if size > FREE_BYTES:
        await caller.body.wait(size)
    body: bytes | bytearray | None = exchange.whole_body()
    if body is None:
        body = bytearray()
        try:
            async with asyncio.timeout(BODY_TIMEOUT_S):
                await exchange.ask_for_body()
                while len(body) <= size and (more := await exchange.read(PART_BYTES)):
                    body += more
        except TimeoutError:
            raise LateBodyError from None
    if len(body) > size:
        raise EtcdError(*TOO_LARGE)
    if size > len(body):
        caller.body.take(len(body))  # This shrinks the reservation.
    return bytes(body)


async def _requests(method: Rpc, exchange: HttpExchange, caller: EtcdCaller) -> AsyncIterator[Any]:
    """The requests of a stream as they arrive.  Only the first has to come in time."""
    deadline: float | None = asyncio.get_running_loop().time() + BODY_TIMEOUT_S
    rest = b""
    await exchange.ask_for_body()
    while True:
        try:
            async with asyncio.timeout_at(deadline):
                more = await exchange.read(SHORT_BYTES_MAX)
        except TimeoutError:
            raise LateBodyError from None
        if not more:
            break
        # `rest` is the beginning of a request that is not complete yet.
        *whole, rest = await caller.decode(lambda text: [*_split(text)], rest + more)
        for body in whole:
            deadline = None
            yield await caller.decode(_DECODERS[method.request], body)
        if len(rest) > SHORT_BYTES_MAX:
            raise EtcdError(*TOO_LARGE)
        await asyncio.sleep(0)
    # The deadline is still set if the body has held no request.  That is allowed only if the request has no fields.
    if deadline and not rest and method.request is Empty:
        yield Empty()
    elif rest or deadline:
        raise EtcdError(
            errors.INVALID_ARGUMENT, f"quorate: the body ended before a complete {method.request.__name__} had arrived"
        )


def _split(text: bytes) -> Iterator[bytes]:
    """Yield the complete JSON objects at the beginning of a text.  The last item is always the rest, even if empty."""
    start = depth = 0
    for found in _BRACES.finditer(text):
        if found[0] == b"{":
            depth += 1
        elif found[0] == b"}":
            depth -= 1
            if depth <= 0:
                yield text[start : found.end()]
                start = found.end()
    yield text[start:].lstrip()
