"""Middleware for WSGI and ASGI that keeps each visitor's `Bookmark` in cookies.

A browser keeps the cookie of the response that arrives last. With a single cookie, a slow response would therefore
replace the bookmark of a later write. So there are three kinds of cookie:

    quorate=TEXT~TOKEN       what the visitor has seen; any response may replace it
    quorate-REVISION=TEXT    a write; its name is new, so no parallel response can replace it
    quorate-doubt=TOKEN      a random token for a write without such a cookie, or for a call that raised

A request reads at the highest of these revisions. If the two tokens differ, its first query is linearizable, and its
response then copies the token into the first cookie. A response deletes the cookies of earlier writes that its own
request has brought, so a visitor usually has only one of them.
"""

from __future__ import annotations

import re
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, MutableMapping
from functools import lru_cache
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

from quorate.bookmarks import Block, Position, parse

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

__all__ = ["ASGIBookmarks", "WSGIBookmarks"]

_COOKIE: Final = re.compile(r"(?:^|[;,]) ?(quorate(?:-doubt|-[0-9]{1,19})?)=([\w.~-]{0,120})", re.ASCII)
_SEEN: Final = "quorate"
_DOUBT: Final = "quorate-doubt"
_DELETIONS_MAX: Final = 16
"""Proxies refuse a response with long headers, so later responses delete any further cookies."""

_parse: Final = lru_cache(maxsize=256)(parse)
"""Most requests bring the text of a recent response."""

_recent_writers: Final[deque[int]] = deque(maxlen=256)
"""The hashes of the Cookie headers of the latest requests that wrote.

Parallel requests have equal headers, and only the first of them in a process gets a cookie for its write. Otherwise,
hundreds of parallel writes could push a login out of the browser's cookies.
"""


class _Visit:
    """The bookmark of one request."""

    def __init__(self, header: str) -> None:
        self._header = header
        cookies = dict(_COOKIE.findall(header))
        self._seen, self._token = cookies.pop(_SEEN, ""), cookies.pop(_DOUBT, "")[:16]
        self._writes = {name: _parse(text) for name, text in cookies.items()}
        text, _, settled_token = self._seen.partition("~")
        marks = [_parse(text), *self._writes.values()]
        is_sure = settled_token == self._token and min(marks)[0] == max(marks)[0]
        self.position = Position(*max(marks)) if is_sure else Position("", 0)

    def cookies(self) -> list[str]:
        """The values of the response's Set-Cookie headers."""
        if not self.position.was_used:
            return []
        text, new = self.position.text(), {}
        if text and (seen := f"{text}~{self._token}") != self._seen:
            new[_SEEN] = seen
        cluster, revision = _parse(text)
        if text and not self.position.may_have_written:
            true = {name: mark for name, mark in self._writes.items() if (cluster, 0) <= mark <= (cluster, revision)}
            kept = max(true, key=true.__getitem__, default="")
        elif text and hash(self._header) not in _recent_writers:
            _recent_writers.append(hash(self._header))
            new[kept := f"{_SEEN}-{revision}"] = text
        else:
            new[kept := _DOUBT] = secrets.token_hex(8)
        deleted = [f"{name}=; Path=/; Max-Age=0" for name in self._writes if name != kept]
        added = [f"{name}={value}; Path=/; HttpOnly; SameSite=Lax" for name, value in new.items()]
        return added + deleted[:_DELETIONS_MAX]


class WSGIBookmarks:
    """Run each request of a WSGI application inside its visitor's `Bookmark`, which is kept in cookies.

    For Flask, write `app.wsgi_app = WSGIBookmarks(app.wsgi_app)`. For Django, write
    `application = WSGIBookmarks(get_wsgi_application())`.
    """

    def __init__(self, app: WSGIApplication) -> None:
        self._app = app

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Handle one request."""
        visit = _Visit(environ.get("HTTP_COOKIE", ""))
        block = Block(visit.position)
        response = _Response(visit, start_response)
        try:
            body = self._app(environ, response.start)
            if not response.has_started:
                body = _BegunBody(body)
        finally:
            block.end()
        response.send_headers()
        return body


class _Response:
    """Holds a response's headers back, because an application may make calls after `start_response`."""

    has_started = False
    _write: Callable[[bytes], object] | None = None
    _is_sent = False

    def __init__(self, visit: _Visit, start_response: StartResponse) -> None:
        self._visit, self._start_response = visit, start_response

    def start(self, status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Callable[[bytes], object]:
        self.has_started, self._status, self._headers = True, status, headers
        return self._start_response(status, headers, exc_info) if self._is_sent else self.write

    def write(self, data: bytes) -> None:
        self.send_headers()
        assert self._write, "the server's start_response returns a function"
        self._write(data)

    def send_headers(self) -> None:
        if self.has_started and not self._is_sent:
            cookies = [("Set-Cookie", cookie) for cookie in self._visit.cookies()]
            self._write = self._start_response(self._status, [*self._headers, *cookies])
        self._is_sent = True


class _BegunBody:
    """The body of an application that is a generator, which does its work when it is asked for the first chunk."""

    def __init__(self, body: Iterable[bytes]) -> None:
        self.close: Callable[[], None] = getattr(body, "close", lambda: None)
        try:
            rest = iter(body)
            self._chunks = chain([*islice(rest, 1)], rest)
        except BaseException:
            self.close()
            raise

    def __iter__(self) -> Iterator[bytes]:
        return self._chunks


class ASGIBookmarks:
    """Run each HTTP request of an ASGI application inside its visitor's `Bookmark`, which is kept in cookies.

    For FastAPI, write `app.add_middleware(ASGIBookmarks)`. For Django, write
    `application = ASGIBookmarks(get_asgi_application())`. The queries of a websocket stay linearizable.
    """

    def __init__(self, app: Callable[..., Awaitable[None]]) -> None:
        self._app = app

    async def __call__(self, scope: MutableMapping[str, Any], receive: Any, send: Any) -> None:
        """Handle one connection."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_cookies(message: MutableMapping[str, Any]) -> None:
            if message["type"] == "http.response.start":
                block.is_open = False
                cookies = [(b"set-cookie", cookie.encode()) for cookie in visit.cookies()]
                message = {**message, "headers": [*message.get("headers", ()), *cookies]}
            await send(message)

        visit = _Visit(b"; ".join(value for name, value in scope["headers"] if name == b"cookie").decode("latin-1"))
        block = Block(visit.position)
        try:
            await self._app(scope, receive, send_with_cookies)
        finally:
            block.end()
