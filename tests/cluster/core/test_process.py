"""What surrounds the process of a server: its terminal, its stdout, its open files."""

from __future__ import annotations

import json
import re
import resource
import shlex
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.cluster import Cluster
from tests.support.command import PROGRAM, environment
from tests.support.server import Server
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster

FILES = 512


@contextmanager
def run_by_shell(server: Server, before: str, after: str = "") -> Iterator[subprocess.Popen[str]]:
    """A server whose process a line of shell begins, and is."""
    line = f"{before}; exec {shlex.join([*PROGRAM, *server.command])} {after}"
    with subprocess.Popen(["sh", "-c", line], env=environment(), stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_a_server_outlives_a_full_disk_behind_its_stdout_and_ends_with_its_terminal(cluster: Cluster) -> None:
    """It may have as many files open as the system allows; SIGHUP ends it in order."""
    server = cluster.add()
    with run_by_shell(server, f"ulimit -Sn {FILES}", ">/dev/full") as process:
        wait_until("it serves", lambda: server.cli("kv", "put", "k", "v").code == 0)
        soft, hard = resource.prlimit(process.pid, resource.RLIMIT_NOFILE)
        assert soft in (hard, 65_536)

        process.send_signal(signal.SIGHUP)
        _, said = process.communicate()

    assert process.returncode == 0
    assert "cannot print to stdout: No space left on device" in said
    assert "Traceback" not in said


@pytest.mark.slow
def test_a_server_under_nohup_outlives_its_terminal(cluster: Cluster) -> None:
    """A signal that was to be ignored still is."""
    server = cluster.add()
    with run_by_shell(server, "trap '' HUP") as process:
        wait_until("it serves", lambda: server.cli("kv", "put", "k", "v").code == 0)

        process.send_signal(signal.SIGHUP)

        assert server.cli("kv", "get", "k").code == 0
        process.terminate()
        process.communicate()
    assert process.returncode == 0


def test_too_few_open_files_are_said_at_once(cluster: Cluster) -> None:
    """One line, with what to try."""
    with run_by_shell(cluster.add(), "ulimit -n 64") as process:
        _, said = process.communicate()

    assert process.returncode == 1
    assert (
        said == "error: this process may have only 64 files open, and a server needs 256: raise the limit (ulimit -n)\n"
    )


def test_a_log_of_json_has_nothing_else(cluster: Cluster) -> None:
    """From the first line to the last, with stdout in the same file; the second server cannot start."""
    server = cluster.add("--log-format", "json")
    server.start()
    cluster.agree()
    second = Server(cluster.folder, "second", server.port)
    second.options, second.log = server.options, server.log
    second.start()
    assert second.wait_exit() == 1
    assert server.stop() == 0

    said = [json.loads(line)["message"] for line in server.log_text().splitlines()]
    assert f"address   {server.address}" in said
    assert any("in use" in line for line in said)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["$PATH", "/nowhere"], ids=["prlimit", "sh"])
def test_a_handler_gets_the_limits_that_the_server_was_started_with(cluster, path):
    """A handler that does not exist is still reported as such."""
    handlers = "query:files=/bin/sh -c 'echo $(ulimit -Sn) of $(ulimit -Hn)'", "query:lost=/nowhere/program"
    server = cluster.add("--http", "off", *(f"--event-handler={handler}" for handler in handlers))
    with run_by_shell(server, f'ulimit -Sn {FILES}; ulimit -Hn 1000; PATH="{path}"', ">/dev/null") as process:
        said = wait_until("it answers", lambda: re.search(r"\d+ of 1000", server.cli("query", "files").out))
        assert said[0] == f"{FILES} of 1000"
        assert resource.prlimit(process.pid, resource.RLIMIT_NOFILE) == (1000, 1000)
        wait_until("it says why", lambda: "cannot be run" in str(server.cli("query", "lost")))


@pytest.mark.slow
def test_an_accented_name_is_escaped_where_the_output_is_ascii(cluster, monkeypatch):
    """The lines of the log stay valid JSON."""
    monkeypatch.setenv("PYTHONIOENCODING", "ascii")
    server = cluster.add("--name", "café", "--log-format", "json")
    server.start()
    server.wait_log("server +caf")
    assert server.stop() == 0
    assert "café" in str([*map(json.loads, server.log_text().splitlines())])
