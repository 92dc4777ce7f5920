"""A port where another program listens first, or a server with another key: a dialer gets through later.

ZeroMQ itself never connects again after some of the handshakes that fail, and says nothing.
"""

from __future__ import annotations

import asyncio

import pytest

from tests.ports import free_ports
from tests.unit.transport.client.fakes import OtherProgram
from tests.unit.transport.links.harness import Server, port_of, until
from transport import keys
from transport.keys import ClusterKey, Ring, RotationStage
from transport.limits import LinkLimits

QUICK = LinkLimits(hold_s=0.1)


@pytest.fixture
def key() -> ClusterKey:
    """A cluster's key."""
    return keys.parse(keys.generate().encode(), "generated")


async def given_up(server: Server, address: str) -> None:
    """The server has dialled, has looked why no link comes up, and knows no more to try."""
    server.tell(address)
    await until(lambda: server.links.why_down(address) and not server.links._dialer._probes, "the link is given up")


@pytest.mark.slow
@pytest.mark.parametrize("is_secured", [False, True], ids=["no key", "key"])
async def test_a_server_that_takes_the_place_of_another_program_is_reached(key: ClusterKey, is_secured: bool) -> None:
    """Only this server speaks, so nothing but its own dialling can bring the link up."""
    address = f"127.0.0.1:{free_ports(1)}"
    ring = Ring(key) if is_secured else None
    async with Server(ring=ring, limits=QUICK) as one:
        with OtherProgram(port_of(address)) as program:
            one.tell(address)
            await given_up(one, address)
            assert program.visits
        async with Server("s2", bind=address, ring=ring) as two:
            await until(lambda: one.tell(address, b"hello") and two.frames, "the link comes up")


async def test_a_server_that_ran_without_its_key_for_once_is_reached(key: ClusterKey) -> None:
    """It is restarted with the key, and need not say a word before others reach it."""
    address = f"127.0.0.1:{free_ports(1)}"
    async with Server(key=key, limits=QUICK) as one:
        async with Server("s2", bind=address) as two:
            await given_up(one, address)
            await until(lambda: two.dropped("handshake failed"), "the failed handshake is counted")
        async with Server("s2", bind=address, key=key) as two:
            await until(lambda: one.tell(address, b"hello") and two.frames, "the link comes up")


async def test_a_server_that_knows_neither_key_is_not_dialled_in_a_storm(key: ClusterKey) -> None:
    """During a rotation the other key is tried at once, and then both are tried ever more seldom."""
    address = f"127.0.0.1:{free_ports(1)}"
    new = keys.parse(keys.generate().encode(), "generated")
    with OtherProgram(port_of(address), says=b"") as program:
        async with Server(ring=Ring(key, new, RotationStage.INSTALLED)) as one:
            one.tell(address)
            await until(lambda: program.visits >= 2, "both keys are tried")
            await asyncio.sleep(1)
            assert program.visits < 40


async def test_a_peer_that_is_heard_for_weeks_without_a_link_to_it() -> None:
    """A network that is cut one way: each frame of the peer's arrives, and the next attempt has its longest pause."""
    address = f"127.0.0.1:{free_ports(1)}"
    async with Server(limits=LinkLimits(hold_s=60, reconnect_ms=60_000, reconnect_max_ms=60_000)) as one:
        one.tell(address)
        await until(lambda: one.dead, "nobody is there")
        one.links._dialer._down[address] = 10_000
        async with Server("s2", bind=address) as two:
            await until(lambda: two.tell(one, b"hello") and one.frames, "it is heard")
