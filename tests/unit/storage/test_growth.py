"""Which commands add to the store."""

import pytest

from storage.growth import growth_of
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import Commit
from storage.kv.store import KeyValueStore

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
