"""Keeps a task's calls from overtaking the listeners that it has just created.

A listener without `after=` begins at the topic's last id, which it has to fetch. On an event loop, `listen` cannot wait
for that fetch. If the task's next command reached the cluster first, the listener would begin after that command's
messages, and a chat's visitor would miss their own greeting. Queries must wait too, because a message that is published
between a query's answer and the listener's start would be in neither.

So `listen` passes its fetch to `note_start`, and quorate/replicated/bookmarked_calls.py makes each call wait for the
futures from `starts_of`.
"""

from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any, Final

from quorate.client import Client
from quorate.internals import async_client
from quorate.replicated.calls.client_loop import make_future
from quorate.sync_client import AnyClient

STARTS: Final[ContextVar[dict[Future[None], Client] | None]] = ContextVar("quorate_listener_starts", default=None)
"""A future for each listener that does not yet know where it begins, with the client that is asking."""


def note_start(client: AnyClient, fetch: Future[Any]) -> None:
    """Have the calls of this task, and of the tasks that it starts, wait until the fetch has ended."""
    # A task that this one starts shares the dict. We replace an empty dict, because earlier tasks may still have it,
    # and those need not wait for this listener.
    STARTS.set(starts := STARTS.get() or {})
    # The calls wait for a future of their own, because an error of the fetch is only for the listener to raise.
    start: Future[None] = make_future()
    start.set_running_or_notify_cancel()  # A running future cannot be cancelled, so one call cannot end others' waits.
    starts[start] = async_client(client)
    start.add_done_callback(starts.pop)
    fetch.add_done_callback(lambda _: start.set_result(None))


def starts_of(client: AnyClient) -> list[Future[None]]:
    """The futures for which a call of this client has to wait."""
    # We copy the dict, because the client's thread removes a future from it when its fetch ends.
    return [start for start, asking in (STARTS.get() or {}).copy().items() if asking is async_client(client)]
