"""A server inside a program: what the program may do wrong with it."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

import pytest

from actors.server import node as node_module
from quorate import KeyValue, Node, NodeConfig, OutcomeUnknown, Unreachable
from storage.kv.messages.protocol import put
from tests.ports import free_ports
from tests.support.command import run
from tests.support.waiting import DEADLINE_S, PERIOD_S
from transport.address import parse_address
from transport.errors import QuorateError
from transport.links.port import why_not_free

pytestmark = pytest.mark.cluster


async def test_a_node_that_does_not_run(tmp_path: Path) -> None:
    """Before its start and after its end a request was certainly not carried out; stopping does no harm."""
    node = Node(NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{free_ports(1)}", http="off"))
    with pytest.raises(Unreachable, match="is not running"):
        await node.propose(put("a", b"1"))
    await node.stop()
    await node.start()
    try:
        with pytest.raises(RuntimeError, match="already running"):
            await node.start()
        await node.propose(put("a", b"1"))
    finally:
        await node.stop()
    await node.stop()

    with pytest.raises(Unreachable, match="is not running"):
        await node.read(b"")


@pytest.mark.parametrize("step", ["import_rest", "import_http"])
async def test_a_node_that_is_stopped_while_it_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """Its start ends with one line, and starts nothing behind the stop; the next one is as any other."""
    address = f"127.0.0.1:{free_ports(1)}"
    node = Node(NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{free_ports(1)}", http=address))
    under_way, go_on = threading.Event(), threading.Event()
    imports = getattr(node_module, step)

    def slowly() -> object:
        under_way.set()
        go_on.wait(DEADLINE_S)
        return imports()

    with monkeypatch.context() as patch:
        patch.setattr(node_module, step, slowly)
        starting = asyncio.ensure_future(node.start())
        await asyncio.to_thread(under_way.wait, DEADLINE_S)
        stopping = asyncio.ensure_future(node.stop())
        await asyncio.sleep(0)
        go_on.set()
        with pytest.raises(RuntimeError, match="already running or starting"):
            await node.start()
        with pytest.raises(QuorateError, match="stopped while it was starting"):
            await starting
        await stopping

    assert why_not_free(parse_address(address)) is None
    async with node:
        await node.propose(put("a", b"1"))


async def test_a_node_is_not_ready_before_all_its_ports_listen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may lead long before that, and a script that has waited for `health --ready` goes on to HTTP or etcd's API."""
    bind, http, etcd = (f"127.0.0.1:{free_ports(1)}" for _ in range(3))
    node = Node(NodeConfig(tmp_path / "data", bind=bind, http=http, etcd=etcd))
    under_way, go_on = threading.Event(), threading.Event()
    imports = node_module.import_etcd

    def slowly() -> object:
        under_way.set()
        go_on.wait(DEADLINE_S)
        return imports()

    async def failed_checks() -> list[str]:
        return [check["name"] for check in (await node.health())["checks"] if not check["ok"]]

    monkeypatch.setattr(node_module, "import_etcd", slowly)
    starting = asyncio.ensure_future(node.start())
    try:
        await asyncio.to_thread(under_way.wait, DEADLINE_S)
        async with asyncio.timeout(DEADLINE_S):
            while set(await failed_checks()) - {"started"}:  # noqa: ASYNC110
                await asyncio.sleep(PERIOD_S)
        waiting = await node.health()
        go_on.set()
        await starting

        assert (waiting["healthy"], waiting["ready"]) == (True, False)
        assert "started" not in await failed_checks()
    finally:
        go_on.set()
        await asyncio.wait([starting])
        await node.stop()


async def test_one_clients_pool_leaves_room_for_the_connection_of_another(tmp_path: Path) -> None:
    """The server accepts none of them meanwhile.  Where its queue was full, a client waited for a second."""
    bind, http, etcd = (f"127.0.0.1:{free_ports(1)}" for _ in range(3))
    async with Node(NodeConfig(tmp_path / "data", bind=bind, http=http, etcd=etcd)):
        for address in map(parse_address, (http, etcd)):
            with ExitStack() as pool:
                for _ in range(120):
                    last = pool.enter_context(socket.create_connection((address.host, address.port), timeout=5))

                assert last.getpeername()[1] == address.port


async def test_a_node_that_is_stopped_before_it_has_an_address(tmp_path: Path) -> None:
    """Nobody has cancelled the task that waits for its start, so that is not what it is told."""
    node = Node(NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{free_ports(1)}", http="off"))
    starting = asyncio.ensure_future(node.start())
    await asyncio.sleep(0.0)
    await asyncio.sleep(0.0)

    await node.stop()

    with pytest.raises(QuorateError, match="stopped while it was starting"):
        await starting


async def test_a_node_that_has_given_up(tmp_path: Path) -> None:
    """Whatever is asked of it from then on ends with why, not with the advice to try again: only a new start helps."""
    node = Node(NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{free_ports(1)}", http="off"))
    await node.start()
    try:
        await node.propose(put("a", b"1"))
        (tmp_path / "data" / "raft.db").unlink()
        with pytest.raises(OutcomeUnknown):
            await node.propose(put("a", b"2"), timeout_s=1.0)
        assert await node.wait() == 70

        for request in (node.propose(put("a", b"3")), node.read(b""), node.read_stale(b"")):
            with pytest.raises(Unreachable, match=r"this node gave up: .*raft\.db was removed or replaced"):
                await request
    finally:
        await node.stop()


async def test_the_store_of_a_node(tmp_path: Path) -> None:
    """A node without a state machine of its own has the key-value store, used without a connection."""
    async with Node(NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{free_ports(1)}", http="off")) as node:
        kv = KeyValue(node)
        await kv.put("a", "1")
        found = await kv.get("a")
        assert found is not None
        assert (found.value, (await kv.get_stale("a")).answer) == (b"1", found)
        with pytest.raises(TypeError, match="watching needs a client"):
            await kv.watch("a")


def test_settings_as_programs_write_them() -> None:
    """A folder is a text as well as a path, and one peer needs no list."""
    config = NodeConfig("data", peers="127.0.0.1:7946", key_file="key")

    assert config == NodeConfig(Path("data"), peers=("127.0.0.1:7946",), key_file=Path("key"))


class Visitors:
    """Counts its commands, and writes its snapshot as one would without a thought of what comes meanwhile."""

    def __init__(self) -> None:
        self.names: list[bytes] = []

    def apply(self, command: bytes) -> bytes:
        self.names.append(command)
        return b""

    def read(self, query: bytes) -> bytes:
        return b"%d" % len(self.names)

    def snapshot(self) -> Iterable[bytes]:
        return self.names

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.names = list(chunks)


class Yielding(Visitors):
    """The same with `yield`: its method begins when the first chunk is taken."""

    def snapshot(self) -> Iterable[bytes]:
        yield from self.names


@pytest.mark.slow
@pytest.mark.parametrize("machine", [Visitors, Yielding])
async def test_commands_that_come_while_a_snapshot_is_saved_count_once(tmp_path: Path, machine: type[Visitors]) -> None:
    """However `snapshot` is written: after a restart nothing is applied again that the snapshot holds."""
    config = NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{free_ports(1)}", http="off")
    async with Node(config, machine) as node:
        await asyncio.gather(*(node.propose(b"early") for _ in range(100)))
        count = 100
        saving = asyncio.create_task(asyncio.to_thread(run, "raft", "snapshot", "--address", config.bind))
        while not saving.done():
            await node.propose(b"late")
            count += 1
        assert saving.result().code == 0
        assert await node.read(b"", timeout_s=DEADLINE_S) == b"%d" % count

    async with Node(config, machine) as node:
        assert await node.read(b"", timeout_s=DEADLINE_S) == b"%d" % count


async def test_a_new_start_forgets_that_the_name_was_taken(tmp_path: Path) -> None:
    """Otherwise `wait` would raise the old error, and `stop` would skip the handover and the final backup."""
    node = Node(NodeConfig(tmp_path / "data", bind=f"127.0.0.1:{free_ports(1)}", http="off"))
    async with node:
        node._fail(QuorateError("the name is taken"))
        with pytest.raises(QuorateError, match="the name is taken"):
            await node.wait()

    async with node:
        node.request_stop()
        assert await node.wait() == 0
