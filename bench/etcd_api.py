"""etcd's API on Quorate and on etcd, by gRPC and by JSON: python -m bench.etcd_api [--out docs/results]

The same generator sends the same bytes to both, and both are held to their answers (adapters/etcd_cluster.py).  They
take short turns, so a slow time of the machine hits both.  Servers with empty handlers show what the libraries alone
cost.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from bench.adapters.empty_server import LIBRARIES
from bench.adapters.etcd_cluster import SERVERS, SETTLE_TIMEOUT_S, EtcdCluster, call, etcd_version
from bench.adapters.etcd_frames import Api
from bench.adapters.etcd_load import generate
from bench.adapters.system import measure, running
from bench.harness.fleet import FleetError
from bench.harness.machine import look
from bench.harness.ports import HOST, Ports
from bench.harness.sample import Measured, SampleError
from bench.harness.usage import cpu_s, rss_mb
from bench.needs import COMPARE, require
from bench.pages import ETCD_API, keep, write
from bench.reports.compare import QUORATE
from bench.reports.etcd_api import EtcdApiResult, tables
from bench.workloads.loads import Kind, Load, parse_load

# Gets first: etcd 3.4 spends more on them after a burst of puts.
LOADS: Final = [f"{kind}-{in_flight}" for kind in (Kind.GET, Kind.PUT) for in_flight in (1, 64, 512)]


class QuorateAsEtcd(EtcdCluster):
    """Three servers of Quorate, known only through etcd's API."""

    name = QUORATE

    def settle(self) -> None:
        """Return when all servers vote: a leader without followers would be too fast."""
        super().settle()
        deadline = time.monotonic() + SETTLE_TIMEOUT_S
        while time.monotonic() < deadline:
            members = call(self.addresses[0], "cluster/member/list")["members"]
            if sum(not member.get("isLearner") for member in members) == SERVERS:
                return
            time.sleep(0.1)
        raise FleetError(f"not all servers vote after {SETTLE_TIMEOUT_S:g} s")

    def _command(self, index: int) -> list[str]:
        return [
            *(sys.executable, "-m", "quorate", "start", "--data-dir", str(self._folder / f"server-{index}")),
            *("--bind", self._peer(index), "--http", "off", "--etcd", self.addresses[index]),
            *(("--peer", self._peer(0)) if index else ()),
        ]


def compare(result: EtcdApiResult, folder: Path, apis: Sequence[Api], loads: Sequence[str]) -> None:
    """Add the runs of both systems to a result."""
    ports = Ports()
    systems = [QuorateAsEtcd(folder / "quorate", ports), EtcdCluster(folder / "etcd", ports)]
    with running(systems):
        for load, api, _, system in product(loads, apis, range(result.repeats), systems):
            system.api = api
            measured = _turn(system, parse_load(load), result.seconds)
            result.runs.setdefault(api, {}).setdefault(load, {}).setdefault(system.name, []).append(measured)
            print(f"{api} {load:<8} {system.name:<8} {measured}", file=sys.stderr)


def _turn(system: EtcdCluster, load: Load, seconds: float) -> Measured:
    seconds *= 2 if load.in_flight > 64 else 1  # a call may take a good part of a second
    measured = measure(system, load, seconds)
    # The calls in flight when the warm-up ends are answered within the turn.  A sample leaves them out, which would
    # cost the slower system more.
    return replace(measured, sample=replace(measured.sample, rate=measured.sample.rate + load.in_flight / seconds))


def measure_empty(library: str, folder: Path, seconds: float) -> Measured:
    """What a library does with puts when it has nothing else to do."""
    port, api = Ports().base([0]), Api.JSON if library == "aiohttp" else Api.GRPC
    command = [sys.executable, "-m", "bench.adapters.empty_server", library, str(port)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            if server.stdout is None or not server.stdout.readline():
                raise FleetError(f"the server on {library} has ended")
            before = cpu_s(server.pid)
            made = generate(folder, f"{HOST}:{port}", Load(Kind.PUT, 64), seconds, api)
            if made.body_bytes < made.calls:
                raise SampleError(f"{library} answers with errors")
            return Measured(made.sample, [(cpu_s(server.pid) - before) / made.calls * 1e6], 0, [rss_mb(server.pid)])
        finally:
            server.kill()


def main() -> None:
    """Measure, print, and keep the tables."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    parser.add_argument("--out", type=Path, help="the folder of the result and its page")
    parser.add_argument("--apis", nargs="+", type=Api, choices=[*Api], default=[*Api])
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=LOADS)
    parser.add_argument("--libraries", nargs="*", choices=[*LIBRARIES], default=[*LIBRARIES])
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each turn")
    options = parser.parse_args()
    require(COMPARE)
    began, machine = datetime.now(UTC).isoformat(timespec="seconds"), look(Path(tempfile.gettempdir()))
    result = EtcdApiResult(began, machine, etcd_version(), options.repeats, options.seconds)
    with tempfile.TemporaryDirectory(prefix="quorate-etcd-api-") as folder:
        try:
            compare(result, Path(folder), options.apis, options.loads)
            for library in options.libraries * options.repeats:
                result.empty.setdefault(library, []).append(measure_empty(library, Path(folder), options.seconds))
        except (FleetError, SampleError) as error:
            sys.exit(f"the figures would mean nothing: {error}")
    print(tables(result))
    if options.out:
        keep(result, options.out / ETCD_API)
        write(options.out)


if __name__ == "__main__":
    main()
