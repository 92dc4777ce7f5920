"""A group whose servers have a host each.  A removed host falls silent, where a process on loopback would refuse."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from signal import SIGKILL, Signals

from tests.autoscaler.group import Group, ProbedServer
from tests.operating.hosts import Hosts
from tests.support.server import Server
from transport.address import DEFAULT_PORT


class HostGroup(Group):
    """It needs root, and moves this process into the hosts' closed network for good."""

    def __init__(self, folder: Path, stack: ExitStack, *options: str) -> None:
        super().__init__(folder, stack, *options)
        self._hosts = Hosts(folder, stack)
        self._hosts.enter()

    def _make(self, name: str, *options: str) -> Server:
        host = self._hosts.add(name)
        http = f"{host.address}:{DEFAULT_PORT + 1}"
        server = ProbedServer(self.folder, name, DEFAULT_PORT, *options, "--insecure", "--http", http)
        server.address, server.http = f"{host.address}:{DEFAULT_PORT}", http
        server.under = tuple(host.enter)
        server.variables = {}  # Fault hooks are for loopback only.
        return server

    def _stop(self, number: int, signal: Signals) -> None:
        unplug = "\n".join(f"ip link set {server.name} nomaster" for server in self.servers[:number])
        if signal == SIGKILL:
            # First, or the kernel would tell the others that the process has ended.
            self._hosts.switch.sh(unplug)
        super()._stop(number, signal)
        self._hosts.switch.sh(unplug)
