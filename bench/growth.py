"""Whether log and memory stay bounded: a local cluster under millions of puts, measured as it goes.

    python -m bench.growth [--puts 5000000] [--keys 1000000] [--servers 3] [--in-flight 2048] [--points 50] [--out DIR]

Prints a row for each part of the way: puts a second and their latency, and of every server the worst memory, raft.db,
its write-ahead log, log entries in memory, and the worst lag of an event loop.  With --out it publishes a table
(pages.py).  What is stored grows until the history is full; nothing may grow after that.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from bench.adapters.quorate_cluster import MeasuredCluster
from bench.harness.machine import look
from bench.harness.sample import quantile
from bench.harness.usage import rss_mb
from bench.pages import GROWTH, publish
from bench.reports.figures import Figures
from bench.reports.growth import HEADS, Point, fifths
from bench.workloads.loads import VALUE
from quorate import Client
from tests.support.server import Server

LOOK_PERIOD_S = 0.5
PUT_TIMEOUT_S = 60.0
NOTHING = (0.0, 0.0, 0.0, 0, 0.0)


class Growth:
    """The load, and what the servers look like under it."""

    def __init__(self, cluster: MeasuredCluster, client: Client, keys: int) -> None:
        self._cluster = cluster
        self._client = client
        self._keys = keys
        self._done = 0
        self._took_s: list[float] = []
        self._worst = NOTHING

    async def run(self, puts: int, in_flight: int, points: int) -> list[Point]:
        """Do all puts; returns a point for each part of the way."""
        watch = asyncio.create_task(self._watch())
        found = []
        try:
            for number in range(1, points + 1):
                found.append(await self._part(puts * number // points, in_flight))
                print(_row(found[-1]), flush=True)
        finally:
            watch.cancel()
        return found

    async def _part(self, until: int, in_flight: int) -> Point:
        began, before = time.monotonic(), self._done
        numbers = iter(range(before, until))
        await asyncio.gather(*(self._put(numbers) for _ in range(in_flight)))
        elapsed_s = time.monotonic() - began
        await self._look()
        worst, self._worst = self._worst, NOTHING
        took_s, self._took_s = sorted(self._took_s), []
        p50_ms, p99_ms = quantile(took_s, 0.5) * 1000, quantile(took_s, 0.99) * 1000
        return Point(self._done, (self._done - before) / elapsed_s, p50_ms, p99_ms, *worst)

    async def _put(self, numbers: Any) -> None:
        for number in numbers:
            began = time.monotonic()
            await self._client.kv.put(f"key-{number % self._keys:09}", VALUE, timeout_s=PUT_TIMEOUT_S)
            self._took_s.append(time.monotonic() - began)
            self._done += 1

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(LOOK_PERIOD_S)
            await self._look()

    async def _look(self) -> None:
        said = await asyncio.gather(*(asyncio.to_thread(server.look) for server in self._cluster.servers))
        memory_mb = max(rss_mb(server.pid) for server in self._cluster.servers)
        raft_db_mb = max(self._size_mb(server, "raft.db") for server in self._cluster.servers)
        wal_mb = max(self._size_mb(server, "raft.db-wal") for server in self._cluster.servers)
        statuses = [status for status in said if status is not None]
        entries = max((status["log_entries"] for status in statuses), default=0)
        lag_ms = max((status["loop_lag_s"] * 1000 for status in statuses), default=0.0)
        before = self._worst
        self._worst = (
            max(before[0], memory_mb),
            max(before[1], raft_db_mb),
            max(before[2], wal_mb),
            max(before[3], entries),
            max(before[4], lag_ms),
        )

    def _size_mb(self, server: Server, name: str) -> float:
        file = server.data_dir / name
        return file.stat().st_size / 2**20 if file.exists() else 0.0


def _row(point: Point) -> str:
    return (
        f"{point.puts:>9,} {point.puts_per_s:>9,.0f} {point.p50_ms:>7,.0f} {point.p99_ms:>7,.0f} "
        f"{point.memory_mb:>9,.0f} {point.raft_db_mb:>10,.0f} {point.wal_mb:>6,.0f} {point.log_entries:>11,} "
        f"{point.loop_lag_ms:>11,.0f}"
    )


async def measure(cluster: MeasuredCluster, options: argparse.Namespace) -> list[Point]:
    """Load a cluster that runs."""
    print("     puts  puts a s  p50 ms  p99 ms memory MB raft.db MB WAL MB log entries loop lag ms")
    async with Client(*cluster.addresses) as client:
        growth = Growth(cluster, client, options.keys)
        return await growth.run(options.puts, options.in_flight, options.points)


def main() -> None:
    """Start a cluster, load it, stop it."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--puts", type=int, default=5_000_000)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--servers", type=int, default=3)
    parser.add_argument("--in-flight", type=int, default=2_048)
    parser.add_argument("--points", type=int, default=50)
    parser.add_argument("--out", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-growth-") as folder:
        machine = look(Path(folder))
        with closing(MeasuredCluster(Path(folder), count=options.servers)) as cluster:
            cluster.start()
            points = asyncio.run(measure(cluster, options))
    about = (
        f"{options.keys:,} keys with values of {len(VALUE)} bytes, {options.in_flight:,} puts in flight, "
        f"{options.servers} servers."
    )
    publish(Figures(machine, about, HEADS, fifths(points)), options.out, GROWTH)


if __name__ == "__main__":
    main()
