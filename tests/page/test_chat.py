"""The chat of docs/applications/live-updates.md, on three replicas behind nginx."""

import shutil
import socket
import subprocess
from contextlib import contextmanager

import pytest

from tests.page.needs import PATH
from tests.ports import free_ports
from tests.support.asgi_replicas import asgi_replicas
from tests.support.pages import one_with
from tests.support.waiting import wait_until

pytestmark = pytest.mark.page


@contextmanager
def proxy(folder, replicas):
    """nginx, which uses the second replica if the first is dead, and answers 502 while the file `down` exists."""
    port = free_ports(1)
    files = " ".join(
        f"{kind}_temp_path {folder}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    (folder / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid {folder}/pid; events {{}}
        http {{
            {files}
            log_format short '$uri $status'; access_log {folder}/requests short;
            upstream chat {{ server 127.0.0.1:{replicas[0].port}; server 127.0.0.1:{replicas[1].port} backup; }}
            server {{
                listen 127.0.0.1:{port};
                location / {{ if (-f {folder}/down) {{ return 502; }} proxy_pass http://chat; }}
            }}
        }}""")
    with subprocess.Popen([shutil.which("nginx", path=PATH), "-e", "stderr", "-c", folder / "nginx.conf"]) as nginx:
        try:
            wait_until("nginx listens", lambda: socket.create_connection(("127.0.0.1", port))).close()
            yield f"http://127.0.0.1:{port}/"
        finally:
            nginx.kill()


@pytest.mark.parametrize("has_502", [False, True], ids=["Last-Event-ID", "502"])
def test_the_chat_misses_nothing_when_its_replica_is_killed(chromium, tmp_path, has_502):
    (tmp_path / "chat.py").write_text(one_with("docs/applications/live-updates.md", "EventSource"))
    said = []

    def say(count):
        wait_until("the cluster answers", lambda: replicas[2].ask("/"))
        for _ in range(count):
            said.append(f"<b>{len(said)}</b> é\n\ndata: &amp;")
            replicas[2].ask("/say", {"text": said[-1]})

    def shown():
        return chromium.run("return [...document.querySelectorAll('li')].map((line) => line.textContent)")

    with asgi_replicas(tmp_path, "chat:app", 3) as replicas, proxy(tmp_path, replicas) as url:
        wait_until("all replicas answer", lambda: all(one.ask("/") for one in replicas))
        say(3)
        chromium.visit(url)
        say(20)
        wait_until("the page follows", lambda: shown() == said)
        if has_502:
            (tmp_path / "down").touch()
        replicas[0].kill()
        say(60)  # A reload would show only 50 lines.
        if has_502:
            wait_until("the browser gets a 502", lambda: "/events 502" in (tmp_path / "requests").read_text())
            (tmp_path / "down").unlink()
        say(20)
        wait_until("the page has caught up", lambda: said[-1] in shown())
        assert shown() == said

        chromium.run("list.dataset.after = 'malformed'; connect()")
        wait_until("the page reloads", lambda: shown() == said[-50:])
        chromium.visit("about:blank")
        chromium.log()  # The next test must not find the failed requests.
