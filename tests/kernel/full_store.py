"""The life of a full store, run inside the machine: python -m tests.kernel.full_store LIMIT MIB

It fills a server until writes are refused, deletes a tenth, writes again, and kills and restarts the server. Then it
empties the store and fills it a second time. The values do not compress.
"""

import re
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from quorate import Delete, StoreFull, SyncClient
from tests.support.cluster import Cluster
from tests.support.waiting import DEADLINE_S, pass_time, wait_until

GROUP = Path("/sys/fs/cgroup/server")
IN_GROUP = "sh", "-c", 'echo 0 >"$0/cgroup.procs" && exec "$@"', GROUP
BATCH_KEYS, VALUE_BYTES = 128, 8 << 10
"""A batch is one MiB."""
RELIEF_S = 10
STAYS_FULL_S = 15
APPLICATION_MIB = 512


def batch(number):
    rng = Random(number)
    return {f"row/{number:05}/{key:03}": rng.randbytes(VALUE_BYTES) for key in range(BATCH_KEYS)}


def takes(client, number):
    try:
        client.kv.put_many(batch(number))
    except StoreFull:
        return False
    return True


def fill(client, first):
    """Write batches until the store has refused them for a while; returns the first number that is not stored."""
    number, refused_s = first, 0
    while refused_s < STAYS_FULL_S:
        if takes(client, number):
            number, refused_s = number + 1, 0
        else:
            pass_time(1)
            refused_s += 1
    return number


def check_stored(client, numbers):
    for number in numbers:
        assert {one.key: one.value for one in client.kv.list(f"row/{number:05}/", limit=999).items} == batch(number)


def wait_serving(server):
    wait_until("the server serves", lambda: server.check_running() or server.status(timeout_s=10)["serves"])


def story(server, client):
    wait_serving(server)
    first_mib = fill(client, 0)
    assert (alarms := server.log_text().count("alarm: the store is full")) == 1, f"the alarm began {alarms} times"
    print(f"full at {first_mib} MiB")

    deleted = range(first_mib // 10)
    for number in deleted:
        client.kv.txn([], [*map(Delete, batch(number))])
    began = time.monotonic()
    wait_until("a write is taken after the delete", lambda: takes(client, first_mib), RELIEF_S, period_s=0.2)
    print(f"a write is taken {time.monotonic() - began:.1f} s after {len(deleted)} MiB were deleted")
    end = fill(client, first_mib + 1)

    server.check_running()
    server.kill()
    server.start()
    wait_serving(server)
    check_stored(client, range(len(deleted), end))
    assert server.status()["store_keys"] == BATCH_KEYS * (end - len(deleted))
    print(f"all {end - len(deleted)} MiB are there after a restart")

    assert server.cli("kv", "delete", "--prefix", "row/", f"--timeout={DEADLINE_S}").code == 0
    second_mib = fill(client, end) - end
    print(f"emptied, and full again at {second_mib} MiB")
    assert second_mib >= 0.9 * first_mib
    server.check_running()


def start_application():
    """Start a process that only holds memory in the server's cgroup. It ends with the machine."""
    code = f"import signal; held = b'x' * ({APPLICATION_MIB} << 20); print(flush=True); signal.pause()"
    subprocess.Popen([*IN_GROUP, sys.executable, "-c", code], stdout=subprocess.PIPE).stdout.readline()


def main(kind, mib):
    GROUP.mkdir()
    if kind == "shared":
        (GROUP / "memory.max").write_text(f"{int(mib) + APPLICATION_MIB}M")
        start_application()
    elif kind != "none":
        (GROUP / kind).write_text(f"{mib}M")
    with TemporaryDirectory() as folder, closing(Cluster(Path(folder))) as cluster:
        server = cluster.add("--profile=wan")
        server.program = [*IN_GROUP, *server.program]
        server.start()
        try:
            with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
                story(server, client)
        except BaseException:
            print(server.tail())
            raise
    assert re.search(r"^oom_kill 0$", Path("/proc/vmstat").read_text("ascii"), re.MULTILINE), "a process was killed"


if __name__ == "__main__":
    main(*sys.argv[1:])
