"""The command line as on macOS and under Wine, with servers on Linux."""

from __future__ import annotations

from pathlib import Path

import pytest

from commands.root import COMMANDS, SERVER_COMMANDS
from tests.laptops.harness import SYSTEMS, command, program
from tests.ports import free_ports
from tests.support.cluster import Cluster

pytestmark = pytest.mark.laptops

LINES = """
import shlex, sys
from commands.root import root

for line in sys.argv[1:]:
    code = root.main(shlex.split(line), standalone_mode=False)
    assert not code, line
"""
"""Many commands in one process, which saves their starts."""


@pytest.mark.parametrize("system", SYSTEMS)
def test_the_commands_of_clients_work(system: str, shared: Cluster, tmp_path: Path) -> None:
    asking = [
        f"kv put {system} laptop",
        *("status", "members", "raft peers", "lease grant 60", "event send hello", "top", "page --for 0.1"),
        f"debug bundle {tmp_path}/bundle.tgz",
        f"backup {tmp_path}/one",
        f"backup {tmp_path}/many --keep 2",
        f"kv delete {system}",
        f"restore {tmp_path}/many --replace",
        f"export {tmp_path}/rows.sqlite --from {tmp_path}/many",
        f"export {tmp_path}/rows.jsonl",
        f"kv delete {system}",
        f"import {tmp_path}/rows.jsonl",
        f"kv get {system}",
    ]
    alone = ["--help", "version", f"keys generate {tmp_path}/key", f"tokens generate {tmp_path}/tokens --name a"]
    lines = [*alone, *(f"{line} --address {shared.servers[0].address}" for line in asking)]
    quiet = "import sys\nsys.stderr = sys.stdout" + LINES
    printed = program(system, quiet, *lines)
    assert all(f"\n  {name} " in printed for name in COMMANDS)
    assert printed.endswith("\nlaptop")


@pytest.mark.parametrize("system", SYSTEMS)
def test_a_refused_connection_is_named(system: str) -> None:
    done = command(system, "status", "--address", f"127.0.0.1:{free_ports(1)}")
    assert done.code == 3
    assert "connection refused" in done.error


@pytest.mark.parametrize("line", [*(f"{name} --any thing" for name in sorted(SERVER_COMMANDS)), "lock job -- true"])
def test_what_windows_cannot_do_asks_for_wsl_in_one_line(line: str) -> None:
    done = command("win32", *line.split())
    assert (done.code, done.err) == (1, done.error + "\n")
    assert "WSL" in done.error


def test_the_mode_of_a_key_file_means_nothing_on_windows(tmp_path: Path) -> None:
    key = tmp_path / "key"
    assert command("win32", "keys", "generate", str(key)).code == 0
    key.chmod(0o666)
    program("win32", "import sys\nfrom transport.keys import load\nload(sys.argv[1])", str(key))
