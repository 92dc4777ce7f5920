"""Runs a consumer's handler (consumers.py) with the item's claim as the fence of its commands.

A function runs on a thread or a greenlet, and a coroutine on the program's loop. A command runs where a call of it
would: on the loop of a Client, or on a thread with a SyncClient. The consumers of one client share the threads.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import queue
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import replace
from functools import partial
from itertools import takewhile
from math import inf
from time import monotonic
from traceback import walk_stack
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from quorate.client import Client
from quorate.replicated.calls.call import Invocation
from quorate.replicated.calls.client_loop import call_soon
from quorate.replicated.calls.fence import FENCE, ClaimFence
from quorate.replicated.methods import BoundMethod, BoundQuery, Command, Query, call_of, parts_of
from quorate.replicated.transactions.transaction import PendingWrites, Transaction
from quorate.replicated.workers.django_connections import await_as_request, call_as_request
from quorate.replicated.workers.job_states import NEXT_STATE, Event, State
from quorate.sync_client import AnyClient, SyncClient
from quorate.watch import is_transient
from storage.kv.messages.claim_protocol import Claim, ClaimOutcome
from storage.kv.messages.job_keys import (
    TAG_START,
    tag_in,
)
from storage.kv.state.claims import ItemName
from transport.client.errors import ClientError
from transport.system.greenlets import hub_of_caller, original, thread_starter
from transport.telemetry import tracing
from transport.util.annotations import signature_of

if TYPE_CHECKING:
    from opentelemetry.trace import Span

Result: TypeAlias = tuple[Any, BaseException | None]
"""What a call has returned, or what it has raised."""
Inbox: TypeAlias = queue.SimpleQueue[Callable[[], None] | None]
"""The calls for one thread. None ends it."""
OwnLoop: TypeAlias = asyncio.Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]]
"""A loop on a thread, once it runs, and the event that ends it."""
Starter: TypeAlias = Callable[[Callable[[], object]], object]
ThreadCall: TypeAlias = tuple["ClaimedJob", Context, Callable[[], object]]

HELD_S: Final = 0.05
"""A slow item holds up those that were taken with it for so long."""
_REPEAT_S: Final = 0.1
_LOOPS_MAX: Final = 8
"""A coroutine that blocks its loop holds up other consumers only if the client has more of them than this."""
_IDLE_THREADS: Final = 16
_IDLE_S: Final = 5.0
"""A client keeps `_IDLE_THREADS` without work. Further ones end when they have had none for so long."""


class TimedRuns:
    """The jobs with a time limit whose handlers run in this process, by the item that each is at (overdue.py)."""

    def __init__(self) -> None:
        self.clear()

    def __contains__(self, job: ClaimedJob) -> bool:
        return job in self._items

    def clear(self) -> None:
        """Begin anew. In a forked child, a thread of the parent may have held the lock."""
        self._lock = original("_thread", "RLock")()
        self._items: dict[ClaimedJob, str] = {}
        self._jobs: dict[str, tuple[ClaimedJob, ...]] = {}

    def at(self, item_id: str) -> tuple[ClaimedJob, ...]:
        """The jobs whose handlers are at this item."""
        return self._jobs.get(item_id, ())

    def add(self, job: ClaimedJob) -> None:
        """Note that a handler begins."""
        with self._lock:
            self._place(job, job.item_id)

    def move(self, job: ClaimedJob, item_id: str) -> None:
        """Note that a command goes on to another item of its commit."""
        with self._lock:
            if job in self._items:
                self._place(job, item_id)

    def discard(self, job: ClaimedJob) -> None:
        """Note that a handler has ended."""
        with self._lock:
            if job in self._items:
                self._leave(job, self._items.pop(job))

    def _place(self, job: ClaimedJob, item_id: str) -> None:
        if (before := self._items.get(job)) != item_id:
            self._items[job], self._jobs[item_id] = item_id, (*self.at(item_id), job)
            if before is not None:
                self._leave(job, before)

    def _leave(self, job: ClaimedJob, item_id: str) -> None:
        if others := tuple(other for other in self._jobs[item_id] if other is not job):
            self._jobs[item_id] = others
        else:
            del self._jobs[item_id]


timed_runs: Final = TimedRuns()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=timed_runs.clear)


class ClaimedJob(ClaimFence):
    """A claimed item in this process. prefix: that of its queue's claims."""

    client: Client
    queue: str
    """The prefix of its queue's ready items."""
    ttl_s: float
    state: State = "claimed"
    began_at = deadline = lost_at = inf
    """When its handler was called, when its time limit passes, and when its claim was found to be lost."""
    logged_s = 0.0
    """How long it had run when the log last said so."""
    poison_flag = ""
    """The key which says in the store that the job runs alone, if there may be such a key."""
    hung_at = ""
    """Where its handler was when it timed out."""
    thread_id = 0
    _span: Span | None = None

    def __init__(self, client: Client, prefix: str, claim: str, value: bytes) -> None:
        super().__init__(client, prefix + claim)
        self.claim, self.value = claim, value
        self.kept = value
        """The value without the fields that its class has dropped."""
        self.token, self.item_name = claim.partition("/")[0], ItemName.of_claim(claim)
        self.item_id = prefix + ((TAG_START in claim and tag_in(claim)) or self.item_name.place)
        """It is the same at each attempt, and for all jobs with one key."""
        self.item: Any = None
        """The value, once it is decoded."""
        self.renewed_at = monotonic()
        self.ending: ClaimOutcome | None = None
        """What the store is being told about it."""
        self.may_have_committed = False
        """Whether a commit of its command had an unknown outcome."""
        self.task: asyncio.Task[Result] | None = None

    def note(self, event: Event) -> None:
        """Move to the state that follows an event. Any thread may call this."""
        self.state = NEXT_STATE[self.state][event]

    def new_context(self) -> Context:
        """An empty context with this fence and a new span. The job does not keep it, since that would be a cycle."""
        context = Context()
        context.run(FENCE.set, self)
        if tracing.is_on():
            from transport.telemetry.spans import begin_job

            _, class_name, _instance, _, queue_name, _ = self.item_id.split("/", 5)
            self._span = context.run(begin_job, f"{class_name}.{queue_name}", self.item_name.failures + 1)
        return context

    def end_span(self, outcome: object = None) -> None:
        """End its span, if it has one. outcome: what the handler has returned or raised."""
        span, self._span = self._span, None
        if span is not None:
            from transport.telemetry.spans import end_method

            end_method(span, {}, outcome if isinstance(outcome, BaseException) else None)

    def unload(self) -> None:
        """Free the item, which may be large."""
        self.item, self.value, self.kept, self.task = None, b"", b"", None

    def whereabouts(self) -> str:
        """For the log: the calls that its handler is in, innermost first. Empty if unknown, as for a greenlet."""
        awaited: Any = task.get_coro() if (task := self.task) else None
        calls = []
        if self.state == "on_thread" or getattr(awaited, "cr_running", False):
            if frame := sys._current_frames().get(self.thread_id):
                calls = [*walk_stack(frame)]
        else:
            while frame := getattr(awaited, "cr_frame", None):
                calls.insert(0, (frame, frame.f_lineno))
                awaited = awaited.cr_await
        own = takewhile(lambda call: call[0].f_globals.get("__package__") != __package__, calls)
        text = ", called by ".join(f"{one.f_code.co_name} ({one.f_code.co_filename}:{line})" for one, line in own)
        return text and f"; it was in {text}"

    def time_out(self) -> None:
        """End it at its time limit. Any thread may call this."""
        self.hung_at = self.hung_at or self.whereabouts()
        self.note("time_out")
        self.end_span(TimeoutError())
        self.cancel()

    def cancel(self) -> None:
        """Refuse the handler's further calls, and cancel it if it is a coroutine. Any thread may call this."""
        self.end()
        self.end_span(asyncio.CancelledError())
        task, self.task = self.task, None
        if task is not None:
            call_soon(task.get_loop(), task.cancel)


class JobHandler:
    """A program's handler. Raises TypeError for one that cannot work.

    instance_of: for a consumer of all instances, makes the object that has a queue. The handler gets it first.
    """

    def __init__(
        self, function: Callable[..., object], client: AnyClient, instance_of: Callable[[str], Any] | None = None
    ) -> None:
        self._function, self._client, self._instance_of = function, client, instance_of
        inner, self._args, self._kwargs = function, tuple[Any, ...](), dict[str, Any]()
        if isinstance(function, partial):
            inner, self._args, self._kwargs = function.func, function.args, function.keywords
        if getattr(inner, "__func__", None) is BoundMethod.aio:
            inner = inner.__self__  # type: ignore[attr-defined]
        self._command = inner if isinstance(inner, BoundMethod) else None
        self._method = inner if instance_of and isinstance(inner, Command) and not self._args else None
        """A command of the class, as in `Desk.fire`, which runs on the job's own instance."""
        self.is_command = self._command is not None or self._method is not None
        self.command_s = inf
        """How long the command has lately run for one item, without its requests."""
        self._is_async = inspect.iscoroutinefunction(function)
        if isinstance(inner, BoundQuery | Query):
            raise TypeError(f"consume takes a function or a @command as its handler, but {inner!r} is a query")
        if self._command is not None:
            backend, method = parts_of(self._command)
            if backend.client is not client:
                raise TypeError(
                    f"{inner!r} cannot commit together with its queue, because they use different clients. Bind both "
                    "objects to the same client"
                )
            function = partial(method, None, *self._args, **self._kwargs)
        elif self._method is not None:
            function = partial(self._method.function, **self._kwargs)
        _check_function(function, takes_instance=instance_of is not None)

    def _arguments(self, job: ClaimedJob) -> tuple[Any, ...]:
        return (self._instance_of(job.queue), job.item) if self._instance_of else (job.item,)

    def _command_for(self, job: ClaimedJob) -> tuple[BoundMethod[..., Any], tuple[Any, ...]]:
        """The command that handles a job, and its arguments."""
        arguments = self._arguments(job)
        if self._method is not None:
            return BoundMethod(self._method, arguments[0]), arguments[1:]
        assert self._command is not None
        return self._command, (*self._args, *arguments)

    async def call(
        self, workers: HandlerExecutor, job: ClaimedJob, go_on: Callable[[], ClaimedJob | None]
    ) -> BaseException | None:
        """Call the function or the coroutine; returns what it has raised for the last job.

        go_on: a thread that has done a job asks it for the next. A trip to the loop costs more than a quick job does.
        """
        context = job.new_context()

        def next_call() -> ThreadCall | None:
            nonlocal job, context
            if (following := go_on()) is None:
                return None
            job.end_span()
            job, context = following, following.new_context()
            return job, context, partial(call_as_request, partial(self._function, *self._arguments(job)))

        call: Callable[[], Any] = partial(self._function, *self._arguments(job))
        if self._is_async:
            return (await workers.on_loop(job, context, partial(await_as_request, call)))[1]
        value, error = await workers.on_thread(job, context, partial(call_as_request, call), next_call)
        if value is not None and inspect.isawaitable(value):
            _, error = await workers.on_loop(job, context, partial(await_as_request, lambda: value))
        return error

    async def commit(
        self, workers: HandlerExecutor, jobs: list[ClaimedJob], take_next: Claim | None
    ) -> PendingWrites | BaseException:
        """Call the command for these items in order; returns the writes of their one commit, or the first one's error.

        The commit may end before any item but the first. It has `take_next` only if it gets to the last. It is repeated
        until its outcome is known: only one can take effect, since it ends the claims.
        """
        raised, spent_s = list[BaseException](), dict[ClaimedJob, float]()

        def run(job: ClaimedJob, invocation: Invocation[Any], transaction: Transaction) -> None:
            if job is not jobs[0] and sum(spent_s.values()) > HELD_S:
                return  # Other consumers may be idle.
            began = monotonic()
            timed_runs.move(jobs[0], job.item_id)
            try:
                invocation.run(transaction)
            except ClientError as error:
                raised.append(error)  # the method's own, which is a failure and no outage
                raise
            finally:
                spent_s[job] = spent_s.get(job, 0) + monotonic() - began
                self.command_s = sum(spent_s.values()) / len(spent_s)
            transaction.end_claim(job.guard.key, take_next if job is jobs[-1] else None)

        def call_for(job: ClaimedJob) -> Invocation[Any]:
            invocation = call_of(*self._command_for(job), self._kwargs, job.kept)
            assert isinstance(invocation, Invocation)
            return replace(invocation, run=partial(run, job, invocation))

        backend, _ = parts_of(self._command_for(jobs[0])[0])
        call, context = call_for(jobs[0]), jobs[0].new_context()
        call.chained = [(call_for(job), job.guard) for job in jobs[1:]]
        while True:
            if isinstance(self._client, SyncClient):
                outcome, error = await workers.on_thread(jobs[0], context, partial(backend.run, call))
            else:
                outcome, error = await workers.on_loop(
                    jobs[0], context, partial(backend.run_async, call), is_cancellable=False
                )
            if error is None:
                pending: PendingWrites = outcome.transaction.pending
                return pending
            if not isinstance(error, ClientError) or error in raised:
                return error
            for job in jobs:
                job.may_have_committed |= not error.certainly_not_applied
            if not is_transient(error):
                return error
            await asyncio.sleep(_REPEAT_S)


class HandlerThreads:
    """The threads of a client's consumers, and their loops if the program has none. Use it on the client's loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._idle: dict[Inbox, float] = {}
        """Since when each has had no work, oldest first."""
        self._trimming: asyncio.TimerHandle | None = None
        self._all: set[Inbox] = set()
        self._users: dict[OwnLoop, int] = {}

    def take(self, preferred: Inbox | None, start_thread: Starter) -> Inbox:
        """A thread for one call. Raises RuntimeError if none is to be had."""
        if preferred is not None and self._idle.pop(preferred, None) is not None:
            return preferred
        if self._idle:
            return self._idle.popitem()[0]
        inbox: Inbox = queue.SimpleQueue()  # Eventlet may have replaced it since the import.
        start_thread(partial(_serve_calls, inbox))
        self._all.add(inbox)
        return inbox

    def put_back(self, inbox: Inbox) -> None:
        """Keep a thread, and with it what a handler keeps there, such as a connection."""
        self._idle[inbox] = monotonic()
        if len(self._idle) > _IDLE_THREADS and not self._trimming:
            self._trim()

    def _trim(self) -> None:
        for inbox, since in [*self._idle.items()][:-_IDLE_THREADS]:
            if monotonic() >= since + _IDLE_S:
                del self._idle[inbox]
                self._all.remove(inbox)
                inbox.put(None)
        self._trimming = self._loop.call_later(_IDLE_S / 4, self._trim) if len(self._idle) > _IDLE_THREADS else None

    def join_loop(self, start_thread: Starter) -> OwnLoop:
        """A loop for a consumer's coroutines. It keeps that one, since what they open is bound to it."""

        async def serve(started: asyncio.Future[Any]) -> None:
            closing = asyncio.Event()
            call_soon(self._loop, partial(started.set_result, (asyncio.get_running_loop(), closing)))
            await closing.wait()

        if len(self._users) < _LOOPS_MAX:
            started = self._loop.create_future()
            start_thread(lambda: _run_loop(serve(started)))
            self._users[started] = 0
        own = min(self._users, key=self._users.__getitem__)
        self._users[own] += 1
        return own

    def leave_loop(self, own: OwnLoop) -> None:
        """A loop ends with its last consumer."""

        def end(_: object) -> None:
            loop, closing = own.result()
            call_soon(loop, closing.set)

        self._users[own] -= 1
        if not self._users[own]:
            del self._users[own]
            end(own) if own.done() else own.add_done_callback(end)

    def close(self) -> None:
        """Let the threads end, once their handlers have."""
        for inbox in self._all:
            inbox.put(None)


class HandlerExecutor:
    """Runs the handlers of one consumer. Make it in the program's thread, and use it on `loop`.

    home: the program's loop, if it has one.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, home: asyncio.AbstractEventLoop | None) -> None:
        self.threads: HandlerThreads
        self.start_thread, self._is_green = thread_starter(), hub_of_caller() is not None
        self._loop, self._home = loop, home
        self._own_loop: OwnLoop | None = None
        self._last: Inbox | None = None
        self._tasks: set[asyncio.Future[Result]] = set()

    async def on_thread(
        self,
        job: ClaimedJob,
        context: Context,
        function: Callable[[], object],
        next_call: Callable[[], ThreadCall | None] = lambda: None,
    ) -> Result:
        """Call a function and those that follow it, on the thread of the last call if that is free."""
        done: asyncio.Future[Result] = self._loop.create_future()

        def call() -> None:
            nonlocal job, context, function
            result: Result
            try:
                while True:
                    job.thread_id = threading.get_ident()
                    result = context.run(function), None
                    if result[0] is not None and inspect.isawaitable(result[0]):
                        break
                    job.note("return")
                    # A greenlet must not wait for a lock that the loop's thread holds.
                    if self._is_green or (following := next_call()) is None:
                        break
                    job, context, function = following
            except BaseException as error:
                result = None, error
            job.note("leave_thread")
            timed_runs.discard(job)
            call_soon(self._loop, partial(end, result))

        def end(result: Result) -> None:
            if inbox:
                self.threads.put_back(inbox)
            if not done.done():
                done.set_result(result)
            elif result[1] is not None:
                drop_frames(result[1])

        try:
            inbox = self._last = None if self._is_green else self.threads.take(self._last, self.start_thread)
        except RuntimeError as error:
            return None, error
        if job.deadline < inf:
            timed_runs.add(job)
        job.note("enter_thread")
        inbox.put(call) if inbox else self.start_thread(call)
        return await done

    async def on_loop(
        self, job: ClaimedJob, context: Context, function: Callable[[], Any], *, is_cancellable: bool = True
    ) -> Result:
        """Await what a function returns."""
        try:
            home = self._home or await self._join_loop()
        except RuntimeError as error:  # no thread is to be had
            return None, error
        done: asyncio.Future[Result] = self._loop.create_future()
        # The wait for the loop is not the job's time.
        deadline, job.deadline, asked_at = job.deadline, inf, monotonic()

        def begin() -> None:
            waited_s = monotonic() - asked_at
            job.began_at, job.deadline = job.began_at + waited_s, deadline + waited_s
            if job.deadline < inf:
                timed_runs.add(job)
            task = home.create_task(_result_of(function), context=context)
            task.add_done_callback(end)
            if is_cancellable:
                job.task, job.thread_id = task, threading.get_ident()
                if job.is_over:
                    job.cancel()

        def end(task: asyncio.Task[Result]) -> None:
            timed_runs.discard(job)
            result = (None, asyncio.CancelledError()) if task.cancelled() else task.exception() or task.result()
            resolve = partial(_resolve, done, result if isinstance(result, tuple) else (None, result))
            resolve() if home is self._loop else call_soon(self._loop, resolve)

        self._tasks.add(done)
        done.add_done_callback(self._tasks.discard)
        begin() if home is self._loop else call_soon(home, begin)
        return await asyncio.shield(done)

    async def _join_loop(self) -> asyncio.AbstractEventLoop:
        self._own_loop = self._own_loop or self.threads.join_loop(self.start_thread)
        self._home, _ = await asyncio.shield(self._own_loop)
        return self._home

    def close(self) -> None:
        """Give up the loop that it has joined."""
        if self._own_loop:
            self.threads.leave_loop(self._own_loop)

    def needs_caller(self) -> bool:
        """Whether coroutines run on the loop that the caller is about to block."""
        with suppress(RuntimeError):  # it has none
            return bool(self._tasks) and not self._is_green and asyncio.get_running_loop() is self._home
        return False

    async def wait_for_tasks(self, timeout_s: float) -> None:
        """Let cancelled coroutines clean up."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)


@contextmanager
def outside_time_limit() -> Iterator[None]:
    """In a handler, stop the clock of `time_limit_s` for the length of the block."""
    job = FENCE.get()
    assert isinstance(job, ClaimedJob)
    deadline, job.deadline, stopped_at = job.deadline, inf, monotonic()
    try:
        yield
    finally:
        stopped_s = monotonic() - stopped_at
        job.began_at, job.deadline = job.began_at + stopped_s, deadline + stopped_s


def drop_frames(error: BaseException) -> None:
    """Free a handler's variables now. They are in cycles with its error, and a full collection may be hours away."""
    for cause in causes_of(error):
        cause.__traceback__ = None


def causes_of(error: BaseException) -> list[BaseException]:
    """An error with all that it wraps or has followed."""
    found, unseen = dict[int, BaseException](), list[BaseException | None]([error])
    while unseen:
        if (one := unseen.pop()) is not None and id(one) not in found:
            found[id(one)] = one
            unseen += one.__cause__, one.__context__, *(one.exceptions if isinstance(one, BaseExceptionGroup) else ())
    return [*found.values()]


def _serve_calls(inbox: Inbox) -> None:
    while call := inbox.get():
        call()
        del call  # An idle thread must not keep its last item.


def _run_loop(main: Coroutine[Any, Any, None]) -> None:
    """Like `asyncio.run`, but a task that raises SystemExit or KeyboardInterrupt does not end the others' loop."""
    # A greenlet shares the main thread, where these exceptions may come from a signal.
    exits = (SystemExit, KeyboardInterrupt) if hub_of_caller() is None else ()
    with asyncio.Runner() as runner:
        task = runner.get_loop().create_task(main)
        while not task.done():
            with suppress(*exits):
                runner.get_loop().run_until_complete(task)


async def _result_of(function: Callable[[], Awaitable[object]]) -> Result:
    try:
        return await function(), None
    except (Exception, SystemExit) as error:
        return None, error


def _resolve(done: asyncio.Future[Result], result: Result) -> None:
    if not done.done():
        done.set_result(result)


def _check_function(function: Callable[..., object], *, takes_instance: bool) -> None:
    if not callable(function):
        raise TypeError(f"consume takes a function as its handler, not {type(function).__name__}")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("the handler of consume cannot use `yield`, because nothing would iterate over the generator")
    given = ["an instance", "one item"] if takes_instance else ["one item"]
    try:
        with suppress(ValueError):  # some built-in functions have no signature
            signature_of(function, follow_wrapped=False).bind(*given)
    except TypeError as error:
        raise TypeError(
            f"consume calls its handler with {' and '.join(given)}, but this handler cannot be called that way "
            f"({error}). Use functools.partial to supply other arguments"
        ) from None
