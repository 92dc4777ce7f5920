"""Runs a coroutine on the event loop of a `Client` or a `SyncClient`, for a caller that is somewhere else.

Watches, consumers and background checks all live on their client's loop, while the program may call from any thread,
greenlet or other loop. Blocking code writes `wait_for(submit(client, work))`, and a task awaits
`asyncio.wrap_future(submit(client, work))`. Unlike `asyncio.run_coroutine_threadsafe`, this works under gevent, and
raises Unreachable instead of hanging when the client is closed.
"""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from threading import Condition
from typing import Any

from quorate.client import Client
from quorate.internals import loop_of, spawn
from transport.client.blocking import CLOSED
from transport.client.entered_loop import RestingLoop, rest_loops
from transport.client.errors import Unreachable
from transport.system.greenlets import hub_of_caller, make_signal, original


def make_future() -> Future[Any]:
    """A future that real threads can share, even under gevent.

    gevent patches the future's lock, and would mistake a wait for another real thread for a deadlock.
    """
    future: Future[Any] = Future()
    future._condition = Condition(original("_thread", "RLock")())
    return future


def submit[T](client: Client, work: Callable[[], Coroutine[Any, Any, T]], context: Context | None = None) -> Future[T]:
    """Start `work()` on the client's loop, from any thread, and return the future of its result.

    If you cancel the future, the task is cancelled too. If closing the client cancels the task, the future gets
    Unreachable. context: The context variables for the task.
    """
    future: Future[T] = make_future()

    def begin() -> None:
        task = spawn(client, work(), context)
        task.add_done_callback(end)
        future.add_done_callback(lambda _: None if task.done() else call_soon(loop_of(client), task.cancel))

    def end(task: asyncio.Task[T]) -> None:
        error = Unreachable(CLOSED) if task.cancelled() else task.exception()
        if not future.set_running_or_notify_cancel():  # The caller has cancelled the future, and wants no result.
            return
        if error is None:
            future.set_result(task.result())
        else:
            future.set_exception(error)

    if client.is_open:
        call_soon(loop_of(client), begin)
    # Another thread may have closed the client since the check above, and its loop would then never call `begin`.
    if not client.is_open or loop_of(client).is_closed():
        future.cancel()
        raise Unreachable("the client is not connected, or was closed")
    loop = loop_of(client)
    # In uWSGI's master, which must have no thread when it forks, a client's loop has a thread only while it has work.
    # `run_for` keeps that thread going until the future is done.
    if isinstance(loop, RestingLoop):
        loop.run_for(future)
    return future


def call_soon(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Have a loop call a function, from any thread, unless the loop has ended."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(function)


def is_on_loop() -> bool:
    """Whether the caller is a coroutine or a callback of an event loop, and so must not block.

    Under gevent this is always False, because the running loop that asyncio finds may be that of another greenlet.
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return hub_of_caller() is None


def wait_for[T](future: Future[T]) -> T:
    """Block this thread or greenlet until the future has its result.  An interrupt cancels the future."""
    # `is_done` is like a lock that begins as held. Unlike `future.result()`, waiting for it works under gevent too.
    is_done, is_waiting = make_signal(), True
    # Cancelling the future runs this callback too. After an interrupt nobody waits any more, so it then does nothing.
    future.add_done_callback(lambda _: is_waiting and is_done.release())
    try:
        is_done.acquire()
    except BaseException:
        is_waiting = False
        future.cancel()
        raise
    finally:
        # In uWSGI's master, which must have no thread when it forks, this ends the threads of idle clients.
        rest_loops()
    return future.result()
