"""Fills a server under a real memory limit until the store is full, and brings it back from its backups.

    python -m tests.buckets.capacity CGROUP orders|BYTES

CGROUP is the folder of an empty cgroup with a memory limit, which the servers join.  The rows are orders with two
indexes, or so many random bytes.
"""

import argparse
import os
import tempfile
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

from bench.harness.usage import peak_rss_mb
from quorate import StoreFull, SyncClient
from tests.buckets.large_store import BATCH_ROWS, PATIENCE_S, BareShop, Shop
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until


def fill(client, kind):
    if kind == "orders":
        Shop.on(client).place(0)
        assert Shop.on(client).finds(0)
        for first in count(1, BATCH_ROWS):
            BareShop.on(client).add(range(first, first + BATCH_ROWS))
    for first in count(0, 100):
        client.kv.put_many({f"rows/{number:012}": os.urandom(int(kind)) for number in range(first, first + 100)})


def serve(folder, target, cgroup, kind=None):
    """Start a server with an empty disk, fill it if a kind is given, and stop it.  Returns its number of keys."""
    folder.mkdir()
    with closing(Cluster(folder)) as cluster:
        server = cluster.add("--profile=lan", f"--backup-to={target}", "--backup-every=1d", "--stop-timeout=50")
        server.program = ["sh", "-c", 'echo 0 >"$0/cgroup.procs" && exec "$@"', cgroup, *server.program]
        server.start()
        wait_until("it serves", lambda: not server.is_running or (server.look() or {}).get("serves"), PATIENCE_S)
        if kind:
            with SyncClient(server.address, timeout_s=60) as client, suppress(StoreFull):
                fill(client, kind)
        keys = server.status()["store_keys"]
        print(f"{folder.name}: {keys:,} keys, at most {peak_rss_mb(server.pid):.0f} MiB", flush=True)
        assert server.stop() == 0
        return keys


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cgroup")
    parser.add_argument("kind")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as target:
        keys = serve(Path(folder, "full"), target, options.cgroup, options.kind)
        assert serve(Path(folder, "back"), target, options.cgroup) == keys


if __name__ == "__main__":
    main()
