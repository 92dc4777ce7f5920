"""Which jobs a consumer still takes while `quorate run` is stopping, and the program still serves its last requests.

`quorate run` kills the process at the end of a grace period, so a new job may be cut off, and is best left to another
replica. But one of the open web requests may wait for that job, and there may be no other replica. So the consumer
(consumers.py) asks `may_take` before each claim:

1. The policy first offers the oldest item to others, by leaving it alone for OFFER_S.
2. If the item is still there, nobody else takes items, so this consumer is needed.
3. A needed consumer takes items for as long as its recent jobs would still fit into the remaining time. Once the queue
   has been empty, the next item is offered again.
"""

import asyncio
from collections import deque
from time import monotonic
from typing import Final

from quorate.replicated.workers.claim_sender import RESEND_MAX_S
from quorate.replicated.workers.claims import Claims
from quorate.replicated.workers.stops import time_for_jobs_s
from transport.client.errors import ClientError

OFFER_S: Final = 0.5
"""Other consumers have so long to take an item."""
_RECENT: Final = 100
"""The lengths of so many jobs are remembered."""
_MARGIN: Final = 1.5
"""A new job is expected to take up to so many times as long as the slowest recent one."""


class DrainPolicy:
    """Decides for one consumer."""

    def __init__(self, claims: Claims) -> None:
        self._claims = claims
        self._lengths_s: deque[float] = deque(maxlen=_RECENT)
        self._has_backlog = True
        """True until the queue has been empty during the stop. Later items probably come from open requests."""
        self._has_others = False
        """Whether another consumer has been seen to take an item."""
        self._is_needed = False
        """Whether nobody took the last item that was offered."""

    def note_length(self, seconds: float) -> None:
        """Remember how long a job has taken."""
        self._lengths_s.append(seconds)

    async def may_take(self, *, was_empty: bool) -> bool:
        """Whether to take items now. If this offers an item first, it takes OFFER_S.

        was_empty: Whether the consumer has found the queue empty since the last call, and a new item has now woken it.
        """
        if was_empty:
            self._has_backlog = self._is_needed = False
        if not self._is_needed and self._has_time():
            try:
                await self._offer(was_empty=was_empty)
            except ClientError as error:
                self._claims.sender.report(error)
                await asyncio.sleep(RESEND_MAX_S)
        return self._is_needed and self._has_time()  # The offer has used up some of the time.

    async def _offer(self, *, was_empty: bool) -> None:
        """Leave the oldest item to others for a moment, and note whether one of them has taken it."""
        if oldest := await self._oldest():
            await asyncio.sleep(OFFER_S)
            self._is_needed = oldest == await self._oldest()
        # There are two signs of another consumer. The offered item has gone, or a new item has woken this consumer, and
        # was gone before it could be offered.
        if (oldest or was_empty) and not self._is_needed:
            self._has_others = True

    async def _oldest(self) -> str | None:
        """The key of the item that the consumer would claim next, or None if that item's queue is empty."""
        queues = self._claims.queues
        if queue := queues.peek():  # A consumer of all instances has many queues, and this is the next one.
            found = await self._claims.client.kv.list(queue, limit=1)
            if found.items:
                return found.items[0].key
            # Have the consumer wait for a new item, instead of asking about this empty queue again and again.
            queues.note_queue_state(queue, found.revision, is_drained=True)
        return None

    def _has_time(self) -> bool:
        """Whether a new job would end in `time_for_jobs_s`, which is the rest of the grace period without a reserve.

        Normally the slowest recent job must fit. But if an open request probably waits for the item, and no other
        consumer would take it, it is enough that the quickest would fit.
        """
        if self._has_backlog or self._has_others:
            # A job that has not begun has an infinite `began_at`, so it does not count.
            running_s = [monotonic() - job.began_at for job in self._claims.jobs() if not job.is_over]
            return _MARGIN * max([0, *self._lengths_s, *running_s]) < time_for_jobs_s()
        # The item is new, and no other consumer has been seen. So the job is worth the risk of being cut off.
        return min(self._lengths_s, default=0) < time_for_jobs_s()
