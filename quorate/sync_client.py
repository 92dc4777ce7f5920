"""`SyncClient`, for programs without asyncio: the key-value store, watches, leases and locks without `await`.

Most calls run the coroutines of `KeyValue` over a client that blocks.  Such a coroutine never waits, so it runs to its
end in one step.  A lease or a lock is held by a task on the client's loop, which renews it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Generic, Self, TypeAlias, TypeVar

from quorate.client import Client
from quorate.key_value import KeyValue
from quorate.lease import ENTERED_TWICE, Lease
from quorate.lock import Lock, holder_of
from quorate.settings.destination import from_environment
from quorate.watch import Update, Watch
from storage.kv.messages.protocol import Answered, Compare, Found, Leased, Op, Page
from transport.address import parse_addresses
from transport.client.blocking import BlockingClient, BlockingResult, ClientThread
from transport.client.errors import TurnedAway
from transport.client.held_key import held
from transport.client.meant_cluster import MeantCluster
from transport.client.one_server import OneServerClient
from transport.keys import ClusterKey
from transport.protocol import Stale
from transport.system.greenlets import run_apart, sleep_in_process

T = TypeVar("T")
H = TypeVar("H", Lease, Lock)


class SyncClient(BlockingClient[Client]):
    """A client of a cluster, for programs without asyncio: scripts, Flask, Django, Celery, notebooks.

        client = SyncClient("10.0.0.1:7946", "10.0.0.2:7946", key="cluster.key")
        client.kv.put("greeting", "hello")

    It needs the address of one server and finds the others.  `kv` is the key-value store; `propose` and `read` are for
    a state machine of your own.  All threads of a program can share one client.  A client that was made before a fork
    works in the children too.

    It connects at the first call, and ends with its `with`, with `close`, or when it is garbage-collected.

    address, addresses: servers as HOST:PORT.  Give several, so that it can start while one is down.  Without any, it
    takes QUORATE_ADDRESS, or else 127.0.0.1:7946; `key` then defaults to QUORATE_KEY or QUORATE_KEY_TEXT.
    key: the path of the cluster's key file, or of a client's.
    timeout_s: how long a call may take with all its retries, unless the call has a `timeout_s` of its own.
    exactly_once: send a write again when its answer is lost; the servers apply it only once.  With False, such a write
    raises OutcomeUnknown.

    Every call raises a ClientError when it fails.
    """

    _stop_consumers: Callable[[SyncClient], None] | None = None

    def __init__(
        self,
        address: str | None = None,
        *addresses: str,
        key: ClusterKey | str | Path | None = None,
        timeout_s: float = 5.0,
        exactly_once: bool = True,
    ) -> None:
        self._meant: MeantCluster | None = None
        if address is None:
            if addresses:
                raise TypeError("an address must be str, HOST:PORT, not None")
            found, key_file, self._meant = from_environment(needs_key=key is None)
            address, key = ",".join(found), key_file if key is None else key
        self._again = partial(type(self), address, *addresses, key=key, timeout_s=timeout_s, exactly_once=exactly_once)
        self._held_key = held(key)
        known = self._held_key.as_argument()
        make = partial(Client, address, *addresses, key=known, timeout_s=timeout_s, exactly_once=exactly_once)
        self._timeout_s = timeout_s
        self._checks = make()
        """A client that never connects.  It validates arguments at once, instead of at the first call."""
        self._address = str(parse_addresses(address)[0])
        super().__init__(make)

    def __reduce__(self) -> tuple[Callable[[], SyncClient], tuple[()], dict[str, Any]]:
        """Pickle the arguments and which cluster is meant, so that another process gets a client of its own."""
        return self._again, (), {"_meant": self._meant}

    def close(self) -> None:
        """Stop its consumers, and close all connections; `with` does it.  Waiting calls raise Unreachable."""
        try:
            if self._stop_consumers:
                self._stop_consumers(self)
        finally:
            super().close()

    def _new_client(self) -> Client:
        client = self._make()
        client._meant = self._meant
        return client

    def call(self, op: str, arguments: Any = None, *, timeout_s: float | None = None) -> Any:
        """Run an operation by its name, such as "raft.peers", at the first address; returns the answer as plain data.

        It is sent once, and to no other server: many operations are about the one that is asked.  With
        QUORATE_CLIENT_ONLY there is no first address, and any server of the cluster answers.
        """
        if self._meant is not None:
            return self._thread().ask(op, {} if arguments is None else arguments, timeout_s)

        def ask(key: ClusterKey | None) -> Any:
            with OneServerClient(self._address, key=key, timeout_s=self._timeout_s) as server:
                return server.call(op, arguments, timeout_s=timeout_s)

        key = self._held_key.key
        try:
            return run_apart(partial(ask, key))
        except TurnedAway:
            if key is None or (successor := self._held_key.successor(key)) == key:
                raise
        answer = run_apart(partial(ask, successor))
        self._held_key.key = successor
        return answer

    @property
    def kv(self) -> SyncKeyValue:
        """The calls of the key-value store."""
        return SyncKeyValue(self)

    def lease(self, ttl_s: float = 10.0) -> SyncLease:
        """A lease that is renewed for as long as its `with` lasts.

            with client.lease(ttl_s=10) as lease:
                client.kv.put("workers/7", "busy", lease=lease.id)

        The key is removed at the end, or, if this program dies, `ttl_s` after the last renewal.
        """
        return SyncLease(self, lambda client: client.lease(ttl_s))

    def lock(
        self, name: str, *, ttl_s: float = 10.0, value: bytes | str = b"", timeout_s: float | None = None
    ) -> SyncLock:
        """A lock with one holder at a time, first come, first served.

            with client.lock("report", value="host-7") as lock:
                client.kv.txn([lock.guard()], [Put("report/done", b"yes")])

        ttl_s: if the holder dies, the next one gets the lock after this time.
        value: what `client.holder("report")` shows of the holder.  With it, a lock is also an election.
        timeout_s: raise LockBusy if the lock is not free within this time.  0 does not wait, and None waits for ever.

        A program that stood still for longer than `ttl_s` has lost its lock and does not know it yet.  So a write under
        a lock needs `lock.guard()`, or `lock.token` for anything outside of this cluster.
        """
        self._checks.lock(name, ttl_s=ttl_s, value=value, timeout_s=timeout_s)
        return SyncLock(self, lambda client: client.lock(name, ttl_s=ttl_s, value=value, timeout_s=timeout_s))

    def holder(self, name: str) -> Found | None:
        """The key of a lock's holder, or None.  Its `value` is the holder's, and its `revision` the fencing token."""
        return run_at_once(holder_of(KeyValue(_Machine(self)), name))


AnyClient: TypeAlias = Client | SyncClient
"""Either client, for annotations and `isinstance`.  It covers those of `hosted` and `quorate.testing` too."""


class SyncKeyValue:
    """The key-value store, for programs without asyncio: `client.kv`.

    It has all calls of `KeyValue`, without `await`, and with the same arguments, results and errors.
    """

    def __init__(self, client: BlockingClient[Client]) -> None:
        self._client = client
        self._kv = KeyValue(_Machine(client))

    def put(
        self,
        key: str,
        value: bytes | str,
        *,
        revision: int | None = None,
        lease: int = 0,
        timeout_s: float | None = None,
    ) -> int:
        """Set a key; returns the revision of the change."""
        return run_at_once(self._kv.put(key, value, revision=revision, lease=lease, timeout_s=timeout_s))

    def put_many(self, pairs: Mapping[str, bytes | str], *, timeout_s: float | None = None) -> int:
        """Set 1 to 128 keys at once, all or none of them; returns the revision that they share."""
        return run_at_once(self._kv.put_many(pairs, timeout_s=timeout_s))

    def txn(
        self,
        when: Sequence[Compare],
        then: Sequence[Op],
        otherwise: Sequence[Op] = (),
        *,
        timeout_s: float | None = None,
    ) -> Answered:
        """Do the operations in `then` if every comparison in `when` holds, else those in `otherwise`."""
        return run_at_once(self._kv.txn(when, then, otherwise, timeout_s=timeout_s))

    def get(self, key: str, *, revision: int = 0, timeout_s: float | None = None) -> Found | None:
        """A key with its value and revision, or None if it does not exist."""
        return run_at_once(self._kv.get(key, revision=revision, timeout_s=timeout_s))

    def get_stale(self, key: str, *, timeout_s: float | None = None) -> Stale[Found | None]:
        """As `get`, from one server's own copy.  It needs no leader, and may be old: `age_s` says how old."""
        return run_at_once(self._kv.get_stale(key, timeout_s=timeout_s))

    def delete(self, key: str, *, timeout_s: float | None = None) -> bool:
        """Remove a key; False if it did not exist."""
        return run_at_once(self._kv.delete(key, timeout_s=timeout_s))

    def cas(self, key: str, old: bytes | str | None, new: bytes | str, *, timeout_s: float | None = None) -> bool:
        """Set a key to `new` if its value is `old`; returns whether it was set.  With `old=None` it must not exist."""
        return run_at_once(self._kv.cas(key, old, new, timeout_s=timeout_s))

    def list(
        self,
        prefix: str = "",
        *,
        start: str = "",
        limit: int = 1_000,
        revision: int = 0,
        timeout_s: float | None = None,
    ) -> Page:
        """A page of the keys that begin with `prefix`, in order, with their values."""
        return run_at_once(self._kv.list(prefix, start=start, limit=limit, revision=revision, timeout_s=timeout_s))

    def list_down(
        self,
        prefix: str = "",
        *,
        start: str = "",
        limit: int = 1_000,
        revision: int = 0,
        until: int = 0,
        timeout_s: float | None = None,
    ) -> Page:
        """As `list`, in descending order: from `start` down, or from the last key."""
        return run_at_once(
            self._kv.list_down(prefix, start=start, limit=limit, revision=revision, until=until, timeout_s=timeout_s)
        )

    def list_stale(
        self, prefix: str = "", *, start: str = "", limit: int = 1_000, timeout_s: float | None = None
    ) -> Stale[Page]:
        """As `list`, from one server's own copy.  It needs no leader, and may be old: `age_s` says how old."""
        return run_at_once(self._kv.list_stale(prefix, start=start, limit=limit, timeout_s=timeout_s))

    def watch(self, key: str, *, prefix: bool = False, after: int | None = None) -> SyncWatch:
        """Follow the changes of a key, or of all keys that begin with it (prefix=True).

            for update in client.kv.watch("jobs/", prefix=True):
                print(update.revision, update.changes)

        after: begin after this revision, not now.
        """
        return SyncWatch(run_at_once(self._kv.watch(key, prefix=prefix, after=after)))

    def grant(self, ttl_s: float, *, timeout_s: float | None = None) -> int:
        """Begin a lease that ends after `ttl_s` unless it is renewed; returns its id.  `client.lease` renews it."""
        return run_at_once(self._kv.grant(ttl_s, timeout_s=timeout_s))

    def renew(self, lease: int, *, timeout_s: float | None = None) -> None:
        """Restart the TTL of a lease.  Raises NotFound if it has ended."""
        run_at_once(self._kv.renew(lease, timeout_s=timeout_s))

    def revoke(self, lease: int, *, timeout_s: float | None = None) -> None:
        """End a lease now, and remove its keys.  Raises NotFound if it has ended."""
        run_at_once(self._kv.revoke(lease, timeout_s=timeout_s))

    def lease(self, lease: int, *, timeout_s: float | None = None) -> Leased:
        """How long a lease still lasts, and how many keys it has.  Raises NotFound if it has ended."""
        return run_at_once(self._kv.lease(lease, timeout_s=timeout_s))


class SyncWatch:
    """The changes of a key, or of all keys with a prefix: `for update in watch`.

    Each `Update` comes once and in order, and none is missing.  A second `for` over the same watch goes on where the
    first one ended.
    """

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        watch.sleep = _sleep

    @property
    def revision(self) -> int:
        """The revision of the last update.  Pass it as `after` to go on in another watch."""
        return self._watch.revision

    def __iter__(self) -> Iterator[Update]:
        """The updates, until the loop is left or the client is closed; the errors are those of `Watch`."""
        updates = aiter(self._watch)
        while True:
            yield run_at_once(anext(updates))


class _Held(Generic[H]):
    """A lease or a lock that a task on the client's loop holds for a thread."""

    def __init__(self, client: BlockingClient[Client], make: Callable[[Client], H]) -> None:
        self._client = client
        self._make: Callable[[Client], H] = make
        self._held: H | None = None
        self._thread: ClientThread[Client] | None = None
        """The thread that runs the holding task, during the `with`."""
        self._release: asyncio.Event
        self._is_over: BlockingResult[None]

    @property
    def _is_entered(self) -> bool:
        """Whether this process is inside the `with`.  A forked child is not: its parent is the holder."""
        return self._thread is not None and self._thread.pid == os.getpid()

    @property
    def is_held(self) -> bool:
        """Whether it is held, by this program's clock.  No server is asked."""
        return self._is_entered and self._held is not None and self._held.is_held

    def __enter__(self) -> Self:
        if self._is_entered:
            raise RuntimeError(ENTERED_TWICE)
        thread = self._client._thread()
        self._release, self._is_over = asyncio.Event(), BlockingResult(thread.loop)
        has_begun: BlockingResult[H] = BlockingResult(thread.loop)
        try:
            self._thread = thread
            thread.start(partial(self._hold, thread.client, has_begun), self._is_over, has_begun)
            self._held = has_begun.wait()
        except BaseException:
            # Perhaps from the handler of a signal, which may have raised it at any point.
            self._thread = None
            thread.stop(self._is_over)
            raise
        return self

    async def _hold(self, client: Client, has_begun: BlockingResult[H]) -> None:
        held = self._make(client)
        async with held:
            has_begun.set_result(held)
            await self._release.wait()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self._is_entered and self._thread is not None:
                self._thread.later(self._release.set)
                self._is_over.wait()
        except BaseException:
            # As above: a task that goes on would renew the lease until the program ends.
            if self._thread is not None:
                self._thread.later(self._release.set)
            raise
        finally:
            self._thread = None


class SyncLease(_Held[Lease]):
    """A lease that is renewed for as long as its `with` lasts: `client.lease(ttl_s=10)`.

    If it is lost, `is_held` is False from then on, and LeaseLost is raised at the end of the `with`.
    """

    @property
    def id(self) -> int:
        """The lease's id.  `put(..., lease=lease.id)` removes the key when the lease ends."""
        return self._held.id if self._held is not None else 0


class SyncLock(_Held[Lock]):
    """A lock with one holder at a time: `with client.lock("report") as lock`.

    Entering it waits until the lock is free and all who came earlier have had it.

    If the lock is lost, `is_held` is False from then on, and LeaseLost is raised at the end of the `with`.

    One `SyncLock` is one holder: each thread makes its own, with the same name.
    """

    @property
    def key(self) -> str:
        """The holder's key, which exists as long as the lock is held."""
        return self._held.key if self._held is not None else ""

    @property
    def token(self) -> int:
        """The fencing token.  It rises with each holder, so storage can refuse an earlier one."""
        return self._held.token if self._held is not None else 0

    def guard(self) -> Compare:
        """A comparison that holds as long as this lock is held: `client.kv.txn([lock.guard()], [...])`."""
        return Compare(self.key, "revision", "==", self.token)


class _Machine:
    """A blocking client with the coroutines that `KeyValue` and `Watch` expect."""

    def __init__(self, client: BlockingClient[Client]) -> None:
        self._client = client

    @property
    def is_open(self) -> bool:
        return self._client.is_open

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        return self._client.propose(command, timeout_s=timeout_s)

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        return self._client.read(query, timeout_s=timeout_s)

    async def read_stale(self, query: bytes, *, timeout_s: float | None = None) -> Stale[bytes]:
        return self._client.read_stale(query, timeout_s=timeout_s)

    async def call(self, op: str, arguments: Any = None, *, timeout_s: float | None = None) -> Any:
        return self._client._thread().ask(op, arguments, timeout_s)


async def _sleep(seconds: float) -> None:
    sleep_in_process(seconds)


def run_at_once(work: Awaitable[T]) -> T:
    """The result of a coroutine that never waits."""
    try:
        work.__await__().__next__()
    except StopIteration as done:
        result: T = done.value
        return result
    raise AssertionError("a call over a blocking client has waited")
