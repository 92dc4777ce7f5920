"""`MemoryClient`, a client for tests whose store is in this process (memory_store.py).

Only the transport differs from a real client's.  Locks, watches, singletons and consumers run their usual code, on a
loop that needs no socket.

Like any `SyncClient`, a `MemoryClient` runs an asyncio client on a thread's loop, which here is an `AsyncMemoryClient`.
That one overrides the methods in which a `Client` would use the network: `_open`, `_begin` for each request, and
`_close`. A request is a `Call`, and its `promise` is the future on which the caller waits. `memory.access()` locks the
store and brings its clock up to date.

Two things take more than a call to the store. A watch has to wait for a change, which `_answer_watches` does in place
of a server. And the locks and leases that the program holds must survive a jump of the clock, which `_LeaseGranter`
arranges. The functions at the end give the rest of Quorate access to a client's store.
"""

import asyncio
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, Self

import msgspec

from quorate.client import Client
from quorate.key_value import KeyValue, check_ttl
from quorate.lease import Lease
from quorate.lock import Lock
from quorate.memory_store import Consumer, MemoryStore
from quorate.results import result_of
from quorate.sync_client import SyncClient
from quorate.unstarted import expect_start
from storage.kv.messages.protocol import Changes, Leased, Watch, decode_query, decode_result, encode, grant, revoke
from storage.kv.state.deadlines import EXPIRY_MAX_MS
from transport.client.blocking import CLOSED, ClientThread
from transport.client.client import DEFAULT_ADDRESS
from transport.client.entered_loop import EnteredLoop, SocketlessLoop
from transport.client.errors import BadRequest, ClientError, Unreachable
from transport.client.requests import COMMANDS, SESSION_COMMANDS, WATCH, Call, checked_body
from transport.protocol import LINEARIZABLE, STALE, Stale
from transport.util.text import shortened


class MemoryClient(SyncClient):
    """A `SyncClient` for tests, which has its own empty store and needs no server.

        client = MemoryClient()
        site = Site.on(client)
        site.log_in("ann")
        client.advance(3600)

    `on`, `consume`, `singleton`, `kv`, locks and leases work just as they do with a cluster. Each call to a replicated
    object runs its method twice, so that a side effect shows up in your tests. The client's clock does not move until
    you call `advance` or `drain`.
    """

    def __init__(self) -> None:
        # We never connect to this address. Without one, the client would read the environment's address and key.
        super().__init__(DEFAULT_ADDRESS)
        self._use(MemoryStore())

    def _use(self, memory: MemoryStore) -> None:
        self._memory = memory
        self._make = partial(AsyncMemoryClient, memory)  # This makes the asyncio client that the thread runs.

    def advance(self, seconds: float) -> None:
        """Move the client's clock forward, without waiting.

        Rows expire, and delayed items, retries and schedules become due. Running consumers keep their claims, and
        singletons keep their locks. `time.time()` is not affected.
        """
        # `access` moves the clock, and does all that has become due.
        with self._memory.access(_checked_ms(seconds)):
            pass

    def drain(self, seconds: float = 0.0, *, timeout_s: float = 30.0) -> None:
        """Wait until the running consumers have handled every item that is due.

        This includes the items that their handlers append in the meantime.

        seconds: Also moves the clock forward by this many seconds. On the way, the clock stops whenever a delayed item,
            a retry or a schedule becomes due, and continues when that work is done.
        timeout_s: If the work is not done after this many seconds of real time, the call raises TimeoutError.
        """
        for pause_s in self._memory.drain(_checked_ms(seconds), timeout_s):
            time.sleep(pause_s)

    async def drain_aio(self, seconds: float = 0.0, *, timeout_s: float = 30.0) -> None:
        """Call `drain` from asyncio.

        Use this on an event loop, because `drain` would block the loop that your handlers need.
        """
        # We pause in a thread of our own. A test may have frozen the loop's clock or mocked `time.sleep`, and its
        # handlers may occupy all threads of the loop's executor.
        with ThreadPoolExecutor(1, "quorate-drain") as thread:
            for pause_s in self._memory.drain(_checked_ms(seconds), timeout_s):
                await asyncio.get_running_loop().run_in_executor(thread, threading.Event().wait, pause_s)

    def clear(self) -> None:
        """Remove all data, but keep consumers, singletons and watches running."""
        self._memory.clear()

    def async_client(self) -> Client:
        """Return a `Client` for the same store, to test code that awaits `client.kv`.

        Use the result in an `async with` block.
        """
        return self._make()

    def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        """Apply a command to the store, and return its result."""
        result: bytes = self._ask(COMMANDS, command, timeout_s)
        return result

    def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        """Return the store's answer to a query."""
        result: bytes = self._ask(LINEARIZABLE, query, timeout_s)
        return result

    def read_stale(self, query: bytes, *, timeout_s: float | None = None) -> Stale[bytes]:
        """Return the same answer as `read`, with an age of 0."""
        result: Stale[bytes] = self._ask(STALE, query, timeout_s)
        return result

    def call(self, op: str, arguments: Any = None, *, timeout_s: float | None = None) -> Any:
        """Always raise BadRequest, because operations such as "raft.peers" need real servers."""
        return self._thread().ask(op, arguments, timeout_s)

    def __deepcopy__(self, _memo: object) -> Self:
        """Django copies the attributes from `setUpTestData` for each test.  A client has to keep its store."""
        return self

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a MemoryClient cannot be passed to another process, because its store is in this process's memory. Use "
            "quorate.testing.Servers instead"
        )

    def _ask(self, op: str, body: bytes, _timeout_s: float | None) -> Any:
        """Answer a request in this thread, and not on the client's loop.

        The caller may be a replicated method that holds the store's lock, and the loop may be waiting for that lock.
        """
        if not self.is_open:
            raise Unreachable(CLOSED)
        return _answer(self._memory, op, checked_body(op, body))

    def _start_thread(self) -> ClientThread[Client]:
        return _Thread(self._make())


class _Thread(ClientThread[Client]):
    def _make_loop(self) -> EnteredLoop:
        return SocketlessLoop()


class AsyncMemoryClient(Client):
    """A `Client` whose requests go to a store in this process."""

    def __init__(self, memory: MemoryStore) -> None:
        self._memory = memory
        super().__init__(DEFAULT_ADDRESS)

    def lease(self, ttl_s: float = 10.0) -> Lease:
        """A lease that no move of the clock ends."""
        return expect_start(Lease(_LeaseGranter(self), ttl_s), "lease", "`async with client.lease(...):`")

    def lock(self, name: str, *, ttl_s: float = 10.0, value: bytes | str = b"", timeout_s: float | None = None) -> Lock:
        """A lock that no move of the clock ends."""
        lock = super().lock(name, ttl_s=ttl_s, value=value, timeout_s=timeout_s)
        lock._lease = Lease(_LeaseGranter(self), ttl_s)
        return lock

    async def _close(self) -> None:
        """End its locks and leases.  Watches that still wait raise Unreachable."""
        self._forget_closed_loop()  # If our event loop was closed first, this drops the state that belongs to it.
        self.is_open = False
        self._memory.listeners.discard(self._on_store_change)
        for call in self._waiting_watches:
            if not call.promise.done():
                call.promise.set_exception(Unreachable(CLOSED))
        self._waiting_watches.clear()
        with self._memory.access() as store:
            while self._leases:
                lease = self._leases.pop()
                self._memory.held_leases.discard(lease)
                store.apply(revoke(lease))
        await super()._close()

    def forked(self) -> None:
        """In a child: this client may be connected anew."""
        self._reset()

    def _reset(self) -> None:
        """Set the state of a client that is not connected. `Client.__init__` calls this too."""
        super()._reset()
        self._waiting_watches: dict[Call, Watch] = {}
        """The requests of watches for which there is no change yet. A server would keep them waiting too."""
        self._leases: set[int] = set()
        """The ids of the leases of this client's `Lease` and `Lock` objects. They end when the client closes."""
        self._alarm: asyncio.TimerHandle | None = None
        """Wakes the watches at the store's next deadline, because nothing else makes a store in memory expire a row."""

    def _open(self, loop: asyncio.AbstractEventLoop) -> None:
        self._forget_closed_loop()
        self._loop, self._up, self.is_open = loop, asyncio.Event(), True
        self._up.set()  # `connect` waits for this event, which says that a server can be reached.
        self._memory.listeners.add(self._on_store_change)

    def _repair(self) -> None:
        """There is nothing to repair after an interruption, because no request is ever half sent."""

    def _begin(self, call: Call) -> None:
        if call.op == WATCH:
            query = decode_query(msgspec.msgpack.decode(call.body))
            assert isinstance(query, Watch)
            self._waiting_watches[call] = query
            self._on_store_change()
        else:
            # We answer on the loop's next pass, so that a task which asks again and again lets the other tasks run.
            self._loop.call_soon(self._answer_call, call)

    def _answer_call(self, call: Call) -> None:
        if not call.promise.done():
            try:
                call.promise.set_result(_answer(self._memory, call.op, call.body))
            except ClientError as error:
                call.promise.set_exception(error)

    def _on_store_change(self) -> None:
        """The store has changed.  Any thread may call this."""
        if self._waiting_watches:
            with suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(self._answer_watches)

    def _answer_watches(self) -> None:
        """Answer each waiting watch that has changes, and move the others on to the present revision."""
        with self._memory.access() as store:
            for call, query in [*self._waiting_watches.items()]:
                answer = store.read(encode(query))
                result = decode_result(answer)
                # The promise is done already if the caller has been cancelled. Its watch is then only dropped.
                if not call.promise.done() and isinstance(result, Changes) and not result.changes:
                    self._waiting_watches[call] = msgspec.structs.replace(query, after=result.revision)
                    continue
                del self._waiting_watches[call]
                if not call.promise.done():
                    call.promise.set_result(answer)
            if self._alarm:
                self._alarm.cancel()
            deadline_ms = store.next_deadline_ms
            # In real time a row can expire while nobody uses the store. Otherwise only `advance` and `drain` move the
            # clock, and they tell us of their changes.
            if self._waiting_watches and self._memory.is_in_real_time and deadline_ms:
                self._alarm = self._loop.call_later((deadline_ms - store.wall_ms) / 1000, self._answer_watches)


class _LeaseGranter(KeyValue):
    """The `kv` of a `Lease` or a `Lock`. It adds their leases to the store's `held_leases`, which never age."""

    def __init__(self, client: AsyncMemoryClient) -> None:
        super().__init__(client)
        self._client = client

    async def grant(self, ttl_s: float, *, timeout_s: float | None = None) -> int:
        check_ttl(ttl_s)
        client = self._client
        if not client.is_open:
            raise Unreachable(CLOSED)
        with client._memory.access() as store:
            lease = result_of(store.apply(grant(round(ttl_s * 1000))), Leased).lease
            client._memory.held_leases.add(lease)
        client._leases.add(lease)
        return lease


def client_of(memory: MemoryStore) -> MemoryClient:
    """A further client of a store."""
    client = MemoryClient()
    client._use(memory)
    return client


def client_in_real_time() -> MemoryClient:
    """A client for `in_memory()`, whose caller has no way to move a clock."""
    return client_of(MemoryStore(is_in_real_time=True))


def memory_of(client: MemoryClient | AsyncMemoryClient) -> MemoryStore:
    """A client's store."""
    return client._memory


def note_consumer(client: Client, consumer: Consumer, ended: Future[None]) -> None:
    """Tell a store in memory of a consumer, until that has ended.  `drain` waits for it, and its claims do not age."""
    if isinstance(client, AsyncMemoryClient):
        consumers = client._memory.consumers
        consumers.add(consumer)
        ended.add_done_callback(lambda _: consumers.discard(consumer))


def is_lost_in(memory: MemoryStore, lock: Lock) -> bool:
    """Whether a lock is one of this store's, and has ended there."""
    client = lock._kv._machine
    is_here = isinstance(client, AsyncMemoryClient) and client._memory is memory
    return is_here and memory.revision_of(lock.key) != lock.token


def _answer(memory: MemoryStore, op: str, body: bytes) -> bytes | Stale[bytes]:
    with memory.access() as store:
        if op in (COMMANDS, SESSION_COMMANDS):
            return store.apply(body)
        if op == LINEARIZABLE:
            return store.read(body)
        if op == STALE:
            return Stale(store.read(body), 0.0)
    raise BadRequest(
        f"a MemoryClient has no servers that could answer {shortened(op)}. Use quorate.testing.Servers instead"
    )


def _checked_ms(seconds: float) -> int:
    if not 0 <= seconds * 1000 <= EXPIRY_MAX_MS:
        raise ValueError(
            f"the clock can only move forward, by a number of seconds from 0 to a hundred years, not by {seconds!r}"
        )
    return round(seconds * 1000)
