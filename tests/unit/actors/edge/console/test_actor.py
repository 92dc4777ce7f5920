"""The console as an actor: it asks the gateway, gives its ports back, and comes back after a kill."""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import AsyncIterator

import pytest
from aiohttp import ClientSession, CookieJar

from actors.config import CONSOLE_PORTS
from actors.edge.console.actor import ConsoleActor
from actors.edge.console.ports import check_console_ports
from actors.edge.gateway.data.messages import OperatorRequest
from actors.runtime.actor import Actor, Sender, handles
from actors.runtime.supervisor import ChildSpec, Strategy, Supervisor
from actors.runtime.system import System
from tests.ports import free_ports
from tests.unit.actors.edge.console.telnet import SIZE, TYPE, Telnet
from transport.protocol import Code, Response, encode_payload

PROMPT = "one >>> "


class MadeUpGateway(Actor):
    """Says that nothing is lost, and refuses everything else."""

    @handles(OperatorRequest)
    def on_admin(self, msg: OperatorRequest, sender: Sender) -> Response:
        """Answer as the gateway does."""
        if msg.op == "actors.dead_letters":
            return Response(0, Code.OK, encode_payload({"total": 0, "letters": []}))
        if msg.op == "actors.kill":
            return Response(0, Code.OK, encode_payload({"result": "killed\x1b]0;owned\x07"}))
        return Response(0, Code.REFUSED, b"", f"{msg.op} is not for you\x9b")


@pytest.fixture
def port() -> int:
    """The first of the console's ports."""
    return free_ports(CONSOLE_PORTS)


@pytest.fixture
async def system(port: int) -> AsyncIterator[System]:
    """A server with a console and a made-up gateway."""
    system = System(server_id=lambda: "id", address=lambda: "127.0.0.1:1", rng=random.Random(1))
    edge = Supervisor(
        system,
        "edge",
        strategy=Strategy.ONE_FOR_ONE,
        children=[
            ChildSpec("gateway", MadeUpGateway),
            ChildSpec("console", lambda context: ConsoleActor(context, "one", port)),
        ],
        on_escalate=pytest.fail,
    )
    await edge.start()
    yield system
    await edge.stop()
    system.close()
    check_console_ports(port)


async def test_the_console_asks_the_gateway(system: System, port: int) -> None:
    """What the gateway answers is shown, and what it refuses is shown in its own words."""
    terminal = await Telnet.open(port)
    await terminal.until(PROMPT)
    terminal.type("dead-letters\r")
    await terminal.until("no dead letters")
    await terminal.until(PROMPT)
    terminal.type("members\r")
    await terminal.until("members is not for you")
    await terminal.close()


async def test_the_page_is_for_those_who_know_its_address(system: System, port: int) -> None:
    """The prompt shows it; a name that has come to mean this machine, or a page of another site, gets nothing."""
    terminal = await Telnet.open(port)
    await terminal.until(PROMPT)
    terminal.type("web\r")
    address = (await terminal.until(r"http://127[^\s]*")).split()[-1]
    await terminal.close()

    page = f"http://127.0.0.1:{port + 1}"
    async with ClientSession(cookie_jar=CookieJar(unsafe=True)) as browser:
        for path in ("/", "/api/version", "/static/htmx.js", "/?secret=x"):
            async with browser.get(page + path) as refused:
                assert refused.status == 403
        async with browser.get(address) as shown:
            assert (shown.status, shown.url.query_string) == (200, "")
        async with browser.post(f"{page}/api/live-tasks") as tasks:
            assert tasks.status == 200
        for headers in ({"Host": "evil.example"}, {"Sec-Fetch-Site": "same-site"}, {"Origin": "http://localhost:1"}):
            async with browser.post(f"{page}/api/live-tasks", headers=headers) as refused:
                assert refused.status in (403, 421)


async def test_a_browser_types_nothing_at_the_prompt(system: System, port: int) -> None:
    """The body of a form may be any bytes, a terminal's too."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\n" + SIZE + TYPE + b"\rdead-letters\r")
    said = await asyncio.wait_for(reader.read(), 10)
    writer.close()

    assert PROMPT.encode() not in said
    terminal = await Telnet.open(port)
    await terminal.until(PROMPT)
    await terminal.close()


async def test_a_killed_console_comes_back_on_its_ports(system: System, port: int) -> None:
    """The ports of the old incarnation are free before the next one binds them."""
    terminal = await Telnet.open(port)
    await terminal.until(PROMPT)
    system.kill("console", 1)
    await terminal.until_closed()

    again = await Telnet.open_when_bound(port)
    await again.until(PROMPT)
    await again.close()
    await terminal.close()


async def test_the_console_obeys_nothing_that_others_wrote(system: System, port: int) -> None:
    """Neither an answer nor the reason why there is none."""
    terminal = await Telnet.open(port)
    await terminal.until(PROMPT)
    terminal.type("kill-actor raft@1\r")
    await terminal.until(re.escape(r"killed\x1b]0;owned\x07"))
    await terminal.until(PROMPT)
    terminal.type("members\r")
    await terminal.until(re.escape(r"members is not for you\x9b"))
    await terminal.close()
