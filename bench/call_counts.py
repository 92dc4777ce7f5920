"""How much code a lone put and a lone get run through: calls of Python functions.

    python -m bench.call_counts [--calls 300] [--functions 40]

Three servers and a client profile themselves while one put follows the other, then one get.  What they call in the same
time without requests is taken off, so counts hardly depend on how busy the machine is.  With --functions it also lists
the functions that are called most.
"""

from __future__ import annotations

import argparse
import asyncio
import cProfile
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec

from actors.config import NodeConfig
from actors.server.process import run
from bench.adapters.watched_cluster import WatchedCluster
from bench.workloads.loads import KEY, VALUE
from quorate import Client

SERVERS: Final = 3
WARM_UP: Final = 200
ROOT: Final = Path(__file__).resolve().parents[1]
_PATIENCE_S: Final = 10.0
_LOOK_PERIOD_S: Final = 0.02


class Calls(msgspec.Struct, frozen=True):
    """How often each function was called, by FILE:LINE NAME, with files of this checkout relative to it."""

    counts: dict[str, int]

    def without(self, idle: Calls) -> Calls:
        """What was called beyond this."""
        return Calls({name: max(0, count - idle.counts.get(name, 0)) for name, count in self.counts.items()})

    def each(self, requests: int) -> float:
        """Calls for one request."""
        return sum(self.counts.values()) / requests


class Profile:
    """Counts the calls in this thread while it is on."""

    def __init__(self) -> None:
        self._profiler = cProfile.Profile()

    def start(self) -> None:
        """Begin anew."""
        self._profiler = cProfile.Profile()
        self._profiler.enable()

    def stop(self) -> Calls:
        """End, and say what was called since the start."""
        self._profiler.disable()
        self._profiler.create_stats()
        counts: Counter[str] = Counter()
        stats: Mapping[tuple[str, int, str], tuple[int, int, float, float, Any]] = self._profiler.stats
        for (file, line, name), (_, calls, *_rest) in stats.items():
            # Functions in C have no file.
            if file != "~":
                counts[f"{file.removeprefix(f'{ROOT}/')}:{line} {name}"] += calls
        return Calls(dict(counts))


class ProfiledCluster(WatchedCluster):
    """Servers that count their calls between two signals."""

    def _command(self, index: int) -> list[str]:
        peers = self.addresses[:1] if index else []
        files = str(self.data_dir(index)), str(self._calls(index))
        return [
            sys.executable,
            "-m",
            "bench.call_counts",
            "serve",
            f"server-{index}",
            self.addresses[index],
            *files,
            *peers,
        ]

    @contextmanager
    def profiled(self) -> Iterator[dict[int, Calls]]:
        """Count the calls of each server while the block runs."""
        found: dict[int, Calls] = {}
        for index in range(SERVERS):
            self._calls(index).unlink(missing_ok=True)
            os.kill(self.pid(index), signal.SIGPROF)
        yield found
        for index in range(SERVERS):
            os.kill(self.pid(index), signal.SIGUSR2)
        deadline = time.monotonic() + _PATIENCE_S
        while len(found) < SERVERS:
            found.update(
                (index, msgspec.json.decode(self._calls(index).read_bytes(), type=Calls))
                for index in range(SERVERS)
                if index not in found and self._calls(index).exists()
            )
            if time.monotonic() > deadline:
                raise TimeoutError("a server does not say what it has called")
            time.sleep(_LOOK_PERIOD_S)

    def _calls(self, index: int) -> Path:
        return self._folder / f"calls-{index}.json"


async def _serve(config: NodeConfig, calls: Path) -> int:
    profile = Profile()

    def tell() -> None:
        part = calls.with_suffix(".part")
        part.write_bytes(msgspec.json.encode(profile.stop()))
        part.rename(calls)

    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGPROF, profile.start)  # SIGUSR1 reloads a server
    loop.add_signal_handler(signal.SIGUSR2, tell)
    return await run(config)


async def _walk(cluster: ProfiledCluster, requests: int, functions: int) -> None:
    leader = await cluster.settle(SERVERS, range(SERVERS))
    followers = [index for index in range(SERVERS) if index != leader]
    async with Client(cluster.addresses[leader]) as client:
        roads: dict[str, Callable[[], Awaitable[object]]] = {
            "put": lambda: client.kv.put(KEY, VALUE),
            "get": lambda: client.kv.get(KEY),
        }
        for name, call in roads.items():
            for _ in range(WARM_UP):
                await call()
            own = Profile()
            began = time.monotonic()
            with cluster.profiled() as busy:
                own.start()
                for _ in range(requests):
                    await call()
                client_calls = own.stop()
            took_s = time.monotonic() - began
            with cluster.profiled() as idle:
                await asyncio.sleep(took_s)
            servers = {index: busy[index].without(idle[index]) for index in busy}
            # A leader may ask one follower more often than the other.
            follower = max((servers[index] for index in followers), key=lambda calls: calls.each(requests))
            parts = {"client": client_calls, "leader": servers[leader], "follower": follower}
            counted = ", ".join(f"{part} {calls.each(requests):.0f}" for part, calls in parts.items())
            print(f"a lone {name}: {counted} Python calls")
            for part, calls in parts.items() if functions else ():
                print(f"\n{name}, {part}:")
                for function, count in Counter(calls.counts).most_common(functions):
                    print(f"{count / requests:8.2f}  {function}")


def main() -> None:
    """Serve, or start the servers and count."""
    if sys.argv[1:2] == ["serve"]:
        name, bind, data_dir, calls, *peers = sys.argv[2:]
        sys.exit(asyncio.run(_serve(NodeConfig(Path(data_dir), name, bind, peers=tuple(peers)), Path(calls))))
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--calls", type=int, default=300, help="puts, and gets, that are counted")
    parser.add_argument("--functions", type=int, default=0, help="list so many functions")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-road-") as folder:
        cluster = ProfiledCluster(Path(folder), SERVERS)
        try:
            cluster.start(*range(SERVERS))
            asyncio.run(_walk(cluster, options.calls, options.functions))
        finally:
            cluster.stop()


if __name__ == "__main__":
    main()
