"""A command at the documented limits keeps every server busy for longer than an election timeout."""

from __future__ import annotations

import random
from dataclasses import dataclass

import pytest

from quorate import Replicated, SyncClient, Table, command, query
from storage.kv.messages.commit_protocol import ROWS_WRITTEN_MAX
from tests.support.cluster import Cluster
from tests.support.packing import PACKING
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.alone]

INDEXES = [(first, second) for first in "abcd" for second in "efgh"]


@dataclass
class Row:
    a: int
    b: int
    c: int
    d: int
    e: int
    f: int
    g: int
    h: int


class Wide(Replicated, name="wide"):
    rows: Table[int, Row] = Table(index=INDEXES)

    @command
    def put(self, rows: dict[int, Row]) -> None:
        self.rows.update(rows)

    @query
    def index_sizes(self) -> list[int]:
        return [self.rows.by(*index).count() for index in INDEXES]


def test_the_largest_command_causes_no_election(cluster: Cluster) -> None:
    """The second large command replaces as many rows as it may, each with 16 index entries in scattered pages."""
    rng = random.Random(1)
    cluster.program = PACKING
    cluster.form(3)
    with SyncClient(*cluster.addresses, timeout_s=DEADLINE_S) as client:
        wide = Wide.on(client)

        def write(count: int) -> None:
            wide.put({key: Row(*(rng.getrandbits(60) for _ in range(8))) for key in range(count)})

        write(1)
        assert wide.index_sizes() == [1] * len(INDEXES)
        term = cluster.leader().status()["term"]
        write(ROWS_WRITTEN_MAX)
        write(ROWS_WRITTEN_MAX)
        assert wide.index_sizes() == [ROWS_WRITTEN_MAX] * len(INDEXES)

    cluster.agree()
    assert [server.status()["term"] for server in cluster.servers] == [term] * 3
    for server in cluster.servers:
        assert "is failed" not in server.log_text()
        assert "counts as failed" not in server.log_text()
    cluster.leader().check_replicas_agree()
