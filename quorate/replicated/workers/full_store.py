"""Parks the jobs that a full store has refused.

If such an item were given back at once, it would be claimed again at once, ahead of the items that could free room. So
the consumer (consumers.py) parks the job, and goes on with other items. After a pause, all refused items go back to
their queue together, which costs them no attempt.
"""

import asyncio
from collections.abc import Callable, Coroutine
from math import inf
from time import monotonic
from typing import Any, Final

from quorate.replicated.workers.claim_sender import log
from quorate.replicated.workers.claims import Claims
from quorate.replicated.workers.jobs import ClaimedJob
from storage.kv.messages.claim_protocol import CLAIMS_MAX

_PARKED_MAX: Final = 2_000
_FULL_FIRST_S: Final = 1.0
_FULL_MAX_S: Final = 30.0
"""The pause doubles from `_FULL_FIRST_S` up to this, for as long as the store keeps refusing jobs."""


class RefusedJobs:
    """The refused jobs of one consumer.

    start_chore: Starts a task that the consumer's stop cancels. The stop then gives the parked items back itself.
    """

    def __init__(self, claims: Claims, start_chore: Callable[[Coroutine[Any, Any, None]], object]) -> None:
        self._claims, self._start_chore = claims, start_chore
        self._jobs: list[ClaimedJob] = []
        self._refused_at, self._pause_s = -inf, _FULL_FIRST_S

    def is_full(self) -> bool:
        """Whether so many jobs are parked that the consumer must take no more items."""
        return len(self._jobs) >= _PARKED_MAX

    def park(self, job: ClaimedJob) -> None:
        """Keep a job's claim during a pause."""
        # A store that stays full refuses its items again after each pause. So if nothing was refused for twice the
        # longest pause, the store has had room in between.
        is_new_shortage = monotonic() > self._refused_at + 2 * _FULL_MAX_S
        if is_new_shortage:
            self._pause_s = _FULL_FIRST_S
        if not self._jobs:
            log.warning(
                "items of %s are waiting because the store is full. This does not count as a failed attempt",
                self._claims.queue,
            )
            self._start_chore(self._give_back_later())
        job.end()  # The handler's further calls fail, if it has left a thread or a task behind.
        job.unload()  # Only the claim is needed from now on, and not the item's value.
        job.note("park")
        self._refused_at = monotonic()
        self._jobs.append(job)

    async def _give_back_later(self) -> None:
        """Give all parked items back, once no job has been refused for a whole pause.

        Each refusal begins the pause anew, so that all other items in the queue have been tried by then.
        """
        latest = monotonic() + 10 * _FULL_MAX_S  # Steady refusals must not keep the first jobs parked for ever.
        while (left_s := min(self._refused_at + self._pause_s, latest) - monotonic()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(left_s)
        jobs, self._jobs = self._jobs, []
        self._pause_s = min(2 * self._pause_s, _FULL_MAX_S)
        for first in range(0, len(jobs), CLAIMS_MAX):  # One request can end only so many claims.
            await self._claims.exchange(jobs[first : first + CLAIMS_MAX])
