"""Middleware for WSGI and ASGI that keeps each visitor's `Bookmark` in cookies.

A bookmark's TEXT is a cluster's id and a revision, and lets a query read from the local server if that has reached the
revision. Within a request, the bookmark is a `RequestPosition` (bookmarks.py), which each call moves forward.

A browser keeps the cookie of the response that arrives last. With a single cookie, a slow response would therefore
replace the bookmark of a later write. So there are three kinds of cookie:

    quorate=TEXT~TOKEN       what the visitor has seen; any response may replace it
    quorate-NUMBER=TEXT      a write; its name is new, so no parallel response can replace it
    quorate-doubt=TOKEN      a random token for a write without such a cookie, or for a call that raised

A request reads at the highest of these revisions. If the two tokens differ, the request begins in doubt, and its
response settles that by copying the token into the first cookie. A response deletes the cookies of earlier writes that
its own request has brought, so a visitor usually has only one of them.

Several clusters may share a domain, and so its cookies. A cluster therefore leaves the cookies of another cluster's
writes alone, unless it sets a new token, which makes the next query of every cluster linearizable. It sets a token as
soon as there are more than two such cookies, because a cluster that has been replaced never deletes its own.

`_Visit` reads and writes the cookies. The two middlewares run the application inside a `BookmarkScope`, in which its
calls find the position. Once its `is_open` is false, queries ignore the bookmark, and are linearizable.

The application never sees these cookies, because caches such as Django's use the Cookie header as a key.
"""

import re
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, MutableMapping
from email.utils import mktime_tz, parsedate_tz
from functools import lru_cache
from itertools import chain, islice
from time import time
from typing import Any, Final
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment
from zlib import crc32

from quorate.bookmarks import BOOKMARK_SCOPE, BookmarkScope, RequestPosition, parse

__all__ = ["ASGIBookmarks", "WSGIBookmarks"]

_COOKIE: Final = re.compile(r"(?:^|[;,]) ?(quorate(?:-doubt|-[0-9]{1,19})?)=([\w.~-]{0,120})[^;,]*", re.ASCII)
_DIRECTIVE: Final = re.compile(r'([\w-]+)(?:="?([^,"]*))?')
_SEEN: Final = "quorate"
_DOUBT: Final = "quorate-doubt"
_FOREIGN_WRITES_MAX: Final = 2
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

    def __init__(self, header: str, method: str) -> None:
        self._header = header
        cookies = dict(_COOKIE.findall(header))
        self._seen, self._token = cookies.pop(_SEEN, ""), cookies.pop(_DOUBT, "")[:16]
        """The value of the cookie `quorate`, and that of `quorate-doubt`."""
        self._writes = {name: _parse(text) for name, text in cookies.items()}
        """The cluster and the revision of each write, by the name of its cookie. An invalid one has ("", 0)."""
        text, _, settled_token = self._seen.partition("~")
        # If the tokens differ, we give the position no cluster, which puts it in doubt.
        cluster, revision = _parse(text) if settled_token == self._token else ("", 0)
        for written_to, written_at in self._writes.values():
            if written_to == cluster and written_at > revision:
                revision = written_at
        # A thread pool does not pass the scope on, so a request that may write treats all unscoped writes as its own.
        self.position = RequestPosition(cluster, revision, covers_unscoped=method not in ("GET", "HEAD"))

    def cookies(self, headers: Iterable[tuple[str, str]]) -> list[str]:
        """The values of the Set-Cookie headers for a response with these headers."""
        position = self.position
        position.cover_unscoped_writes()
        if not position.was_used:  # The request has made no call.
            return []
        text, new = position.text(), {}
        seen = f"{text}~{self._token}"
        if text and seen != self._seen:
            new[_SEEN] = seen
        cluster, revision = _parse(text)
        # These are the cookies that this response may delete: this cluster's writes, and those that are invalid.
        replaced = {name: write for name, write in self._writes.items() if write[0] in (cluster, "")}
        has_written = position.may_have_written or position.has_unscoped_writes
        # We need a new token if the position is in doubt, which makes its text empty, or if other clusters have left
        # too many cookies.
        needs_doubt = not text or len(self._writes) - len(replaced) > _FOREIGN_WRITES_MAX
        if not (needs_doubt or has_written):
            # The request has only read. The cookie of the latest write stays, because a slower response may still
            # replace the first cookie. A cookie with a revision beyond our position cannot be true, so it is deleted.
            valid = {name: write for name, write in replaced.items() if (cluster, 0) <= write <= (cluster, revision)}
            kept = max(valid, key=valid.__getitem__, default="")
        elif not (needs_doubt or position.has_written_elsewhere or hash(self._header) in _recent_writers):
            # The request has written, only to this cluster, and no parallel request has been given a cookie yet.
            _recent_writers.append(hash(self._header))
            # The write gets a cookie. Two clusters may have the same revision, so its name depends on the cluster too.
            kept = f"{_SEEN}-{revision ^ crc32(cluster.encode())}"
            new[kept] = text
        else:
            # We are in doubt, or no cookie can record the write. A new token makes the next query linearizable, so the
            # cookies of all writes can go.
            kept, replaced = _DOUBT, self._writes
            new[kept] = secrets.token_hex(8)
        deleted = [f"{name}=; Path=/; Max-Age=0" for name in replaced if name != kept]
        if (new or deleted) and not has_written and _is_for_shared_caches(headers):
            # A shared cache such as nginx does not keep a response that sets a cookie. Only a write is worth that.
            return []
        added = [f"{name}={value}; Path=/; HttpOnly; SameSite=Lax" for name, value in new.items()]
        return added + deleted[:_DELETIONS_MAX]


def _is_for_shared_caches(headers: Iterable[tuple[str, str]]) -> bool:
    """Whether a response with these headers asks a proxy or a CDN to keep it."""
    values: dict[str, str] = {}
    for name, value in headers:
        values[name.lower()] = f"{values.get(name.lower(), '')} {value.lower()}".strip()
    if "x-accel-expires" in values:  # nginx obeys this before any other header.
        return values["x-accel-expires"] not in ("0", "off")
    control = values.get("cdn-cache-control") or values.get("surrogate-control") or values.get("cache-control", "")
    directives: dict[str, str] = dict(_DIRECTIVE.findall(control))
    if "private" in directives or "no-store" in directives:
        return False
    if "public" in directives or "s-maxage" in directives:
        return True
    if "no-cache" in directives:
        return False
    if "max-age" in directives:
        return directives["max-age"].strip().lstrip("0").isdigit()  # This is true for a number above zero.
    expires = parsedate_tz(values.get("expires", ""))
    # The first field is the year, and `mktime_tz` raises for one above 9999.
    return expires is not None and expires[0] <= 9999 and mktime_tz(expires) > time()


def _is_covered() -> bool:
    """Whether an outer instance of this middleware already handles the request, and has taken its cookies."""
    bookmark_scope = BOOKMARK_SCOPE.get()
    return bool(bookmark_scope and bookmark_scope.is_open and isinstance(bookmark_scope.position, RequestPosition))


def _without_own_cookies(header: str) -> str:
    return _COOKIE.sub("", header).lstrip(";, ")


class WSGIBookmarks:
    """Run each request of a WSGI application inside its visitor's `Bookmark`, which is kept in cookies.

    For Flask, write `app.wsgi_app = WSGIBookmarks(app.wsgi_app)`. For Django, write
    `application = WSGIBookmarks(get_wsgi_application())`. The queries of a websocket stay linearizable.
    """

    def __init__(self, app: WSGIApplication) -> None:
        self._app = app

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Handle one request."""
        if _is_covered():
            return self._app(environ, start_response)
        header = environ.pop("HTTP_COOKIE", "")
        visit = _Visit(header, environ.get("REQUEST_METHOD", ""))
        if others := _without_own_cookies(header):
            environ["HTTP_COOKIE"] = others
        bookmark_scope = BookmarkScope(visit.position)
        # A websocket lives inside this call, and never learns of the visitor's later cookies.
        bookmark_scope.is_open = "websocket" not in environ.get("HTTP_UPGRADE", "").lower()
        response = _Response(visit, bookmark_scope, start_response)
        try:
            body = self._app(environ, response.start)
            if not response.has_started:
                # The application is a generator. We run it up to its first chunk now, while the scope is open.
                body = _BegunBody(body)
        finally:
            bookmark_scope.end()
        response.send_headers()
        return body


class _Response:
    """Holds a response's headers back, because an application may make calls after `start_response`."""

    has_started = False
    """Whether the application has called `start`, which it takes for the server's `start_response`."""
    _write: Callable[[bytes], object] | None = None
    """What the server's `start_response` has returned, for applications that write their body by calls."""
    _is_sent = False
    """Whether it is too late to add cookies. From then on, `start` passes its calls on to the server."""

    def __init__(self, visit: _Visit, bookmark_scope: BookmarkScope, start_response: StartResponse) -> None:
        self._visit, self._bookmark_scope, self._start_response = visit, bookmark_scope, start_response

    def start(self, status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Callable[[bytes], object]:
        self.has_started, self._status, self._headers = True, status, headers
        # WSGI allows a call after the headers have gone only to report an error, which the server has to handle.
        return self._start_response(status, headers, exc_info) if self._is_sent else self.write

    def write(self, data: bytes) -> None:
        self.send_headers()
        assert self._write, "the server's start_response returns a function"
        self._write(data)

    def send_headers(self) -> None:
        if self.has_started and not self._is_sent:
            # The cookies cannot record any later call, so the scope's further queries are ordinary ones.
            self._bookmark_scope.is_open = False
            cookies = [("Set-Cookie", cookie) for cookie in self._visit.cookies(self._headers)]
            self._write = self._start_response(self._status, [*self._headers, *cookies])
        self._is_sent = True


class _BegunBody:
    """A generator's body whose first chunk has been taken already, because such an application works only then."""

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
        if scope["type"] not in ("http", "websocket") or _is_covered():
            await self._app(scope, receive, send)
            return

        async def send_with_cookies(message: MutableMapping[str, Any]) -> None:
            if message["type"] == "http.response.start":
                bookmark_scope.is_open = False  # The cookies cannot record any later call.
                headers = [*message.get("headers", ())]
                texts = ((name.decode("latin-1"), value.decode("latin-1")) for name, value in headers)
                cookies = [(b"set-cookie", cookie.encode()) for cookie in visit.cookies(texts)]
                message = {**message, "headers": headers + cookies}
            await send(message)

        header = b"; ".join(value for name, value in scope["headers"] if name == b"cookie").decode("latin-1")
        others = _without_own_cookies(header)
        if others != header:
            # The scope is not copied, because other middleware reads what the application adds to it.
            scope["headers"] = [pair for pair in scope["headers"] if pair[0] != b"cookie"]
            if others:
                scope["headers"].append((b"cookie", others.encode("latin-1")))
        visit = _Visit(header, scope.get("method", "GET"))
        bookmark_scope = BookmarkScope(visit.position)
        bookmark_scope.is_open = scope["type"] == "http"  # A websocket never learns of the visitor's later cookies.
        try:
            await self._app(scope, receive, send_with_cookies)
        finally:
            bookmark_scope.end()
