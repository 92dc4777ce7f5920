"""Quorate's servers with a probe on each event loop (watched_server.py)."""

from __future__ import annotations

import sys

from bench.adapters.quorate_cluster import MeasuredCluster, MeasuredServer
from bench.harness.stalls import Stall, read_stalls
from tests.support.process import wait_for


class WatchedServer(MeasuredServer):
    """A server that notes its stalls beside its log. It takes only the options of watched_server.py."""

    has_own_session = False

    @property
    def command(self) -> list[str]:
        """The arguments of watched_server.py."""
        return [self.name, self.address, str(self.data_dir), str(self.log.with_suffix(".stalls")), *self.options]


class WatchedCluster(MeasuredCluster):
    """The first server founds the cluster, and the others join it."""

    server_class = WatchedServer
    program = sys.executable, "-m", "bench.adapters.watched_server"

    def settle(self) -> None:
        """Return when all servers agree, and have applied the same entries."""
        super().settle()
        servers = self.servers
        wait_for(servers, "all have caught up", lambda: len({one.status()["applied_index"] for one in servers}) == 1)

    def stalls(self, index: int, since: float) -> list[Stall]:
        """When and how long a server's loop stood still."""
        return read_stalls(self.servers[index].log.with_suffix(".stalls"), since)
