"""Checks that every request passes first: it is meant for this server, comes from no other site, and is valid text.

app.py calls `check_request` before it looks at the token, and etcd's API and the console call it too.  This file also
has the API's exception, and the log for malformed requests.

Without tokens, the server's own user may use the API.  A web page could do so through that user's browser, in two ways:
1. By a name whose address changes to 127.0.0.1 once the page is loaded (DNS rebinding).  The browser still sends that
   name as the Host, so a server on a loopback address answers to loopback names alone, and to those of --http-host.
2. By requests that a browser sends for any page without asking the server first.  The page cannot read the answer, but
   a write would be done.  Browsers say in the headers which site a request comes from, and no page can change that.  So
   the server refuses the requests of other sites.
"""

import logging
import re
from collections.abc import Collection, Mapping
from functools import cache
from typing import Any, Protocol
from urllib.parse import unquote_to_bytes

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from transport.address import Address, is_loopback
from transport.telemetry.logs import logger
from transport.util.text import shortened

_is_loopback = cache(is_loopback)
"""Parsing an address costs more than all other checks.  This cache is only for the server's own host, because clients
could fill it with any number of names."""


class ApiError(Exception):
    """Raise this to answer a request with an error.  `more` has further fields for the JSON body."""

    def __init__(self, status: int, code: str, message: str, **more: Any) -> None:
        super().__init__(message)
        self.status = status
        self.body = {"error": code, "message": message, **more}


class RequestHead(Protocol):
    """The parts of a request that the checks need.  Both aiohttp's requests and those over HTTP/2 have them."""

    @property
    def method(self) -> str:
        """Such as GET."""

    @property
    def raw_path(self) -> str:
        """The target as it was sent, with its query."""

    @property
    def headers(self) -> Mapping[str, str]:
        """By names such as Sec-Fetch-Site."""


def check_request(request: RequestHead, bound: Address, names: Collection[str] | None = None) -> None:
    """Raise ApiError for a request for another server, of another site's page, or with a target that is no UTF-8.

    bound: the address at which the server listens.  names: those of --http-host, in lowercase.  With None, the error
    does not suggest that option.
    """
    host = _host(request.headers.get("Host", ""))
    # This refuses DNS rebinding: the server listens on loopback, but the Host is neither a loopback name nor one of its
    # own.  The usual Host is exactly the bound one, so that cheap comparison comes first.
    if (
        host
        and host != bound.host
        and _is_loopback(bound.host)
        and not is_loopback(host)
        and host not in (bound.host.lower(), *map(_host, names or ()))
    ):
        advice = "" if names is None else "; if that is a name of this server, start the server with --http-host"
        raise ApiError(
            web.HTTPMisdirectedRequest.status_code,
            "misdirected_request",
            f"this server only accepts requests for localhost and {bound.host}, not for the Host "
            f"{shortened(host)}{advice}",
        )
    if _is_of_another_site(request, names or ()):
        raise ApiError(
            web.HTTPForbidden.status_code,
            "cross_site_request",
            "this request came from a page of another site, but this server only accepts requests from programs and "
            "from its own page",
        )
    target = request.raw_path
    # aiohttp is lenient about bad escapes, so a mistyped URL could silently name another key than the client meant.
    if target.isascii() and "%" not in target:
        return
    try:
        unquote_to_bytes(target).decode()
        # `unquote_to_bytes` lets a "%" without two hex digits pass.
        is_text = re.search("%(?![0-9A-Fa-f]{2})", target) is None
    except UnicodeError:
        is_text = False
    if not is_text:
        raise ApiError(400, "bad_request", f"{shortened(target)} is not URL-encoded UTF-8 text")


def _is_of_another_site(request: RequestHead, names: Collection[str]) -> bool:
    """Whether a browser has sent the request for a page of another site.  Following a link from there is allowed."""
    site = request.headers.get("Sec-Fetch-Site")  # "none": the user has typed the address
    if site is not None:
        is_link = request.method == "GET" and request.headers.get("Sec-Fetch-Mode") == "navigate"
        return site not in ("same-origin", "none") and not is_link
    # Browsers send Sec-Fetch-Site only over TLS and to loopback names.  Elsewhere, Origin is the only sign.
    origin = request.headers.get("Origin")
    if origin is None:
        return False  # Programs send no Origin, and browsers send it with every write.
    name = origin.lower().partition("://")[2]
    return name != request.headers.get("Host", "").lower() and name not in names


def as_one_line(record: logging.LogRecord) -> bool:
    """A log filter: a malformed request is the client's error, and gets one line without a traceback.

    The line names only the class of the error, because aiohttp's reason quotes the request, which may contain a token
    or a value.  Connections that end in the middle of a request or an answer are not logged.
    """
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, ConnectionError):
        return False
    if isinstance(error, HttpProcessingError):
        record.msg, record.args = "%s: the request is not valid HTTP (%s)", (record.getMessage(), type(error).__name__)
        if record.levelno > logging.WARNING:
            record.levelno, record.levelname = logging.WARNING, "WARNING"
        record.exc_info = record.exc_text = None
    return True


request_log = logger("quorate.http.requests", as_one_line, burst=1)
"""aiohttp's log of malformed requests.  It is limited, as a client can send thousands."""


def _host(header: str) -> str:
    """The host of a Host header, without the port, brackets and a final dot; "" when there is none."""
    host = header.strip().lower()
    if host.startswith("["):
        # This is an IPv6 address, as in [::1]:80.  If anything but a port follows, the header is returned whole, so
        # that it matches no name of the server.
        literal, _, port = host[1:].partition("]")
        return literal if port[:1] in ("", ":") else host
    return host.partition(":")[0].rstrip(".")
