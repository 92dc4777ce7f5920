"""`LoopBatcher`: gathers the calls that the tasks of one event loop make through `.aio`.

Suppose that a `gather` makes 300 calls:

1. Each task puts its call into the queue, and awaits a future (`join`). The first finds the permit free (batchers.py),
   and starts a task as the driver.
2. The driver gets to run once all 300 have joined. It settles a batch of BATCH_CALLS_MAX (256) calls, which resolves
   their futures, and then one with the other 44 (`_drive`). With the queue empty, it returns the permit and ends.

No task has a timer of its own. One timer rings while any call is open (`_tick`), lets late calls time out, and starts
a new driver if the permit of the old one has expired.
"""

import asyncio
from time import monotonic
from types import MethodType
from typing import ClassVar, Final

from quorate.replicated.calls.batchers import BATCH_CALLS_MAX, TICK_S, BaseBatcher, blame
from quorate.replicated.calls.call import MethodCall
from quorate.replicated.calls.fetcher import InstanceCache
from quorate.replicated.calls.links import LoopLink
from quorate.replicated.calls.obstacles import Obstacles
from quorate.sync_client import AnyClient
from transport.client.errors import ClientError

LONG_CALLS_MAX: Final = 16
"""So many long calls of an event loop can have a thread at the same time."""


class LoopBatcher(BaseBatcher):
    """The batcher of the tasks of one event loop.

    Their calls share the batcher's clock, which stands still while a method runs, because that blocks all of them.
    """

    BUSY_INSTANCES_MAX: ClassVar = 4
    """With more busy instances of a class, mixed batches get more done (mixed_batches.py)."""

    def __init__(self, scope: str, timeout_s: float, obstacles: Obstacles, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(scope, timeout_s, obstacles)
        self.long_calls = asyncio.Semaphore(LONG_CALLS_MAX)
        """Limits how many long calls have a thread at once. The runner takes it."""
        self.open_calls: dict[MethodCall, None] = {}
        """The calls whose tasks wait, oldest first."""
        self.fast_fetches = 0
        """How many queries wait for a fetch of their own, without a batch."""
        self._loop = loop
        self._drivers: set[asyncio.Task[None]] = set()
        """Keeps the drivers' tasks alive, because a loop has only weak references to them."""
        self._next_tick = 0.0
        """From this time on, the latest timer is about to ring or has rung, so that a new one is needed."""

    @property
    def is_crowded(self) -> bool:
        """Whether other tasks wait already, so that a query had better share its fetch with theirs."""
        return bool(self.open_calls or self.fast_fetches)

    def join(self, client: AnyClient, call: MethodCall) -> asyncio.Future[None]:
        """Queue a call; the future is done when it has an ending. Its task then takes it out of `open_calls`."""
        ended: asyncio.Future[None] = self._loop.create_future()
        call.wake = MethodType(_resolve, ended)  # one object, where a closure has three
        self.open_calls[call] = None
        self.queue.append(call)
        if self.free_permit:
            self.start_driver(client)
        if call.began >= self._next_tick:
            self._tick_soon(client)
        return ended

    def start_driver(self, client: AnyClient) -> None:
        """Start a task that drives, if calls wait and the permit is free or has expired."""
        cache = self.take_permit() if self.queue else None
        if cache:
            self._drivers = {task for task in self._drivers if not task.done()}
            self._drivers.add(self._loop.create_task(self._drive(client, cache), name="quorate calls"))

    async def _drive(self, client: AnyClient, cache: InstanceCache) -> None:
        """Run batches in a task of the batcher's own, until no call waits or the permit has been taken over."""
        calls: list[MethodCall] = []
        try:
            while self.next_batch(cache, calls):
                began = self.clock.now()
                await self.new_batch(client, LoopLink(client, calls), cache, calls).settle()
                self.step_back_in(cache)
                # A batch counts as busy if it was full. But if it has failed, its time was lost to an outage, and
                # has to count towards the timeouts.
                is_busy = len(calls) == BATCH_CALLS_MAX and not isinstance(calls[-1].ending, ClientError)
                calls.clear()  # Each call is then freed as its task makes the next, and the garbage collector rests.
                await asyncio.sleep(0)  # lets the callers that were just answered join the next batch
                if is_busy and self.current_cache is cache:
                    # The batcher works at full speed, so this batch's time does not count towards the timeouts of the
                    # waiting calls. Otherwise a large `gather` would fail only because of its own length.
                    self.clock.set_back(began)
                calls = []
            self.return_permit(cache, is_intact=True)
        except GeneratorExit:
            raise  # The loop has gone, and its tasks cannot be woken.
        except BaseException as error:
            self.clock.resume()  # The exception may have left the clock stopped for a method's run.
            # Unlike a thread, this task raises the exceptions that are meant to stop the loop or the task. If the loop
            # goes on, the next tick starts a new driver. Any other exception goes to a call, as it would without
            # batches.
            is_for_loop = isinstance(error, KeyboardInterrupt | SystemExit | asyncio.CancelledError)
            is_blamed = not is_for_loop and blame([*calls, *self.queue], error)
            self.step_back_in(cache)
            self.requeue(calls)
            self.return_permit(cache, is_intact=False)
            if not is_blamed:
                raise
            self.start_driver(client)

    def _tick_soon(self, client: AnyClient) -> None:
        self._next_tick = monotonic() + 0.9 * TICK_S  # A timer may ring a little early, and must still set the next.
        self._loop.call_later(TICK_S, self._tick, client)

    def _tick(self, client: AnyClient) -> None:
        """Replace a driver whose permit has expired, and let the older calls time out or leave their batch.

        This one timer does for all tasks what each thread does for itself (thread_batcher.py).
        """
        if self.open_calls and monotonic() >= self._next_tick:
            self._tick_soon(client)
        self.expire_waiting_batches()
        self.start_driver(client)
        for call in self.open_calls:
            # A review does nothing in the first half of a call's time, and the calls after this one are younger still.
            if call.time_left > call.timeout_s / 2:
                break
            call.review()


def _resolve(future: asyncio.Future[None]) -> None:
    # A signal's handler can cancel the future at any line, also right after a test of `done()`.
    try:  # noqa: SIM105 - every call passes here, and `suppress` is slow
        future.set_result(None)
    except asyncio.InvalidStateError:
        pass
