"""`hosted` under further web servers: every worker writes, a reload keeps the server, and SIGTERM hands over."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

import pytest

from quorate import SyncClient
from quorate.hosting.manager import process_name
from tests.support.hosting import HOLD, STOPPED, Host
from tests.support.waiting import wait_until

pytestmark = pytest.mark.recipes

WSGI = """
import json, os, time
from quorate import hosted

server = hosted(timeout_s=60)
client = server.start()

def app(environ, respond):
    revision = client.kv.put("visited", "yes")
    time.sleep(0.1)  # so that the next request goes to another worker
    respond("200 OK", [])
    return [json.dumps([os.getpid(), revision]).encode()]
"""
ASGI = """
import json, os, time
from quorate import hosted

async def app(scope, receive, send):
    global client
    await receive()
    if scope["type"] == "lifespan":
        async with hosted(timeout_s=60) as client:
            await send({"type": "lifespan.startup.complete"})
            await receive()
        return await send({"type": "lifespan.shutdown.complete"})
    revision = await client.kv.put("visited", "yes")
    time.sleep(0.1)
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": json.dumps([os.getpid(), revision]).encode()})
"""
BUSY_MASTER = """
import os, threading, time
from quorate import Replicated, SyncClient, command, query
from wsgi import app, client

class Site(Replicated, name="site"):
    visits: int = 0

    @command
    def visit(self) -> None:
        self.visits += 1

    @query
    def count(self) -> int:
        return self.visits

def is_zeromq(task):
    # Its threads never take the GIL.  A new one has its parent's name until it has run.
    deadline = time.monotonic() + 30
    try:
        while not open(f"/proc/self/task/{task}/comm").read().startswith("ZMQ"):
            if task == str(os.getpid()) or time.monotonic() > deadline:
                return False
            time.sleep(0.01)
    except OSError:  # It has ended, but it was there.
        return False
    return True

def report():
    print("threads:", sum(not is_zeromq(task) for task in os.listdir("/proc/self/task")))

report()
Site.on(client).visit()
report()
Site.on(client).count.stale()
report()
with client.lock("migration", ttl_s=4) as lock:
    threading.Event().wait(5)
    print("held:", lock.is_held)
report()
SyncClient(os.environ["QUORATE_BIND"], timeout_s=60).kv.put("dropped", "client")
report()
"""
UWSGI = "serve.py --binary-path {python} --http-socket {} --processes 2 --die-on-term --need-app --module"


class WebServer(NamedTuple):
    """A web server and its ways.

    line: its arguments.  reloads: whether SIGHUP replaces its workers.  waits: whether it ends after the server.
    drains: whether a stopping worker finishes each request that it has accepted before it ends the lifespan.
    """

    line: str
    reloads: bool = True
    waits: bool = False
    workers: int = 2
    drains: bool = True


WEB_SERVERS = {
    "uwsgi": WebServer(f"{UWSGI} wsgi:app --master --threads 2"),
    "uwsgi-lazy": WebServer(f"{UWSGI} wsgi:app --master --lazy-apps"),
    "granian": WebServer("-m granian --interface asgi --workers 2 --port {port} asgi:app"),
    "hypercorn": WebServer("-m hypercorn --workers 2 --bind {} asgi:app", drains=False),
    "waitress": WebServer("-m waitress --listen {} wsgi:app", reloads=False, workers=1),
    "uvicorn-worker": WebServer("-m gunicorn -k uvicorn_worker.UvicornWorker -t 120 -b {} asgi:app", waits=True),
}
VARIANTS = {
    "uwsgi-no-threads": WebServer(f"{UWSGI} wsgi:app --master"),
    "uwsgi-fork-hooks": WebServer(f"{UWSGI} wsgi:app --master --py-call-uwsgi-fork-hooks"),
    "uwsgi-no-master": WebServer(f"{UWSGI} wsgi:app", reloads=False),
    "uwsgi-no-master-threads": WebServer(f"{UWSGI} wsgi:app --threads 2", reloads=False),
    "granian-wsgi": WebServer("-m granian --interface wsgi --workers 2 --port {port} wsgi:app"),
    "hypercorn-wsgi": WebServer("-m hypercorn --workers 2 --bind {} wsgi:app", drains=False),
    "uvicorn": WebServer("-m uvicorn --timeout-worker-healthcheck 60 --port {port} asgi:app", waits=True),
}


@pytest.fixture
def host(tmp_path: Path) -> Host:
    """A host with the programs."""
    host = Host(tmp_path / "host")
    programs = {"wsgi": WSGI, "asgi": ASGI, "busy": BUSY_MASTER, "serve": "import pyuwsgi; pyuwsgi.run()"}
    for name, program in programs.items():
        (host.folder / f"{name}.py").write_text(program)
    host.variables |= {"HOME": str(host.folder), "XDG_RUNTIME_DIR": str(host.folder)}
    host.variables |= {"PYTHONUNBUFFERED": "1", "WEB_CONCURRENCY": "2", "QUORATE_NAME": "web"}
    return host


@pytest.fixture
def peer(host: Host, tmp_path: Path) -> Iterator[SyncClient]:
    """A client of two more hosts, which found a cluster with the first."""
    others = [Host(tmp_path / name) for name in ("second", "third")]
    peers = " ".join(one.address for one in (host, *others))
    for one in (host, *others):
        one.variables |= {"QUORATE_PEER": peers, "QUORATE_BOOTSTRAP_EXPECT": "3"}
    with ExitStack() as stack:
        for one in others:
            stack.enter_context(one.running("-c", HOLD))
        yield stack.enter_context(SyncClient(others[0].address, timeout_s=60))


def arguments(host: Host, line: str) -> list[str]:
    """The words of a line, with the host's port."""
    return line.format(f"127.0.0.1:{host.port}", port=host.port, python=sys.executable).split()


def writing_workers(host: Host, count: int, besides: set[int]) -> set[int]:
    """Ask until so many workers have written; returns their processes."""
    found: set[int] = set()

    def visit(_: int) -> int:
        with closing(HTTPConnection("127.0.0.1", host.port, timeout=90)) as connection:
            connection.request("GET", "/")
            return json.load(connection.getresponse())[0]

    def have_all_written() -> bool:
        with ThreadPoolExecutor(6) as pool:
            found.update({*pool.map(visit, range(6))} - besides)
        return len(found) >= count

    wait_until("every worker writes", have_all_written)
    return found


@pytest.mark.parametrize(
    "web",
    [
        *(pytest.param(web, id=name) for name, web in WEB_SERVERS.items()),
        *(pytest.param(web, id=name, marks=pytest.mark.long) for name, web in VARIANTS.items()),
    ],
)
def test_workers_write_over_a_reload_and_sigterm_hands_over(host: Host, peer: SyncClient, web: WebServer) -> None:
    """The web server's host is the leader of three."""
    with host.running(*arguments(host, web.line)) as main:
        workers = writing_workers(host, web.workers, besides=set())
        if web.reloads:
            before = host.server_pid
            main.send_signal(signal.SIGHUP)
            if not web.drains:
                wait_until("the old workers end", lambda: not any(process_name(str(pid)) for pid in workers))
            writing_workers(host, web.workers, besides=workers)
            assert host.server_pid == before
        wait_until(
            "it leads", lambda: peer.status()["leader"] == "web" or not peer.call("raft.transfer", {"name": "web"})
        )
        earlier = len(host.log)
        # Without a master, uWSGI passes no signal on.
        (os.kill if web.reloads else os.killpg)(main.pid, signal.SIGTERM)
        main.wait()
        assert STOPPED in host.log[earlier:] or not web.waits
        wait_until("the server stops", lambda: STOPPED in host.log[earlier:])
    assert "handed over the leadership" in host.log[earlier:]
    assert "Traceback" not in host.log
    assert peer.kv.get("visited").value == b"yes"


def test_a_client_under_run_leaves_no_thread_in_the_master_of_uwsgi(host: Host) -> None:
    """`run` keeps the server, so only the client could have one."""
    line = f"-m quorate run -- {{python}} {UWSGI} busy:app --master"
    with host.running(*arguments(host, line)) as main:
        writing_workers(host, 2, besides=set())
        assert re.findall(r"threads: (\d+)", host.log) == ["1"] * 5
        main.terminate()
        assert main.wait() == 0


def test_calls_leave_no_thread_in_the_master_of_uwsgi(host: Host) -> None:
    """A worker that is forked while a thread has the GIL hangs.  The workers watch the server instead."""
    with host.running(*arguments(host, f"{UWSGI} busy:app --master")):
        writing_workers(host, 2, besides=set())
        assert re.findall(r"threads: (\d+)", host.log) == ["1"] * 5
        assert "held: True" in host.log
        os.kill(killed := host.server_pid, signal.SIGKILL)
        wait_until("another server runs", lambda: host.server_pid != killed)
        writing_workers(host, 2, besides=set())
