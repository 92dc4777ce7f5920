"""The addresses that programs know, whichever cluster runs there now, and clients of both APIs for them."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, aclosing, suppress
from itertools import cycle
from typing import Any

import aiohttp

from actors.web.etcd.auth import end_of
from actors.web.etcd.errors import UNAVAILABLE
from quorate import Client
from tests.etcd.servers import Message, encode
from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.server import HOST, Server
from tests.support.waiting import DEADLINE_S, PERIOD_S
from transport.client.errors import NoLeader, OutcomeUnknown, Unreachable

SERVERS = 3
RETRY_S = 0.05
_ETCD_PORT = 2


class RefusalError(Exception):
    """An error of etcd's API after which its clients do not try again."""


class Site:
    """client: of the present cluster. is_open: clear while the operator puts another epoch in place."""

    client: Client

    def __init__(self, cluster: Cluster, stack: AsyncExitStack) -> None:
        self.cluster = cluster
        self.is_open = asyncio.Event()
        # With a short history, which a flood can overflow.
        self.servers = [
            cluster.add("--etcd", f"{HOST}:{cluster.port(index) + _ETCD_PORT}", "--history-age", "0")
            for index in range(SERVERS)
        ]
        self.cut_off: Server | None = None
        self._rotation = cycle(self.servers)
        self._stack = stack
        self._http = aiohttp.ClientSession(read_bufsize=1 << 22, timeout=aiohttp.ClientTimeout())
        stack.push_async_callback(self._http.close)

    async def start(self, count: int = SERVERS) -> None:
        """Have the first `count` servers run and agree."""
        for server in self.servers[:count]:
            if not server.is_running:
                server.start()
        await asyncio.to_thread(self.cluster.agree, self.servers[:count])

    async def open(self) -> None:
        """Make a client of the present cluster. Programs that have an earlier one keep it."""
        addresses = [server.address for server in self.cluster.running]
        self.client = await self._stack.enter_async_context(Client(*addresses, timeout_s=DEADLINE_S))
        self.is_open.set()

    def destroy(self, *, but: Server | None = None) -> None:
        """Kill all servers, and remove their data."""
        self.is_open.clear()
        for server in self.cluster.running:
            server.kill()
        for server in self.servers:
            if server is not but and server.data_dir.exists():
                shutil.rmtree(server.data_dir)

    async def command(self, *arguments: object) -> None:
        """Run a command line that has to succeed."""
        env = {"QUORATE_ADDRESS": self.cluster.running[0].address} if self.cluster.running else {}
        done = await asyncio.to_thread(run, *map(str, arguments), env=env, program=self.cluster.program)
        assert done.code == 0, done

    async def etcd(self, path: str, at: Server | None = None, **request: Any) -> Message:
        """Call etcd's API until a server answers. The request may be carried out twice."""
        while True:
            server = at or next(self._rotation)
            if server.is_running and server is not self.cut_off:
                async with self.stream(server, path, request) as answers:
                    async for answer in answers:
                        return answer
            elif not at and self.cluster.running:
                continue
            await asyncio.sleep(RETRY_S)

    def stream(self, server: Server, path: str, *requests: Message) -> aclosing[AsyncGenerator[Message]]:
        """The answers of one server, for `async with`. They end when it is not available."""
        return aclosing(self._answers(server, path, *requests))

    async def _answers(self, server: Server, path: str, *requests: Message) -> AsyncGenerator[Message]:
        url = f"http://{HOST}:{server.port + _ETCD_PORT}/v3/{path}"
        with suppress(aiohttp.ClientError):
            async with self._http.post(url, data=b"\n".join(map(encode, requests))) as response:
                async for line in response.content:
                    answer = json.loads(line)
                    if error := answer.get("error"):
                        if (answer.get("code") or error["grpc_code"]) == UNAVAILABLE:
                            return
                        raise RefusalError(error)
                    yield answer.get("result", answer)


def reason_of(error: Exception) -> str:
    """An error as text. One that only says to try again later is no reason to give a program of a lost epoch."""
    assert type(error) not in (NoLeader, OutcomeUnknown, Unreachable), f"a program is not told why: {error!r}"
    return repr(error)


def under(prefix: str) -> Message:
    """The fields of a request for all keys with a prefix."""
    return {"key": prefix.encode(), "range_end": end_of(prefix.encode())}


def revision_of(answer: Message) -> int:
    """The revision in an answer's header."""
    return int(answer["header"]["revision"])


async def until(what: str, holds: Callable[[], object]) -> None:
    """Wait for a condition. Looks are counted instead of seconds, since the machine may stand still."""
    for _ in range(round(DEADLINE_S / PERIOD_S)):
        if holds():
            return
        await asyncio.sleep(PERIOD_S)
    raise AssertionError(f"waited {DEADLINE_S:g} s for this: {what}")
