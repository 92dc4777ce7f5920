"""Carries out the requests of a stream concurrently, and answers them in order.

The streams that renew leases (keys.py) and create watches (watch.py) use this.  One at a time, each of their requests
would wait for a round trip to a majority, and a stream would manage only a few hundred a second.

A stream can always have one request in progress. Each further one needs a slot, which all streams share, and the stream
is not read while it cannot get one.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from typing import Any, Final

from actors.edge.gateway.admission.budget import Slots

_ITEMS_PER_YIELD: Final = 256
"""Requests that one stream begins, and results that it yields, before it lets other tasks run."""
_STREAMS: Final = 4
"""It takes this many streams to fill all slots, so a stream whose client reads nothing leaves room for the others."""


class Pipeline:
    """The streams of one method.  Each may have one request in progress, and all together `ahead_max` more."""

    def __init__(self, ahead_max: int) -> None:
        self._ahead_max = ahead_max
        self._slots = Slots()

    async def results[Request, Result](
        self, client: str, requests: AsyncIterator[Request], handle: Callable[[Request], Coroutine[Any, Any, Result]]
    ) -> AsyncGenerator[Result]:
        """Run `handle` for each request of a stream, and yield the results in the order of the requests.

        If a request fails, its error is raised after the results before it, and ends the stream.
        client: the name under which the stream's slots are counted.
        """
        # `read` starts a task for each request, and the loop below yields their results.  `begun` has the tasks whose
        # result is not taken yet, and all but the first hold a slot.  Each side wakes the other with an event.
        begun: deque[asyncio.Task[Result]] = deque()
        has_begun, has_ended = asyncio.Event(), asyncio.Event()

        async def read() -> None:
            number = 0
            async for request in requests:
                while begun and not self._take_slot(client, len(begun)):
                    has_ended.clear()
                    await has_ended.wait()
                begun.append(asyncio.create_task(handle(request)))
                has_begun.set()
                if (number := number + 1) % _ITEMS_PER_YIELD == 0:
                    await asyncio.sleep(0)

        reading = asyncio.create_task(read())
        reading.add_done_callback(lambda _: has_begun.set())
        number = 0
        try:
            while begun or not reading.done():
                if not begun:
                    has_begun.clear()
                    await has_begun.wait()
                    continue
                yield await begun[0]
                begun.popleft()
                if begun:
                    # The next task has become the first, which needs no slot.
                    self._slots.release(client)
                has_ended.set()
                if (number := number + 1) % _ITEMS_PER_YIELD == 0:
                    await asyncio.sleep(0)
            # This raises if the requests could not be read.
            reading.result()
        finally:
            self._slots.release(client, max(0, len(begun) - 1))
            for task in (reading, *begun):
                if not task.cancel() and not task.cancelled():
                    task.exception()  # or asyncio logs an error that no client waits for

    def _take_slot(self, client: str, own: int) -> bool:
        """Take a slot for a stream that has `own` requests in progress.  Returns False if it has to wait."""
        return own <= self._ahead_max // _STREAMS and self._slots.take(client, self._ahead_max)
