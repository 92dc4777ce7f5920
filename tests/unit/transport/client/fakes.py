"""Servers for clients to talk to: a ROUTER on a thread that answers as the test says, and sockets that are none."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self

import zmq

from storage.envelope import EXPIRED, OPEN, RAW, SESSION, wrap_queries
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from tests.ports import free_ports
from transport.keys import ClusterKey
from transport.protocol import SESSION_OPEN, SESSION_PROPOSE, Request, Response, decode_payload, encode_payload
from transport.wire import PROTOCOL_VERSION, ErrorReply, Header, decode_body, encode_body, kind_of, pack, unpack

HTTP = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n"
NO_KEY = b"\xff" + b"\0" * 8 + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + b"\0" * 32
"""How a server without a key greets (RFC 23)."""

HANG_UP = b""
"""Instead of an answer: close every connection and the port, as a killed process does."""

Answer = Callable[[Request], Response | ErrorReply | bytes | None]

Served = Response | bytes | None
WRITES = ("propose", SESSION_PROPOSE)


def ok(request: Request, value: Any) -> Response:
    """The answer of an operation that succeeded."""
    return Response(request.id, "ok", encode_payload(value))


class FakeServer:
    """Answers each request with what `answer(request)` returns: a message, raw bytes, or nothing at all."""

    def __init__(self, answer: Answer, port: int = 0, key: ClusterKey | None = None) -> None:
        self.port = port or free_ports(1)
        self.address = f"127.0.0.1:{self.port}"
        self.requests: list[Request] = []
        self._answer = answer
        self._context: zmq.SyncContext = zmq.Context()
        self._router = self._context.socket(zmq.ROUTER)
        self._router.setsockopt(zmq.LINGER, 0)
        if key is not None and key.server is not None:
            self._router.setsockopt(zmq.CURVE_SERVER, 1)
            self._router.setsockopt(zmq.CURVE_SECRETKEY, key.server.secret)
        self._router.bind(f"tcp://{self.address}")
        self._stop_in, self._stop_out = self._pair()
        self._thread = threading.Thread(target=self._serve, name="fake server")
        self._thread.start()

    def _pair(self) -> tuple[zmq.SyncSocket, zmq.SyncSocket]:
        first, second = self._context.socket(zmq.PAIR), self._context.socket(zmq.PAIR)
        first.bind("inproc://stop")
        second.connect("inproc://stop")
        return first, second

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Go away, connections and all."""
        if not self._context.closed:
            self._stop_out.send(b"")
            self._thread.join()
            self._context.destroy(linger=0)

    def _serve(self) -> None:
        poller = zmq.Poller()
        poller.register(self._router, zmq.POLLIN)
        poller.register(self._stop_in, zmq.POLLIN)
        while self._stop_in not in dict(poller.poll()):
            who, frame = self._router.recv_multipart()
            header, body = unpack(frame)
            request = decode_body(header.kind, body)
            self.requests.append(request)
            answer = self._answer(request)
            if answer == HANG_UP:
                self._router.close()
                return
            if isinstance(answer, bytes):
                self._router.send_multipart([who, answer])
            elif answer is not None:
                head = Header(PROTOCOL_VERSION, "", kind_of(answer), "", 0, -request.id, None)
                self._router.send_multipart([who, pack(head, encode_body(answer))])


class OtherProgram:
    """Another program on a port, an HTTP server say: it counts its visitors, and hangs up on them."""

    def __init__(self, port: int, says: bytes = HTTP) -> None:
        self.visits = 0
        self._says = says
        self._listening = socket.create_server(("127.0.0.1", port))
        self._thread = threading.Thread(target=self._serve, name="other program")
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with contextlib.suppress(
            OSError
        ):  # Linux needs this to end `accept`. Elsewhere it fails, and `close` does that.
            self._listening.shutdown(socket.SHUT_RDWR)
        self._listening.close()
        self._thread.join()

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                visitor, _ = self._listening.accept()
                self.visits += 1
                with visitor, contextlib.suppress(OSError):
                    visitor.settimeout(1)
                    visitor.recv(64)
                    visitor.sendall(self._says)
                    visitor.shutdown(socket.SHUT_WR)
                    while visitor.recv(1024):  # closed with bytes unread, the answer might never be seen
                        pass


class Script:
    """One server's part: the members it names, and how it answers commands.  Servers of one cluster share a machine."""

    def __init__(
        self, propose: Callable[[Request], Served] | None = None, machine: SessionMachine | None = None
    ) -> None:
        self.rows: list[dict[str, Any]] = []
        self.machine = machine or SessionMachine(KeyValueStore())
        self.propose = propose or self.apply

    def __call__(self, request: Request) -> Served:
        """Answer one request."""
        payload = decode_payload(request.payload)
        if request.op == "members":
            return ok(request, self.rows)
        if request.op in WRITES:
            return self.propose(request)
        if request.op == SESSION_OPEN:
            return ok(request, self.machine.apply(OPEN + payload)[1:])
        if request.op == "read":
            answers = decode_payload(self.machine.read(wrap_queries(payload[0])))
            return ok(request, [answers, 1, 0])
        return ok(request, {"op": request.op})

    def apply(self, request: Request) -> Response:
        """As a gateway answers, with the state machine at hand."""
        if request.op == "propose":
            commands = decode_payload(request.payload)
            return ok(request, [self.machine.apply(RAW + command)[1:] for command in commands])
        result = self.machine.apply(SESSION + request.payload)
        if result == EXPIRED:
            return Response(request.id, "session_expired", b"", "expired")
        return Response(request.id, "ok", result[1:])


def row(server: FakeServer, role: str) -> dict[str, Any]:
    """A member as servers name it."""
    return {"name": server.address, "address": server.address, "status": "alive", "role": role}


def count(server: FakeServer, op: str) -> int:
    """How many requests of a kind a server got; "write": commands, in a session or not."""
    return sum(request.op in (WRITES if op == "write" else (op,)) for request in server.requests)
