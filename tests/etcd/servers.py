"""The two that speak etcd's API here, Quorate's servers and a real etcd, and a client of their JSON."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from tests.ports import PortBlock
from tests.support.cluster import Cluster
from tests.support.process import Process
from tests.support.server import ASK_TIMEOUT_S, HOST, Server
from tests.support.waiting import wait_until

PORT_OFFSET = 6

Message = dict[str, Any]


def endpoint(server: Server) -> str:
    """HOST:PORT of a server's etcd API."""
    return f"{HOST}:{server.port + PORT_OFFSET}"


def form(cluster: Cluster, *options: str, count: int = 3) -> Cluster:
    """Start servers with `--etcd` and these options, and wait until each answers there."""
    for index in range(count):
        cluster.add("--etcd", f"{HOST}:{cluster.port(index) + PORT_OFFSET}", *options).start()
    cluster.agree()
    for server in cluster.servers:
        wait_serving(endpoint(server))
    return cluster


@contextmanager
def real_etcd(folder: Path, *options: str, also_at: str = "") -> Iterator[str]:
    """Run one etcd, and give its HOST:PORT. also_at: a second URL for clients."""
    folder.mkdir(parents=True, exist_ok=True)
    with closing(PortBlock()) as ports:
        address, peer = f"{HOST}:{ports.first}", f"http://{HOST}:{ports.first + 1}"
        command = [
            *("etcd", "--data-dir", str(folder / "data"), "--initial-cluster", f"default={peer}"),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *("--listen-client-urls", f"http://{address},{also_at}".rstrip(",")),
            *("--advertise-client-urls", f"http://{address}"),
        ]
        with Process(folder, "etcd", *command, *options):
            wait_serving(address)
            yield address


def wait_serving(address: str) -> None:
    """Wait until a read is answered, or refused for want of a user."""
    wait_until(f"{address} serves etcd's API", lambda: post(address, "kv/range", {"key": b"any"})[0] < 500)


def encode(message: Message) -> bytes:
    """A request as JSON, with its bytes in base64."""
    return json.dumps(message, default=lambda data: b64encode(data).decode()).encode()


def post(address: str, path: str, request: Message, timeout_s: float = ASK_TIMEOUT_S) -> tuple[int, Message]:
    """The HTTP status and the answer of /v3/PATH. Raises OSError when there is no whole answer."""
    with closing(HTTPConnection(address, timeout=timeout_s)) as connection:
        try:
            connection.request("POST", f"/v3/{path}", encode(request))
            response = connection.getresponse()
            return response.status, json.loads(response.read())
        except HTTPException as error:
            raise ConnectionError(error) from error


def call(address: str, path: str, **request: Any) -> Message:
    """The answer to a request that has to succeed."""
    status, answer = post(address, path, request)
    assert status == 200, answer
    return answer
