"""A server with less memory than the others. Its limit is pretended, which needs no root, and its memory is its own."""

import os
import re
import sys

import pytest

from quorate import SyncClient
from tests.support.waiting import DEADLINE_S

pytestmark = [
    pytest.mark.operating,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a server its memory"),
]

LIMITED = """
import os, runpy, sys, threading, time
from transport.system import memory

limit = int(sys.argv.pop(1)) << 20

def kill_at_the_limit():
    while memory.anonymous_bytes() <= limit:
        time.sleep(0.005)
    os.kill(os.getpid(), 9)

memory._limits = lambda _: [memory.MemoryUse(memory.anonymous_bytes(), limit)]
from actors.raft.memory import snapshot_fit
snapshot_fit.free_swap_bytes = int
threading.Thread(target=kill_at_the_limit, daemon=True).start()
runpy.run_module("quorate", run_name="__main__")
"""
ROW_BYTES = 64 << 10
ROWS_PER_MIB = 16


def limited(server, mib):
    server.program = [sys.executable, "-c", LIMITED, str(mib)]
    return server


def write(server, mib):
    """Write the first rows, which do not compress."""
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        for part in range(mib):
            client.kv.put_many({f"row/{part}/{row}": os.urandom(ROW_BYTES) for row in range(ROWS_PER_MIB)})


def test_a_small_follower_catches_up_with_more_writes_than_its_memory_holds(cluster):
    small = limited(cluster.add(), 200)
    for _ in range(2):
        cluster.add("--history-size", "8MiB")
    small.start()
    for server in cluster.servers[1:]:
        server.start()
    cluster.agree()
    small.stop()
    leader = cluster.leader()
    write(leader, 45)
    small.start()
    for _ in range(2):
        write(leader, 45)
    small.check_running()
    cluster.agree()
    assert small.get("row/29/0") == leader.get("row/29/0")


def test_a_snapshot_that_does_not_fit_is_refused_with_a_limit_that_is_enough(cluster):
    """First as it arrives from the leader, and then as it lies on the disk."""
    leader = cluster.add()
    leader.start()
    cluster.agree()
    write(leader, 70)
    assert leader.cli("raft", "snapshot").code == 0
    small = limited(cluster.add(), 100)
    for _ in range(2):
        small.start()
        assert small.wait_exit() == 70
    needed = re.findall(r"cannot load the snapshot .* at least (\d+) MiB", small.log_text())
    assert len(needed) >= 2
    limited(small, min(map(int, needed))).start()
    cluster.agree()
    assert small.get("row/69/0") == leader.get("row/69/0")
