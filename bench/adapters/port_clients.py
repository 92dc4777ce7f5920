"""A bare connection to each port of a server.  It never tries again, and reads only when it is asked to."""

# ruff: noqa: D102 - all ports have the methods of `Native`

from __future__ import annotations

import socket
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from itertools import count
from typing import Any, Final

import zmq
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, TrailersReceived
from hyperframe.frame import PingFrame
from msgspec import json

from actors.web.etcd.grpc.schema import messages_of
from actors.web.etcd.methods import METHODS
from bench.adapters.secured_server import SecuredServer, token_of
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from tests.ports import HOST
from transport import keys
from transport.client.frames import decode_answer, encode_request
from transport.protocol import LINEARIZABLE, Request, decode_payload

Call = tuple[str, bytes]
"""An operation or a path, and the body."""

TIMEOUT_S: Final = 30
_METHODS: Final = {method.name: method for method in METHODS}


class Native:
    """Quorate's own port.  The methods that return a `Call` only make it."""

    calls_max = 1_000

    def __init__(self, server: SecuredServer, user: str) -> None:
        self._key = keys.load(server.folder / f"{user}.key")
        self._ids = count(1)
        context: zmq.SyncContext = zmq.Context.instance()
        self._socket = context.socket(zmq.DEALER)
        self._socket.set(zmq.CURVE_SERVERKEY, self._key.server_public)
        self._socket.set(zmq.CURVE_PUBLICKEY, self._key.client.public)
        self._socket.set(zmq.CURVE_SECRETKEY, self._key.client.secret)
        for option, value in {zmq.LINGER: 0, zmq.RCVHWM: 1, zmq.SNDHWM: 8, zmq.RCVTIMEO: TIMEOUT_S * 1000}.items():
            self._socket.set(option, value)
        self._socket.connect(f"tcp://{server.address}")

    def send(self, call: Call, parts: int = 1) -> None:
        """parts: how often the frame stands in the message, which is a request only with one."""
        frame = encode_request(Request(next(self._ids), *call, TIMEOUT_S * 1000), grant=self._key.grant)
        if parts == 1:
            self._socket.send(frame)
        else:
            self._socket.send_multipart([frame] * parts, copy=False)

    def refusal(self) -> str:
        """Read an answer; "" if it is a success."""
        answer = decode_answer(self._socket.recv())
        if answer.code != "ok":
            return f"{answer.code}: {answer.message}"
        payload = decode_payload(answer.payload)
        self._result = decode_payload(payload if isinstance(payload, bytes) else payload[0])
        return str(self._result) if self._result[0] in ("failed", "e.refusal") else ""

    def follow(self, prefix: str, after: int) -> Iterator[bytes]:
        """The bytes that a watch gets."""
        while True:
            self.send(self.watch(prefix, after))
            if why := self.refusal():
                raise ConnectionError(why)
            _, changes, after = self._result
            yield kv.encode(changes)

    def close(self) -> None:
        self._socket.close()

    def put(self, key: str, value: bytes) -> Call:
        return "propose", kv.encode([kv.put(key, value)])

    def puts(self, key: str, values: list[bytes]) -> Call:
        return "propose", kv.encode([kv.put(key, value) for value in values])

    def get(self, key: str) -> Call:
        return self._read(kv.get(key))

    def range(self, prefix: str, revision: int = 0) -> Call:
        return self._read(kv.list_keys(prefix, revision=revision))

    def watch(self, prefix: str, after: int) -> Call:
        return "watch", kv.encode(kv.watch(prefix, after, is_prefix=True))

    def grant(self) -> Call:
        return "propose", kv.encode([kv.grant(5_000)])

    def forbidden(self) -> Call:
        return "compact", kv.encode({"revision": 1})

    def too_many_operations(self) -> Call:
        return self._read(kv.encode(["e.txn_list", [], [[]] * 1_000_000]))

    def largest_txn(self, key: str) -> Call:
        inner = etcd.TxnRequest(success=[etcd.RequestOp(etcd.RangeRequest(key.encode()))] * 63)
        return self._read(kv.encode(etcd.TxnRequest(success=[etcd.RequestOp(request_txn=inner)] * 16)))

    def _read(self, query: bytes) -> Call:
        return "read", kv.encode([query, LINEARIZABLE])


class _Http1:
    calls_max = 1

    def __init__(self, port: int, user: str) -> None:
        self._connection = HTTPConnection(HOST, port, timeout=TIMEOUT_S)
        self._token = f"Bearer {token_of(user)}"

    def send(self, call: Call, missing: int = 0) -> None:
        """missing: how many bytes are announced and never sent."""
        (verb, path), body = call[0].split(), call[1]
        headers = {"Authorization": self._token, "Content-Length": str(len(body) + missing)}
        self._connection.request(verb, path, body, headers)

    def refusal(self) -> str:
        answer = self._connection.getresponse()
        self.body = answer.read()
        return "" if answer.status == HTTPStatus.OK else f"{answer.status}: {self.body.decode().strip()}"

    def close(self) -> None:
        self._connection.close()


class Http(_Http1):
    """Quorate's HTTP API."""

    def __init__(self, server: SecuredServer, user: str) -> None:
        super().__init__(server.http, user)

    def follow(self, prefix: str, after: int) -> Iterator[bytes]:
        self.send(self.watch(prefix, after))
        return self._connection.getresponse()

    def put(self, key: str, value: bytes) -> Call:
        return f"PUT /v1/kv/{key}", value

    def get(self, key: str) -> Call:
        return f"GET /v1/kv/{key}", b""

    def range(self, prefix: str, revision: int = 0) -> Call:
        return f"GET /v1/kv?prefix={prefix}&revision={revision}", b""

    def watch(self, prefix: str, after: int) -> Call:
        return f"GET /v1/watch?prefix={prefix}&since={after}", b""

    def grant(self) -> Call:
        return "POST /v1/leases?ttl=5", b""

    def forbidden(self) -> Call:
        return "DELETE /v1/kv/foreign", b""

    def too_many_operations(self) -> Call:
        return "POST /v1/txn", json.encode({"then": [{"op": "get", "key": ""}] * 45_000})

    def largest_txn(self, key: str) -> Call:
        gets = [{"op": "get", "key": key}] * kv.TXN_OPS_MAX
        return "POST /v1/txn", json.encode({"then": gets, "otherwise": gets})


class _EtcdCalls:
    def call(self, method: str, **fields: Any) -> Call:
        raise NotImplementedError

    def put(self, key: str, value: bytes) -> Call:
        return self.call("KV/Put", key=key.encode(), value=value)

    def get(self, key: str) -> Call:
        return self.call("KV/Range", key=key.encode())

    def range(self, prefix: str, revision: int = 0) -> Call:
        if revision:
            return self.call("KV/Txn", success=[{"request_range": _span(prefix) | {"revision": revision}}])
        return self.call("KV/Range", **_span(prefix))

    def watch(self, prefix: str, after: int) -> Call:
        return self.call("Watch/Watch", create_request=_span(prefix) | {"start_revision": after + 1})

    def observe(self, election: str) -> Call:
        return self.call("Election/Observe", name=election.encode())

    def grant(self) -> Call:
        return self.call("Lease/LeaseGrant", TTL=5)

    def forbidden(self) -> Call:
        return self.call("KV/Compact", revision=1)

    def too_many_operations(self) -> Call:
        return self.call("KV/Txn", success=[{}] * 500_000)

    def largest_txn(self, key: str) -> Call:
        inner = {"success": [{"request_range": {"key": key.encode()}}] * 63}
        return self.call("KV/Txn", success=[{"request_txn": inner}] * 16)


def _span(prefix: str) -> dict[str, Any]:
    return {"key": prefix.encode(), "range_end": prefix.encode() + b"~"}


class Json(_Http1, _EtcdCalls):
    """etcd's API as JSON."""

    def __init__(self, server: SecuredServer, user: str) -> None:
        super().__init__(server.etcd, user)

    def call(self, method: str, **fields: Any) -> Call:
        return f"POST {next(iter(_METHODS[method].paths))}", json.encode(fields)

    def follow(self, prefix: str, after: int) -> Iterator[bytes]:
        self.send(self.watch(prefix, after))
        return self._connection.getresponse()


class Grpc(_EtcdCalls):
    """etcd's API by gRPC."""

    calls_max = 1_000

    def __init__(self, server: SecuredServer, user: str) -> None:
        self._socket = socket.create_connection((HOST, server.etcd), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._headers = [(":method", "POST"), (":scheme", "http"), (":authority", HOST)]
        self._headers += [("content-type", "application/grpc"), ("token", token_of(user))]
        self._ended: dict[int, str] = {}
        self._h2 = H2Connection()
        self._h2.initiate_connection()

    def call(self, method: str, **fields: Any) -> Call:
        route = _METHODS[method].route
        return route, messages_of(route)[0](**fields).SerializeToString()

    def send(self, call: Call, missing: int = 0) -> None:
        (route, body), h2 = call, self._h2
        stream, stays_open = h2.get_next_available_stream_id(), missing or route.endswith("/Watch")
        h2.send_headers(stream, [(":path", route), *self._headers])
        rest = memoryview((len(body) + missing).to_bytes(5) + body)
        while rest and stream not in self._ended:
            if room := min(h2.local_flow_control_window(stream), h2.max_outbound_frame_size):
                h2.send_data(stream, bytes(rest[:room]), end_stream=len(rest) <= room and not stays_open)
                rest = rest[room:]
            else:
                self._receive()
        self._socket.sendall(h2.data_to_send())

    def refusal(self) -> str:
        while not self._ended:
            self._receive()
        return self._ended.popitem()[1]

    def follow(self, prefix: str, after: int) -> Iterator[bytes]:
        self.send(self.watch(prefix, after))
        while not self._ended:
            yield self._receive()

    def close(self) -> None:
        self._socket.close()

    def ping(self) -> None:
        """Send a thousand pings, and drop what has come."""
        self._socket.sendall(self._h2.data_to_send() + PingFrame().serialize() * 1_000)
        self._socket.recv(1 << 16)

    def _receive(self) -> bytes:
        self._socket.sendall(self._h2.data_to_send())
        if not (received := self._socket.recv(1 << 16)):
            raise ConnectionError("the server has closed the connection")
        data = b""
        for event in self._h2.receive_data(received):
            if isinstance(event, DataReceived):
                data += event.data
                self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, ResponseReceived | TrailersReceived):
                headers: dict[Any, Any] = dict(event.headers)
                if status := headers.get(b"grpc-status"):
                    self._ended[event.stream_id] = headers[b"grpc-message"].decode() if int(status) else ""
        return data


Connection = Native | Http | Json | Grpc
PORTS: Final[dict[str, type[Connection]]] = {"native": Native, "http": Http, "json": Json, "grpc": Grpc}
BROKEN: Final = (OSError, HTTPException, zmq.ZMQError)


def ask(connection: Connection, call: Call) -> None:
    """Make a call.  Raises one of BROKEN unless it succeeds."""
    connection.send(call)
    if why := connection.refusal():
        raise ConnectionError(why)


def spelling(connection: Connection, key: str) -> bytes:
    """A key as it stands in an answer."""
    return b64encode(key.encode()) if isinstance(connection, Json) else key.encode()


def report(server: SecuredServer, path: str) -> Any:
    """The JSON at a path of the HTTP API."""
    with closing(Http(server, "admin")) as connection:
        ask(connection, (f"GET {path}", b""))
        return json.decode(connection.body)


def wait_until_ready(server: SecuredServer, voters: int, timeout_s: float) -> None:
    """Wait until its cluster has so many voters, and it answers by etcd's API."""
    deadline = time.monotonic() + timeout_s
    while server.is_running() and time.monotonic() < deadline:
        with suppress(*BROKEN), closing(Json(server, "admin")) as connection:
            ask(connection, connection.get("ready"))
            ask(connection, ("GET /metrics", b""))
            if b"quorate_raft_voters %d" % voters in connection.body:
                return
        time.sleep(0.2)
    raise SystemExit(f"the server at {server.address} is not ready:\n{server.log.read_text()}")
