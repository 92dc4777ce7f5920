"""Bounds the load of handlers that run on beyond their time limit, since Python cannot end a function.

The attempt of such an overdue handler has failed, but its thread still works. It goes through two phases:

1. At first, it may only be slow, and more work would make things worse (`may_end`). So this process does not run its
   item again, and if there are many such handlers, they take up the consumer's slots.
2. After HUNG_LIMITS times its time limit, it counts as hung. It then takes up no slot, and its item may run again.
   COPIES_MAX and HUNG_MAX keep the hung threads from piling up.

A job with a time limit is listed in the process's `timed_runs` for as long as its handler really runs. `copies_of`
looks there for the earlier attempts at an item.
"""

import os
from time import monotonic
from typing import Final

from quorate.internals import may_share_store
from quorate.replicated.workers.claim_sender import log
from quorate.replicated.workers.jobs import ClaimedJob
from transport.system.greenlets import original

HUNG_LIMITS: Final = 8
"""A handler counts as hung when it has run for so many time limits."""
HUNG_MAX: Final = 100
"""A consumer takes no items while so many of its handlers hang."""
COPIES_MAX: Final = 2
"""At most so many attempts at one item run in a process. A further attempt fails at once, with STILL_HUNG."""
STILL_HUNG: Final = "TimeoutError: two earlier attempts still hang in this process, beyond time_limit_s"


class TimedRuns:
    """The jobs with a time limit whose handlers are running in this process, even if that limit has passed.

    A retry looks here for earlier attempts at its item. A handler is normally at its job's own item. But a command
    handles several items in one commit, under the first one's job, and moves from item to item.
    """

    def __init__(self) -> None:
        self.clear()

    def __contains__(self, job: ClaimedJob) -> bool:
        return job in self._items

    def clear(self) -> None:
        """Forget all jobs. The lock is new too, because in a forked child, a thread of the parent may have held it."""
        self._lock = original("_thread", "RLock")()  # Real threads share it, so it must not be gevent's patched lock.
        self._items: dict[ClaimedJob, str] = {}
        """The id of the item that each job's handler is at. `_jobs` is the same the other way round."""
        self._jobs: dict[str, tuple[ClaimedJob, ...]] = {}

    def at(self, item_id: str) -> tuple[ClaimedJob, ...]:
        """The jobs whose handlers are at this item."""
        return self._jobs.get(item_id, ())

    def add(self, job: ClaimedJob) -> None:
        """Note that a handler begins."""
        with self._lock:
            self._list_under(job, job.item_id)

    def move(self, job: ClaimedJob, item_id: str) -> None:
        """Note that a command goes on to another item of its commit."""
        with self._lock:
            if job in self._items:
                self._list_under(job, item_id)

    def discard(self, job: ClaimedJob) -> None:
        """Note that a handler has ended."""
        with self._lock:
            if job in self._items:
                self._leave(job, self._items.pop(job))

    def _list_under(self, job: ClaimedJob, item_id: str) -> None:
        """List a job under this item, and no longer under its previous one. The caller holds the lock."""
        before = self._items.get(job)
        if before == item_id:
            return
        self._items[job] = item_id
        self._jobs[item_id] = (*self.at(item_id), job)  # A new tuple, so that `at` needs no lock.
        if before is not None:
            self._leave(job, before)

    def _leave(self, job: ClaimedJob, item_id: str) -> None:
        others = tuple(other for other in self._jobs[item_id] if other is not job)
        if others:
            self._jobs[item_id] = others
        else:
            del self._jobs[item_id]


timed_runs: Final = TimedRuns()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=timed_runs.clear)


class OverdueHandlers:
    """The overdue handlers of one consumer."""

    def __init__(self, queue: str, concurrency: int) -> None:
        self._queue, self._concurrency = queue, concurrency
        self._jobs: list[ClaimedJob] = []
        """The jobs that have passed their time limit. `is_full` drops those whose handlers have ended since."""
        self._was_full = False

    def add(self, job: ClaimedJob) -> None:
        """Note a job that has just passed its limit."""
        self._jobs.append(job)

    def slots(self) -> int:
        """How many of the consumer's slots the overdue handlers take up, apart from those that hang.

        The first `concurrency` of them take none, so that a few slow jobs do not hold up the queue.
        """
        return max(0, sum(map(may_end, self._jobs)) - self._concurrency) if self._jobs else 0

    def queues(self) -> set[str]:
        """The queues of the overdue handlers that may take up slots."""
        return {job.queue for job in self._jobs if may_end(job)}

    def is_full(self) -> bool:
        """Whether so many handlers hang that the consumer must take no items. This logs an error when that begins."""
        if not self._jobs:
            return False
        self._jobs = [job for job in self._jobs if job in timed_runs]
        is_full = sum(map(_is_hung, self._jobs)) >= HUNG_MAX
        if is_full and not self._was_full:
            log.error(
                "a consumer of %s is not taking items, because %d of its functions hang. Restart its process",
                self._queue,
                HUNG_MAX,
            )
        self._was_full = is_full
        return is_full


def copies_of(job: ClaimedJob) -> list[ClaimedJob]:
    """The earlier attempts at its item that still run, under any consumer of this process."""
    alike = timed_runs.at(job.item_id)
    # The same id in another cluster is another item.
    return [run for run in alike if may_share_store(run.client, job.client)] if alike else []


def are_too_many(copies: list[ClaimedJob], job: ClaimedJob) -> bool:
    """Whether a job has so many hung copies that it must fail instead of running beside them."""
    # Different items that were appended with the same `key=` are copies of each other too. But they do not count here,
    # because two hung attempts would then block that key for good.
    return sum(not _is_other_job_of_key(run, job) for run in copies) >= COPIES_MAX


def _is_other_job_of_key(run: ClaimedJob, job: ClaimedJob) -> bool:
    """Whether `run`, one of the job's copies, is for another item that was appended with the same `key=`.

    Such items have the same `item_id`, but each has its own `place` in the queue. A copy with a different `item_id` is
    a command that began with another item, and has since moved on to this one in the same commit.
    """
    return run.item_id == job.item_id and run.item_name.place != job.item_name.place


def may_end(job: ClaimedJob) -> bool:
    """Whether its handler still runs, and is worth waiting for."""
    return job in timed_runs and not _is_hung(job)


def _is_hung(job: ClaimedJob) -> bool:
    limit_s = job.deadline - job.began_at
    return monotonic() >= job.began_at + HUNG_LIMITS * limit_s
