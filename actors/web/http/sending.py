"""Sends large responses over HTTP/1 within the server's memory budget (actors/edge/gateway/admission/budget.py).

A large response is written in parts, as the client takes them, so that the connection holds no second copy of it.  The
middleware `send_within_budget` does this for the handlers of /v1/.  If the budget has no room for the answer to a GET,
it drops the answer, waits for room, and runs the handler again.

A response holds a reservation in the clients' memory budget, `caller.answer`, until the client has read the response. A
client that stops reading is therefore dropped. A reservation's `take` sets its size if there is room at once, and
otherwise returns False, while its `wait` waits for the room. Up to FREE_BYTES need no reservation. Watches (watch.py)
and etcd's API use `ResponseWriter` and `respond` directly.
"""

import asyncio
from collections.abc import AsyncIterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aiohttp import web
from aiohttp.typedefs import Handler

from actors.edge.gateway.admission.budget import FREE_BYTES
from actors.edge.gateway.admission.request_limits import TIMEOUT_MAX_S
from actors.web.http.callers import CALLER
from actors.web.http.checks import ApiError
from transport.protocol import Code
from transport.system.tcp import bytes_moved

if TYPE_CHECKING:
    from actors.edge.gateway.admission.admission import Caller
    from actors.edge.gateway.admission.memory import MemoryReservation

PART_BYTES: Final = 64 << 10
_PARTS_PER_YIELD: Final = 16
"""A write to a fast client never waits, so the writer lets other tasks run after this many parts."""


class ResponseWriter:
    """Writes a response, and lets the server drop its client if that reads nothing.

    Each write is awaited through `Caller.send`, which watches the client meanwhile.  It calls this object's `taken` now
    and then, and its `drop` if the value stays the same for too long.
    """

    def __init__(self, request: web.BaseRequest, caller: Caller, response: web.StreamResponse) -> None:
        self._request = request
        self._caller = caller
        self._response = response
        self._parts = 0

    async def write(self, data: bytes) -> None:
        """Return when the connection has taken all but the last part.  Raises ConnectionError."""
        await self._caller.send(self, self._write(data))

    async def write_chunk(self, data: bytes) -> None:
        """Like `write`, but as one chunk of HTTP's chunked encoding, as etcd's JSON streams send each line.

        The data is not split, so the connection keeps a copy of all that it cannot send yet.
        """
        await self._response.prepare(self._request)
        await self._caller.send(self, self._response.write(data))

    def is_closed(self) -> bool:
        """Whether the client has gone."""
        return self._request.transport is None

    def taken(self) -> object:
        """A value that changes while the client reads.

        Where possible, it is the number of bytes that the client's TCP has acknowledged.  Counting the parts is too
        coarse, because on a slow link a single part may take so long that the client would seem to have stopped.
        """
        transport = self._request.transport
        if not transport:
            return 0
        acknowledged = bytes_moved(transport.get_extra_info("socket").fileno())[0]
        # That is 0 if the kernel does not count them.  The only sign is then that bytes leave this process's buffer.
        return acknowledged or (self._parts, transport.get_write_buffer_size())

    def drop(self) -> str:
        """Close the connection, and return the client's host for the log."""
        if self._request.transport:
            self._request.transport.abort()
        return self._request.remote or ""

    async def _write(self, data: bytes) -> None:
        await self._response.prepare(self._request)
        for number, start in enumerate(range(0, len(data), PART_BYTES), 1):
            await self._response.write(data[start : start + PART_BYTES])
            self._parts += 1
            if number % _PARTS_PER_YIELD == 0:
                await asyncio.sleep(0)


async def respond(
    request: web.BaseRequest, caller: Caller, headers: Mapping[str, str], body: bytes | AsyncIterable[bytes]
) -> web.StreamResponse:
    """Send a 200 whose memory the caller has reserved."""
    response = web.StreamResponse(headers=headers)
    output = ResponseWriter(request, caller, response)
    try:
        # A lost connection needs no error here, because aiohttp notices it again when the handler returns.
        with suppress(ConnectionError):
            if isinstance(body, bytes):
                response.content_length = len(body)
                await output.write(body)
            else:
                async for part in body:
                    await output.write(part)
    except BaseException:
        output.drop()  # the status is sent, and half an answer must not pass for a whole one
        raise
    return response


async def reserve(reservation: MemoryReservation, size: int) -> None:
    """Reserve memory before anything is changed.  Raises ApiError if there is no room in time.

    The wait needs a limit, because aiohttp does not cancel a handler whose client has gone.
    """
    if reservation.take(size):
        return
    try:
        async with asyncio.timeout(TIMEOUT_MAX_S):
            await reservation.wait(size)
    except TimeoutError:
        why = (
            f"no memory became available within {TIMEOUT_MAX_S:g} s, because slow transfers are using all of it; "
            "nothing was changed, so try again later"
        )
        raise ApiError(503, Code.OVERLOADED, why) from None


@web.middleware
async def send_within_budget(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Send a large answer once it has room in the budget.  Health checks and metrics never wait."""
    while True:
        response = await handler(request)
        body = response.body if isinstance(response, web.Response) else None
        if type(body) is not bytes or len(body) <= FREE_BYTES or not request.path.startswith("/v1/"):
            return response
        if response.status != web.HTTPOk.status_code or request.method == "HEAD":
            return response
        caller, size = request[CALLER], len(body)
        # Apart from a GET, only a transaction can have a much larger answer.  It must not run twice, so its handler has
        # reserved the room itself.
        if request.method != "GET" or caller.answer.take(size):
            # An answer of one part is left to aiohttp, which sends it in one write.
            return response if size <= PART_BYTES else await respond(request, caller, response.headers, body)
        # The answer must not stay in memory during the wait.  A GET changes nothing, so it can run again, and
        # the next round's `take` finds the room reserved.
        del response, body
        await reserve(caller.answer, size)
        if request.transport is None:
            raise ApiError(503, Code.OVERLOADED, "the client disconnected while its response was waiting for memory")
