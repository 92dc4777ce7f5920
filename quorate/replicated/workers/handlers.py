"""`JobHandler`: calls the handler that a program has given to `consume`.

There are two kinds of handlers, and a slot (consumers.py) uses one method for each:

- `call` is for a function or a coroutine function. The consumer ends the claim afterwards, so the job may run twice.
- `commit` is for a `@command`. Its commit also ends the claim, so it takes effect exactly once. The calls for several
  items are *chained*, which lets them share one commit.

Either way, the handler runs with its job as the fence of its commands, and executors.py finds it a thread or a loop. A
command runs where a call of it would: on the loop of a Client, or on a thread with a SyncClient.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

from quorate.replicated.calls.call import Invocation
from quorate.replicated.methods import BoundMethod, BoundQuery, Command, Query, call_of, parts_of
from quorate.replicated.transactions.transaction import PendingWrites, Transaction
from quorate.replicated.workers.django_connections import await_as_request, call_as_request
from quorate.replicated.workers.executors import HandlerExecutor, ThreadCall
from quorate.replicated.workers.jobs import (
    ClaimedJob,
    timed_runs,
)
from quorate.sync_client import AnyClient, SyncClient
from quorate.watch import is_transient
from storage.kv.messages.claim_protocol import Claim
from transport.client.errors import ClientError
from transport.util.annotations import signature_of

HELD_S: Final = 0.05
"""A slow item may hold up the items that were claimed with it for so long. Then those are given back."""
_REPEAT_S: Final = 0.1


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
        if getattr(inner, "__func__", None) is BoundMethod.aio:  # `site.send.aio` counts as `site.send`.
            inner = inner.__self__  # type: ignore[attr-defined]
        self._command = inner if isinstance(inner, BoundMethod) else None
        """A command of an object, as in `site.send`."""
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
            # This is only for checking the signature, with None in the place of `self`.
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
        self, executor: HandlerExecutor, job: ClaimedJob, go_on: Callable[[], ClaimedJob | None]
    ) -> BaseException | None:
        """Call the function or the coroutine; returns what it has raised for the last job.

        go_on: a thread that has done a job asks it for the next. A trip to the loop costs more than a quick job does.
        """
        context = job.new_context()

        def next_call() -> ThreadCall | None:
            nonlocal job, context
            following = go_on()
            if following is None:
                return None
            job.end_span()
            job, context = following, following.new_context()
            return job, context, partial(call_as_request, partial(self._function, *self._arguments(job)))

        call: Callable[[], Any] = partial(self._function, *self._arguments(job))
        if self._is_async:
            _, error = await executor.on_loop(job, context, partial(await_as_request, call))
            return error
        value, error = await executor.on_thread(job, context, partial(call_as_request, call), next_call)
        if value is not None and inspect.isawaitable(value):  # as from a lambda that calls a coroutine function
            _, error = await executor.on_loop(job, context, partial(await_as_request, lambda: value))
        return error

    async def commit(
        self, executor: HandlerExecutor, jobs: list[ClaimedJob], take_next: Claim | None
    ) -> PendingWrites | BaseException:
        """Call the command for these items in order. Returns the writes of their one commit, or the first call's error.

        The commit always has the first item, but may leave out the rest from any item on, for example if the command is
        slow or raises for that item. The caller sees from the writes which claims have ended.

        After an outage the call is repeated until its outcome is known. That is safe because the commit ends the
        claims, so only one such commit can take effect.

        take_next: The request that claims the next items. It goes along only if the commit includes the last item.
        """
        # A ClientError that the method itself raises is a failure of the job. Any other is an error of the commit.
        raised: list[BaseException] = []
        spent_s: dict[ClaimedJob, float] = {}

        def run(job: ClaimedJob, invocation: Invocation[Any], transaction: Transaction) -> None:
            """One run of the command for a job, which also ends that job's claim."""
            if job is not jobs[0] and sum(spent_s.values()) > HELD_S:
                return  # Writing nothing ends the chain here. Other consumers may be idle, and can take the rest.
            began = monotonic()
            # The time limit belongs to the first job. Note which item its handler is really at, in case it hangs there.
            timed_runs.move(jobs[0], job.item_id)
            try:
                invocation.run(transaction)
            except ClientError as error:
                raised.append(error)
                raise
            finally:
                spent_s[job] = spent_s.get(job, 0) + monotonic() - began
                self.command_s = sum(spent_s.values()) / len(spent_s)
            # The guard's key is the one under which the store keeps the claimed item.
            transaction.end_claim(job.guard.key, take_next if job is jobs[-1] else None)

        def call_for(job: ClaimedJob) -> Invocation[Any]:
            invocation = call_of(*self._command_for(job), self._kwargs, job.item_json)
            assert isinstance(invocation, Invocation)
            return replace(invocation, run=partial(run, job, invocation))

        backend, _ = parts_of(self._command_for(jobs[0])[0])
        call, context = call_for(jobs[0]), jobs[0].new_context()
        call.chained = [(call_for(job), job.guard) for job in jobs[1:]]
        while True:
            if isinstance(self._client, SyncClient):
                outcome, error = await executor.on_thread(jobs[0], context, partial(backend.run, call))
            else:
                outcome, error = await executor.on_loop(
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
