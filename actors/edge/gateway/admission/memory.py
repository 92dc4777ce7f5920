"""Calls wait here for their part of the memory budget, and clients that stop reading are dropped.

budget.py decides who gets memory, and never waits.  This file adds the waiting: a call with a request of 1 MiB awaits
`MemoryReservation.wait(1 << 20)` before it reads the request.  An answer holds its memory until the client has read
it, so `ClientMemory.send` watches the client meanwhile.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Protocol, Self

from actors.edge.gateway.admission.budget import FREE_BYTES, ClientMemoryBudget, MemoryPool
from transport.liveness import STALL_CHECK_S, Stall
from transport.telemetry.logs import logger
from transport.util.text import escaped

log = logger("quorate.gateway")


class MemoryReservation:
    """One call's bytes in a pool of the budget, such as that for answers.

    A `with` block releases them at its end.  `_granted` is created only when the reservation has to wait.
    """

    __slots__ = ("_client", "_granted", "_pool")

    def __init__(self, pool: MemoryPool[MemoryReservation], client: Hashable) -> None:
        self._pool = pool
        self._client = client

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def release(self) -> None:
        """Give the bytes back."""
        self._pool.release(self)
        self._wake()

    def take(self, size: int) -> bool:
        """Hold `size` bytes instead of what was held before.  Returns False, and holds none, if that would need a wait.

        Up to FREE_BYTES are always allowed and not counted, because the limit on the number of calls bounds their sum.
        """
        is_taken = self._pool.take(self, self._client, size if size > FREE_BYTES else 0)
        self._wake()
        return is_taken

    async def wait(self, size: int) -> None:
        """Hold `size` bytes, as soon as there is room."""
        if not self.take(size):
            self._granted = asyncio.Event()
            self._pool.enqueue(self, self._client, size)
            self._wake()
            await self._granted.wait()

    async def read[T](self, read: Callable[[], Awaitable[T]], size_of: Callable[[T], int]) -> T:
        """Call `read`, and reserve the size of its result.

        If there is no room, the result is dropped, and read again after the wait.  A waiting call thus holds no memory.
        """
        while True:
            result = await read()
            size = size_of(result)
            if self.take(size):
                return result
            del result
            await self.wait(size)

    def _wake(self) -> None:
        if self._pool.waiting:
            for reservation in self._pool.grant():
                reservation._granted.set()


class ResponseReader(Protocol):
    """The client's end of a call."""

    def taken(self) -> object:
        """A value that changes whenever the client takes bytes."""

    def drop(self) -> str:
        """End the call.  Returns the client's host."""


class ClientMemory:
    """The budget of one server, and the readers that it waits for."""

    def __init__(self) -> None:
        self.budget: ClientMemoryBudget[MemoryReservation] = ClientMemoryBudget()
        self._readers: dict[ResponseReader, tuple[Hashable, Stall]] = {}
        """For each answer that is being sent, its client, and a `Stall` that knows when the client last read a byte."""
        self._timer: asyncio.TimerHandle | None = None

    async def send(self, client: Hashable, reader: ResponseReader, sending: Awaitable[None]) -> None:
        """Wait for `sending`, and drop the reader if it stalls meanwhile."""
        self._readers[reader] = client, Stall()
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(STALL_CHECK_S, self._drop_stalled)
        try:
            await sending
        except ConnectionError as error:
            # The traceback's stack frames refer to the answer.  They may be in a reference cycle, which would keep the
            # answer in memory until the next full garbage collection, and those are rare.
            raise error.with_traceback(None) from None
        finally:
            self._readers.pop(reader, None)

    def _drop_stalled(self) -> None:
        """Drop the clients that have read nothing for too long.  The limit is shorter while others wait for memory."""
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(STALL_CHECK_S, self._drop_stalled) if self._readers else None
        now, is_crowded = loop.time(), bool(self.budget.answers.waiting)
        dropped = {}
        for reader, (client, stall) in [*self._readers.items()]:
            if stall.is_over_limit(now, reader.taken(), is_crowded=is_crowded):
                del self._readers[reader]
                host = reader.drop()
                name = host if host == client else f"{client} at {host}"
                dropped[name] = now - stall.since  # A client gets one line, however many calls it has.
        for name, stalled_s in dropped.items():
            log.warning(
                "dropped the client %s, because it has not read any of its response for %.0f s",
                escaped(name),
                stalled_s,
            )
