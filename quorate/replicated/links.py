"""`Link`: how a batch reaches the cluster, from a task or from a thread."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from functools import partial
from typing import Any, Protocol, TypeVar

from quorate.client import Client
from quorate.internals import has_own_server, read_own, read_own_blocking, timeout_of
from quorate.key_value import result_of
from quorate.sync_client import SyncClient
from transport.client.errors import BadRequest, OutcomeUnknown, Refused
from transport.frozen_texts import NOT_A_COMMAND

T = TypeVar("T")


class Link(Protocol):
    """The way to the cluster."""

    async def read(self, query: bytes) -> bytes:
        """The linearizable answer to a query."""

    def has_own_server(self) -> bool:
        """Whether there is a server on this host."""

    async def read_own(self, query: bytes, consistency: str) -> bytes | None:
        """The answer of that server; None if it gives none soon."""

    async def propose(self, command: bytes) -> bytes:
        """The result of a command."""

    async def sleep(self, seconds: float) -> None:
        """Let time pass."""


class LoopLink:
    """A link that never blocks the running loop."""

    def __init__(self, client: Client | SyncClient) -> None:
        self._client = client

    async def read(self, query: bytes) -> bytes:
        """The linearizable answer to a query."""
        if isinstance(self._client, SyncClient):
            return await asyncio.to_thread(self._client.read, query)
        return await self._client.read(query)

    def has_own_server(self) -> bool:
        """Whether there is a server on this host."""
        return has_own_server(self._client)

    async def read_own(self, query: bytes, consistency: str) -> bytes | None:
        """The answer of that server; None if it gives none soon."""
        if isinstance(self._client, SyncClient):
            return await asyncio.to_thread(read_own_blocking, self._client, query, consistency)
        return await read_own(self._client, query, consistency)

    async def propose(self, command: bytes) -> bytes:
        """The result of a command."""
        if isinstance(self._client, SyncClient):
            return await asyncio.to_thread(self._client.propose, command)
        return await self._client.propose(command)

    async def sleep(self, seconds: float) -> None:
        """Let time pass."""
        await asyncio.sleep(seconds)


class BlockingLink:
    """A link whose coroutines block their thread, and so end in one step."""

    def __init__(
        self,
        client: Client | SyncClient,
        read: Callable[[bytes], bytes],
        propose: Callable[[bytes], bytes],
        read_own: Callable[[bytes, str], bytes | None],
    ) -> None:
        self._client, self._read, self._propose, self._read_own = client, read, propose, read_own

    async def read(self, query: bytes) -> bytes:
        """The linearizable answer to a query."""
        return self._read(query)

    def has_own_server(self) -> bool:
        """Whether there is a server on this host."""
        return has_own_server(self._client)

    async def read_own(self, query: bytes, consistency: str) -> bytes | None:
        """The answer of that server; None if it gives none soon."""
        return self._read_own(query, consistency)

    async def propose(self, command: bytes) -> bytes:
        """The result of a command."""
        return self._propose(command)

    async def sleep(self, seconds: float) -> None:
        """Let time pass."""
        time.sleep(seconds)  # noqa: ASYNC251 - no event loop runs this


def blocking_link(client: SyncClient) -> Link:
    """A link that blocks the thread which uses it."""
    return BlockingLink(client, client.read, client.propose, partial(read_own_blocking, client))


def link_for_thread(client: Client | SyncClient, loop: asyncio.AbstractEventLoop) -> Link:
    """A link that blocks a thread other than that of `loop`."""
    if isinstance(client, SyncClient):
        return blocking_link(client)

    def wait(request: Coroutine[Any, Any, T]) -> T:
        try:
            return asyncio.run_coroutine_threadsafe(request, loop).result(2 * timeout_of(client) + 1)
        except (TimeoutError, RuntimeError, CancelledError):
            raise OutcomeUnknown("the event loop of this call has stopped: it may have been applied or not") from None

    return BlockingLink(
        client,
        lambda query: wait(client.read(query)),
        lambda command: wait(client.propose(command)),
        lambda query, consistency: wait(read_own(client, query, consistency)),
    )


def decoded(result: bytes, kind: Any) -> Any:
    """The answer to a fetch or a commit, which must be of this kind."""
    try:
        return result_of(result, kind)
    except BadRequest as error:
        if not str(error).startswith(NOT_A_COMMAND):
            raise
    raise Refused("replicated classes need a cluster of level 3: upgrade every server, then see `quorate status`")
