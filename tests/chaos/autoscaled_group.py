"""Servers as an autoscaler runs them: it starts a process, asks /ready, sends a signal, and knows nothing else."""

from __future__ import annotations

from contextlib import ExitStack, closing
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from signal import SIGKILL, SIGTERM, Signals

from tests.ports import free_ports
from tests.support.command import PROGRAM
from tests.support.process import end_all
from tests.support.server import LOOK_TIMEOUT_S, Server, start_ready


class ProbedServer(Server):
    """A server that is probed by HTTP."""

    def is_ready(self) -> bool:
        with closing(HTTPConnection(self.http, timeout=LOOK_TIMEOUT_S)) as connection:
            connection.request("GET", "/ready")
            return connection.getresponse().status == 200


class Group:
    """Each server gets a new name, a new address, an empty disk and `options`.  All end with `stack`."""

    def __init__(self, folder: Path, stack: ExitStack, *options: str) -> None:
        self.servers: list[Server] = []
        """The running ones, oldest first."""
        self.options = options
        self.program = PROGRAM
        self.folder = folder
        self._stack = stack
        self._numbers = count()

    def scale(self, size: int) -> None:
        """Start the missing servers, or stop the oldest, all at once."""
        self._start(size - len(self.servers))
        self._stop(len(self.servers) - size, SIGTERM)

    def replace_all(self, signal: Signals, *, starts_first: bool) -> None:
        """Replace the servers one by one, without a pause."""
        for _ in range(len(self.servers)):
            if starts_first:
                self._start(1)
            self._stop(1, signal)
            if not starts_first:
                self._start(1)

    def _start(self, number: int) -> None:
        first = len(self.servers)
        for _ in range(number):
            peers = [f"--peer={server.address}" for server in self.servers]
            server = ProbedServer(self.folder, f"s{next(self._numbers)}", free_ports(2), *peers, *self.options)
            server.program = self.program
            self._stack.callback(server.kill)
            self.servers.append(server)
        start_ready(*self.servers[first:])

    def _stop(self, number: int, signal: Signals) -> None:
        oldest, self.servers = self.servers[:number], self.servers[number:]
        codes = end_all(oldest, signal)
        assert signal == SIGKILL or not any(codes.values()), f"the exit codes are {codes}"
