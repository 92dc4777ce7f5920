"""Long queries and local reads with real servers: limited rights, a change of leader, and the last release."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from quorate import ClientError, Replicated, SyncClient, Table, command, query
from quorate.internals import async_client
from storage.kv.messages import protocol as kv
from tests.cluster.harness import generate
from tests.support.cluster import Cluster
from tests.support.server import Server
from tests.support.waiting import wait_until
from transport.protocol import LOCAL

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ROWS = 10_000


class Log(Replicated, name="log"):
    """Rows to scan."""

    rows: Table[int, int]

    @command
    def fill(self, first: int) -> None:
        self.rows.update(dict.fromkeys(range(first, first + 2_500), 1))

    @query
    def total(self, visit: Callable[[int], object]) -> int:
        return sum(visit(key) or value for key, value in self.rows.items())


def start(cluster: Cluster, folder: Path, count: int) -> Path:
    """Start servers that keep 4,096 changes; returns a key file for the log's instances alone."""
    cluster.key = generate(folder / "cluster.key")
    for _ in range(count):
        cluster.add("--history-size", "8MiB").start()
    cluster.agree()
    rights = "--role", "write", "--prefix", "replicated/log/"
    return generate(folder / "log.key", "--client-of", str(cluster.key), *rights)


def filled(client: SyncClient, instance: str) -> Log:
    """An instance with ROWS rows."""
    log = Log.on(client, instance)
    for first in range(0, ROWS, 2_500):
        log.fill(first)
    return log


@pytest.mark.usefixtures("unchecked")
def test_a_long_query_outlasts_its_leader_and_the_history(cluster: Cluster, tmp_path: Path) -> None:
    """It is not started over."""
    key, visits = start(cluster, tmp_path, 3), list[int]()
    addresses = [server.address for server in cluster.servers]
    with SyncClient(*addresses, key=key, timeout_s=30) as client, ThreadPoolExecutor(1) as pool:
        log = filled(client, "scanned")

        def visit(row: int) -> None:
            visits.append(row)
            if row == 5_000:
                assert visits.count(row) == 1, "the query has started over"
                cluster.leader().kill()
                # All servers are on this host, so the client moves on to the new leader once it hears of it. If the
                # history were gone by then, the call would start over, as the manual allows after a change of leader.
                leader, local_reads = cluster.leader(), async_client(client)._own_reads
                wait_until("the client reads at the new leader", lambda: local_reads.address == leader.address or None)
            elif row == 8_000:
                pool.submit(filled, client, "elsewhere").result()

        assert log.total(visit) == ROWS


def read_locally(server: Server) -> bytes | None:
    """The value of "seat"; None if the server refuses."""
    with suppress(ClientError):
        found = kv.decode_result(server.ask("read", [kv.get("seat"), LOCAL])[0])
        return found.value if isinstance(found, kv.Found) else b""
    return None
