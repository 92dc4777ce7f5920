"""A program's own state machine runs out of memory, hangs, exits, is reused, or cannot make a snapshot."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import pytest

from actors.runtime import stalls
from quorate import Client, ClientError, Node, NodeConfig
from tests.cluster.fakes import Fragile, Words
from tests.ports import free_ports
from tests.support.cluster import Cluster
from tests.support.waiting import DEADLINE_S, wait_until
from tests.unit.project.sources import ROOT
from transport.errors import QuorateError

pytestmark = pytest.mark.cluster


@pytest.fixture
def config(tmp_path: Path) -> NodeConfig:
    """Of a lone server."""
    return NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{free_ports(1)}", http="off")


@pytest.fixture
def cause(tmp_path: Path) -> Path:
    """The file that makes `Fragile` fail."""
    (tmp_path / "cause").touch()
    return tmp_path / "cause"


async def until_it_says(text: str, ask: Callable[[], Awaitable[object]]) -> None:
    """Wait for an answer with this text."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            if text in str(await ask()):
                return
            await asyncio.sleep(0.02)


@pytest.mark.slow
async def test_a_server_waits_out_a_shortage_and_applies_the_command_once(config: NodeConfig, cause: Path) -> None:
    """Meanwhile it is unhealthy, and shows the state before the entry."""
    async with Node(config, Fragile) as node, Client(config.bind, timeout_s=DEADLINE_S) as client:
        await client.propose(b"one")
        second = asyncio.ensure_future(client.propose(b"two " + bytes(cause)))
        await until_it_says("'name': 'apply', 'ok': False", node.health)
        await until_it_says("b'one'", lambda: client.read_stale(b""))
        await asyncio.to_thread(cause.unlink)

        assert await second == b"kept"
        assert await client.read(b"") == b"one two"
        await until_it_says("'healthy': True", node.health)
        assert "MemoryError" in str((await node.health())["warnings"])


async def test_a_reused_object_gets_each_command_once(config: NodeConfig) -> None:
    """Across a restart of the raft actor, and of the node."""
    words = Words()
    async with Node(config, lambda: words) as node, Client(config.bind, timeout_s=DEADLINE_S) as client:
        await client.propose(b"one")
        node.system.kill("raft", 1)
        await client.propose(b"two")
        assert words.words == [b"one", b"two"]
    async with Node(config, lambda: words) as node:
        assert await node.read(b"") == b"one two"


async def test_a_reused_object_that_cannot_be_emptied_is_refused(config: NodeConfig) -> None:
    """Its `restore` adds to what is there."""

    class Adding(Words):
        def restore(self, chunks: Iterable[bytes]) -> None:
            self.words += b"".join(chunks).split()

    words = Adding()
    async with Node(config, lambda: words) as node:
        await node.propose(b"one")
    with pytest.raises(QuorateError, match="create a new object each time"):
        await Node(config, lambda: words).start()


async def test_after_a_clean_stop_new_rules_leave_old_commands_alone(
    config: NodeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stop has made a snapshot; one before the first command makes none."""
    async with Node(config, Words) as node:
        await node.read(b"")
    async with Node(config, Words) as node:
        await node.propose(b"one")
    monkeypatch.setattr(Words, "apply", lambda *_: b"refused")
    async with Node(config, Words) as node:
        assert await node.read(b"") == b"one"


async def test_health_warns_while_snapshots_fail(config: NodeConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Here the only chunk is too large."""
    async with Node(config, Words) as node, Client(config.bind) as client:
        await node.propose(b"x" * 300_000)
        await asyncio.gather(client.call("raft.snapshot"), return_exceptions=True)
        assert "snapshots are failing" in str((await node.health())["warnings"])

        monkeypatch.setattr(Words, "snapshot", lambda _: [b"small"])
        await client.call("raft.snapshot")
        assert "snapshots" not in str((await node.health())["warnings"])


@pytest.mark.slow
async def test_code_that_blocks_the_loop_is_named(
    config: NodeConfig, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In the log at once, and in `health` afterwards."""
    async with Node(config, Words) as node:
        monkeypatch.setattr(stalls, "BLOCKED_S", 0.5)
        wait_until("the block is noticed", node.system.loop_warnings)

        assert "in test_code_that_blocks_the_loop_is_named" in caplog.text
        assert "the event loop was blocked" in str((await node.health())["warnings"])


@pytest.mark.long
@pytest.mark.parametrize("word", ["exit", "crash", "hang"])
def test_a_command_that_stops_the_process_is_named(
    cluster: Cluster, cause: Path, word: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A repaired class gets past it."""
    monkeypatch.chdir(ROOT)
    server = cluster.add("--app", "tests.cluster.fakes:Fragile")
    server.start()
    cluster.agree()
    with server.client() as client, pytest.raises(ClientError):
        client.propose(f"{word} {cause}".encode(), timeout_s=3)
    if word != "crash":
        server.wait_log(r"state machine .* entry \d+.*Change the class")
    if word == "hang":
        server.kill()
    server.wait_exit()

    cause.unlink()
    server.start()
    cluster.agree()

    if word != "exit":  # an exit was named when it happened, and the server's stop may clear the hint
        server.wait_log(r"the previous run stopped while the state machine was applying entry \d+")
    with server.client(DEADLINE_S) as client:
        assert client.read(b"") == word.encode()


@pytest.mark.long
def test_a_command_for_which_no_server_has_memory_ends_none(
    cluster: Cluster, cause: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All go on by themselves once there is enough."""
    monkeypatch.chdir(ROOT)
    for _ in range(3):
        cluster.add("--app", "tests.cluster.fakes:Fragile").start()
    cluster.agree()
    with cluster.leader().client() as client, pytest.raises(ClientError):
        client.propose(b"large " + bytes(cause), timeout_s=3)
    # The third may lead. It cannot commit while the others pause, so it does not get to the entry again.
    wait_until(
        "a majority pauses",
        lambda: sum("tries the entry again in 4 s" in server.log_text() for server in cluster.servers) >= 2,
    )

    cause.unlink()

    for server in cluster.servers:
        with server.client(DEADLINE_S) as client:
            assert client.read(b"") == b"large"
        wait_until("it is healthy", lambda server=server: server.ask("health")["healthy"])  # type: ignore[misc]
