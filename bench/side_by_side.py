"""Several checkouts of Quorate, and etcd, side by side: is a change faster?

    python -m bench.side_by_side [--loads put-1,get-1] [--rounds 14] [--seconds 0.4] after=. before=HEAD etcd

All clusters run the whole time, and alternate in rounds of less than a second, so a slow time of the machine hits all
of them. A side is a folder or a commit.  All run on this Python, and the first is compared with each other one.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, Protocol

from bench.adapters.etcd_cluster import EtcdCluster
from bench.adapters.quorate_cluster import MeasuredCluster
from bench.adapters.system import running
from bench.harness.machine import look
from bench.harness.usage import cpu_s
from bench.needs import COMPARE, require
from bench.reports.side_by_side import SideRound, SidesResult, table
from bench.workloads.loads import Kind, Load, parse_load

ROOT: Final = Path(__file__).resolve().parents[1]


class Side(Protocol):
    """One of the clusters."""

    name: str

    def start(self) -> None:
        """Start the servers and the client."""

    def stop(self) -> None:
        """End them."""

    def run_round(self, load: Load, seconds: float) -> SideRound:
        """Carry out a load."""


class CheckoutSide:
    """Three servers and a client of one checkout."""

    program = "side_client.py"

    def __init__(self, name: str, checkout: Path, folder: Path) -> None:
        self.name = name
        self._checkout = checkout.resolve()
        self._folder = folder
        self._cluster = MeasuredCluster(folder)
        for server in self._cluster.servers:
            server.program, server.cwd = (sys.executable, str(self._checkout / "cli.py")), self._checkout
        self._client: subprocess.Popen[str] | None = None

    def start(self) -> None:
        """Start the servers and the client."""
        self._cluster.start()
        # The first server has founded the cluster, and leads it.
        address = self._cluster.addresses[0]
        self._client = subprocess.Popen(
            [sys.executable, str(ROOT / "bench" / "adapters" / self.program), address],
            cwd=self._checkout,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._read()

    def stop(self) -> None:
        """End them."""
        if self._client is not None:
            self._client.communicate()
        self._cluster.close()

    def run_round(self, load: Load, seconds: float) -> SideRound:
        """Carry out a load."""
        return self.run_line(f"{load.kind} {load.callers} {load.batch} {seconds}")

    def run_line(self, line: str) -> SideRound:
        """Carry out a load, given in the words of the client's program."""
        assert self._client is not None
        assert self._client.stdin is not None
        before = sum(cpu_s(server.pid) for server in self._cluster.servers)
        self._client.stdin.write(f"{line}\n")
        self._client.stdin.flush()
        answer = json.loads(self._read())
        used_s = sum(cpu_s(server.pid) for server in self._cluster.servers) - before
        return SideRound(answer["done"] / answer["seconds"], used_s / answer["done"] * 1e6)

    def _read(self) -> str:
        assert self._client is not None
        assert self._client.stdout is not None
        line = self._client.stdout.readline()
        if not line:
            raise RuntimeError(f"the client of {self.name} has ended")
        return line


class EtcdSide:
    """Three servers of etcd, and h2load."""

    name = "etcd"

    def __init__(self, folder: Path) -> None:
        require(COMPARE)
        self._cluster = EtcdCluster(folder)

    def start(self) -> None:
        """Start the servers; the client comes with each load."""
        self._cluster.start()

    def stop(self) -> None:
        """End them."""
        self._cluster.stop()

    def run_round(self, load: Load, seconds: float) -> SideRound:
        """Carry out a load."""
        before = sum(cpu_s(pid) for pid in self._cluster.pids)
        sample = self._cluster.run(load, seconds)
        return SideRound(sample.rate, (sum(cpu_s(pid) for pid in self._cluster.pids) - before) / sample.done * 1e6)


def compare(sides: Sequence[Side], loads: Sequence[Load], rounds: int, seconds: float) -> SidesResult:
    """Start all clusters and let them alternate."""
    began, machine = datetime.now(UTC).isoformat(timespec="seconds"), look(Path(tempfile.gettempdir()))
    by_load: dict[str, dict[str, list[SideRound]]] = {load.name: {} for load in loads}
    with running(sides):
        # Gets come first: etcd 3.4 spends more on gets after a burst of puts.
        for load in sorted(loads, key=lambda load: load.kind is Kind.PUT):
            for side in sides:
                side.run_round(load, seconds)  # warms up
            for round_ in range(rounds):
                for side in reversed(sides) if round_ % 2 else sides:
                    by_load[load.name].setdefault(side.name, []).append(side.run_round(load, seconds))
    return SidesResult(began, machine, rounds, seconds, by_load)


def checkout_of(source: str, folder: Path) -> Path:
    """A folder as it is, or the files of a commit, unpacked below `folder`."""
    if Path(source).is_dir():
        return Path(source)
    archive = subprocess.run(["git", "archive", source], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise SystemExit(f"{source} is neither a folder nor a commit of this checkout")
    unpacked = tempfile.mkdtemp(dir=folder)
    subprocess.run(["tar", "-x", "-C", unpacked], input=archive.stdout, check=True)
    return Path(unpacked)


def arguments(docstring: str | None) -> argparse.ArgumentParser:
    """The options of every comparison side by side."""
    parser = argparse.ArgumentParser(description=(docstring or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=14)
    parser.add_argument("--seconds", type=float, default=0.4, help="of each round")
    return parser


def _side(text: str, folder: Path) -> Side:
    if text == EtcdSide.name:
        return EtcdSide(folder / text)
    name, _, source = text.partition("=")
    return CheckoutSide(name, checkout_of(source or name, folder), Path(tempfile.mkdtemp(dir=folder)))


def main() -> None:
    """Compare the sides of the command line."""
    parser = arguments(__doc__)
    parser.add_argument("sides", nargs="+", help="[NAME=]FOLDER, [NAME=]COMMIT, or etcd")
    parser.add_argument("--loads", default="put-1,get-1", help="default: %(default)s")
    options = parser.parse_args()
    loads = [parse_load(name) for name in options.loads.split(",")]
    with tempfile.TemporaryDirectory(prefix="quorate-sides-") as folder:
        sides = [_side(text, Path(folder)) for text in options.sides]
        print(table(compare(sides, loads, options.rounds, options.seconds)))


if __name__ == "__main__":
    main()
