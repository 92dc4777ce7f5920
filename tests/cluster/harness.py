"""Steps that stories of real servers share: founding and recovering a cluster, making a key, asking over HTTP."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

from tests.support.cluster import Cluster
from tests.support.command import Outcome, run, typed
from tests.support.server import Server
from tests.support.waiting import wait_until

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


def lose(*servers: Server) -> None:
    """Kill servers, and delete their disks."""
    for server in servers:
        server.kill()
    for server in servers:
        shutil.rmtree(server.data_dir)


def recover(address: str, *options: str) -> Outcome:
    """Recover a server, once it has noticed that the others are gone."""
    line = "recover", "--address", address, *options
    wait_until("it would recover", lambda: "--yes to confirm" in run(*line).err)
    return run(*line, "--yes")
