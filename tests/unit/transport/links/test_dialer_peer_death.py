"""Evidence of death, and coming back: what the links notice when a peer's process goes, stalls or returns."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys

import pytest

from tests.support.resolver import Resolver
from tests.support.slow_way import PART_BYTES, slow_way
from tests.unit.transport.links.harness import RawPeer, Server, free_port, header, until
from transport.limits import LinkLimits
from transport.links import dialer
from transport.wire import pack

PEER = """
import sys, zmq
router = zmq.Context().socket(zmq.ROUTER)
router.bind(sys.argv[1])
print("ready", flush=True)
while True:
    router.recv_multipart()
"""


async def _start_peer(address: str) -> asyncio.subprocess.Process:
    """A process that takes frames at an address."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", PEER, f"tcp://{address}", stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    assert await process.stdout.readline() == b"ready\n"
    return process


async def _kill(process: asyncio.subprocess.Process) -> None:
    process.send_signal(signal.SIGKILL)
    await process.wait()
    # Closes the pipe now rather than in a later test.
    process._transport.close()  # type: ignore[attr-defined]


async def test_a_killed_process_is_reported_at_once() -> None:
    """After a SIGKILL the refused connection is the evidence; ZeroMQ alone would retry for ever and say nothing."""
    address = f"127.0.0.1:{free_port()}"
    process = await _start_peer(address)
    never = LinkLimits(reconnect_ms=60_000, reconnect_max_ms=60_000, heartbeat_ms=60_000, heartbeat_timeout_ms=60_000)
    async with Server(limits=never) as server:
        await until(lambda: server.tell(address) and server.link(address)["state"] == "up", "the link is up")
        await _kill(process)
        await until(lambda: server.dead, "the death is reported")

        assert server.dead == [(address, "connection refused")]
        assert not server.tell(address)
        assert server.links.why_down(address) == "connection refused"


async def test_an_address_nobody_listens_on_is_reported() -> None:
    """Dialling a dead server is evidence too: gossip need not wait for its probe to time out."""
    address = f"127.0.0.1:{free_port()}"
    async with Server() as server:
        assert server.tell(address)
        await until(lambda: server.dead, "the refusal is reported")

        assert server.dead == [(address, "connection refused")]
        assert not server.tell(address)
        assert server.dropped("held too long") == 1


@pytest.mark.slow
async def test_a_stopped_process_is_not_reported_dead() -> None:
    """A process that does not answer may come back: only heartbeats cut the link, and nothing is claimed."""
    address = f"127.0.0.1:{free_port()}"
    process = await _start_peer(address)
    limits = LinkLimits(heartbeat_ms=100, heartbeat_timeout_ms=300)
    async with Server(limits=limits) as server:

        def state() -> str:
            return str(server.link(address, "urgent")["state"])

        await until(lambda: server.tell(address, urgent=True) and state() == "up", "the link is up")
        process.send_signal(signal.SIGSTOP)
        await until(lambda: state() == "down", "the silence is noticed")
        await until(lambda: server.links.why_down(address), "a reason is looked for")
        assert not server.dead

        process.send_signal(signal.SIGCONT)
        await until(lambda: state() == "up", "the link comes back by itself")
        assert server.tell(address, urgent=True)
        await _kill(process)


@pytest.mark.slow
async def test_a_large_frame_may_take_longer_than_a_silence() -> None:
    """On a slow link a megabyte is on its way for seconds: cut off in the middle, it would never arrive."""
    # No probe: its thread may connect at any time, and would count as a new link.
    limits = LinkLimits(heartbeat_ms=200, heartbeat_timeout_ms=1_000, dial_probe_s=3_600)
    async with Server("s1", limits=limits) as one, Server("s2") as two, slow_way(two.address) as way:
        await until(lambda: one.tell(way.address) and two.frames, "the link is up")
        way.pause_s = 0.04
        large = bytes(60 * PART_BYTES)
        assert one.tell(way.address, large)

        await until(lambda: two.bodies[-1] == large, "it arrives")

        assert way.connections == 1


async def test_a_peer_that_comes_back_is_dialled_when_it_is_heard() -> None:
    """A restarted server speaks first; answering it must not wait for ZeroMQ's back-off."""
    limits = LinkLimits(reconnect_ms=60_000, reconnect_max_ms=60_000)
    async with Server("s1", limits=limits) as one:
        bind = f"127.0.0.1:{free_port()}"
        async with Server("s2", bind=bind) as two:
            one.tell(two)
            await until(lambda: two.frames, "the link is up")
        await until(lambda: one.dead, "the end is noticed")
        assert not one.tell(bind)

        async with Server("s2", bind=bind) as two:
            await until(lambda: two.tell(one, b"I am back") and one.frames, "the returned server is heard")
            await until(lambda: two.tell(one) and one.tell(two, b"welcome") and two.frames, "and answered")


async def test_a_cut_link_gives_no_evidence() -> None:
    """Behind a cut a refused connection could not have been seen: the fault hook hides it."""
    address = f"127.0.0.1:{free_port()}"
    process = await _start_peer(address)
    async with Server() as server:
        await until(lambda: server.tell(address) and server.link(address)["state"] == "up", "the link is up")
        await until(lambda: not server.links._dialer._probes, "the probe of a slow handshake has ended")
        server.links.cut(address, inbound=True, outbound=False)
        await _kill(process)
        await until(lambda: server.link(address)["state"] == "down", "the link is down")
        assert not server.links._dialer._probes
        assert not server.dead


@pytest.mark.slow
async def test_a_port_that_is_no_server_has_a_reason_in_words() -> None:
    """Something listens, but no handshake comes through: said in words, and never as a death."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        async with Server(limits=LinkLimits(hold_s=0.2)) as server:
            server.tell(address)
            await until(lambda: server.links.why_down(address), "a reason is found")
            assert "not a Quorate server" in server.links.why_down(address)
            assert server.no_link == [(address, server.links.why_down(address))]
            await until(lambda: server.link(address)["state"] == "down", "frames are not held for ever")
            assert not server.dead


async def test_a_peer_that_speaks_and_cannot_be_reached_is_told_from_a_dead_one() -> None:
    """It advertises a wrong address, or a firewall is on the way."""
    now = [0.0]
    address = f"127.0.0.1:{free_port()}"
    async with Server(clock=lambda: now[0]) as one:
        one.tell(address)
        await until(lambda: one.dead, "its port refuses")
        assert not one.no_link
        with RawPeer(one.address) as peer:
            for count in (1, 2):
                now[0] += 10
                one.frames.clear()
                peer.send(pack(header(address=address, sequence=count), b""))
                await until(lambda: one.frames, "it is heard")

            await until(lambda: one.no_link, "a reason is found")
        assert "it reaches this server, but cannot be reached" in one.links.why_down(address)


async def test_a_way_that_loses_large_packets_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel ends the connection on which they wait, again and again, and heartbeats pass beside it."""
    monkeypatch.setattr(dialer, "_BOTH_END_S", 0.01)
    monkeypatch.setattr(dialer, "BROKEN_AFTER_S", 0.0)
    async with Server("s1") as one, Server("s2") as two:
        one.tell(two, urgent=True)
        one.tell(two)
        await until(lambda: len(two.frames) == 2, "both links are up")

        one.links._dialer._links[two.address, False].route.disconnect()

        await until(lambda: one.dropped("large packets lost"), "it is said")
        assert one.broken == [two.address]


async def test_a_name_that_is_not_known_is_reported_in_words(monkeypatch: pytest.MonkeyPatch) -> None:
    """An actor that waits for an answer from there can say so, and nobody is thought dead."""

    Resolver(monkeypatch).names["no-such-host.invalid"] = []
    address = "no-such-host.invalid:1"
    async with Server() as server:
        server.tell(address)
        await until(lambda: server.no_link, "a reason is reported")

        assert server.no_link == [(address, "Name or service not known")]
        assert not server.dead


async def test_closing_leaves_nothing_behind() -> None:
    """Sockets, readers, probes and file descriptors are gone after a close, whatever state the links were in."""
    before = _descriptors()
    for _ in range(3):
        async with Server("s1") as one, Server("s2") as two:
            one.tell(two)
            one.tell(f"127.0.0.1:{free_port()}")
            await until(lambda: two.frames, "a link is up")
    assert asyncio.all_tasks() == {asyncio.current_task()} or await _tasks_end()
    assert _descriptors() <= before


async def _tasks_end() -> bool:
    await until(lambda: asyncio.all_tasks() == {asyncio.current_task()}, "probes end")
    return True


def _descriptors() -> int:
    """How many are open, apart from the files with which this test run reserves its ports (tests/ports.py)."""
    paths = (os.path.realpath(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd"))
    return sum("quorate-test-ports-" not in path for path in paths)
