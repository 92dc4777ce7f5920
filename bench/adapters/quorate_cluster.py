"""Quorate's servers for benchmarks, with the settings that `cluster up` gives them."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from bench.harness.client_process import run_client
from bench.harness.sample import Sample
from bench.workloads.loads import Load
from tests.support.cluster import Cluster
from tests.support.process import pids_of, start_all, wait_for
from tests.support.server import Server

SERVERS = 3
_LOOK_PERIOD_S = 0.05


class MeasuredServer(Server):
    """A server that reads the machine's certificates, as a user's does. They cost time at its start, and memory."""

    def _environment(self) -> dict[str, str]:
        return {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")} | self.variables


class MeasuredCluster(Cluster):
    """So many servers with these options, not started yet."""

    server_class = MeasuredServer

    def __init__(self, folder: Path, *options: str, count: int = SERVERS) -> None:
        super().__init__(folder)
        for _ in range(count):
            self.add(*options)

    def start(self) -> None:
        """Start the servers that do not run, and return when all agree."""
        start_all(self.servers)
        self.settle()

    def settle(self) -> None:
        """Return when all servers agree.  Raises ProcessError."""
        servers = self.servers
        wait_for(servers, "the servers agree", lambda: not self.disagreement(servers), period_s=_LOOK_PERIOD_S)


class QuorateCluster:
    """Three servers as a system to compare. app: their state machine, as for `start --app`."""

    name = "Quorate"

    def __init__(self, folder: Path, app: str = "") -> None:
        self._cluster = cluster = MeasuredCluster(folder, *(("--app", app) if app else ()))
        self.addresses = cluster.addresses
        self.start, self.settle, self.stop = cluster.start, cluster.settle, cluster.close

    @property
    def pids(self) -> list[int]:
        """The servers' processes, in order."""
        return pids_of(self._cluster.servers)

    def leader(self) -> int:
        """The number of the server that leads, once all agree."""
        self.settle()
        return self._cluster.servers.index(self._cluster.leader())

    def signal(self, index: int, number: signal.Signals) -> None:
        """Signal a server."""
        self._cluster.servers[index].signal(number)

    def run(self, load: Load, seconds: float) -> Sample:
        """Carry a load out with Quorate's own client, which is told of the leader and finds it by itself too."""
        leader = self.addresses[self.leader()]
        others = [address for address in self.addresses if address != leader]
        return run_client("bench.adapters.quorate_client", [leader, *others], load, seconds)
