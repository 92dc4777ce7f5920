"""`Cleanup`, which gives back what a client's callers have held: locks, positions in their queues, leases and claims.

A cancelled task cannot reliably do that itself. Under anyio, each of its later awaits is cancelled too, and the client
never sends a call that is cancelled while it waits to be sent. So each release runs in a task of its own, which the
caller only waits for.

Before a client closes, `Cleanup.finish` waits a moment for three things:

- the releases under way, which `start` has begun;
- the tasks that have called `hold`, were cancelled, and are about to release;
- the tasks inside `waiting`, such as those in the queue of a lock. `finish` cancels their wait, so that they leave the
  queue while the client still works.
"""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

from transport.client.errors import Unreachable


class _Waiter(NamedTuple):
    """A task inside `Cleanup.waiting`, such as one in the queue of a lock."""

    scope: asyncio.Timeout
    """A timeout without a deadline. `finish` makes it expire, which cancels the wait but not the whole task."""
    has_left: asyncio.Future[None]
    """It is done when the task has left `waiting`, and so has begun its releases."""
    is_closed: asyncio.Event
    """`finish` sets it at its end, and only then does the task go on."""


class Cleanup:
    """The releases of one client that are under way or still to come.  Use it on the client's loop."""

    def __init__(self) -> None:
        self._releases: set[asyncio.Task[Any]] = set()
        self._holders: dict[asyncio.Future[None], asyncio.Task[Any]] = {}
        """The task behind each unfinished future of `hold`."""
        self._waiters: set[_Waiter] = set()

    def start[T](self, release: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a release in a task of its own, with the caller's context.  Wait for it with `outcome`, or not at all."""
        task = asyncio.create_task(release)
        self._releases.add(task)
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._releases.discard(task)
        if not task.cancelled():
            task.exception()  # Its caller may be gone, and asyncio warns about an exception that nobody has looked at.

    def hold(self) -> asyncio.Future[None]:
        """Note that the current task holds something, until it completes the returned future."""
        has_left = asyncio.get_running_loop().create_future()
        if task := asyncio.current_task():
            self._holders[has_left] = task
            has_left.add_done_callback(self._holders.pop)
        return has_left

    @asynccontextmanager
    async def waiting(self) -> AsyncIterator[None]:
        """Mark a `with` block as a wait that closing the client ends. In that case, it raises Unreachable."""
        waiter = _Waiter(asyncio.timeout(None), asyncio.get_running_loop().create_future(), asyncio.Event())
        self._waiters.add(waiter)
        try:
            async with waiter.scope:
                yield
            return
        except TimeoutError:
            if not waiter.scope.expired():
                raise  # This timeout is the body's own, and does not come from `finish`.
        finally:
            self._waiters.discard(waiter)
            waiter.has_left.set_result(None)
        # `finish` has cancelled the wait. We raise only when it is done, because a caller that still found its client
        # open would queue again.
        await waiter.is_closed.wait()
        raise Unreachable("the client was closed")

    async def finish(self, other_work: asyncio.Future[Any], timeout_s: float) -> None:
        """Before a close, end the waiters, and wait up to `timeout_s` for the releases and for `other_work`.

        If the closing task is cancelled, we still wait, and raise the cancellation afterwards.
        """
        now = asyncio.get_running_loop().time
        deadline, waiters = now() + timeout_s, [*self._waiters]
        for waiter in waiters:
            if not waiter.scope.expired():
                waiter.scope.reschedule(now())
        work = [other_work, *(waiter.has_left for waiter in waiters)]
        cancellation = None
        while now() < deadline:
            # A waiter or a holder that leaves may start a further release, so we look again after each wait.
            pending = [future for future in (*work, *self._due()) if not future.done()]
            if not pending:
                break
            try:
                await asyncio.wait(pending, timeout=deadline - now())
            except asyncio.CancelledError as error:
                cancellation = error
        for waiter in waiters:
            waiter.is_closed.set()
        if cancellation:
            raise cancellation

    def _due(self) -> list[asyncio.Future[Any]]:
        """Return the releases under way, and the futures of the cancelled holders, which are about to release.

        A holder that was not cancelled still works, so its lock must stay. The task that closes the client is left out
        too, because it would wait for itself.
        """
        closer = asyncio.current_task()
        leaving = (left for left, task in self._holders.items() if task.cancelling() and task is not closer)
        return [*self._releases, *leaving]


_WITHOUT_CLIENT: Final = Cleanup()


def cleanup_of(machine: object) -> Cleanup:
    """Return a client's `Cleanup`.

    `machine` may also be something else that takes commands, such as a `Node`. All of those share one `Cleanup`, which
    nobody finishes. It only holds their releases, because asyncio keeps no strong reference to a task.
    """
    return getattr(machine, "_cleanup", _WITHOUT_CLIENT)


async def outcome[T](task: asyncio.Task[T]) -> T:
    """Wait for a task's result, and let the task go on if the caller is cancelled.

    `asyncio.shield` would do that too, but it may log a later failure of the task.
    """
    await asyncio.wait([task])
    return task.result()
