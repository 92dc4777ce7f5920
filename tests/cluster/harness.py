"""Steps that stories of real servers share: founding a cluster, making a key, asking over HTTP."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

from tests.support.cluster import Cluster
from tests.support.command import typed
from tests.support.server import Server

TIMEOUT_S = 120.0


def equals(cluster: Cluster, count: int) -> list[Server]:
    """Servers with the same line: each names all, itself too; not started."""
    peers = [option for index in range(count) for option in ("--peer", f"127.0.0.1:{cluster.port(index)}")]
    servers = [cluster.add() for _ in range(count)]
    for server in servers:
        server.options = (*peers, "--bootstrap-expect", str(count))
    return servers


def generate(path: Path, *options: str) -> Path:
    """A key file, made as a user makes it."""
    assert typed("keys", "generate", str(path), *options).code == 0
    assert path.stat().st_mode & 0o777 == 0o600
    return path


@contextmanager
def asked(server: Server, path: str) -> Iterator[HTTPResponse]:
    """The beginning of an answer over HTTP."""
    host, _, port = server.http.rpartition(":")
    with closing(HTTPConnection(host, int(port), timeout=TIMEOUT_S)) as connection:
        connection.request("GET", path)
        yield connection.getresponse()


def get(server: Server, path: str) -> tuple[int, str]:
    """The status and the text of an answer over HTTP."""
    with asked(server, path) as answer:
        return answer.status, answer.read().decode()
