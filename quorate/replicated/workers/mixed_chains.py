"""`MixedChain`: one commit for a command's jobs of several instances, as when each of many tenants has one timer.

The chain is a mixed batch of its own (quorate/replicated/calls/mixed_batches.py), so it waits for no rival and no
closed instance, and holds up none of the program's calls. It commits its jobs up to the first that has trouble, and
perhaps none. The consumer gives the others back without a failure, and has the `culprits` run alone next, where their
errors are their own. Like any chain, it can commit only while all its jobs have their claims, so a job may be given
back at any time.
"""

from collections.abc import Sequence
from time import monotonic
from typing import Any, Final, cast

from quorate.internals import timeout_of
from quorate.replicated.backends import ClusterBackend
from quorate.replicated.calls.call import CallOutcome, Handoff, Invocation, MethodCall, WaitClock
from quorate.replicated.calls.costs import start_meter, stop_meter
from quorate.replicated.calls.fetcher import InstanceCache
from quorate.replicated.calls.links import BatchLink, LoopLink, blocking_link
from quorate.replicated.calls.mixed_batches import MixedBatch
from quorate.replicated.calls.obstacles import scope_of
from quorate.replicated.workers.jobs import ClaimedJob
from quorate.sync_client import SyncClient, run_at_once

HELD_S: Final = 0.05
"""A slow item may hold up the items that were claimed with it for so long. Then those are given back."""


class ChainTimes:
    """How long the command of a chain has run. The handler's thread writes this, and the consumer's loop reads it."""

    def __init__(self) -> None:
        self.spent_s: dict[ClaimedJob, float] = {}
        """For each job, the time of all its finished runs."""
        self.running: tuple[ClaimedJob, float] | None = None
        """The job whose run is under way, and when that began."""

    def slow_job(self) -> ClaimedJob | None:
        """The job whose present run has lasted too long, if there is one."""
        running = self.running
        return running[0] if running and monotonic() - running[1] >= HELD_S else None


class _ChainBatch(MixedBatch):
    """A mixed batch whose calls have no batcher to move to."""

    async def wait_for_deletion(self) -> None:
        """End the chain before its first job that needs a closed instance."""
        self.forget_attempt()
        await self.move_from_closed()
        self.hand_back([call for call in self.calls if call.closed] or self.calls)


class MixedChain:
    """The calls for some jobs, in order. `first` has all but itself in its `chained`, and each job has a backend."""

    def __init__(self, jobs: Sequence[ClaimedJob], backends: Sequence[ClusterBackend], first: Invocation[Any]) -> None:
        self._jobs, self._backends, self._first = jobs, backends, first
        self._calls: list[MethodCall] = []
        self._was_blocked = False

    def run(self) -> None:
        """Try to commit the chain from a thread."""
        for backend in self._backends:
            backend.schema.wait_for_check()
        self._begin()
        run_at_once(self._settle(blocking_link(cast("SyncClient", self._backends[0].client), self._calls)))

    async def run_async(self) -> None:
        """Try to commit the chain without blocking the loop."""
        for backend in self._backends:
            await backend.schema.wait_for_check_async()
        self._begin()
        await self._settle(LoopLink(self._backends[0].client, self._calls))

    def committed(self) -> list[ClaimedJob]:
        """The jobs whose commit is known to have succeeded."""
        pairs = zip(self._jobs, self._calls, strict=False)
        return [job for job, call in pairs if isinstance(call.ending, CallOutcome) and call.transaction.writes]

    def culprits(self, times: ChainTimes) -> list[ClaimedJob]:
        """The jobs that were slow, or may have kept the rest of the chain from its commit."""
        known = [job for job, spent_s in times.spent_s.copy().items() if spent_s > HELD_S]
        for job, call in zip(self._jobs, self._calls, strict=False):
            if call.error or call.contested or call.closed or call.ending is Handoff.LONG:
                known.append(job)
        # The store does not say which instance has blocked or refused a request.
        return known if known or self.committed() else [*self._jobs]

    def contested_queues(self) -> set[str]:
        """The queues whose jobs may have met a rival. "" means a row outside a job's instance, which all may need."""
        # The store does not say which of the written rows was reserved.
        is_reserved = self._was_blocked and not any(call.closed for call in self._calls)
        queues = set()
        for job, call in zip(self._jobs, self._calls, strict=False):
            keys = (call.contested, *(call.transaction.writes if is_reserved and call.runs else ()))
            own = scope_of(job.queue)
            queues |= {job.queue if key.startswith(own) else "" for key in keys if key}
        return queues

    def _begin(self) -> None:
        timeout_s = timeout_of(self._backends[0].client)
        self._calls = MethodCall(self._first, self._jobs[0].guard, timeout_s, WaitClock()).with_chained()

    async def _settle(self, link: BatchLink) -> None:
        first, scope = self._calls[0], self._first.scope
        began = start_meter(first)
        batch = _ChainBatch(link, InstanceCache(scope), self._calls, lambda _scope, _seconds: None, None)
        await batch.settle()
        self._was_blocked = batch.contention.was_blocked
        has_committed = isinstance(first.ending, CallOutcome) and bool(first.transaction.writes)
        # Without a commit, the job runs again and is counted then.
        stop_meter(first, began, scope, self._backends[0].method_counts if has_committed else None)
        for backend, call in zip(self._backends, self._calls, strict=True):
            if isinstance(call.ending, CallOutcome):
                backend.after_call(call.ending)
