"""A blocking client for the command line: one server, one request at a time, and the quickest clear answer.

It never sends a request twice. It imports no event loop, because a shell command has 0.3 s from start to end.

Most of this file finds out quickly why a connection fails, which ZeroMQ does not say. The socket's monitor reports the
outcome of each handshake, and a plain TCP connect shows whether anything listens at the address.
"""

import os
import time
from collections.abc import Collection
from math import inf
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

import zmq

from transport.address import Address, parse_address
from transport.client.dealer import (
    CONNECTED,
    DISCONNECTED,
    FAILED_HANDSHAKES_MAX,
    HANDSHAKE_FAILED,
    HANDSHAKE_REFUSED,
    MONITORED,
    handshake_error,
    make_client_socket,
    make_context,
    read_event,
)
from transport.client.errors import (
    ClientError,
    OutcomeUnknown,
    TurnedAway,
    Unreachable,
    check_command,
    check_size,
    error_of,
)
from transport.client.frames import decode_answer, encode_request
from transport.frozen_texts import IN_DOUBT
from transport.host_names import Reached, probe
from transport.operations import operation
from transport.protocol import Code, Request, Stale, age_s, decode_payload, encode_payload
from transport.system.users import own_user
from transport.util.text import escaped
from transport.wire import WireError

if TYPE_CHECKING:
    from transport.keys import ClusterKey

TRY_TCP_AFTER_S: Final = 0.5
"""How long ZeroMQ may try before a plain TCP connect finds out why it cannot."""

ANSWER_MARGIN_S: Final = 0.5
"""The server answers at the request's deadline; this is the time for that answer to arrive."""


def login_name() -> str:
    """The user of this process, as its environment has it."""
    return escaped(os.getenv("SUDO_USER") or os.getenv("LOGNAME") or os.getenv("USER") or own_user())


class OneServerClient:
    """A connection to one server. Use it in a `with`.

    Raises AddressError for an invalid address, Unreachable when too few file descriptors are free.
    `timeout_s` is for connecting, and for each request.
    """

    def __init__(self, address: str, *, key: ClusterKey | None = None, timeout_s: float = 5.0) -> None:
        self._address = parse_address(address)
        self._key = key
        self._timeout_s = timeout_s
        self._context = make_context()
        self._open()
        self._last_id = 0
        self._user = login_name()
        self.has_connected = False
        """Whether it ever had a connection."""
        self.advice = ""
        """What to try if the server cannot be reached, for a request that must not go to another server."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection.  `with` does it."""
        self._shut()
        self._context.term()

    def _open(self) -> None:
        self._socket, self._monitor = make_client_socket(self._context, self._address, self._key, MONITORED)
        self._dialled = False
        """Whether this socket has been told to connect. Each further attempt gets a new socket."""
        self._connected = False

    def _shut(self) -> None:
        if not self._socket.closed:
            self._socket.disable_monitor()
            self._monitor.close(0)
            self._socket.close(0)

    def call(self, op: str, arguments: Any = None, *, timeout_s: float | None = None) -> Any:
        """Ask the server for an operation by its name, such as "raft.peers"; returns its answer, as from JSON.

        Without an answer OutcomeUnknown is raised if the operation changes something, else Unreachable.
        """
        wait_s = self._timeout_s if timeout_s is None else timeout_s
        payload = encode_payload({} if arguments is None else arguments)
        check_size(payload)
        if not self._connected or self._was_lost():
            self._connect(time.monotonic() + self._timeout_s)
        self._last_id += 1
        request = Request(self._last_id, op, payload, max(1, round(wait_s * 1000)), user=self._user)
        grant = self._key.grant if self._key is not None else None
        try:
            self._socket.send(encode_request(request, grant=grant), zmq.NOBLOCK)
        except zmq.Again:
            self._connected = False
            raise Unreachable(f"{self._address} closed the connection") from None
        return self._await_answer(request, time.monotonic() + wait_s + ANSWER_MARGIN_S)

    def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        """Have one command applied, and return its result. Raises as `call` does."""
        check_command(command)
        (result,) = self.call("propose", [command], timeout_s=timeout_s)
        return bytes(result)

    def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        """The linearizable answer to a query. Raises as `call` does."""
        check_command(query)
        result, _, _ = self.call("read", [query, "linearizable"], timeout_s=timeout_s)
        return bytes(result)

    def read_stale(self, query: bytes, *, timeout_s: float | None = None) -> Stale[bytes]:
        """A stale read from this server's own copy, with its age.  Raises as `call` does."""
        check_command(query)
        result, _, age_ms = self.call("read", [query, "stale"], timeout_s=timeout_s)
        return Stale(bytes(result), age_s(age_ms))

    def _was_lost(self) -> bool:
        """Whether the connection has ended since the last answer, even if there is a new one."""
        while int(self._monitor.get(zmq.EVENTS)) & zmq.POLLIN:
            if read_event(self._monitor) & DISCONNECTED:
                return True
        return False

    def _connect(self, deadline: float) -> None:
        """Connect to the first address of the host that answers, and to the next one if no handshake follows."""
        if not self._address.is_name:
            self._connect_to(self._address, deadline)
            return
        tried: set[Address] = set()
        answer = self._try_tcp(deadline)
        while not self._connected:
            tried.add(answer.at)
            # `answer.addresses` is how many addresses the host has. The last of them gets all the remaining time.
            wait_s = inf if len(tried) == answer.addresses else answer.handshake_s
            try:
                self._connect_to(answer.at, min(deadline, time.monotonic() + wait_s))
            except Unreachable:
                answer = self._try_tcp(deadline, tried)
                if answer.at in tried:  # The probe prefers untried addresses, so none of those answers.
                    raise

    def _dial(self, address: Address) -> None:
        if self._dialled:
            # Take a new socket, because ZeroMQ may have given up on the old one, whose monitor also has old events.
            self._shut()
            self._open()
        self._dialled = True
        self._socket.setsockopt(zmq.IPV6, int(address.is_ipv6))
        self._socket.connect(address.endpoint)

    def _connect_to(self, address: Address, deadline: float) -> None:
        """Connect to one IP address, and wait for the handshake.

        Each round takes one event of the monitor:
        - CONNECTED is success, and HANDSHAKE_REFUSED raises TurnedAway.
        - HANDSHAKE_FAILED counts a failure, and ZeroMQ tries again by itself. A DISCONNECTED usually follows, and
          `has_reason` keeps that from being counted too.
        - Any other DISCONNECTED counts a failure, and dials again. FAILED_HANDSHAKES_MAX failures raise TurnedAway.
        - The first other event, or a silence of TRY_TCP_AFTER_S, leads to one plain TCP connect, which raises
          Unreachable if nothing listens. After that, silence until the deadline raises Unreachable.
        """
        self._dial(address)
        has_tried_tcp = False
        has_reason = False
        failures = 0
        while failures < FAILED_HANDSHAKES_MAX:
            event = self._next_event(deadline if has_tried_tcp else min(deadline, time.monotonic() + TRY_TCP_AFTER_S))
            if event is not None and event & CONNECTED:
                self._connected = self.has_connected = True
                return
            if event is not None and event & HANDSHAKE_REFUSED:
                break
            if event is not None and event & DISCONNECTED and not has_reason:
                # ZeroMQ gives up on what looks like another protocol, but the cause may be one damaged packet.
                failures += 1
                if failures < FAILED_HANDSHAKES_MAX:
                    self._dial(address)
                continue
            has_reason = event is not None and bool(event & HANDSHAKE_FAILED)
            if has_reason:
                failures += 1
            elif not has_tried_tcp:
                has_tried_tcp = True
                self._try_tcp(deadline)  # This raises Unreachable with the reason, if nothing listens.
            elif event is None:
                raise Unreachable(
                    f"{self._address} accepts connections, but says nothing within {self._timeout_s:g} s: "
                    "the server is paused or very busy, or it is not a Quorate server"
                )
        raise TurnedAway(handshake_error(self._address, self._key))

    def _try_tcp(self, deadline: float, tried: Collection[Address] = ()) -> Reached:
        """Connect by plain TCP, which says why a server cannot be reached; ZeroMQ only says that it cannot."""
        found = probe(self._address, max(0.001, deadline - time.monotonic()), tried)
        if isinstance(found, Reached):
            return found
        if found.is_refused:
            advice = self.advice or (
                "give the address of a running server with --address or QUORATE_ADDRESS, or start a server if none is "
                "running"
            )
            raise Unreachable(f"no server at {self._address} (connection refused): {advice}")
        raise Unreachable(f"cannot reach {self._address}: {found.why}" + (f"; {self.advice}" if self.advice else ""))

    def _next_event(self, deadline: float) -> int | None:
        while True:
            remaining_ms = max(0, round((deadline - time.monotonic()) * 1000))
            if not self._monitor.poll(remaining_ms):
                return None
            try:
                return read_event(self._monitor)
            except zmq.Again:
                continue

    def _await_answer(self, request: Request, deadline: float) -> Any:
        poller = zmq.Poller()
        poller.register(self._socket, zmq.POLLIN)
        poller.register(self._monitor, zmq.POLLIN)
        while (remaining_s := deadline - time.monotonic()) > 0:
            ready = dict(poller.poll(round(remaining_s * 1000) + 1))
            # Look for the answer first, because it may have arrived just before the connection broke.
            if self._socket in ready:
                answered, value = self._take_answer(request)
                if answered:
                    return value
            elif self._monitor in ready and read_event(self._monitor) & DISCONNECTED:
                self._connected = False
                raise self._unanswered(request, "the connection broke before the answer came")
        raise self._unanswered(request, f"no answer within {request.timeout_ms / 1000:g} s")

    def _take_answer(self, request: Request) -> tuple[bool, Any]:
        """Read one frame. Return whether it answers this request, and the answer's value."""
        try:
            response = decode_answer(self._socket.recv(zmq.NOBLOCK))
        except zmq.Again, WireError:
            return False, None
        if response.id != request.id:
            return False, None
        if response.code == Code.OUTCOME_UNKNOWN and operation(request.op).is_repeatable:
            # The gateway crashed during the request. Repeating it does no harm, so the error should not cast doubt.
            why = response.message.removesuffix(IN_DOUBT) or "no answer"
            raise Unreachable(f"{self._address}: {why}; ask again, or ask another server")
        if response.code != Code.OK:
            raise error_of(response)
        return True, decode_payload(response.payload)

    def _unanswered(self, request: Request, why: str) -> ClientError:
        """The error for a request without an answer. Its outcome is in doubt unless repeating it does no harm."""
        if operation(request.op).is_repeatable:
            return Unreachable(f"{self._address}: {why}")
        return OutcomeUnknown(f"{self._address}: {why}{IN_DOUBT}")
