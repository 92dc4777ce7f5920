"""Runs a consumer's handler (consumers.py) with the item's claim as the fence of its commands.

A function runs on a thread or a greenlet, and a coroutine on the program's loop. A command runs where a call of it
would: on the loop of a Client, or on a thread with a SyncClient.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import replace
from functools import partial
from math import inf
from queue import SimpleQueue
from time import monotonic
from typing import Any, Final, TypeAlias

from quorate.client import Client
from quorate.replicated.calls.call import Invocation
from quorate.replicated.calls.client_loop import call_soon
from quorate.replicated.calls.fence import FENCE, ClaimFence
from quorate.replicated.methods import BoundMethod, BoundQuery, call_of, parts_of
from quorate.replicated.transactions.transaction import Pending, Transaction
from quorate.replicated.workers.django_connections import await_as_request, call_as_request
from quorate.sync_client import AnyClient, SyncClient
from quorate.watch import is_transient
from storage.kv.messages.claim_protocol import Claim, Ending
from storage.kv.state.claims import Name, state_prefix
from transport.client.errors import ClientError
from transport.system.greenlets import hub_of_caller, thread_starter

Result: TypeAlias = tuple[Any, BaseException | None]
"""What a call has returned, or what it has raised."""

HELD_S: Final = 0.05
"""A slow item holds up those that were taken with it for so long."""
_REPEAT_S: Final = 0.1


class Job(ClaimFence):
    """A claimed item in this process."""

    def __init__(self, client: Client, queue: str, claim: str, value: bytes) -> None:
        super().__init__(client, state_prefix(queue, "claimed") + claim)
        self.claim, self.value = claim, value
        self.token, self.item_name = claim.partition("/")[0], Name.of_claim(claim)
        self.item: Any = None
        """The value, once it is decoded."""
        self.renewed_at = monotonic()
        self.ending: Ending | None = None
        """What the store is being told about it."""
        self.may_have_committed = False
        """Whether a commit of its command had an unknown outcome."""
        self.task: asyncio.Task[Result] | None = None
        self.context = Context()
        self.context.run(FENCE.set, self)

    def cancel(self) -> None:
        """Refuse the handler's further calls, and cancel it if it is a coroutine. Any thread may call this."""
        self.end()
        task, self.task = self.task, None
        if task is not None:
            call_soon(task.get_loop(), task.cancel)


class Handler:
    """A program's handler. Raises TypeError for one that cannot work."""

    def __init__(self, function: Callable[[Any], object], client: AnyClient) -> None:
        self._function, self._client = function, client
        inner, self._args, self._kwargs = function, tuple[Any, ...](), dict[str, Any]()
        if isinstance(function, partial):
            inner, self._args, self._kwargs = function.func, function.args, function.keywords
        if getattr(inner, "__func__", None) is BoundMethod.aio:
            inner = inner.__self__  # type: ignore[attr-defined]
        self._command = inner if isinstance(inner, BoundMethod) else None
        self.is_command = self._command is not None
        self.command_s = inf
        """How long the command has lately run for one item, without its requests."""
        self._is_async = inspect.iscoroutinefunction(function)
        if isinstance(inner, BoundQuery):
            raise TypeError(f"consume takes a function or a @command, and {inner!r} is a query")
        if self._command is not None:
            backend, method = parts_of(self._command)
            if backend.client is not client:
                raise TypeError(f"{inner!r} cannot commit with its queue: bind both objects to the same client")
            function = partial(method, None, *self._args, **self._kwargs)
        _check_function(function)

    async def call(self, workers: Workers, job: Job) -> BaseException | None:
        """Call the function or the coroutine; returns what it has raised."""
        call = partial(self._function, job.item)
        if self._is_async:
            return (await workers.on_loop(job, partial(await_as_request, call)))[1]
        value, error = await workers.on_thread(job, partial(call_as_request, call))
        if inspect.isawaitable(value):
            _, error = await workers.on_loop(job, partial(await_as_request, lambda: value))
        return error

    async def commit(self, workers: Workers, jobs: list[Job], take_next: Claim | None) -> Pending | BaseException:
        """Call the command for these items in order; returns the writes of their one commit, or the first one's error.

        The commit may end before any item but the first. It has `take_next` only if it gets to the last. It is repeated
        until its outcome is known: only one can take effect, since it ends the claims.
        """
        command, raised, spent_s = self._command, list[BaseException](), dict[Job, float]()
        assert command is not None

        def run(job: Job, invocation: Invocation[Any], transaction: Transaction) -> None:
            if job is not jobs[0] and sum(spent_s.values()) > HELD_S:
                return  # Other consumers may be idle.
            began = monotonic()
            try:
                invocation.run(transaction)
            except ClientError as error:
                raised.append(error)  # the method's own, which is a failure and no outage
                raise
            finally:
                spent_s[job] = spent_s.get(job, 0) + monotonic() - began
                self.command_s = sum(spent_s.values()) / len(spent_s)
            transaction.end_claim(job.guard.key, take_next if job is jobs[-1] else None)

        def call_for(job: Job) -> Invocation[Any]:
            invocation = call_of(command, (*self._args, job.item), self._kwargs, job.value)
            assert isinstance(invocation, Invocation)
            return replace(invocation, run=partial(run, job, invocation))

        call, backend = call_for(jobs[0]), parts_of(command)[0]
        call.followers = [(call_for(job), job.guard) for job in jobs[1:]]
        while True:
            if isinstance(self._client, SyncClient):
                outcome, error = await workers.on_thread(jobs[0], partial(backend.run, call))
            else:
                outcome, error = await workers.on_loop(jobs[0], partial(backend.run_async, call), is_cancellable=False)
            if error is None:
                pending: Pending = outcome.transaction.pending
                return pending
            if not isinstance(error, ClientError) or error in raised:
                return error
            for job in jobs:
                job.may_have_committed |= not error.certainly_not_applied
            if not is_transient(error):
                return error
            await asyncio.sleep(_REPEAT_S)


class Workers:
    """The threads and the loop on which handlers run. Make it in the program's thread, and use it on `loop`.

    home: the program's loop. Without one, the first coroutine starts a loop on a thread of its own.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, home: asyncio.AbstractEventLoop | None) -> None:
        self._loop, self._home = loop, home
        self._start_thread, self._is_green = thread_starter(), hub_of_caller() is not None
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._threads = self._busy = 0
        self._own_loop: asyncio.Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]] | None = None
        self._tasks: set[asyncio.Future[Result]] = set()

    async def on_thread(self, job: Job, function: Callable[[], object]) -> Result:
        """Call a function. Threads are kept, and with them what a handler keeps in each, such as a connection."""
        done: asyncio.Future[Result] = self._loop.create_future()

        def call() -> None:
            result: Result
            try:
                result = job.context.run(function), None
            except BaseException as error:
                result = None, error
            call_soon(self._loop, partial(_resolve, done, result))

        if self._is_green:
            self._start_thread(call)
            return await done
        if self._busy == self._threads:
            try:
                self._start_thread(self._serve_calls)
            except RuntimeError as error:  # no thread is to be had
                return None, error
            self._threads += 1
        self._busy += 1
        self._calls.put(call)
        try:
            return await done
        finally:
            self._busy -= 1

    def _serve_calls(self) -> None:
        for call in iter(self._calls.get, None):
            call()

    async def on_loop(self, job: Job, function: Callable[[], Any], *, is_cancellable: bool = True) -> Result:
        """Await what a function returns."""
        home = self._home or await self._start_own_loop()
        done: asyncio.Future[Result] = self._loop.create_future()

        def begin() -> None:
            task = home.create_task(_result_of(function), context=job.context)
            task.add_done_callback(end)
            if is_cancellable:
                job.task = task
                if job.is_over:
                    job.cancel()

        def end(task: asyncio.Task[Result]) -> None:
            result = (None, asyncio.CancelledError()) if task.cancelled() else task.exception() or task.result()
            resolve = partial(_resolve, done, result if isinstance(result, tuple) else (None, result))
            resolve() if home is self._loop else call_soon(self._loop, resolve)

        self._tasks.add(done)
        done.add_done_callback(self._tasks.discard)
        begin() if home is self._loop else call_soon(home, begin)
        return await asyncio.shield(done)

    async def _start_own_loop(self) -> asyncio.AbstractEventLoop:
        async def serve(started: asyncio.Future[Any]) -> None:
            closing = asyncio.Event()
            call_soon(self._loop, partial(started.set_result, (asyncio.get_running_loop(), closing)))
            await closing.wait()

        if self._own_loop is None:
            started = self._own_loop = self._loop.create_future()
            self._start_thread(lambda: asyncio.run(serve(started)))
        self._home, _ = await asyncio.shield(self._own_loop)
        return self._home

    async def wait_for_tasks(self, timeout_s: float) -> None:
        """Let cancelled coroutines clean up."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)

    def close(self) -> None:
        """Let the threads end, once their handlers have."""
        for _ in range(self._threads):
            self._calls.put(None)
        if (own := self._own_loop) and own.done():
            loop, closing = own.result()
            call_soon(loop, closing.set)
        elif own:
            own.add_done_callback(lambda _: self.close())


async def _result_of(function: Callable[[], Awaitable[object]]) -> Result:
    try:
        return await function(), None
    except (Exception, SystemExit) as error:
        return None, error


def _resolve(done: asyncio.Future[Result], result: Result) -> None:
    if not done.done():
        done.set_result(result)


def _check_function(function: Callable[..., object]) -> None:
    if not callable(function):
        raise TypeError(f"consume takes a function as its handler, not {type(function).__name__}")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("consume takes a function without `yield`: nothing would iterate over it")
    try:
        with suppress(ValueError):  # some built-in functions have no signature
            inspect.signature(function, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise TypeError(f"consume calls its handler with one item ({error}): use functools.partial") from None
