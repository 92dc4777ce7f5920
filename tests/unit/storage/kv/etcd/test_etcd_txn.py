"""The short way of a plain update gives what the general one gives."""

import random

import pytest

from storage.kv.etcd import etcd_rules as rules
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import encode
from storage.kv.store import KeyValueStore


def update(chance):
    """A transaction in the shape of an update, or near it."""

    def rarely(value, usual):
        return value if chance.random() < 0.05 else usual

    def key():
        return rarely(chance.choice([b"", b"k" * 5_000]), chance.choice([b"a", b"b", b"\xff"]))

    target, result = chance.choice([*etcd.CompareTarget]), chance.choice([*etcd.CompareResult])
    compare = etcd.Compare(result, target, key(), value=b"1", version=chance.randrange(3), range_end=rarely(b"c", b""))
    put = etcd.PutRequest(key(), b"%d" % chance.randrange(3), chance.choice([0, 0, 1, 2]), rarely(True, False))
    put.ignore_lease = rarely(True, False)
    then = rarely(etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(key())), etcd.RequestOp(request_put=put))
    read = etcd.RequestOp(etcd.RangeRequest(key(), revision=rarely(99_999, 0)))
    return etcd.TxnRequest([compare], [then], chance.choice([[], [read]]))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("level", [2, 3])
def test_answers_and_snapshots_are_the_same(monkeypatch, level):
    """Servers of an earlier release have only the general way, and replicas compare their bytes."""
    chance = random.Random(level)
    updates = [update(chance) for _ in range(1_500)]
    assert 500 < sum(rules.put_of_update(one) is not None for one in updates) < 1_400

    def outcome():
        store = KeyValueStore()
        store.at_cluster_level(level)
        store.apply(encode(etcd.LeaseGrantRequest(600, 1)))
        return [store.apply(encode(one)) for one in updates], b"".join(store.snapshot())

    short = outcome()
    monkeypatch.setattr(rules, "put_of_update", lambda _: None)

    assert outcome() == short
