"""Runs a call at its caller's bookmark, and moves that bookmark on (quorate/bookmarks.py).

Every call of a method comes through here on its way to the backend. Outside a `with Bookmark():` block, it just passes
through. Inside one, suppose that the visitor has seen revision 7:

1. A query gets `at_least = 7`, which lets it read any state of the local server from that revision on.
2. If the call returns at revision 9, the bookmark moves to 9.
3. If the call raises, it may have seen or written a state whose revision we do not know. So the bookmark is put in
   doubt.

With or without a bookmark, a call first waits for any listener of a topic that its task has just created, until that
listener has learned after which message it begins. Otherwise the call could publish a message that the listener misses.
`STARTS` has a future for each such listener (following/listener_starts.py).

The context variable `BOOKMARK_SCOPE` has the open `with Bookmark():` block, or None. That has nothing to do with a
`transaction` block, which is what `block_at_bookmark` serves.
"""

from asyncio import wrap_future
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from quorate.bookmarks import BOOKMARK_SCOPE, BookmarkedCall, BookmarkScope, doubt_bookmarks
from quorate.client import Client
from quorate.internals import async_client, cluster_id_of
from quorate.replicated.backends import Backend, ClusterBackend
from quorate.replicated.calls.call import CallOutcome, Invocation, MethodCall
from quorate.replicated.calls.client_loop import wait_for
from quorate.replicated.calls.fence import FENCE
from quorate.replicated.following.listener_starts import STARTS, starts_of
from quorate.replicated.own_writes import record_possible_write
from quorate.sync_client import SyncClient
from transport.client.errors import OutcomeUnknown


def run_at_bookmark[R](backend: Backend, call: Invocation[R]) -> R:
    """Run a call at the caller's bookmark, if there is one, and move that bookmark on."""
    # On an asyncio client, this wait would block the loop that has to end it. `backend.run` refuses such a client.
    if STARTS.get() and isinstance(backend.client, SyncClient):
        for start in starts_of(backend.client):
            wait_for(start)
    scope = BOOKMARK_SCOPE.get()
    if scope is None:
        return backend.run(call).value
    try:
        client = _client_with_cluster_id(backend)
        bookmarked = _begin_at_bookmark(client, scope, call)
        return _advance_bookmark(client, bookmarked, backend.run(call))
    except BaseException:
        doubt_bookmarks(may_have_written=not call.is_query)
        raise


async def run_at_bookmark_async[R](backend: Backend, call: Invocation[R]) -> R:
    """The same from asyncio."""
    if STARTS.get():
        for start in starts_of(backend.client):
            await wrap_future(start)
    scope = BOOKMARK_SCOPE.get()
    if scope is None:
        return (await backend.run_async(call)).value
    try:
        client = _client_with_cluster_id(backend)
        bookmarked = _begin_at_bookmark(client, scope, call)
        return _advance_bookmark(client, bookmarked, await backend.run_async(call))
    except BaseException:
        doubt_bookmarks(may_have_written=not call.is_query)
        raise


@contextmanager
def block_at_bookmark(backend: Backend, call: MethodCall) -> Iterator[None]:
    """Do for a `transaction` block what `run_at_bookmark` does for a method.

    A `transaction` block does not go through `backend.run`, so this takes over two of that method's duties. It calls
    `after_call` after a success. After an error, it tells a surrounding loop over a watch that the block may have
    written, if `call.is_sent` says that its commit may have been applied.
    """
    if STARTS.get():
        for start in starts_of(backend.client):
            wait_for(start)
    bookmarked = None
    if scope := BOOKMARK_SCOPE.get():
        # A block never reads an old state, because it could not run again if that state proved to be too old.
        bookmarked = BookmarkedCall(scope, _cluster_of(_client_with_cluster_id(backend)), may_lag=False)
    try:
        yield
        outcome = backend.after_call(call.outcome())
    except BaseException as error:
        doubt_bookmarks(may_have_written=call.is_sent)
        if call.is_sent:
            record_possible_write(is_unknown=isinstance(error, OutcomeUnknown))
        raise
    if bookmarked:
        _advance_bookmark(_client_with_cluster_id(backend), bookmarked, outcome)


def _begin_at_bookmark(client: Client | None, scope: BookmarkScope, call: Invocation[Any]) -> BookmarkedCall:
    """Give the call its `at_least`, which stays None unless the call is a query that may read an old state."""
    # FENCE is set in a singleton or a job. There, an old state could still show a lock or a claim that has been lost.
    bookmarked = BookmarkedCall(scope, _cluster_of(client), may_lag=call.is_query and FENCE.get() is None)
    call.at_least = bookmarked.at_least
    return bookmarked


def _advance_bookmark[R](client: Client | None, bookmarked: BookmarkedCall, outcome: CallOutcome[R]) -> R:
    # A run that `runs_once`, such as a `transaction` block, has the revision 0 if it has made no request. It has then
    # seen nothing, so it must neither replace the bookmark's revision nor settle a doubt.
    if outcome.revision or not outcome.transaction.runs_once:
        bookmarked.end(_cluster_of(client), outcome.revision, has_written=bool(outcome.transaction.writes))
    return outcome.value


def _client_with_cluster_id(backend: Backend) -> Client | None:
    """The client that knows the cluster's id, or None for a store in memory."""
    return async_client(backend.client) if isinstance(backend, ClusterBackend) else None


def _cluster_of(client: Client | None) -> str:
    """The id that a bookmark keeps with a revision, because revisions of different clusters cannot be compared."""
    return "memory" if client is None else cluster_id_of(client)
