"""`singleton`, which runs a function in one process of all, and in another when that one dies.

In each process, the task `_contend` on the client's loop waits for a lock. Each time it gets the lock, it starts a
`_WorkThread`, which calls the work. Even a coroutine gets such a thread, which then waits for it. Meanwhile the task
keeps the lock, and waits in `_supervise` for one of these:

- The work raises. The task releases the lock, and queues for it again.
- The lock is lost, which cancels the body of its `async with`. The task waits for the work to end, and queues again.
- The singleton stops, which cancels the task.

Work that simply returns does not end that wait, so no other process starts it again.

A process may lose its lock without noticing. So the work runs with a `Fence` in the context variable `FENCE`, which
makes each of its commits check the lock. After `fence.end()`, the fence `is_over`, and the work's calls raise LeaseLost
at once.
"""

import asyncio
import inspect
import os
import socket
from collections.abc import Awaitable, Callable
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from functools import partial
from typing import Final

from quorate.cleanup import outcome
from quorate.client import Client
from quorate.errors import LeaseLost
from quorate.internals import awaits_founders, loop_of, release
from quorate.key_value import check_key, check_ttl
from quorate.lock import check_name
from quorate.replicated.calls.client_loop import call_soon, is_on_loop, submit, wait_for
from quorate.replicated.calls.fence import FENCE, ClaimFence, Fence
from quorate.replicated.schema.readiness import until_schemas_checked
from quorate.replicated.workers.background import BackgroundTask, until_stop
from quorate.replicated.workers.django_connections import await_as_request, call_as_request
from quorate.sync_client import AnyClient
from transport.client.errors import ClientError, Unreachable
from transport.system.greenlets import thread_starter
from transport.telemetry.logs import logger, with_error_texts
from transport.util.annotations import signature_of

RESTART_S: Final = 1.0
"""The pause before a process queues for the lock again, so that work which fails at once does not spin."""

_ENDINGS: Final = (LeaseLost, Unreachable, CancelledError, asyncio.CancelledError)
"""The errors with which work usually ends when this process loses or gives up the lock. They are then not logged."""

_log = logger("quorate.singleton", with_error_texts)


class singleton(BackgroundTask):  # noqa: N801 - it is used like a function, as contextlib's classes are
    """Run `work()` in the background, in exactly one of the processes that use this name.

        async with singleton(client, "mailer", send_mail):
            await serve()

    The processes compete for the lock called `name`, and the process that holds the lock runs the work. Entering the
    `with` block does not wait for the lock. With a `SyncClient`, you can also use a plain `with`, or call `start`.

    work: A function or a coroutine function. If it raises an exception, the exception is logged and the work starts
        again, in this process or in another. If it returns, this process keeps the lock, so no other process starts the
        work.
    ttl_s: If this process dies, another process takes over after this many seconds.

    The commands that `work` calls on replicated objects take effect only while this process holds the lock. When the
    process loses the lock or stops, a coroutine is cancelled. A plain function cannot be cancelled, so its next call to
    a replicated object raises LeaseLost instead.

    If your work starts its own threads, use `singleton.fenced` and `singleton.wait_until_lost`.
    """

    _NAME = _NOUN = "singleton"

    def __init__(self, client: AnyClient, name: str, work: Callable[[], object], *, ttl_s: float = 10.0) -> None:
        if not isinstance(client, AnyClient):
            raise TypeError(
                f"the first argument of singleton must be a Client or a SyncClient, not {type(client).__name__}"
            )
        check_key(name)
        check_name(name)
        check_ttl(ttl_s)
        _check_work(work)
        super().__init__(client)
        self._owner = client
        self._name = name
        self._work = work
        self._ttl_s = ttl_s

    async def __aexit__(self, *_: object) -> None:
        client, stop_coroutine = self._owner, super().__aexit__()
        if isinstance(client, Client) and loop_of(client) is asyncio.get_running_loop():
            # The caller may be cancelled here, and then close the client before the lock is released. So `release` runs
            # the stop as a task for which `close` waits a moment, and `outcome` awaits it without ever cancelling it.
            await outcome(release(client, stop_coroutine))
        else:
            await stop_coroutine

    def stop(self) -> None:
        """Stop the work, wait up to `ttl_s` seconds for it to finish, and release the lock."""
        super().stop()

    @staticmethod
    def wait_until_lost(timeout_s: float | None = None) -> bool:
        """Block until this process loses the lock or stops, and then return True.

        Call this from inside the work, and let the work finish when you get True. You get False if the process still
        holds the lock after `timeout_s` seconds. A coroutine does not need this function, because it is cancelled when
        the lock is lost.
        """
        fence = _own_fence("wait_until_lost")
        if timeout_s is not None and not timeout_s >= 0:
            raise ValueError(f"timeout_s must be 0 or more seconds, or None, not {timeout_s!r:.80}")
        if is_on_loop():
            raise RuntimeError(
                "wait_until_lost would block the event loop. A coroutine is cancelled when the lock is lost, so "
                "write `await asyncio.Event().wait()` instead"
            )
        return fence.wait_until_over(timeout_s)

    @staticmethod
    def fenced[**P, R](function: Callable[P, R]) -> Callable[P, R]:
        """Wrap a function so that its commands take effect only while this run of the work holds the lock.

        Call this from inside the work, for a function or coroutine function that another thread will call, such as a
        scheduled job. Once the lock is lost, the wrapper raises LeaseLost instead of calling the function.
        """
        fence = _own_fence("fenced")
        if not callable(function):
            raise TypeError(f"fenced takes a function, not {type(function).__name__}. Write `job`, not `job()`")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(
                "fenced cannot wrap a function that uses `yield`. Wrap the function that iterates over the generator "
                "instead"
            )
        return fence.around(function)

    def _submit(self, client: Client, home: asyncio.AbstractEventLoop | None, stopping: asyncio.Event) -> Future[None]:
        # Only here, in the program's thread, can we tell whether the work needs a thread or a greenlet of gevent.
        self._start_thread = thread_starter()
        return submit(client, partial(self._serve, client, home, stopping))

    async def _serve(self, client: Client, home: asyncio.AbstractEventLoop | None, stopping: asyncio.Event) -> None:
        async with asyncio.TaskGroup() as group:
            contending = group.create_task(self._contend(client, home))
            await until_stop(stopping)
            contending.cancel()

    async def _contend(self, client: Client, home: asyncio.AbstractEventLoop | None) -> None:
        """Wait for the lock, and run the work while holding it. After a failure or a loss, queue for it again.

        home: The program's loop, on which a coroutine runs, or None if the program has none.
        """
        holder = f"{socket.gethostname()}:{os.getpid()}"
        task = asyncio.current_task()
        assert task is not None
        while client.is_open:
            run = None
            # A release whose classes do not fit the stored data must leave the work to the old release.
            await until_schemas_checked(client)
            try:
                async with client.lock(self._name, ttl_s=self._ttl_s, value=holder) as lock:
                    run = _WorkThread(Fence(self._name, lock))
                    self._start_thread(partial(run.call, self._work, home))
                    await self._supervise(client, run)
            except ClientError as error:
                # A new cluster that is still forming is no reason for a warning.
                if not awaits_founders(client, error) and client.is_open:
                    _log.warning("singleton %r does not hold its lock, and will try again: %s", self._name, error)
            # If the lock was lost just as the singleton stopped, the `with` block has raised LeaseLost, and not the
            # stop's CancelledError. The stop must still end this loop.
            if task.cancelling():
                return
            if run is not None:
                # A function cannot be interrupted, and must not run twice in one process.
                await run.has_ended.wait()
            await asyncio.sleep(RESTART_S)

    async def _supervise(self, client: Client, run: _WorkThread) -> None:
        """Wait until the work fails or this task is cancelled. Then end the work, and give it up to `ttl_s` to finish.

        The caller releases the lock only afterwards, so that no other process begins while the work cleans up.
        """
        try:
            await run.has_failed.wait()
        finally:
            run.cancel()
            with suppress(TimeoutError):
                async with asyncio.timeout(self._ttl_s if client.is_open else 0):
                    await run.has_ended.wait()


class _WorkThread:
    """One run of the work, on a thread of its own."""

    def __init__(self, fence: Fence) -> None:
        self.has_ended = asyncio.Event()
        """Is set on the client's loop when the work has returned or raised."""
        self.has_failed = asyncio.Event()
        """Is set too if the work has raised."""
        self._fence = fence
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[object] | None = None

    def cancel(self) -> None:
        """Refuse the work's further calls, and cancel the work if it is a coroutine."""
        self._fence.end()
        if self._task is not None:
            call_soon(self._task.get_loop(), self._task.cancel)

    def call(self, work: Callable[[], object], home: asyncio.AbstractEventLoop | None) -> None:
        """On the thread: call the work.

        If it returns an awaitable, run that on the program's loop, or on a new loop.
        """
        FENCE.set(self._fence)
        try:
            # The two `..._as_request` functions also drop Django's dead database connections, if it is in use.
            result = call_as_request(work)
            if inspect.isawaitable(result):
                rest = await_as_request(partial(self._await, result))
                if home is None:
                    asyncio.run(rest)
                else:
                    wait_for(asyncio.run_coroutine_threadsafe(rest, home))
        except BaseException as error:
            if not (self._fence.is_over and isinstance(error, _ENDINGS)):
                _log.exception("singleton %r failed, and will be restarted", self._fence.name)
            call_soon(self._loop, self.has_failed.set)
        finally:
            call_soon(self._loop, self.has_ended.set)

    async def _await(self, work: Awaitable[object]) -> None:
        """Run the work's coroutine as a task that `cancel` can reach."""
        self._task = asyncio.ensure_future(work)
        if self._fence.is_over:  # `cancel` has come before there was a task.
            self._task.cancel()
        await self._task


def _own_fence(name: str) -> Fence:
    """The fence of the singleton whose work is calling. A `ClaimFence` belongs to a consumer's job instead."""
    fence = FENCE.get()
    if fence is None or isinstance(fence, ClaimFence):
        raise RuntimeError(
            f"singleton.{name} was called outside a singleton's work. Call it inside the work, or in a fenced function"
        )
    return fence


def _check_work(work: Callable[[], object]) -> None:
    if not callable(work):
        raise TypeError(f"singleton takes a function, not {type(work).__name__}. Write `work`, not `work()`")
    if inspect.isgeneratorfunction(work) or inspect.isasyncgenfunction(work):
        raise TypeError("the work of a singleton cannot use `yield`, because nothing would iterate over the generator")
    try:
        with suppress(ValueError):  # some built-in functions have no signature
            signature_of(work, follow_wrapped=False).bind()
    except TypeError as error:
        raise TypeError(
            f"singleton calls its function without arguments, but this function needs some ({error}). Use "
            "functools.partial to supply them"
        ) from None
