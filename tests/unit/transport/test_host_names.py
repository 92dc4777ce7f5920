"""A name stands for all its addresses: a client that connects to it ends at one that answers."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from quorate import Client, SyncClient
from tests.support.resolver import REFUSING, SILENT, Resolver, dead_hosts
from tests.unit.transport.client.fakes import FakeServer, Script, row
from tests.unit.transport.links.harness import Server, free_port, port_of, until
from transport.address import Address
from transport.client.one_server import OneServerClient
from transport.host_names import NoAnswer, probe
from transport.links.port import resolved

NAME = "servers.test"


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Resolver:
    """What names stand for."""
    return Resolver(monkeypatch)


@pytest.fixture
def served(resolver: Resolver) -> Iterator[str]:
    """An address by name: three of its hosts are dead, and the last one is a server."""
    script = Script()
    with FakeServer(script) as server, dead_hosts(server.port) as dead:
        script.rows = [row(server, "leader")]
        resolver.names[NAME] = [*dead, "127.0.0.1"]
        yield f"{NAME}:{server.port}"


async def test_a_client_finds_the_host_that_serves(served: str) -> None:
    """Neither a dead host nor another program on one of them is in its way."""
    async with Client(served) as client:
        await client.kv.put("a", "1")


def test_a_blocking_client_finds_the_host_that_serves(served: str) -> None:
    """It has the same connections."""
    with SyncClient(served) as client:
        client.kv.put("a", "1")


def test_a_command_finds_the_host_that_serves(served: str) -> None:
    """It has one connection, and no event loop."""
    with OneServerClient(served) as client:
        assert client.call("status") == {"op": "status"}


async def test_a_server_finds_another_by_name(resolver: Resolver) -> None:
    """Links try each address, and a host that is mute costs them a moment."""
    async with Server("s1") as one, Server("s2") as two:
        with dead_hosts(port_of(two.address)) as dead:
            resolver.names[NAME] = [*dead, "127.0.0.1"]
            name = f"{NAME}:{port_of(two.address)}"
            await until(lambda: one.tell(name) and two.frames, "a frame arrives")
        assert not one.dead


async def test_a_server_that_moves_is_found_by_its_name(resolver: Resolver) -> None:
    """As a container does, which comes back with another address."""
    port = free_port()
    name = f"{NAME}:{port}"
    resolver.names[NAME] = ["127.0.0.1"]
    async with Server("s1") as one:
        async with Server("s2", bind=f"127.0.0.1:{port}") as two:
            await until(lambda: one.tell(name) and two.frames, "the link is up")
        resolver.names[NAME] = [REFUSING]
        await until(lambda: one.dead, "its end is noticed")
        async with Server("s2", bind=f"{REFUSING}:{port}") as two:
            await until(lambda: one.tell(name) and two.frames, "the link is up again")


def test_a_name_is_refused_only_by_all_its_hosts(resolver: Resolver) -> None:
    """One that is silent may live behind a bad network."""
    port = free_port()
    resolver.names[NAME] = ["127.0.0.1", REFUSING]
    assert probe(Address(NAME, port), 5.0) == NoAnswer("connection refused", is_refused=True)

    with dead_hosts(port):
        resolver.names[NAME] = [REFUSING, SILENT]
        assert probe(Address(NAME, port), 0.1) == NoAnswer("no answer within 0.1 s")


@pytest.mark.parametrize("host", ["app..test", "x" * 64 + ".test"], ids=["empty", "long"])
def test_a_name_with_an_impossible_label_fails_like_an_unknown_name(host):
    assert probe(Address(host, 1), 1) == NoAnswer("it is not a valid host name")
    with pytest.raises(OSError, match="not a valid host name"):
        resolved(Address(host, 1))
