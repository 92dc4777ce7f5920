"""The manual's web programs under uvicorn, gunicorn and Django: one server lasts as long as they do."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import time
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.command import ROOT
from tests.support.hosting import STOPPED, Host
from tests.support.pages import commands
from tests.support.waiting import wait_until

pytestmark = pytest.mark.recipes

FASTAPI = "docs/applications/web-frameworks.md"
STARTED = "Application startup complete"


@pytest.fixture
def host(tmp_path: Path) -> Host:
    """A host with the programs of the page, and the rest of a Django project."""
    host = Host(tmp_path / "host")
    page = "".join((ROOT / f"docs/applications/{name}.md").read_text() for name in ("web-frameworks", "django"))
    for name, program in re.findall(r"```python\n# (\S+)\n(.*?)```", page, re.DOTALL):
        (host.folder / name).write_text(program)
    (host.folder / "settings.py").write_text("DEBUG = True\nSECRET_KEY = 'test'\nROOT_URLCONF = 'urls'\n")
    (host.folder / "wsgi.py").write_text(
        "from django.core.wsgi import get_wsgi_application\napp = get_wsgi_application()\nimport state\n"
    )
    host.variables |= {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONUNBUFFERED": "1"}
    return host


def ask(host: Host, method: str, path: str) -> tuple[int, bytes]:
    """The status and the body of the program's answer."""
    with closing(HTTPConnection("127.0.0.1", host.port, timeout=60)) as connection:
        connection.request(method, path)
        answer = connection.getresponse()
        return answer.status, answer.read()


def visit(host: Host) -> int:
    """Write through the program once it is ready; returns the write's number."""
    wait_until("the program is ready", lambda: ask(host, "GET", "/ready")[0] == 200)
    (number,) = json.loads(ask(host, "POST", "/visit")[1]).values()
    return number


def check_end(host: Host, main: subprocess.Popen[bytes]) -> None:
    """The one server has stopped in order before the main process ends, as it must in a container."""
    main.wait()
    assert STOPPED in host.log
    assert host.log.count("serving at") == 1
    assert "Traceback" not in host.log


def test_four_uvicorn_workers_share_a_server_until_ctrl_c(host: Host) -> None:
    """The signal goes to the whole process group."""
    line = f"-m {commands(FASTAPI)[0]} --timeout-worker-healthcheck 60 --port {host.port}"
    with host.running(*line.split()) as main:
        wait_until("all workers serve", lambda: host.log.count(STARTED) == 4)
        assert [visit(host) for _ in range(8)] == [*range(1, 9)]
        assert ask(host, "GET", "/count") == (200, b'{"visits":8}'), "a plain def route works too"
        os.killpg(main.pid, signal.SIGINT)
        check_end(host, main)
        assert "received a signal" not in host.log


@pytest.mark.parametrize("options", ["plain:app", "plain:app --preload", "wsgi:app"], ids=["sole", "preload", "django"])
def test_gunicorn_recycles_workers_and_the_server_stays(host: Host, options: str) -> None:
    """Each worker serves one request."""
    (host.folder / "gunicorn.conf.py").write_text(
        "def post_worker_init(worker): print('<loaded>')\ndef pre_request(worker, request): print('<request>')\n"
    )
    host.variables |= {"HOME": str(host.folder), "XDG_RUNTIME_DIR": str(host.folder)}
    with host.running(*f"-m gunicorn {options} --max-requests 1 --bind 127.0.0.1:{host.port}".split()) as main:
        assert visit(host) == 1
        wait_until("a new worker serves", lambda: host.log.count("<loaded>") > host.log.count("<request>"))
        main.terminate()
        check_end(host, main)


def edit(host: Host, file: str) -> bool:
    """Touch a file, unless the reloader has noticed that already."""
    if re.search("reloading", host.log, re.IGNORECASE):
        return True
    if (host.folder / file).stat().st_mtime < time.time() - 1:  # A reloader waits for edits to end.
        (host.folder / file).touch()
    return False


ENDLESS_STREAM = """
import asyncio
from fastapi.responses import StreamingResponse

@app.get("/events")
async def events():
    async def stream():
        yield "data: hello"
        await asyncio.Event().wait()

    return StreamingResponse(stream())
"""


def test_uvicorn_reloads_while_a_stream_is_open(host: Host) -> None:
    """The page's command for development limits the wait for the stream."""
    with (host.folder / "fast.py").open("a") as program:
        program.write(ENDLESS_STREAM)
    with host.running("-m", *commands(FASTAPI)[1].split(), "--port", str(host.port)):
        assert visit(host) == 1
        with closing(HTTPConnection("127.0.0.1", host.port, timeout=60)) as connection:
            connection.request("GET", "/events")
            stream = connection.getresponse()
            assert stream.read(5) == b"data:"
            wait_until("the reloader sees the edit", lambda: edit(host, "fast.py"))
            wait_until("a new worker serves", lambda: host.log.count(STARTED) > 1)
        assert visit(host) == 2


@pytest.mark.parametrize(
    ("line", "file", "started"),
    [("uvicorn fast:app --reload --port", "fast.py", STARTED), ("django runserver", "urls.py", "Quit the server")],
    ids=["uvicorn", "django"],
)
def test_the_server_outlasts_a_reload_but_not_a_kill(host: Host, line: str, file: str, started: str) -> None:
    """No worker runs for a while."""
    with host.running("-m", *line.split(), str(host.port)):
        assert visit(host) == 1
        wait_until("the reloader sees the edit", lambda: edit(host, file))
        wait_until("a new worker serves", lambda: host.log.count(started) > 1)
        assert visit(host) == 2
    assert host.log.count("serving at") == host.log.count(STOPPED) == 1
