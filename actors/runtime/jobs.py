"""Runs an actor's blocking work in order, while the actor continues to handle its messages.

A job is a generator that runs on the event loop, and yields each call that must run in a thread. The job resumes when
that call has ended. If the call raises an exception, the `yield` raises it. If a job yields nothing and no other job is
ahead of it, the job runs at once, without a task or a thread.

For example, a job prepares a transaction on the event loop, yields the call that commits it, and then sends the answer.
The next job begins only after that.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from actors.runtime.actor import Context

Job = Generator[Callable[[], object]]

_POLL_S: Final = 0.002


class WorkerThread(Protocol):
    """A thread that runs one call at a time. It may outlive an incarnation of the actor."""

    @property
    def is_busy(self) -> bool:
        """Whether a call has not ended yet."""

    def start(self, call: Callable[[], object], done: Callable[[BaseException | None], None]) -> None:
        """Begin a call; `done` gets what it has raised, or None."""


class BlockingJobs:
    """The jobs of one incarnation. If a job raises an exception, the actor crashes and no later job begins."""

    def __init__(self, context: Context, worker: WorkerThread) -> None:
        self._context = context
        self._worker = worker
        self._jobs: deque[Job] = deque()
        """The unfinished jobs. The first is under way, and the others have not begun."""
        self._has_failed = False
        """Whether a job has raised. That job stays first in the queue, so no later job begins."""
        self._resume = context.from_thread(self._go_on)
        """The thread calls this when a call has ended. It runs `_go_on` on the event loop."""
        self.waits_since: float | None = None
        """When the call began that the first job waits for; None while there is no job."""

    def add(self, job: Job) -> None:
        """Do a job after those that were added before it."""
        self._jobs.append(job)
        if len(self._jobs) == 1:  # Otherwise the end of an earlier job starts this one.
            self._go_on(None)

    async def finish(self) -> None:
        """Wait until all jobs are done. After a crash no job goes on, so this waits only for the call in the thread."""
        # This polls, because the thread's call may belong to an earlier incarnation, whose callback is dropped.
        while self._worker.is_busy or (self._jobs and not self._has_failed and not self._context.has_ended):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    def _go_on(self, error: BaseException | None) -> None:
        """Run jobs until one yields a call for the thread, or none is left. error: what the last call has raised."""
        self.waits_since = None
        try:
            while self._jobs:
                # The job goes on to its next `yield`, which gives a call, or to its end, which gives None.
                call = next(self._jobs[0], None) if error is None else _thrown_into(self._jobs[0], error)
                if call is not None:
                    self.waits_since = self._context.now()
                    self._worker.start(call, self._resume)
                    return
                self._jobs.popleft()
                error = None
        except BaseException:
            self._has_failed = True
            raise


def _thrown_into(job: Job, error: BaseException) -> Callable[[], object] | None:
    """The job's next call after an error of the last one; None if it has ended."""
    try:
        return job.throw(error)
    except StopIteration:
        return None
