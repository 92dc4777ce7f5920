"""A program follows its node: the status, the members, and a state machine with a clock."""

import asyncio

import pytest

from actors.server import node as node_module
from examples.reservations import Reservations
from quorate import Client, Node, NodeConfig, Unreachable
from tests.ports import free_ports
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster


def node_in(folder, name, **settings):
    """A node that does not run yet.  Only the first one votes, so a busy machine causes no election."""
    settings.update(max_voters=1, min_voters=1)
    config = NodeConfig(folder / name, name=name, bind=f"127.0.0.1:{free_ports(1)}", http="off", **settings)
    return Node(config, Reservations)


async def until(watch, holds):
    """The first that a watch tells of which this holds."""
    async with asyncio.timeout(DEADLINE_S):
        while not holds(seen := await anext(watch)):
            pass
    return seen


async def test_a_program_sees_a_server_come_and_go(tmp_path):
    """A watch sees the writes of others, and ends with its node."""
    async with node_in(tmp_path, "a") as first:
        statuses = first.watch_status()
        alone = await until(statuses, lambda status: status.role == "leader" and status.has_quorum)
        assert (alone.name, alone.leader, [member.name for member in alone.members]) == ("a", "a", ["a"])

        async with node_in(tmp_path, "b", peers=[first.config.bind], tags={"zone": "2"}) as second:
            both = await until(statuses, lambda status: len(status.members) == 2)
            assert (both.members[1].address, both.members[1].tags) == (second.config.bind, {"zone": "2"})
            await until(second.watch_status(), lambda status: status.leader)
            seats = second.watch(b"")
            assert await anext(seats) == b""
            async with Client(first.config.bind, timeout_s=DEADLINE_S) as client:
                await client.propose(b"9999999 A7")
            assert await anext(seats) == b"A7"
            waiting = asyncio.ensure_future(anext(seats, "ended"))

        assert await waiting == "ended"
        await until(statuses, lambda status: status.members[1].status != "alive")

    assert [status async for status in statuses] == []
    with pytest.raises(Unreachable, match="is not running"):
        await first.members()


async def test_the_clock_ends_a_reservation_without_a_command_and_wakes_a_watch(tmp_path, monkeypatch):
    """The watch is told at once, not by its next look."""
    monkeypatch.setattr(node_module, "_LOOK_S", 2 * DEADLINE_S)
    async with node_in(tmp_path, "a") as node:
        seats = node.watch(b"")
        assert await anext(seats) == b""
        assert await node.propose(b"300 A7") == b"reserved"
        assert await node.propose(b"9999999 B1") == b"reserved"

        await until(seats, lambda reserved: reserved == b"B1")
