"""Serves etcd's methods over gRPC.  grpc/connection.py parses HTTP/2, and hands each new call to `GrpcApi._begin`.

A call such as `/etcdserverpb.KV/Range` usually gets a task, which takes these steps:

1. Check the token, and take one of the client's slots for calls (`_serve`).
2. Read the request.  A gRPC message has a prefix of five bytes: a flag for compression, and the length.
3. Let services.py make the response.
4. Send it.  A large request or response first waits for room in the server's memory budget.

The most frequent calls are answered without a task (grpc_direct.py).

Each call has an `EtcdCaller`, which holds its rights and its reservations in the memory budget: `caller.body` for the
request, and `caller.answer` for the response.  `take` reserves at once or returns False, and `wait` waits for room.  Up
to FREE_BYTES need no reservation.  `caller.send` drops a client that stops reading, and `with caller:` ends the call if
its token loses its rights.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import aclosing, suppress
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from actors.edge.gateway.admission.budget import FREE_BYTES, Slots
from actors.edge.gateway.admission.memory import MemoryReservation
from actors.edge.gateway.admission.pacing import DecodeThrottle
from actors.web.etcd import errors
from actors.web.etcd.auth import EtcdCaller
from actors.web.etcd.deadlines import last_grant_at
from actors.web.etcd.encoded_events import Fanout
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.grpc import limits
from actors.web.etcd.grpc.connection import PREFIX_BYTES, GrpcCall, GrpcConnection
from actors.web.etcd.grpc.schema import messages_of
from actors.web.etcd.grpc_codec import Codec
from actors.web.etcd.grpc_direct import METHOD_NAMES, DirectCalls
from actors.web.etcd.json_api import PAIRS_PER_YIELD, SHORT_BYTES_MAX, JsonApi, LateBodyError, metadata, reply_to
from actors.web.etcd.json_http2 import Http2Exchange
from actors.web.etcd.methods import METHODS, MethodKind, Needs, Rpc
from actors.web.etcd.services import WAITING, Services
from actors.web.etcd.store_client import LongRange
from actors.web.http.limits import BODY_TIMEOUT_S
from storage.kv.messages.etcd_protocol import TOO_LARGE, RangeResponse
from transport.util.text import shortened

if TYPE_CHECKING:
    from actors.web.http.actor import Connections

_WAITING_PATHS: Final = frozenset(path for method in METHODS if method.name in WAITING for path in method.paths)
_HEALTH_CHECK: Final = b"/grpc.health.v1.Health/Check"
_HEALTH_WATCH: Final = b"/grpc.health.v1.Health/Watch"

_HealthRequest = messages_of(_HEALTH_CHECK.decode())[0]
_HealthResponse: Any = messages_of(_HEALTH_CHECK.decode())[1]
_SERVING, _NOT_SERVING, _SERVICE_UNKNOWN = (
    _HealthResponse(status=name).SerializeToString() for name in ("SERVING", "NOT_SERVING", "SERVICE_UNKNOWN")
)


class GrpcApi:
    """The calls of all connections of HTTP/2 to one server.  Those that are no gRPC go to `json`."""

    def __init__(self, services: Services, port: Connections, json: JsonApi) -> None:
        self._json = json
        self._services = services
        self._port = port
        self._connections: WeakSet[GrpcConnection] = WeakSet()
        self._codecs: dict[Rpc, Codec] = {}
        for method in METHODS:
            with suppress(KeyError):  # The method has no protobuf messages, as it is refused or only for JSON.
                self._codecs[method] = Codec(method)
        self._methods = {
            method.route.encode(): method for method in METHODS if method in self._codecs or method.instead
        }
        """The methods by their path.  Those that are always refused need no codec.  They are listed so that their error
        can say what to do `instead`."""
        self._calls = Slots()
        """Counts each client's open calls."""
        self._direct = DirectCalls(services, self._calls, self._repeat)
        self._direct_methods: dict[bytes | None, Rpc] = {
            path: method for path, method in self._methods.items() if method.name in METHOD_NAMES and not services.trace
        }
        """The methods that may be answered without a task.  A server that traces has none, as they would get no
        span."""
        self._health = Health()
        self._health_calls = Slots()
        """Health checks need no token, so they must not take the slots of other calls."""
        self._throttle = DecodeThrottle(monotonic)
        """Slows down a host whose HTTP/2 frames take too much time to parse.  All connections share it."""

    def connection(self) -> GrpcConnection:
        """The protocol of a new connection."""
        connection = GrpcConnection(self._begin, self._throttle)
        self._connections.add(connection)
        return connection

    def finish(self) -> None:
        """Tell all clients to make their next calls elsewhere."""
        self._health.stopping.set()
        for connection in self._connections:
            connection.go_away()

    async def stop(self) -> None:
        """Send the answers that are ready, and end the other calls."""
        if not any(connection.h2.streams or connection.calls for connection in self._connections):
            return
        # Open calls get up to 0.1 s to finish.
        for _ in range(10):
            if any(connection.h2.streams for connection in self._connections):
                await asyncio.sleep(0.01)
        tasks = [call.task for connection in self._connections for call in connection.calls.values() if call.task]
        for connection in self._connections:
            connection.close()
        if tasks:
            await asyncio.wait(tasks, timeout=1.0)

    def _begin(self, call: GrpcCall) -> None:
        """Decide who serves a call whose headers have arrived, or end it at once."""
        connection, path = call.connection, call.headers.get(b":path")
        # A connection beyond the port's limit serves only health checks, and is then told to go away.
        # `heard` reports that only for the first call, so the connection has to remember it.
        connection.is_refused |= self._port.heard(connection.transport)
        if not call.is_grpc:
            call.start(self._serve_json)
        elif call.stream.timeout_s < inf and not call.keep_deadline():
            pass  # Its timeout is invalid or over, and `keep_deadline` has ended the call.
        elif connection.is_refused and path != _HEALTH_CHECK:
            call.end(errors.UNAVAILABLE, "quorate: this server has too many connections: try another server")
        elif path in (_HEALTH_CHECK, _HEALTH_WATCH):
            call.start(self._serve_health)
        elif not (call.stream.is_whole and self._begin_direct(call, self._direct_methods.get(path))):
            call.start(self._serve)
        if connection.is_refused:
            connection.go_away()

    def _begin_direct(self, call: GrpcCall, method: Rpc | None) -> bool:
        """Try to serve the call without a task.  Returns False if it has to take the usual way."""
        if method is None:
            return False
        caller = None
        try:
            caller = self._admit(call, method)
            if self._direct.begin(call, caller, self._codecs[method]):
                return True
        except EtcdError:
            pass  # `_serve` will find the same refusal, and report it.
        if caller is not None:
            caller.release()
        return False

    async def _repeat(self, call: GrpcCall, caller: EtcdCaller) -> None:
        """Serve a direct call again in the usual way.  It has been admitted and counted already."""
        await self._unary(call, self._methods[call.headers[b":path"]], caller, is_counted=True)

    def _admit(self, call: GrpcCall, method: Rpc) -> EtcdCaller:
        """Check the call's token.  etcd's clients send it as `token`, and ask for a leader with `hasleader`."""
        get = call.headers.get
        token = (get(b"token") or get(b"authorization", b"")).decode("latin-1")
        return self._services.admit(method, token, get(b"hasleader") == b"true", call.connection.transport)

    async def _serve_json(self, call: GrpcCall) -> None:
        """Serve a request that has come over HTTP/2, but is not gRPC."""
        exchange = Http2Exchange(call)
        request = exchange.request
        caller = EtcdCaller(self._services.admission, *metadata(request), request.transport)
        client, waits = caller.client, request.path in _WAITING_PATHS
        if not self._calls.take(client, limits.WAITING_CALLS_MAX if waits else limits.CALLS_MAX):
            await exchange.finish(caller, reply_to(EtcdError(*errors.TOO_MANY_REQUESTS)))
            return
        try:
            call.count_unread(_window(caller))
            reply = await self._json.answer(exchange, call.connection.is_refused)
            await exchange.skip_body()
            await exchange.finish(caller, reply)
        finally:
            caller.release()
            self._calls.release(client)

    async def _serve_health(self, call: GrpcCall) -> None:
        caller, host = EtcdCaller(self._services.admission, "", False, call.connection.transport), call.connection.host
        if not self._health_calls.take(host, limits.HEALTH_CALLS_MAX):
            raise EtcdError(*errors.TOO_MANY_REQUESTS)
        try:
            await self._health.serve(call, await _only_message(call, caller, FREE_BYTES))
        finally:
            self._health_calls.release(host)

    async def _serve(self, call: GrpcCall) -> None:
        """Serve a call of one of etcd's methods in its task.  The other docstrings call this the usual way."""
        path = call.headers.get(b":path", b"")
        method = self._methods.get(path)
        if method is None:
            raise EtcdError(errors.UNIMPLEMENTED, f"quorate: unknown method {shortened(path.decode('latin-1'))}")
        caller = self._admit(call, method)
        client = caller.client
        caller.last_grant_at = last_grant_at(call.stream.deadline, call.stream.timeout_s)
        if not self._calls.take(client, limits.WAITING_CALLS_MAX if method.name in WAITING else limits.CALLS_MAX):
            raise EtcdError(*errors.TOO_MANY_REQUESTS)
        try:
            with caller:
                if method.kind is MethodKind.UNARY:
                    await self._unary(call, method, caller)
                else:
                    await self._stream(call, method, caller)
        except asyncio.CancelledError, EtcdError:
            # The call has won a lock, but its answer could not be sent.  Its client would never release the lock.
            if caller.give_back:
                caller.give_back()
            raise
        finally:
            self._calls.release(client)

    async def _unary(self, call: GrpcCall, method: Rpc, caller: EtcdCaller, is_counted: bool = False) -> None:
        """Read one request and send its response.  is_counted: the rate limit has seen the call already."""
        codec = self._codecs[method]
        # A caller without a token must not make the server hold a large request.
        bytes_max = SHORT_BYTES_MAX if method.needs is Needs.NOTHING else limits.MESSAGE_BYTES_MAX
        request = await caller.decode(codec.decode, await _only_message(call, caller, bytes_max))
        answering: Awaitable[Any] = self._services.answer(method, request, caller, is_counted)
        if trace := self._services.trace:
            answering = trace(method, call.headers.items(), answering)
        response = await answering
        del request  # a slow reader must not keep it in memory
        # Only the first keys of such a range are in memory, and the rest is read from the store as it is sent.
        if type(response) is LongRange:
            await _send_in_parts(call, caller, codec, response)
            return
        message = await _encode(codec, response)
        del response
        if len(message) <= FREE_BYTES:
            caller.release()
            await call.send(message)
        else:
            await caller.answer.wait(len(message))
            caller.keep_only_answer()
            await caller.send(call, call.send(message))

    async def _stream(self, call: GrpcCall, method: Rpc, caller: EtcdCaller) -> None:
        # A client that streams requests can send them faster than they are read, so those bytes need a reservation.
        if method.kind is not MethodKind.SERVER_STREAM:
            call.count_unread(_window(caller))
        requests, encode = self._requests(call, method, caller), self._codecs[method].encode
        async with aclosing(self._services.stream(method, requests, caller)) as responses:
            async for response in responses:
                if type(response) is Fanout:
                    await caller.send(call, call.send_more(response.as_grpc(encode)))
                else:
                    await caller.send(call, call.send(encode(response)))
                del response  # a quiet stream must not keep its last one

    async def _requests(self, call: GrpcCall, method: Rpc, caller: EtcdCaller) -> AsyncIterator[Any]:
        """The requests of a stream, without a timeout: clients open watch and lease streams long before use."""
        decode = self._codecs[method].decode
        if method.kind is MethodKind.SERVER_STREAM:
            yield await caller.decode(decode, await _only_message(call, caller, SHORT_BYTES_MAX))
            return
        while prefix := await call.read(PREFIX_BYTES, may_end=True):
            yield await caller.decode(decode, await call.read(_size(prefix, SHORT_BYTES_MAX)))


async def _only_message(call: GrpcCall, caller: EtcdCaller, bytes_max: int) -> bytes:
    """Read the request of a call that has only one."""
    stream = call.stream
    # Most requests come with their headers, and need no timer.
    if len(stream.unread) >= PREFIX_BYTES:
        prefix = await call.read(PREFIX_BYTES)
    else:
        prefix = await _in_time(call.read(PREFIX_BYTES))
    size = _size(prefix, bytes_max)
    if size > FREE_BYTES and not caller.body.take(size):
        # The budget has no room for the request yet.  What the client sends during the wait has to be counted too.
        with _window(caller) as window:
            if not window.take(len(stream.unread) if stream.is_whole else limits.CALL_WINDOW_BYTES):
                raise EtcdError(*errors.TOO_MANY_REQUESTS)
            await caller.body.wait(size)
    if len(stream.unread) >= size:
        message = await call.read(size)
    else:
        message = await _in_time(call.read(size))
    # Nobody reads what the client sends after its one request, but those bytes take memory until the call ends.
    if stream.unread or not stream.is_whole:
        call.count_unread(_window(caller))
    return message


def _window(caller: EtcdCaller) -> MemoryReservation:
    """An empty reservation for bytes that HTTP/2's flow control lets the client send before they are read."""
    return MemoryReservation(caller.admission.memory.budget.windows, caller.client)


async def _in_time(reading: Awaitable[bytes]) -> bytes:
    """Wait for a part of a request.  Raises LateBodyError if the client takes too long to send it."""
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            return await reading
    except TimeoutError:
        raise LateBodyError from None


async def _send_in_parts(call: GrpcCall, caller: EtcdCaller, codec: Codec, found: LongRange) -> None:
    """Stream a long range.  It is read twice, because a gRPC message begins with its length."""
    # The store would let go of the range's revision after the first pass, unless it is told of the second.
    await found.keep_view()
    size = sum([len(codec.encode(part)) async for part in found.parts()])
    if size > limits.ANSWER_BYTES_MAX:
        why = "quorate: the response exceeds gRPC's limit of 2 GiB: set a limit, and read the range in parts"
        raise EtcdError(errors.RESOURCE_EXHAUSTED, why)
    await caller.send(call, call.send(b"", more=size))
    async for part in found.parts():
        await caller.send(call, call.send_more(codec.encode(part)))


def _size(prefix: bytes, bytes_max: int) -> int:
    """The length of the message that follows this prefix."""
    if prefix[0]:
        raise EtcdError(
            errors.UNIMPLEMENTED,
            "quorate: compressed requests are not supported: turn compression off, as you would for etcd",
        )
    size = int.from_bytes(prefix[1:])
    if size > bytes_max:
        raise EtcdError(*TOO_LARGE)
    return size


async def _encode(codec: Codec, response: Any) -> bytes:
    """Encode a response.  A long range takes several iterations of the event loop."""
    if type(response) is not RangeResponse or len(response.kvs) <= PAIRS_PER_YIELD:
        return codec.encode(response)
    parts = []
    for start in range(0, len(response.kvs), PAIRS_PER_YIELD):
        parts.append(codec.encode(replace(response, kvs=response.kvs[start : start + PAIRS_PER_YIELD])))
        await asyncio.sleep(0)
    # Protobuf reads concatenated messages as one, which has the keys of all of them.
    return b"".join(parts)


class Health:
    """gRPC's standard health service, which Kubernetes' probes and load balancers call. It needs no token.

    Check answers once, and Watch stays open and reports when the server stops. As in etcd, the answer says whether this
    server takes calls, and not whether it has a leader. A probe that failed without a quorum would restart the very
    servers that could form one. The path `/health` does ask the cluster.
    """

    def __init__(self) -> None:
        self.stopping = asyncio.Event()

    async def serve(self, call: GrpcCall, message: bytes) -> None:
        """Answer a call of _HEALTH_CHECK or _HEALTH_WATCH."""
        # Only the empty name is known, which stands for the whole server.
        is_known = not _service_in(message)
        if call.headers[b":path"] == _HEALTH_CHECK and not is_known:
            raise EtcdError(errors.NOT_FOUND, "unknown service")
        await call.send(_SERVICE_UNKNOWN if not is_known else _NOT_SERVING if self.stopping.is_set() else _SERVING)
        if call.headers[b":path"] == _HEALTH_WATCH:
            await self.stopping.wait()
            if is_known:
                await call.send(_NOT_SERVING)
            raise EtcdError(*errors.STOPPED)


def _service_in(message: bytes) -> str:
    try:
        request: Any = _HealthRequest.FromString(message)
    except DecodeError, UnicodeError:
        raise EtcdError(errors.INVALID_ARGUMENT, "quorate: the message is not a valid HealthCheckRequest") from None
    return str(request.service)
