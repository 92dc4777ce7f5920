"""A browser, nginx with its defaults as docs/operations/security.md has it, and servers on loopback behind it."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.page.browser import SITE, Browser
from tests.page.needs import PATH
from tests.ports import free_ports
from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.server import Server
from tests.support.waiting import wait_until
from tests.unit.project.sources import ROOT

pytestmark = [pytest.mark.page, pytest.mark.cluster, pytest.mark.timeout(120)]

BROWSERS_NAME = "proxy_set_header Host $http_host;"

FOLLOW = """
    window.told = [];
    window.source = new EventSource("/v1/watch?prefix=shop/");
    for (const kind of ["bookmark", "update"]) {
      source.addEventListener(kind, (event) => {
        told.push(...(JSON.parse(event.data).changes ?? [kind]).map((change) => change.value ?? change));
      });
    }
"""
WRITE = """
    fetch("/v1/kv/shop/b", {method: "PUT", body: "from a page"}).then((answer) => { document.title = answer.status; });
"""

Serve = Callable[[Server, int, str], None]


@pytest.fixture
def nginx(tmp_path: Path) -> Iterator[Serve]:
    """Starts it before a server, at a port, with one line more for its location."""
    running: list[subprocess.Popen[bytes]] = []

    def serve(server: Server, port: int, line: str = "") -> None:
        (site,) = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/operations/security.md").read_text(), re.DOTALL)
        for before, after in (
            ("listen 80;", f"listen 127.0.0.1:{port};"),
            ("http://127.0.0.1:7947;", f"http://{server.http}; {line}"),
        ):
            assert before in site
            site = site.replace(before, after)
        # It is another process than the system's, so it has files of its own; all else is as nginx has it.
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        files = " ".join(f"{kind}_temp_path {tmp_path}/{kind};" for kind in kinds)
        config = tmp_path / "nginx.conf"
        config.write_text(f"daemon off; pid {tmp_path}/pid; events {{}} http {{ access_log off; {files} {site} }}")
        program = shutil.which("nginx", path=PATH)
        assert program is not None
        running.append(subprocess.Popen([program, "-e", tmp_path / "errors", "-c", config]))

    yield serve
    for process in running:
        process.terminate()
        process.wait()


def visit(browser: Browser, port: int) -> None:
    """The status page under the site's name, once nginx listens."""

    def is_there() -> bool:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)):
                return False
        browser.visit(f"http://{SITE}:{port}/")
        return bool(browser.run("return document.getElementById('servers-table') !== null"))

    wait_until("nginx passes on the status page", is_there)


@pytest.mark.parametrize("line", ["", BROWSERS_NAME], ids=["the server's name", "the browser's name"])
def test_a_site_behind_nginx_hears_of_changes_and_writes(
    browser: Browser, cluster: Cluster, nginx: Serve, line: str
) -> None:
    """Each event as it happens; a page of the site itself may write, though no TLS tells where it is from."""
    port = free_ports(1)
    tokens = str(cluster.folder / "tokens.toml")
    token = run("tokens", "generate", tokens, "--name", "site", "--role", "write").out.strip()
    server = cluster.add("--http-host", f"{SITE}:{port}", "--http-tokens", tokens)
    server.start()
    cluster.agree()
    nginx(server, port, f'{line} proxy_set_header Authorization "Bearer {token}";')
    visit(browser, port)
    browser.log()  # it has complained while nginx was not there yet

    browser.run(FOLLOW)
    wait_until("the page follows", lambda: browser.run("return told") == ["bookmark"])
    server.put("shop/a", "1")
    wait_until("it hears of a change", lambda: browser.run("return told") == ["bookmark", "1"])
    browser.run(WRITE)

    wait_until("it has written", lambda: browser.run("return document.title") == "200")
    wait_until("it hears of its own", lambda: browser.run("return told")[-1] == "from a page")


def test_an_event_source_comes_back_by_itself(browser: Browser, cluster: Cluster) -> None:
    """While there is no leader, where programs get a 503, and when its server has been away; it misses nothing."""
    one, other = cluster.form(2).servers
    one.put("shop/a", "1")
    other.kill()
    browser.open(one)
    wait_until("no leader is left", lambda: one.ask("status")["leader"] == "")

    browser.run("window.errors = 0;" + FOLLOW + "source.onerror = () => { errors += 1; };")
    wait_until("the browser has been sent away and has come back", lambda: browser.run("return errors") >= 2)
    assert browser.run("return source.readyState") != 2, "it has given up"
    other.start()
    wait_until("the page follows", lambda: browser.run("return told") == ["bookmark"])

    one.kill()
    one.start()
    cluster.agree()
    for value in ("2", "3"):
        other.put("shop/a", value)
    wait_until("it hears of all changes", lambda: browser.run("return told")[-2:] == ["2", "3"])
    browser.log()
