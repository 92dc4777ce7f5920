"""Lets json_api.py serve a request in JSON without knowing whether it came by HTTP/1 or by HTTP/2.

`HttpExchange` is the interface to one request and its response, and `Http1Exchange` implements it on aiohttp. JSON also
has to work over HTTP/2, because over TLS the port picks HTTP/2 whenever a client offers it. Proxies of gRPC need that,
but curl and Go's clients offer it too.
"""

from collections.abc import AsyncIterable, Collection, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from aiohttp import web

from actors.web.http.api import ask_for_body
from actors.web.http.callers import drop_unread
from actors.web.http.checks import RequestHead
from actors.web.http.sending import PART_BYTES, ResponseWriter, respond

if TYPE_CHECKING:
    from asyncio import BaseTransport

    from actors.edge.gateway.admission.admission import Caller

HEADERS: Final = {"Content-Type": "application/json", "Cache-Control": "no-store"}
# nginx would collect several kilobytes before it passes on the first line.
STREAM_HEADERS: Final = {**HEADERS, "X-Accel-Buffering": "no"}


class SmallResponse(NamedTuple):
    """A response that is small enough to be sent without a reservation in the server's memory budget."""

    body: bytes
    status: int = 200
    headers: Mapping[str, str] = HEADERS


class EtcdRequest(RequestHead, Protocol):
    """All of a request but its body."""

    @property
    def path(self) -> str:
        """Decoded, without the query."""

    @property
    def query(self) -> Mapping[str, str]:
        """Decoded."""

    @property
    def raw_headers(self) -> Collection[tuple[bytes, bytes]]:
        """The headers as the client sent them."""

    @property
    def transport(self) -> BaseTransport | None:
        """Its connection."""


class HttpExchange(Protocol):
    """What a handler reads from and writes to.

    The handler returns a `SmallResponse`, or calls `respond`, or calls `write` for each line.
    """

    reply_bytes_max: int
    """The largest body that a handler may return as a `SmallResponse`."""
    has_begun: bool
    """Whether a part of the response is sent."""

    @property
    def request(self) -> EtcdRequest:
        """Its head."""

    def body_bytes(self) -> int | None:
        """The size of the body, if it is known before the body is read."""

    def whole_body(self) -> bytes | None:
        """The body, if all of it has come."""

    async def ask_for_body(self) -> None:
        """Send `100 Continue` to a client that waits for it."""

    async def read(self, size: int) -> bytes:
        """Up to `size` bytes of the body, as soon as there are any; none at its end."""

    async def respond(self, caller: Caller, body: bytes | AsyncIterable[bytes]) -> None:
        """Send a long response, whose memory the caller has reserved."""

    async def write(self, caller: Caller, line: bytes) -> None:
        """Send a line of a stream."""

    def drop_unread(self) -> None:
        """Cut the response off if its client is behind: a proper end would wait for it to read."""


class Http1Exchange:
    """An `HttpExchange` on aiohttp.  That of HTTP/2 is in json_http2.py, since it needs the extra `grpc`."""

    reply_bytes_max = PART_BYTES
    """This much is safe without a reservation, because a connection has one response at a time, and the number of
    connections is limited."""
    has_begun = False
    response: web.StreamResponse | None = None
    """The response that `respond` or `write` has made, which the handler has to return to aiohttp."""

    def __init__(self, request: web.BaseRequest) -> None:
        self.request = request

    def body_bytes(self) -> int | None:
        content = self.request.content
        return content.total_bytes if content.is_eof() else self.request.content_length

    def whole_body(self) -> bytes | None:
        content = self.request.content
        return content.read_nowait() if content.is_eof() else None

    async def ask_for_body(self) -> None:
        await ask_for_body(self.request)

    async def read(self, size: int) -> bytes:
        content = self.request.content
        # `read` would raise the size of aiohttp's buffer to a larger `size`.
        return await (content.readany() if size >= PART_BYTES else content.read(size))

    async def respond(self, caller: Caller, body: bytes | AsyncIterable[bytes]) -> None:
        self.response = await respond(self.request, caller, HEADERS, body)

    async def write(self, caller: Caller, line: bytes) -> None:
        if self.response is None:
            self.response, self.has_begun = web.StreamResponse(headers=STREAM_HEADERS), True
        # A line must be exactly one chunk, because the client library etcd3gw decodes each chunk by itself.
        await ResponseWriter(self.request, caller, self.response).write_chunk(line)

    def drop_unread(self) -> None:
        drop_unread(self.request)
