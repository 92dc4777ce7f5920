"""A newcomer follows the README: replicated classes, three servers by hand, a killed leader and the console."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.ports import PortBlock, free_ports
from tests.support.command import ROOT
from tests.support.console import Terminal
from tests.support.pages import blocks, programs
from tests.support.shell import Shell
from tests.unit.project.running import said

pytestmark = pytest.mark.cluster
THREE_VOTERS = r"( yes .*){3}"


class Terminals(Shell):
    """A shell for commands, and one more for each server."""

    def __init__(self, folder: Path, first_port: int) -> None:
        own = [f"127.0.0.1:{first_port + offset}" for offset in (0, 10, 20, 5)]
        places = dict(zip(["127.0.0.1:7946", "127.0.0.1:7956", "127.0.0.1:7966", "127.0.0.1:2379"], own, strict=True))
        super().__init__(folder, places | {"--monitor-port 7958": f"--monitor-port {first_port + 12}"})
        self.servers: list[subprocess.Popen[bytes]] = []
        (folder / "cli.py").symlink_to(ROOT / "cli.py")

    def start(self, line: str) -> None:
        """Start a server, which goes on in its terminal."""
        line += "" if "--bind" in line else " --bind 127.0.0.1:7946"
        command = ["bash", "-c", f"exec {self.here(line)}"]
        self.servers.append(subprocess.Popen(command, cwd=self.folder, env=self.environment))


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Terminals]:
    """Terminals, and the end of all that runs in them."""
    with closing(PortBlock()) as ports:
        terminals = Terminals(tmp_path, ports.first)
        yield terminals
        for server in terminals.servers:
            server.kill()
            server.wait()


def test_the_replicated_class(tmp_path: Path) -> None:
    """The first program prints what its comment says, and its next run finds the seat booked."""
    program = f"import os; os.environ['QUORATE_BIND'] = '127.0.0.1:{free_ports(2)}'\n" + programs("README.md")[0]
    (tmp_path / "quorate-data").mkdir()
    assert "$ mkdir -m 700 quorate-data\n" in (ROOT / "README.md").read_text()

    assert said(program, tmp_path) == "True False\n"
    assert said(program.replace('"ann"', '"eve"'), tmp_path) == "False False\n"


def test_the_application_passes_its_test_and_refuses_a_duplicate(tmp_path: Path) -> None:
    """The program is whole, and its comment is true."""
    (program,) = blocks("docs/start/overview.md", "How Quorate works, and when to choose it")
    more = """
test_a_new_user_gets_a_mail_and_an_hour()
site = Site.in_memory()
site.sign_up("ann", "ann@example.org", "t1")
try:
    site.sign_up("eve", "ann@example.org", "t2")
except Exception as error:
    print(type(error).__name__, site.who("t2"))
"""

    assert said(program.text + more, tmp_path) == "Duplicate None\n"


@pytest.mark.slow
def test_three_servers_survive_a_killed_leader_and_a_killed_actor(shell: Terminals) -> None:
    """Every line of both sections, in its order."""
    starts, (put, peers), (kill, get, members) = (one.commands for one in blocks("README.md", "Three servers"))
    attach, kill_actor = (
        line.partition(" ")[2] for line in blocks("README.md", "Inside a server")[1].text.splitlines()
    )
    for line in starts:
        shell.start(line)
    shell.until(put)
    shell.until(peers, THREE_VOTERS)

    assert shell.run(kill).returncode == 0
    assert shell.servers[0].wait() == -9
    shell.until(get, "^hello$")
    shell.until(members, r"\bfailed\b")
    refused = shell.run("python cli.py leave --address 127.0.0.1:7946")
    assert (refused.returncode, "force-leave NAME" in refused.stderr) == (3, True)
    refused = shell.run("python cli.py leave first --address 127.0.0.1:7956")
    assert (refused.returncode, "force-leave NAME" in refused.stderr) == (2, True)

    shell.start(starts[0])
    shell.until(get.replace(":7956", ":7946"), "^hello$")

    with closing(Terminal(shell, attach)) as console:
        console.answer(kill_actor)
        console.until("actors", r"raft +2 +running")
    shell.until(get, "^hello$")


@pytest.mark.long
@pytest.mark.alone
def test_the_commands_that_show_the_evidence() -> None:
    (block,) = blocks("README.md", "Where it has run")
    for line in block.commands:
        subprocess.run([sys.executable, "-m", *line.removeprefix("python -m ").split()], cwd=ROOT, check=True)


@pytest.mark.slow
def test_the_diagram_shows_the_supervisors_of_a_real_server(shell: Terminals) -> None:
    """Each box has the actors that its supervisor has when all options are on."""
    diagram, _ = blocks("README.md", "Inside a server")
    shell.start(f"python cli.py start --etcd 127.0.0.1:2379 --compact-after 1h --monitor-port {free_ports(3)}")
    shell.until("python cli.py actors tree", r"etcd@1 +running")

    tree = re.findall(r"^(\w+) .*\n((?: .*\n)+)", shell.run("python cli.py actors tree").stdout, re.MULTILINE)

    assert dict(boxes(diagram.text.splitlines())) == {name: set(re.findall(r"(\w+)@", rows)) for name, rows in tree}


def boxes(lines: list[str]) -> Iterator[tuple[str, set[str]]]:
    """The name of each box of a drawing, and the bracketed words in it."""
    for top, line in enumerate(lines):
        for lid in re.finditer(r"\+=[=|]* (\w+) [=|]+\+", line):
            inside = "".join(below[lid.start() : lid.end()] + "\n" for below in lines[top:])
            yield lid[1], set(re.findall(r"\[(\w+)\]", inside.partition("\n+")[0]))
