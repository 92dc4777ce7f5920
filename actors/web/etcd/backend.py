"""Connects the services of etcd's API to the rest of their server.  Every failure is raised as an `EtcdError`.

`Backend` sends all requests to the gateway. Services use `Backend.store` for commands and queries of the key-value
store, and `Backend.ask` for operations such as `status`.

1. The commands of one pass of the event loop go to the gateway in one batch. So do the queries.
2. etcd's clients do not number their writes, so this server does, in sessions of its own (storage/sessions.py). The
   gateway can then send a write again to a new leader, and it is still applied once.
3. Writes of different sizes share no request and no session, or a small one would queue with a bulk load
   (actors/edge/gateway/data/write_window.py).
4. Only a write that certainly was not made is told "no leader", "too many requests" or "server stopped".  A write whose
   outcome is unknown is told "request timed out".
"""

import asyncio
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

from actors.edge.gateway.admission.calls import READ
from actors.edge.gateway.data.messages import LocalRequest
from actors.edge.gateway.data.watches import WATCH
from actors.edge.gateway.data.write_window import SMALL_WRITE_BYTES
from actors.runtime.actor import AskError, MailboxFull
from actors.web.etcd import errors
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.store_client import EtcdStore
from storage.kv.messages.etcd_protocol import TOO_LARGE, ResponseHeader, Revisions, RevisionsRequest
from transport.protocol import (
    LINEARIZABLE,
    NO_GATEWAY,
    NONCE_BYTES,
    NOT_NOW,
    SESSION_OPEN,
    SESSION_PROPOSE,
    STALE,
    Code,
    Failure,
    Outcome,
    Response,
    SessionCommands,
    decode_outcomes,
    decode_payload,
    encode_payload,
)
from transport.telemetry import tracing
from transport.util.decoding import decoder

if TYPE_CHECKING:
    from actors.raft.core.messages import LeaderChanged
    from actors.runtime.actor import Context
    from actors.shared.identity import Identity

TIMEOUT_S: Final = 7.0
"""How long a request may wait for a leader's answer, as in etcd."""
CATCH_UP_S: Final = 0.5
"""How long a read waits for the leader, if this server's own copy could answer it too."""
ELECTION_S: Final = 3.0
"""A client may ask to be refused by a server without a leader.  That happens only after this long without one, because
a dead leader's clients reconnect during the election, and a refusal would end their watches."""
BATCH_BYTES_MAX: Final = 256 << 10
"""The most bytes in one batch.  A larger command or query is a batch by itself."""
ASKS_MAX: Final = 16_000
"""The most watches and operations that may wait at the gateway, including those of clients that have gone.  The server
limits the unanswered asks of all its actors together, and the other actors need some too."""

_ERRORS: Final[dict[str, tuple[int, str]]] = {
    Code.NO_LEADER: errors.NO_LEADER,
    Code.DIVERGED: errors.NO_LEADER,
    Code.OVERLOADED: errors.TOO_MANY_REQUESTS,
    Code.TOO_LARGE: TOO_LARGE,
    Code.OUTCOME_UNKNOWN: errors.TIMED_OUT,
    Code.TIMEOUT: errors.TIMED_OUT,
    NO_GATEWAY: errors.STOPPED,
}

_BEHIND: Final = errors.UNAVAILABLE, "quorate: this server is behind its cluster: use another server"

_decode_read = decoder(tuple[list[Outcome], int, int])
"""The answer to a read: an outcome for each query, the applied index, and the age of the data in milliseconds."""


class Waiter(Protocol):
    """What waits for the result of one command or query: a future, or a `DirectCall` (grpc_direct.py)."""

    def done(self) -> bool:
        """Whether it has its result or its error, or has been cancelled."""

    def set_result(self, result: bytes, /) -> None:
        """Take the store's answer."""

    def set_exception(self, error: EtcdError, /) -> None:
        """Take the reason why the store has not answered."""


_Batch = list[tuple[bytes, Waiter]]
"""Commands or queries, each with what waits for its result."""
_Ask = Callable[[str, object, float], Coroutine[Any, Any, Response]]
"""Sends an operation with its payload to the gateway, and waits for the given seconds."""


def number_of(identifier: str) -> int:
    """The id of a server or a cluster as one of etcd's 64-bit ids, which is its first 16 hex digits; 0 for none."""
    return int(identifier[:16] or "0", 16)


def _spawn(context: Context, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
    try:
        return context.spawn(work, name=name)
    except RuntimeError:
        # The actor has ended, and its connections are not closed yet.
        raise EtcdError(*errors.STOPPED) from None


class _RequestBatcher:
    """Collects commands or queries into batches (rule 1).

    The first item of a batch creates the task that sends it.  That task starts only in the next iteration of the event
    loop, and all items that come until then join the batch.
    """

    def __init__(self, context: Context, send: Callable[[_Batch], Awaitable[None]], count_max: int) -> None:
        self._context = context
        self._send = send
        self._count_max = count_max
        self._loop = asyncio.get_running_loop()
        self._batch: _Batch = []
        """The batch that still takes items.  `_bytes` is its size, and `_parents` has the traces of its calls."""
        self._bytes = 0
        self._parents: list[str] = []

    def add(self, item: bytes) -> asyncio.Future[bytes]:
        future = self._loop.create_future()
        self.enter(item, future)
        return future

    def enter(self, item: bytes, waiter: Waiter) -> None:
        """Add an item to the open batch.  It begins a new one if none is open, or if the open one is full."""
        self._bytes += len(item)
        if not 0 < len(self._batch) < self._count_max or self._bytes > BATCH_BYTES_MAX:
            self._batch, self._parents, self._bytes = [], [], len(item)
            _spawn(self._context, self._run(self._batch, self._parents), "batch")
        self._batch.append((item, waiter))
        self._parents += tracing.parents.get()

    async def _run(self, batch: _Batch, parents: list[str]) -> None:
        """Send a batch, and make sure that each of its waiters gets a result or an error."""
        if parents:
            tracing.parents.set(tuple(parents))
        # Later items must begin a new batch, unless one has been begun already because this one was full.
        if batch is self._batch:
            self._batch = []
        # If this task is cancelled, nobody knows whether the writes were made (rule 4).
        failure: tuple[int, str] = errors.TIMED_OUT
        try:
            await self._send(batch)
        except EtcdError as error:
            failure = error.code, error.message
        finally:
            for _, future in batch:
                if not future.done():
                    future.set_exception(EtcdError(*failure))


class _ProposingSession:
    """Numbers batches of commands in one session, and sends them to be applied (rule 2)."""

    def __init__(self, context: Context, request: _Ask) -> None:
        self._spawn = partial(_spawn, context)
        self._now = context.now
        self._request = request
        self._id = b""
        """The session's id.  It is empty before the first batch, and after the session has expired."""
        self._opening: asyncio.Task[Response] | None = None
        self._sequence = 1
        """The sequence of the next command."""
        self._unanswered: dict[int, int] = {}
        """The batches that are under way, oldest first.  The key is a batch's first sequence, and the value is its
        first sequence that has no result yet."""

    async def propose(self, batch: _Batch) -> None:
        """Send a batch, in a new session if the present one has expired."""
        deadline = self._now() + TIMEOUT_S
        while True:
            session = self._id or await self._open()
            if await self._propose_in(session, batch, deadline):
                return
            # Another batch may have opened the new session already.
            if self._id == session:
                self._id = b""

    async def _open(self) -> bytes:
        """Open a session.  All batches that need one wait for the same attempt."""
        opening = self._opening = self._opening or self._spawn(
            self._request(SESSION_OPEN, os.urandom(NONCE_BYTES), TIMEOUT_S), name="session"
        )
        response = await opening
        self._opening = None
        self._id = bytes(decode_payload(_payload_of(response)))
        return self._id

    async def _propose_in(self, session: bytes, batch: _Batch, deadline: float) -> bool:
        """Propose a batch in a session.  Returns False if the session has expired and nothing was applied."""
        start = first = self._sequence
        self._sequence += len(batch)
        is_repeated = False
        try:
            while (left_s := deadline - self._now()) > 0:
                self._unanswered[start] = first
                # No result before this sequence is awaited any more, so the session may forget those.
                acknowledged = next(iter(self._unanswered.values()))
                commands = SessionCommands(session, acknowledged, first, [command for command, _ in batch])
                response = await self._request(SESSION_PROPOSE, commands, left_s)
                # A late copy of the previous attempt may have been applied, so the outcome is unknown (rule 4).
                if is_repeated and response.code != Code.OK:
                    break
                if response.code == Code.SESSION_EXPIRED:
                    return False
                outcomes = decode_outcomes(_payload_of(response))
                _settle(batch, outcomes)
                if NOT_NOW not in outcomes:
                    return True
                # NOT_NOW says that the session holds too many results, and has not applied the commands from there on.
                # The next attempt makes room by acknowledging the results that have come.  If none has come, only other
                # batches can make room, so this one pauses.
                done = outcomes.index(NOT_NOW)
                del batch[:done]
                first, is_repeated = first + done, True
                await asyncio.sleep(0 if done else 0.02)
        finally:
            self._unanswered.pop(start, None)
        raise EtcdError(*errors.TIMED_OUT)


class Backend:
    """The store, the operations and the leader of one server."""

    def __init__(self, context: Context, identity: Identity) -> None:
        self.spawn = partial(_spawn, context)
        """Start a task that ends with the actor."""
        self.term = 0
        self.has_leader = False
        self._leader_lost_at = context.now()
        self.revision = 0
        """The highest revision in any response so far.  Reads from this server's own copy must not fall behind it."""
        self.member_id = number_of(identity.id)
        self._cluster_id = 0
        self._identity = identity
        self._now = context.now
        self._gateway = context.ref("gateway")
        self._asks = 0
        self._writes: defaultdict[int, _RequestBatcher] = defaultdict(
            lambda: _RequestBatcher(context, _ProposingSession(context, self._request).propose, 256)
        )
        """A batcher with its own session for each class of sizes (rule 3).  A batch has at most 256 commands."""
        self.reads = [_RequestBatcher(context, partial(self._read, how), 64) for how in (LINEARIZABLE, STALE)]
        """The batchers for linearizable and for stale queries, so you can index the list by `is_stale`."""
        self.store = EtcdStore(
            lambda command: self.writes_like(command).add(command),
            lambda query, is_stale: self.reads[is_stale].add(query),
            partial(self.ask, WATCH),
        )

    def writes_like(self, command: bytes) -> _RequestBatcher:
        """The batcher for commands of about this size.  Small ones share one, and each larger power of two has one."""
        size = len(command)
        return self._writes[size.bit_length() if size > SMALL_WRITE_BYTES else 0]

    def leader_changed(self, news: LeaderChanged) -> None:
        """Record the leader and the term.  The term never falls, because Patroni would take that for a stale server."""
        self.term = max(self.term, news.term)
        if news.leader:
            self.has_leader = True
        else:
            self.lose_leader()

    def lose_leader(self) -> None:
        """Record that this server knows no leader."""
        if self.has_leader:
            self.has_leader, self._leader_lost_at = False, self._now()

    @property
    def is_leaderless(self) -> bool:
        """Whether it has known no leader for longer than an election or a start takes."""
        return not self.has_leader and self._now() >= self._leader_lost_at + ELECTION_S

    def sign(self, header: ResponseHeader) -> None:
        """Fill in the fields of a response header that identify this server, and note the response's revision."""
        # A new server learns its cluster's id only when it joins, so the id is looked up until it is known.
        header.cluster_id = self._cluster_id = self._cluster_id or number_of(self._identity.cluster_id)
        header.member_id = self.member_id
        header.raft_term = self.term
        self.revision = max(self.revision, header.revision)

    async def revisions(self) -> Revisions:
        """The store's current revision, and the earliest at which a watch may start.

        This asks the leader first, because a follower's copy may be a moment late. If no leader answers in time, this
        server's own copy does, as for a serializable read.
        """
        found: Revisions | None = None
        if self.has_leader:
            with suppress(TimeoutError):
                async with asyncio.timeout(CATCH_UP_S):
                    found = await self.store.call(RevisionsRequest())
        return found or await self.store.call(RevisionsRequest(serializable=True))

    async def catch_up(self, revision: int) -> None:
        """Wait until this server's own copy has a revision.  Raises EtcdError if that takes too long."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while (await self.store.call(RevisionsRequest(serializable=True))).revision < revision:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
        except TimeoutError:
            raise EtcdError(*_BEHIND) from None

    async def read_own_copy(self, query: bytes) -> bytes:
        """The answer of this server's store to a query."""
        return await self.reads[True].add(query)

    async def ask(self, op: str, payload: object, timeout_s: float = TIMEOUT_S) -> Any:
        """The gateway's answer to one request."""
        if self._asks >= ASKS_MAX:
            raise EtcdError(*errors.TOO_MANY_REQUESTS)
        self._asks += 1
        asking = self.spawn(self._request(op, payload, timeout_s), name=op)
        asking.add_done_callback(self._asked)
        # Clients cancel watches all the time.  The request goes on without them, because an answer that nobody waits
        # for would be logged as undeliverable.
        shielded = asyncio.shield(asking)
        del asking  # Otherwise the traceback of a cancelled call would keep the late answer in memory.
        return decode_payload(_payload_of(await shielded))

    def _asked(self, _asking: object) -> None:
        self._asks -= 1

    async def _request(self, op: str, payload: object, timeout_s: float) -> Response:
        """Send one request to the gateway.  A failure is returned as a response with its code, and is not raised."""
        timeout_ms = round(timeout_s * 1000)
        # services.py writes the audit log's lines, because it knows who has called.
        request = LocalRequest(0, op, encode_payload(payload), timeout_ms, tracing.parents.get(), is_audited=True)
        try:
            # The gateway answers at the deadline, and knows how the request ended.  This waits much longer, because the
            # gateway needs seconds if thousands of requests are due at once.
            response: Response = await self._gateway.ask(request, timeout_s=timeout_s + 30.0)
        except AskError as error:
            return Response(0, Code.OVERLOADED if isinstance(error, MailboxFull) else Code.OUTCOME_UNKNOWN, b"")
        return response

    async def _read(self, consistency: str, batch: _Batch) -> None:
        """Send a batch of queries.  Those for which the answer had no room are sent again."""
        while batch:
            response = await self._request(READ, ([query for query, _ in batch], consistency), TIMEOUT_S)
            _settle(batch, _decode_read(_payload_of(response))[0])
            # The list is changed in place, or the caller would keep every result in memory until the last has come.
            batch[:] = [item for item in batch if not item[1].done()]


def _settle(batch: _Batch, outcomes: list[Outcome]) -> None:
    """Give each waiter its outcome.  After NOT_NOW a waiter goes on waiting, and its item has to be sent again."""
    for (_, future), outcome in zip(batch, outcomes, strict=True):
        if future.done():
            continue
        if isinstance(outcome, bytes):
            future.set_result(outcome)
        elif isinstance(outcome, Failure):
            future.set_exception(EtcdError(errors.UNKNOWN, f"quorate: {outcome.why}"))


def _payload_of(response: Response) -> bytes:
    """The payload of the gateway's response.  Raises the matching EtcdError if the request has failed."""
    if response.code == Code.OK:
        return response.payload
    code = errors.FAILED_PRECONDITION if response.code == Code.REFUSED else errors.UNKNOWN
    raise EtcdError(*_ERRORS.get(response.code, (code, f"quorate: {response.message}")))
