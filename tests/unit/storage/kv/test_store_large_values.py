"""Values of 1.5 MiB come with level 3. Below it every server refuses them, as release 0.2.0 does."""

import pytest

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages import protocol as kv
from storage.kv.store import KeyValueStore

WRITES = {
    "put": lambda value: kv.put("k", value),
    "put_many": lambda value: kv.put_many({"k": value}),
    "cas": lambda value: kv.cas("k", None, value),
    "put_if": lambda value: kv.put_if("k", value, 0),
    "txn": lambda value: kv.txn([], [kv.Put("k", value)]),
    "etcd's put": lambda value: kv.encode(etcd.PutRequest(b"k", value)),
    "etcd's txn": lambda value: kv.encode(etcd.TxnRequest([], [etcd.RequestOp(None, etcd.PutRequest(b"k", value))])),
    "load": lambda value: kv.encode(etcd.LoadRequest([etcd.KeyValue(b"k", 1, 1, 1, value)], 1, 2)),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
@pytest.mark.parametrize(("level", "limit"), [(2, 1_044_480), (3, 1_572_864)])
def test_the_limit_of_a_value_follows_the_level(write, level, limit):
    """Also in a store that was loaded from a snapshot."""
    store = KeyValueStore()
    store.at_cluster_level(level)
    store.restore([*store.snapshot()])

    refusal = store.apply(write(bytes(limit + 1)))
    assert b"the limit is %d" % limit in refusal or b"request is too large" in refusal
    assert store.apply_puts([write(bytes(limit + 1))]) is None
    assert len(store) == 0

    store.apply(write(bytes(limit)))
    assert len(kv.decode_result(store.read(kv.get("k"))).value) == limit
