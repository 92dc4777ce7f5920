"""The manual's lines turn bookmarks on in Flask, Django and FastAPI, also beside servers of 0.8.0."""

import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.command import ROOT, environment
from tests.support.fixtures import made
from tests.support.pages import blocks
from tests.support.releases import PREVIOUS, program_of
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.recipes

BOARD = """
import asyncio, sys
from quorate import Bookmark, SyncClient
from quorate.internals import has_local_server
from quorate.replicated.calls import read_cache
from tests.serializability.visitors import Board
from tests.support.fetches import record_fetches
from tests.support.waiting import DEADLINE_S, wait_until

fetches = record_fetches()
read_cache.FRESH_S = 0  # Otherwise, the time would decide whether a query asks its server.
leader, follower = (SyncClient(address, timeout_s=DEADLINE_S) for address in sys.argv[1:])
writer, reader = Board.on(leader), Board.on(follower)
writer.write(0)
reader.one()
# A client's first answer may arrive before the id of its cluster, and the bookmark then stays empty.
wait_until("the clients know their servers", lambda: has_local_server(leader) and has_local_server(follower))
"""
VIEWS = """
def blocking(action: str):
    return {"version": writer.write() if action == "write" else max(reader.one()[0]) if action == "read" else None}

async def awaiting(action: str):
    if action == "write":
        return {"version": await writer.write.aio()}
    return {"version": max((await reader.one.aio())[0]) if action == "read" else None}
"""
FLASK = """
from flask import Flask
application = app = Flask("site")
app.get("/blocking/<action>")(blocking)
app.get("/awaiting/<action>")(awaiting)
"""
FASTAPI = """
from fastapi import FastAPI
application = app = FastAPI()
app.get("/blocking/{action}")(blocking)
app.get("/awaiting/{action}")(awaiting)
"""
DJANGO = """
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

async def awaiting_view(request, action):
    return JsonResponse(await awaiting(action))

settings.configure(ROOT_URLCONF="__main__", ALLOWED_HOSTS=["127.0.0.1"], DEBUG_PROPAGATE_EXCEPTIONS=True)
urlpatterns = [
    path("blocking/<action>", lambda request, action: JsonResponse(blocking(action))),
    path("awaiting/<action>", awaiting_view),
]
"""
WSGI_BROWSER = """
import httpx
browser = httpx.Client(transport=httpx.WSGITransport(application))
send = browser.get
"""
ASGI_BROWSER = """
import httpx
browser = httpx.AsyncClient(transport=httpx.ASGITransport(application))
send = lambda url: asyncio.run(browser.get(url))
"""
VISITS = """
def get(action):
    fetches.clear()
    return send(f"http://127.0.0.1/{view}/{action}").raise_for_status()

for view in "blocking", "awaiting":
    browser.cookies.clear()
    assert "set-cookie" not in get("nothing").headers
    get("read")
    assert fetches == ["linearizable"], fetches
    for _ in range(3):
        before = browser.cookies["quorate"]
        written = get("write").json()
        assert browser.cookies["quorate"] != before
        assert get("read").json() == written
        wait_until("a read is local", lambda: get("read").json() == written and fetches == ["local"], 30)
    assert len(browser.cookies) == 2, browser.cookies
"""
GREENLETS = """
import gevent

def visit():
    with Bookmark() as seen:
        written = writer.write()
    with Bookmark(str(seen)):
        assert max(reader.one()[0]) >= written

def cost():
    fetches.clear()
    reader.one()
    return fetches

gevent.joinall([gevent.spawn(visit) for _ in range(30)], raise_error=True)
with Bookmark():
    wait_until("a read is local", lambda: cost() == ["local"], 30)
    assert gevent.spawn(cost).get() == ["linearizable"]
"""
APPLICATIONS = {"Flask": FLASK, "FastAPI": FASTAPI, "Django": DJANGO, "Django with ASGI": DJANGO}


@pytest.fixture(scope="module", params=["current", pytest.param(PREVIOUS, marks=pytest.mark.long)])
def run(request, tmp_path_factory):
    """Runs a program that writes beside a leader and reads beside a follower."""

    def run_program(*parts):
        program = "\n".join([*parts, "leader.close()", "follower.close()"])
        command = [sys.executable, "-c", program, cluster.leader().address, cluster.followers()[0].address]
        subprocess.run(command, cwd=ROOT, env=environment(), check=True, timeout=DEADLINE_S)

    with contextmanager(made)(tmp_path_factory.mktemp("bookmarks")) as cluster:
        if request.param != "current":
            cluster.program = program_of(cluster.folder / "release", request.param)
        cluster.form(3)
        yield run_program


@pytest.mark.parametrize("framework", APPLICATIONS)
def test_one_line_keeps_reads_on_their_host(run, framework):
    imports, *lines = blocks("docs/applications/bookmarks.md", "Keep reads on their host")[0].text.splitlines()
    (line,) = (line for line in lines if line.endswith(f"# {framework}"))
    run(BOARD, VIEWS, APPLICATIONS[framework], imports, line, ASGI_BROWSER if "ASGI" in line else WSGI_BROWSER, VISITS)


def test_each_greenlet_has_its_own_bookmark(run):
    run("from gevent import monkey; monkey.patch_all()", BOARD, GREENLETS)
