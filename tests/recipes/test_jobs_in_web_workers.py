"""Consumers in the workers of gunicorn and uvicorn, at a deploy with open requests and at a limit of requests."""

import shutil
import signal
import sys
from urllib.request import urlopen

import pytest

from quorate import SyncClient
from tests.support.command import ROOT
from tests.support.consumer import Tally
from tests.support.hosting import Host
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.recipes

ASGI = """
import asyncio
from contextlib import asynccontextmanager
from fastapi import FastAPI
from fastapi.responses import StreamingResponse
from quorate import consume, hosted
from tests.support.consumer import Tally

async def handle(seconds):
    print("<began>", flush=True)
    await asyncio.sleep(seconds)
    await tally.count.aio(1)

@asynccontextmanager
async def lifespan(app):
    global tally, consumer
    async with hosted() as client:
        tally = Tally.on(client)
        async with consume(tally.jobs, handle) as consumer:
            print("<up>", flush=True)
            yield

app = FastAPI(lifespan=lifespan)
app.get("/")(lambda: "hello")

async def events():
    yield "open\\n"
    while not consumer._consumer.stop.is_announced:
        await asyncio.sleep(0.01)
    await tally.add.aio(0)
    async for count in tally.counted.watch():
        yield f"{count}\\n"

app.get("/events")(lambda: StreamingResponse(events()))
"""

WSGI = """
import os, time
from quorate import consume, hosted
from tests.support.consumer import Tally

def handle(seconds):
    print("<began>", flush=True)
    time.sleep(seconds)

def app(environ, respond):
    respond("200 OK", [])
    return []

consume(Tally.on(hosted().start()).jobs, handle, stop_s=0 if "HURRY" in os.environ else None).start()
print("<up>", flush=True)
"""
UVICORN = "--worker-class web_worker.Worker asgi:app"


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path / "host")
    (host.folder / "asgi.py").write_text(ASGI)
    (host.folder / "wsgi.py").write_text(WSGI)
    shutil.copy(ROOT / "deploy/replicas/web_worker.py", host.folder)
    folder = str(host.folder)
    host.variables |= {"HOME": folder, "XDG_RUNTIME_DIR": folder, "QUORATE_GRACE": "600", "PYTHONPATH": str(ROOT)}
    return host


def gunicorn(host, options):
    line = f"-m gunicorn --bind 127.0.0.1:{host.port} --graceful-timeout 600 {options}"
    return host.running("-m", "quorate", "run", sys.executable, *line.split())


def get(host, path):
    wait_until("the worker is up", lambda: "<up>" in host.log)
    return urlopen(f"http://127.0.0.1:{host.port}{path}", timeout=DEADLINE_S)


def test_a_lone_replica_that_stops_does_the_job_of_an_open_request(host):
    host.variables["UVICORN_TIMEOUT_GRACEFUL_SHUTDOWN"] = "600"
    with gunicorn(host, UVICORN) as run:
        with get(host, "/events") as stream:
            run.terminate()
            assert b"1\n" in stream
        assert run.wait(DEADLINE_S) == 0


def test_the_worker_of_the_recipes_ends_its_lifespan_with_a_stream_open(host):
    host.variables["UVICORN_TIMEOUT_GRACEFUL_SHUTDOWN"] = "1"
    with gunicorn(host, UVICORN) as run, get(host, "/events"):
        run.terminate()
        assert run.wait(DEADLINE_S) == 0
    assert "Application shutdown complete" in host.log


def begin_long_job(host):
    wait_until("the worker is up", lambda: "<up>" in host.log)
    with SyncClient(host.address, timeout_s=DEADLINE_S) as client:
        Tally.on(client).add(3_600)
    wait_until("the job runs", lambda: "<began>" in host.log)


def failures_at_second_run(host):
    wait_until("the job runs again", lambda: host.log.count("<began>") == 2)
    with SyncClient(host.address, timeout_s=DEADLINE_S) as client:
        (claim,) = client.kv.list("replicated/tally/default/~queue/jobs/claimed/").items
    return int(claim.key.partition("~failures=")[2] or 0)


@pytest.mark.parametrize(
    "options",
    [
        "wsgi:app",
        UVICORN,
        pytest.param("--threads 4 wsgi:app", marks=pytest.mark.long),
        pytest.param("--worker-class gevent wsgi:app", marks=pytest.mark.long),
    ],
)
def test_a_job_that_outlasts_a_recycled_worker_loses_an_attempt(host, options):
    with gunicorn(host, f"--max-requests 1 {options}"):
        begin_long_job(host)
        with get(host, "/") as answer:
            answer.read()
        assert failures_at_second_run(host) == 1
    assert "limit of requests" in host.log


def test_a_reload_costs_no_attempt(host):
    host.variables["HURRY"] = "1"
    with gunicorn(host, "--max-requests 1 wsgi:app") as run:
        begin_long_job(host)
        run.send_signal(signal.SIGHUP)
        assert failures_at_second_run(host) == 0
