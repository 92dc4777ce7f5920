"""A `transaction` block runs once, and raises Conflict only for a rival, in memory as with a server."""

import asyncio
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import uuid4

import pytest

from quorate import (
    Bookmark,
    Conflict,
    Counter,
    Duplicate,
    LeaseLost,
    NoLeader,
    Replicated,
    SyncClient,
    Table,
    command,
    instance_name,
    query,
    run_command,
    run_query,
    transaction,
)
from quorate.internals import method_counts_of
from quorate.lock import Lock
from quorate.replicated.calls import interactive_batch
from quorate.replicated.calls.fetcher import Fetcher
from quorate.testing import MemoryClient, count_requests
from tests.support.pages import blocks
from tests.support.waiting import wait_until


@dataclass
class User:
    email: str
    town: str = ""


class Shop(Replicated, name="shop"):
    stock: Table[str, int]
    users: Table[int, User] = Table(unique=["email"])

    @command
    def bump(self, key, fails=False):
        self.stock[key] = self.stock.get(key, 0) + 1
        if fails:
            raise KeyError(key)

    @query
    def all(self):
        return dict(self.stock)


class IndexedShop(Replicated, name="shop"):
    users: Table[int, User] = Table(index=["town"])


@pytest.fixture(params=["memory", "server"])
def client(request):
    addresses = request.getfixturevalue("quorate_servers").addresses if request.param == "server" else ()
    with SyncClient(*addresses, timeout_s=30) if addresses else MemoryClient() as client:
        yield client


@pytest.fixture
def shop(client):
    return Shop.on(client, uuid4().hex)


def outside(function, *arguments):
    """Call a function as a rival would, outside the caller's block."""
    return Context().run(function, *arguments)


def reservations(client, shop, name="shop"):
    return client.kv.get(f"replicated/{name}/{instance_name(shop)}/~turns")


def lose(shop, key, attempts):
    """Each attempt meets a rival."""
    for _ in range(attempts):
        with pytest.raises(Conflict), transaction(shop) as tx:  # noqa: PT012
            tx.bump(key)
            outside(shop.bump, key)


def test_a_block_runs_once_and_commits_at_its_end(shop):
    with transaction(shop) as tx:
        for key in iter("aba"):
            tx.stock[key] = tx.stock.get(key, 0) + 1
        assert outside(shop.all) == {}
    with suppress(KeyError), transaction(shop) as tx:
        tx.stock["a"] = 7
        raise KeyError
    assert shop.all() == {"a": 2, "b": 1}


@pytest.mark.parametrize("read", [lambda tx: tx.stock.get("a"), lambda tx: len(tx.stock), lambda tx: [*tx.stock]])
def test_a_rival_causes_a_conflict_that_advises_no_retry(shop, read):
    with pytest.raises(Conflict, match="pass them to a @command") as caught, transaction(shop) as tx:  # noqa: PT012
        read(tx)
        tx.stock["b"] = 1
        outside(shop.bump, "a")
    assert "again" not in str(caught.value)
    assert shop.all() == {"a": 1}


def test_a_block_reads_one_state(shop):
    with transaction(shop) as tx:
        assert "a" not in tx.stock
        outside(shop.bump, "a"), outside(shop.bump, "b")
        assert "b" not in tx.stock


def test_a_block_guesses_nothing(shop):
    run_command(shop, lambda shop: (shop.users.set(1, User("ann")), shop.stock.set("taken", 1)))
    for key in [*(uuid4().hex for _ in range(10)), "taken"]:
        with transaction(shop) as tx:
            assert (key in tx.stock) == (key == "taken")
            tx.stock[key] = 2
            with pytest.raises(Duplicate):
                tx.users[2] = User("ann")


def test_open_blocks_add_rows_without_a_conflict(shop):
    def add(email):
        with transaction(shop) as tx:
            key = tx.users.add(User(email))
            all_have_added.wait(30)
        return key

    all_have_added = threading.Barrier(4)
    with ThreadPoolExecutor(4) as pool:
        assert len({*pool.map(add, "abcd")}) == 4


def test_a_block_waits_for_a_new_index(shop):
    run_command(shop, lambda shop: shop.users.update({key: User(str(key), str(key % 2)) for key in range(6)}))
    with transaction(shop) as tx:
        tx.bump("a")
        with transaction(IndexedShop.on(tx, instance_name(tx))) as indexed:
            assert [key for key, _ in indexed.users.by("town").find("1")] == [1, 3, 5]
    assert shop.all() == {"a": 1}


def test_calls_and_blocks_inside_a_block_join_it(shop):
    other = Shop.on(shop, uuid4().hex)
    with transaction(shop) as tx:
        shop.bump("handle"), other.bump("other")
        with suppress(KeyError):
            tx.bump("undone", fails=True)
        with suppress(KeyError), transaction(other) as inner:
            inner.stock["undone"] = 1
            raise KeyError
        assert outside(other.all) == {}
    assert (shop.all(), other.all()) == ({"handle": 1}, {"other": 1})


def test_a_block_belongs_to_its_thread_and_ends_with_its_statement(shop):
    def generate():
        with transaction(shop) as tx:
            tx.bump("undone")
            yield

    @contextmanager
    def wrapped():
        with transaction(shop) as tx:
            yield tx.stock

    with suppress(KeyError), transaction(shop), ThreadPoolExecutor(1) as pool:
        pool.submit(copy_context().run, shop.bump, "thread").result()
        raise KeyError
    next(paused := generate())
    shop.bump("consumer")
    paused.close()
    with wrapped() as stock:
        stock["wrapped"] = 1
    with pytest.raises(TypeError, match="after its block"):
        stock["late"] = 1
    assert shop.all() == {"thread": 1, "consumer": 1, "wrapped": 1}


async def test_an_event_loop_and_a_class_are_refused(shop):
    with pytest.raises(TypeError, match="would block the event loop"), transaction(shop):
        pass
    with pytest.raises(TypeError, match="takes a replicated object"):
        transaction(Shop)


def test_a_failed_request_fails_the_block_even_if_it_is_caught(shop, monkeypatch):
    with pytest.raises(NoLeader), transaction(shop) as tx:  # noqa: PT012
        tx.bump("a")
        with monkeypatch.context() as patch, suppress(NoLeader):
            patch.setattr(Fetcher, "fetch", Mock(side_effect=NoLeader("away")))
            tx.bump("b")
    assert shop.all() == {}


def test_a_caller_that_does_not_retry_reserves_nothing(client, shop):
    for key in "abc":
        lose(shop, key, 1)
        assert reservations(client, shop) is None


def test_a_caller_that_retries_gets_its_turn(client, shop, monkeypatch):
    """A method that comes meanwhile waits. So does a block, which loses nothing by that if it has only a neighbour."""

    def block_of_neighbour():
        with transaction(shop) as tx:
            next(iter(tx.stock.range(limit=1)))
            tx.stock["b"] = 100

    monkeypatch.setattr(interactive_batch, "_HOLD_MS", 5_000)
    monkeypatch.setattr(interactive_batch, "_RETRY_WITHIN_S", 1_000)
    shop.bump("a")
    with ThreadPoolExecutor(2) as pool:
        for attempt in range(3):
            with suppress(Conflict), transaction(shop) as tx:
                tx.stock["b"] = tx.stock.get("b", 0) + 10
                if attempt < 2:
                    outside(shop.bump, "b")
                else:
                    rivals = [pool.submit(shop.bump, "b"), pool.submit(block_of_neighbour)]
                    wait_until("both wait", lambda: reservations(client, shop).value.count(b"owner") == 3)
                    tx.stock["won"] = tx.stock["b"]
        assert [rival.result() for rival in rivals] == [None, None]
    assert shop.all()["won"] == 12


def test_a_caller_that_keeps_losing_a_comparison_gets_its_turn(client, monkeypatch):
    """The store reserves nothing for a commit that is out of bounds."""

    class Lamp(Replicated, name="lamp"):
        is_on: Counter
        was_on: bool = False

    monkeypatch.setattr(interactive_batch, "_HOLD_MS", 5_000)
    monkeypatch.setattr(interactive_batch, "_RETRY_WITHIN_S", 1_000)
    lamp, losses = Lamp.on(client, uuid4().hex), []
    for attempt in range(3):
        try:
            with transaction(lamp) as tx:
                tx.was_on = not tx.is_on
                if attempt < 2:
                    outside(run_command, lamp, lambda self: self.is_on.reset(1 - self.is_on.value))
        except Conflict:
            losses.append(reservations(client, lamp, "lamp") is not None)
    assert losses == [False, True]
    assert reservations(client, lamp, "lamp") is None


def test_a_block_moves_its_bookmark_on_and_never_back(shop):
    with Bookmark() as bookmark:
        shop.bump("a"), shop.bump("a")
        before = str(bookmark)
        with transaction(shop) as tx:
            tx.bump("a")
    assert str(bookmark) not in ("", before)
    with Bookmark(str(bookmark)) as copy, transaction(shop):
        pass
    assert str(copy) == str(bookmark)


def test_a_lost_lock_refuses_a_block(client, shop, monkeypatch):
    monkeypatch.setattr(Lock, "_watch_own_key", lambda _: asyncio.sleep(0))
    with client.lock("block", ttl_s=600) as lock:
        with transaction(shop) as tx:
            tx.bump("held")
        with pytest.raises(LeaseLost), transaction(shop) as tx:  # noqa: PT012
            tx.bump("lost")
            contextvars.Context().run(client.kv.delete, lock.key)  # This stands for another process.
    assert shop.all() == {"held": 1}


def test_a_block_outlasts_the_release_of_the_lock_that_started_it(client, shop):
    def work():
        with transaction(shop) as tx:
            tx.bump("a")
            has_begun.set(), is_released.wait(30)

    has_begun, is_released = threading.Event(), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        with client.lock("released"):
            task = pool.submit(copy_context().run, work)
            has_begun.wait(30)
        is_released.set()
        task.result()
    assert shop.all() == {"a": 1}


def test_a_block_is_counted_under_the_name_of_its_function(quorate_servers, monkeypatch):
    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client:
        shop = Shop.on(client, uuid4().hex)
        run_query(shop, lambda shop: len(shop.stock))
        monkeypatch.setattr(type(method_counts_of(client)), "count", count := Mock())
        with count_requests() as cost, transaction(shop) as tx:
            tx.bump("a")
    assert (cost.runs, cost.fetches, cost.commits) == (1, 1, 1)
    name = "Shop.<block in test_a_block_is_counted_under_the_name_of_its_function>"
    assert count.call_args.args[0] == ("shop", name)


def test_the_example_in_the_manual():
    page = {"__name__": __name__}
    exec(blocks("docs/applications/classes.md")[0].text, page)
    exec(blocks("docs/applications/transactions.md", "A transaction that runs once")[0].text, page)
    assert page["desk"].count() == 2


def test_the_manuals_storage_writes_only_if_its_lock_ends_well():
    page = {"__name__": __name__}
    exec(blocks("docs/applications/classes.md")[0].text, page)
    for block in blocks("docs/applications/transactions.md#A transaction that runs once"):
        exec(block.text, page)
    storage = page["storage"]
    with suppress(KeyError), storage.acquire_lock():
        storage.write("notes.txt", page["BytesIO"](b"coffee"))
        raise KeyError
    with storage.acquire_lock():
        assert storage.read("notes.txt") == b"tea"


class Directory(Replicated, name="directory"):
    users: Table[int, User]

    @command
    def put(self, key, user):
        self.users[key] = user
        return self.users[key]

    @query
    def user(self, key):
        return self.users[key]

    @query
    def wrapped(self, key):
        return SimpleNamespace(users=[self.users[key]])

    @query
    def marker(self):
        return [self.users[1], MARKER]

    @command
    def move(self, other, key, town):
        other.user(key).town = town


MARKER = object()


@pytest.fixture
def directory(client):
    directory = Directory.on(client, uuid4().hex)
    directory.put(1, User("ann", "Oslo"))
    return directory


def test_a_helper_in_a_block_changes_no_row_through_a_result_or_an_argument(directory):
    with transaction(directory):
        directory.user(1).town = ""
        directory.wrapped(1).users[0].town = ""
        run_query(directory, lambda state: state.users[1]).town = ""
        assert directory.marker()[1] is MARKER
        directory.put(2, bob := User("bob", "Rome")).town = ""
        bob.town = ""
    assert (directory.user(1).town, directory.user(2).town) == ("Oslo", "Rome")


@pytest.mark.parametrize(
    "move",
    [
        lambda tx, _: setattr(tx.user(1), "town", "Rome"),
        lambda tx, _: setattr(Directory.on(tx, instance_name(tx)).user(1), "town", "Rome"),
        lambda tx, directory: tx.move(directory, 1, "Rome"),
        lambda _, directory: directory.move(directory, 1, "Rome"),
    ],
)
def test_tx_and_the_calls_inside_a_method_get_the_rows_themselves(directory, move):
    with transaction(directory) as tx:
        move(tx, directory)
    assert directory.user(1).town == "Rome"


def test_a_lock_is_refused_only_inside_the_block(client, shop):
    def take():
        with client.lock(instance_name(shop), timeout_s=0):
            return True

    async def take_in_task():
        async with client.lock(instance_name(shop), timeout_s=0):
            pass

    with transaction(shop), ThreadPoolExecutor() as pool:
        for way in take, lambda: asyncio.run(take_in_task()):
            with pytest.raises(TypeError, match=r"`with client.lock\(name\), transaction"):
                way()
        assert pool.submit(copy_context().run, take).result()
    assert take()


def test_a_conflict_keeps_the_key_out_of_its_text(shop):
    with pytest.raises(Conflict, match=r"has changed shop\.stock since") as caught, transaction(shop) as tx:  # noqa: PT012
        tx.bump("s3cret")
        outside(shop.bump, "s3cret")
    assert "s3cret" not in str(caught.value)
    assert caught.value.key.endswith("/stock/s3cret")
