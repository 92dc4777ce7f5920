"""Watches over HTTP, as server-sent events (HTML standard, section 9.2).

The handler of /v1/watch (api.py) makes a `WatchStream` for each client.  The stream asks its server again and again for
the changes after the last revision that it has sent, and each such query waits until there are some.

The id of each event is its revision, so a browser that connects again goes on where it was, at any server:

    event: update       {"revision": N, "changes": [{"key", "value" or "value_base64"} or {"key", "deleted": true}]}
    event: bookmark     {"revision": N}: nothing happened up to there
    event: compacted    {"revision": N, "message"}: the store no longer knows what was asked for; the end

A browser's EventSource shows no status to its page, and gives up for good at any status but 200.  So it gets a 200
where other clients get an error.  In place of a 410, it gets the event `compacted`.  In place of a 503 or 504, it gets
an empty stream that tells it when to connect again.

The event `compacted` has an id too, because the browser would otherwise ask for the same lost changes for ever.  It
goes on after the gap, so a page has to listen for `compacted`, and then read its keys again.
"""

import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

from aiohttp import web

from actors.edge.gateway.admission.memory import MemoryReservation
from actors.web.http.callers import CALLER
from actors.web.http.checks import ApiError
from actors.web.http.sending import ResponseWriter, reserve
from storage.kv.messages.json_codec import update_report
from storage.kv.messages.protocol import Changes, Failed, KvResult, watch
from transport.util.text import on_one_line

_HEADERS: Final = {
    "Content-Type": "text/event-stream",
    "Cache-Control": "no-store",
    # nginx would collect several kilobytes of events before it passes on the first.
    "X-Accel-Buffering": "no",
}
_RETRY_MS: Final = 1_000
_QUIET_S: Final = 15.0
"""A stream without changes gets a bookmark this often, because proxies end connections that are quiet for a minute."""
_CHANGE_BYTES: Final = 256
"""About what a change takes in an event besides its value."""


def is_event_source(request: web.Request) -> bool:
    """Whether the client is a browser's EventSource, or a library that does the same."""
    return _HEADERS["Content-Type"] in request.headers.get("Accept", "").lower()


def ended_stream(reason: str) -> web.Response:
    """A stream without events, after which an EventSource connects again."""
    # The reason is a comment, which begins with a colon.  No empty line follows, because that would end an event, and
    # simple readers expect data in each event.
    return web.Response(body=f"retry: {_RETRY_MS}\n: {on_one_line(reason)}\n".encode(), headers=_HEADERS)


Ask = Callable[[bytes, float], Awaitable[KvResult]]
"""Asks this server a watch query, which may wait for the given seconds.  The result is `Changes`, which are empty if
the time has run out, or `Failed` if the store no longer has the changes."""


class WatchStream:
    """One client's stream."""

    def __init__(self, key: str, *, is_prefix: bool, after: int) -> None:
        self._key = key
        self._is_prefix = is_prefix
        self._after = after
        """The client has been sent all changes up to this revision."""
        self._needed_bytes = 0
        """The memory that the next events need.  It keeps its value if they have to be read again."""

    async def run(self, request: web.Request, ask: Ask) -> web.StreamResponse:
        """Write events until the client disconnects, or its revision is compacted."""
        # The first answer comes before the response begins, so that an error can still have its own status.
        answer = await ask(self._query(), 0.0)
        if isinstance(answer, Failed) and not is_event_source(request):
            raise ApiError(web.HTTPGone.status_code, answer.code, answer.message, revision=answer.revision)
        response = web.StreamResponse(headers=_HEADERS)
        await response.prepare(request)
        if request.method == "HEAD":
            return response
        output, room = ResponseWriter(request, request[CALLER], response), request[CALLER].answer
        # If this server fails to answer, the stream ends, and the client connects again, perhaps to another server.
        with suppress(ApiError, ConnectionError):
            while isinstance(answer, Changes) and not output.is_closed():
                events, revision = self._events_if_room(answer, room), answer.revision
                # The changes are dropped before any wait, and are read again if there was no room for them.  Otherwise
                # a thousand waiting streams would keep a thousand answers in memory.
                del answer
                if events is None:
                    await reserve(room, self._needed_bytes)
                    if output.is_closed():
                        return response
                else:
                    await output.write(events)
                    self._after, self._needed_bytes = revision, 0
                    del events
                    room.release()
                answer = await ask(self._query(), _QUIET_S)
            if isinstance(answer, Failed):
                await response.write(_event("compacted", {"revision": answer.revision, "message": answer.message}))
        return response

    def _events_if_room(self, answer: Changes, room: MemoryReservation) -> bytes | None:
        """Encode the events and reserve their memory, or return None if that would need a wait."""
        # An estimate is reserved first, because encoding is slow.  Each `take` replaces what was reserved before.
        estimate = sum(_CHANGE_BYTES + len(change.value or b"") for change in answer.changes)
        self._needed_bytes = max(self._needed_bytes, estimate)
        if not room.take(self._needed_bytes):
            return None
        events = _events(answer)
        self._needed_bytes = len(events)
        return events if room.take(self._needed_bytes) else None

    def _query(self) -> bytes:
        return watch(self._key, self._after, is_prefix=self._is_prefix)


def _events(answer: Changes) -> bytes:
    """An `update` for each revision that has changes, or a `bookmark` if there are none."""
    updates = [
        _event("update", update_report(revision, changes))
        for revision, changes in groupby(answer.changes, key=attrgetter("revision"))
    ]
    return b"".join(updates) or _event("bookmark", {"revision": answer.revision})


def _event(name: str, data: dict[str, Any]) -> bytes:
    text = json.dumps(data, ensure_ascii=False)
    return f"event: {name}\nid: {data['revision']}\ndata: {text}\n\n".encode()
