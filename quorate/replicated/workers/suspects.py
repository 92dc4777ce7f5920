"""Finds out which item has killed its process, without dead-lettering the items that only ran beside it.

Suppose that a process dies with ten jobs, because one of them has used up its memory. All ten claims run out, so all
ten items are lost, and nothing says which one is to blame. With `attempts=3`, the guilty item goes through this:

1. A consumer claims it again. Its first loss counts as a plain failure, as it does for the other nine.
2. Its second attempt kills a process too. It is now a suspect, and so are the items that were lost with it again. The
   next consumer parks each suspect until `JobQuarantine` lets it run alone.
3. The innocent suspects then succeed. The guilty one has its last attempt, so the consumer first puts a key into the
   store, the item's *poison flag*. The flag is removed before the claim ends, but the process dies first.
4. The next consumer finds the flag, which proves that the item was alone when it was lost. It dead-letters the item.

The consumer (consumers.py) provides the slot in which a suspect runs, and claims.py makes the requests for the flag.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from enum import Enum, auto
from math import inf
from time import monotonic
from typing import Final

from quorate.memory import AsyncMemoryClient
from quorate.replicated.workers.claim_sender import log
from quorate.replicated.workers.claims import POLL_S, Claims
from quorate.replicated.workers.failures import RetryPolicy, unless_replaced
from quorate.replicated.workers.jobs import ClaimedJob
from storage.kv.messages.claim_protocol import ClaimOutcome

ALONE_S: Final = 30.0
"""A suspect waits up to so long for the other jobs to end. Once it runs, no new job begins for up to as long."""
_HUNG_AFTER_S: Final = 600.0
"""A suspect that has run for so long counts as hung, and no longer holds up the next suspect."""
LOST: Final = "its claim ran out: the consumer died, was cut off, or stood still or held the GIL for longer than ttl_s"


class LossVerdict(Enum):
    """What becomes of an item whose last claim has run out."""

    EXCUSED = auto()
    """An outage explains the loss. The item runs as usual, and the loss costs it nothing."""
    FAILED = auto()
    """The loss is a failed attempt, so the item is retried later or dead-lettered."""
    SUSPECT = auto()
    """The item has to run alone."""


class LostItems:
    """The steps that one consumer takes for a lost item: `judge`, and for a suspect `pause` and `retake`."""

    def __init__(self, claims: Claims, retries: RetryPolicy) -> None:
        self._claims, self._retries = claims, retries

    async def judge(self, job: ClaimedJob) -> LossVerdict:
        """Decide about a lost item, and remove its poison flag if an outage makes that worthless."""
        claims = self._claims
        was_alone = self._retries.is_last(job) and await claims.take_over_poison_flag(job)
        if claims.has_seen_outage():
            if was_alone:
                await claims.clear_poison_flag(job)
            return LossVerdict.EXCUSED
        if was_alone or not self._retries.is_suspect(job):
            return LossVerdict.FAILED
        return LossVerdict.SUSPECT

    async def pause(self, suspect: ClaimedJob) -> None:
        """Wait as long as the suspect would have waited for a retry."""
        # This pause is in real time, which a test with a store in memory must not have to wait for.
        is_in_memory = isinstance(self._claims.client, AsyncMemoryClient)
        pause_s = 0 if is_in_memory else self._retries.pause_s(suspect)
        log.warning(
            "%s will run alone in its process after %.3g s%s, because %s",
            self._claims.label(suspect),
            pause_s,
            unless_replaced(suspect),
            LOST,
        )
        suspect.unload()
        await asyncio.sleep(pause_s)

    async def retake(self, suspect: ClaimedJob, among: int) -> ClaimedJob | None:
        """Count a suspect's loss by ending its claim, and claim the same item again, in one request.

        The loss is counted only when the suspect may run, because a death of the process while it waits must cost it
        nothing.

        among: How many items to claim. A claim cannot name its item, but the item keeps its place in the queue, so it
            is almost surely among the first few. The others go back. The result is None if it was not among them.
        """
        claims = self._claims
        # Its last attempt is not used up here, because only a loss that it suffers alone may dead-letter it.
        suspect.ending = ClaimOutcome(suspect.claim, "give_back" if self._retries.is_last(suspect) else "retry")
        jobs = await claims.exchange([suspect], claims.new_tokens(among, suspect.queue))
        same = next((job for job in jobs if job.item_id == suspect.item_id), None)
        if others := [job for job in jobs if job is not same]:
            await claims.exchange(others)
        return same


class JobQuarantine:
    """Lets suspects run alone, one after another. It serves all consumers of the process, whatever their threads."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Begin without consumers, as a forked child does."""
        self.consumers: set[Claims] = set()
        """The claims of each running consumer, which show what other jobs there are."""
        self._line: list[ClaimedJob] = []
        """The suspects that wait to run alone or are doing so, in order."""
        self._closed_until = -inf
        """Until when consumers take no new items, so that the first suspect can be alone."""

    def is_closed(self) -> bool:
        """Whether consumers must take no items."""
        return bool(self._line) and monotonic() < self._closed_until

    @asynccontextmanager
    async def alone(self, job: ClaimedJob) -> AsyncIterator[None]:
        """Wait until the suspect is first in line and no other job runs, and keep others out during the `with` block.

        Every wait has a bound, because jobs may hang or wait for each other.
        """
        self._line.append(job)
        try:
            while not self._is_first(job):  # noqa: ASYNC110 - the others may be on other loops
                await asyncio.sleep(POLL_S)
            end = monotonic() + ALONE_S
            # Keep new jobs out beyond the end of this wait, so that none slips in before the suspect begins.
            self._closed_until = end + ALONE_S
            while self._has_company() and monotonic() < end:  # noqa: ASYNC110 - as above
                await asyncio.sleep(POLL_S)
            job.began_at = monotonic()  # From now on, `_is_first` can find that it hangs.
            self._closed_until = monotonic() + ALONE_S
            yield
        finally:
            self._line.remove(job)

    def _is_first(self, job: ClaimedJob) -> bool:
        """Whether no suspect is ahead of this one in the line, except for those that hang."""
        # `began_at` is infinite until a suspect begins to run, so one that still waits never counts as hung.
        not_hung = (suspect for suspect in self._line.copy() if monotonic() < suspect.began_at + _HUNG_AFTER_S)
        return next(not_hung) is job

    def _has_company(self) -> bool:
        """Whether another job runs or is about to. One that has run for longer than ALONE_S is not waited for.

        Waiting suspects are parked, so they count neither themselves nor each other.
        """
        since = monotonic() - ALONE_S
        jobs = (job for claims in self.consumers.copy() for job in claims.tokens.copy().values())
        # None stands for a token whose request is under way, and may bring an item. A job that has yet to begin counts
        # too, because its `began_at` is infinite.
        return any(job is None or (job.state != "parked" and job.began_at > since) for job in jobs)


quarantine: Final = JobQuarantine()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=quarantine.clear)
