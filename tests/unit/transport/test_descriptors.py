"""Too few file descriptors for what is asked: one clear error, whatever the number, and never the end of the program.

libzmq aborts the process when it finds none for its threads, so each attempt is made in a process of its own.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.ports import free_ports
from tests.unit.transport.client.fakes import FakeServer, ok

PROGRAM = """
import asyncio, os, resource, sys, traceback
from pathlib import Path
from quorate import Client, Node, NodeConfig, SyncClient

what, address, directory, first, last = sys.argv[1:]
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))

def leave(free):
    held = []
    while True:
        try:
            held.append(os.open("/dev/null", os.O_RDONLY))
        except OSError:
            break
    for _ in range(free):
        os.close(held.pop())

def sync(free):
    leave(free)
    with SyncClient(address, timeout_s=20) as client:
        client.status()

async def client(free):
    leave(free)
    async with Client(address, timeout_s=20) as client:
        await client.call("status")

async def node(free):
    leave(free)
    async with Node(NodeConfig(data_dir=Path(directory) / str(free), bind=address)):
        pass

def attempt(free):
    try:
        sync(free) if what == "sync" else asyncio.run({"client": client, "node": node}[what](free))
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return "ok"

for free in range(int(first), int(last) + 1):
    child = os.fork()
    if not child:
        try:
            said = attempt(free)
        except BaseException:
            said = "broken"
        os.write(1, f"{free} {said}\\n".encode())
        os._exit(0)
    _, status = os.waitpid(child, 0)
    if status:
        print(free, "ended by signal", status, flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("what", "error", "needed", "last"),
    [("sync", "Unreachable", 12, 16), ("client", "Unreachable", 9, 16), ("node", "DescriptorsError", 64, 64)],
)
def test_too_few_file_descriptors(tmp_path: Path, what: str, error: str, needed: int, last: int) -> None:
    """From none on up to enough."""
    with FakeServer(lambda request: ok(request, [] if request.op == "members" else {})) as server:
        address = f"127.0.0.1:{free_ports(2)}" if what == "node" else server.address
        run = subprocess.run(
            [sys.executable, "-c", PROGRAM, what, address, str(tmp_path), "0", str(last)],
            capture_output=True,
            text=True,
            timeout=240,
            check=True,
        )
    said = dict(line.split(" ", 1) for line in run.stdout.splitlines())
    for free in range(last + 1):
        if free >= needed:
            assert said[str(free)] == "ok", free
        else:
            assert said[str(free)].startswith(f"{error}: a "), free
            assert f"needs {needed} file descriptors, but there is only room for {free} " in said[str(free)]
