"""What a server logs, and what a debug bundle holds: nothing that somebody stored or sent, and no flood of one kind."""

from __future__ import annotations

import random
import socket
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.archives import extract
from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.server import Server
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster

SECRET = "hunter2"
REQUESTS = 1_000


def broken_request(chance: random.Random) -> bytes:
    """A request with the secret in its path, query, headers and body, of which one thing or two are wrong."""
    lines = [
        f"PUT /v1/kv/{SECRET}?revision={SECRET} HTTP/1.1",
        "Host: localhost",
        f"Authorization: Bearer {SECRET}",
        f"X-{SECRET}: {SECRET}",
        f"Content-Length: {len(SECRET)}",
    ]
    breaks: list[Callable[[str], str]] = [
        lambda line: line + "\r",
        lambda line: line + "\n",
        lambda line: line.replace(":", "", 1),
        lambda line: line.replace(" ", "", 1),
        lambda line: " " + line,
        lambda line: line.replace(SECRET, f"{SECRET}\0", 1),
        lambda line: line.replace(SECRET, f"{SECRET}\x1b[2J%zz", 1),
        lambda line: line + SECRET * 2_000,
        lambda line: f"{line}\r\n{line}",
        lambda line: line.replace("HTTP/1.1", f"HTTP/{SECRET}"),
        lambda line: line.replace("PUT", SECRET),
        lambda line: line.replace("Content-Length", "Transfer-Encoding").replace("7", "chunked"),
        lambda line: line.replace("Host", f"Sec-Fetch-Site: {SECRET}\r\nHost"),
        lambda line: line.replace("localhost", f"{SECRET}.example"),
        lambda line: line.replace("PUT /v1/kv/", "POST /v1/txn?x="),
        lambda _line: "",
    ]
    for _ in range(chance.randint(1, 2)):
        at = chance.randrange(len(lines))
        lines[at] = chance.choice(breaks)(lines[at])
    return "\r\n".join([*lines, "", SECRET, ""]).encode("latin-1")


def send(server: Server, request: bytes) -> None:
    """Send it, and wait until the server has answered or hung up."""
    with socket.create_connection(("127.0.0.1", server.port + 1), timeout=DEADLINE_S) as connection:
        try:
            connection.sendall(request)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(65_536):
                pass
        except ConnectionError:
            pass


def bundle_of(server: Server, folder: Path) -> dict[str, str]:
    """The files of a debug bundle, by their names."""
    file = folder / "bundle.tar.gz"
    outcome = server.cli("debug", "bundle", str(file))
    assert outcome.code == 0, outcome
    with tarfile.open(file) as archive:
        extract(archive, folder)
    return {part.name: part.read_text("utf-8") for part in folder.glob("quorate-debug/*/*")}


def leading(cluster: Cluster, *options: str) -> Server:
    """A server alone, which leads."""
    server = cluster.add(*options)
    server.start()
    server.wait_status("leads", lambda said: said["role"] == "leader" and said["quorum"] and not said["starting"])
    return server


@pytest.mark.slow
def test_broken_requests_leave_neither_secrets_nor_a_flood(cluster: Cluster, tmp_path: Path, seed: int) -> None:
    """Whatever is wrong with them.  What the server logged before is still in the bundle."""
    tokens = tmp_path / "tokens"
    assert run("tokens", "generate", str(tokens), "--name", "reader").code == 0
    server = leading(cluster, "--http-tokens", str(tokens))
    chance = random.Random(seed)
    for _ in range(REQUESTS):
        send(server, broken_request(chance))

    files = bundle_of(server, tmp_path)
    assert [name for name, text in {**files, "stderr": server.log_text()}.items() if SECRET in text] == []
    log = files["log.jsonl"]
    assert "HTTP: http://" in log
    assert 0 < log.count("the request is not valid HTTP") < 10


@pytest.mark.slow
def test_a_failing_handler_and_a_finer_log_tell_no_payload(cluster: Cluster, tmp_path: Path) -> None:
    """Neither its arguments, nor what it was given and repeats on stderr."""
    handler = f"user:deploy=sh -c 'cat >&2; exit 3' --password={SECRET}"
    server = leading(cluster, "--log-level", "debug", "--event-handler", handler)
    assert server.cli("event", "send", "deploy", SECRET).code == 0
    assert server.cli("kv", "put", SECRET, SECRET).code == 0
    assert server.cli("kv", "cas", SECRET, "other", SECRET).code == 1
    assert server.cli("tags", "unset", SECRET).code == 1
    server.wait_log("event handler sh")

    files = bundle_of(server, tmp_path)
    assert [name for name, text in {**files, "stderr": server.log_text()}.items() if SECRET in text] == []


APP = """
class Machine:
    def apply(self, command):
        return b"%d" % int(command)
    def read(self, query):
        raise KeyError(query)
    def snapshot(self):
        return [b""]
    def restore(self, chunks):
        list(chunks)
"""


@pytest.mark.slow
def test_what_an_app_raises_is_told_to_who_asked_alone(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`int()` and dicts put into their errors what they were given: the log has the type and the place."""
    (tmp_path / "discreet_app.py").write_text(APP)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    server = leading(cluster, "--app", "discreet_app:Machine")
    with server.client() as client:
        for ask in (client.propose, client.read):
            with pytest.raises(Exception, match=SECRET):
                ask(SECRET.encode())

    server.wait_log("ValueError")
    server.wait_log("KeyError")
    files = bundle_of(server, tmp_path)
    assert [name for name, text in {**files, "stderr": server.log_text()}.items() if SECRET in text] == []
