"""Treats Django's database connections around a job as Django does around a request.

A thread keeps its connection, and only a request's signals drop a dead or old one. Those signals are not sent here,
since their other receivers expect a request. Django is never imported: a program without it pays one lookup.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import TypeVar

from transport.telemetry.logs import logger

R = TypeVar("R")

_log = logger("quorate.django")


def call_as_request(function: Callable[[], R]) -> R:
    """Call a function, and drop this thread's dead and old connections before and after."""
    _close_connections()
    try:
        return function()
    finally:
        _close_connections()


async def await_as_request(function: Callable[[], Awaitable[R]]) -> R:
    """Await what a function returns. Its queries get a thread of their own, as those of an ASGI request do.

    On the thread that all other coroutines share, one job would close the connection under another's cursor.
    """
    if not _has_django():
        return await function()
    asgiref = sys.modules["asgiref.sync"]
    close = asgiref.sync_to_async(_close_connections)
    if asyncio.get_running_loop() in asgiref.AsyncToSync.loop_thread_executors:
        # Under `async_to_sync`, as in an async test, queries belong on the caller's thread and in its transaction.
        await close(is_shared=True)
        return await function()
    async with asgiref.ThreadSensitiveContext() as context:
        try:
            return await function()
        finally:
            if context in asgiref.SyncToAsync.context_to_thread_executor:  # A job without queries needs no thread.
                await close(is_last=True)


def _has_django() -> bool:
    # Another thread may be in the midst of the import.
    return hasattr(sys.modules.get("django.db"), "connections") and sys.modules["django.conf"].settings.configured


def _close_connections(*, is_last: bool = False, is_shared: bool = False) -> None:
    """Close this thread's dead and old connections.

    is_last: The thread is about to end, so all its connections are closed.
    is_shared: Other code shares the thread, so none is closed now. A dead one is replaced at its next use.
    """
    if not _has_django():
        return
    for connection in sys.modules["django.db"].connections.all(initialized_only=True):
        if connection.in_atomic_block and not is_last:
            continue  # a test's transaction
        try:
            if is_last:
                connection.close()
            elif not is_shared:
                connection.close_if_unusable_or_obsolete()
                connection.queries_log.clear()
        except Exception:  # The job's own outcome stands.
            _log.warning("cannot close the connection to Django's database %r", connection.alias, exc_info=True)
        # A kept connection is tested at its next use. Otherwise each thread's dead one would cost a job an attempt.
        connection.health_check_enabled, connection.health_check_done = True, False
