"""Programs that fork workers beside a node or a client: neither has anything of the other's."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from quorate import KeyValue, Node, NodeConfig
from tests.ports import free_ports
from tests.support.cluster import Cluster
from tests.support.command import environment
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster

BEGINNING = """
import asyncio, os, sys, time
from quorate import Client, KeyValue, Node, NodeConfig, SyncClient, Unreachable

def node():
    folder, port = sys.argv[1], int(sys.argv[2])
    return Node(NodeConfig(
        folder, bind=f"127.0.0.1:{port}", http=f"127.0.0.1:{port + 1}", monitor_port=port + 2
    ), etcd=f"127.0.0.1:{port + 5}")

def fork(work):
    child = os.fork()
    if not child:
        work()
        os._exit(0)
    return child
"""

STARTS_AGAIN = """
async def main():
    async with node() as first:
        await KeyValue(first).put("a", "1")
        print(fork(lambda: time.sleep(60)), flush=True)
    async with node() as second:
        await KeyValue(second).put("a", "2")
        print("started again", flush=True)
        os.kill(os.getpid(), 9)

asyncio.run(main())
"""

CLIENTS = """
async def write(client, who):
    async with client:
        for number in range(30):
            await client.kv.put(f"{who}/{number}", "x")

async def opened(client):
    async with client:
        await client.kv.put("a", "1")

address = f"127.0.0.1:{sys.argv[2]}"
client, blocking = Client(address), SyncClient(address)
asyncio.run(opened(client))
blocking.kv.put("b", "1")

def work(who):
    blocking.kv.put(f"{who}/blocking", "x")
    asyncio.run(write(client, who))

def work_and_fork(who):
    work(who)
    assert os.waitpid(fork(lambda: work(f"{who}/child")), 0)[1] == 0

children = [fork(lambda who=who: work_and_fork(who)) for who in ("one", "two")]
work("parent")
for child in children:
    assert os.waitpid(child, 0)[1] == 0
blocking.close()
"""

CONNECTIONS = """
import contextlib, json, socket, stat

def tcp():
    \"""Of each TCP socket: who is at its ends, and whether the kernel notices that the other host is gone.\"""
    found = []
    for name in os.listdir("/dev/fd"):
        try:
            if not stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                continue
        except OSError:
            continue
        with socket.socket(fileno=os.dup(int(name))) as one:
            if one.family == socket.AF_INET and one.type == socket.SOCK_STREAM:
                ends = [one.getsockname()[1], 0]
                with contextlib.suppress(OSError):  # it listens
                    ends[1] = one.getpeername()[1]
                found.append([*ends, one.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)])
    return found

async def main():
    port, peer = int(sys.argv[2]), f"127.0.0.1:{sys.argv[3]}"
    config = NodeConfig(sys.argv[1], bind=f"127.0.0.1:{port}", http=f"127.0.0.1:{port + 1}", peers=[peer])
    async with Node(config), Client(peer) as client:
        blocking = SyncClient(f"127.0.0.1:{sys.argv[2]}")
        await asyncio.to_thread(blocking.kv.put, "a", "1")
        await client.kv.put("b", "1")
        print(json.dumps(tcp()), flush=True)
        fork(lambda: print(json.dumps(tcp()), flush=True))
        os.wait()
        os.kill(os.getpid(), 9)

asyncio.run(main())
"""


@contextmanager
def running(program: str, *arguments: object) -> Iterator[subprocess.Popen[str]]:
    """A program of the user's, and the end of all that it has forked."""
    command = [sys.executable, "-c", BEGINNING + program, *map(str, arguments)]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, env=environment(), text=True, start_new_session=True
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


async def value_of(folder: Path, port: int, key: str) -> bytes | None:
    """What a server started on the directory has."""
    async with Node(NodeConfig(folder, bind=f"127.0.0.1:{port}", http=f"127.0.0.1:{port + 1}")) as node:
        found = await KeyValue(node).get(key)
    return found.value if found else None


@pytest.mark.slow
async def test_a_node_starts_again_beside_workers_of_before(tmp_path: Path) -> None:
    """In the same program, and in another one when that was killed: the worker has neither lock nor ports."""
    port = free_ports(6)
    with running(STARTS_AGAIN, tmp_path, port) as program:
        assert program.stdout is not None
        worker = int(program.stdout.readline())
        assert program.stdout.readline() == "started again\n"
        program.wait()

        assert await value_of(tmp_path, port, "a") == b"2"
        os.kill(worker, 0)  # it lives


def test_clients_made_before_the_fork_serve_everybody(cluster: Cluster) -> None:
    """Each process gets a connection and a session of its own: no command is taken for another's."""
    server = cluster.add()
    server.start()
    server.wait_role("leader")

    with running(CLIENTS, "unused", server.port) as program:
        assert program.wait(DEADLINE_S) == 0

    writers = ("one", "one/child", "two", "two/child", "parent")
    expected = {f"{who}/{what}" for who in writers for what in [*range(30), "blocking"]}
    assert set(server.state()) == expected | {"a", "b"}


def test_every_connection_is_known_to_a_fork_and_watched_by_the_kernel(cluster: Cluster) -> None:
    """Those of a server and of clients, made and accepted: a child has none, and a host that is gone is noticed."""
    other = cluster.add()
    other.start()
    port = free_ports(6)

    with running(CONNECTIONS, cluster.folder / "node", port, other.port) as program:
        said, _ = program.communicate()

    of_parent, of_child = map(json.loads, said.splitlines())
    ours, theirs = {port}, {port, other.port}
    connections = [(here, there, watched) for here, there, watched in of_parent if there]
    assert {here for here, _, _ in connections} & ours, "accepted"
    assert {there for _, there, _ in connections} >= theirs, "made"
    assert [ends for ends in connections if not ends[2] and {ends[0], ends[1]} & theirs] == []
    assert of_child == []
