"""Keys of another store are loaded with their revisions: all of them, or none."""

import pytest
from msgspec.structs import replace

from actors.web.etcd.store_client import encoded
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import etcd_result
from storage.kv.store import KeyValueStore

KEY = etcd.KeyValue(b"a", 3, 9, 4, b"v")


def empty():
    """A store at level 2."""
    store = KeyValueStore()
    store.at_cluster_level(2)
    return store


def test_a_loaded_key_survives_a_snapshot_and_goes_on_counting():
    """A late copy of the load does nothing."""
    first, store, load = empty(), empty(), encoded(etcd.LoadRequest([KEY], 1, 20))
    first.apply(load)
    store.restore(first.snapshot())

    store.apply(encoded(etcd.PutRequest(b"a", b"w")))
    store.apply(load)

    assert etcd_result(store.read(encoded(etcd.RangeRequest(b"a")))).kvs == [etcd.KeyValue(b"a", 3, 21, 5, b"w")]


@pytest.mark.parametrize(
    ("fault", "revision"),
    [({}, 1), ({}, 8), ({}, 1 << 62), ({"key": b""}, 9), ({"lease": 1}, 9), ({"version": -1}, 9)],
)
def test_an_impossible_load_changes_nothing(fault, revision):
    """Not even the keys before the wrong one."""
    store = empty()

    with pytest.raises(etcd.EtcdError):
        etcd_result(store.apply(encoded(etcd.LoadRequest([KEY, replace(KEY, **fault)], 1, revision))))

    assert etcd_result(store.read(encoded(etcd.RangeRequest(b"a")))).kvs == []
