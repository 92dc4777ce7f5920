"""`Table.add` gives each key once, and never replaces a row."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass
from types import SimpleNamespace
from uuid import uuid4

import pytest

from quorate import (
    Duplicate,
    Replicated,
    SyncClient,
    Table,
    change_rows,
    command,
    delete_instance,
    instance_name,
    list_instances,
    query,
)
from quorate.memory import memory_of
from quorate.replicated.tables import new_keys
from quorate.testing import MemoryClient
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.quorate.replicated.rivals import Process, World

COUNTER = "replicated/shop/default/.keys/orders"


@dataclass
class User:
    email: str
    id: int = 0


class Shop(Replicated, name="shop"):
    orders: Table[int, str]
    users: Table[int, User] = Table(unique=["email"])
    états: Table[str, str]

    @command
    def order(self, what: str = "added") -> int:
        return self.orders.add(what)

    @command
    def sign_up(self, email: str) -> User:
        user = User(email)
        user.id = self.users.add(user)
        return user

    @command
    def do(self, change):
        return change(self)

    @query
    def ask(self, question=lambda shop: dict(shop.orders)):
        return question(self)


@pytest.fixture(params=["memory", "local socket", "port"])
def shop(request: pytest.FixtureRequest) -> Iterator[Shop]:
    """An empty instance, by each way that a call can take."""
    if request.param == "port":
        request.getfixturevalue("by_port")
    addresses = () if request.param == "memory" else request.getfixturevalue("quorate_servers").addresses
    with SyncClient(*addresses) if addresses else MemoryClient() as client:
        yield Shop.on(client, uuid4().hex)


def test_keys_begin_at_one_and_failed_calls_take_none(shop: Shop) -> None:
    assert shop.sign_up("ann").id == 1
    with pytest.raises(Duplicate):
        shop.sign_up("ann")
    assert asyncio.run(shop.sign_up.aio("bob")).id == 2
    assert shop.ask(lambda shop: dict(shop.users)) == {1: User("ann", 1), 2: User("bob", 2)}
    assert shop.do(lambda shop: [shop.order() for _ in range(400)]) == [*range(1, 401)]


def try_ann(shop: Shop) -> int | None:
    try:
        return shop.sign_up("ann").id
    except Duplicate:
        return None


def test_a_caught_duplicate_takes_no_key(shop: Shop) -> None:
    assert [shop.do(try_ann), shop.do(try_ann)] == [1, None]
    assert shop.do(lambda shop: try_ann(shop) or shop.sign_up("bob").id) == 2


def test_a_caught_duplicate_takes_no_block() -> None:
    """A full store would refuse that write, and the method's answer with it."""
    with MemoryClient() as client:
        shop = Shop.on(client)
        shop.do(lambda shop: shop.users.update({1: User("ann")}))
        before = [*memory_of(client).save().stored_values]
        assert shop.do(try_ann) is None
        assert [*memory_of(client).save().stored_values] == before


def test_keys_chosen_by_hand_are_passed(shop: Shop) -> None:
    """They lie within the process's block, and far beyond it."""
    assert shop.order() == 1
    chosen = dict.fromkeys([-1, *range(2, 1_000), 2**53 - 1, 10**19], "by hand")
    shop.do(lambda shop: shop.orders.update(chosen))
    assert shop.order() == 1_000
    assert shop.do(lambda shop: shop.orders.update({1_001: "by hand"}) or shop.order()) > 1_001
    assert [*shop.ask().values()].count("by hand") == len(chosen) + 1


def test_deleted_keys_stay_free(shop: Shop) -> None:
    shop.do(lambda shop: shop.orders.update({1: "by hand", 70: "by hand"}))
    assert shop.do(lambda shop: shop.orders.clear() or shop.order()) == 71
    shop.do(lambda shop: shop.orders.clear() or shop.états.update(last="field"))
    assert shop.order() == 72
    delete_instance(shop)
    assert instance_name(shop) not in list_instances(Shop, shop)
    assert shop.order() > 72


def test_threads_share_a_block(shop: Shop) -> None:
    with ThreadPoolExecutor(4) as pool:
        keys = [*pool.map(shop.order, map(str, range(60)))]
    assert sorted(keys) == [*range(1, 61)]
    assert shop.ask() == {key: str(number) for number, key in enumerate(keys)}


def test_a_change_of_rows_skips_those_that_it_adds(shop: Shop) -> None:
    shop.do(lambda shop: [shop.order() for _ in range(300)])

    def copy(shop: Shop, _key: int, what: str) -> None:
        shop.orders.add(what)

    assert change_rows(shop, Shop.orders, copy, name="copy") == 300
    assert len(shop.ask()) == 600


def test_a_block_goes_back_with_its_counter_and_expires() -> None:
    with MemoryClient() as client:
        shop, empty = Shop.on(client), memory_of(client).save()
        assert [shop.order(), shop.order()] == [1, 2]
        memory_of(client).roll_back(empty)
        assert shop.order() == 1
        client.clear()
        assert [shop.order(), shop.order()] == [1, 2]
        client.advance(3_601)
        assert shop.order() == 33
        client.kv.put("replicated/shop/default/!stray", "1")
        delete_instance(shop)
        assert [*memory_of(client).save().stored_values] == [COUNTER.encode()]


def test_misuse_is_refused() -> None:
    with MemoryClient() as client:
        shop = Shop.on(client)
        with pytest.raises(TypeError, match=r"needs a Table\[int"):
            shop.do(lambda shop: shop.états.add("x"))
        with pytest.raises(TypeError, match="is a query"):
            shop.ask(lambda shop: shop.orders.add("x"))
        client.kv.put(COUNTER, "-5")
        with pytest.raises(TypeError, match="is not a number"):
            shop.order()
        client.kv.put(COUNTER, str(2**53 - 2))
        assert shop.order() == 2**53 - 1
        with pytest.raises(OverflowError, match="no key left"):
            shop.order()


@story
async def test_processes_seldom_conflict(monkeypatch: pytest.MonkeyPatch) -> None:
    world, pid = World(monkeypatch, seed=1), ContextVar[int]("pid")
    monkeypatch.setattr(new_keys, "os", SimpleNamespace(getpid=pid.get))

    async def add(process: Process) -> list[int]:
        pid.set(id(process))
        return [await Shop.on(process).order.aio() for _ in range(150)]

    keys = await asyncio.gather(*map(add, world.processes(4)))
    assert all(own == sorted(own) for own in keys)
    assert len({key for own in keys for key in own}) == 600
    assert world.commits + world.reads < 720


@story
async def test_tasks_add_in_one_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(monkeypatch, seed=1)
    shop = Shop.on(*world.processes(1))
    await shop.order.aio()
    before = world.commits + world.reads
    assert sorted(await asyncio.gather(*(shop.order.aio() for _ in range(200)))) == [*range(2, 202)]
    assert world.commits + world.reads - before < 8
