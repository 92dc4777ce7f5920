"""Stops the consumers when their client is closed or their process ends, so that their items go back to the queue.

A program may never leave its `with consume(...)`, or call `stop`. So three kinds of hooks ask the consumers to stop
(stops.py), and wait until they have ended:

- `_close` and `_close_blocking` run when a client is closed.
- `_exit` runs when the interpreter exits.
- `_terminate` runs on a SIGTERM for which the program has no handler.
"""

import asyncio
import atexit
import os
import signal
from concurrent.futures import Future
from contextlib import suppress

from quorate.client import Client
from quorate.hosting.sigterm import delay_sigterm, end_delay_of_sigterm
from quorate.internals import before_close, finish_before_close
from quorate.replicated.calls.client_loop import wait_for
from quorate.replicated.workers.stops import note_exit, running_stops
from quorate.sync_client import AnyClient, SyncClient
from transport.client.entered_loop import EnteredLoop
from transport.client.errors import Unreachable
from transport.system.threads import before_pools_end

_holding: dict[Future[None], int] = {}
"""The work for which the interpreter's exit waits besides the consumers, each with the id of its process."""


def install_hooks(client: AnyClient) -> None:
    """Have a new consumer stop with its client and its process. Call it in the program's thread."""
    # A SIGTERM without a handler would end the process at once. Have it wait for the consumers.
    delay_sigterm(_terminate)
    before_close(client, _close_blocking if isinstance(client, SyncClient) else _close)
    # `_exit` is registered twice. This hook runs before Python shuts its thread pools down, which jobs may need, if
    # only to resolve a host name. But it does nothing if the program's other threads outlive its main thread.
    before_pools_end(_exit)
    # In that case `atexit` stops the consumers, after those threads. We register anew because the latest hook runs
    # first, and the jobs may need whatever the earlier hooks would tear down.
    atexit.unregister(_exit)
    atexit.register(_exit)


def hold_exit(future: Future[None]) -> None:
    """Let the interpreter's exit wait for work that ends soon after `is_exiting`."""
    _holding[future] = os.getpid()
    future.add_done_callback(_holding.pop)


def release_sigterm() -> None:
    """Give SIGTERM its default again after the last consumer. Call it in the program's thread."""
    if not _holding and all(stop.ended.done() for stop in running_stops()):
        end_delay_of_sigterm()


def _ask_to_close(client: AnyClient, *, is_hurried: bool = False) -> list[Future[None]]:
    """Stop the consumers of a client that is being closed, and return the futures of their ends."""
    stops = [stop for stop in running_stops() if stop.client is client]
    for stop in stops:
        stop.is_closing, stop.is_hurried = True, is_hurried or stop.blocks_jobs()
        stop.ask()
    return [stop.ended for stop in stops]


async def _close(client: AnyClient) -> None:
    """The hook for closing an asyncio client. It waits until the client's consumers have ended."""
    assert isinstance(client, Client)
    try:
        await asyncio.shield(asyncio.gather(*map(asyncio.wrap_future, _ask_to_close(client)), return_exceptions=True))
    except asyncio.CancelledError:
        # The close was cancelled, so the jobs get no more time. But their items must still go back, so we have the
        # client wait a moment for that before it disconnects.
        for ended in _ask_to_close(client, is_hurried=True):
            finish_before_close(client, ended)
        raise
    release_sigterm()


def _close_blocking(client: AnyClient) -> None:
    """The hook for closing a SyncClient. It blocks until the client's consumers have ended."""
    # A SyncClient's loop is an `EnteredLoop`, whose lock a thread holds while it begins a call. If this thread holds
    # it, the close comes from a signal's handler that has interrupted such a call. The loop cannot run until the
    # handler returns, so waiting would hang. The consumers then get no orderly stop here.
    if not any(isinstance(stop.loop, EnteredLoop) and stop.loop.is_held() for stop in running_stops()):
        _wait_for_all(_ask_to_close(client))
        release_sigterm()


def _wait_for_all(futures: list[Future[None]]) -> None:
    for future in futures:
        with suppress(Unreachable):  # closing the client has ended it
            if not future.done():
                wait_for(future)


def _ask_to_exit() -> list[Future[None]]:
    """Stop all consumers because the process is ending, and return the futures that it has to wait for."""
    note_exit()
    # On a stopped loop, a consumer would never end.
    stops = [stop for stop in running_stops() if stop.loop.is_running()]
    for stop in stops:
        stop.ask()
    holding = [future for future, pid in _holding.copy().items() if pid == os.getpid()]
    return [future for future in (*(stop.ended for stop in stops), *holding) if not future.done()]


def _exit() -> None:
    _wait_for_all(_ask_to_exit())


def _terminate() -> bool:
    """The hook for SIGTERM. It stops all consumers, and returns whether the process has to wait for them.

    A signal's handler cannot wait itself, because it may have interrupted the consumers' loop. So the signal is sent
    again when the last consumer has ended. This hook then returns False, and the signal ends the process.
    """

    def send_again(_: object) -> None:
        if all(future.done() for future in futures):
            os.kill(os.getpid(), signal.SIGTERM)

    futures = _ask_to_exit()
    for future in futures:
        future.add_done_callback(send_again)
    return bool(futures)
