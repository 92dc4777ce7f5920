"""Put latency while clients list large pages: python -m bench.readers [--slow 100] [--quick 0] [--seconds 20]

Three servers hold 8 MiB in keys of 1 KiB.  While a client puts at a steady rate, others list pages of 1 MiB at the
leader and at a follower (workloads/listers.py).  Prints how long the puts took, how often the leader changed, and the
most memory that a server had.  Ends with exit code 1 when a put failed or took more than half a second, or when the
leader changed.
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.harness.fleet import Fleet
from bench.harness.machine import look
from bench.harness.ports import HOST, Ports
from bench.harness.usage import cpu_s, peak_rss_mb
from bench.workloads.steady_rate import Latencies, Pulse
from quorate import Client
from transport.client.errors import ClientError

SERVERS: Final = 3
STEP: Final = 10
"""From one server's port to the next one's."""
KEYS: Final = 8_192
VALUE: Final = b"x" * 1_024
KEYS_PER_PUT: Final = 128
PUT_MAX_MS: Final = 500.0
SETTLE_S: Final = 60.0
CALM_S: Final = 2.0


class Crowd:
    """A cluster with something to read, by the program of a checkout."""

    def __init__(self, checkout: Path, folder: Path, base: int) -> None:
        program = [str(checkout / ".venv/bin/python"), str(checkout / "cli.py"), "start"]
        self.addresses = [f"{HOST}:{base + STEP * index}" for index in range(SERVERS)]
        commands = [
            [*program, "--bind", own, "--data-dir", str(folder / f"data-{index}"), "--bootstrap-expect", str(SERVERS)]
            + [option for other in self.addresses if other != own for option in ("--peer", other)]
            for index, own in enumerate(self.addresses)
        ]
        self.fleet = Fleet(folder, commands)

    async def leader(self) -> tuple[int, str]:
        """The term and the leader's address, once there is one.  Raises TimeoutError."""
        async with Client(*self.addresses, timeout_s=SETTLE_S) as client, asyncio.timeout(SETTLE_S):
            while True:
                try:
                    leaders = [str(row["address"]) for row in await client.members() if row["role"] == "leader"]
                    # Not before: the first election would count as a change of leader.
                    term = int((await client.status())["term"])
                except ClientError:
                    leaders = []
                if leaders:
                    return term, leaders[0]
                await asyncio.sleep(0.1)

    async def fill(self) -> None:
        """Put what is to be read."""
        async with Client(*self.addresses, timeout_s=SETTLE_S) as client:
            for first in range(0, KEYS, KEYS_PER_PUT):
                await client.kv.put_many({f"page/{number:06}": VALUE for number in range(first, first + KEYS_PER_PUT)})

    async def put(self, per_s: float, seconds: float) -> Latencies:
        """Put at a steady rate."""
        async with Client(*self.addresses) as client:
            pulse = Pulse(client, per_s, lambda number: f"put/{number % KEYS}")
            began, before = time.monotonic(), [cpu_s(pid) for pid in self.fleet.pids]
            async with pulse.beating():
                await asyncio.sleep(seconds)
                ended, after = time.monotonic(), [cpu_s(pid) for pid in self.fleet.pids]
                await asyncio.sleep(CALM_S)
        used = ", ".join(f"{100 * (now - then) / (ended - began):.0f}" for now, then in zip(after, before, strict=True))
        print(f"processor time of each server: {used} % of a core")
        if pulse.paused_s(began, ended):
            print("the process that puts stood still now and then: the machine has other work")
        return pulse.between(began, ended)


@contextmanager
def readers(slow: int, quick: int, addresses: list[str]) -> Iterator[None]:
    """So many read while the block runs."""
    crowds = [crowd for crowd in ((slow, 0), (0, quick)) if any(crowd)]
    processes = [
        subprocess.Popen([sys.executable, "-m", "bench.workloads.listers", *map(str, crowd), *addresses])
        for crowd in crowds
    ]
    try:
        time.sleep(CALM_S)
        yield
    finally:
        for process in processes:
            process.kill()
            process.wait()


def main() -> int:
    """Start the servers and measure."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    parser.add_argument("--slow", type=int, default=100, help="readers that take one page a second and ask for ten")
    parser.add_argument("--quick", type=int, default=0, help="readers that take each page at once")
    parser.add_argument("--puts-per-s", type=float, default=1_000)
    parser.add_argument("--seconds", type=float, default=20)
    parser.add_argument("--base-port", type=int, default=0, help="0: some that are free")
    parser.add_argument("--checkout", type=Path, default=Path(), help="another release's folder, to compare with")
    arguments = parser.parse_args()
    base = arguments.base_port or Ports().base([STEP * index + extra for index in range(SERVERS) for extra in (0, 1)])
    with tempfile.TemporaryDirectory() as folder:
        print(look(Path(folder)))
        crowd = Crowd(arguments.checkout.resolve(), Path(folder), base)
        try:
            crowd.fleet.start()
            asyncio.run(crowd.fill())
            term, leader = asyncio.run(crowd.leader())
            follower = next(address for address in crowd.addresses if address != leader)
            with readers(arguments.slow, arguments.quick, [leader, follower]):
                puts = asyncio.run(crowd.put(arguments.puts_per_s, arguments.seconds))
            elections = asyncio.run(crowd.leader())[0] - term
            memory = ", ".join(f"{peak_rss_mb(pid):.0f}" for pid in crowd.fleet.pids)
        finally:
            crowd.fleet.stop()
    print(f"{arguments.slow} slow and {arguments.quick} quick readers of pages of 1 MiB: {puts}")
    print(f"elections: {elections}; most memory of each server: {memory} MB")
    return int(elections > 0 or puts.failed > 0 or not puts.max_ms <= PUT_MAX_MS)


if __name__ == "__main__":
    sys.exit(main())
