"""Many small indexes cost the garbage collector nothing, and a snapshot begins without looking at each."""

import gc
from unittest import mock

import msgspec
import pytest

from storage.errors import DamagedPageError
from storage.kv import legacy_snapshots
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import Fetch, TimedCommit
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from storage.kv.state import index_maps
from storage.kv.state.sorted_map import SortedMap
from storage.kv.store import KeyValueStore
from tests.unit.storage.kv.harness import read

PLAN = IndexDefinition([IndexPart("plan")])
OPEN = 10
WALL_MS = 1_800_000_000_000


@pytest.fixture(autouse=True)
def few_open(monkeypatch):
    monkeypatch.setattr(index_maps, "OPEN_MAX", OPEN)


def table(number):
    return f"replicated/site/{number}/users/"


def with_instances(count, rows=1):
    store = KeyValueStore()
    store.at_cluster_level(7)
    for number in range(count):
        store.apply(kv.put(PLAN.key(table(number)), PLAN.value))
        for row in range(rows):
            store.apply(kv.put(f"{table(number)}{row}", b'{"plan":"free"}'))
    return store


def plans(store, number):
    key = PLAN.key(table(number))
    answer = read(store, kv.encode(Fetch([], [(key + "/", key + "0", False, 1_000)], [])))
    return [msgspec.json.decode(value)["plan"] for _, value in answer.pages[0][0]]


def compared(store):
    return b"".join(store.compared_state())


@pytest.mark.slow
def test_idle_indexes_leave_the_garbage_collector_nothing_to_visit():
    def tracked():
        gc.collect()
        return len(gc.get_objects())

    with_instances(OPEN)
    before = tracked()
    store = with_instances(2_000)

    assert tracked() - before < 500
    assert plans(store, 7) == ["free"]


@pytest.mark.parametrize("view", [KeyValueStore.snapshot, KeyValueStore.compared_state])
def test_a_view_copies_only_the_open_indexes_and_keeps_its_moment(view):
    store = with_instances(300)
    expected = b"".join(view(store))

    with mock.patch.object(SortedMap, "copy", autospec=True, side_effect=SortedMap.copy) as copies:
        chunks = view(store)
    for number in range(0, 300, 2):
        store.apply(kv.put(f"{table(number)}0", b'{"plan":"paid"}'))
        store.apply(kv.delete(PLAN.key(table(number + 1))))

    assert copies.call_count < 3 * OPEN
    assert b"".join(chunks) == expected


@pytest.mark.parametrize("rows", [1, 100])
def test_no_result_depends_on_which_indexes_are_open(rows, monkeypatch):
    closed, loaded = with_instances(30, rows), KeyValueStore()
    loaded.restore(closed.snapshot())
    loaded.at_cluster_level(7)
    for store in (closed, loaded):
        store.apply(kv.put(f"{table(3)}0", b'{"plan":"paid"}'))
        assert [plans(store, number) for number in range(30)][3] == ["free"] * (rows - 1) + ["paid"]
    monkeypatch.setattr(index_maps, "OPEN_MAX", 100)
    all_open = with_instances(30, rows)
    all_open.apply(kv.put(f"{table(3)}0", b'{"plan":"paid"}'))

    assert compared(closed) == compared(loaded) == compared(all_open)
    assert closed.keyspace.charged_bytes == loaded.keyspace.charged_bytes == all_open.keyspace.charged_bytes


def test_a_damaged_closed_index_is_neither_read_nor_saved():
    store, key = with_instances(3 * OPEN), PLAN.key(table(0)).encode()
    closed = store.keyspace.indexes._maps._closed
    closed.put(key, closed.get(key).replace(b"free", b"frea"))

    with pytest.raises(DamagedPageError):
        plans(store, 0)
    with pytest.raises(DamagedPageError):
        list(store.snapshot())


@pytest.mark.parametrize("count", [0, 15, 16, 65_535, 65_536])
def test_frames_that_come_in_pieces_begin_as_messagepack_has_it(count):
    """Servers of 0.6.0 encode them whole, and replicas compare the bytes."""
    assert msgspec.msgpack.encode([None] * count).startswith(legacy_snapshots._collection_head(count, is_map=False))
    assert msgspec.msgpack.encode(dict.fromkeys(range(count))).startswith(
        legacy_snapshots._collection_head(count, is_map=True)
    )


@pytest.mark.parametrize(("level", "removed"), [(6, 256), (7, 172)])
def test_a_step_of_expiry_counts_each_further_table_from_level_7_on(level, removed):
    store = KeyValueStore()
    store.at_cluster_level(level)
    store.advance_wall(WALL_MS)
    for number in range(300):
        writes = {PLAN.key(table(number)): PLAN.value, f"{table(number)}0": b'{"plan":"trial"}'}
        store.apply(kv.encode(TimedCommit(writes=writes, expiries={f"{table(number)}0": 5})))

    store.advance_wall(WALL_MS + 5)

    assert 600 - len(store) == removed
    assert plans(store, 99) == []
