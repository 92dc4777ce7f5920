"""The bytes of a snapshot never change at a level, because replicas of two releases compare them.

The digests of levels 1 to 10 are those of 0.11.0. The stores are too small for pages, whose bytes depend on zstd.
"""

from hashlib import sha256

import pytest
from msgspec.msgpack import encode

from storage.kv.messages import protocol as kv
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.state.keyspace import PendingDelete
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL

WALL_MS = 1_800_000_000_000
DIGESTS = {
    1: "3cd4a80dd0019cfc",
    2: "8e52f5bc8799a463",
    3: "ce4f141a622b8b8b",
    4: "c67ff935f844c0a8",
    5: "c67ff935f844c0a8",
    6: "2a382f42b972df23",
    7: "2a382f42b972df23",
    8: "df6c11b8159bdec3",
    9: "df6c11b8159bdec3",
    10: "df6c11b8159bdec3",
    11: "df6c11b8159bdec3",
    12: "df6c11b8159bdec3",
}


def add_keys(store):
    for key in ("a", "a", "é", "\ufffdxff", "gone"):
        store.apply(kv.put(key, key.encode()))
    store.apply(kv.encode(kv.Delete("gone")))
    store.apply(encode(["e.compact", 2]))


def add_overdue_keys(store):
    store.advance_wall(WALL_MS)
    keys = [f"t/{number}" for number in range(600)]
    writes, lifetimes = dict.fromkeys(keys, b"1"), dict.fromkeys(keys, 1_000)
    store.apply(encode(["commit_timed", 0, [], [], [], [], writes, [], None, lifetimes]))
    store.advance_wall(WALL_MS + 2_000)


def add_leases(store):
    store.advance(500)
    store.apply(kv.encode(kv.Grant(5_000)))
    store.apply(kv.encode(kv.Limited(kv.Grant(7_000), kv.Rights("tenant", (b"leased/",)))))
    for number in range(70):
        store.apply(kv.encode(kv.Put(f"leased/é{number}", b"", 1)))


def add_unfinished_delete(store):
    store.keyspace.sweeps.append(PendingDelete(b"d/", b"d0", store.revision))


def add_indexes(store):
    """One is ready at once, and the other has too many rows for that."""
    definition = IndexDefinition([IndexPart("a")])
    for table, rows in (("replicated/c/i/small/", 3), ("replicated/c/i/large/", 1_100)):
        for number in range(rows):
            store.apply(kv.put(f"{table}{number}", b'{"a":%d}' % number))
        store.apply(kv.put(definition.key(table), definition.value))


def growing_store(level):
    """Yields the same store after each feature is added. A level ignores the features that it lacks."""
    store = KeyValueStore()
    store.at_cluster_level(level)
    for add in (add_keys, add_leases, add_indexes):
        add(store)
        yield store
    if level >= 3:
        add_unfinished_delete(store)
        yield store
    if level >= 4:
        add_overdue_keys(store)
        yield store
        without_lists = KeyValueStore()
        without_lists.at_cluster_level(level)
        add_overdue_keys(without_lists)
        yield without_lists


@pytest.mark.parametrize("level", range(1, LEVEL + 1))
def test_a_snapshot_has_the_bytes_that_it_always_had(level):
    digest = sha256()
    for store in growing_store(level):
        digest.update(encode([[*store.snapshot()], [*store.compared_state()]]))
        loaded = KeyValueStore()
        loaded.at_cluster_level(level)
        loaded.restore(store.snapshot())
        assert [*loaded.compared_state()] == [*store.compared_state()]

    assert digest.hexdigest()[:16] == DIGESTS[level]
