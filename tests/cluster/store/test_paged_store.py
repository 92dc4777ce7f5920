"""Servers whose stores lie in pages: damage in memory and on disk, and a cluster with 0.5.0."""

import asyncio
from dataclasses import dataclass

import pytest
from zstandard import FRAME_HEADER

from quorate import Client, Node, NodeConfig, Replicated, SyncClient, Table, command, query
from storage.kv.messages.protocol import Found
from storage.kv.store import KeyValueStore
from tests.ports import free_ports
from tests.support.tiny_pages import TINY_PAGES, damage, use_tiny_pages
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@dataclass
class Order:
    customer: int


class Shop(Replicated, name="paged-shop"):
    orders: Table[int, Order] = Table(index=["customer"])

    @command
    def add(self, numbers: range) -> None:
        self.orders.update({number: Order(number % 100) for number in numbers})

    @query
    def orders_of(self, customer: int) -> list[int]:
        return [number for number, _ in self.orders.by("customer").find(customer)]


async def until_health_says(client, text):
    """A replay first collects the garbage of all earlier tests, which may outlast the 10 s of `Node.health`."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            if text in str(await client.call("health")):
                return
            await asyncio.sleep(0.02)


@pytest.mark.parametrize("met_by", ["get", "put", "raft.snapshot"])
async def test_a_server_heals_a_page_that_was_damaged_in_memory(tmp_path, monkeypatch, met_by):
    use_tiny_pages(monkeypatch)
    stores, enter = list[KeyValueStore](), KeyValueStore.at_cluster_level

    def note(store, level):
        stores.append(store)
        enter(store, level)

    monkeypatch.setattr(KeyValueStore, "at_cluster_level", note)
    config = NodeConfig(tmp_path, bind=f"127.0.0.1:{free_ports(1)}", http="off")
    async with Node(config), Client(config.bind, timeout_s=DEADLINE_S) as client:
        for number in range(40):
            await client.kv.put(f"key/{number:02}", b"good")
            if number == 30:
                await client.call("raft.snapshot")
        damage(stores[-1].keyspace.stored_values)

        if met_by == "get":
            assert await client.kv.get("key/03") == Found("key/03", b"good", 4)
        elif met_by == "put":
            assert await client.kv.put("key/03", b"good") == 41
        else:
            await asyncio.gather(client.call(met_by), return_exceptions=True)

        await until_health_says(client, "a page of the store does not match its checksum")
        assert [item.value for item in (await client.kv.list("key/")).items] == [b"good"] * 40
        await until_health_says(client, "'healthy': True")


def test_a_page_that_was_damaged_on_disk_is_never_served(cluster):
    cluster.program = TINY_PAGES
    leader = cluster.form(3).leader()
    with SyncClient(leader.address, timeout_s=DEADLINE_S) as client:
        Shop.on(client).add(range(300))
    state, server = cluster.same_state(), cluster.followers()[0]
    assert server.ask("raft.snapshot")["ok"]
    server.stop()
    file = server.data_dir / "raft.db"
    file.write_bytes(file.read_bytes().replace(FRAME_HEADER, bytes(4)))

    server.start()
    assert server.wait_exit() != 0
    assert "raft.db is corrupt" in server.log_text()
    server.data_dir.rename(server.data_dir.with_suffix(".damaged"))
    server.options += (f"--peer={leader.address}",)
    server.start()
    cluster.agree()
    assert cluster.same_state() == state
