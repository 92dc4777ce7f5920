"""The store's commands do not reach a program's own state machine, unless that has a store."""

import asyncio

import aiohttp
import pytest

from actors.edge.gateway.admission.store_filter import filter_for
from quorate import Client, KeyValue, Node, NodeConfig, Refused, SyncClient
from quorate.testing import Servers
from storage.kv.messages.protocol import delete
from storage.kv.store import KeyValueStore
from tests.ports import free_ports
from tests.support.command import run
from tests.support.guests import Guests
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster

LINE = "runs the state machine Guests instead of the key-value store"
LOOKALIKE = delete("ann")


class Subclass(KeyValueStore):
    """Inherits the store."""


class Wrapper:
    """Passes everything to a store that no attribute shows."""

    def __init__(self):
        store = KeyValueStore()
        self.apply, self.read, self.snapshot, self.restore = store.apply, store.read, store.snapshot, store.restore


class Holder(Guests):
    """Holds a store, and answers queries itself."""

    def __init__(self):
        super().__init__()
        self.store = KeyValueStore()


class Private(Holder):
    """Keeps its store to itself."""

    has_store = False


async def test_every_client_is_refused_and_the_same_bytes_of_the_program_are_not(tmp_path):
    """Also when both are sent at the same moment, and could share a request."""
    port = free_ports(2)
    config = NodeConfig(tmp_path, bind=f"127.0.0.1:{port}", http=f"127.0.0.1:{port + 1}")
    async with Node(config, Guests) as node:
        for exactly_once in (True, False):
            async with Client(config.bind, exactly_once=exactly_once, timeout_s=DEADLINE_S) as client:
                kv = client.kv
                calls = kv.delete("ann"), kv.get("ann"), client.lock("job").__aenter__(), KeyValue(node).grant(5)
                _, *errors = await asyncio.gather(client.propose(LOOKALIKE), *calls, return_exceptions=True)
                assert all(isinstance(error, Refused) and LINE in str(error) for error in errors), errors
        async with aiohttp.request("PUT", f"http://{config.http}/v1/kv/a", data=b"1") as response:
            assert response.status == 409
            assert LINE in await response.text()
        assert LINE in (await asyncio.to_thread(run, "kv", "put", "a", "1", "--address", config.bind)).error
        await node.propose(LOOKALIKE)
        assert await node.read(b"") == b",".join([LOOKALIKE] * 3)


def test_which_classes_have_a_store():
    """The class's own word goes before what it holds."""
    assert [one for one in (Subclass, Wrapper, Holder, Guests, Private) if filter_for(one())] == [Guests, Private]


def test_a_wrapped_store_serves_keys():
    """It needs no declaration."""
    with Servers(machine=Wrapper) as servers, SyncClient(*servers.addresses, timeout_s=DEADLINE_S) as client:
        client.kv.put("a", "1")
        assert client.kv.get("a").value == b"1"
