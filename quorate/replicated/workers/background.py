"""`BackgroundTask`: how `singleton`, `consume` and `schedule` start and stop their task on a client's loop.

A subclass only implements `_submit`, which starts its coroutine. That coroutine gets an event called `stopping`, and
waits for it with `until_stop`. The event is set when the program leaves the `with` block or calls `stop`, or shortly
before `quorate run` kills the process.

`run` announces the end of the grace period in a file. `grace_left_s` reads the file, and returns None before then.
"""

import asyncio
import atexit
import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import ClassVar, Final, Self
from weakref import WeakValueDictionary

from quorate.client import Client
from quorate.internals import async_client, loop_of
from quorate.replicated.calls.client_loop import call_soon, wait_for
from quorate.sync_client import AnyClient, SyncClient
from quorate.unstarted import NeedsStart, expect_start, note_start
from transport.client.errors import Unreachable
from transport.system.forks import is_uwsgi_master
from transport.system.grace import grace_left_s, is_under_run
from transport.telemetry.logs import logger

_LISTEN_S: Final = 0.1
_LAST_S: Final = 1.5
"""A task stops by itself so long before `run` kills its process, or in the last third of a shorter time."""

_listening: WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Lock] = WeakValueDictionary()
"""A lock for each loop, so that only one of its tasks at a time polls for `run`'s file. Once the file is there, the
others get the lock in turn, and find the file at once."""


class BackgroundTask(NeedsStart, ABC):
    """A task of one process.  It runs inside a `with` or an `async with`, or from `start` to `stop`."""

    _NAME: ClassVar[str]
    """What a program calls, such as "consume"."""
    _NOUN: ClassVar[str]
    """What messages call the task, such as "consumer"."""

    def __init__(self, client: AnyClient) -> None:
        # From here on, the program gets a warning if it drops the object without having started it (`expect_start`,
        # which `note_start` calls off). So a subclass checks its arguments first, or a refused one would also warn.
        self._client = client
        self._ended: Future[None]
        self._ask_to_stop: Callable[[], None]
        self._pid = 0
        """The process in which the task runs, or 0 while it does not. So a forked child sees it as not started."""
        form = f"{self._NAME}(...)"
        remedy = f"`with {form}:` or `{form}.start()`" if isinstance(client, SyncClient) else f"`async with {form}:`"
        expect_start(self, self._NAME, remedy)

    async def __aenter__(self) -> Self:
        self._begin(asyncio.get_running_loop())
        return self

    async def __aexit__(self, *_: object) -> None:
        with suppress(Unreachable):  # closing the client has ended it
            if ended := self._end():
                await asyncio.wrap_future(ended)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> Self:
        """Start running in the background, until you call `stop` or this process exits.

        This needs a `SyncClient`. If the process forks afterwards, only the parent continues the background work.
        """
        note_start(self)
        if not isinstance(self._client, SyncClient):
            raise TypeError(
                f"start() and a plain `with` need a SyncClient. With a Client, write `async with {self._NAME}(...)`"
            )
        # Register this before `_begin`, because exit hooks run in reverse order. A consumer's `_submit` adds a hook
        # that stops all consumers together, which must run before this one waits for a single consumer.
        atexit.register(self.stop)
        self._begin(None)
        return self

    def stop(self) -> None:
        """End the task, and wait for it."""
        if not isinstance(self._client, SyncClient):
            raise TypeError(
                f"stop() needs a SyncClient. With a Client, a {self._NOUN} stops when you leave its `async with` block"
            )
        atexit.unregister(self.stop)
        with suppress(Unreachable):  # closing the client has ended it
            if ended := self._end():
                wait_for(ended)

    @abstractmethod
    def _submit(self, client: Client, home: asyncio.AbstractEventLoop | None, stopping: asyncio.Event) -> Future[None]:
        """Start the task from the program's thread, and return the future that `stop` waits for.

        client: The asyncio client on whose loop the task runs. A SyncClient has one on a thread.
        home: The loop for the program's own coroutines, such as a handler. It is None without `async with`.
        """

    def _begin(self, home: asyncio.AbstractEventLoop | None) -> None:
        note_start(self)
        if self._pid == os.getpid():
            raise RuntimeError(f"this {self._NOUN} has already been started")
        if is_uwsgi_master():
            logger(f"quorate.{self._NAME}").warning(
                "a %s in uWSGI's master process can hang the workers that the master forks. Start uWSGI with "
                "--lazy-apps",
                self._NOUN,
            )
        client, stopping = async_client(self._client), asyncio.Event()
        self._ended = self._submit(client, home, stopping)
        self._ask_to_stop = partial(call_soon, loop_of(client), stopping.set)
        self._pid = os.getpid()

    def _end(self) -> Future[None] | None:
        """Ask the task to stop, and return the future to wait for, or None if it is not running in this process."""
        if self._pid != os.getpid():
            return None
        self._pid = 0
        self._ask_to_stop()
        return self._ended


async def until_stop(stopping: asyncio.Event, on_notice: Callable[[], None] = lambda: None) -> None:
    """Wait until the program asks for the stop, or until `run` is about to kill the process.

    The program may not ask in time, because a web server leaves its `with` blocks only after its last request, and a
    streamed response may never end.

    on_notice: Is called as soon as `run` begins to stop.
    """

    async def listen() -> None:
        async with _listening.setdefault(asyncio.get_running_loop(), asyncio.Lock()):
            while (left_s := grace_left_s()) is None:  # noqa: ASYNC110 - the notice is a file
                await asyncio.sleep(_LISTEN_S)
        on_notice()
        await asyncio.sleep(left_s - min(_LAST_S, left_s / 3))
        stopping.set()

    listening = asyncio.create_task(listen()) if is_under_run() else None
    try:
        await stopping.wait()
    finally:
        if listening:
            listening.cancel()
