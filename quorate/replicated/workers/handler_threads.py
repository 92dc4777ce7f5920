"""`HandlerThreads`: the pool of threads on which the consumers of one client run their handlers (executors.py).

A handler may keep a database connection on its thread, so a consumer wants the same thread for its next job. That is
why each thread takes its calls from an inbox of its own. For one job, the consumer gets an inbox with `take`, puts the
call into it, and afterwards returns it with `put_back`. The pool grows whenever no thread is idle.

A program without an event loop may still have a coroutine as its handler. `join_loop` then gives the consumer a loop
on a further thread, until it calls `leave_loop`.
"""

import asyncio
import queue
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Final, TypeAlias

from quorate.replicated.calls.client_loop import call_soon
from transport.system.greenlets import hub_of_caller

Inbox: TypeAlias = queue.SimpleQueue[Callable[[], None] | None]
"""The calls for one thread. None ends it."""
OwnLoop: TypeAlias = asyncio.Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]]
"""A loop that we have started on a thread. The future gets the loop once that runs, and the event that ends it."""
Starter: TypeAlias = Callable[[Callable[[], object]], object]
"""Starts a function on a new thread, or under gevent on a new greenlet."""
_LOOPS_MAX: Final = 8
"""Up to so many consumers of a client get a loop each, so a coroutine that blocks holds up no other consumer."""
_IDLE_THREADS: Final = 16
_IDLE_S: Final = 5.0
"""A client keeps up to `_IDLE_THREADS` idle threads. Any further ones end when they have been idle for `_IDLE_S`."""


class HandlerThreads:
    """The threads of a client's consumers, and their loops if the program has none. Use it on the client's loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._idle: dict[Inbox, float] = {}
        """The inboxes of the idle threads, each with the time at which it became idle, oldest first."""
        self._trimming: asyncio.TimerHandle | None = None
        self._all: set[Inbox] = set()
        self._users: dict[OwnLoop, int] = {}
        """How many consumers use each of the loops that `join_loop` has started."""

    def take(self, preferred: Inbox | None, start_thread: Starter) -> Inbox:
        """The inbox of a thread for one call. Raises RuntimeError if a new thread is needed, and cannot be started."""
        if preferred is not None and self._idle.pop(preferred, None) is not None:
            return preferred
        if self._idle:
            return self._idle.popitem()[0]  # Take the one that worked last, so that surplus threads stay idle and end.
        inbox: Inbox = queue.SimpleQueue()  # Look the class up now, because Eventlet may have patched it.
        start_thread(partial(_serve_calls, inbox))
        self._all.add(inbox)
        return inbox

    def put_back(self, inbox: Inbox) -> None:
        """Keep a thread, and with it what a handler keeps there, such as a connection."""
        self._idle[inbox] = monotonic()
        if len(self._idle) > _IDLE_THREADS and not self._trimming:
            self._trim()

    def _trim(self) -> None:
        """End the surplus threads that have been idle for long enough, and look again later if more are left."""
        for inbox, since in [*self._idle.items()][:-_IDLE_THREADS]:
            if monotonic() >= since + _IDLE_S:
                del self._idle[inbox]
                self._all.remove(inbox)
                inbox.put(None)
        self._trimming = None
        if len(self._idle) > _IDLE_THREADS:
            self._trimming = self._loop.call_later(_IDLE_S / 4, self._trim)

    def join_loop(self, start_thread: Starter) -> OwnLoop:
        """Choose a loop for a consumer's coroutines: a new one if there is room, or else the one with the fewest users.

        The consumer keeps that loop, because the connections that its coroutines open are bound to it.
        """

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
        """Undo `join_loop`. The last consumer ends the loop, or has it ended as soon as it has started."""

        def end(_: object) -> None:
            loop, closing = own.result()
            call_soon(loop, closing.set)

        self._users[own] -= 1
        if not self._users[own]:
            del self._users[own]
            if own.done():
                end(own)
            else:
                own.add_done_callback(end)

    def close(self) -> None:
        """Let the threads end, once their handlers have."""
        for inbox in self._all:
            inbox.put(None)


def _serve_calls(inbox: Inbox) -> None:
    while call := inbox.get():
        call()
        del call  # An idle thread must not keep its last item.


def _run_loop(main: Coroutine[Any, Any, None]) -> None:
    """Like `asyncio.run`, but a task that raises SystemExit or KeyboardInterrupt does not end the others' loop."""
    # Under gevent, we let them through. A greenlet shares the main thread, where they may come from a signal.
    exits = (SystemExit, KeyboardInterrupt) if hub_of_caller() is None else ()
    with asyncio.Runner() as runner:
        task = runner.get_loop().create_task(main)
        while not task.done():
            with suppress(*exits):
                runner.get_loop().run_until_complete(task)
