"""Quorate and etcd on slow disks: python -m bench.disks [--rounds 5] [--out docs/results]

Every sync of every server is delayed (harness/slow_disk.py), which takes a C compiler.  Both systems get the same calls
of etcd's gRPC API, in short alternating rounds, so a slow time of the machine hits both.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from bench.adapters.etcd_cluster import SERVERS, EtcdCluster, call, etcd_version
from bench.adapters.etcd_load import generate, stale_gets
from bench.adapters.system import running
from bench.etcd_api import QuorateAsEtcd
from bench.harness.fleet import FleetError
from bench.harness.machine import look
from bench.harness.ports import Ports
from bench.harness.sample import SampleError
from bench.harness.slow_disk import NoSlowDiskError, SlowDisk, build
from bench.needs import COMPARE, require
from bench.pages import DISKS, keep, write
from bench.reports.disks import DisksResult, Round, table
from bench.workloads.loads import Kind, Load

SLOW_SYNC_S: Final = 0.010
USUAL_SYNC_S: Final = 0.002
STALL_S: Final = 1.0
AROUND_STALL_S: Final = 0.5


class OnSlowDisks(EtcdCluster):
    """Three servers of etcd, each with a disk of its own."""

    def __init__(self, folder: Path, ports: Ports, program: Path) -> None:
        self._disks = [SlowDisk(program, folder.with_suffix(f".disk{index}")) for index in range(SERVERS)]
        super().__init__(folder, ports)

    def run_round(self, seconds: float) -> Round:
        """Measure each row once."""
        self._delay(SLOW_SYNC_S)
        puts = self.run(Load(Kind.PUT, 64), seconds)
        with ThreadPoolExecutor(1) as beside:
            writes = beside.submit(self.run, Load(Kind.PUT, 8), seconds)
            gets = stale_gets(self._folder, self.addresses[self.leader()], seconds)
            writes.result()
        self._delay(USUAL_SYNC_S)
        return Round(puts.rate, gets.p50_ms, self._terms_of_a_stall())

    def _terms_of_a_stall(self) -> int:
        leader, before = self.leader(), self._term()
        with ThreadPoolExecutor(1) as beside:
            follower = self.addresses[(leader + 1) % SERVERS]
            writes = beside.submit(generate, self._folder, follower, Load(Kind.PUT, 1), STALL_S + 2 * AROUND_STALL_S)
            time.sleep(AROUND_STALL_S)
            self._disks[leader].stall(STALL_S)
            time.sleep(AROUND_STALL_S)
            if not self._disks[leader].is_waited_for():
                raise SampleError(f"{self.name}'s leader does not sync")
            writes.result()
        self.settle()
        return self._term() - before

    def _term(self) -> int:
        return int(call(self.addresses[0], "maintenance/status")["raftTerm"])

    def _delay(self, seconds: float) -> None:
        for disk in self._disks:
            disk.delay(seconds)

    def _command(self, index: int) -> list[str]:
        return [*self._disks[index].prefix, *super()._command(index)]


class QuorateOnSlowDisks(OnSlowDisks, QuorateAsEtcd):
    """The same of Quorate."""


def compare(result: DisksResult, folder: Path, rounds: int) -> None:
    """Add the rounds of both systems to a result."""
    ports, program = Ports(), build(folder)
    systems = [QuorateOnSlowDisks(folder / "quorate", ports, program), OnSlowDisks(folder / "etcd", ports, program)]
    with running(systems):
        for system in systems * rounds:
            measured = system.run_round(result.seconds)
            result.rounds.setdefault(system.name, []).append(measured)
            print(f"{system.name:<8} {measured}", file=sys.stderr)


def main() -> None:
    """Measure, print, and keep the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    parser.add_argument("--out", type=Path, help="the folder of the result and its page")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each round")
    options = parser.parse_args()
    require(COMPARE)
    began, machine = datetime.now(UTC).isoformat(timespec="seconds"), look(Path(tempfile.gettempdir()))
    result = DisksResult(began, machine, etcd_version(), options.seconds)
    with tempfile.TemporaryDirectory(prefix="quorate-disks-") as folder:
        try:
            compare(result, Path(folder), options.rounds)
        except NoSlowDiskError as error:
            sys.exit(f"the disks cannot be slowed: {error}")
        except (FleetError, SampleError) as error:
            sys.exit(f"the figures would mean nothing: {error}")
    print(table(result))
    if options.out:
        keep(result, options.out / DISKS)
        write(options.out)


if __name__ == "__main__":
    main()
