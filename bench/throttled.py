"""Counts the lines that three overloaded servers log while each has 8 % of a core.

    python -m bench.throttled [--minutes 10] [--release 0.12.0]

Eight threads write as fast as they can, and halfway through, the servers build an index over their rows. This needs
root and version 1 of cgroups.
"""

import argparse
import os
import re
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic, sleep
from uuid import uuid4

from quorate import ClientError, Replicated, SyncClient, Table, command, query
from tests.support.cluster import Cluster
from tests.support.releases import program_of

_QUOTA_US = 8_000
"""Of each period of 100,000 microseconds."""
_THREADS = 8


@dataclass
class Order:
    """A row."""

    customer: str


class Shop(Replicated, name="shop"):
    """The class before its index."""

    orders: Table[str, Order]

    @command
    def add(self) -> None:
        """Write fifty rows."""
        self.orders.update({uuid4().hex: Order(uuid4().hex) for _ in range(50)})


class IndexedShop(Replicated, name="shop"):
    """The same class with an index."""

    orders: Table[str, Order] = Table(index=["customer"])

    @query
    def count(self, customer: str) -> int:
        """Use the index, which has it built."""
        return len([*self.orders.by("customer").find(customer)])


def _throttle(stack: ExitStack, pid: int) -> None:
    group = Path(f"/sys/fs/cgroup/cpu/quorate-throttled-{os.getpid()}-{pid}")
    group.mkdir()
    stack.callback(group.rmdir)
    stack.callback((group.parent / "cgroup.procs").write_text, str(pid))
    (group / "cpu.cfs_quota_us").write_text(str(_QUOTA_US))
    (group / "cgroup.procs").write_text(str(pid))


def _load(client: SyncClient, seconds: float) -> None:
    def write(until: float) -> None:
        while monotonic() < until:
            with suppress(ClientError):
                Shop.on(client).add()

    with ThreadPoolExecutor(_THREADS) as pool:
        writers = [pool.submit(write, monotonic() + seconds) for _ in range(_THREADS)]
        sleep(seconds / 2)
        with suppress(ClientError):
            IndexedShop.on(client).count("nobody")
        for writer in writers:
            writer.result()


def main() -> None:
    """Print the number of lines, and the most frequent messages."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--release", help="of the servers; by default they run this checkout")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-throttled-") as folder, ExitStack() as stack:
        cluster = stack.enter_context(closing(Cluster(Path(folder, "cluster"))))
        if options.release:
            cluster.program = program_of(Path(folder, "release"), options.release)
        servers = cluster.form(3).servers
        client = stack.enter_context(SyncClient(*(server.address for server in servers), timeout_s=60))
        Shop.on(client).add()
        for server in servers:
            _throttle(stack, server.pid)
        before = [len(server.log_text()) for server in servers]
        _load(client, 60 * options.minutes)
        lines = [line for one, at in zip(servers, before, strict=True) for line in one.log_text()[at:].splitlines()]
    print(f"{len(lines):,} lines")
    for line, count in Counter(re.sub(r"\d[\d.:-]*", "N", line)[:150] for line in lines).most_common(12):
        print(f"{count:6,} {line}")


if __name__ == "__main__":
    main()
