"""A newcomer follows the README: three servers by hand, a killed leader, a client, all as it stands there."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.ports import PortBlock, free_ports
from tests.support.command import PROGRAM, environment
from tests.support.waiting import wait_until
from tests.unit.project.running import said
from tests.unit.project.test_docs import README, one_with, section

pytestmark = pytest.mark.cluster
PORTS = (7946, 7956, 7966)


class Terminals:
    """Where the README's commands are typed, with other ports than its own."""

    def __init__(self, folder: Path, first: int) -> None:
        self.folder = folder
        self.ports = {str(port): str(first + port - PORTS[0]) for port in PORTS}
        self.servers: dict[str, subprocess.Popen[bytes]] = {}

    def here(self, text: str) -> str:
        """The text with this test's ports."""
        return re.sub("|".join(self.ports), lambda found: self.ports[found[0]], text)

    def type(self, line: str) -> str:
        """Run one line; returns what it prints, "" when it fails. A server goes on in its terminal."""
        words = shlex.split(self.here(line), comments=True)
        if words[:3] == ["python", "cli.py", "start"]:
            bind = [] if "--bind" in words else ["--bind", f"127.0.0.1:{self.ports['7946']}"]
            self.servers[" ".join(words)] = self._open([*words[2:], *bind])
            return ""
        if words[0] == "pkill":
            (process,) = [server for typed, server in self.servers.items() if words[-1] in typed]
            process.kill()
            process.wait()
            return ""
        assert words[:2] == ["python", "cli.py"], line
        address = [] if "--address" in words else ["--address", f"127.0.0.1:{self.ports['7946']}"]
        command = [*PROGRAM, *words[2:], *address]
        done = subprocess.run(command, cwd=self.folder, env=environment(), capture_output=True, text=True, check=False)
        return done.stdout if done.returncode == 0 else ""

    def _open(self, words: list[str]) -> subprocess.Popen[bytes]:
        with (self.folder / "log").open("ab") as log:
            return subprocess.Popen([*PROGRAM, *words], cwd=self.folder, env=environment(), stdout=log, stderr=log)


@contextmanager
def terminals(folder: Path) -> Iterator[Terminals]:
    """Some terminals, and the end of all that runs in them."""
    ports = PortBlock()
    typed = Terminals(folder, ports.first)
    try:
        yield typed
    finally:
        for server in typed.servers.values():
            server.kill()
            server.wait()
        ports.close()


def test_the_replicated_class(tmp_path: Path) -> None:
    """The first program prints what its comment says, and its next run finds the seat booked."""
    program = f"import os; os.environ['QUORATE_BIND'] = '127.0.0.1:{free_ports(2)}'\n" + one_with("README.md", "hosted")

    assert said(program, tmp_path) == "True False\n"
    assert said(program.replace('"ann"', '"eve"'), tmp_path) == "False False\n"


def test_three_servers_a_killed_leader_and_a_client(tmp_path: Path) -> None:
    """Every line of the section, in its order; a command that comes too early is typed again, as the page says."""
    blocks = re.findall(r"^```console\n(.*?)^```", section(README, "Three servers"), re.MULTILINE | re.DOTALL)
    (activate, *starts), (put, peers), (kill, get, members) = (
        re.findall(r"^\$ (.+)", one, re.MULTILINE) for one in blocks[:3]
    )
    program = one_with("README.md", "import Client")
    assert activate == ". .venv/bin/activate"
    with terminals(tmp_path) as shell:
        for line in starts:
            shell.type(line)
        wait_until("a write", lambda: shell.type(put))
        wait_until("three voters", lambda: len(re.findall(r" yes ", shell.type(peers))) == len(PORTS))

        shell.type(kill)
        assert shell.type(get) == "hello"
        wait_until("the others miss it", lambda: re.search(r"\bfailed\b", shell.type(members)))
        assert said(shell.here(program), tmp_path) == "hello\n"
