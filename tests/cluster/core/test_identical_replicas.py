"""Real servers that know one DNS name, which gives several loopback addresses, found one cluster."""

from __future__ import annotations

import asyncio
import socket
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from quorate import Node, NodeConfig, QuorateError
from tests.ports import free_ports
from transport import own_address

pytestmark = pytest.mark.cluster

NAME = "app.internal"


@pytest.fixture
def records(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The hosts that the name gives."""
    hosts: list[str] = []
    resolve = socket.getaddrinfo

    def getaddrinfo(host: str, *args: Any, **options: Any) -> list[Any]:
        return [found for one in ([*hosts] if host == NAME else [host]) for found in resolve(one, *args, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return hosts


async def quorum_says(node: Node, text: str) -> None:
    """Wait until the server's health holds this text."""
    while text not in str((await node.health())["checks"]):  # noqa: ASYNC110
        await asyncio.sleep(0.05)


async def all_ready(nodes: list[Node]) -> None:
    """Wait until a load balancer would use every server."""
    while not all([(await node.health())["ready"] for node in nodes]):  # noqa: ASYNC110
        await asyncio.sleep(0.05)


@pytest.mark.slow
@pytest.mark.parametrize("has_target", [False, True])
def test_five_replicas_found_one_cluster_once_a_dead_address_has_left_the_name(
    tmp_path: Path, records: list[str], has_target: bool
) -> None:
    """Three are expected. Until then `health` names the address."""
    port = free_ports(1)
    *hosts, dead = records[:] = [f"127.0.0.{last}" for last in range(2, 8)]
    (tmp_path / "backups").mkdir()

    def replica(host: str) -> Node:
        settings: dict[str, Any] = {"backup_to": tmp_path / "backups"} if has_target else {}
        peers = (f"{NAME}:{port}",)
        return Node(
            NodeConfig(tmp_path / host, host, f"{host}:{port}", peers=peers, bootstrap_expect=3, http="off", **settings)
        )

    async def story() -> set[str]:
        async with asyncio.timeout(90), AsyncExitStack() as stack:
            nodes = [await stack.enter_async_context(replica(host)) for host in hosts]
            await quorum_says(nodes[0], f"{NAME}:{port} at {dead}:{port}: no answer yet")
            records.remove(dead)
            await all_ready(nodes)
            return {node.identity.cluster_id for node in nodes}

    assert len(asyncio.run(story())) == 1


def test_a_stop_ends_the_wait_for_an_address(
    tmp_path: Path, records: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host has two addresses, and the name gives none yet."""
    monkeypatch.setattr(own_address, "own_hosts", lambda _bind: ["10.0.0.1", "10.9.0.1"])
    node = Node(NodeConfig(tmp_path, bind="0.0.0.0:7946", peers=(f"{NAME}:7946",), insecure_port=True))

    async def story() -> None:
        start = asyncio.create_task(node.start())
        await asyncio.sleep(0)
        node.request_stop()
        await start

    with pytest.raises(QuorateError, match="stopped while it was starting"):
        asyncio.run(story())
