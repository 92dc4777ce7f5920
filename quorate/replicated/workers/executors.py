"""Where the code of a handler runs: on a thread, a greenlet or an event loop.

A consumer lives on its client's loop, which a handler must not block. So a `JobHandler` (handlers.py) passes each call
to its consumer's `HandlerExecutor`, and awaits the result:

- `on_thread` runs a function on a thread of the client's pool (handler_threads.py), or under gevent on a new greenlet.
- `on_loop` runs a coroutine on the program's loop. A program without a loop gets one on a thread.

A trip from a thread to the loop and back costs more than a quick job does. So a thread that has finished a job asks for
the next one of the same slot, and runs that too. Only the last job's result goes back to the loop. The earlier jobs
have all succeeded, and the consumer has recorded that when it was asked (`_go_on` in consumers.py).

Both methods return a `Result`, which is (value, None) or (None, error), so they never raise a handler's error. They
also keep the job up to date for the code that may have to stop it:

- `job.note` records whether the handler is on a thread, where it cannot be interrupted (jobs.py).
- `job.task` is a coroutine's task, for cancelling it. `job.thread_id` lets the log say where a handler hangs.
- A job with a time limit, and thus a finite `deadline`, is in the process's `timed_runs` while its handler runs. That
  is how overdue.py knows which handlers are still running after their limit.
"""

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from math import inf
from time import monotonic
from typing import Any, TypeAlias

from quorate.replicated.calls.client_loop import call_soon
from quorate.replicated.workers.failures import drop_stack_frames
from quorate.replicated.workers.handler_threads import HandlerThreads, Inbox, OwnLoop
from quorate.replicated.workers.jobs import ClaimedJob, Result
from quorate.replicated.workers.overdue import timed_runs
from transport.system.greenlets import hub_of_caller, thread_starter

ThreadCall: TypeAlias = tuple[ClaimedJob, Context, Callable[[], object]]
"""A job, the context to run it in, and the call of its handler."""


class HandlerExecutor:
    """Runs the handlers of one consumer. Make it in the program's thread, and use it on `loop`.

    loop: The client's loop.
    home: The program's loop, on which coroutines run. With an asyncio client, that is normally `loop` too. If it is
        None, the first coroutine gets a loop from `HandlerThreads`, which is the home from then on.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, home: asyncio.AbstractEventLoop | None) -> None:
        self.threads: HandlerThreads
        """The client's pool. `RunningConsumer.serve` sets it when the consumer starts."""
        self.start_thread = thread_starter()
        self._is_green = hub_of_caller() is not None
        """Whether the program uses gevent. Each call then gets a new greenlet, and not the pool."""
        self._loop, self._home = loop, home
        self._own_loop: OwnLoop | None = None
        self._last: Inbox | None = None
        self._tasks: set[asyncio.Future[Result]] = set()
        """A future for each coroutine that has not ended."""

    async def on_thread(
        self,
        job: ClaimedJob,
        context: Context,
        function: Callable[[], object],
        next_call: Callable[[], ThreadCall | None] = lambda: None,
    ) -> Result:
        """Call a function on a thread, and return its result. It uses the thread of the last call if that is free.

        next_call: The thread calls this after each success. If that returns another job, the thread runs that one too,
            and the result is then the last job's.
        """
        done: asyncio.Future[Result] = self._loop.create_future()

        def call() -> None:
            """On the thread: run jobs for as long as `next_call` has one, and then report the last one's result."""
            nonlocal job, context, function
            result: Result
            try:
                while True:
                    job.thread_id = threading.get_ident()
                    result = context.run(function), None
                    # A function that returns a coroutine is not done yet. The caller passes that on to `on_loop`.
                    if result[0] is not None and inspect.isawaitable(result[0]):
                        break
                    job.note("return")
                    # `next_call` takes the consumer's `_handover` lock, which the loop's thread takes too. A greenlet
                    # must not wait for that.
                    following = None if self._is_green else next_call()
                    if following is None:
                        break
                    job, context, function = following
            except BaseException as error:
                result = None, error
            job.note("leave_thread")
            timed_runs.discard(job)
            call_soon(self._loop, partial(end, result))

        def end(result: Result) -> None:
            """On the client's loop: free the thread whose `inbox` is taken below, and pass the result on."""
            if inbox:
                self.threads.put_back(inbox)
            if not done.done():
                done.set_result(result)
            elif result[1] is not None:
                # A time limit or a stop has cancelled `done`. Nobody gets this error, so free what its traceback keeps.
                drop_stack_frames(result[1])

        try:
            inbox = self._last = None if self._is_green else self.threads.take(self._last, self.start_thread)
        except RuntimeError as error:
            return None, error
        if job.deadline < inf:
            timed_runs.add(job)
        job.note("enter_thread")
        hand_over = inbox.put if inbox else self.start_thread
        hand_over(call)
        return await done

    async def on_loop(
        self, job: ClaimedJob, context: Context, function: Callable[[], Any], *, is_cancellable: bool = True
    ) -> Result:
        """Run a coroutine function on the program's loop, and return its result.

        is_cancellable: Whether the job may cancel the task when it times out or loses its item. A command passes False,
            because its commit cannot succeed without the claim anyway.
        """
        try:
            home = self._home or await self._join_loop()
        except RuntimeError as error:  # no thread is to be had
            return None, error
        done: asyncio.Future[Result] = self._loop.create_future()
        # Another job may be blocking the program's loop, and that wait must not count towards the time limit. So the
        # limit is off until `begin`, which moves the job's start and its deadline by the length of the wait.
        deadline, job.deadline, asked_at = job.deadline, inf, monotonic()

        def begin() -> None:
            """On the program's loop: start the task, and its time limit."""
            waited_s = monotonic() - asked_at
            job.began_at, job.deadline = job.began_at + waited_s, deadline + waited_s
            if job.deadline < inf:
                timed_runs.add(job)
            task = home.create_task(_result_of(function), context=context)
            task.add_done_callback(end)
            if is_cancellable:
                job.task, job.thread_id = task, threading.get_ident()
                if job.is_over:  # It has ended while it waited for this loop, when there was no task to cancel.
                    job.cancel()

        def end(task: asyncio.Task[Result]) -> None:
            """On the program's loop: pass the task's result to the client's loop."""
            timed_runs.discard(job)
            result: Result
            if task.cancelled():
                result = None, asyncio.CancelledError()
            elif error := task.exception():
                result = None, error
            else:
                result = task.result()
            if home is self._loop:
                _resolve(done, result)
            else:
                call_soon(self._loop, partial(_resolve, done, result))

        self._tasks.add(done)
        done.add_done_callback(self._tasks.discard)
        if home is self._loop:
            begin()
        else:
            call_soon(home, begin)
        # `done` has to outlast a cancelled slot, because `wait_for_tasks` waits for it.
        return await asyncio.shield(done)

    async def _join_loop(self) -> asyncio.AbstractEventLoop:
        self._own_loop = self._own_loop or self.threads.join_loop(self.start_thread)
        self._home, _ = await asyncio.shield(self._own_loop)  # Other slots wait for the same future.
        return self._home

    def close(self) -> None:
        """Leave the loop that `HandlerThreads` has provided, if there is one."""
        if self._own_loop:
            self.threads.leave_loop(self._own_loop)

    def needs_caller(self) -> bool:
        """Whether unfinished handlers run on the caller's own loop, so that a blocking wait for them would hang."""
        with suppress(RuntimeError):  # The caller is on no loop.
            return bool(self._tasks) and not self._is_green and asyncio.get_running_loop() is self._home
        return False

    async def wait_for_tasks(self, timeout_s: float) -> None:
        """Let cancelled coroutines clean up."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)


async def _result_of(function: Callable[[], Awaitable[object]]) -> Result:
    """Await a handler. This also catches SystemExit, because a task that raises that would stop its whole loop."""
    try:
        return await function(), None
    except (Exception, SystemExit) as error:
        return None, error


def _resolve(done: asyncio.Future[Result], result: Result) -> None:
    if not done.done():
        done.set_result(result)
