"""Servers as on macOS, and what Windows says instead."""

from __future__ import annotations

import os
import signal
import socket
import sys
from pathlib import Path

import pytest

from quorate.hosting.manager import process_name
from tests.laptops.harness import AS_MACOS, command, program
from tests.ports import free_ports
from tests.support.command import run
from tests.support.hosting import HOLD, STOPPED, Host
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.laptops

PUT = "import quorate; quorate.hosted(timeout_s=60).start().kv.put('a', 'kept')"
FAMILY = "setsid sleep 600 & echo child $!; echo parent $$; exec sleep 600"


@pytest.fixture
def host(tmp_path: Path) -> Host:
    made = Host(tmp_path / "host")
    made.variables |= AS_MACOS
    return made


def printed_pid(host: Host, word: str) -> int:
    lines = wait_until(word, lambda: [line for line in host.log.splitlines() if line.startswith(f"{word} ")])
    return int(lines[-1].split()[1])


def test_workers_share_a_hosted_server_that_is_restarted_and_ends_with_them(host: Host) -> None:
    with host.running("-c", HOLD) as first:
        wait_until("the worker has entered", lambda: "entered" in host.log)
        killed = host.server_pid
        os.kill(killed, signal.SIGKILL)
        wait_until("another server serves", lambda: host.log.count("serving at") == 2)
        assert (
            run(PUT, env=host.variables | {"QUORATE_DATA_DIR": str(host.data_dir)}, program=(sys.executable, "-c")).code
            == 0
        )
        second = command(
            "darwin", "start", "--data-dir", str(host.data_dir), "--bind", f"127.0.0.1:{host.port}", "--http", "off"
        )
        assert f"another server (pid {host.server_pid})" in second.error
        first.terminate()
        wait_until("the server stops in order", lambda: STOPPED in host.log)


def test_hosted_names_the_process_that_has_its_port(host: Host) -> None:
    with socket.create_server(("127.0.0.1", host.port + 1)), host.running("-c", HOLD) as worker:
        assert worker.wait(DEADLINE_S) == 1
    assert f"is held by process {os.getpid()}" in host.log


def test_run_passes_on_a_stop_and_ends_what_the_application_has_left(host: Host) -> None:
    application = "import os, quorate, sys; quorate.hosted(timeout_s=60).start(); os.execvp('sh', sys.argv[1:])"
    with host.running(
        "-m", "quorate", "run", "--grace", "120", "--", sys.executable, "-c", application, "sh", "-c", FAMILY
    ) as front:
        family = [printed_pid(host, word) for word in ("child", "parent")]
        front.terminate()
        assert front.wait(DEADLINE_S) == 128 + signal.SIGTERM
        assert not any(map(process_name, family))
        assert not host.has_server()
    assert "Traceback" not in host.log


def test_a_started_server_serves_commands_and_a_killed_lock_ends_its_command(host: Host) -> None:
    address, backup = ("--address", host.address), str(host.folder / "backup")
    with host.running("-m", "quorate", "start") as server:
        wait_until("it has a leader", lambda: command("darwin", "health", *address).code == 0)
        for line in (("kv", "put", "a", "b"), ("status",), ("info",), ("backup", backup)):
            done = command("darwin", *line, *address)
            assert done.code == 0, done.err
        assert command("darwin", "lock", *address, "job", "--", "sh", "-c", "exit 7").code == 7
        holder = Host(host.folder / "holder")
        holder.variables = AS_MACOS
        with holder.running("-m", "quorate", "lock", *address, "job", "--", "sh", "-c", FAMILY) as lock:
            family = [printed_pid(holder, word) for word in ("child", "parent")]
            lock.kill()
            wait_until("the command has ended", lambda: not any(map(process_name, family)))
        server.terminate()
        assert server.wait(DEADLINE_S) == 0
    assert "Traceback" not in host.log + holder.log


def test_a_local_cluster_is_started_paused_and_stopped(tmp_path: Path) -> None:
    def cluster(*arguments: str) -> str:
        done = command("darwin", "cluster", *arguments, "--data-dir", str(tmp_path))
        assert done.code == 0, done.err
        return done.out

    try:
        cluster("up", "2", "--base-port", str(free_ports(20)), "--timeout", "120")
        cluster("pause", "1")
        assert "paused" in cluster("status")
        cluster("kill", "1")
    finally:
        cluster("down")
    assert not any(process_name(lock.read_text().strip()) for lock in tmp_path.glob("*/lock"))


def test_three_servers_of_a_test_fit_the_default_limit_of_open_files() -> None:
    source = """
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
import logging, quorate, quorate.testing
logging.disable(logging.WARNING)
with quorate.testing.Servers(3) as servers, quorate.SyncClient(*servers.addresses, timeout_s=60) as client:
    client.kv.put("a", "b")
    print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""
    assert program("darwin", source) == "1024\n"


def test_each_way_to_start_a_server_on_windows_names_wsl() -> None:
    source = """
from quorate import Node, NodeConfig, QuorateError, hosted
from quorate.testing import Servers
for start in (hosted().start, hosted().__enter__, lambda: Node(NodeConfig("data")), Servers().__enter__):
    try:
        start()
    except QuorateError as error:
        print(error)
"""
    assert ["WSL" in line for line in program("win32", source).splitlines()] == [True] * 4
