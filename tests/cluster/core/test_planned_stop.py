"""Servers that are stopped on purpose while clients write by HTTP: nobody is left without an answer."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Sequence
from http.client import HTTPConnection
from itertools import count
from pathlib import Path

import aiohttp
import pytest

from quorate import Node, NodeConfig
from storage.kv.messages.protocol import put
from tests.ports import free_ports
from tests.support.cluster import Cluster
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S
from tests.support.writing import Writing

pytestmark = pytest.mark.cluster

CALLERS = 8
PAUSE_S = 0.01


class HttpWriters(Writing):
    """Callers that put by HTTP, each at one server after the other, until the end of the `with`.

    What was certainly not done (no connection, 503) is done at the next server, as behind a load balancer.  lost: what
    came of the others.
    """

    def __init__(self, servers: Sequence[Server]) -> None:
        super().__init__("http writers")
        self.lost: list[str] = []
        self._servers = [server.http for server in servers]

    async def work(self) -> None:
        """Write."""
        timeout = aiohttp.ClientTimeout(total=DEADLINE_S)
        async with aiohttp.ClientSession(timeout=timeout) as session:
            await asyncio.gather(*(self._caller(session, number) for number in range(CALLERS)))

    async def _caller(self, session: aiohttp.ClientSession, caller: int) -> None:
        for number in count(caller):
            if self._stop.is_set():
                return
            begun = time.monotonic()
            server = self._servers[number % len(self._servers)]
            try:
                async with session.put(f"http://{server}/v1/kv/{caller}/{number}", data=b"x") as answer:
                    said = await answer.text()
            except aiohttp.ClientConnectorError:
                continue
            except (aiohttp.ClientError, TimeoutError) as error:
                self.lost.append(f"{server}: {error!r}")
                continue
            if answer.status == 200:
                self._written(begun)
                await asyncio.sleep(PAUSE_S)
            elif answer.status != 503:
                self.lost.append(f"{server}: {said}")


@pytest.mark.slow
@pytest.mark.parametrize("stops", [2, pytest.param(10, marks=pytest.mark.long)])
def test_leaders_that_are_stopped_lose_no_write(cluster: Cluster, stops: int) -> None:
    """They hand over first, and answer what they have taken themselves: not one write ends as unknown."""
    cluster.form(3)
    with HttpWriters(cluster.servers) as writers:
        for _ in range(stops):
            leader = cluster.leader()
            writers.more(50)
            assert leader.stop() == 0
            writers.more(50)
            leader.start()
            cluster.agree()
    assert writers.lost == []


@pytest.mark.long
def test_a_leader_that_leaves_loses_no_write(cluster: Cluster) -> None:
    """`leave` hands over, too, and its process goes on answering until it ends."""
    cluster.form(3)
    leader = cluster.leader()
    with HttpWriters(cluster.servers) as writers:
        writers.more(100)
        assert leader.cli("leave").code == 0
        assert leader.wait_exit() == 0
        writers.more(100)
    assert writers.lost == []


@pytest.mark.slow
def test_servers_that_stop_together_stop_soon(cluster: Cluster) -> None:
    """There is nobody to hand over to in the end.  A watcher is told to come again, and keeps none of them up."""
    cluster.form(3)
    streams = []
    for server in cluster.servers:
        host, _, port = server.http.rpartition(":")
        for path in ("/v1/watch?prefix=", "/v1/events?wait=30&timeout=31"):
            connection = HTTPConnection(host, int(port), timeout=DEADLINE_S)
            connection.request("GET", path)
            streams.append((connection, path))
    watches = [connection.getresponse() for connection, path in streams if "watch" in path]

    began = time.monotonic()
    ends = [threading.Thread(target=server.stop) for server in cluster.servers]
    for end in ends:
        end.start()
    for end in ends:
        end.join()
    print(f"three servers that are watched have stopped after {time.monotonic() - began:.2f} s")

    for watch in watches:
        watch.read()  # to its end, which it has not where a server waits for its watchers until it gives them up
    for connection, path in streams:
        if "events" in path:
            assert connection.getresponse().status in (200, 503)
        connection.close()


async def test_a_node_that_stops_answers_its_program(tmp_path: Path) -> None:
    """What was proposed before `stop` has its result, though the node leads and is alone."""
    async with Node(NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{free_ports(1)}", http="off")) as node:
        await node.propose(put("a", b"1"))
        proposals = [asyncio.ensure_future(node.propose(put("a", b"%d" % number))) for number in range(50)]
        await asyncio.sleep(0)
    assert len(await asyncio.gather(*proposals)) == 50
