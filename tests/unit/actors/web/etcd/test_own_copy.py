"""A serializable read never goes behind an answer of the same server."""

import asyncio
from unittest.mock import Mock

import pytest

from actors.edge.gateway.admission.admission import Admission
from actors.web.etcd.auth import EtcdCaller
from actors.web.etcd.backend import Backend
from actors.web.etcd.errors import EtcdError
from actors.web.etcd.keys import KvService
from actors.web.etcd.store_client import EtcdStore
from storage.kv.messages import etcd_protocol as etcd
from storage.kv.messages.protocol import put
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.actors.web.etcd.fakes import Server

READ = etcd.RangeRequest(b"order", serializable=True)


@pytest.mark.parametrize("has_leader", [True, False], ids=["a silent leader", "no leader"])
@pytest.mark.parametrize("how", ["range", "past", "txn"])
def test_a_follower_that_has_acknowledged_a_write_waits_for_it_or_fails(has_leader, how):
    @story
    async def play():
        store = Server(level=9, keys=1).store

        async def read(query, is_stale):
            return store.read(query) if is_stale else await asyncio.Future()

        backend = Backend(Mock(), Mock(id="1"))
        backend.store, backend.has_leader = EtcdStore(None, read, None), has_leader
        backend.revision = acknowledged = store.revision + 1
        keys, caller = KvService(backend), EtcdCaller(Admission(), "")

        def ask():
            if how == "txn":
                return keys.txn(etcd.TxnRequest(success=[etcd.RequestOp(request_range=READ)]), caller)
            return keys.range(
                etcd.RangeRequest(b"order", revision=acknowledged * (how == "past"), serializable=True), caller
            )

        with pytest.raises(EtcdError, match="behind its cluster"):
            await ask()
        asyncio.get_running_loop().call_later(2, store.apply, put("order", b"paid"))
        assert (await ask()).header.revision == acknowledged

    play()
