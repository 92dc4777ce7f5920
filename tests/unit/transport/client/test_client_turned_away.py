"""A server that turns a client away is asked again later: it may have run without its key, or not at all, for once.

ZeroMQ itself never connects again after some of the handshakes that fail, and says nothing.
"""

from __future__ import annotations

import asyncio
import socket
import time

import pytest

from quorate import Client, Update
from tests.ports import free_ports
from tests.support.waiting import wait_until
from tests.unit.transport.client.fakes import HTTP, NO_KEY, FakeServer, OtherProgram, Script, ok
from tests.unit.transport.client.harness import until
from transport import keys
from transport.client.dealer import FAILED_HANDSHAKES_MAX
from transport.client.errors import TurnedAway, Unreachable
from transport.client.one_server import OneServerClient
from transport.keys import ClusterKey


@pytest.fixture
def key() -> ClusterKey:
    """A cluster's key."""
    return keys.parse(keys.generate().encode(), "generated")


async def test_a_client_goes_on_when_its_server_has_its_key_again(key: ClusterKey) -> None:
    """A client that lived through it goes on when the server has its key again."""
    port, script = free_ports(1), Script()
    with FakeServer(script, port, key) as server:
        async with Client(server.address, key=key, timeout_s=20) as client:
            server.close()
            link = client._servers.links[server.address]
            with OtherProgram(port, says=NO_KEY):
                await until(lambda: "turned the connection away" in link.last_error)
            with FakeServer(script, port, key):
                assert await client.kv.put("a", "1") == 1


async def test_the_key_is_not_blamed_for_a_server_that_is_paused(key, monkeypatch):
    monkeypatch.setattr("transport.client.dealer._HANDSHAKE_MS", 100)
    monkeypatch.setattr("transport.client.connection.HUNG_UP_WITHIN_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as paused, pytest.raises(Unreachable, match="the server is paused"):
        async with Client(f"127.0.0.1:{paused.getsockname()[1]}", key=key, timeout_s=0.5):
            pass


@pytest.mark.parametrize("is_secured", [False, True], ids=["no key", "key"])
async def test_a_server_that_takes_the_place_of_another_program(key: ClusterKey, is_secured: bool) -> None:
    """A client that was started too early connects as soon as there is a server."""
    port, used = free_ports(1), key if is_secured else None

    async def put() -> int:
        async with Client(f"127.0.0.1:{port}", key=used, timeout_s=20) as client:
            return await client.kv.put("a", "1")

    with OtherProgram(port) as program:
        putting = asyncio.create_task(put())
        await until(lambda: program.visits > 0)
        await asyncio.sleep(0.05)
    with FakeServer(Script(), port, used):
        assert await putting == 1


async def test_a_client_whose_key_is_retired_waits_no_longer(key: ClusterKey) -> None:
    """What has no deadline of its own ends, and calls do so long before theirs; each says why."""
    port, other, script = free_ports(1), keys.parse(keys.generate().encode(), "the new key"), Script()
    with FakeServer(lambda request: None if request.op == "watch" else script(request), port, key) as server:
        async with Client(server.address, key=key, timeout_s=600) as client:
            watch = await client.kv.watch("a")

            async def next_update() -> Update:
                return await anext(aiter(watch))

            watching = asyncio.create_task(next_update())
            await until(lambda: any(request.op == "watch" for request in server.requests))
            server.close()
            with FakeServer(Script(), port, other):
                calls = [
                    watching,
                    asyncio.create_task(client.kv.get("a")),
                    asyncio.create_task(client.lock("a").__aenter__()),
                ]
                async with asyncio.timeout(20):
                    ends = await asyncio.gather(*calls, return_exceptions=True)

    assert [type(end) for end in ends] == [TurnedAway] * 3
    assert all(f"does not accept the key {key.fingerprint}" in str(end) for end in ends)


@pytest.mark.slow
async def test_a_proxy_without_a_server_behind_it_is_waited_for(key: ClusterKey) -> None:
    """It hangs up too, while every server is being restarted; it says nothing of keys, so nothing is over."""
    port, script = free_ports(1), Script()
    with FakeServer(script, port, key) as server:
        async with Client(server.address, key=key, timeout_s=600) as client:
            await client.kv.put("a", "1")
            server.close()
            with OtherProgram(port, says=b"") as proxy:
                putting = asyncio.create_task(client.kv.put("a", "2"))
                await until(lambda: proxy.visits > 2 * FAILED_HANDSHAKES_MAX)
                assert not putting.done()
            with FakeServer(script, port, key):
                assert await putting == 2


async def test_a_client_with_a_wrong_key_is_no_burden(key: ClusterKey) -> None:
    """It tries ever more seldom."""
    port = free_ports(1)
    with OtherProgram(port, says=b"") as program:
        with pytest.raises(Unreachable, match=f"the key {key.fingerprint} is not that of its cluster"):
            async with Client(f"127.0.0.1:{port}", key=key, timeout_s=1.5):
                pass
        assert 2 <= program.visits <= 6


def test_a_blocking_client_that_was_turned_away_asks_again(key: ClusterKey) -> None:
    """The answer is quick and clear each time, and the first right one counts."""
    port = free_ports(1)

    def serve() -> FakeServer:
        return FakeServer(lambda request: ok(request, "here"), port, key)

    def answer() -> object:
        """The first one: the connection may have been made while the other program was ending."""
        return wait_until("the server answers", lambda: client.call("status"))

    with OneServerClient(f"127.0.0.1:{port}", key=key, timeout_s=20) as client:
        for greeting in (HTTP, NO_KEY):
            with OtherProgram(port, greeting):
                for _ in range(2):
                    started = time.monotonic()
                    with pytest.raises(TurnedAway, match="turned the connection away"):
                        client.call("status")
                    assert time.monotonic() - started < 5
        with serve():
            assert answer() == "here"
        assert client._monitor.poll(5_000), "the end of the connection is noticed before the next call"
        with OtherProgram(port, NO_KEY), pytest.raises(TurnedAway, match="turned the connection away"):
            client.call("status")
        with serve():
            assert answer() == "here"


def test_a_program_without_a_key_reads_how_it_gives_one(key: ClusterKey) -> None:
    """By the argument, and not only by the option of a command."""
    with (
        FakeServer(lambda request: ok(request, "here"), free_ports(1), key) as server,
        OneServerClient(server.address) as client,
        pytest.raises(TurnedAway, match="key=FILE in a program or --key FILE"),
    ):
        client.call("status")


def test_a_blocking_client_survives_a_restart_between_two_calls() -> None:
    """That its old connection broke says nothing about the request on the new one."""
    port = free_ports(1)
    with OneServerClient(f"127.0.0.1:{port}", timeout_s=20) as client:
        for _ in range(3):
            with FakeServer(lambda request: ok(request, "here"), port):
                assert client.call("status") == "here"
            # A call before ZeroMQ's thread has seen the end would still go on the old connection.
            assert client._monitor.poll(20_000)
