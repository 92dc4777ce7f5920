"""What watchers cost the leader, on Quorate and on etcd: python -m bench.etcd_watchers

All watchers follow one key by gRPC, and each stream has a connection of its own.  A put of 100 bytes is made when all
have the one before, and each watcher must get each version once.  The figure is the leader's processor time for a put
and its events.  The two systems alternate in short rounds, so a slow time of the machine hits both.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import Any, Final

from bench.adapters.etcd_cluster import EtcdCluster, call, encoded, etcd_version
from bench.adapters.etcd_stream import EtcdStream
from bench.adapters.system import running
from bench.etcd_api import QuorateAsEtcd
from bench.harness.fleet import FleetError
from bench.harness.machine import look
from bench.harness.ports import Ports
from bench.harness.sample import SampleError
from bench.harness.usage import cpu_s
from bench.needs import require
from bench.reports.etcd_watchers import EtcdWatchersResult, table

WATCHERS: Final = 5_000
STREAMS: Final = (50, 500)
EVENTS: Final = 20
TIMEOUT_S: Final = 60.0

_WATCH: Final = "/etcdserverpb.Watch/Watch"


class Watchers:
    """The responses of all streams.  told: how many have come, with those that confirm a watch."""

    def __init__(self) -> None:
        self.told = 0
        self._wrong_responses = 0
        self._owed = 0
        self._has_all = asyncio.Event()

    def reader(self) -> Callable[[Any], None]:
        """What takes the responses of one stream."""
        versions: dict[int, int] = {}

        def take(response: Any) -> None:
            version = versions[response.watch_id] = versions.get(response.watch_id, -1) + 1
            self._wrong_responses += (
                response.canceled or [one.kv.version for one in response.events] != [version][:version]
            )
            self.told += 1
            if self.told >= self._owed:
                self._has_all.set()

        return take

    async def get_next(self) -> None:
        """Wait for one more response to each watcher."""
        self._owed += WATCHERS
        if self.told < self._owed:
            self._has_all.clear()
            await asyncio.wait_for(self._has_all.wait(), TIMEOUT_S)
        if self._wrong_responses:
            raise SampleError(f"{self._wrong_responses} responses do not have their watcher's next version")


async def event_ms(address: str, pid: int, key: bytes, streams: int) -> float:
    """A server's processor time for one put of a new key that all watchers follow."""
    watchers = Watchers()
    with ExitStack() as stack:
        for _ in range(streams):
            stream = EtcdStream(address, _WATCH, watchers.reader())
            await stream.open([{"create_request": {"key": key}}] * (WATCHERS // streams))
            stack.callback(stream.close)
        await watchers.get_next()
        before = cpu_s(pid)
        for _ in range(EVENTS):
            await asyncio.to_thread(call, address, "kv/put", key=encoded(key), value=encoded(bytes(100)))
            await watchers.get_next()
        return (cpu_s(pid) - before) / EVENTS * 1000


def compare(result: EtcdWatchersResult, folder: Path) -> None:
    """Add the rounds of both systems to a result."""
    ports = Ports()
    systems = [QuorateAsEtcd(folder / "quorate", ports), EtcdCluster(folder / "etcd", ports)]
    with running(systems):
        for streams, repeat, system in product(STREAMS, range(result.repeats), systems):
            row, leader = f"an event for {WATCHERS:,} watchers on {streams} streams", system.leader()
            key = f"watched/{streams}/{repeat}".encode()
            used_ms = asyncio.run(event_ms(system.addresses[leader], system.pids[leader], key, streams))
            if system.leader() != leader:
                raise SampleError("another server leads now than before")
            result.cpu_ms.setdefault(row, {}).setdefault(system.name, []).append(used_ms)
            print(f"{row}: {system.name:<8} {used_ms:.1f} ms", file=sys.stderr)


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    require(["etcd"])
    began, machine = datetime.now(UTC).isoformat(timespec="seconds"), look(Path(tempfile.gettempdir()))
    result = EtcdWatchersResult(began, machine, etcd_version(), options.repeats)
    with tempfile.TemporaryDirectory(prefix="quorate-etcd-watchers-") as folder:
        try:
            compare(result, Path(folder))
        except (FleetError, SampleError, TimeoutError) as error:
            sys.exit(f"the figures would mean nothing: {str(error) or 'a watcher has missed an event'}")
    print(table(result))


if __name__ == "__main__":
    main()
