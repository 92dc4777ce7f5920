"""A host whose programs use `hosted`: their folder, their settings, and their server as seen from outside."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from quorate.hosting.manager import process_name
from tests.ports import free_ports
from tests.support.command import environment
from tests.support.waiting import wait_until

STOPPED = "the server has exited: it was stopped"
HOLD = "import quorate, signal; quorate.hosted().start(); print('entered', flush=True); signal.pause()"


class Host:
    """One folder, with a port for the server and one for the program."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder = folder
        self.port = free_ports(2)
        self.address = f"127.0.0.1:{self.port + 1}"
        self.data_dir = folder / "quorate-data"
        self.makes_data_dir = True
        self.variables = {"QUORATE_BIND": self.address, "QUORATE_HTTP": "off"}

    @property
    def log(self) -> str:
        """What its programs and servers have printed."""
        return (self.folder / "log").read_text()

    @property
    def server_pid(self) -> int:
        """The process of its latest server."""
        return int(wait_until("a server has the data directory", (self.data_dir / "lock").read_text))

    def has_server(self) -> bool:
        """Whether its latest server has not ended.  A process that exits closes its files first."""
        with suppress(OSError):
            pid = (self.data_dir / "lock").read_text().strip()
            return bool(process_name(pid) and os.listdir(f"/proc/{pid}/fd"))
        return False

    def prepare(self) -> None:
        """Make the data directory, because a program without a terminal would refuse to."""
        if self.makes_data_dir and not self.data_dir.exists():
            self.data_dir.mkdir()

    @contextmanager
    def running(self, *arguments: str, under: Sequence[str] = ()) -> Iterator[subprocess.Popen[bytes]]:
        """Python with these arguments, in a process group that is killed at the end.  under: a command that runs it."""
        self.prepare()
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(
                [*under, sys.executable, *arguments],
                cwd=self.folder,
                env=environment(self.variables),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print(self.log)
            wait_until("no server outlives its program", lambda: not self.has_server())
