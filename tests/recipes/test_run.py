"""The manual's web programs under `quorate run`, with gunicorn and uvicorn."""

from __future__ import annotations

import re
import shlex
import signal
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.ports import free_ports
from tests.support.command import ROOT, typed
from tests.support.hosting import Host
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.recipes


@pytest.fixture
def host(tmp_path: Path) -> Host:
    """A host with the programs of the page."""
    host = Host(tmp_path / "host")
    page = "".join((ROOT / f"docs/applications/{name}.md").read_text() for name in ("web-frameworks", "django"))
    for name, program in re.findall(r"```python\n# (\S+)\n(.*?)```", page, re.DOTALL):
        (host.folder / name).write_text(program)
    folder = str(host.folder)
    host.variables |= {"HOME": folder, "XDG_RUNTIME_DIR": folder, "QUORATE_GRACE": "120"}
    return host


def _status(port: int, method: str, path: str) -> int:
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path)
        return connection.getresponse().status


def _visit(host: Host) -> None:
    wait_until("the program is ready", lambda: _status(host.port, "GET", "/ready") == 200)
    assert _status(host.port, "POST", "/visit") == 200


def _check_log(host: Host) -> None:
    assert host.log.count("quorate.run: serving") == 1
    assert "quorate.hosted" not in host.log
    assert "Traceback" not in host.log
    assert not host.has_server()


@pytest.mark.parametrize("options", [[], pytest.param(["--preload"], marks=pytest.mark.long)], ids=["sole", "preload"])
def test_gunicorn_scales_and_reloads_with_one_closed_server(host: Host, options: list[str]) -> None:
    """The key closes HTTP, and the workers need no set-up for it."""
    (line,) = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/operations/run.md").read_text(), re.DOTALL)
    key, http = host.folder / "key", free_ports(1)
    assert typed("keys", "generate", str(key)).code == 0
    host.variables |= {"QUORATE_KEY": key.name, "QUORATE_HTTP": f"127.0.0.1:{http}"}
    (host.folder / "gunicorn.conf.py").write_text("def post_worker_init(worker): print('<loaded>', flush=True)\n")
    words = shlex.split(line.replace(" -- ", f" -- {shlex.quote(sys.executable)} -m "))
    with host.running("-m", *words, "--bind", f"127.0.0.1:{host.port}", *options) as run:
        wait_until("all workers serve", lambda: host.log.count("<loaded>") == 4)
        _visit(host)
        wait_until("the probe passes without a key", lambda: _status(http, "GET", "/ready") == 200)
        assert _status(http, "GET", "/v1/kv") == 401
        run.send_signal(signal.SIGTTIN)
        wait_until("a fifth worker serves", lambda: host.log.count("<loaded>") == 5)
        run.send_signal(signal.SIGHUP)
        wait_until("new workers serve", lambda: host.log.count("<loaded>") == 9)
        _visit(host)
        run.terminate()
        assert run.wait(DEADLINE_S) == 0
        _check_log(host)


@pytest.mark.parametrize(
    "options", ["--workers 2 --timeout-worker-healthcheck 60", pytest.param("--reload", marks=pytest.mark.long)]
)
def test_uvicorn_ends_its_lifespan_before_the_server_stops(host: Host, options: str) -> None:
    """Its workers are spawned, not forked."""
    line = f"-m uvicorn fast:app --port {host.port} {options}"
    with host.running("-m", "quorate", "run", sys.executable, *line.split()) as run:
        _visit(host)
        run.terminate()
        assert run.wait(DEADLINE_S) == 0
        _check_log(host)
    assert "Application shutdown complete" in host.log
