"""Lets json_api.py serve a request that has come over HTTP/2, as from `curl --http2`.

actors/web/etcd/grpc/connection.py makes a `GrpcCall` of every HTTP/2 stream, even one that does not carry gRPC.
`Http2Exchange` adapts such a call to the interface `HttpExchange` (exchanges.py).

A handler reads the body, and then answers in one of three ways.  It returns a `SmallResponse`, or calls `respond` with
a long response, or calls `write` for each line of a stream.  Afterwards grpc_api.py calls `skip_body` and `finish`.
Every part of a body is sent through `caller.send`, which drops a client that has stopped reading.
"""

import asyncio
from collections.abc import AsyncIterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, unquote

from actors.edge.gateway.admission.budget import FREE_BYTES
from actors.web.etcd.exchanges import HEADERS, STREAM_HEADERS, SmallResponse
from actors.web.etcd.grpc.headers import header_block
from actors.web.http.limits import READ_BYTES

if TYPE_CHECKING:
    from actors.edge.gateway.admission.admission import Caller
    from actors.web.etcd.grpc.connection import GrpcCall

SKIP_S: Final = 2.0
"""How long `skip_body` waits for the rest of a refused request."""


class Http2Request:
    """The headers of a call, spelled as in HTTP/1."""

    def __init__(self, call: GrpcCall) -> None:
        self.raw_headers = call.headers.items()
        self.transport = call.connection.transport
        self.headers = {name.decode("latin-1").title(): value.decode("latin-1") for name, value in self.raw_headers}
        if ":Authority" in self.headers:
            self.headers["Host"] = self.headers[":Authority"]
        self.method = self.headers.get(":Method", "")
        self.raw_path = call.headers.get(b":path", b"").decode(errors="surrogateescape")
        self.path = unquote(self.raw_path.partition("?")[0])

    @property
    def query(self) -> Mapping[str, str]:
        """The decoded parameters of the URL's query."""
        return dict(parse_qsl(self.raw_path.partition("?")[2]))


class Http2Exchange:
    """An `HttpExchange` on one call."""

    reply_bytes_max = FREE_BYTES
    """The largest body that a handler may return as a `SmallResponse`, without reserving memory for it.  This is lower
    than for HTTP/1, because one connection may have a thousand responses at a time."""
    has_begun = False
    """Whether `respond` or `write` has sent the headers of the response."""
    _is_writing = False
    """Whether a line is being sent.  It stays true if that is interrupted, which tells `drop_unread` that the client is
    behind."""

    def __init__(self, call: GrpcCall) -> None:
        self.request = Http2Request(call)
        self._call = call

    def body_bytes(self) -> int | None:
        """The size of the request's body, or None if it is still arriving and has no valid Content-Length."""
        stream, told = self._call.stream, self.request.headers.get("Content-Length", "")
        if stream.is_whole:
            return len(stream.unread)
        return int(told) if told.isdecimal() and len(told) < 20 else None

    def whole_body(self) -> bytes | None:
        """Take the request's body if all of it has come.  Otherwise this returns None, and you have to use `read`."""
        return self._call.take_unread() if self._call.stream.is_whole else None

    async def ask_for_body(self) -> None:
        if self.request.headers.get("Expect", "").lower() == "100-continue":
            self._call.inform(_header_block(100))

    async def read(self, size: int) -> bytes:
        """Up to `size` bytes of the body, as soon as there are any.  The result is empty at the body's end."""
        # `read_up_to` waits for the whole size.  So this asks for what has come, or for one byte if nothing has.
        return await self._call.read_up_to(min(size, len(self._call.stream.unread)) or 1)

    async def respond(self, caller: Caller, body: bytes | AsyncIterable[bytes]) -> None:
        call = self._call
        self.has_begun = True
        call.begin(_header_block(200, *HEADERS.items()))
        if isinstance(body, bytes):
            await caller.send(call, call.send_more(body))
        else:
            async for part in body:
                await caller.send(call, call.send_more(part))

    async def write(self, caller: Caller, line: bytes) -> None:
        if not self.has_begun:
            self.has_begun = True
            self._call.begin(_header_block(200, *STREAM_HEADERS.items()))
        self._is_writing = True
        await caller.send(self._call, self._call.send_more(line))
        self._is_writing = False

    def drop_unread(self) -> None:
        """Cut the response off if its client is behind, because a proper end would wait for that client to read."""
        if self._is_writing:
            self._call.reset()

    async def skip_body(self) -> None:
        """Let the rest of a refused request arrive.  curl drops a response whose stream is reset during its upload."""
        if not self._call.stream.is_whole and not self.has_begun:
            with suppress(TimeoutError):
                async with asyncio.timeout(SKIP_S):
                    while await self.read(READ_BYTES):
                        pass

    async def finish(self, caller: Caller, reply: SmallResponse | None) -> None:
        """Send what the handler has returned, and end the response.  reply: None if it has returned nothing.

        If the handler returns a reply, such as an error, after it has sent part of a response, the stream is reset.
        The client would otherwise take that part for the whole.  The stream is also reset if the memory budget has no
        room for the reply.
        """
        call = self._call
        if reply is None and not self.has_begun:
            reply = SmallResponse(b"")  # Even an empty response needs its headers.
        if reply is None:
            call.end_with()
        elif self.has_begun or not caller.answer.take(len(reply.body)):
            call.reset()
        else:
            call.begin(_header_block(reply.status, *reply.headers.items()))
            if self.request.method != "HEAD":
                await caller.send(call, call.send_more(reply.body))
            call.end_with()


@lru_cache(maxsize=64)
def _header_block(status: int, *headers: tuple[str, str]) -> bytes:
    return header_block({":status": str(status)} | {name.lower(): value for name, value in headers})
