"""What a stopping consumer does with the jobs that it still has. stops.py decides how much time they get.

`Shutdown.run` goes through these steps:

1. It gives back the claimed items that no task is handling, so that other consumers can take them at once.
2. It waits for the running jobs until their time is over.
3. It cancels the coroutines, and makes the commands' further calls fail. A plain function cannot be interrupted, so it
   keeps its item, or else that item would run twice at once. The program may go on meanwhile.
4. Once those functions have returned, or the client or the process ends, it gives back what is left. If only the client
   ends, a function that still runs keeps its item, and a thread renews its claim over a second client. That is not
   possible with `hosted()`, whose server may end with its client, nor with a store in memory, so there the item goes
   back too.

Normally it costs an item nothing if its job is cut off. But a web server recycles its workers regularly, so a job that
takes longer than a worker lives would begin again for ever. There, a cut counts as a failed attempt.
"""

import asyncio
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Final

from quorate.internals import HostedClient, second_client, timeout_of
from quorate.memory import AsyncMemoryClient
from quorate.replicated.calls.client_loop import make_future
from quorate.replicated.workers.claim_sender import log
from quorate.replicated.workers.claims import POLL_S, Claims
from quorate.replicated.workers.executors import HandlerExecutor
from quorate.replicated.workers.failures import RECYCLED, RetryPolicy
from quorate.replicated.workers.handlers import JobHandler
from quorate.replicated.workers.jobs import ClaimedJob
from quorate.replicated.workers.renewals import Renewer
from quorate.replicated.workers.stop_hooks import hold_exit
from quorate.replicated.workers.stops import ConsumerStop
from transport.util.text import counted

_CANCEL_S: Final = 0.25
"""The item of a cancelled coroutine goes back when that has ended, or after so long."""


@dataclass
class Shutdown:
    """Ends the claims of one consumer, once the consumer takes no more items."""

    _stop: ConsumerStop
    _claims: Claims
    _renewer: Renewer
    _retries: RetryPolicy
    _executor: HandlerExecutor
    _handler: JobHandler
    _slots: set[asyncio.Task[Any]]
    """The consumer's tasks that run handlers. A task leaves this set when it ends."""
    _chores: set[asyncio.Task[Any]]
    """The consumer's other tasks, such as the one that takes new items."""

    async def abort(self) -> None:
        """Give all items back without waiting for their jobs, because the consumer's own task has been cancelled."""
        self._cut(self._claims.jobs())
        await self._give_back_all_but([])

    async def run(self, taking: list[str]) -> None:
        """Wait for the running jobs, and give the rest back.

        taking: The tokens of a request for new items that the stop has cancelled. The store may have handed out items
            for them, and takes those back by their tokens alone.
        """
        stop, claims = self._stop, self._claims
        # Step 1. A parked job is not running.
        idle = [*taking, *(job.token for job in claims.jobs() if job.state == "parked")]
        await claims.give_back(idle, self._request_s())
        # Step 2. The time left can shrink meanwhile, so it is asked again after each short wait.
        while self._slots:
            left_s = stop.left_s(has_last_attempt=self._has_last_attempt())
            if left_s <= 0:
                break
            await asyncio.wait(self._slots, timeout=min(left_s, POLL_S))
        stop.is_waiting = False  # The process's other consumers read this, in `is_last_call` below.

        # Step 3. `running_on` has the plain functions, which keep their items. A command can be cut even on a thread,
        # because it cannot commit without its claim.
        running_on = [] if self._handler.is_command else self._functions()
        self._cut([job for job in claims.jobs() if job not in running_on])
        if running_on and not stop.ends_process():
            log.warning(
                "a consumer of %s has stopped, but cannot interrupt its running functions (%d), which keep their items",
                self._claims.queue,
                len(running_on),
            )
            # Let the program's `stop` return. If the client is being closed, step 4 follows at once anyway.
            if not stop.is_closing:
                stop.release()
        # Keep the functions' claims until they return or the client is being closed. If the process is ending, keep
        # them only while another consumer still waits for its jobs, because the process lives that long anyway.
        while running_on and self._slots and not stop.is_last_call():
            await asyncio.wait(self._slots, timeout=POLL_S)

        # Step 4. A function can keep its item only if both the process and the store outlive the client.
        has_own_store = isinstance(self._claims.client, HostedClient | AsyncMemoryClient)
        may_outlive = not (stop.ends_process() or has_own_store)
        running_on = self._functions() if running_on and may_outlive else []
        self._cut([job for job in claims.jobs() if job not in running_on])
        await self._give_back_all_but(running_on)
        if running_on:
            # A thread takes over these claims. The interpreter's exit has to wait until it has given the items back.
            hold_exit(ended := make_future())
            self._executor.start_thread(
                partial(self._renewer.run_after_close, second_client(self._claims.client), ended)
            )
        elif not stop.is_hurried:
            # Let the cancelled coroutines finish their cleanup, for a limited time. A stop is hurried if the client's
            # `close` was cancelled or would block the jobs, and then it must not wait.
            await self._executor.wait_for_tasks(min(claims.ttl_s, stop.cleanup_s()))

    def _has_last_attempt(self) -> bool:
        """Whether a failure would dead-letter one of the items. A recycled worker then waits longer before it cuts."""
        return any(map(self._retries.is_last, self._claims.jobs()))

    def _functions(self) -> list[ClaimedJob]:
        """The jobs whose functions run, or have just returned, and that still have their items."""
        return [job for job in self._claims.jobs() if job.state in ("on_thread", "returned") and not job.is_over]

    def _cut(self, jobs: list[ClaimedJob]) -> None:
        """End these jobs before their time. In a recycled worker, that costs each an attempt."""
        # These jobs have begun, and have neither lost their items nor come to a result.
        running = [job for job in jobs if job.began_at < inf and not (job.is_over or job.ending)]
        if self._stop.is_recycled:
            for job in running:
                job.ending = self._retries.failure(job, RECYCLED)
        elif running:
            text = (
                "a consumer of %s is giving back %s that did not finish within stop_s or the grace period of `run "
                "--grace`"
            )
            log.warning(text, self._claims.queue, counted(len(running), "job"))
        for job in jobs:
            job.cancel()

    async def _give_back_all_but(self, running_on: list[ClaimedJob]) -> None:
        for task in (*self._slots, *self._chores):
            task.cancel()
        if self._claims.client.is_open:
            # Let the cancelled coroutines end before others get their items. `cleanup_s` is the time that the grace
            # period of `quorate run` leaves for this method, and half of it is kept for the request.
            await self._executor.wait_for_tasks(min(_CANCEL_S, self._stop.cleanup_s() / 2))
            tokens = [token for token, job in self._claims.tokens.items() if job not in running_on]
            await self._claims.give_back(tokens, self._request_s())

    def _request_s(self) -> float:
        """The timeout for giving items back.

        It is the client's own timeout, shortened to fit into the grace period. But even at the end of that, a request
        gets `_CANCEL_S`, so that it has a chance.
        """
        return min(timeout_of(self._claims.client), max(_CANCEL_S, self._stop.cleanup_s()))
