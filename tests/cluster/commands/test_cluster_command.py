"""`cluster`, used as a person would: real processes, one after the other command."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from storage.kv.messages.protocol import put
from tests.ports import free_ports
from tests.support.waiting import wait_until
from tests.unit.project.sources import ROOT
from transport.client.errors import OutcomeUnknown
from transport.client.one_server import OneServerClient

pytestmark = pytest.mark.cluster

COMMAND_TIMEOUT_S = 240
PORTS = 25


class Tool:
    """The command in one folder, from one base port on."""

    def __init__(self, folder: Path, program: tuple[str, ...]) -> None:
        self.folder = folder
        self.base_port = free_ports(PORTS)
        self._program = program

    def run(self, *arguments: str, expected: int = 0) -> subprocess.CompletedProcess[str]:
        """Run it, and check its exit code."""
        command, *rest = arguments
        done = subprocess.run(
            [sys.executable, *self._program, command, *rest, "--data-dir", str(self.folder)],
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == expected, f"{arguments}: {done.stdout}{done.stderr}"
        return done

    def up(self, count: int) -> list[dict[str, Any]]:
        """Start servers; the rows of the table."""
        done = self.run("up", str(count), "--base-port", str(self.base_port), "--format", "json")
        rows: list[dict[str, Any]] = json.loads(done.stdout)
        return rows

    def status(self) -> list[dict[str, Any]]:
        """The rows of the table."""
        rows: list[dict[str, Any]] = json.loads(self.run("status", "--format", "json").stdout)
        return rows


@pytest.fixture(params=[("cli.py", "cluster"), ("scripts/local_cluster.py",)], ids=["cli", "script"])
def tool(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Tool]:
    """The command, and the script that is the same."""
    tool = Tool(tmp_path / "cluster", request.param)
    yield tool
    if (tool.folder / "cluster.json").exists():
        tool.run("down")


@pytest.fixture
def cli(tmp_path: Path) -> Iterator[Tool]:
    """The command alone."""
    tool = Tool(tmp_path / "cluster", ("cli.py", "cluster"))
    yield tool
    if (tool.folder / "cluster.json").exists():
        tool.run("down")


def states(rows: list[dict[str, Any]]) -> list[str]:
    """What the processes do."""
    return [row["state"] for row in rows]


@pytest.mark.slow
def test_servers_outlive_the_command_and_end_with_down(tool: Tool) -> None:
    """`up` returns when all agree and leaves the servers running in sessions of their own; `down` ends them all."""
    rows = tool.up(3)

    assert states(rows) == ["running"] * 3
    assert sorted(row["role"] for row in rows) == ["follower", "follower", "leader"]
    assert [row["address"] for row in rows] == [f"127.0.0.1:{tool.base_port + 10 * index}" for index in range(3)]
    assert all(os.getsid(row["pid"]) == row["pid"] for row in rows)

    tool.run("down")

    assert states(tool.status()) == ["stopped"] * 3


@pytest.mark.slow
def test_down_stops_exactly_its_own(cli: Tool, tmp_path: Path) -> None:
    """Another local cluster goes on when this one is stopped."""
    other = Tool(tmp_path / "other", ("cli.py", "cluster"))
    cli.up(1)
    other.up(1)
    try:
        cli.run("down")

        assert states(other.status()) == ["running"]
    finally:
        other.run("down")


@pytest.mark.slow
def test_three_servers_start_by_default_and_commands_name_the_survivors_of_the_leader(tmp_path):
    tool = Tool(tmp_path / "local-cluster", ("scripts/local_cluster.py",))
    try:
        rows = json.loads(tool.run("up", "--base-port", str(tool.base_port), "--format", "json").stdout)
        (leader,) = (row for row in rows if row["role"] == "leader")
        assert f"killed {leader['name']}" in tool.run("kill", "leader").stderr

        put = [sys.executable, ROOT / "cli.py", "kv", "put", "a", "1", "--timeout", str(COMMAND_TIMEOUT_S), "--address"]
        refused = subprocess.run([*put, leader["address"]], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert refused.returncode == 3
        subprocess.run([*put, refused.stderr.split()[-1].removesuffix(".")], check=True)

        assert states(json.loads(tool.run("up", "--format", "json").stdout)) == ["running"] * 3
    finally:
        tool.run("down")


@pytest.mark.slow
def test_a_killed_server_is_started_again(cli: Tool) -> None:
    """`kill` ends one server, the others go on, and a second `up` brings it back with its data."""
    cli.up(3)
    cli.run("kill", "0")
    assert states(cli.status()) == ["stopped", "running", "running"]

    rows = cli.up(3)

    assert states(rows) == ["running"] * 3
    assert len({(row["leader"], row["term"]) for row in rows}) == 1


@pytest.mark.slow
def test_a_paused_server_is_there_and_silent(cli: Tool) -> None:
    """`pause` and `resume` take a number or a name."""
    cli.up(1)
    cli.run("pause", "server-0")
    (row,) = cli.status()
    assert (row["state"], row["role"]) == ("paused", None)

    cli.run("resume", "0")

    # `status` gives a server only a second to answer.
    (row,) = wait_until("it answers again", lambda: [row for row in cli.status() if row["role"]])
    assert (row["state"], row["role"]) == ("running", "leader")


@pytest.mark.long
def test_a_cut_off_leader_is_replaced_and_follows_when_healed(cli: Tool) -> None:
    """`partition` cuts real links: the majority elects another leader, and `heal` brings the old one back."""
    rows = cli.up(3)
    leader = next(row["index"] for row in rows if row["role"] == "leader")
    others = [str(row["index"]) for row in rows if row["index"] != leader]
    cli.run("partition", f"{leader},{'+'.join(others)}")
    with OneServerClient(rows[int(others[0])]["address"]) as client:
        while True:
            # The first may have been handed to the old leader, whose answer cannot come through.
            with suppress(OutcomeUnknown):
                client.propose(put("key", b"value"))
                break

    cli.run("heal")
    rows = cli.up(3)

    assert rows[leader]["role"] == "follower"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (("kill", "7"), 1, "no server '7'"),
        (("partition", "0,0"), 2, "write A,B"),
        (("partition", "0"), 2, "write A,B"),
        (("resume", "nobody"), 1, "no server 'nobody'"),
    ],
)
def test_a_slip_of_the_fingers_is_one_clear_line(cli: Tool, arguments: tuple[str, ...], code: int, words: str) -> None:
    """Wrong servers and sides are named, and nothing is done."""
    cli.up(1)

    assert words in cli.run(*arguments, expected=code).stderr


@pytest.mark.slow
def test_a_stopped_cluster_gets_advice_that_fits_it(cli: Tool) -> None:
    """It has no election, and it cannot move to other ports."""
    cli.up(1)
    cli.run("down")

    assert "cluster up" in cli.run("kill", "leader", expected=1).stderr
    with socket.create_server(("127.0.0.1", cli.base_port)):
        assert "--data-dir DIR and --base-port" in cli.run("up", expected=1).stderr


def test_there_is_nothing_to_stop_where_nothing_was_started(cli: Tool) -> None:
    """The folder is named, and the exit code is 1."""
    assert str(cli.folder) in cli.run("down", expected=1).stderr


@pytest.mark.slow
def test_a_server_that_cannot_start_shows_why(cli: Tool) -> None:
    """`up` ends with the words of the server's own log."""
    folder = cli.folder / "server-0"
    folder.parent.mkdir()
    folder.write_text("in the way of the data directory")

    done = cli.run("up", "1", "--base-port", str(cli.base_port), expected=1)

    assert "server-0 exited" in done.stderr
    assert "is a file" in done.stderr
