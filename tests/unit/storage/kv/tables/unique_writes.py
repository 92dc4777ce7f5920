"""Writes to tables with unique indexes, and what the store makes of them."""

import json

from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.commit_protocol import Commit
from storage.kv.messages.protocol import Cas, Delete, Put, PutIf, PutMany, Txn, encode
from storage.kv.state.stored_values import revision_of, value_of
from transport.frozen_texts import NOT_UNIQUE


def row(value):
    return json.dumps({"email": value}).encode()


def is_refused(store, command):
    return NOT_UNIQUE.encode() in store.apply(encode(command))


def etcd_op(key, value):
    if value is None:
        return etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(key.encode()))
    return etcd.RequestOp(request_put=etcd.PutRequest(key.encode(), value))


def commands_for(store, writes):
    """Every command that can make these writes."""
    yield Commit(store.revision, writes=writes)
    yield Txn([], [Delete(key) if value is None else Put(key, value) for key, value in writes.items()], [])
    yield etcd.TxnRequest([], [etcd_op(*write) for write in writes.items()])
    if None not in writes.values():
        yield PutMany([*writes], [*writes.values()])
        if len(writes) == 1:
            [(key, value)] = writes.items()
            record = store.keyspace.stored(key.encode())
            yield from (Put(key, value), PutIf(key, value, revision_of(record)), etcd.PutRequest(key.encode(), value))
            yield Cas(key, record and value_of(record), value)
            unchanged = etcd.Compare(target=etcd.CompareTarget.MOD, key=key.encode(), mod_revision=revision_of(record))
            yield etcd.TxnRequest([unchanged], [etcd_op(key, value)])


def found_in(search, store):
    while search.has_work(store.keyspace):
        search.step(store.keyspace)
    return [one.rows for one in search.found.values()]
