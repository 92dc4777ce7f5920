"""The size of the store, and what a leader over its quota appends."""

from random import Random

import pytest

from storage.envelope import OPEN, SESSION
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.state import history
from storage.kv.store import KeyValueStore
from storage.sessions import SessionMachine
from storage.usage.quota import without_additions
from transport.protocol import SessionCommands, decode_outcomes, encode_commands


@pytest.mark.parametrize("level", [1, 2])
def test_the_size_follows_every_kind_of_change(level, monkeypatch):
    """Also through snapshots, ends of leases and a history that overflows."""
    monkeypatch.setattr(history, "CHANGES_MAX", 64)
    rng, store = Random(level), KeyValueStore()
    store.at_cluster_level(level)
    for step in range(2_000):
        one, other = ("k" * size for size in rng.sample(range(1, 12), 2))
        value, after = bytes(rng.randrange(50)), store.revision
        put = etcd.PutRequest(one.encode(), value)
        commands = [
            kv.Put(one, value),
            kv.Put(one, value, store.keyspace.leases.last_id),
            kv.PutMany([one, other], [value, b""]),
            kv.Delete(one),
            kv.Txn([], [kv.Put(one, value), kv.Delete(other)], []),
            kv.Grant(1_000),
            put,
            etcd.TxnRequest(success=[etcd.RequestOp(request_put=put)]),
            etcd.DeleteRangeRequest(one.encode(), other.encode()),
            etcd.LoadRequest(after=after, revision=after + 1, kvs=[etcd.KeyValue(put.key, 1, 1, 1, value)]),
        ]
        store.advance(step * 50)
        store.apply(kv.encode(rng.choice(commands)))
        if step % 300 == 0:
            store.restore([*store.snapshot()])
        assert store.keyspace.size == store.keyspace.stored_values.size()


@pytest.mark.parametrize("is_refused_first", [True, False])
def test_all_copies_of_a_command_get_the_answer_of_the_first(is_refused_first):
    """One copy reaches a leader over its quota, another one a leader with room."""
    store = KeyValueStore()
    machine = SessionMachine(store)
    store.apply(kv.put("old", b""))
    session = machine.apply(OPEN + bytes(8))[1:]
    sent = SESSION + encode_commands(SessionCommands(session, 1, 1, [kv.put("new", b""), kv.delete("old")]))
    first, second = map(machine.apply, [sent, without_additions(sent)][:: -1 if is_refused_first else 1])

    put, delete = map(kv.decode_result, decode_outcomes(first[1:]))
    assert first == second
    assert put.is_over_quota if is_refused_first else put == kv.Changed(2)
    assert isinstance(delete, kv.Changed)
    assert len(store) == (0 if is_refused_first else 1)


def test_a_compaction_frees_history_but_spares_watches_that_are_just_behind():
    """Reads end exactly at its revision."""
    store = KeyValueStore()
    store.at_cluster_level(2)
    for _ in range(100):
        store.apply(kv.put("k", bytes(100_000)))
    store.apply(kv.encode(etcd.CompactionRequest(100)))

    assert store.keyspace.history.floor > 80
    assert kv.decode_result(store.read(kv.get("k", 99))).code == "compacted"
    assert len(kv.decode_result(store.read(kv.watch("k", 98))).changes) == 2
