"""What a cluster costs at its usual size, and at 10 and 100 times it: python -m bench.scale

For each dimension in which a cluster may grow three servers are started anew, and one story is told at each size
(workloads/scale_stories.py), beside a client that puts one key after the other.  Prints a table.

Ends with exit code 1 when the leader changed in one of them.  No figure decides anything: the machine may be busy.

`--only leases` measures one row of each size. The columns:

- Slowest put: of that client, while the story ran.
- Longest stall: the longest that a server has computed without handling heartbeats and other requests.
- Longest wait for a processor: a server had work, and the machine ran something else. A put and a heartbeat are late by
  that, whatever the server does.
- Processor time and memory are those of the server that needed most.
- Refused: the size is over a limit. The time runs from the beginning of the story.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime
from functools import partial
from math import isinf
from pathlib import Path
from typing import Final

from bench.adapters.watched_cluster import WatchedCluster
from bench.harness.machine import look
from bench.harness.usage import cpu_s, forget_peak_rss, peak_rss_mb
from bench.reports.scale import Cost, ScaleResult, row, table
from bench.workloads import scale_stories as stories
from bench.workloads.steady_writer import steady_writer
from commands.local_cluster import SERVERS_MAX
from quorate import Client
from tests.support.process import pids_of
from transport.client.errors import ClientError

SERVERS: Final = 3
TIMES: Final = (1, 10, 100)
STORY_TIMEOUT_S: Final = 240.0

DIMENSIONS: Final[dict[str, tuple[int, stories.Story]]] = {
    "keys in the store": (5_000, stories.keys),
    "bytes of a value": (10_000, stories.value_bytes),
    "keys of a lease that ends": (1_000, stories.lease_keys),
    "leases": (700, stories.leases),
    "clients that write": (100, stories.sessions),
    "watches of one key": (100, stories.watches),
    "quiet watches whose server dies": (100, stories.lost_watches),
    "waiters of one lock": (30, stories.lock_waiters),
    "gets of 64 KiB in a transaction": (1, stories.txn_gets),
    "keys that are listed": (1_000, stories.listed),
    "slow readers": (1, stories.slow_readers),
    "changes behind a revision that is read": (500, stories.old_revision),
    "members": (3, stories.members),
}
"""The usual size of each, and its story."""


class RefusedError(Exception):
    """What was asked for is over a limit."""


class ScaleStage:
    """Three servers of their own for one story."""

    def __init__(self, folder: Path, cluster: WatchedCluster, client: Client, leader: int) -> None:
        self.client = client
        self.leader = cluster.addresses[leader]
        self._folder = folder
        self._cluster = cluster
        self._follower = next(index for index in range(SERVERS) if index != leader)
        self.follower = cluster.addresses[self._follower]
        self.cost = Cost()

    @asynccontextmanager
    async def measured(self) -> AsyncIterator[None]:
        """What is done in the block counts."""
        cluster, cost = self._cluster, self.cost
        others = [address for address in cluster.addresses[:SERVERS] if address != self.follower]
        with steady_writer(self._folder / f"puts-{time.monotonic_ns()}", others) as writer:
            await writer.wait_for(0.0)
            term = (await self.client.status())["term"]
            pids = pids_of(servers := cluster.servers[:SERVERS])
            before = [cpu_s(pid) for pid in pids]
            for pid in pids:
                forget_peak_rss(pid)
            began = time.monotonic()
            try:
                async with asyncio.timeout(STORY_TIMEOUT_S):
                    yield
            except TimeoutError:
                cost.refused = f"not done after {STORY_TIMEOUT_S:g} s"
            except (ClientError, RefusedError) as error:
                cost.refused = str(error)
            ended = time.monotonic()
            cost.took_s = ended - began
            try:
                await writer.wait_for(ended)
                slowest_s = writer.slowest_s(began, ended)
                cost.put_s = -1.0 if isinf(slowest_s) else slowest_s
            except TimeoutError:
                cost.put_s = -1.0
        running = [(one.pid, used_s) for one, used_s in zip(servers, before, strict=True) if one.is_running]
        cost.cpu_s = max(cpu_s(pid) - used_s for pid, used_s in running)
        cost.memory_mb = max(peak_rss_mb(pid) for pid, _ in running)
        stalls = [stall for index in range(SERVERS) for stall in cluster.stalls(index, began)]
        cost.stall_ms = max((stall.cpu_ms for stall in stalls), default=0.0)
        cost.queued_ms = max((stall.queued_ms for stall in stalls), default=0.0)
        cost.elections = (await self.client.status())["term"] - term

    def kill_follower(self) -> None:
        """As a power cut does."""
        self._cluster.servers[self._follower].kill()

    async def join(self, servers: int) -> None:
        """Have further servers join, until all know that there are so many."""
        if servers > SERVERS_MAX:
            raise RefusedError(f"a local cluster has at most {SERVERS_MAX} servers")
        # One by one: their starts would fill a small machine, which says nothing of a cluster.
        for index in range(SERVERS, servers):
            self._cluster.add().start()
            await stories.until(partial(self._knows, index, index + 1))
        await stories.until(partial(self._knows, 0, servers))

    async def _knows(self, index: int, servers: int) -> bool:
        try:
            members = await asyncio.to_thread(self._cluster.servers[index].ask, "members", timeout_s=1.0)
            return sum(row["status"] == "alive" for row in members) >= servers
        except ClientError:
            return False


async def tell(name: str, sizes: Sequence[int], folder: Path) -> dict[int, Cost]:
    """Start servers, tell the story at each size, end them."""
    story = DIMENSIONS[name][1]
    costs: dict[int, Cost] = {}
    with closing(WatchedCluster(folder)) as cluster:
        for size in sizes:
            cluster.start()
            leader = cluster.servers.index(cluster.leader())
            first = cluster.addresses[leader]
            others = [address for address in cluster.addresses[:SERVERS] if address != first]
            async with Client(first, *others, timeout_s=STORY_TIMEOUT_S) as client:
                stage = ScaleStage(folder, cluster, client, leader)
                await story(stage, size)
            costs[size] = stage.cost
            print(row(name, size, stage.cost), flush=True)
    return costs


def main() -> int:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    parser.add_argument("--only", action="append", choices=DIMENSIONS, help="this dimension alone; may be repeated")
    arguments = parser.parse_args()
    result = ScaleResult(datetime.now(UTC).isoformat(timespec="seconds"), look(Path(tempfile.gettempdir())), {})
    print(table(result), flush=True)
    for name in arguments.only or DIMENSIONS:
        usual, story = DIMENSIONS[name]
        sizes = [usual * times for times in TIMES]
        costs: dict[int, Cost] = {}
        # A cluster that has grown in servers is no beginning for the next size.
        for part in [[size] for size in sizes] if story is stories.members else [sizes]:
            with tempfile.TemporaryDirectory(prefix="quorate-scale-") as folder:
                costs |= asyncio.run(tell(name, part, Path(folder)))
        result.costs[name] = costs
    return int(any(cost.elections for costs in result.costs.values() for cost in costs.values()))


if __name__ == "__main__":
    sys.exit(main())
