"""etcd's API on Quorate and on etcd, by gRPC and by JSON: python -m bench.etcd_api [--out docs/results]

Both get the same requests from the same client, and are held to their answers.  They alternate in short rounds, so a
slow time of the machine hits both.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from bench.adapters.etcd_cluster import SERVERS, EtcdCluster, call, encoded, etcd_version
from bench.adapters.etcd_frames import SPREAD_KEYS, Api
from bench.adapters.system import measure, running
from bench.harness.client_process import run_client
from bench.harness.machine import look
from bench.harness.sample import Measured, Sample, SampleError
from bench.needs import COMPARE, require
from bench.pages import ETCD_API, publish
from bench.reports.compare import QUORATE
from bench.reports.etcd_api import EtcdApiResult, tables
from bench.workloads.loads import VALUE, Kind, Load, parse_load
from tests.support.process import ProcessError

CLIENTS: Final = "libnghttp2 with the headers and pings of Go's client (gRPC), and by h2load (JSON)"
# Gets first: etcd 3.4 spends more on them after a burst of puts.
LOADS: Final = [f"{kind}-{in_flight}" for kind in (Kind.GET, Kind.PUT, Kind.TXN) for in_flight in (1, 64, 512)]


class EtcdAsked(EtcdCluster):
    """Three servers whose gRPC is asked as by Go's client, and whose JSON by h2load."""

    def fill(self) -> None:
        """Put the keys that gRPC's client reads and compares."""
        leader = self.addresses[self.leader()]
        for key in SPREAD_KEYS:
            call(leader, "kv/put", key=encoded(key.encode()), value=encoded(VALUE))

    def run(self, load: Load, seconds: float) -> Sample:
        """Carry a load out on the leader, and hold the servers to what they answered."""
        if self.api is Api.JSON:
            return super().run(load, seconds)
        leader = self.addresses[self.leader()]
        before = _revision(leader)
        sample = run_client("bench.adapters.grpc_client", [leader], load, seconds)
        if _revision(leader) - before != (0 if load.kind is Kind.GET else sample.done):
            raise SampleError(f"{self.name} has not one revision for each write that was answered")
        return sample


def _revision(address: str) -> int:
    return int(call(address, "kv/range", key=encoded(b"none"))["header"]["revision"])


class QuorateAsEtcd(EtcdCluster):
    """Three servers of Quorate, known only through etcd's API."""

    name = QUORATE

    def _agree(self) -> bool:
        """All must vote too: a leader without followers would be too fast."""
        members = call(self.addresses[0], "cluster/member/list")["members"] if super()._agree() else []
        return sum(not member.get("isLearner") for member in members) == SERVERS

    def _command(self, index: int) -> list[str]:
        return [
            *(sys.executable, "-m", "quorate", "start", "--data-dir", str(self._folder / f"server-{index}")),
            *("--bind", self._peer(index), "--http", "off", "--etcd", self.addresses[index]),
            *(("--peer", self._peer(0)) if index else ()),
        ]


class QuorateAsked(QuorateAsEtcd, EtcdAsked):
    """Three servers of Quorate, asked in the same way."""


def compare(result: EtcdApiResult, folder: Path, apis: Sequence[Api], loads: Sequence[str]) -> None:
    """Add the runs of both systems to a result."""
    systems = [QuorateAsked(folder / "quorate"), EtcdAsked(folder / "etcd")]
    with running(systems):
        for system in systems:
            system.fill()
        for name, api, _, system in product(loads, apis, range(result.repeats), systems):
            load, system.api = parse_load(name, [*Kind]), api
            if api is Api.GRPC or load.kind is not Kind.TXN:
                measured = _round(system, load, result.seconds)
                result.runs.setdefault(api, {}).setdefault(name, {}).setdefault(system.name, []).append(measured)
                print(f"{api} {name:<8} {system.name:<8} {measured}", file=sys.stderr)


def _round(system: EtcdCluster, load: Load, seconds: float) -> Measured:
    if system.api is Api.GRPC:
        return measure(system, load, seconds)
    seconds *= 2 if load.in_flight > 64 else 1  # its connections take a good part of a second to open
    measured = measure(system, load, seconds)
    # The calls in flight when the warm-up ends are answered within the round.  h2load's sample leaves them out, which
    # would cost the slower system more.
    return replace(measured, sample=replace(measured.sample, rate=measured.sample.rate + load.in_flight / seconds))


def main() -> None:
    """Measure, print, and keep the tables."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    parser.add_argument("--out", type=Path, help="the folder of the result and its page")
    parser.add_argument("--apis", nargs="+", type=Api, choices=[*Api], default=[*Api])
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=LOADS)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each round")
    options = parser.parse_args()
    require(COMPARE)
    began, machine = datetime.now(UTC).isoformat(timespec="seconds"), look(Path(tempfile.gettempdir()))
    result = EtcdApiResult(began, machine, etcd_version(), options.repeats, options.seconds, CLIENTS)
    with tempfile.TemporaryDirectory(prefix="quorate-etcd-api-") as folder:
        try:
            compare(result, Path(folder), options.apis, options.loads)
        except (ProcessError, SampleError) as error:
            sys.exit(f"the figures would mean nothing: {error}")
    print(tables(result))
    publish(result, options.out, ETCD_API)


if __name__ == "__main__":
    main()
