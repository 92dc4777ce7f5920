"""The client for asyncio programs. Any server is its entry; it finds the leader and has many calls under way at once.

Commands are bytes here; quorate.Client adds the key-value store. They belong to a session, which the first of them
opens. So a command whose outcome is unknown, since its leader died or a server kept quiet, is sent again under its
number until its deadline, and applied once (requests.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Mapping, Sequence
from math import inf
from pathlib import Path
from threading import get_ident
from types import TracebackType
from typing import Any, Final, Self

from attrs import evolve
from tenacity import RetryCallState, Retrying
from tenacity.wait import wait_random_exponential

from transport.address import DEFAULT_PORT, Address, parse_address, parse_addresses
from transport.address_choice import servers_of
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
from transport.client.held_key import held
from transport.client.local_route import LocalRoute
from transport.client.meant_cluster import MeantCluster, Status
from transport.client.method_reports import MethodReports
from transport.client.own_server import OWN, OwnReads
from transport.client.quorum_reads import QuorumReads
from transport.client.requests import (
    COMMANDS,
    SESSION_COMMANDS,
    STALL_S,
    TIMEOUT_MAX_S,
    Call,
    CallLimits,
    Calls,
    ClientSession,
    Promise,
    checked_body,
)
from transport.client.stale_reads import StaleReads
from transport.errors import AddressError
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
from transport.wire import CLIENT

DEFAULT_ADDRESS: Final = f"127.0.0.1:{DEFAULT_PORT}"
LINKS_MAX: Final = 16
TICK_S: Final = 0.05

REFRESH_S: Final = 5.0
"""How often an idle client refreshes the member list and the leader."""
REFRESH_PAUSE_S: Final = 0.2
REFRESH_TIMEOUT_S: Final = 1.0
REPLACED_S: Final = 2.0
"""If only another cluster answers for this long, calls wait no longer for the client's own."""
MEANT_REFRESH_S: Final = 1.0
"""How often a process without a server asks whether its cluster serves, or searches for it."""
SEARCH_S: Final = 2.0
"""How long a search waits for the addresses that do not answer."""

RECOVERED: Final = "the cluster was recovered, so its latest writes may be missing: read again"

_BOTH_FAMILIES: Final = Address("::", DEFAULT_PORT)
_back_off = wait_random_exponential(multiplier=0.02, max=0.5)
_REACHABLE: Final = frozenset({"alive", "suspect", "leaving"})
_TRANSIENT: Final = (NoLeader, Overloaded, Unreachable, OutcomeUnknown)
"""Transient errors: a later attempt to open a session may succeed."""


class Client:
    """A client of one cluster, for a state machine whose commands are bytes.  quorate.Client says what its arguments
    are.

    It belongs to the cluster that answers first, unless it is told which one is meant.
    """

    _meant: MeantCluster | None = None
    """Set before it connects, in a process that has no server."""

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
        self._timeout_s = _checked_s(timeout_s)
        self._command_kind = SESSION_COMMANDS if exactly_once else COMMANDS
        """What a command is sent as."""
        self._trace: Callable[[Call], None] | None = None
        self._limits = limits or CallLimits()
        self._reset()

    def _reset(self) -> None:
        """Forget all servers and the session."""
        self._calls = Calls(self._limits, self._send, _pause_s)
        self._use_key(self._held_key.key)
        self._quorum_reads = QuorumReads(self._calls)
        self._own_reads = OwnReads(self._calls)
        self._stale_reads = StaleReads(self._calls)
        self._local = LocalRoute(self._calls)
        self._reports = MethodReports(self._calls, self._links_for_reports)
        self._links: dict[str, ClientLink] = {}
        self._leader = ""
        self._followers: list[str] = []
        """Addresses of the other voters."""
        self._preferred = ""
        """The server that was asked last."""
        self._pump_due = False
        self._tick_due = False
        self._next_tick: asyncio.TimerHandle | None = None
        self._is_opening = False
        """Whether a session is being opened."""
        self._is_paused = False
        """Whether sending goes on by itself after a pause."""
        self._key_check: asyncio.Task[None] | None = None
        self._replaced_at = inf
        """Since when only servers of another cluster are connected."""
        self._found: dict[str, Status] = {}
        """The answers to the latest search, by address."""
        self._question: tuple[str, Call] | None = None
        """The latest question for one server of this cluster, with its address."""
        self._home = 0
        """The thread of its event loop, if that is a program's own."""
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
        tell_forks(self)
        self._open(asyncio.get_running_loop())
        self._home = get_ident()

    def _open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start connecting in the background.  Calls wait until there is a connection."""
        self._forget_closed_loop()
        if tracing.is_on():
            from transport.client.traced import trace

            self._trace = trace
        self._loop = loop
        self._context = make_context()
        self._up = asyncio.Event()
        self._look_around = asyncio.Event()
        self.is_open = True
        if self._meant is not None and self._meant.cluster_id and self._calls.origin is CLIENT:
            self._calls.origin = of_cluster(self._meant.cluster_id)
        for seed in self._seeds:
            self._open_link(seed)
        self._discovery = loop.create_task(self._discover(), name="quorate client")

    async def close(self) -> None:
        """Close all connections; `async with` does it.  Calls that still wait raise Unreachable."""
        self._forget_closed_loop()
        if not self.is_open:
            return
        self.is_open = False
        tasks = [task for task in (getattr(self, "_discovery", None), self._key_check) if task is not None]
        for task in tasks:
            task.cancel()
        self._stale_reads.hand_over()
        self._calls.end(Unreachable("the client was closed"))
        self._own_reads.end()
        self._local.choose(None)
        for link in self._links.values():
            link.close()
        self._links.clear()
        self._context.term()
        if tasks:
            # Last: a caller that is cancelled here has closed everything. `wait` raises nothing that a task ends with.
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
        """`propose`, through the port of this host's follower while that proves quicker than the leader's."""
        local, link = self._local, self._local.link
        # Commands in company share a request to the leader.  A short timeout has no room for a frozen follower.
        is_fit = (
            self._calls.is_lone and len(command) <= LOCAL_BYTES_MAX and (timeout_s or self._timeout_s) > 4 * STALL_S
        )
        if not (is_fit and link and link.address != self._leader and local.is_ready(self._loop.call_soon_threadsafe)):
            return await self.propose(command, timeout_s=timeout_s)
        began, by_follower = self._loop.time(), local.commit_times.tries_follower()
        call, promise = self._ask(self._command_kind, command, timeout_s, link.address if by_follower else "")
        try:
            result: bytes = await promise
        finally:
            call.finish()
            if by_follower and (call.may_be_applied or call.last_error or promise.cancelled()):
                local.leave_out()
        local.commit_times.note(self._loop.time() - began, by_follower=by_follower)
        return result

    def _ask(self, op: str, body: Any, timeout_s: float | None, via: str = "") -> tuple[Call, asyncio.Future[Any]]:
        if not self.is_open:
            raise Unreachable("the client is not connected, or was closed: use it inside an 'async with'")
        if self._home and (self._home != get_ident() or not self._loop.is_running()):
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
        """Send a call, or queue it.  The client has to be open."""
        if call.op == OWN:
            self._own_reads.begin(self._loop.time(), call)
        elif (call.op == STALE and self._asks_own_server(call)) or (call.via and self._goes_via(call)):
            pass
        elif call.op != LINEARIZABLE or not self._calls.is_read_lone or not self._asks_quorum(call):
            # If others are about to leave, this one joins them.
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
            # A number of the session may be lost, and with it the session's room.
            self._calls.session = None
            self._is_opening = self._pump_due = False
            for link in self._links.values():
                link.repair()
            if self._next_tick is not None:
                self._next_tick.cancel()
            self._tick()

    def _asks_own_server(self, call: Call) -> bool:
        """Send a stale read to a follower on this host; False when it takes the way of all other calls."""
        own = self._own_reads.address
        return own not in ("", self._leader) and self._stale_reads.begin(self._loop.time(), call, own)

    def _asks_quorum(self, call: Call) -> bool:
        """Ask the leader and enough other voters for a majority at the same time; False when that is not possible."""
        up = [link.address for a in self._followers if (link := self._links.get(a)) is not None and link.is_up]
        wanted = (len(self._followers) + 1) // 2
        if not 0 < wanted <= len(up):
            return False
        return self._quorum_reads.begin(self._loop.time(), call, self._leader, up[:wanted])

    # --- the session --------------------------------------------------------------------------------------------------

    def _open_session(self) -> None:
        self._is_opening = True
        # Random: after a cluster was founded anew, its ids begin anew, and may be those of other clients' sessions.
        promise = self._loop.create_future()
        promise.add_done_callback(self._opened)
        self._begin(self._make_call(SESSION_OPEN, os.urandom(NONCE_BYTES), None, promise))

    def _opened(self, promise: asyncio.Future[Any]) -> None:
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
        link = self._links.get(address)
        return link is not None and link.send(frame)

    def _on_answer(self, response: Response) -> None:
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
        refused_by = self._calls.answered(self._loop.time(), response)
        if refused_by and self._meant is not None and self._question and self._question[0] == refused_by:
            # Strangers at all known addresses would delay the search by a timeout each.
            self._question[1].fail(NoLeader(response.message))
        if refused_by and refused_by == self._preferred:
            self._prefer_another_server()
        if self._calls.has_queued:
            self._pump_soon()

    def _on_change(self, link: ClientLink) -> None:
        if link.is_up:
            if link.key is not None and link.key == self._offered_key:
                self._held_key.key = link.key
                self._use_key(link.key)
            self._up.set()
        else:
            self._calls.lost(link.address, "the connection broke")
            self._reports.lost(link)
            if not any(other.is_up for other in self._links.values()):
                self._up.clear()
        self._choose_own_server()
        self._look_around.set()
        self._pump_soon()

    def _pump_soon(self) -> None:
        if not self._pump_due and self.is_open:
            self._pump_due = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        self._pump_due = False
        if not self.is_open:
            return
        if not self._is_opening and self._calls.wants_session:
            self._open_session()
        now, link = self._loop.time(), self._best()
        paused_s = self._calls.paused_s(now)
        if paused_s and not self._is_paused:
            self._is_paused = True
            self._loop.call_later(paused_s, self._resume)
        elif link is not None and not paused_s:
            self._calls.flush(now, link.address, leads=link.address == self._leader)

    def _resume(self) -> None:
        self._is_paused = False
        self._pump_soon()

    def _tick_soon(self) -> None:
        self._tick_due = True
        self._next_tick = self._loop.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        self._tick_due = False
        if not self.is_open:
            return
        now = self._loop.time()
        for link in list(self._links.values()):
            if self._calls.should_speak(now, link.address):
                link.give_up_silent()
        if self._preferred in self._calls.expire(now, self._why_unreachable()):
            # A server that stands still keeps its connections.
            self._prefer_another_server()
        if any(map(self._is_stalled, self._links)):
            self._look_around.set()
        self._own_reads.expire(now)
        self._stale_reads.expire(now)
        self._check_key_soon()
        self._check_cluster(now)
        self._pump_soon()
        if not self._calls.is_idle or self._own_reads.asked or self._stale_reads.asked:
            self._tick_soon()

    def _check_cluster(self, now: float) -> None:
        """End all calls if another cluster has taken the place of this client's. A watch would wait for ever."""
        said = [link.other_cluster for link in self._links.values() if link.is_up]
        if self._meant is not None and not self._is_place_taken(self._meant):
            said = []
        self._replaced_at = min(self._replaced_at, now) if said and all(said) else inf
        if now >= self._replaced_at + REPLACED_S:
            why = f"the cluster was replaced, for example by a restore or a recovery ({said[0]})"
            advice = "restart the program, or make a new client"
            if self._meant is not None:
                advice += (
                    "; workers switch to the new cluster automatically if they have the same "
                    "QUORATE_CLUSTER_NAME as the servers"
                )
            self._calls.end(ClusterReplaced(f"{why}: {advice}"))

    def _is_place_taken(self, meant: MeantCluster) -> bool:
        """Whether the seeds lead to a cluster that may have succeeded this client's, and has no name to prove it."""
        return any(
            meant.may_be(one)
            and one["cluster_id"] != self._calls.origin.cluster_id
            and one.get("cluster_name") not in meant.names
            for one in self._found.values()
        )

    def _successor(self, cluster_id: str) -> str:
        """The cluster to go on with in place of this one.  Only a client that has a server of its own can know one."""
        return ""

    def _follow_recovery(self) -> None:
        is_refused = any(link.other_cluster for link in self._links.values())
        if is_refused and (successor := self._successor(self._calls.origin.cluster_id)):
            self._move_to(successor)

    def _move_to(self, successor: str) -> None:
        """Begin anew in the cluster that has succeeded this client's.  Nothing of the old one is sent there."""
        self._stale_reads.hand_over()
        self._calls.end(ClusterReplaced(RECOVERED))
        self._calls.origin, self._calls.session, self._calls.session_error = of_cluster(successor), None, None
        self._leader, self._followers, self._preferred = "", [], ""
        self._own_reads.end()
        self._local.choose(None)
        # On new connections, since refusals may still be under way on these.
        for address in [*self._links]:
            self._close_link(address)
        self._up.clear()
        for seed in self._seeds:
            self._open_link(seed)

    def _use_key(self, key: ClusterKey | None) -> None:
        self._key = key
        self._offered_key: ClusterKey | None = None
        """The successor of `_key` that was tried last.  It takes that one's place when a server accepts it."""
        self._failed_key: ClusterKey | None = None
        """A successor that was refused too."""
        grant = self._calls.grant = key.grant if key is not None else None
        # Calls that share a request are refused together: one without the right to its key would take others along.
        self._calls.limits = self._limits if grant is None else evolve(self._limits, batch_commands_max=1)

    def _next_key(self, refused: ClusterKey | None) -> ClusterKey | None:
        """The key for a link's next connection.  While both are refused, the key and its successor take turns."""
        if refused is not None and refused == self._key:
            self._offered_key = self._held_key.successor(refused)
            return self._offered_key
        self._failed_key = refused or self._failed_key
        return self._key

    def _has_untried_key(self) -> bool:
        return self._key is not None and self._held_key.successor(self._key) not in (self._key, self._failed_key)

    def _check_key_soon(self) -> None:
        """If no server lets this client in, find out whether one ever will."""
        if self._up.is_set() or self._key_check is not None:
            return
        for link in self._links.values():
            if link.refusals >= (1 if link.asks_for_keys else FAILED_HANDSHAKES_MAX):
                self._key_check = self._loop.create_task(self._check_key(link), name="quorate client's key")
                return

    async def _check_key(self, link: ClientLink) -> None:
        asked_before = link.asks_for_keys
        link.asks_for_keys = await asks_for_keys(link.where)
        link.refusals = 0
        self._key_check = None
        # A server asked for keys twice, and a handshake failed in between. So no proxy hung up in a server's absence.
        if asked_before and link.asks_for_keys and not self._up.is_set() and not self._has_untried_key():
            # Most likely the key was retired. A watch, or a wait for a lock, has no deadline that would tell.
            self._calls.end(TurnedAway(key_error(link.where, self._key)))

    def _why_unreachable(self) -> str:
        if self._meant is not None and self._found and self._calls.origin is CLIENT:
            return self._meant.why_none(self._found)
        errors = [link.last_error for link in self._links.values() if not link.is_up]
        return "; ".join(errors[:3]) or "no server took the request in time"

    # --- the choice of a server ---------------------------------------------------------------------------------------

    def _best(self) -> ClientLink | None:
        """The leader if it is connected, else the server asked so far, else any."""
        if self._meant is not None and self._calls.origin is CLIENT:
            return None  # A server of any cluster would take the request.
        for address in (self._leader, self._preferred, *self._links):
            link = self._links.get(address)
            if link is not None and link.is_up:
                self._preferred = address
                return link
        return None

    def _links_for_reports(self) -> list[ClientLink]:
        """The connections to working servers. This host's server comes first, which spreads the reports."""
        if self._meant is not None and self._calls.origin is CLIENT:
            return []  # A server of any cluster would take the report.
        up = [link for link in self._links.values() if link.is_up and not link.other_cluster]
        working = [link for link in up if not self._is_stalled(link.address)]
        return sorted(working, key=lambda link: (link is not self._local.link, link.address != self._preferred))

    def _choose_own_server(self) -> None:
        """Find the server on this host. One that the program has named goes before the addresses that members give.

        There is none before the cluster is known, since a server of another cluster must refuse the reads. A cluster
        of one voter needs no reads of its own, but has a local socket.
        """
        links = [*self._links.values()] if self._calls.origin is not CLIENT else []
        named = [link for link in links if link.is_on_this_host and link.where in self._seeds]
        self._own_reads.choose((named or links) if self._followers else [], self._leader)
        here = (link for link in named or links if link.is_up and link.is_on_this_host)
        self._local.choose(self._links.get(self._own_reads.address) or next(here, None))

    def _prefer_another_server(self) -> None:
        """Prefer another server: the current one has no leader, or is overloaded."""
        others = [link.address for link in self._links.values() if link.is_up and link.address != self._preferred]
        self._leader = ""
        if others:
            position = sum(address < self._preferred for address in others) % len(others)
            self._preferred = sorted(others)[position]
        self._look_around.set()

    async def _discover(self) -> None:
        """Keep the member list and the leader up to date."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REFRESH_S if self._meant is None else MEANT_REFRESH_S):
                    await self._look_around.wait()
            self._look_around.clear()
            if self._meant is None:
                await self._refresh()
                self._follow_recovery()
            else:
                await self._keep_to(self._meant)
            self._reports.send()
            await asyncio.sleep(REFRESH_PAUSE_S)

    async def _refresh(self) -> str:
        """Ask servers for their members until one knows a leader; returns its address, or ""."""
        up = [link for link in self._links.values() if link.is_up]
        # A server that stands still would only use up the time.
        lively = [link for link in up if not self._is_stalled(link.address)] or up
        # The preferred server comes last of its cluster: it may be the one that is failing, and not know.
        for link in sorted(lively, key=lambda link: (bool(link.other_cluster), link.address == self._preferred)):
            if await self._learn_from(link.address):
                return link.address
        return ""

    async def _keep_to(self, meant: MeantCluster) -> None:
        """Note whether the cluster serves.  If no known server has a leader, search at the seeds."""
        if self._calls.origin is not CLIENT and (address := await self._refresh()):
            leader = self._links.get(self._leader)
            with contextlib.suppress(ClientError):
                meant.hear(await self._ask_server(leader.address if leader and leader.is_up else address, "status"))
            return
        meant.hear({})
        own = self._calls.origin.cluster_id
        if chosen := await self._search(meant, own):
            if not own:
                meant.cluster_id, self._calls.origin = chosen, of_cluster(chosen)
            self._preferred = next(at for at, status in self._found.items() if status["cluster_id"] == chosen)
            meant.hear(self._found[self._preferred])
            self._pump_soon()
            await self._learn_from(self._preferred)
        elif own and (successor := meant.successor(self._found)):
            others = [link for link in self._links.values() if link.is_up and link.address not in self._found]
            if all(link.other_cluster for link in others):
                meant.cluster_id = successor
                self._move_to(successor)

    async def _search(self, meant: MeantCluster, own: str) -> str:
        """Ask each address of the seeds for its cluster.  Returns the id of the one to use; "" if none fits."""
        listed = await self._link_to_seeds()
        found: dict[str, Status] = {}
        until = self._loop.time() + min(SEARCH_S, self._timeout_s / 2)
        while True:
            up = [at for at in listed if at not in found and at in self._links and self._links[at].is_up]
            for at in up:
                with contextlib.suppress(ClientError):
                    found[at] = await self._ask_server(at, "status", of_any_cluster=True)
            is_final = len(found) == len(listed) or self._loop.time() >= until
            if own:
                chosen = own if any(one["cluster_id"] == own for one in found.values()) else ""
            else:
                chosen = meant.choose(found, len(listed), is_final=is_final)
            if chosen or is_final:
                self._found = found
                return chosen
            await asyncio.sleep(TICK_S)

    async def _link_to_seeds(self) -> list[str]:
        """Look the seeds up anew, and connect to each of their addresses.  A link to a name reaches only one."""
        addresses: dict[str, Address] = {}
        for seed in self._seeds:
            with contextlib.suppress(OSError):  # The seed's own link reports that.
                addresses |= {str(one): one for one in await servers_of(seed, _BOTH_FAMILIES)}
        for at, link in [*self._links.items()]:
            is_crowded = len(self._links.keys() | addresses.keys()) > LINKS_MAX
            is_useless = link.other_cluster or (is_crowded and not link.is_up)
            if is_useless and at not in addresses and link.where not in self._seeds:
                self._close_link(at)
        for address in addresses.values():
            self._open_link(address)
        return [at for at in addresses if at in self._links]

    async def _learn_from(self, address: str) -> bool:
        """Take over the members that one server knows. Returns whether it knows a leader."""
        try:
            if self._calls.origin is CLIENT:
                # The first cluster that answers is the client's: a server that is begun anew may be of another one.
                cluster_id = (await self._ask_server(address, "status")).get("cluster_id")
                self._calls.origin = of_cluster(cluster_id) if cluster_id else CLIENT
            return self._learn(await self._ask_server(address, "members"))
        except ClientError:
            return False

    async def _ask_server(self, address: str, op: str, *, of_any_cluster: bool = False) -> Any:
        """Ask one server, and no other."""
        promise = self._loop.create_future()
        now = self._loop.time()
        call = Call(op, {}, now + REFRESH_TIMEOUT_S, promise)
        self._question = None if of_any_cluster else (address, call)
        if not self._calls.send_to(now, address, [call], origin=CLIENT if of_any_cluster else None):
            raise Unreachable(f"there is no connection to {address}")
        if not self._tick_due:
            self._tick_soon()
        return await promise

    def _learn(self, rows: Sequence[Mapping[str, Any]]) -> bool:
        live = [row for row in rows if row["status"] in _REACHABLE]
        known = {row["address"] for row in live} | {str(seed) for seed in self._seeds}
        leaders = [str(row["address"]) for row in live if row["role"] == "leader"]
        for address, link in [*self._links.items()]:
            # A server without a leader may be cut off. The servers that it calls failed are then the cluster.
            if address not in known and (leaders or not link.is_up):
                self._close_link(address)
        for row in live:
            with contextlib.suppress(AddressError):
                self._open_link(parse_address(row["address"]))
        # A server whose raft actor answers late knows no roles. That does not say that the followers have gone.
        if all(row["role"] is not None for row in live):
            self._followers = [row["address"] for row in live if row["role"] == "follower"]
        if leaders:
            self._leader = leaders[0]
            self._resend_stalled()
            self._pump_soon()
        elif self._is_stalled(self._leader):
            # It leads no more. The others keep calls until they have a leader, which saves waiting for its name.
            stalled = self._leader
            self._prefer_another_server()
            self._calls.leave(self._loop.time(), stalled)
            self._pump_soon()
        self._choose_own_server()
        return bool(leaders)

    def _resend_stalled(self) -> None:
        """Resend overdue calls to the leader: their server may be paused, or its answers lost."""
        leader = self._links.get(self._leader)
        if leader is None or not leader.is_up:
            return
        for address in self._links:
            if address != self._leader:
                self._calls.leave(self._loop.time(), address)

    def _is_stalled(self, address: str) -> bool:
        since = self._calls.waits_since(address)
        return since is not None and self._loop.time() - since > STALL_S

    def _open_link(self, address: Address) -> None:
        if str(address) not in self._links and len(self._links) < LINKS_MAX:
            try:
                link = ClientLink(
                    self._context,
                    address,
                    self._key,
                    self._loop,
                    on_answer=self._on_answer,
                    on_change=self._on_change,
                    next_key=self._next_key,
                )
            except Unreachable:
                if not self._links:
                    raise
                return  # the other connections have to do, until the client looks around again
            self._links[str(address)] = link

    def _close_link(self, address: str) -> None:
        self._links.pop(address).close()
        self._calls.lost(address, "the server left the cluster")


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
    """The backoff after consecutive refusals."""
    state = RetryCallState(Retrying(), None, (), {})
    state.attempt_number = refusals
    return _back_off(state)
