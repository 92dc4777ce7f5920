"""`Client`, for asyncio programs: the key-value store, leases and locks.

Connections, sessions and retries are in transport/client/client.py, for which commands are bytes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextvars import Context
from functools import cached_property
from pathlib import Path
from typing import Any, TypeVar

from quorate.cleanup import Cleanup
from quorate.key_value import KeyValue, check_key, value_bytes
from quorate.lease import Lease
from quorate.lock import Lock, check_name, holder_of
from quorate.settings.destination import from_environment
from storage.kv.messages.protocol import Found
from transport.client.client import Client as TransportClient
from transport.client.requests import CallLimits
from transport.keys import ClusterKey

T = TypeVar("T")

_FINISH_S = 1.0
"""How long `close` waits for releases and other short work in the background."""


class Client(TransportClient):
    """A client of a cluster, for asyncio programs.

        async with Client("10.0.0.1:7946", "10.0.0.2:7946", key="cluster.key") as client:
            await client.kv.put("greeting", "hello")

    It needs the address of one server and finds the others.  `kv` is the key-value store; `propose` and `read` are for
    a state machine of your own.  Many tasks can use one client at the same time.

    addresses: servers as HOST:PORT.  Give several, so that it can start while one is down.  Without any, it takes
    QUORATE_ADDRESS, or else 127.0.0.1:7946; `key` then defaults to QUORATE_KEY or QUORATE_KEY_TEXT.
    key: the path of the cluster's key file, or of a client's.
    timeout_s: how long a call may take with all its retries, unless the call has a `timeout_s` of its own.
    exactly_once: send a write again when its answer is lost; the servers apply it only once.  With False, such a write
    raises OutcomeUnknown.
    limits: how calls are batched.  The defaults suit most programs.

    Every call raises a ClientError when it fails.
    """

    _stop_consumers: Callable[[Client], Awaitable[None]] | None = None

    def __init__(
        self,
        *addresses: str,
        key: ClusterKey | str | Path | None = None,
        timeout_s: float = 5.0,
        exactly_once: bool = True,
        limits: CallLimits | None = None,
    ) -> None:
        if not addresses:
            addresses, key_file, self._meant = from_environment(needs_key=key is None)
            key = key_file if key is None else key
        super().__init__(*addresses, key=key, timeout_s=timeout_s, exactly_once=exactly_once, limits=limits)

    @cached_property
    def kv(self) -> KeyValue:
        """The calls of the key-value store."""
        return KeyValue(self)

    def lease(self, ttl_s: float = 10.0) -> Lease:
        """A lease that is renewed for as long as its `async with` lasts.

            async with client.lease(ttl_s=10) as lease:
                await client.kv.put("workers/7", "busy", lease=lease.id)

        The key is removed at the end, or, if this program dies, `ttl_s` after the last renewal.
        """
        return Lease(self.kv, ttl_s)

    def lock(self, name: str, *, ttl_s: float = 10.0, value: bytes | str = b"", timeout_s: float | None = None) -> Lock:
        """A lock with one holder at a time, first come, first served.

            async with client.lock("report", value="host-7") as lock:
                await client.kv.txn([lock.guard()], [Put("report/done", b"yes")])

        ttl_s: if the holder dies, the next one gets the lock after this time.
        value: what `client.holder("report")` shows of the holder.  With it, a lock is also an election.
        timeout_s: raise LockBusy if the lock is not free within this time.  0 does not wait, and None waits for ever.

        A program that stood still for longer than `ttl_s` has lost its lock and does not know it yet.  So a write under
        a lock needs `lock.guard()`, or `lock.token` for anything outside of this cluster.
        """
        check_key(name)
        check_name(name)
        if timeout_s is not None and not timeout_s >= 0:
            raise ValueError(f"timeout_s is seconds, 0 or more, or None to wait for ever, not {timeout_s!r}")
        return Lock(self.kv, name, ttl_s=ttl_s, value=value_bytes(value), timeout_s=timeout_s)

    async def holder(self, name: str) -> Found | None:
        """The key of a lock's holder, or None.  Its `value` is the holder's, and its `revision` the fencing token."""
        return await holder_of(self.kv, name)

    async def close(self) -> None:
        """Stop its consumers, and close all connections; `async with` does it.  Waiting calls raise Unreachable."""
        try:
            if self._stop_consumers:
                await self._stop_consumers(self)
        finally:
            await self._finish_and_close()

    async def _finish_and_close(self) -> None:
        try:
            if self.is_open and self._loop is asyncio.get_running_loop():
                work = asyncio.gather(*map(asyncio.wrap_future, self._finishing.copy()), return_exceptions=True)
                await self._cleanup.finish(work, _FINISH_S)
        finally:
            await self._close()

    async def _close(self) -> None:
        self._cancel_tasks()
        await super().close()
        while self._tasks:
            self._cancel_tasks()
            await asyncio.wait(self._tasks)

    def _reset(self) -> None:
        super()._reset()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._cleanup = Cleanup()
        self._finishing: set[Future[None]] = set()
        self._copies: dict[str, Any] = {}
        """The local copies of replicated objects, by prefix (replicated/following/local_copy.py)."""
        self._feeds: dict[str, Any] = {}
        """What tells watched queries of changes, by prefix (replicated/following/change_feed.py)."""

    def _spawn(self, work: Coroutine[Any, Any, T], context: Context | None = None) -> asyncio.Task[T]:
        """Start a task that `close` cancels.  It may outlive its caller, so by default its context is empty."""
        task = self._loop.create_task(work, context=context or Context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _cancel_tasks(self) -> None:
        self._forget_closed_loop()
        for task in self._tasks:
            if not task.cancelling():
                task.cancel()
