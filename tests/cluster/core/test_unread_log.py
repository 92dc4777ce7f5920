"""Servers start, serve and stop while nobody reads their output."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from urllib.request import urlopen

import pytest

from tests.support.cluster import Cluster
from tests.support.command import PROGRAM, environment
from tests.support.full_pipe import FullPipe
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

HOSTED = """
import os, quorate, sys
with quorate.hosted():
    os.mkdir(sys.argv[1])
    sys.stdin.read()
"""
CONSUMER = """
import quorate, sys, threading
class Mail(quorate.Replicated, name="mail"):
    outbox: quorate.Queue[int]
    @quorate.command
    def send(self, number: int) -> None:
        self.outbox.append(number)
done = threading.Event()
with quorate.hosted() as client:
    sys.stdin.read()
    mail = Mail.on(client)
    mail.send(0), mail.send(1)
    with quorate.consume(mail.outbox, lambda number: 1 / number and done.set()):
        done.wait()
"""
EMBEDDED = """
import asyncio, logging, os, pathlib, quorate, sys
async def main():
    config = quorate.NodeConfig(data_dir=pathlib.Path(os.environ["QUORATE_DATA_DIR"]), bind=os.environ["QUORATE_BIND"])
    async with quorate.Node(config):
        logging.getLogger("quorate.raft").warning("a warning")
        await asyncio.to_thread(sys.stdin.read)
asyncio.run(main())
"""


@contextmanager
def serving(server: Server, pipe: FullPipe, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    """A program whose server has stored a key.  Its log and its spans go to the pipe."""
    place = {"QUORATE_BIND": server.address, "QUORATE_DATA_DIR": str(server.data_dir)}
    env = environment(place | {"OTEL_TRACES_EXPORTER": "console"})
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=pipe.writer, stderr=pipe.writer) as process:
        try:
            wait_until("it serves", lambda: server.put("k", "v"))
            yield process
        finally:
            process.kill()


def kill_and_see_it_return(server: Server) -> None:
    os.kill(int((server.data_dir / "lock").read_text().split()[0]), signal.SIGKILL)
    wait_until("it serves again", lambda: server.put("k", "w"))


def test_start_serves_and_stops(cluster: Cluster) -> None:
    with FullPipe() as pipe, serving(cluster.add(), pipe, *PROGRAM, "start") as process:
        process.terminate()
        assert process.wait(DEADLINE_S) == 0


def test_a_metric_counts_the_lines_for_a_collector_that_has_gone(cluster: Cluster) -> None:
    server = cluster.add()

    def has_dropped() -> object:
        with suppress(OSError), urlopen(f"http://{server.http}/metrics", timeout=DEADLINE_S) as page:
            return re.search(rb"\nquorate_log_dropped_lines_total [1-9]", page.read())
        return None

    with FullPipe() as pipe, serving(server, pipe, *PROGRAM, "start"):
        pipe.reader.close()
        wait_until("lines are counted", has_dropped)


def test_run_restarts_its_server_and_stops(cluster: Cluster) -> None:
    server = cluster.add()
    begun = server.data_dir.with_name("begun")
    application = ("sh", "-c", 'touch "$0"; exec cat', str(begun))
    with FullPipe() as pipe, serving(server, pipe, *PROGRAM, "run", "--grace=60", "--", *application) as process:
        wait_until("the application runs", begun.exists)
        kill_and_see_it_return(server)
        process.terminate()
        assert process.wait(DEADLINE_S) == 128 + signal.SIGTERM


@pytest.mark.parametrize("setup", ["", "import logging; logging.basicConfig()"])
def test_a_worker_restarts_its_server_again_and_again(cluster: Cluster, setup: str) -> None:
    server = cluster.add()
    begun = server.data_dir.with_name("begun")
    with FullPipe() as pipe, serving(server, pipe, sys.executable, "-c", setup + HOSTED, str(begun)) as process:
        wait_until("the program runs", begun.exists)
        kill_and_see_it_return(server)
        kill_and_see_it_return(server)
        if setup:  # At the exit Python waits for the program's own handler.
            pipe.reader.read(1 << 20)
        process.communicate(timeout=DEADLINE_S)
        assert process.returncode == 0


@pytest.mark.parametrize("program", [EMBEDDED, CONSUMER], ids=["a node", "a consumer whose job fails"])
def test_a_program_goes_on_after_a_warning(cluster: Cluster, program: str) -> None:
    with FullPipe() as pipe, serving(cluster.add(), pipe, sys.executable, "-c", program) as process:
        process.communicate(timeout=DEADLINE_S)
        assert process.returncode == 0
