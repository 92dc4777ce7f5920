"""Serves the status page on an operator's machine, for the command `quorate page`.

That helps if a server's HTTP port is closed or out of reach.  The relay runs the same application as a server does
(app.py).  But in place of the server's gateway actor it has a `RemoteGateway`, which sends each request to Quorate's
own port with the operator's key file.

Other users of the operator's machine can reach the relay too.  So everything but the page's files needs a token that is
made here, and that may only read.  The URL that the command prints has the token in its fragment, which browsers send
to no server.  The page's script takes the token from there.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from hashlib import sha256
from itertools import count
from typing import TYPE_CHECKING, Final

from aiohttp import web
from aiohttp.typedefs import Handler
from msgspec.structs import replace

from actors.edge.gateway.admission.admission import Admission
from actors.edge.gateway.admission.tokens import TokenGrant, Tokens
from actors.web.http.app import make_app
from actors.web.http.callers import CALLER, PROBES
from actors.web.http.checks import ApiError, request_log
from actors.web.http.port import HttpError
from actors.web.http.replicated import KEY_FILE_PREFIXES
from transport.address import Address
from transport.client.connection import ClientLink
from transport.client.dealer import make_context
from transport.client.frames import encode_request
from transport.protocol import Request, Response

if TYPE_CHECKING:
    from transport.keys import ClusterKey

_CONNECT_S: Final = 1.0
"""How long a request waits for a connection.  The page gives up after three seconds, and should hear the reason
first."""


class RemoteGateway:
    """The gateway of one server, over a connection that is made again whenever it is lost."""

    def __init__(self, address: Address, key: ClusterKey | None) -> None:
        self._grant = key.grant if key else None
        """The role and the prefixes of a limited key file, which go with every request; None for any other key."""
        self._ids = count(1)
        self._waiting: dict[int, asyncio.Future[Response | None]] = {}
        """The requests without an answer, by id.  A future gets None if the connection is lost."""
        self._is_up = asyncio.Event()
        self._context = make_context()
        loop = asyncio.get_running_loop()
        self._link = ClientLink(self._context, address, key, loop, on_answer=self._on_answer, on_change=self._on_change)

    async def ask(self, request: Request, /, *, timeout_s: float) -> Response:
        """The server's answer.  Raises ApiError if there is none."""
        # The application gives every request the id 0, but on a connection the id is what finds its answer.
        request = replace(request, id=next(self._ids))
        # If the wait runs out, the check below reports why there is no connection.
        with suppress(TimeoutError):
            await asyncio.wait_for(self._is_up.wait(), _CONNECT_S)
        if not self._link.is_up or not self._link.send(encode_request(request, grant=self._grant)):
            raise ApiError(503, "unreachable", self._link.last_error)
        self._waiting[request.id] = asyncio.get_running_loop().create_future()
        try:
            answer = await asyncio.wait_for(self._waiting[request.id], timeout_s)
        except TimeoutError:
            # The connection may be dead.  This makes a new one if even the heartbeats have had no answer for long.
            self._link.give_up_silent()
            raise ApiError(503, "unreachable", f"{self._link.address} does not answer") from None
        finally:
            del self._waiting[request.id]
        if answer is None:
            raise ApiError(503, "unreachable", self._link.last_error)
        return answer

    def close(self) -> None:
        """Close the connection."""
        self._link.close()
        self._context.term()

    def _on_answer(self, answer: Response) -> None:
        # An error of the server's runtime has the id negated on the wire.  The link has undone that already, so `abs`
        # is only a precaution.
        self._settle(abs(answer.id), answer)

    def _on_change(self, link: ClientLink) -> None:
        if link.is_up:
            self._is_up.set()
            return
        self._is_up.clear()
        for request_id in self._waiting:
            self._settle(request_id, None)

    def _settle(self, request_id: int, answer: Response | None) -> None:
        if (answered := self._waiting.get(request_id)) and not answered.done():
            answered.set_result(answer)


@asynccontextmanager
async def relayed_page(server: Address, key: ClusterKey | None, listen: Address) -> AsyncIterator[str]:
    """Serve the page of `server` at `listen`, and yield its URL.  Raises HttpError if it cannot listen."""
    token = secrets.token_urlsafe(32)
    tokens = Tokens([TokenGrant("page", sha256(token.encode()).hexdigest(), "read")])
    with closing(RemoteGateway(server, key)) as gateway:
        old_link = "this link is no longer valid, so open the newest link that `quorate page` has printed"
        # With `is_closed`, only the page, its files, /health and /ready need no token (callers.py).
        app = make_app(gateway, listen, Admission(tokens, is_closed=True, unknown_token=old_link))
        app.middlewares.append(_guard_probes)
        if key and key.grant:
            # This key file may read only some prefixes, and the server refuses a query that asks for more.  The page's
            # token covers all keys, so the handlers (replicated.py) have to learn those prefixes in another way.
            app[KEY_FILE_PREFIXES] = [*key.grant.prefixes]
        runner = web.AppRunner(
            app, access_log=None, logger=request_log, shutdown_timeout=0.1, handler_cancellation=True
        )
        await runner.setup()
        try:
            try:
                await web.TCPSite(runner, listen.host, listen.port).start()
            except OSError as error:
                why = error.strerror or error
                raise HttpError(f"cannot serve the page on {listen} ({why}): choose another --listen") from None
            # A browser cannot open a wildcard address, so the URL then names the loopback address.  The port comes from
            # the socket, because the system chooses one for port 0.
            host = listen.host if not listen.is_wildcard else "::1" if listen.is_ipv6 else "127.0.0.1"
            yield f"http://{Address(host, runner.addresses[0][1])}/#token={token}"
        finally:
            await runner.cleanup()


@web.middleware
async def _guard_probes(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Require the token for /health and /ready too, which a server answers without one.

    The relay asks with the operator's key, so it could otherwise tell other users about a server out of their reach.
    """
    if request.path in PROBES:
        request[CALLER].require("read")
    return await handler(request)
