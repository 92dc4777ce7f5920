"""The client's side of the local socket (transport/local_socket.py), a short cut to the server on the same host.

An ordinary call from a thread goes through the client's event loop, and travels through ZeroMQ to the server's port. On
the local socket, the calling thread sends the request and waits for the answer by itself. A task uses the socket only
for reads of the server's own copy, and lets its event loop do the waiting.

To use the socket, `LocalRoute` first asks the server's port for a ticket. `ConnectionPool` then opens connections as
threads need them. On each, both sides prove that they know the ticket's secret.

A request is sent only once. If it gets no result, it goes to the port, and a command keeps its number in the session. A
circuit breaker (own_server.py) then keeps calls off the socket until the server has answered an empty probe through the
port.

A connection carries one request at a time, and returns to the pool only with its whole answer read. So an interrupt
leaves no answer for another call to find. An `until` is a deadline on the clock `monotonic`.

A task's commands never use the socket, but they can go through the same server's port. `CommitTimes` measures whether
that is quicker than going to the leader.
"""

import asyncio
import hmac
import os
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from errno import EACCES, ECONNRESET, ENOTCONN, ETIMEDOUT
from math import inf
from socket import SHUT_RDWR
from time import monotonic
from typing import Any, Final
from weakref import ref

from transport.client import own_server
from transport.client.connection import ClientLink
from transport.client.errors import RequestFailed
from transport.client.frames import encode_request
from transport.client.own_server import CALLERS_FAULTS, CircuitBreaker
from transport.client.requests import STALL_S, Call, PendingCalls
from transport.local_socket import LENGTH, LOCAL_BYTES_MAX, NONCE_BYTES, READ_BYTES, TICKET, SocketTicket, framed, proof
from transport.protocol import (
    LINEARIZABLE,
    LOCAL,
    SESSION_PROPOSE,
    Code,
    Failure,
    LimitedRequest,
    Request,
    Response,
    decode_outcomes,
    encode_payload,
)
from transport.system.forks import tell_forks
from transport.system.unix_sockets import NO_SIGPIPE, UnixSocket, has_unix_sockets
from transport.telemetry.tracing import Parents
from transport.util.decoding import decoder
from transport.util.interrupts import is_from_signal
from transport.wire import encode_body

CONNECTIONS_MAX: Final = 16
"""The most connections of one client. Further threads go to the port, where their calls share requests."""

_TASK_BYTES_MAX: Final = 4 << 10
"""The largest request of a task. An idle connection takes that much at once, so a task waits only for the answer."""
_GRACE_S: Final = 0.1
"""How much longer a command waits than the server is told to. The server's refusal comes a little after the deadline,
and may say that nothing was applied.
"""
_TIMES_KEPT: Final = 8
"""How many commit times are kept for each way. The shortest of them counts, because any single commit can be delayed.
"""
_TRIAL_EVERY: Final = 32
"""One commit in so many takes the slower way, in case that has become quicker."""
_CLEAR_GAIN: Final = 0.85
"""The way through the follower is preferred only if it takes less than this fraction of the time."""
_NO_ANSWER: Final = Response(0, Code.OUTCOME_UNKNOWN, b"")
_OK: Final = Code.OK.value
_NO_QUERIES: Final = encode_payload([[], LINEARIZABLE])
_TICKET_OR_NONE: Final[Any] = SocketTicket | None

_decode_ticket = decoder(_TICKET_OR_NONE)
_decode_response = decoder(Response)
_decode_read = decoder(tuple[bytes, int, int])
"""Decodes the answer to a read, whose first item is the value."""


class NotSentError(Exception):
    """The server has certainly not got the request.

    With a `__cause__`, the socket is broken, and the route is given up for now. Without one, only this request has to
    go another way, for example because the pool is full.
    """


class ConnectionPool:
    """The connections of one ticket.  It has no lock, since a signal's handler may use it in the middle of a call."""

    def __init__(self, ticket: SocketTicket) -> None:
        self._ticket = ticket
        self._idle: list[UnixSocket] = []
        self._open: set[ref[UnixSocket]] = set()
        """All connections, whether idle or in use. The references are weak, so that a connection which an interrupted
        caller has dropped frees its slot.
        """
        self._is_closed = False
        self._grows_from = 0.0
        """After a failure to send, no new connection is opened before this time."""
        tell_forks(self)

    def ask(self, body: bytes, until: float) -> Response:
        """The answer to a request, or _NO_ANSWER.  Raises NotSentError, with a cause if the socket does not work."""
        socket, is_sent = None, False
        try:
            socket = self._take_idle()
            if socket is None:
                socket = self._new_socket()
                expected = self._greet(socket, _receive(socket, until), until)
                _check_proof(_receive(socket, until), expected)
            _send(socket, body, until)
            is_sent = True
            answer = _receive(socket, until)
        except BaseException as error:
            if not self._has_failed(socket, error, is_sent=is_sent):
                raise
            return _NO_ANSWER
        self._idle.append(socket)
        return _decode_response(answer)

    async def ask_from_task(self, body: bytes, until: float) -> Response:
        """`ask` without blocking the running loop. Its sends get a deadline of 0, so they fail instead of waiting."""
        socket, is_sent = None, False
        try:
            socket = self._take_idle()
            if socket is None:
                socket = self._new_socket()
                expected = self._greet(socket, await _receive_in_task(socket, until), 0.0)
                _check_proof(await _receive_in_task(socket, until), expected)
            _send(socket, body, 0.0)
            is_sent = True
            answer = await _receive_in_task(socket, until)
        except BaseException as error:
            if not self._has_failed(socket, error, is_sent=is_sent):
                raise
            return _NO_ANSWER
        self._idle.append(socket)
        return _decode_response(answer)

    def _has_failed(self, socket: UnixSocket | None, error: BaseException, *, is_sent: bool) -> bool:
        """Discard a connection after an error, and return whether the socket itself has failed.

        False means that the error comes from the program, such as a cancellation, so the caller raises it again. If the
        socket has failed before the request was sent, this raises NotSentError.
        """
        if socket is not None:
            self._discard(socket)
        # An OSError without a number is the program's, as from `gevent.Timeout(1, TimeoutError)`.
        if not isinstance(error, OSError) or error.errno is None or is_from_signal(error):
            return False
        if is_sent:
            return True
        self._grows_from = monotonic() + own_server.PROBE_S
        # While other connections work, the socket as such is not to blame, so the error gets no cause.
        raise NotSentError from (None if self._open else error)

    def _take_idle(self) -> UnixSocket | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _discard(self, socket: UnixSocket) -> None:
        self._open.discard(ref(socket))
        socket.close()

    def _new_socket(self) -> UnixSocket:
        if self._is_closed or len(self._open) >= CONNECTIONS_MAX or monotonic() < self._grows_from:
            raise NotSentError
        try:
            socket = UnixSocket()
            socket.connect(self._ticket.name)
        except Exception as error:  # A patched library or an audit hook may raise anything.
            if is_from_signal(error):
                raise
            raise _socket_error(ENOTCONN) from error
        self._open.add(ref(socket, self._open.discard))
        return socket

    def _greet(self, socket: UnixSocket, challenge: bytes, until: float) -> bytes:
        """Answer the server's challenge, and return the proof that the server must give in turn.

        Raises OSError, also if another user has taken the socket's name after the server's end.
        """
        ticket, nonce = self._ticket, os.urandom(NONCE_BYTES)
        # The listener must run as the server's user. Otherwise another user could take the socket's name, and pass both
        # proofs by relaying them to the real server, such as one in a container.
        if socket.listening_user(ticket.name) != ticket.user:
            raise _socket_error(EACCES)
        _send(socket, nonce + proof(ticket.secret, b"client", challenge + nonce) + ticket.holder, until)
        return proof(ticket.secret, b"server", challenge + nonce)

    def close(self) -> None:
        """End all connections.  A thread that waits on one wakes up, and closes it."""
        self._is_closed = True
        for socket in self._sockets():
            with suppress(OSError):
                socket.shutdown(SHUT_RDWR)
        while idle := self._take_idle():
            self._discard(idle)

    def forked(self) -> None:
        """In a child: let go of the copies.  A shutdown would end the parent's connections too."""
        self._is_closed = True
        while idle := self._take_idle():
            self._discard(idle)
        for socket in self._sockets():
            socket.disown()
        self._open.clear()

    def _sockets(self) -> list[UnixSocket]:
        sockets = [reference() for reference in self._open.copy()]
        return [socket for socket in sockets if socket]


def _socket_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def _check_proof(given: bytes, expected: bytes) -> None:
    if not hmac.compare_digest(given, expected):
        raise _socket_error(EACCES)


def _send(socket: UnixSocket, body: bytes, until: float) -> None:
    frame = framed(body)
    while frame := frame[socket.send(frame, NO_SIGPIPE) :]:
        if not socket.wait(until - monotonic(), to_send=True):
            raise _socket_error(ETIMEDOUT)


def _receive(socket: UnixSocket, until: float) -> bytes:
    """Read one frame, which is a length followed by so many bytes, and return those bytes."""
    data = _receive_some(socket, until)
    while len(data) < LENGTH.size:
        data += _receive_some(socket, until)
    first = data[LENGTH.size :]
    missing = LENGTH.unpack_from(data)[0] - len(first)
    if missing <= 0:
        return first
    parts = [first]
    while missing > 0:
        parts.append(_receive_some(socket, until))
        missing -= len(parts[-1])
    return b"".join(parts)


def _receive_some(socket: UnixSocket, until: float) -> bytes:
    if not socket.wait(until - monotonic()):
        raise _socket_error(ETIMEDOUT)
    data = socket.recv(READ_BYTES)
    if not data:
        raise _socket_error(ECONNRESET)
    return data


async def _receive_in_task(socket: UnixSocket, until: float) -> bytes:
    loop, number, data = asyncio.get_running_loop(), socket.fileno(), bytearray()
    while len(data) < LENGTH.size or len(data) - LENGTH.size < LENGTH.unpack_from(data)[0]:
        ready = loop.create_future()
        timer = loop.call_later(until - monotonic(), _wake, ready)
        try:
            loop.add_reader(number, _wake, ready)
            await ready
        finally:
            timer.cancel()
            loop.remove_reader(number)
        try:
            part = socket.recv(READ_BYTES)
        except BlockingIOError:  # So it was the timer that has ended the wait.
            raise _socket_error(ETIMEDOUT) from None
        if not part:
            raise _socket_error(ECONNRESET)
        data += part
    return bytes(data[LENGTH.size :])


def _wake(ready: asyncio.Future[None]) -> None:
    if not ready.done():
        ready.set_result(None)


class CommitTimes:
    """Whether the commits of tasks are quicker through this host's follower than straight to the leader.

    A follower that can tell by itself that an entry is committed answers without waiting for the leader's word, which
    saves a round trip. But the detour always costs the follower's processor time. So both ways are timed.
    """

    def __init__(self) -> None:
        self._count = 0
        self._by_follower = deque([inf], _TIMES_KEPT)
        self._by_leader = deque([inf], _TIMES_KEPT)

    def tries_follower(self) -> bool:
        """Whether the next commit should go through the follower. It takes the quicker way, except for a trial."""
        self._count += 1
        trial_every = 2 if self._count <= _TIMES_KEPT else _TRIAL_EVERY  # At first, neither way has been timed.
        is_follower_quicker = min(self._by_follower) < _CLEAR_GAIN * min(self._by_leader)
        if self._count % trial_every == 0:
            return not is_follower_quicker
        return is_follower_quicker

    def note(self, seconds: float, *, by_follower: bool) -> None:
        """Note how long a commit took."""
        (self._by_follower if by_follower else self._by_leader).append(seconds)


class LocalRoute:
    """One client's way to the local socket."""

    def __init__(self, calls: PendingCalls) -> None:
        self._calls = calls
        self.link: ClientLink | None = None
        """The connection to the port of this host's server."""
        self.question = 0
        """The id of the latest request for a ticket, or of the latest probe."""
        self.commit_times = CommitTimes()
        self._pool: ConnectionPool | None = None
        self.breaker = CircuitBreaker(is_usable=False, probe_at=inf)
        """Says whether calls may use the socket. Without a ticket they may not, and its probes ask for a ticket.
        `probe_at=inf` means that it never probes.
        """
        self._is_wanted = False
        """Whether a caller has ever tried this route. Until then, the client asks for no ticket."""
        self._asked_at = 0.0
        self._trip_s = 0.0
        """How long the latest linearizable read took."""

    # --- on the client's loop ---

    def choose(self, link: ClientLink | None) -> None:
        """Use the server of this link, or none.  A ticket ends with the connection that it was given to."""
        if link is not self.link:
            self.breaker = CircuitBreaker(is_usable=False, probe_at=0.0 if link and has_unix_sockets() else inf)
            pool, self._pool = self._pool, None
            self.link, self.question = link, 0
            if pool is not None:
                pool.close()
            if self._is_wanted and self.breaker.take_probe(monotonic()):
                self._ask()

    def _ask(self) -> None:
        """Through the port, ask for a ticket. With a ticket, probe whether the server works again."""
        if self.link is not None:
            calls, self._asked_at = self._calls, monotonic()
            self.question = calls.next_id()
            op, payload = ("read", _NO_QUERIES) if self._pool else (TICKET, encode_payload({}))
            request = Request(self.question, op, payload, round(own_server.PROBE_S * 1000))
            self.link.send(encode_request(request, calls.origin, calls.grant))

    def answered(self, response: Response) -> None:
        """Take the answer to `question`."""
        if self._pool is not None:  # It is the answer to a probe.
            if response.code == _OK:
                self._trip_s = monotonic() - self._asked_at
                self.breaker.worked()
        elif response.code == _OK and self.link is not None:
            with suppress(ValueError):
                ticket = _decode_ticket(response.payload)
                if ticket is None:
                    return  # The server could not open its socket. The next probe asks again.
                # If the ports differ, a proxy or a tunnel is in between, and the server only seems to be on this host.
                if ticket.port == self.link.where.port:
                    self._pool, self.breaker = ConnectionPool(ticket), CircuitBreaker()
                    return
            self.breaker.give_up()  # The ticket is unreadable or useless, so stop asking.

    # --- on any thread ---

    def is_ready(self, later: Callable[[Callable[[], None]], object]) -> bool:
        """Whether the route is worth trying. If it is not, this has a probe sent when one is due, for later calls.

        later: has the client's loop call a function.
        """
        if self.breaker.is_usable:
            return True
        self._is_wanted = True
        if self.breaker.take_probe(monotonic()):
            later(self._ask)
        return self.breaker.is_usable

    def read(self, query: bytes, consistency: str, timeout_s: float, traces: Parents = ()) -> bytes | None:
        """The answer to a query for the store; None if the server gives none soon.  Raises NotSentError."""
        began, is_linearizable = monotonic(), consistency == LINEARIZABLE
        patience_s = own_server.PATIENCE_S
        if is_linearizable:
            patience_s += 2 * self._trip_s  # The server has to ask the leader.
        wait_s = min(patience_s, timeout_s / 4)  # Most of a short timeout is left for asking the leader instead.
        # The id is 0, because a connection carries one request at a time. The last argument is `for_store`. The slice
        # turns a subclass of bytes, which MessagePack cannot encode, into plain bytes.
        request = Request(0, "read", encode_payload((query[:], consistency)), int(wait_s * 1000), traces, "", True)
        response = self._exchange(request, began + wait_s)
        if response.code != _OK:
            return None
        if is_linearizable:
            self._trip_s = monotonic() - began
        return _decode_read(response.payload)[0]

    async def read_from_task(self, query: bytes, timeout_s: float) -> bytes | None:
        """A local `read` that does not block the running loop."""
        wait_s = min(own_server.PATIENCE_S, timeout_s / 4)
        request = Request(0, "read", encode_payload((query, LOCAL)), int(wait_s * 1000), (), "", True)
        pool, body = self._prepare(request, _TASK_BYTES_MAX)
        try:
            response = await pool.ask_from_task(body, monotonic() + wait_s)
        except NotSentError as error:
            self._note_unsent(error)
            raise
        if response.code == _OK:
            return _decode_read(response.payload)[0]
        self._note_refusal(response)
        return None

    def propose(self, call: Call, payload: bytes) -> bytes | None:
        """The result of a numbered command; None if it has to go to the port.  Raises RequestFailed."""
        began = monotonic()
        # `pace_s` is how long the client's recent requests took. Most of a short timeout is left for the port.
        patience_s = max(STALL_S, own_server.PATIENCE_S) + 2 * max(self._trip_s, self._calls.pace_s)
        wait_s = min(patience_s, (call.deadline - began) / 4)
        request = Request(0, SESSION_PROPOSE, payload, int(wait_s * 1000), call.traces, "", call.for_store)
        try:
            response = self._exchange(request, began + wait_s + min(wait_s, _GRACE_S))
        except NotSentError:
            return None
        if response.code != _OK:
            call.may_be_applied = response.code == Code.OUTCOME_UNKNOWN
            return None
        (outcome,) = decode_outcomes(response.payload)
        if isinstance(outcome, Failure):
            raise RequestFailed(outcome.why)
        # Anything else is a marker, such as NOT_NOW, with which the ordinary way knows how to deal.
        return outcome if isinstance(outcome, bytes) else None

    def _exchange(self, request: Request, until: float) -> Response:
        pool, body = self._prepare(request, LOCAL_BYTES_MAX)
        try:
            response = pool.ask(body, until)
        except NotSentError as error:
            self._note_unsent(error)
            raise
        if response.code != _OK:
            self._note_refusal(response)
        return response

    def _prepare(self, request: Request, bytes_max: int) -> tuple[ConnectionPool, bytes]:
        """Return the pool and the encoded request. Raises NotSentError without a ticket, or for a large request."""
        pool, grant = self._pool, self._calls.grant
        body = encode_body(request if grant is None else LimitedRequest(request, grant))
        if pool is None or len(body) > bytes_max:
            raise NotSentError
        return pool, body

    def _note_unsent(self, error: NotSentError) -> None:
        """Stop using the route if the socket is broken. An error without a cause may only mean a full pool."""
        if error.__cause__:
            self.breaker.failed()

    def _note_refusal(self, response: Response) -> None:
        """Stop using the route, unless the refusal is the caller's fault, such as a missing right."""
        if response.code not in CALLERS_FAULTS:
            self.breaker.failed()
