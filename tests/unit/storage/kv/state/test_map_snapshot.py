"""A snapshot of level 6 holds pages, indexes and deadlines as they are. Digests do not depend on pages."""

from unittest import mock

import pytest

from storage.chunk_stream import chunks_of
from storage.errors import BadSnapshotError, DamagedPageError
from storage.kv.messages.commit_protocol import Fetch, Fetched, TimedCommit
from storage.kv.messages.index_entries import IndexDefinition, IndexPart, row_key
from storage.kv.messages.protocol import encode, put
from storage.kv.state.index_maps import Entries
from storage.kv.state.indexes import Indexes
from storage.kv.state.pages import CompressedPage
from storage.kv.store import KeyValueStore
from storage.state_machine import SNAPSHOT_CHUNK_BYTES_MAX
from tests.support.tiny_pages import damage, use_tiny_pages
from tests.unit.storage.kv.harness import read

TABLE = "replicated/site/main/users/"
PLAN = IndexDefinition([IndexPart("plan")])
WALL_MS = 1_800_000_000_000


def row(plan):
    return b'{"plan":"%s"}' % plan.encode()


def found(store, plan):
    start = f"{PLAN.key(TABLE)}/{PLAN.text([plan])}"
    answer = read(store, encode(Fetch([], [(start, start[:-1] + "$", False, 100)], [])))
    assert isinstance(answer, Fetched)
    return [row_key(PLAN, key).removeprefix(TABLE) for key, _ in answer.pages[0][0]]


def restarted(store, level):
    other = KeyValueStore()
    other.restore(store.snapshot())
    other.at_cluster_level(level)
    return other


def filled(level=6, rows=300):
    store = KeyValueStore()
    store.at_cluster_level(level)
    store.apply(put(PLAN.key(TABLE), PLAN.value))
    for number in range(rows):
        store.apply(put(f"{TABLE}{number:05}", row(f"p{number}")))
    store.advance_wall(WALL_MS)
    keys = [f"{TABLE}{number:05}" for number in range(0, rows, 10)]
    store.apply(encode(TimedCommit(writes=dict.fromkeys(keys, row("trial")), expiries=dict.fromkeys(keys, 50))))
    return store


def compared(store):
    return b"".join(store.compared_state())


def test_a_start_rebuilds_nothing(monkeypatch):
    use_tiny_pages(monkeypatch)
    store = filled()
    store.keyspace.indexes.catch_up()
    with (
        mock.patch.object(IndexDefinition, "entries_of_trees", side_effect=AssertionError),
        mock.patch.object(CompressedPage, "read", autospec=True, side_effect=CompressedPage.read) as reads,
    ):
        loaded = restarted(store, 6)
    assert reads.call_count < 5
    assert compared(loaded) == compared(store)
    assert loaded.keyspace.charged_bytes == store.keyspace.charged_bytes
    assert len(found(loaded, "trial")) == 30
    loaded.advance_wall(WALL_MS + 50)
    assert (found(loaded, "trial"), found(loaded, "p7")) == ([], ["00007"])


@pytest.mark.parametrize("level", [4, 5, 6])
def test_pages_change_no_digest_and_no_snapshot_of_an_earlier_level(monkeypatch, level):
    hot = filled(level)
    use_tiny_pages(monkeypatch)
    cold = filled(level)
    assert compared(hot) == compared(cold) == compared(restarted(hot, level))
    assert ([*hot.snapshot()] == [*cold.snapshot()]) == (level < 6)


def test_an_index_of_expiring_rows_is_built_without_a_write_out_of_order(monkeypatch):
    """Each would unpack a page, and a step of a build has thousands of entries."""
    use_tiny_pages(monkeypatch)
    keys = filled().keyspace
    with mock.patch.object(Entries, "put", side_effect=AssertionError):
        built = Indexes.loaded(keys.stored_values, keys.indexes.rows())
    assert built.size == keys.indexes.size


def test_a_digest_covers_the_entries_of_an_index():
    store = filled()
    before, entries = compared(store), store.keyspace.indexes.get(PLAN.key(TABLE).encode()).entries_to_change()
    place, stub = next(entries.freeze())
    entries.delete(place)
    entries.put(place[:-1] + b"x", stub)
    assert compared(store) != before


def test_a_snapshot_with_large_values_is_of_the_moment_when_it_began():
    store = filled()
    for name in "abc":
        store.apply(put(name, bytes(1 << 20)))
    before, view = compared(store), store.snapshot()
    store.apply(put(TABLE + "00010", row("later")))
    store.advance_wall(WALL_MS + 50)
    store.restore(chunks := [*view])
    assert compared(store) == before
    assert max(map(len, chunks)) <= SNAPSHOT_CHUNK_BYTES_MAX


def test_a_damaged_page_is_neither_saved_nor_loaded(monkeypatch):
    use_tiny_pages(monkeypatch)
    store = filled(rows=20)
    whole = b"".join(store.snapshot())
    for at in range(0, len(whole), 7):
        with pytest.raises(BadSnapshotError):
            KeyValueStore().restore([whole[:at] + bytes([whole[at] ^ 1 << at % 8]) + whole[at + 1 :]])
    with pytest.raises(BadSnapshotError, match="a page"):
        KeyValueStore().restore(chunks_of([whole[:-4].replace(b"\x28\xb5\x2f\xfd", bytes(4), 1)]))

    damage(store.keyspace.stored_values)
    with pytest.raises(DamagedPageError):
        list(store.snapshot())
