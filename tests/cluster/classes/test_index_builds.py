"""An index is built on real servers while rows are written and servers are killed, and all come to the same."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from quorate.client import Client
from storage.kv.messages.commit_protocol import CommitConflict, Fetch, Fetched, TimedCommit, Unindexed
from storage.kv.messages.index_entries import IndexDefinition, IndexPart, row_key
from storage.kv.messages.protocol import Changed, decode_result, encode, put_many
from tests.support.cluster import Cluster

pytestmark = pytest.mark.cluster

TABLE = "replicated/site/main/users/"
NUMBER = IndexDefinition([IndexPart("n")])
OTHERS = [IndexDefinition([IndexPart(field)]) for field in "abcdefg"]
"""Builds take turns. These hold back that of NUMBER, which a busy machine would otherwise end before the snapshot."""
ROWS = 300_000


def find(number: int) -> tuple[str, str]:
    start = f"{NUMBER.key(TABLE)}/{NUMBER.text([number])}"
    return start, start[:-1] + "$"


@pytest.mark.long
async def test_servers_agree_on_an_index_that_was_built_under_writes_and_kills(cluster: Cluster) -> None:
    cluster.form(3)
    async with Client(*(server.address for server in cluster.running), timeout_s=60.0) as client:
        for first in range(0, ROWS, 5_000):
            chunks = (range(start, start + 100) for start in range(first, first + 5_000, 100))
            puts = (put_many({f"{TABLE}{n:06}": b'{"n":%d}' % n for n in chunk}) for chunk in chunks)
            await asyncio.gather(*map(client.propose, puts))
        lookup = encode(Fetch([], [(*find(-1), False, ROWS)], []))
        await client.propose(put_many({index.key(TABLE): index.value for index in (NUMBER, *OTHERS)}))
        assert isinstance(decode_result(await client.read(lookup)), Unindexed)
        leader = cluster.leader()
        assert leader.cli("raft", "snapshot").code == 0
        leader.kill()
        leader.start()
        for other in OTHERS:
            await client.kv.delete(other.key(TABLE))

        moved = set()
        for turn in count():
            moved.add(key := f"{TABLE}{turn * 7_919 % ROWS:06}")
            await client.kv.put(key, b'{"n":-1}')
            # It is refused until the index is ready, and the servers compare their results.
            guess = TimedCommit(writes={"guessed": b""}, lookups=[(*find(-2), 0)])
            if isinstance(result := decode_result(await client.propose(encode(guess))), Changed):
                break
            assert isinstance(result, CommitConflict)
        assert turn > 0, "the build was over before the restart"

    cluster.agree()
    for server in cluster.running:
        async with Client(server.address, timeout_s=60.0) as client:
            answer = decode_result(await client.read(lookup))
        assert isinstance(answer, Fetched)
        assert [row_key(NUMBER, key) for key, _ in answer.pages[0][0]] == sorted(moved)
    cluster.check_no_alarm()
