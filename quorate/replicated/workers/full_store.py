"""Parks the jobs that a full store has refused.

If such an item were given back at once, it would be claimed again at once, ahead of the items that could free room. So
the consumer (consumers.py) keeps its claim, goes on with other items, and gives all refused items back after a pause.
"""

from __future__ import annotations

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
"""The pause doubles up to this."""


class RefusedJobs:
    """The refused jobs of one consumer. start_chore: runs a coroutine until the consumer stops."""

    def __init__(self, claims: Claims, start_chore: Callable[[Coroutine[Any, Any, None]], object]) -> None:
        self._claims, self._start_chore = claims, start_chore
        self._jobs: list[ClaimedJob] = []
        self._refused_at, self._pause_s = -inf, _FULL_FIRST_S

    def is_full(self) -> bool:
        """Whether so many jobs are parked that the consumer must take no more items."""
        return len(self._jobs) >= _PARKED_MAX

    def park(self, job: ClaimedJob) -> None:
        """Keep a job's claim during a pause."""
        is_new_shortage = monotonic() > self._refused_at + 2 * _FULL_MAX_S
        if is_new_shortage:
            self._pause_s = _FULL_FIRST_S
        if not self._jobs:
            log.warning(
                "items of %s are waiting because the store is full. This does not count as a failed attempt",
                self._claims.queue,
            )
            self._start_chore(self._give_back_later())
        job.end()
        job.unload()
        job.note("park")
        self._refused_at = monotonic()
        self._jobs.append(job)

    async def _give_back_later(self) -> None:
        """Wait for a pause in which no more jobs were refused, so that all other items have had a turn."""
        latest = monotonic() + 10 * _FULL_MAX_S  # Steady refusals must not keep the first jobs parked for ever.
        while (left_s := min(self._refused_at + self._pause_s, latest) - monotonic()) > 0:  # noqa: ASYNC110 - it moves
            await asyncio.sleep(left_s)
        jobs, self._jobs = self._jobs, []
        self._pause_s = min(2 * self._pause_s, _FULL_MAX_S)
        for first in range(0, len(jobs), CLAIMS_MAX):
            await self._claims.exchange(jobs[first : first + CLAIMS_MAX])
