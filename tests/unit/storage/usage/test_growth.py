"""Which commands add to the store."""

import tracemalloc
from random import Random

import pytest

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import Commit
from storage.kv.snapshot import read_snapshot, write_snapshot
from storage.kv.state.history import Retention
from storage.kv.state.history_chunk import PackedValues
from storage.kv.state.sorted_map import HotBudget, SortedMap
from storage.kv.state.stored_values import value_of
from storage.kv.store import KeyValueStore
from storage.usage.growth import growth_of, memory_of

PUT_NEW = etcd.RequestOp(request_put=etcd.PutRequest(b"new", b"1234"))
DELETE_OLD = etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(b"old"))


def added(command):
    store = KeyValueStore()
    store.apply(kv.put("old", b"1234"))
    return growth_of(command, store.keyspace).added


@pytest.mark.parametrize(
    "command",
    [
        kv.Put("old", b"4321"),
        kv.Cas("old", b"1234", b"1"),
        kv.Grant(5_000),
        kv.Put("lock/1f", b"holder", 0x1F),
        kv.Txn([], [kv.Delete("old"), kv.Put("new", b"1234")], []),
        Commit(writes={"old": 10**9}),
        etcd.TxnRequest(success=[DELETE_OLD, PUT_NEW]),
        etcd.DeleteRangeRequest(b"a", b"z"),
    ],
)
def test_these_add_nothing(command):
    assert added(command) <= 0


@pytest.mark.parametrize(
    "command",
    [
        kv.PutIf("old", b"12345", 1),
        kv.PutMany(["old", "new"], [b"", b""]),
        kv.Put("lock/1f", bytes(2_000), 0x1F),
        kv.Txn([], [kv.Delete("old")], [kv.Put("new", b"")]),
        Commit(writes={"new": 1}),
        Commit(writes={"absent": None}, appends=[("queue/", b"1")]),
        etcd.TxnRequest(success=[etcd.RequestOp(request_txn=etcd.TxnRequest([], [DELETE_OLD], [PUT_NEW]))]),
        etcd.LoadRequest([etcd.KeyValue(b"new", 1, 1, 1, b"")]),
    ],
)
def test_these_add_bytes(command):
    assert added(command) > 0


def filled(values):
    store = KeyValueStore()
    store.at_cluster_level(7)
    for number, value in enumerate(values):
        store.apply(kv.put(f"row/{number:06}", value))
    return store


def document(rng):
    return b'{"state":"shipped","lines":[%s]}' % b",".join(b'{"cents":%d}' % rng.randrange(9_999) for _ in range(30))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("value", [document, lambda rng: rng.randbytes(256), lambda rng: rng.randbytes(20_000)])
def test_the_count_is_near_the_real_memory_and_follows_deletes(value, monkeypatch):
    monkeypatch.setattr(SortedMap, "budget", HotBudget(0))
    rng = Random(1)
    snapshot = [*write_snapshot(filled(value(rng) for _ in range(1_000)).keyspace, with_history=False)]
    tracemalloc.start()
    try:
        keys = read_snapshot(snapshot)
        real = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    before = memory_of(keys)

    for number in rng.sample(range(1_000), 100):
        keys.remove(keys.revision + 1, b"row/%06d" % number)

    assert before == pytest.approx(real, rel=0.1)
    assert memory_of(keys) == pytest.approx(0.9 * before, rel=0.02)


@pytest.mark.parametrize("count", [1, 100])
def test_values_of_the_same_size_are_growth_only_if_they_compress_worse(count):
    rng = Random(1)
    old, alike = ([document(rng)[:400] for _ in range(count)] for _ in range(2))
    keys, names = filled(old).keyspace, [f"row/{number:06}" for number in range(count)]

    assert growth_of(kv.PutMany(names, alike), keys).added == 0
    assert growth_of(kv.PutMany(names, [rng.randbytes(400) for _ in names]), keys).added > 200 * count


def test_a_quick_delete_stays_compressed_in_the_history_until_watchers_have_read_it():
    rng = Random(1)
    values = [document(rng) * 20 for _ in range(1_500)]
    store = filled(values)
    store.keyspace.history.retention = Retention(size=4 << 20)
    store.advance(1)
    revision = store.revision

    for number in range(1_500):
        store.apply(kv.delete(f"row/{number:06}"))

    history = store.keyspace.history
    assert [value_of(change.before) for change in history.after(revision)] == values
    assert store.keyspace.count((b"row/", b"row0"), revision) == 1_500
    unpacked = (block.size for block in history._chunks if not isinstance(block.before, PackedValues))
    assert sum(unpacked) < 4 << 20 < 10 << 20 < history.size
    assert sum(map(len, store.snapshot())) < 6 << 20
