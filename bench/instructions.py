"""A server's instructions for a put and a get at each port, beside those of another commit.  It needs valgrind.

    python -m bench.instructions [--calls 200] [--limit 3] COMMIT [--ports native http]

Each side is one server with keys and tokens.  They get their calls alternately, one at a time, and what their timers
cost meanwhile is subtracted.  It exits with 1 if this checkout is over the limit.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from bench.adapters.port_clients import PORTS, Connection, ask, wait_until_ready
from bench.adapters.secured_server import ROOT, SecuredServer, secured_server, write_users
from bench.side_by_side import checkout_of

ROUNDS: Final = 3
_SERVER: Final = """
import ctypes, os, runpy, signal, sys
folder, fork = sys.argv.pop(1), ctypes.PyDLL(None).fork

def count(*_):
    if not (child := fork()):
        os._exit(0)
    os.waitpid(child, 0)
    os.rename(f"{folder}/{child}.out", f"{folder}/{os.getpid()}.count")

signal.signal(signal.SIGURG, count)
if os.path.exists("storage/disk/disk_thread.py"):
    from storage.disk import disk_thread
    latency = getattr(disk_thread, "CommitLatency", None) or disk_thread.Pace  # its name in 0.3.0
    latency.needs_thread = lambda self, now: False
runpy.run_path("cli.py", run_name="__main__")
"""
"""Valgrind writes its count when a process ends, and a child inherits the count so far. It makes every
disk look slow, so the server is told to commit as on a fast one."""


def counts(servers: list[SecuredServer]) -> list[int]:
    """The instructions of each server so far."""
    for server in servers:
        os.kill(server.pid, signal.SIGURG)
    found = []
    for server in servers:
        path = server.folder / f"{server.pid}.count"
        while server.is_running() and not path.exists():
            time.sleep(0.01)
        found.append(int(path.read_bytes().rpartition(b"summary:")[2]))
        path.unlink()
    return found


def measure(servers: list[SecuredServer], work: Callable[[], None]) -> tuple[list[int], float]:
    """The instructions of each server during some work, and its seconds."""
    before, began = counts(servers), time.monotonic()
    work()
    return [end - start for start, end in zip(before, counts(servers), strict=True)], time.monotonic() - began


def make_calls(connections: list[Connection], kind: str, calls: int) -> None:
    """Put or get values of 100 bytes."""
    for number in range(calls):
        for one in connections:
            key = f"key/{number:016}"
            ask(one, one.put(key, b"x" * 100) if kind == "put" else one.get(key))


def compare(servers: list[SecuredServer], calls: int, ports: list[str]) -> float:
    """Print the table, and return the largest rise in percent."""
    counts(servers)
    idle, idle_s = measure(servers, partial(time.sleep, 5))
    rises = []
    print(f"{'':12}{'before':>10}{'now':>10}")
    for name in ports:
        connect = PORTS[name]
        with closing(connect(servers[0], "admin")) as old, closing(connect(servers[1], "admin")) as new:
            for kind in ("put", "get"):
                # The median leaves out the first round, which warms up.
                rounds = [measure(servers, partial(make_calls, [old, new], kind, calls)) for _ in range(ROUNDS)]
                before, now = (
                    median(used[side] - idle[side] * took_s / idle_s for used, took_s in rounds) / calls
                    for side in (0, 1)
                )
                rises.append(100 * (now / before - 1))
                print(f"{name:7}{kind:5}{before:10,.0f}{now:10,.0f}{rises[-1]:+7.1f} %", flush=True)
    return max(rises)


def main() -> None:
    """Compare this checkout with the commit of the command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("commit", help="or a folder")
    parser.add_argument("--calls", type=int, default=200, help="in each of three rounds")
    parser.add_argument("--limit", type=float, default=3.0, help="in percent")
    parser.add_argument("--ports", nargs="+", choices=[*PORTS], default=[*PORTS])
    options = parser.parse_args()
    os.environ["PYTHONHASHSEED"] = "0"
    with TemporaryDirectory(prefix="quorate-instructions-") as name, ExitStack() as stack:
        folder, servers = Path(name), []
        write_users(folder)
        program = ["valgrind", "-q", "--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={folder}/%p.out"]
        program += [sys.executable, "-c", _SERVER, name]
        for checkout in (checkout_of(options.commit, folder), ROOT):
            packages = ["actors", "commands", "quorate", "storage", "transport"]
            subprocess.run([sys.executable, "-m", "compileall", "-q", *packages], cwd=checkout, check=True)
            servers.append(stack.enter_context(secured_server(folder, program=program, checkout=checkout)))
        for server in servers:
            wait_until_ready(server, voters=1, timeout_s=600)
        sys.exit(compare(servers, options.calls, options.ports) > options.limit)


if __name__ == "__main__":
    main()
