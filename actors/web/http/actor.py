"""The actor that listens at the HTTP port, serves the API (app.py), and limits the number of connections.

The server starts it unless HTTP is turned off. The actor of etcd's API (actors/web/etcd/actor.py) is a subclass, with a
port and a limit of its own. `Connections` enforces the limit:

1. A client can open connections at no cost. So beyond the limit, a new connection replaces the oldest one that has not
   sent a request yet.
2. If none is silent, a few more connections are accepted, so that a full server still passes its health checks.  Each
   of them serves one request about the server's health, and answers any other request with a 503.
3. If those are taken too, a new connection gets a 503 at once, and is closed.

An accepted socket first gets a `_NewConnection` as its protocol, which asks `Connections` and then hands the socket to
aiohttp.  With TLS, a `TlsConnection` (tls.py) sits between the socket and those protocols.  The actor also checks the
files of the tokens and certificates for changes, once a second.

A server stops in two steps.  At `Finish` the port closes, but open requests still get their answers.  `on_stop` later
ends whatever is left.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from socket import socket
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, cast

from aiohttp import web
from aiohttp.typedefs import Handler
from aiohttp.web import AppRunner, BaseRunner, Request, StreamResponse
from msgspec import Struct

from actors.edge.gateway.admission.admission import Admission
from actors.edge.gateway.data.messages import Finish
from actors.runtime.actor import Actor, Context, Sender, handles
from actors.web.http.app import make_app
from actors.web.http.checks import request_log
from actors.web.http.limits import CONNECTIONS_MAX, IDLE_S, READ_BYTES
from actors.web.http.port import why_not_served
from actors.web.http.watch import ended_stream, is_event_source
from transport.address import parse_address
from transport.system.forks import label_socket
from transport.system.resources import open_file_limits
from transport.telemetry.logs import logger
from transport.wire import Json

if TYPE_CHECKING:
    from actors.web.http.certificates import Certificates

BACKLOG: Final = 1_024
"""The system's queue of new connections.  Pools open hundreds at once, and a client that finds it full waits 1 s."""
SPARE: Final = 16
"""How many connections there may be beyond the limit.  They serve only the paths in ABOUT_THE_SERVER."""
ABOUT_THE_SERVER: Final = frozenset({"/health", "/ready", "/metrics"})

_FULL: Final = (
    b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nCache-Control: no-store\r\n"
    b"Content-Length: 0\r\nConnection: close\r\n\r\n"
)

RECOUNT_S: Final = 0.1
"""How often a full port looks for closed connections.  That look visits every connection, so in a flood it would hold
requests up if each new connection caused one."""
_FEW: Final = 128
"""With at most this many connections a look is cheap, so RECOUNT_S does not apply."""


log = logger("quorate.http")


class Connections:
    """Counts the connections of one port, whatever they speak.  An instance is a protocol factory for asyncio.

    api: the port's name in the log.  protocol: makes the protocol that serves a connection once it is let in.
    """

    def __init__(self, api: str, protocol: Callable[[], asyncio.BaseProtocol], connections_max: int) -> None:
        self._api = api
        self._protocol = protocol
        self._max = connections_max
        self._is_full = False
        """Whether the latest connection was beyond the limit.  The warning is logged only when this becomes true."""
        self._recount_at = 0.0
        self._open: dict[asyncio.Transport, socket] = {}
        """The counted connections.  Closed ones stay in here until `_forget_closed` looks for them."""
        self._silent: dict[asyncio.Transport, bool] = {}
        """The connections without a request so far, the oldest first, and for each whether it is beyond the limit."""

    def __call__(self) -> asyncio.BaseProtocol:
        """The first protocol of a new connection."""
        return _NewConnection(self)

    def let_in(self, transport: asyncio.Transport) -> asyncio.BaseProtocol | None:
        """The API's protocol for one more connection, None if there are too many.  The first refusal is logged."""
        if len(self._open) >= self._max and monotonic() >= self._recount_at:
            self._forget_closed()
            self._recount_at = monotonic() + (RECOUNT_S if len(self._open) > _FEW else 0.0)
        # A connection that replaces a silent one counts as within the limit, because the total has not grown.
        is_over = len(self._open) >= self._max and not self._make_room()
        was_full, self._is_full = self._is_full, is_over
        if is_over and not was_full:
            log.warning(
                "%s has reached its limit of %d connections, so new connections are rejected", self._api, self._max
            )
        if is_over and len(self._open) >= self._max + SPARE:
            return None
        self._open[transport] = transport.get_extra_info("socket")
        self._silent[transport] = is_over
        return self._protocol()

    def heard(self, transport: asyncio.Transport | None) -> bool:
        """Note that a connection has sent a request.  Returns whether it is beyond the limit, and has to be closed.

        Only the first request can get True.  `answer` calls this for aiohttp, and etcd's API calls it by itself.
        """
        return transport is not None and self._silent.pop(transport, False)

    def transports(self) -> list[asyncio.Transport]:
        """The transports of the open connections."""
        self._forget_closed()
        return [*self._open]

    @web.middleware
    async def answer(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """A middleware that lets a connection beyond the limit make one health check, and then closes it."""
        is_over = self.heard(request.transport)
        if is_over and request.path not in ABOUT_THE_SERVER:
            # A browser's EventSource would give up for good after a 503 (watch.py).
            response: web.StreamResponse = (
                ended_stream("too many connections")
                if is_event_source(request)
                else web.Response(status=503, headers={"Retry-After": "1"})
            )
        else:
            response = await handler(request)
        if is_over:
            response.force_close()
        return response

    def _make_room(self) -> bool:
        """Close the oldest connection without a request.  Returns whether there was one."""
        if not self._silent:
            return False
        oldest = next(iter(self._silent))
        del self._silent[oldest], self._open[oldest]
        oldest.abort()
        return True

    def _forget_closed(self) -> None:
        """Stop counting closed connections.

        asyncio tells only a connection's own protocol of its end.  So this asks the sockets, whose descriptor is -1
        once they are closed.
        """
        for transport in [transport for transport, held in self._open.items() if held.fileno() < 0]:
            del self._open[transport]
            self._silent.pop(transport, None)


class _NewConnection(asyncio.Protocol):
    """A connection that is accepted or refused once it is made."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Hand the connection to the API's protocol, or answer 503 and close it."""
        # The decision is made here and not in the factory, because asyncio makes several protocols before it connects
        # the first of them, and they would all see the same count.
        writer = cast("asyncio.Transport", transport)
        protocol = self._connections.let_in(writer)
        if protocol is not None:
            # asyncio's own transports read 256 KiB at a time, for which no memory has been reserved yet.  A
            # `TlsConnection` has no such attribute, and reads less anyway.
            if hasattr(transport, "max_size"):
                transport.max_size = READ_BYTES
            transport.set_protocol(protocol)
            protocol.connection_made(transport)
        else:
            writer.write(_FULL)
            writer.close()


def connections_max() -> int:
    """The most connections that one port of this process may have."""
    # A port gets a quarter of the files that the process may open, because the links to other servers and the disk need
    # some too.
    files, _ = open_file_limits()
    return int(min(CONNECTIONS_MAX, files / 4))


class CheckCredentials(Struct, frozen=True):
    """A timer: check the files of tokens and certificates."""


class HttpActor(Actor):
    """Serves HTTP at `address`, which is HOST:PORT.

    admission: the rules on who may call, where None admits every request.  names: the further host names that the
    server answers to (--http-host).  tls: None for plain HTTP.
    """

    api = "HTTP"
    """The port's name in the log and in errors."""
    prefers_http2 = False
    """What TLS picks where a client offers both versions of HTTP."""

    def __init__(
        self,
        context: Context,
        address: str,
        admission: Admission | None = None,
        names: tuple[str, ...] = (),
        tls: Certificates | None = None,
    ) -> None:
        super().__init__(context)
        self._names = names
        self._admission = admission or Admission()
        self._address = parse_address(address)
        self._runner: BaseRunner | None = None
        self._listener: asyncio.Server | None = None
        """None before the start, and again once the server has begun to stop."""
        self._connections = Connections(self.api, self._make_protocol, connections_max())
        self._tls = tls
        self._handshakes = ThreadPoolExecutor(1, "tls")
        """The thread for TLS handshakes, which would otherwise block the event loop for milliseconds each."""
        self._watched = [files for files in (self._admission.tokens, tls) if files is not None]
        """The tokens and certificates, whose files this actor checks for changes every second.  The actor of etcd's API
        shares them, and checks them only if HTTP is off."""

    def _make_runner(self, shutdown_timeout: float, **options: Any) -> BaseRunner:
        app = make_app(self.context.ref("gateway"), self._address, self._admission, self._names)
        app.on_response_prepare.append(self._close_if_stopping)
        app.middlewares.insert(0, self._connections.answer)
        return AppRunner(app, shutdown_timeout=shutdown_timeout, **options)

    def _make_protocol(self) -> asyncio.BaseProtocol:
        assert self._runner is not None, "a running actor has one"
        assert self._runner.server is not None, "it was set up"
        return self._runner.server()

    def _acceptor(self) -> Callable[[], asyncio.BaseProtocol]:
        if (tls := self._tls) is None:
            return self._connections
        from actors.web.http.tls import TlsConnection

        return lambda: TlsConnection(self._connections(), tls, self._handshakes, self.prefers_http2)

    async def on_start(self) -> None:
        """Listen.  Raises HttpError, for the person who starts the server, if that is impossible."""
        if self._watched:
            await self._look()
            self.context.every(1.0, CheckCredentials())
        self._runner = self._make_runner(
            access_log=None,
            logger=request_log,
            shutdown_timeout=1.0,
            keepalive_timeout=IDLE_S,
            # A body is stored as it is; an encoded one is refused before it is read.
            auto_decompress=False,
            read_bufsize=READ_BYTES // 4,
        )
        await self._runner.setup()
        hosts = [self._address.host]
        if self._admission.is_closed and self._address.is_wildcard and self._address.is_ipv6:
            # asyncio's socket at [::] takes only IPv6, but a hosting platform may send its health checks by IPv4.  The
            # second socket exposes no data, because a closed server tells strangers only whether those checks pass.
            hosts.append("0.0.0.0")
        try:
            # asyncio accepts `backlog` connections in one go, before any of them can be refused, so it is small here.
            self._listener = await asyncio.get_running_loop().create_server(
                self._acceptor(), hosts, self._address.port, reuse_address=True, backlog=32
            )
        except OSError as error:
            raise why_not_served(self._address, error, self.api) from None
        for listening in self._listener.sockets:
            # By this label, a forked child of the program finds its copies of these sockets, and lets go of them.
            label_socket(listening)
            # asyncio has also made `backlog` the length of the system's queue, which has to be longer.  A second call
            # of `listen` changes that.  asyncio's wrapper of the socket lacks the method, but a duplicate has it.
            with listening.dup() as same:
                same.listen(BACKLOG)
        log.info("%s: %s://%s", self.api, "https" if self._tls else "http", self._address)

    @handles(CheckCredentials)
    async def _on_look(self, msg: CheckCredentials, sender: Sender) -> None:
        await self._look()

    async def _look(self) -> None:
        for files in self._watched:
            await files.look()

    @handles(Finish)
    async def _on_finish(self, msg: Finish, sender: Sender) -> Json:
        """Accept no new connections, and close each existing one after its next answer."""
        if self._listener is not None:
            await asyncio.sleep(0)  # accepts the connections that the system has completed
            self._listener.close()
            self._listener = None
        if self._connections.transports():
            await asyncio.sleep(0.05)  # for requests that are on their way
        return Json(None)

    async def _close_if_stopping(self, _request: Request, response: StreamResponse) -> None:
        """Tell the client of a stopping server not to use this connection again."""
        if self._listener is None:
            response.headers["Connection"] = "close"
            response.force_close()

    async def on_stop(self) -> None:
        """Stop listening, and end the requests in progress."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None
        for transport in self._connections.transports():
            transport.abort()
        self._handshakes.shutdown(wait=False, cancel_futures=True)
