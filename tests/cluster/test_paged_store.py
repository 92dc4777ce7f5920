"""Servers whose stores lie in pages: damage in memory, and a cluster with 0.5.0."""

import asyncio
from dataclasses import dataclass

import pytest

from quorate import Client, Node, NodeConfig, Replicated, SyncClient, Table, command, query
from storage.kv.messages.protocol import Found
from storage.kv.store import KeyValueStore
from tests.cluster.test_failing_machine import until_it_says
from tests.ports import free_ports
from tests.support.tiny_pages import TINY_PAGES, damage, use_tiny_pages
from tests.support.waiting import DEADLINE_S, wait_until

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


@pytest.mark.parametrize("met_by", ["get", "put", "raft.snapshot"])
async def test_a_server_heals_a_page_that_was_damaged_in_memory(tmp_path, monkeypatch, met_by):
    use_tiny_pages(monkeypatch)
    stores, enter = list[KeyValueStore](), KeyValueStore.at_cluster_level

    def note(store, level):
        stores.append(store)
        enter(store, level)

    monkeypatch.setattr(KeyValueStore, "at_cluster_level", note)
    config = NodeConfig(tmp_path, bind=f"127.0.0.1:{free_ports(1)}", http="off")
    async with Node(config) as node, Client(config.bind, timeout_s=DEADLINE_S) as client:
        for number in range(40):
            await client.kv.put(f"key/{number:02}", b"good")
            if number == 30:
                await client.call("raft.snapshot")
        damage(stores[-1].keyspace.records)

        if met_by == "get":
            assert await client.kv.get("key/03") == Found("key/03", b"good", 4)
        elif met_by == "put":
            assert await client.kv.put("key/03", b"good") == 41
        else:
            await asyncio.gather(client.call(met_by), return_exceptions=True)

        await until_it_says("a page of the store does not match its checksum", node.health)
        assert [item.value for item in (await client.kv.list("key/")).items] == [b"good"] * 40
        await until_it_says("'healthy': True", node.health)


def test_a_server_of_0_5_0_catches_up_from_one_with_pages(cluster, previous):
    """After its upgrade the level rises, and it catches up by a snapshot of pages."""
    cluster.program = previous
    old = cluster.form(1).leader()
    cluster.program = TINY_PAGES
    first, second = cluster.add(), cluster.add()
    first.start()
    second.start()
    cluster.agree()

    def start_as(program):
        old.program = program
        old.start()
        cluster.agree()

    def write_beyond_the_log(numbers):
        with SyncClient(first.address, timeout_s=DEADLINE_S) as client:
            Shop.on(client).add(numbers)
            assert Shop.on(client).orders_of(7) == [*range(7, numbers.stop, 100)]
            for _ in range(18):
                client.kv.put("filler", bytes(1_000_000))

    def catch_up(program):
        indexes = "|".join(str(server.ask("raft.snapshot")["index"]) for server in cluster.running)
        start_as(program)
        old.wait_log(f"restored the snapshot at index ({indexes}) ")
        cluster.same_state()
        wait_until("the replicas agree", lambda: first.cli("verify").code == 0)

    old.stop()
    write_beyond_the_log(range(300))
    catch_up(previous)

    old.stop()
    start_as(TINY_PAGES)
    first.wait_status("the level has risen", lambda status: status["level"] >= 6)
    old.stop()
    write_beyond_the_log(range(300, 600))
    catch_up(TINY_PAGES)
    cluster.check_no_alarm()
