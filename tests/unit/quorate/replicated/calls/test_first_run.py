"""A blocking call that shares objects runs once. Only a conflict repeats it, and only if the objects are unchanged."""

import io
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import Context
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import uuid4

import pytest

from quorate import (
    Bookmark,
    Conflict,
    Duplicate,
    NoLeader,
    Replicated,
    SyncClient,
    Table,
    command,
    instance_name,
    query,
    run_command,
    run_query,
)
from quorate.errors import Compacted
from quorate.internals import has_local_socket, method_counts_of
from quorate.replicated.calls import captured, read_cache
from quorate.replicated.calls.fetcher import Fetcher
from quorate.replicated.calls.single_fetch import SingleFetchQuery
from quorate.testing import MemoryClient, count_requests
from storage.kv.messages.layout import UNIQUE_FLAG
from tests.support.waiting import wait_until
from tests.unit.quorate.replicated.sharing import WAYS, Tally


@dataclass
class User:
    email: str
    town: str = ""


class Shop(Replicated, name="shop"):
    stock: Table[str, int]
    users: Table[int, User] = Table(unique=["email"])

    @command
    def bump(self, key):
        self.stock[key] = self.stock.get(key, 0) + 1

    @command
    def load(self, upload):
        return [self.users.add(User(line.decode())) for line in upload]

    @command
    def fill(self, count):
        self.users.update({key: User(str(key), "Oslo") for key in range(count)})

    @query
    def all(self):
        return dict(self.stock)


@pytest.fixture
def server(quorate_servers):
    with SyncClient(*quorate_servers.addresses, timeout_s=30) as client:
        wait_until("it has a local socket", lambda: has_local_socket(client))
        yield client


@pytest.fixture
def shop(server):
    return Shop.on(server, uuid4().hex)


@pytest.fixture(params=["memory", "counted memory", "server"])
def any_shop(request):
    if request.param == "server":
        yield request.getfixturevalue("shop")
        return
    with MemoryClient() as client, count_requests() if request.param == "counted memory" else nullcontext():
        yield Shop.on(client)


def rival(shop, key, times=1):
    """A mock counts as no shared object. It changes a row in its first calls, as another thread would."""
    mock = Mock(side_effect=lambda: mock.call_count <= times and Context().run(shop.bump, key))
    return mock


@pytest.mark.parametrize("way", WAYS)
def test_a_function_that_changes_what_it_captures_runs_once(any_shop, way):
    function = WAYS[way](tally := Tally())
    run_command(any_shop, lambda shop: (function(shop), [shop.bump(key) for key in "abc"]))
    assert run_query(any_shop, lambda shop: (function(shop), shop.stock["a"] + shop.stock["c"])[1]) == 2
    assert tally.runs == 2


def test_a_method_reads_a_whole_upload(any_shop):
    keys = any_shop.load(io.BytesIO(b"".join(b"%d\n" % number for number in range(40))))
    assert keys == [*range(1, 41)]


def test_an_exception_reaches_the_caller_after_one_run(any_shop):
    waiting = ["a", "b"]
    with pytest.raises(KeyError, match="b"):
        run_command(any_shop, lambda shop: (shop.bump("c"), shop.stock[waiting.pop()]))
    assert (waiting, any_shop.all()) == (["a"], {})


def test_memory_still_runs_twice_what_a_conflict_could_repeat():
    mail, user = Mock(), User("ann")
    assert run_command(Shop.in_memory(), lambda shop: (mail(), shop.users.add(user))[1]) == 1
    assert mail.call_count == 2


@pytest.mark.parametrize("conflicts", [1, 3])
def test_a_conflict_repeats_a_function_whose_objects_are_unchanged(server, shop, conflicts):
    # A command would wait for the loser's reservation, so the rival writes the row directly.
    key, options = f"replicated/shop/{instance_name(shop)}/stock/a", {"key": "a"}
    interfere = Mock(side_effect=lambda: interfere.call_count <= conflicts and server.kv.put(key, b"10"))
    run_command(shop, lambda shop: (shop.bump(options["key"]), interfere()))
    assert (shop.all(), interfere.call_count) == ({"a": 11}, conflicts + 1)


@pytest.mark.parametrize("keys", [["a"], iter("a")], ids=["drained", "cannot be pickled"])
def test_a_conflict_does_not_repeat_a_function_that_may_have_changed_its_objects(shop, keys):
    interfere = rival(shop, "a")

    def drain(shop):
        while key := (keys and keys.pop()) if isinstance(keys, list) else next(keys, None):
            shop.bump(key), shop.bump("b")
        interfere()

    with pytest.raises(Conflict, match=r"over shop\.stock, so nothing was written.*pass its data as") as caught:
        run_command(shop, drain)
    assert (shop.all(), interfere.call_count) == ({"a": 1}, 1)
    assert caught.value.key.endswith("/stock/a")


def test_a_repeated_call_is_counted_once(server, shop):
    interfere, options = rival(shop, "a"), {"key": "a"}

    def counted_once(shop):
        shop.bump(options["key"]), interfere()

    counts = Mock(wraps=method_counts_of(server).count)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(method_counts_of(server)), "count", counts)
        run_command(shop, counted_once)
    assert [call.args[0][1] for call in counts.call_args_list] == ["Shop.bump", "Shop.counted_once"]


def test_threads_that_count_in_a_shared_object_are_all_served(shop):
    service = SimpleNamespace(prefix="eu/", requests=0)

    def serve(number):
        service.requests += 1
        run_command(shop, lambda shop: shop.bump(service.prefix + str(number)))
        run_command(shop, lambda shop: shop.users.add(User(service.prefix + str(number))))
        return run_query(shop, lambda shop: shop.stock[service.prefix + str(number)])

    with ThreadPoolExecutor(4) as pool:
        assert [*pool.map(serve, range(40))] == [1] * 40


def test_threads_that_only_read_a_shared_object_lose_no_call_on_a_busy_row(shop):
    options = {"key": "a"}
    with ThreadPoolExecutor(8) as pool:
        [*pool.map(lambda _: run_command(shop, lambda shop: shop.bump(options["key"])), range(80))]
    assert shop.all() == {"a": 80}


def test_a_function_cannot_catch_an_error_of_the_cluster(shop, monkeypatch):
    seen = []

    def careless(shop):
        with suppress(Exception):
            shop.stock.get("a")
        seen.append("went on")

    with monkeypatch.context() as patch:
        patch.setattr(Fetcher, "fetch", Mock(side_effect=NoLeader("there is no leader")))
        with pytest.raises(NoLeader):
            run_command(shop, careless)
    assert seen == []


@pytest.mark.parametrize("bookmark", [nullcontext, Bookmark])
def test_a_query_that_outgrows_its_fast_path_goes_on_in_the_same_state(server, shop, bookmark):
    def read(keys, interfere):
        return run_query(shop, lambda shop: [(shop.stock.get(keys.pop(), 0), interfere())[0] for _ in keys[:]])

    with bookmark():
        shop.bump("z")
        assert [read(["z"], Mock()) for _ in range(3)] == [[1]] * 3
        bump_both = Mock(side_effect=lambda: Context().run(run_command, shop, lambda shop: [*map(shop.bump, "aj")]))
        assert read([*"abcdefghij"], bump_both) == [0] * 10
    assert shop.all() == {"a": 10, "j": 10, "z": 1}


def test_a_query_with_a_bookmark_reads_what_its_client_keeps(shop, monkeypatch):
    monkeypatch.setattr(read_cache, "FRESH_S", 60)
    options, fetches = {"key": "a"}, Mock()
    for kind in Fetcher, SingleFetchQuery:
        monkeypatch.setattr(kind, "fetch", lambda *all, fetch=kind.fetch: (fetches(), fetch(*all))[1])

    def needs_no_fetch():
        fetches.reset_mock()
        assert run_query(shop, lambda shop: shop.stock[options["key"]]) == 1
        return not fetches.called

    with Bookmark():
        shop.bump("a")
        wait_until("a query is answered without a request", needs_no_fetch)


def test_a_query_that_waits_for_an_index_has_no_conflict(server, shop):
    class Indexed(Replicated, name="shop"):
        stock: Table[str, int]
        users: Table[int, User] = Table(index=["town"])

    shop.fill(20)
    interfere, towns = rival(shop, "a"), iter(["Oslo"])

    def look(shop):
        before = shop.stock.get("a", 0)
        interfere()
        return before, shop.users.by("town").count(next(towns)), shop.stock.get("a", 0)

    assert run_query(Indexed.on(server, instance_name(shop)), look) == (0, 20, 0)


def test_only_a_short_query_does_without_a_large_snapshot(shop, monkeypatch):
    catalog, fetch = [User(str(number)) for number in range(1_500)], Fetcher.fetch
    pickled, reduce = Mock(), captured._Pickler.reducer_override
    monkeypatch.setattr(captured._Pickler, "reducer_override", lambda *all: (pickled(), reduce(*all))[1])
    interfere = rival(shop, "a")

    async def compacted_once(self, calls):
        if interfere.called and calls[0].is_query and not lost.called:
            raise lost()
        return await fetch(self, calls)

    def long(shop):
        return shop.stock.get("a"), interfere(), shop.stock.get(catalog[1].email)

    def short(shop):
        return shop.stock.get(catalog[1].email)

    lost = Mock(return_value=Compacted("the revision is gone", 1))
    monkeypatch.setattr(Fetcher, "fetch", compacted_once)
    assert (run_query(shop, long)[0], lost.called) == (1, True)
    run_query(shop, short)
    pickled.reset_mock()
    run_query(shop, short)
    assert pickled.call_count < 1_100


def test_a_duplicate_that_only_the_store_sees_names_no_row():
    class Unaware(Replicated, name="shop"):
        users: Table[int, User]

    with MemoryClient() as client:
        with count_requests():  # This defines the index, as a client would.
            Shop.on(client).fill(2)
        definition = client.kv.list("replicated/shop/default/~index/users/").items[0]
        client.kv.put(definition.key + UNIQUE_FLAG, b"")
        for way in nullcontext, count_requests:
            with way(), pytest.raises(Duplicate, match=r"so a row of shop\.users was not written") as caught:
                run_command(Unaware.on(client), lambda shop: shop.users.set(4711, User("1")))
            assert "4711" not in str(caught.value)
            assert caught.value.refused_key.endswith("4711")
