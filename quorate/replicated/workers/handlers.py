"""`JobHandler`: calls the handler that a program has given to `consume`.

There are two kinds of handlers, which the consumer (consumers.py) calls in different ways:

- `call` is for a function or a coroutine function. The consumer ends the claim afterwards, so the job may run twice.
- `commit` is for a `@command`. Its commit also ends the claim, so it takes effect exactly once. The calls for several
  items are chained, so that they share one commit. `commit_mixed` does that for items of several instances.

Either way, the handler runs in the context from `job.new_context()`, where its commands take effect only while the job
still has its claim. The `executor` runs it on a thread or on a loop, and returns a pair of its value and its error.
"""

import asyncio
import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final, cast

from msgspec.structs import replace

from quorate.replicated.backends import ClusterBackend
from quorate.replicated.calls.call import InstanceClosedError, Invocation
from quorate.replicated.methods import BoundMethod, BoundQuery, Command, Query, call_of, parts_of
from quorate.replicated.transactions.transaction import PendingWrites, Transaction
from quorate.replicated.workers.django_connections import await_as_request, call_as_request
from quorate.replicated.workers.executors import HandlerExecutor, ThreadCall
from quorate.replicated.workers.jobs import ClaimedJob, Result
from quorate.replicated.workers.mixed_chains import HELD_S, ChainTimes, MixedChain
from quorate.replicated.workers.overdue import timed_runs
from quorate.sync_client import AnyClient, SyncClient
from quorate.watch import is_transient
from storage.kv.messages.claim_protocol import Claim
from transport.client.errors import ClientError
from transport.util.annotations import signature_of

_REPEAT_S: Final = 0.1
"""The pause before a command is called again after an outage."""


class JobHandler:
    """A program's handler. Raises TypeError for one that cannot work.

    instance_of: A consumer of all instances of a class passes this function. It takes the prefix of a job's queue, and
        returns the object of that instance, which the handler gets before the item.
    """

    def __init__(
        self, function: Callable[..., object], client: AnyClient, instance_of: Callable[[str], Any] | None = None
    ) -> None:
        self._function, self._client, self._instance_of = function, client, instance_of
        # A command may be wrapped, as in `partial(site.send, urgent=True)`. `inner` is the handler without wrappers.
        inner, self._args, self._kwargs = function, tuple[Any, ...](), dict[str, Any]()
        if isinstance(function, partial):
            inner, self._args, self._kwargs = function.func, function.args, function.keywords
        if getattr(inner, "__func__", None) is BoundMethod.aio:  # `site.send.aio` counts as `site.send`.
            inner = inner.__self__  # type: ignore[attr-defined]
        self._object_command = inner if isinstance(inner, BoundMethod) else None
        """A command of an object, as in `site.send`."""
        self._class_command = inner if instance_of and isinstance(inner, Command) and not self._args else None
        """A command of the class, as in `Desk.fire`, which runs on the job's own instance."""
        self.is_command = self._object_command is not None or self._class_command is not None
        self.command_s = inf
        """How long the command has lately run for one item, without its requests."""
        self._is_async = inspect.iscoroutinefunction(function)
        if isinstance(inner, BoundQuery | Query):
            raise TypeError(f"consume takes a function or a @command as its handler, but {inner!r} is a query")
        _check_function(self._plain_function(), takes_instance=instance_of is not None)

    def _plain_function(self) -> Callable[..., object]:
        """The function whose signature has to fit the item. For a command, that is the undecorated method.

        Raises TypeError if the command's object has another client than the queue.
        """
        if self._object_command is not None:
            backend, method = parts_of(self._object_command)
            if backend.client is not self._client:
                raise TypeError(
                    f"{self._object_command!r} cannot commit together with its queue, because they use different "
                    "clients. Bind both objects to the same client"
                )
            return partial(method, None, *self._args, **self._kwargs)  # None stands in for `self`.
        if self._class_command is not None:
            return partial(self._class_command.function, **self._kwargs)
        return self._function

    def _arguments(self, job: ClaimedJob) -> tuple[Any, ...]:
        return (self._instance_of(job.queue), job.item) if self._instance_of else (job.item,)

    def _command_for(self, job: ClaimedJob) -> tuple[BoundMethod[..., Any], tuple[Any, ...]]:
        arguments = self._arguments(job)
        if self._class_command is not None:
            instance, item = arguments
            return BoundMethod(self._class_command, instance), (item,)
        assert self._object_command is not None
        return self._object_command, (*self._args, *arguments)

    async def call(
        self, executor: HandlerExecutor, job: ClaimedJob, go_on: Callable[[], ClaimedJob | None]
    ) -> BaseException | None:
        """Call the function or the coroutine for a job, and return the error that it has raised, or None.

        `call_as_request` and `await_as_request` drop Django's dead database connections, if the program uses Django.

        go_on: After a plain function has succeeded, its thread calls this, and also runs the job that it returns, if
            any. That saves a trip to the loop, which costs more than a quick job. The error is then the last job's.
        """
        context = job.new_context()

        def next_call() -> ThreadCall | None:
            """On the thread: move on to the next job, if there is one, and return what the thread needs to run it."""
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
        # The ClientErrors that the method itself has raised. They fail the job, and say nothing about the commit.
        raised: list[BaseException] = []
        first = jobs[0]
        backend, _ = parts_of(self._command_for(first)[0])
        call, context = self._chain(jobs, take_next, ChainTimes(), raised), first.new_context()
        while True:
            # The command runs where the program's own call of it would: on a thread, or on the loop of a Client.
            if isinstance(self._client, SyncClient):
                outcome, error = await executor.on_thread(first, context, partial(backend.run, call))
            else:
                outcome, error = await executor.on_loop(
                    first, context, partial(backend.run_async, call), is_cancellable=False
                )
            if error is None:
                pending: PendingWrites = outcome.transaction.pending
                return pending
            if not isinstance(error, ClientError) or error in raised:
                return error
            # A request has failed. If the commit may have been applied anyway, the next try may find the claims gone,
            # which must not count as a failure of the jobs.
            for job in jobs:
                job.may_have_committed |= not error.certainly_not_applied
            # Jobs that wait for a closed instance go back to their queue, so that they do not keep their slot.
            if not is_transient(error) or isinstance(error.__cause__, InstanceClosedError):
                return error
            await asyncio.sleep(_REPEAT_S)

    def mixed_chain(self, jobs: list[ClaimedJob], times: ChainTimes) -> MixedChain:
        """The calls for items of several instances, which `commit_mixed` then tries once."""
        # A consumer claims several items at once only from a cluster.
        backends = [cast("ClusterBackend", parts_of(self._command_for(job)[0])[0]) for job in jobs]
        return MixedChain(jobs, backends, self._chain(jobs, None, times, []))

    async def commit_mixed(self, executor: HandlerExecutor, first: ClaimedJob, chain: MixedChain) -> Result:
        """Run a chain where the program's own call of its command would run."""
        if isinstance(self._client, SyncClient):
            return await executor.on_thread(first, first.new_context(), chain.run)
        return await executor.on_loop(first, first.new_context(), chain.run_async, is_cancellable=False)

    def _chain(
        self, jobs: list[ClaimedJob], take_next: Claim | None, times: ChainTimes, raised: list[BaseException]
    ) -> Invocation[Any]:
        """The command's call for the first job, with those for the others chained to it."""
        spent_s = times.spent_s

        def run(job: ClaimedJob, invocation: Invocation[Any], transaction: Transaction) -> None:
            """One run of the command for a job, which also ends that job's claim."""
            # Writing nothing ends the chain here. Other consumers may be idle, and can take the rest. A parked job has
            # been given back already.
            if job.state == "parked" or (job is not jobs[0] and sum(spent_s.values()) > HELD_S):
                return
            began = monotonic()
            times.running = job, began
            # The whole chain runs under the first job's time limit. Note which item it has reached, so that if it hangs
            # there, that item's retry finds the attempt that is still running.
            timed_runs.move(jobs[0], job.item_id)
            try:
                invocation.run(transaction)
            except ClientError as error:
                raised.append(error)
                raise
            finally:
                times.running = None
                spent_s[job] = spent_s.get(job, 0) + monotonic() - began
                self.command_s = sum(spent_s.values()) / len(spent_s)
            # `guard.key` is the key under which the store keeps the claimed item, and the commit deletes it.
            transaction.end_claim(job.guard.key, take_next if job is jobs[-1] else None)

        def call_for(job: ClaimedJob) -> Invocation[Any]:
            """The command's call for a job, as a program would make it, but with `run` around its method."""
            invocation = call_of(*self._command_for(job), self._kwargs, job.item_json)
            assert isinstance(invocation, Invocation)
            return replace(invocation, run=partial(run, job, invocation))

        call = call_for(jobs[0])
        # Each further call brings its job's guard, so that it takes effect only while that job has its claim.
        call.chained = [(call_for(job), job.guard) for job in jobs[1:]]
        return call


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
