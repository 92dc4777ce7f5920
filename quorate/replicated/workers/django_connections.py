"""Treats Django's database connections around a job as Django does around a request.

Django keeps a connection for each thread, and drops a dead or old one only when it signals the start or the end of a
request. A job's thread serves no requests, so it would keep a dead connection for ever. We do that work directly,
because the other receivers of those signals expect a real request.

Django and asgiref, its bridge between coroutines and threads, are only looked up in `sys.modules`. So a program that
does not use them never imports them.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import Any

from transport.telemetry.logs import logger

_log = logger("quorate.django")


def call_as_request[R](function: Callable[[], R]) -> R:
    """Call a function, and drop this thread's dead and old connections before and after."""
    _close_connections()
    try:
        return function()
    finally:
        _close_connections()


async def await_as_request[R](function: Callable[[], Awaitable[R]]) -> R:
    """Await what a function returns, and then close the connections that its database queries have used.

    Django runs a coroutine's queries on a thread, and by default all coroutines share one. There, one job would close
    the connection under another's cursor. So each job gets a thread of its own, as an ASGI request does.
    """
    if not _has_django():
        return await function()
    asgiref = sys.modules["asgiref.sync"]
    close = asgiref.sync_to_async(_close_connections)
    if asyncio.get_running_loop() in asgiref.AsyncToSync.loop_thread_executors:
        # `async_to_sync` runs this loop, as in Django's async tests. Queries then belong on the thread that has called
        # it, and in that thread's transaction, so the job gets no thread of its own.
        await close(is_shared=True)
        return await function()
    # The first query inside this `with` block starts a thread, which ends with it.
    async with asgiref.ThreadSensitiveContext() as context:
        try:
            return await function()
        finally:
            # If the job has made no query, `close` would start a thread for nothing.
            if context in asgiref.SyncToAsync.context_to_thread_executor:
                await close(is_last=True)


def _has_django() -> bool:
    # We look for an attribute, because the module is listed while another thread is still importing it.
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
            continue  # Closing it would break a transaction that the job has not begun, such as a test's.
        try:
            if is_last:
                connection.close()
            elif not is_shared:
                connection.close_if_unusable_or_obsolete()
                connection.queries_log.clear()
                _leave_tenant(connection)
        except Exception:  # The job's own outcome stands.
            _log.warning("cannot close the connection to Django's database %r", connection.alias, exc_info=True)
        # Have Django test the connection at its next use. Otherwise, after a restart of the database, one job would
        # fail on each thread.
        connection.health_check_enabled, connection.health_check_done = True, False


def _leave_tenant(connection: Any) -> None:
    """django-tenants keeps a tenant on the connection until the middleware of the next request replaces it."""
    public = getattr(sys.modules["django.conf"].settings, "PUBLIC_SCHEMA_NAME", "public")
    if hasattr(connection, "set_schema_to_public") and connection.schema_name != public:
        connection.set_schema_to_public()
