"""Fills a server under a real memory limit until the store is full, and brings it back from its backups.

    python -m tests.buckets.capacity CGROUP [orders|BYTES]

CGROUP is the folder of an empty cgroup with a memory limit, which the servers join.  The rows are orders with two
indexes, or so many random bytes.  Without that argument the limit must be 1 GiB, and the figures of all KINDS go into
docs/operations/sizing.md.
"""

import argparse
import os
import tempfile
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

from bench.harness.usage import peak_rss_mb
from bench.pages import with_figures
from bench.reports.figures import markdown
from quorate import StoreFull, SyncClient
from tests.buckets.large_store import BATCH_ROWS, PATIENCE_S, BareShop, Shop
from tests.support.cluster import Cluster
from tests.support.command import ROOT
from tests.support.waiting import wait_until

PAGE = ROOT / "docs/operations/sizing.md"
HEADS = "Data", "Rows for 1 GiB", "Peak while filling", "Peak of a return from backups"
KINDS = {
    "orders": "orders of 235 bytes of JSON, with two indexes",
    "256": "values of 256 bytes that do not compress",
    "8192": "values of 8 KiB that do not compress",
}


def fill(client, kind):
    if kind == "orders":
        Shop.on(client).place(0)
        assert Shop.on(client).finds(0)
        for first in count(1, BATCH_ROWS):
            BareShop.on(client).add(range(first, first + BATCH_ROWS))
    for first in count(0, 100):
        client.kv.put_many({f"rows/{number:012}": os.urandom(int(kind)) for number in range(first, first + 100)})


def serve(folder, target, cgroup, kind=None):
    """Start a server with an empty disk, fill it if a kind is given, and stop it.  Returns its keys and its peak."""
    folder.mkdir()
    with closing(Cluster(folder)) as cluster:
        server = cluster.add("--profile=lan", f"--backup-to={target}", "--backup-every=1d", "--stop-timeout=50")
        server.program = ["sh", "-c", 'echo 0 >"$0/cgroup.procs" && exec "$@"', cgroup, *server.program]
        server.start()
        wait_until("it serves", lambda: not server.is_running or (server.look() or {}).get("serves"), PATIENCE_S)
        if kind:
            with SyncClient(server.address, timeout_s=60) as client, suppress(StoreFull):
                fill(client, kind)
        keys, peak = server.status()["store_keys"], f"{peak_rss_mb(server.pid):.0f} MiB"
        print(f"{folder.name}: {keys:,} keys, at most {peak}", flush=True)
        assert server.stop() == 0
        return keys, peak


def measure(cgroup, kind):
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as target:
        keys, filling = serve(Path(folder, "full"), target, cgroup, kind)
        restored, returning = serve(Path(folder, "back"), target, cgroup)
    assert restored == keys
    return f"{round(keys, -2):,}", filling, returning


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cgroup")
    parser.add_argument("kind", nargs="?")
    options = parser.parse_args()
    if options.kind:
        measure(options.cgroup, options.kind)
        return
    limits = (Path(options.cgroup, name) for name in ("memory.max", "memory.limit_in_bytes"))
    if not any(path.exists() and path.read_text().strip() == str(1 << 30) for path in limits):
        parser.error(f"{options.cgroup} is no cgroup with a memory limit of 1 GiB")
    rows = [(title, *measure(options.cgroup, kind)) for kind, title in KINDS.items()]
    PAGE.write_text(with_figures(PAGE.read_text("utf-8"), "make bench-capacity", markdown(HEADS, rows)), "utf-8")


if __name__ == "__main__":
    main()
