"""Access to the console: only the server's own user and root may use it, and other sites in their browser may not.

- The console's web page answers only to loopback names, refuses requests from pages of other sites, and asks for its
  secret.  The command `web` shows an address with the secret; a cookie keeps it from then on.
- A browser would send any text to the telnet port, in the body of a form.  So a connection there has to speak telnet
  from its first byte.

aiomonitor has no hooks for such checks. So `install` replaces the two names by which it makes its web page and its
telnet server. The program may have an aiomonitor of its own, which is told apart by lacking the attributes of
`NodeMonitor` (commands.py).
"""

from contextlib import suppress
from hmac import compare_digest
from typing import Any, Final

import aiomonitor.monitor
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware
from aiomonitor.webui.app import init_webui  # type: ignore[import-untyped]
from prompt_toolkit.contrib.telnet.server import TelnetConnection, TelnetServer

from actors.web.http.checks import ApiError, check_request
from transport.address import Address
from transport.system.owners import why_not_own

SECRET: Final = "secret"
"""The parameter with the secret, in the address of the web page."""


def install() -> None:
    """Add the checks to all of aiomonitor's consoles in this process."""
    vars(aiomonitor.monitor).update(init_webui=_make_page, TelnetServer=_make_telnet)


async def _make_page(monitor: Any) -> web.Application:
    app: web.Application = await init_webui(monitor)
    if hasattr(monitor, "secret"):  # otherwise it belongs to the program that embeds the server
        app.middlewares.append(_check(monitor.page, monitor.secret))
    return app


def _check(page: Address, secret: str) -> Middleware:
    """A middleware that makes the web page's checks.  page: the address at which the page listens."""
    # The name includes the port, because a browser shares cookies among all ports of a host, and so among its consoles.
    cookie = f"quorate-console-{page.port}"

    @web.middleware
    async def answer(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            check_request(request, page)
        except ApiError as error:
            return web.Response(status=error.status, text=f"{error}\n")
        if _is(request.query.get(SECRET, ""), secret):
            # Redirect, so that the secret stays out of the browser's history and of copied addresses.
            entry = web.Response(status=303, headers={"Location": "/"})
            entry.set_cookie(cookie, secret, httponly=True, samesite="Strict")
            return entry
        if not _is(request.cookies.get(cookie, ""), secret):
            return web.Response(
                status=403, text="to open this page, use the address that the console command `web` prints\n"
            )
        return await handler(request)

    return answer


def _is(given: str, secret: str) -> bool:
    return compare_digest(given.encode("utf-8", "surrogateescape"), secret.encode())


def _make_telnet(**arguments: Any) -> TelnetServer:
    server = TelnetServer(**arguments)
    # aiomonitor passes a `partial` whose only argument is the monitor.
    (monitor,) = arguments["interact"].args
    server.connections = _Connections(is_for_own_user=getattr(monitor, "is_for_own_user", False))
    return server


class _Connections(set[TelnetConnection]):
    """The telnet server's set of connections, which closes those of other users and other protocols.

    The server adds a connection before it reads from it, so `add` can put a check in front of the connection's `feed`,
    which receives the bytes. Once the first bytes have passed, the original `feed` is put back.
    """

    def __init__(self, *, is_for_own_user: bool) -> None:
        super().__init__()
        self._is_for_own_user = is_for_own_user

    def add(self, connection: TelnetConnection) -> None:
        take = connection.feed
        why = why_not_own(connection.addr, connection.conn.getsockname()) if self._is_for_own_user else ""

        def feed(data: bytes) -> None:
            if why:
                with suppress(OSError):
                    connection.conn.send(f"{why}\r\n".encode())
                connection.close()
            elif data.startswith(b"\xff"):  # A telnet client first negotiates options, and 0xff begins those commands.
                connection.feed = take  # type: ignore[method-assign]
                take(data)
            else:
                connection.close()

        connection.feed = feed  # type: ignore[method-assign]
        super().add(connection)
