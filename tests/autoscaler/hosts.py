"""A group whose servers have a host each.  A removed host falls silent, where a process on loopback would refuse."""

from __future__ import annotations

import ctypes
import os
import subprocess
from contextlib import ExitStack
from pathlib import Path
from signal import SIGKILL, Signals

from tests.autoscaler.group import Group
from tests.operating.hosts import NETWORK, Hosts
from tests.support.server import Server
from transport.address import DEFAULT_PORT

CLONE_NEWNET = 0x40000000


class HostGroup(Group):
    """It needs root, and moves this process into the hosts' closed network for good."""

    def __init__(self, folder: Path, stack: ExitStack, *options: str) -> None:
        super().__init__(folder, stack, *options)
        assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0, "cannot make namespaces: run this as root"
        self._hosts = Hosts(folder, stack)
        self._hosts.switch.sh(f"ip link add name platform up master net type veth peer name eth0 netns {os.getpid()}")
        subprocess.run(["sh", "-ec", f"ip address add {NETWORK}.1/24 dev eth0; ip link set eth0 up"], check=True)

    def _make(self, name: str, *options: str) -> Server:
        host = self._hosts.add(name)
        http = f"{host.address}:{DEFAULT_PORT + 1}"
        server = Server(self.folder, name, DEFAULT_PORT, *options, "--insecure", "--http", http)
        server.address, server.http = f"{host.address}:{DEFAULT_PORT}", http
        # Fault hooks are for loopback only.
        server.program = (*host.enter, "env", "--unset=QUORATE_FAULT_HOOKS", *self.program)
        return server

    def _stop(self, number: int, signal: Signals) -> None:
        unplug = "\n".join(f"ip link set {server.name} nomaster" for server in self.servers[:number])
        if signal == SIGKILL:
            # First, or the kernel would tell the others that the process has ended.
            self._hosts.switch.sh(unplug)
        super()._stop(number, signal)
        self._hosts.switch.sh(unplug)
