"""The client for asyncio programs. It can start from any server, and has many calls in progress at once.

Commands are plain bytes here, and quorate.Client adds the key-value store. The first command opens a session, in which
all commands are numbered. If a leader dies or a server is silent, the client resends a command with the same number
until its deadline, and the cluster applies it only once (requests.py). servers.py finds the leader.

To follow a call, start at `_ask`, which makes a `Call` and a future for its answer. `_begin` queues the call, unless it
can take a shortcut such as a read from a server on this host. `_pump` sends the queue to the best server, with several
calls in one request. `_on_answer` resolves the futures, and `_tick` enforces the deadlines.

The queue is `_calls`, and `_servers` has the links. If calls come one at a time, each is sent alone and at once,
because it has no other to share a request with.

Each shortcut has an object of its own:
- `_own_reads` sends calls of the kind OWN to the own server's port. Their result is None if that server fails.
- `_stale_reads` sends stale reads there. Its `hand_over` moves the reads that it still has into the ordinary queue.
- `_local` uses the own server's Unix socket.
- `_quorum_reads` sends a lone linearizable read to the leader and some followers at once, to save a round trip.

Besides that, a background task keeps the list of servers up to date (`_discover`), and sends the statistics of methods
(`_reports`). After a key rotation, the client changes to the new key in its key file (`_next_key`). blocking.py and the
subclasses in quorate/ call several of the private methods.
"""

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from threading import get_ident
from types import TracebackType
from typing import Any, Final, Self

from attrs import evolve
from tenacity import RetryCallState, Retrying
from tenacity.wait import wait_random_exponential

from transport.address import DEFAULT_PORT, Address, parse_addresses
from transport.client.connection import ClientLink, asks_for_keys
from transport.client.dealer import FAILED_HANDSHAKES_MAX, key_error, make_context
from transport.client.errors import (
    ClientError,
    ClusterReplaced,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    RequestFailed,
    TurnedAway,
    Unreachable,
)
from transport.client.frames import of_cluster
from transport.client.local_route import LocalRoute
from transport.client.meant_cluster import MeantCluster
from transport.client.method_reports import MethodReports
from transport.client.own_reads import OWN, OwnReads
from transport.client.own_server import choose_own_server
from transport.client.quorum_reads import QuorumReads
from transport.client.requests import (
    COMMANDS,
    SESSION_COMMANDS,
    STALL_S,
    TIMEOUT_MAX_S,
    Call,
    CallLimits,
    ClientSession,
    PendingCalls,
    Promise,
    checked_body,
)
from transport.client.rotating_key import held
from transport.client.servers import TICK_S, KnownServers
from transport.client.stale_reads import StaleReads
from transport.keys import ClusterKey
from transport.local_socket import LOCAL_BYTES_MAX
from transport.protocol import (
    LINEARIZABLE,
    NONCE_BYTES,
    SESSION_ID_BYTES,
    SESSION_OPEN,
    STALE,
    ForStore,
    Response,
    Stale,
)
from transport.system.forked_loop import part
from transport.system.forks import tell_forks
from transport.telemetry import tracing

DEFAULT_ADDRESS: Final = f"127.0.0.1:{DEFAULT_PORT}"
REFRESH_PAUSE_S: Final = 0.2
"""The least time between two refreshes of the member list, however often a failure asks for one."""

RECOVERED: Final = "the cluster was recovered, so its latest writes may be missing: read again"

_back_off = wait_random_exponential(multiplier=0.02, max=0.5)
_TRANSIENT: Final = (NoLeader, Overloaded, Unreachable, OutcomeUnknown)
"""Transient errors: a later attempt to open a session may succeed."""


class Client:
    """A client of one cluster, for a state machine whose commands are bytes.  quorate.Client says what its arguments
    are.

    It belongs to the cluster that answers first, unless it is told which one is meant.
    """

    _meant: MeantCluster | None = None
    """The cluster to look for, or None to take the first that answers. It is set before the client connects."""

    def __init__(
        self,
        *addresses: str,
        key: ClusterKey | str | Path | None = None,
        timeout_s: float = 5.0,
        exactly_once: bool = True,
        limits: CallLimits | None = None,
    ) -> None:
        for address in addresses:
            if not isinstance(address, str):
                raise TypeError(
                    f"an address must be str, as in 'HOST:PORT', and not {type(address).__name__}; pass several "
                    "addresses as separate arguments"
                )
        self._seeds = [seed for text in addresses or (DEFAULT_ADDRESS,) for seed in parse_addresses(text)]
        self._held_key = held(key)
        """The key, with the file from which its successor is read after a rotation."""
        self._timeout_s = _checked_s(timeout_s)
        self._command_kind = SESSION_COMMANDS if exactly_once else COMMANDS
        """The kind of call that a command becomes: with a number in a session, or without one."""
        self._trace: Callable[[Call], None] | None = None
        self._limits = limits or CallLimits()
        self._reset()

    def _reset(self) -> None:
        self._calls = PendingCalls(self._limits, self._send, _pause_s)
        self._use_key(self._held_key.key)
        self._quorum_reads = QuorumReads(self._calls)
        self._own_reads = OwnReads(self._calls)
        self._stale_reads = StaleReads(self._calls)
        self._local = LocalRoute(self._calls)
        self._servers = KnownServers(
            self._calls,
            self._seeds,
            self._timeout_s,
            new_link=self._new_link,
            pump_soon=self._pump_soon,
            tick_soon=self._tick_soon,
            on_members=self._choose_own_server,
        )
        self._reports = MethodReports(self._calls, lambda: self._servers.links_for_reports(self._local.link))
        self._pump_due = False
        """Whether a call of `_pump` is scheduled."""
        self._tick_due = False
        """Whether a call of `_tick` is scheduled."""
        self._next_tick: asyncio.TimerHandle | None = None
        self._is_opening = False
        """Whether a session is being opened."""
        self._is_paused = False
        """Whether a call of `_resume` is scheduled for the end of a backoff."""
        self._key_check: asyncio.Task[None] | None = None
        self._loop_thread = 0
        """The id of the thread that runs the event loop, against which `_ask` checks its caller. It stays 0 under
        blocking.py, where any thread may enter the loop.
        """
        self.is_open = False
        """Whether it is connected, or trying to be: from the beginning of the `async with` to its end."""

    async def __aenter__(self) -> Self:
        try:
            await self.connect()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def connect(self) -> None:
        """Connect to a server, which `async with` does for you. Raises Unreachable if no server answers in time."""
        self._open_here()
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._up.wait()
        except TimeoutError:
            raise Unreachable(self._why_unreachable()) from None

    def _open_here(self) -> None:
        """Open the client on the running loop, which is the program's own. blocking.py calls `_open` instead."""
        tell_forks(self)
        self._open(asyncio.get_running_loop())
        self._loop_thread = get_ident()

    def _open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start connecting in the background.  Calls wait until there is a connection."""
        self._forget_closed_loop()
        if tracing.is_on():
            from transport.client.traced import trace

            self._trace = trace
        self._loop = loop
        self._context = make_context()
        self._up = asyncio.Event()
        """Set while at least one connection works."""
        self.is_open = True
        self._servers.open(loop, self._meant)
        self._discovery = loop.create_task(self._discover(), name="quorate client")

    async def close(self) -> None:
        """Close all connections; `async with` does it.  Calls that still wait raise Unreachable."""
        self._forget_closed_loop()
        if not self.is_open:
            return
        self.is_open = False
        # `_discovery` does not exist if `_open` has failed half-way.
        tasks = [task for task in (getattr(self, "_discovery", None), self._key_check) if task is not None]
        for task in tasks:
            task.cancel()
        self._stale_reads.hand_over()
        self._calls.end(Unreachable("the client was closed"))
        self._own_reads.end()
        self._local.choose(None)
        for link in self._servers.links.values():
            link.close()
        self._servers.links.clear()
        self._context.term()
        if tasks:
            # This comes last, so that everything is closed even if the caller is cancelled here. `wait` does not raise
            # the errors of the tasks.
            await asyncio.wait(tasks)

    def _forget_closed_loop(self) -> None:
        """Drop the client's state if its event loop was closed first: none of it can be used or closed."""
        if self.is_open and self._loop.is_closed():
            self._reset()

    def forked(self) -> None:
        """In a child: leave the connections and the session to the parent. This client may be connected anew.

        If both numbered their commands in one session, each would get answers to the other's.
        """
        if self.is_open and not self._loop.is_closed():
            # `part` detaches the child's copy of the loop from the parent's sockets.
            part(self._loop)
            if hasattr(self, "_discovery"):
                self._discovery.cancel()
            self._stale_reads.hand_over()
            self._calls.end(
                Unreachable(
                    "this process was forked, and the client belongs to its parent: create a new client in this process"
                )
            )
            self._own_reads.end()
        self._reset()

    # --- calls --------------------------------------------------------------------------------------------------------

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        """Apply a command to the state machine, and return its result.

        When the call returns, the command is on the disks of a majority of the servers. It was applied only once, even
        if the client had to send it again. If no answer comes in time, the call raises OutcomeUnknown, and the command
        may or may not have been applied.
        """
        call, promise = self._ask(self._command_kind, command, timeout_s)
        try:
            result: bytes = await promise
        finally:
            call.finish()
        return result

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        """Return the state machine's answer to a query, which reflects every write that finished before this call."""
        _, promise = self._ask(LINEARIZABLE, query, timeout_s)
        result: bytes = await promise
        return result

    async def read_stale(self, query: bytes, *, timeout_s: float | None = None) -> Stale[bytes]:
        """Answer a query from one server's copy, even without a leader. `age_s` says how old the answer may be."""
        _, promise = self._ask(STALE, query, timeout_s)
        result: Stale[bytes] = await promise
        return result

    async def call(self, op: str, arguments: Any = None, *, timeout_s: float | None = None) -> Any:
        """Run an operation by its name, such as "raft.peers", and return the answer as plain data."""
        _, promise = self._ask(op, {} if arguments is None else arguments, timeout_s)
        return await promise

    async def status(self) -> dict[str, Any]:
        """Return the status of the server that is asked, and of its cluster."""
        status: dict[str, Any] = await self.call("status")
        return status

    async def members(self) -> list[dict[str, Any]]:
        """Return the members of the cluster, as the server that is asked sees them."""
        rows: list[dict[str, Any]] = await self.call("members")
        return rows

    async def _propose_own(self, command: bytes, timeout_s: float | None) -> bytes:
        """`propose`, through the port of this host's follower while that proves quicker than going to the leader."""
        local = self._local
        link = local.link
        # Only a lone, small command takes this way, because concurrent commands share a request to the leader. Its
        # timeout must also leave time to try the leader if the follower is paused.
        is_fit = (
            self._calls.is_lone and len(command) <= LOCAL_BYTES_MAX and (timeout_s or self._timeout_s) > 4 * STALL_S
        )
        leader = self._servers.leader
        # `is_ready` says whether the follower has been working. If not, it has the follower probed for later calls.
        if not (is_fit and link and link.address != leader and local.is_ready(self._loop.call_soon_threadsafe)):
            return await self.propose(command, timeout_s=timeout_s)
        began, by_follower = self._loop.time(), local.commit_times.tries_follower()
        call, promise = self._ask(self._command_kind, command, timeout_s, link.address if by_follower else "")
        try:
            result: bytes = await promise
        finally:
            call.finish()
            # These show that the follower did not answer the first attempt, so it is avoided until it answers a probe.
            if by_follower and (call.may_be_applied or call.last_error or promise.cancelled()):
                local.breaker.failed()
        local.commit_times.note(self._loop.time() - began, by_follower=by_follower)
        return result

    def _ask(self, op: str, body: Any, timeout_s: float | None, via: str = "") -> tuple[Call, asyncio.Future[Any]]:
        """Begin a call, and return it with the future for its answer. via: the server for its first attempt."""
        if not self.is_open:
            raise Unreachable("the client is not connected, or was closed: use it inside an 'async with'")
        if self._loop_thread and (self._loop_thread != get_ident() or not self._loop.is_running()):
            raise RuntimeError(
                "this Client belongs to the event loop in which it was connected: create a Client for each loop, or "
                "use a SyncClient from threads"
            )
        promise = self._loop.create_future()
        call = self._make_call(op, body, timeout_s, promise)
        call.via = via
        self._begin(call)
        return call, promise

    def _make_call(self, op: str, body: Any, timeout_s: float | None, promise: Promise) -> Call:
        """A call for `_begin`.  Raises TypeError, ValueError or TooLarge for one that cannot be sent."""
        wait_s = self._timeout_s if timeout_s is None else _checked_s(timeout_s)
        call = Call(op, checked_body(op, body), self._loop.time() + wait_s, promise, type(body) is ForStore)
        if self._trace is not None:
            self._trace(call)
        return call

    def _begin(self, call: Call) -> None:
        """Send a call by a shortcut, or else queue it. The client has to be open.

        `_asks_own_server`, `_goes_via` and `_asks_quorum` are not mere tests: each sends the call if it returns True.
        """
        if call.op == OWN:
            self._own_reads.begin(self._loop.time(), call)
        elif (call.op == STALE and self._asks_own_server(call)) or (call.via and self._goes_via(call)):
            pass  # One of these two methods has taken the call.
        elif call.op != LINEARIZABLE or not self._calls.is_read_lone or not self._asks_quorum(call):
            # Only a lone call is sent at once. Otherwise `_pump` runs in the loop's next pass, and sends a batch.
            has_company = self._pump_due or not self._calls.is_lone
            self._calls.add(call)
            if not has_company:
                self._pump()
            elif not self._pump_due:
                self._pump_soon()
        if not self._tick_due:
            self._tick_soon()

    def _goes_via(self, call: Call) -> bool:
        """Send a command to the server that it names; False if it has to queue."""
        return bool(self._calls.number(call)) and self._calls.send_to(self._loop.time(), call.via, [call])

    def _repair(self) -> None:
        """Resume sending after an exception has interrupted `_begin` at an unknown point."""
        if self.is_open:
            # The call may have taken a sequence that it will never finish. The client could then acknowledge nothing
            # beyond that sequence, and the session would fill up. So the next command opens a new session.
            self._calls.session = None
            self._is_opening = self._pump_due = False
            for link in self._servers.links.values():
                link.repair()
            if self._next_tick is not None:
                self._next_tick.cancel()
            self._tick()

    def _asks_own_server(self, call: Call) -> bool:
        """Send a stale read to a follower on this host; False when it takes the way of all other calls."""
        own = self._own_reads.address
        return own not in ("", self._servers.leader) and self._stale_reads.begin(self._loop.time(), call, own)

    def _asks_quorum(self, call: Call) -> bool:
        """Ask the leader and enough other voters for a majority at the same time; False when that is not possible."""
        servers = self._servers
        links = map(servers.links.get, map(servers.route_to, servers.followers))
        up = [link.address for link in links if link is not None and link.is_up]
        wanted = (len(servers.followers) + 1) // 2  # With the leader, these are a majority.
        if not 0 < wanted <= len(up):
            return False
        return self._quorum_reads.begin(self._loop.time(), call, servers.route_to(servers.leader), up[:wanted])

    # --- the session --------------------------------------------------------------------------------------------------

    def _open_session(self) -> None:
        self._is_opening = True
        promise = self._loop.create_future()
        promise.add_done_callback(self._opened)
        # The random bytes become part of the session's id. A cluster that is founded anew counts its sessions from 1
        # again, so without them an old client's id could name another client's session.
        self._begin(self._make_call(SESSION_OPEN, os.urandom(NONCE_BYTES), None, promise))

    def _opened(self, promise: asyncio.Future[Any]) -> None:
        """Take the answer to `_open_session`. After a transient error, the next `_pump` tries again."""
        self._is_opening = False
        if promise.cancelled():
            return
        error = promise.exception()
        if error is None:
            session_id = promise.result()
            if isinstance(session_id, bytes) and len(session_id) == SESSION_ID_BYTES:
                self._calls.use_session(ClientSession(session_id))
            else:
                self._calls.no_session(RequestFailed("the server opened a session without giving its id"))
        elif isinstance(error, _TRANSIENT):
            self._calls.session_error = error
        elif isinstance(error, ClientError):
            self._calls.no_session(error)
        self._pump_soon()

    # --- connections --------------------------------------------------------------------------------------------------

    def _send(self, address: str, frame: bytes) -> bool:
        link = self._servers.links.get(address)
        return link is not None and link.send(frame)

    def _on_answer(self, response: Response) -> None:
        """Give a response to the part of the client that has sent its request."""
        if response.id in self._own_reads.asked:
            self._own_reads.answered(self._loop.time(), response)
            return
        if response.id in self._stale_reads.asked:
            self._stale_reads.answered(self._loop.time(), response)
            if self._calls.has_queued:
                self._pump_soon()
            return
        if response.id == self._local.question:
            self._local.answered(response)
            return
        if response.id == self._reports.request_id:
            self._reports.answered(response)
            return
        if refused_by := self._calls.answered(self._loop.time(), response):
            self._servers.refused(refused_by, response.message)
        if self._calls.has_queued:
            self._pump_soon()

    def _on_change(self, link: ClientLink) -> None:
        """A connection has come up or has broken."""
        if link.is_up:
            if link.key is not None and link.key == self._offered_key:  # A server has accepted the rotated key.
                self._held_key.key = link.key
                self._use_key(link.key)
            self._up.set()
        else:
            self._calls.lost(link.address, "the connection broke")
            self._reports.lost(link)
            if not any(other.is_up for other in self._servers.links.values()):
                self._up.clear()
        self._choose_own_server()
        self._servers.look_around.set()
        self._pump_soon()

    def _pump_soon(self) -> None:
        if not self._pump_due and self.is_open:
            self._pump_due = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        """Send the queued calls, unless the client is backing off after refusals."""
        self._pump_due = False
        if not self.is_open:
            return
        if not self._is_opening and self._calls.wants_session:
            self._open_session()
        now, link = self._loop.time(), self._servers.best()
        paused_s = self._calls.paused_s(now)
        if paused_s and not self._is_paused:
            self._is_paused = True
            self._loop.call_later(paused_s, self._resume)
        elif link is not None and not paused_s:
            self._calls.flush(now, link.address, leads=link.address == self._servers.route_to(self._servers.leader))

    def _resume(self) -> None:
        self._is_paused = False
        self._pump_soon()

    def _tick_soon(self) -> None:
        if not self._tick_due:
            self._tick_due = True
            self._next_tick = self._loop.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        """Look after deadlines and silent servers. The timer runs only while a call is waiting."""
        self._tick_due = False
        if not self.is_open:
            return
        now = self._loop.time()
        self._servers.expire(now, self._why_unreachable)
        self._own_reads.expire(now)
        self._stale_reads.expire(now)
        self._check_key_soon()
        self._servers.check_cluster(now)
        self._pump_soon()
        if not self._calls.is_idle or self._own_reads.asked or self._stale_reads.asked:
            self._tick_soon()

    def _successor(self, cluster_id: str) -> str:
        """The id of the cluster that has replaced this one, or "". A subclass whose process has a server can tell."""
        return ""

    def _move_to(self, successor: str) -> None:
        """Start afresh in the cluster that has replaced this client's. Waiting calls fail, and are not resent."""
        self._stale_reads.hand_over()
        self._calls.end(ClusterReplaced(RECOVERED))
        self._calls.origin, self._calls.session, self._calls.session_error = of_cluster(successor), None, None
        self._own_reads.end()
        self._local.choose(None)
        self._up.clear()
        self._servers.start_over()

    def _use_key(self, key: ClusterKey | None) -> None:
        """Make this the client's key. A limited key's grant goes with each request."""
        self._key = key
        self._offered_key: ClusterKey | None = None
        """What the key file held when `_key` was last refused. It replaces `_key` once a server accepts it."""
        self._failed_key: ClusterKey | None = None
        """A successor that was refused too."""
        grant = self._calls.grant = key.grant if key is not None else None
        # A server refuses a request as a whole, so a call that lacks a right would make the others in its batch fail. A
        # client with a limited key therefore does not batch.
        self._calls.limits = self._limits if grant is None else evolve(self._limits, batch_commands_max=1)

    def _next_key(self, refused: ClusterKey | None) -> ClusterKey | None:
        """The key for a link's next connection. refused: the key of its last handshake, if that has failed.

        After `_key` is refused, the link tries what the key file holds now. While both are refused, they take turns.
        """
        if refused is not None and refused == self._key:
            self._offered_key = self._held_key.successor(refused)
            return self._offered_key
        self._failed_key = refused or self._failed_key
        return self._key

    def _has_untried_key(self) -> bool:
        """Whether the key file now holds a key that no server has refused yet."""
        return self._key is not None and self._held_key.successor(self._key) not in (self._key, self._failed_key)

    def _check_key_soon(self) -> None:
        """If no server lets this client in, find out whether one ever will."""
        if self._up.is_set() or self._key_check is not None:
            return
        for link in self._servers.links.values():
            # A link that has been checked once needs only one more failure for the second check.
            if link.refusals >= (1 if link.asks_for_keys else FAILED_HANDSHAKES_MAX):
                self._key_check = self._loop.create_task(self._check_key(link), name="quorate client's key")
                return

    async def _check_key(self, link: ClientLink) -> None:
        """Fail all calls if it is certain that the server refuses the client's key.

        A failed handshake alone may come from a proxy whose server is restarting. So `asks_for_keys` reads the server's
        greeting, which shows whether a server that wants a key is there.
        """
        asked_before = link.asks_for_keys
        link.asks_for_keys = await asks_for_keys(link.where)
        link.refusals = 0
        self._key_check = None
        # A server was there at two checks, and a handshake failed between them. So the server itself has hung up.
        if asked_before and link.asks_for_keys and not self._up.is_set() and not self._has_untried_key():
            # Most likely the key was retired. Without this, a watch or a wait for a lock would hang, because it has no
            # deadline.
            self._calls.end(TurnedAway(key_error(link.where, self._key)))

    def _why_unreachable(self) -> str:
        return self._servers.why_unreachable()

    def _new_link(self, address: Address) -> ClientLink:
        return ClientLink(
            self._context,
            address,
            self._key,
            self._loop,
            on_answer=self._on_answer,
            on_change=self._on_change,
            next_key=self._next_key,
        )

    def _choose_own_server(self) -> None:
        address, link = choose_own_server(self._servers, self._own_reads.address)
        self._own_reads.use(address)
        self._local.choose(link)

    async def _discover(self) -> None:
        while True:
            if successor := await self._servers.update(self._successor):
                self._move_to(successor)
            self._reports.send()
            await asyncio.sleep(REFRESH_PAUSE_S)


def _checked_s(timeout_s: float | None) -> float:
    """Return the timeout, or raise ValueError if it is out of range."""
    if timeout_s is None:
        raise TypeError(
            "timeout_s must be a number of seconds, not None, because no call waits for ever: give a large number "
            "instead"
        )
    if not 0 < timeout_s <= TIMEOUT_MAX_S:
        raise ValueError(
            f"timeout_s must be a number of seconds, more than 0 and at most {TIMEOUT_MAX_S:.0e}, not {timeout_s!r}"
        )
    return timeout_s


def _pause_s(refusals: int) -> float:
    """The backoff after consecutive refusals. tenacity reads the number of attempts from a state object."""
    state = RetryCallState(Retrying(), None, (), {})
    state.attempt_number = refusals
    return _back_off(state)
