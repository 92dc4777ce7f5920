"""A cluster of the release before is upgraded in the middle of an index build and of a large delete."""

import pytest

from quorate import SyncClient
from storage.kv.messages.commit_protocol import Fetch, Unindexed
from storage.kv.messages.etcd_protocol import DeleteRangeRequest
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.messages.protocol import decode_result, encode
from storage.levels import LEVEL
from tests.support.command import PROGRAM
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(900)]

KEPT, DOOMED = "replicated/site/kept/posts/", "replicated/site/doomed/posts/"
INDEX = IndexDefinition([IndexPart("tags", "each:plain")])
TAGS, KEPT_ROWS, DOOMED_ROWS = 512, 800, 200
"""Each tag counts towards a step, so both operations take 200 steps although they have few rows."""


def fill(client, table, rows):
    row = b'{"tags":%a}' % [*range(TAGS)]
    for first in range(0, rows, 20):
        client.kv.put_many({f"{table}{number:04}": row for number in range(first, first + 20)})


def entries(client):
    """The size of the new index; None while it is being built."""
    key = INDEX.key(KEPT)
    answer = decode_result(client.read(encode(Fetch([], [], [(f"{key}/", f"{key}0")]))))
    return None if isinstance(answer, Unindexed) else answer.counts[0]


def rows_left(client):
    return len(client.kv.list(DOOMED, limit=DOOMED_ROWS).items)


def replace(*servers):
    for server in servers:
        server.kill()
    for server in servers:
        server.program = PROGRAM
        server.start()


def test_both_operations_finish_and_the_replicas_agree(cluster, previous):
    """Two servers are replaced at a time, because the work would end during a restart if a majority kept running."""
    cluster.program = previous
    first, second, third = cluster.form(3).servers
    with SyncClient(*cluster.addresses, timeout_s=120) as client:
        client.kv.put(INDEX.key(DOOMED), INDEX.value)
        fill(client, DOOMED, DOOMED_ROWS)
        fill(client, KEPT, KEPT_ROWS)
        client.kv.put(INDEX.key(KEPT), INDEX.value)
        client.propose(encode(DeleteRangeRequest(DOOMED.encode(), DOOMED[:-1].encode() + b"0")))
        wait_until("the old servers have taken steps", lambda: rows_left(client) < DOOMED_ROWS - 3)

        second.kill()
        replace(first)
        left = rows_left(client)
        wait_until("both releases have taken steps together", lambda: rows_left(client) < left - 3)

        replace(second, third)
        wait_until("the level has risen", lambda: (first.look() or {}).get("level") == LEVEL, 120)
        assert rows_left(client) > 0
        assert entries(client) is None

        assert wait_until("the index is ready", lambda: entries(client), 300) == KEPT_ROWS * TAGS
        wait_until("the rows are deleted", lambda: not rows_left(client), 300)
    cluster.agree()
    cluster.leader().check_replicas_agree()
    cluster.check_no_alarm()
