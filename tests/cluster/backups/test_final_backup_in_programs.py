"""The final backup of a server inside a program, with a state machine of its own, and of the server of `hosted`."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import pytest

from quorate import Node, NodeConfig, QuorateError, hosted
from tests.ports import free_ports
from tests.support.hosting import Host
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.cluster


class Counter:
    """Counts its commands."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, command: bytes) -> bytes:
        """Count."""
        self.count += 1
        return self.read(b"")

    def read(self, query: bytes) -> bytes:
        """The count."""
        return b"%d" % self.count

    def snapshot(self) -> Iterable[bytes]:
        """The count."""
        return [self.read(b"")]

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Take a count."""
        self.count = int(b"".join(chunks))


def node_in(data_dir: Path, target: Path) -> Node:
    """A lone server with a counter."""
    bind = f"127.0.0.1:{free_ports(1)}"
    return Node(NodeConfig(data_dir, bind=bind, http="off", backup_to=str(target), stop_timeout=30), Counter)


async def test_a_program_s_own_state_comes_back_with_every_acknowledged_command(tmp_path: Path) -> None:
    """The program goes on proposing while its node stops."""
    (target := tmp_path / "backups").mkdir()

    async with node_in(tmp_path / "old", target) as old:
        counts = [int(await old.propose(b"", timeout_s=DEADLINE_S))]
        calls = [asyncio.create_task(old.propose(b"")) for _ in range(50)]
        await asyncio.sleep(0)
        assert await old.stop() == 0
    for call in calls:
        with suppress(QuorateError):
            counts.append(int(await call))

    async with node_in(tmp_path / "new", target) as new:
        assert int(await new.read(b"", timeout_s=DEADLINE_S)) == max(counts)


@pytest.mark.slow
async def test_the_server_of_hosted_makes_a_final_backup_after_its_last_worker(tmp_path: Path) -> None:
    """A new host with an empty disk has the last write."""
    (target := tmp_path / "backups").mkdir()
    old, new = Host(tmp_path / "old"), Host(tmp_path / "new")

    def backed_up(host: Host) -> NodeConfig:
        return NodeConfig(host.data_dir, bind=host.address, http="off", backup_to=str(target), stop_timeout=30)

    async with hosted(backed_up(old), timeout_s=DEADLINE_S) as client:
        await client.kv.put("seat", "ann")
    wait_until("the server has exited", lambda: not old.has_server())
    assert len([*target.glob("*-final.backup")]) == 1

    async with hosted(backed_up(new), timeout_s=DEADLINE_S) as client:
        assert await client.kv.get("seat") is not None
    wait_until("the server has exited", lambda: not new.has_server())
