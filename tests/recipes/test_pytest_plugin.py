"""One line in conftest.py keeps an application's tests off its real server, and only that line does."""

import subprocess
import sys

import pytest

from tests.ports import free_ports
from tests.support.command import environment
from tests.support.pages import one_with

pytestmark = pytest.mark.recipes
PAGE = "docs/applications/testing.md"
LINE = one_with(PAGE, "import quorate_memory")

APPLICATIONS = """
from contextlib import asynccontextmanager

import fastapi, flask
from quorate import consume, hosted

from shop import Shop

server, sent = hosted(), []
"""
FLASK = """
shop = Shop.on(server.start())
consume(shop.outbox, sent.append).start()
app = flask.Flask(__name__)

@app.post("/login")
def log_in():
    shop.log_in("t1", "ann")
    return {"ready": server.is_ready()}
"""
FASTAPI = """
async def send(text):
    sent.append(text)

@asynccontextmanager
async def lifespan(app):
    global shop
    %s server as client:
        shop = Shop.on(client)
        async with consume(shop.outbox, send):
            yield

app = fastapi.FastAPI(lifespan=lifespan)

@app.post("/login")
async def log_in():
    await shop.log_in.aio("t1", "ann")
    return {"ready": server.is_ready()}
"""
TESTS = """
import json

import flask, pytest
from fastapi.testclient import TestClient

from app import Shop, app, sent

@pytest.fixture(scope="%s")
def web():
    with app.test_client() if isinstance(app, flask.Flask) else TestClient(app) as web:
        yield web

def test_without_the_fixture(web):
    assert json.loads(web.post("/login").text) == {"ready": True}

@pytest.mark.parametrize("again", range(2))
def test_with_the_fixture(web, quorate_memory, again):
    shop = Shop.on(quorate_memory)
    sent.clear()
    assert shop.who("t1") is None
    web.post("/login")
    quorate_memory.drain(599)
    assert sent == []
    quorate_memory.drain(1)
    assert sent == ["Welcome, ann"]
    assert shop.who("t1") == "ann"
    quorate_memory.advance(3000)
    assert shop.who("t1") is None
    web.post("/login")
"""


def run(folder, files, *arguments):
    """What Python prints in a folder with these files. A real server would get a port of its own."""
    for name, text in files.items():
        (folder / name).write_text(text)
    variables = {name: value for name, value in environment().items() if not name.startswith("PYTEST_")}
    variables["QUORATE_BIND"] = f"127.0.0.1:{free_ports(2)}"
    done = subprocess.run(
        [sys.executable, *arguments], cwd=folder, env=variables, capture_output=True, text=True, check=False
    )
    return done.stdout + done.stderr


@pytest.fixture
def visits():
    """The manual's Flask application and its test."""
    return {
        "plain.py": one_with("docs/applications/web-frameworks.md#Flask", "class Site("),
        "test_routes.py": one_with(PAGE, "def test_a_visit"),
    }


@pytest.mark.parametrize(
    ("application", "scope"),
    [(FLASK, "function"), (FASTAPI % "with", "function"), (FASTAPI % "async with", "session")],
    ids=["start", "with", "async with"],
)
def test_each_test_has_an_empty_store_with_consumers_and_a_clock(tmp_path, application, scope):
    files = {"conftest.py": LINE, "shop.py": one_with(PAGE, "class Shop("), "app.py": APPLICATIONS + application}

    assert "3 passed" in run(tmp_path, files | {"test_app.py": TESTS % scope}, "-m", "pytest")
    assert not (tmp_path / "quorate-data").exists()


def test_an_application_is_ready_only_while_its_lifespan_runs(tmp_path):
    """Otherwise the answer of a route would depend on the tests that ran before."""
    test = """
import asyncio
from quorate import hosted

def test_ready():
    async def serve():
        async with server:
            assert server.is_ready()

    server = hosted()
    with server:
        assert server.is_ready()
    assert not server.is_ready()
    asyncio.run(serve())
    assert not server.is_ready()
"""

    assert "1 passed" in run(tmp_path, {"conftest.py": LINE, "test_ready.py": test}, "-m", "pytest")


def test_conftest_may_import_the_application_below_the_line(tmp_path, visits):
    assert "1 passed" in run(tmp_path, visits | {"conftest.py": LINE + "import plain\n"}, "-m", "pytest")
    assert not (tmp_path / "quorate-data").exists()


def test_no_test_runs_if_the_line_comes_too_late(tmp_path, visits):
    (tmp_path / "quorate-data").mkdir()
    said = run(tmp_path, visits | {"conftest.py": "import plain\n" + LINE}, "-m", "pytest")

    assert "above the import of your application" in said
    assert "passed" not in said


def test_tests_without_the_line_keep_their_real_server(tmp_path, visits):
    (tmp_path / "quorate-data").mkdir()
    test = "import quorate.testing, plain\ndef test_visit():\n    assert plain.site.visit() == 1\n"

    assert "1 passed" in run(tmp_path, visits | {"test_routes.py": test}, "-m", "pytest")
    assert (tmp_path / "quorate-data/raft.db").exists()


def test_a_program_that_imports_conftest_keeps_its_real_server(tmp_path, visits):
    (tmp_path / "quorate-data").mkdir()
    run(tmp_path, visits | {"conftest.py": LINE}, "-c", "import conftest, plain; plain.site.visit()")

    assert (tmp_path / "quorate-data/raft.db").exists()


CLEARED = """
import os
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from quorate import hosted
from quorate.testing import MemoryClient

@pytest.mark.parametrize("again", range(2))
@mock.patch.dict(os.environ, {"QUORATE_BIND": os.environ["QUORATE_BIND"], "QUORATE_HTTP": "off"}, clear=True)
def test_in_a_thread(again):
    client = ThreadPoolExecutor().submit(hosted().start).result()
    assert isinstance(client, MemoryClient) and client.kv.cas("key", None, "value")
"""
FLAKY = """
from quorate import hosted

client, tries = hosted().start(), []

def test_flaky():
    tries.append(client.kv.cas("key", None, "value"))
    assert len(tries) % 3 == 0 and all(tries)
"""
ISOLATIONS = pytest.mark.parametrize(
    "files",
    [{"conftest.py": LINE}, {"pytest.ini": "[pytest]\nDJANGO_SETTINGS_MODULE = settings", "settings.py": ""}],
    ids=["the line", "pytest-django"],
)


@ISOLATIONS
def test_a_cleared_environment_changes_nothing(tmp_path, files):
    assert "2 passed" in run(tmp_path, files | {"test_cleared.py": CLEARED}, "-m", "pytest")
    assert not (tmp_path / "quorate-data").exists()


@ISOLATIONS
def test_each_try_of_a_test_has_an_empty_store_in_each_run_of_a_process(tmp_path, files):
    twice = "import pytest; [pytest.main(['--reruns=2']) for _ in range(2)]"

    assert run(tmp_path, files | {"test_flaky.py": FLAKY}, "-c", twice).count("1 passed, 2 rerun") == 2
