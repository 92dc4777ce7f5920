"""Programs that cannot make the local socket, such as those under eventlet: their calls go to the port."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.cluster import Cluster
from tests.support.command import environment

pytestmark = pytest.mark.recipes

PATCH = "import eventlet; eventlet.monkey_patch()"
IMPORT = "from quorate import *"
SANDBOX = """
import sys

def refuse(event, arguments):
    if event == {event!r} and type(arguments[0]).__name__ == "UnixSocket":
        raise RuntimeError("not allowed here")

sys.addaudithook(refuse)
"""
BEGINNINGS = {
    "eventlet": PATCH,
    "eventlet after the import": f"{IMPORT}; {PATCH}",
    "no new socket": SANDBOX.format(event="socket.__new__"),
    "no connection": SANDBOX.format(event="socket.connect"),
}

PROGRAM = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor
from quorate import Queue, Replicated, SyncClient, command, consume, query

class Site(Replicated, name="site"):
    visits: int = 0
    mails: Queue[int]

    @command
    def visit(self) -> int:
        self.visits += 1
        self.mails.append(self.visits)
        return self.visits

    @query
    def count(self) -> int:
        return self.visits

def visit_in_turn(_):
    with client.lock("turn"):
        return site.visit()

with SyncClient(sys.argv[1], timeout_s=60) as client:
    site, sent = Site.on(client), threading.Semaphore(0)
    for _ in range(10):
        assert site.visit() == site.count()
    with ThreadPoolExecutor(10) as pool:
        assert sorted(pool.map(lambda _: site.visit(), range(20))) == [*range(11, 31)]
        assert sorted(pool.map(visit_in_turn, range(5))) == [*range(31, 36)]
    with consume(site.mails, lambda _: sent.release(), concurrency=4):
        for _ in range(35):
            sent.acquire()
"""


@pytest.mark.parametrize("beginning", BEGINNINGS)
def test_calls_locks_and_jobs_work_without_the_local_socket(cluster: Cluster, beginning: str) -> None:
    """Eventlet removes `select.poll`, and an audit hook may raise any exception."""
    command = [sys.executable, "-c", BEGINNINGS[beginning] + PROGRAM, cluster.form(1).leader().address]
    run = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=90, check=False)
    assert run.returncode == 0, run.stderr
    assert "Traceback" not in run.stderr
