"""A call that runs several times gives the result of a single run, or is refused before it writes."""

import asyncio
import codecs
import csv
import gzip
import io
import logging
import os
import re
import secrets
import sqlite3
import tempfile
import time
import zipfile
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field, make_dataclass, replace
from datetime import UTC, datetime
from functools import cached_property, lru_cache, partial, wraps
from itertools import count
from operator import getitem
from threading import Event, Lock
from types import SimpleNamespace
from uuid import uuid4

import attrs
import msgspec
import pydantic
import pytest

from quorate import Counter, Queue, Replicated, Table, change_rows, command, run_command, run_query
from quorate.replicated.captured import reruns
from quorate.replicated.captured.code_uses import uses_in
from quorate.replicated.captured.outside import Outside, is_data
from tests.unit.quorate.replicated.sites import Local, site_of

LINES = b"a\nb\nc\n"


@dataclass
class Order:
    cents: int = 1000
    notes: list[str] = field(default_factory=list)

    def add_postage(self):
        self.cents += 500


class Shop(Replicated, name="shop"):
    orders: Table[int, Order]
    carts: Table[int, list[Order]]
    stock: Table[str, int]
    outbox: Queue[Order]

    @command
    def place(self, order):
        place(self, order)

    @command
    def place_from(self, form):
        place(self, form.order)

    @command
    def load_from(self, next_line):
        load(self, iter(next_line, None))

    @command
    def load_all(self, sources):
        for source in sources:
            load(self, source)


@pytest.fixture(params=["in memory", "with fetches"])
def shop(request):
    """In memory, a call runs twice to its end. With fetches, a run is stopped at a row that it lacks."""
    return Shop.in_memory() if request.param == "in memory" else Shop.on(Local())


def place(shop, order):
    shop.orders[1] = order
    shop.orders[1].cents += 500
    shop.stock.get("tea")


def load(shop, lines):
    for line in lines:
        shop.stock.setdefault((line.decode() if isinstance(line, bytes) else line[0]).strip(), 1)


def stock(shop):
    return run_query.aio(shop, lambda shop: dict(shop.stock))


class View:
    def __init__(self, order):
        self._order = order

    @property
    def order(self):
        return self._order

    def __call__(self, shop):
        place(shop, self.order)


def changed_before_it_is_stored(order):
    def change(shop):
        order.add_postage()
        shop.stock.get("tea")
        shop.orders[1] = order

    return change


def inside_another_row(order):
    def change(shop):
        shop.carts[1] = []
        shop.carts[1].append(order)
        shop.carts[1][0].add_postage()
        shop.stock.get("tea")
        shop.orders[1] = Order(order.cents)

    return change


def decorated(function):
    return wraps(function)(lambda *args: function(*args))  # noqa: PLW0108


CAPTURES = {
    "closure": lambda order: lambda shop: place(shop, order),
    "default": lambda order: lambda shop, order=order: place(shop, order),
    "partial": lambda order: partial(place, order=order),
    "global": lambda order: eval("lambda shop: place(shop, order)", {"place": place, "order": order}),  # noqa: S307
    "callable": View,
    "bound method": lambda order: View(order).__call__,
    "decorator": lambda order: decorated(lambda shop: place(shop, order)),
    "nested command": lambda order: lambda shop: shop.place(order),
    "large list": lambda order: lambda shop, orders=[None] * 999 + [order]: place(shop, orders[-1]),
    "changed first": changed_before_it_is_stored,
    "part of a row": inside_another_row,
}


@pytest.mark.parametrize("way", CAPTURES)
async def test_a_captured_row_is_changed_once(shop, way):
    order = Order()
    await run_command.aio(shop, CAPTURES[way](order))
    assert await run_query.aio(shop, lambda shop: shop.orders[1].cents) == order.cents == 1500


@pytest.mark.parametrize(
    "kind",
    [
        attrs.make_class("Slotted", {"cents": attrs.field(type=int)}, slots=True),
        msgspec.defstruct("Packed", [("cents", int)]),
        pydantic.create_model("Model", cents=(int, ...)),
    ],
)
def test_each_kind_of_record_is_restored(kind):
    def change(site):
        site.users[1] = row
        site.users[1].cents += 500

    site, row = site_of(kind).in_memory(), kind(cents=1000)
    run_command(site, change)
    assert run_query(site, lambda site: site.users[1].cents) == 1500


async def test_an_argument_that_cannot_be_copied_is_changed_once(shop):
    @dataclass
    class Form:
        order: Order
        lock: object

    for form in SimpleNamespace(order=Order()), Form(Order(), Lock()):
        await shop.place_from.aio(form)
        assert await run_query.aio(shop, lambda shop: shop.orders[1].cents) == 1500


async def test_what_a_closure_changes_by_name_starts_over(shop):
    def change(shop):
        nonlocal total
        for row in rows:
            total += row.pop("count", 0)
            shop.stock.setdefault(row["name"], total)
        results.append(total)

    rows, total, results = [{"count": 1, "name": "a"}, {"count": 2, "name": "b"}], 0, []
    await run_command.aio(shop, change)
    assert (await stock(shop), results[-1]) == ({"a": 1, "b": 3}, 3)


async def test_working_through_a_collection_is_refused(shop):
    def drain(shop, names):
        while names:
            shop.stock.setdefault(names.pop(), 1)

    def without_repeats(shop):
        for name in "xxy":
            if name not in seen:
                seen.add(name)
                shop.stock.setdefault(name, 1)

    todo, seen = ["a", "b"], set()
    for function in lambda shop: drain(shop, todo), without_repeats:
        with pytest.raises(TypeError, match="cannot both read and change"):
            await run_command.aio(shop, function)
    assert await stock(shop) == {}


async def test_an_assignment_that_each_run_repeats_is_allowed(shop):
    def change(shop):
        view.order.cents = 7
        shop.stock.get("tea")
        shop.orders[1] = view.order

    view = View(Order())
    await run_command.aio(shop, change)
    assert await run_query.aio(shop, lambda shop: shop.orders[1].cents) == 7


def test_a_large_collection_is_not_searched_for_a_few_lookups():
    def change(shop):
        for key in 1, 2:
            shop.orders[key].cents += getitem(catalogue, key).cents

    catalogue = {key: Order() for key in range(10_000)}
    assert len(Outside(change, Shop).data) < 200


@pytest.mark.parametrize(
    "product",
    [
        lambda: {"price": 3},
        make_dataclass("Product", [("price", int, 3)]),
        msgspec.defstruct("Product", [("price", int, 3)]),
    ],
)
def test_a_long_list_is_not_searched_if_the_code_cannot_change_its_items(product):
    def change(shop):
        shop.orders[1].cents = sum(1 for item in catalogue if item)
        shop.orders[1].notes.append("counted")

    catalogue = [product() for _ in range(10_000)]
    assert len(Outside(change, Shop).data) < 200


def test_each_item_of_a_long_list_is_restored_if_the_code_can_change_it():
    def by_attribute(shop):
        for row in rows:
            row["order"].cents += 500
        shop.stock["sum"] = sum(row["order"].cents for row in rows)

    def by_method(shop):
        for number, row in enumerate(rows):
            row["order"].notes.append("seen")
            shop.orders[number] = row["order"]

    shop, rows = Shop.in_memory(), [{"order": Order()} for _ in range(200)]
    run_command(shop, by_attribute)
    run_command(shop, by_method)
    assert run_query(shop, lambda shop: (shop.stock["sum"], shop.orders[199])) == (300_000, Order(1500, ["seen"]))


async def test_the_last_item_of_a_long_list_is_restored_together_with_a_total(shop):
    def change(shop):
        nonlocal total
        for order in (order for row in rows for order in row["orders"] if order.cents):
            total, order.cents = total + order.cents, 0
        shop.stock["sum"] = shop.stock.get("sum", 0) + total

    rows, total = [{"orders": []} for _ in range(200)] + [{"orders": [Order()]}], 0
    await run_command.aio(shop, change)
    assert await stock(shop) == {"sum": 1000}


@pytest.mark.parametrize("way", ["large dict", "private attribute"])
async def test_a_total_stays_if_the_records_that_guard_it_are_not_restored(shop, way):
    def by_key(shop):
        nonlocal total
        for number in 10, 20, 30:
            total, orders[number].cents = total + orders[number].cents, 0
        shop.stock["sum"] = shop.stock.get("sum", 0) + total

    def by_flag(shop):
        nonlocal total
        for record in records:
            if not record._is_clean:
                total, record._is_clean = total + record.order.cents, True
        shop.stock["sum"] = shop.stock.get("sum", 0) + total

    orders, records, total = {number: Order() for number in range(200)}, [PrivateRecord() for _ in range(3)], 0
    await run_command.aio(shop, by_key if way == "large dict" else by_flag)
    assert await stock(shop) == {"sum": 3000}


def test_the_search_of_a_long_list_ends_although_its_items_refer_to_each_other():
    def change(shop):
        shop.orders[1].cents = sum(1 for node in nodes if node)

    nodes = [{} for _ in range(100)]
    for node in nodes:
        node["all"] = nodes
    assert len(Outside(change, Shop).data) == 101


@pytest.mark.parametrize("way", range(4))
async def test_a_list_of_distinct_items_may_be_filled(shop, way):
    def in_a_loop(shop):
        for name in "aba":
            shop.stock.setdefault(name, 1)
            if name not in names:
                names.append(name)

    def at_the_end(shop):
        load(shop, "ab")
        names.extend("a"[len(names) :])
        if "b" not in names:
            names.append("b")

    def after_continue(shop):
        for name in "aba":
            shop.stock.setdefault(name, 1)
            if name in names:
                continue
            names.append(name)

    def cleared_first(shop):
        names.clear()
        for name in "aba":
            if name not in names:
                names.append(name)
                shop.stock.setdefault(name, 1)

    names = []
    await run_command.aio(shop, [in_a_loop, at_the_end, after_continue, cleared_first][way])
    assert names == [*await stock(shop)] == ["a", "b"]


def test_a_list_of_distinct_items_is_refused_if_its_repeats_are_counted():
    def change(shop):
        for name in "aba":
            if name not in names:
                names.append(name)
            else:
                shop.stock[name] = shop.stock.get(name, 0) + 1

    names = []
    with pytest.raises(TypeError, match="cannot both read and change"):
        run_command(Shop.in_memory(), change)


async def test_each_of_many_files_is_rewound():
    shop, files = Shop.in_memory(), [io.BytesIO(b"%d" % number) for number in range(100)]
    run_command(shop, lambda shop: [load(shop, file) for file in files])
    assert len(await stock(shop)) == 100


async def test_a_cursor_is_refused_if_it_is_read_before_the_next_query(shop):
    def change(shop):
        load(shop, cursor.fetchall())
        cursor.execute("SELECT 1 WHERE 0")

    with closing(sqlite3.connect(":memory:")) as database:
        cursor = database.execute("SELECT 'a'")
        with pytest.raises(TypeError, match="may run more than once"):
            await run_command.aio(shop, change)


async def test_two_calls_that_store_and_change_one_object_are_refused():
    shop, order = Shop.on(Local()), Order()
    calls = (run_command.aio(shop, lambda shop: place(shop, order)) for _ in range(2))
    first, _ = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(first, TypeError)
    assert "Pass the object as an argument" in str(first)


async def test_the_changes_of_another_thread_stay(shop):
    def change(shop):
        pool.submit(arrive).result()
        runs.append(1)
        online.sort()
        shop.orders.setdefault(1, Order()).notes = sorted(online)

    online, runs = [], []
    arrive = partial(online.append, "ann")
    with ThreadPoolExecutor() as pool:
        await run_command.aio(shop, change)
    assert len(online) == len(runs) > 1


def filled(file):
    file.write(LINES)
    file.seek(0)
    return file


def zipped():
    with zipfile.ZipFile(packed := io.BytesIO(), "w") as archive:
        archive.writestr("lines", LINES)
    return zipfile.ZipFile(packed).open("lines")


def after_header():
    file = io.TextIOWrapper(io.BytesIO(b"header\n" + LINES), "utf-8")
    file.readline()
    return file


@pytest.mark.parametrize(
    "opened",
    [
        lambda: filled(tempfile.SpooledTemporaryFile()),  # noqa: SIM115
        lambda: filled(tempfile.NamedTemporaryFile()),  # noqa: SIM115
        lambda: gzip.open(io.BytesIO(gzip.compress(LINES))),  # noqa: SIM115
        lambda: codecs.getreader("utf-8")(io.BytesIO(LINES)),
        lambda: io.StringIO(LINES.decode()),
        zipped,
        after_header,
    ],
)
@pytest.mark.parametrize("is_argument", [False, True])
async def test_a_file_is_rewound(shop, opened, is_argument):
    with opened() as file:
        await (shop.load_all.aio([file]) if is_argument else run_command.aio(shop, lambda shop: load(shop, file)))
    assert [*await stock(shop)] == ["a", "b", "c"]


async def test_a_text_wrapper_leaves_its_file_open_for_the_next_run(shop):
    def in_a_block(shop):
        with io.TextIOWrapper(file, "utf-8") as text:
            load(shop, csv.reader(text))

    for function in lambda shop: load(shop, csv.reader(io.TextIOWrapper(file, "utf-8"))), in_a_block:
        with io.BytesIO(LINES) as file:
            await run_command.aio(shop, function)
        assert file.closed
        assert [*await stock(shop)] == ["a", "b", "c"]
        await run_command.aio(shop, lambda shop: shop.stock.clear())


async def test_a_callback_of_a_method_loses_no_line_of_a_file(shop):
    file, reader = io.BytesIO(LINES), csv.reader(["x", "y"])
    await shop.load_from.aio(lambda: next(file, None))
    with pytest.raises(TypeError, match="may run more than once"):
        await shop.load_from.aio(lambda: next(reader, None))
    assert [*await stock(shop)] == ["a", "b", "c"]


async def test_popping_callbacks_is_refused_only_if_they_use_the_state(shop):
    def change(shop):
        while steps:
            steps.pop()(shop)

    steps = [lambda shop: shop.stock.setdefault("a", 1)]
    with pytest.raises(TypeError, match="cannot both read and change"):
        await run_command.aio(shop, change)
    calls = []
    steps = [lambda _shop: calls.append(1)]
    await run_command.aio(shop, change)
    assert (calls, await stock(shop)) == ([1], {})


def test_new_rows_are_copied_only_if_they_may_come_from_an_unknown_object():
    settings = SimpleNamespace(cents=5, orders={1: Order()}.get)
    assert Outside(lambda shop: place(shop, Order(settings.cents)), Shop).is_complete
    assert Outside(lambda shop: place(shop, Order(datetime.now(UTC).year + int(time.time()))), Shop).is_complete
    assert not Outside(lambda shop: place(shop, settings.orders(1)), Shop).is_complete


DEFAULT_ORDER = None


def default_order():
    global DEFAULT_ORDER  # noqa: PLW0603
    DEFAULT_ORDER = DEFAULT_ORDER or Order()
    return DEFAULT_ORDER


@pytest.mark.parametrize("source", ["class", "bound method"])
async def test_a_record_that_the_search_cannot_see_is_changed_once(shop, source):
    class Defaults:
        order = Order()

    find = {1: Order()}.get
    functions = {"class": lambda shop: place(shop, Defaults.order), "bound method": lambda shop: place(shop, find(1))}
    await run_command.aio(shop, functions[source])
    assert await run_query.aio(shop, lambda shop: shop.orders[1].cents) == 1500


@pytest.mark.parametrize("way", ["cache", "global"])
async def test_a_change_is_refused_if_a_cache_may_have_doubled_it(shop, way, monkeypatch):
    monkeypatch.setitem(globals(), "DEFAULT_ORDER", None)
    cache = {}
    functions = {
        "cache": lambda shop: place(shop, cache.setdefault(1, Order())),
        "global": lambda shop: place(shop, default_order()),
    }
    with pytest.raises(TypeError, match="Pass the object as an argument"):
        await run_command.aio(shop, functions[way])
    assert await run_query.aio(shop, lambda shop: len(shop.orders)) == 0


async def test_popping_from_captured_rows_is_refused_beside_a_cache(shop):
    def change(shop):
        for order in orders:
            shop.orders[numbers.setdefault(name := order.notes.pop(), len(numbers))] = order
            shop.stock.setdefault(name, 1)

    orders, numbers = [Order(notes=["a"]), Order(notes=["b"])], {}
    with pytest.raises(TypeError, match="cannot both read and change"):
        await run_command.aio(shop, change)
    assert await stock(shop) == {}


def price_once(shop, order, prices):
    shop.orders[1] = order
    if 1 not in prices:
        order.cents = prices[1] = 7
    shop.stock.get("tea")


@pytest.mark.parametrize("way", ["cache", "copy", "KeyError", "attribute", "global", "cache and flag", "captured"])
async def test_a_record_that_is_filled_in_only_once_is_stored_whole(shop, way, monkeypatch):
    def cached(shop, take):
        if 1 in cache:
            shop.orders[1] = take(cache[1])
        else:
            shop.orders[1] = cache[1] = Order()
            cache[1].cents = 7
        shop.stock.get("tea")

    def after_an_error(shop):
        try:
            shop.orders[1] = cache[1]
        except KeyError:
            order = cache[1] = shop.orders[1] = Order()
            order.cents = 7
        shop.stock.get("tea")

    def in_an_attribute(shop):
        if service.order is None:
            service.order = shop.orders[1] = Order()
            service.order.cents = 7
        shop.orders[1] = service.order
        shop.stock.get("tea")

    def in_a_global(shop):
        is_new = DEFAULT_ORDER is None
        shop.orders[1] = default_order()
        if is_new:
            DEFAULT_ORDER.cents = 7
        shop.stock.get("tea")

    monkeypatch.setitem(globals(), "DEFAULT_ORDER", None)
    cache, prices, service = {}, {}, SimpleNamespace(order=None)
    functions = {
        "captured": partial(price_once, order=Order(), prices=prices),
        "KeyError": after_an_error,
        "attribute": in_an_attribute,
        "cache": partial(cached, take=lambda order: order),
        "copy": partial(cached, take=replace),
        "global": in_a_global,
        "cache and flag": lambda shop: price_once(shop, cache.setdefault(1, Order()), prices),
    }
    await run_command.aio(shop, functions[way])
    assert await run_query.aio(shop, lambda shop: shop.orders[1]) == Order(7)


def price(order):
    order.cents = 7
    order.notes.append("priced")
    return order


class FlaggedForm:
    def __init__(self):
        self.order, self.is_clean = Order(), False

    def cleaned(self):
        if not self.is_clean:
            price(self.order)
            self.is_clean = True
        return self.order


class CachedForm:
    def __init__(self):
        self.order = Order()

    @cached_property
    def _priced(self):
        return price(self.order)

    def cleaned(self):
        return self._priced


class ExpiringForm:
    __slots__ = ("expires", "order")

    def __init__(self):
        self.order, self.expires = Order(), 0

    def cleaned(self):
        if time.time() > self.expires:
            price(self.order)
            self.expires = time.time() + 3600
        return self.order


@dataclass
class CachedRecord(CachedForm):
    order: Order = field(default_factory=Order)


class PrivateRecord(pydantic.BaseModel):
    order: Order = pydantic.Field(default_factory=Order)
    _is_clean: bool = False

    def cleaned(self):
        if not self._is_clean:
            price(self.order)
            self._is_clean = True
        return self.order


def form_in_a_closure():
    def cleaned():
        nonlocal is_clean
        if not is_clean:
            price(order)
            is_clean = True
        return order

    order, is_clean = Order(), False
    return SimpleNamespace(cleaned=cleaned)


def form_in_a_dict():
    def cleaned():
        if not form["is_clean"]:
            price(form["order"])
            form["is_clean"] = True
        return form["order"]

    form = {"order": Order(), "is_clean": False}
    return SimpleNamespace(cleaned=cleaned)


def form_in_an_lru_cache():
    order = Order()
    return SimpleNamespace(cleaned=lru_cache(lambda: price(order)))


FORMS = (
    *(FlaggedForm, CachedForm, ExpiringForm, CachedRecord, PrivateRecord),
    *(form_in_a_closure, form_in_a_dict, form_in_an_lru_cache),
)


@pytest.mark.parametrize("kind", FORMS)
async def test_a_form_that_cleans_its_data_only_once_is_stored_clean(shop, kind):
    def change(shop):
        shop.orders[1] = form.cleaned()
        shop.stock.get("tea")

    form = kind()
    await run_command.aio(shop, change)
    assert await run_query.aio(shop, lambda shop: shop.orders[1]) == form.cleaned() == Order(7, ["priced"])


async def test_the_data_of_such_a_form_may_be_overwritten_but_not_added_to(shop):
    def stamp(shop):
        order = shop.orders[1] = form.cleaned()
        order.cents = next(ids)
        shop.stock.get("tea")
        return order.cents

    form, ids = FlaggedForm(), count(100)
    number = await run_command.aio(shop, stamp)
    form = FlaggedForm()
    with pytest.raises(TypeError, match="Pass the object as an argument"):
        await run_command.aio(shop, lambda shop: place(shop, form.cleaned()))
    assert number > 100
    assert await run_query.aio(shop, lambda shop: shop.orders[1]) == Order(number, ["priced"])


async def test_a_flag_in_one_object_may_guard_a_part_of_the_change_of_another(shop):
    def change(shop):
        if not job.is_priced:
            order.cents, job.is_priced = 7, True
        order.notes = ["placed"]
        shop.orders[1] = order
        shop.stock.get("tea")

    order, job = Order(), SimpleNamespace(is_priced=False)
    await run_command.aio(shop, change)
    assert await run_query.aio(shop, lambda shop: shop.orders[1]) == Order(7, ["placed"])


async def test_what_a_restored_field_guards_is_restored_too(shop):
    def change(shop):
        if data["unit"] == "euros":
            for name in data["prices"]:
                data["prices"][name] *= 100
            data["unit"] = "cents"
        if order.cents == 1000:
            order.notes.append("with postage")
            order.cents += 500
        for name, cents in data["prices"].items():
            shop.stock.setdefault(name, cents)

    data, order = {"unit": "euros", "prices": {"tea": 3, "jam": 4}}, Order()
    await run_command.aio(shop, change)
    assert (await stock(shop), order) == ({"tea": 300, "jam": 400}, Order(1500, ["with postage"]))


async def test_a_counter_stays_if_the_dict_that_guards_it_stays(shop):
    def change(shop):
        nonlocal last
        for name in "abac":
            if name not in ids:
                last += 1
                ids[name] = last
            shop.stock.setdefault(name, ids[name])

    ids, last = {}, 0
    await run_command.aio(shop, change)
    assert await stock(shop) == {"a": 1, "b": 2, "c": 3}


async def test_the_data_of_another_object_may_be_stamped_before_it_is_stored():
    def change(site):
        data = form.cleaned_data
        data.update(at=next(times))
        data["id"] = len(site.users) + 1
        site.users[data["id"]] = data

    site, form, times = site_of(dict[str, int]).on(Local()), SimpleNamespace(cleaned_data={}), count()
    await run_command.aio(site, change)
    assert await run_query.aio(site, lambda site: site.users[1]) == {"at": next(times) - 1, "id": 1}
    assert form.cleaned_data["at"] > 0


async def test_a_kept_change_is_not_doubled_by_a_helper_that_reads_it(shop):
    def with_postage(order):
        return order.cents + 500

    def change(shop):
        order = shop.orders[1] = form.cleaned()
        order.cents = with_postage(order)
        shop.stock.get("tea")

    form = CachedForm()
    with pytest.raises(TypeError, match="Pass the object as an argument"):
        await run_command.aio(shop, change)


async def test_a_lazy_setting_does_not_keep_a_run_from_being_undone(shop):
    class Settings:
        @cached_property
        def limit(self):
            return 2000

    order, settings = Order(), Settings()
    await run_command.aio(shop, lambda shop: settings.limit and place(shop, order))
    assert await run_query.aio(shop, lambda shop: shop.orders[1].cents) == 1500


async def test_an_attribute_that_is_never_read_is_not_taken_for_a_flag(shop):
    def change(shop):
        view.has_run = True
        place(shop, view.order)

    view = View(Order())
    await run_command.aio(shop, change)
    assert await run_query.aio(shop, lambda shop: shop.orders[1].cents) == 1500


async def test_a_later_run_may_assign_a_field_its_first_value(shop):
    def change(shop):
        shop.orders[1] = order
        order.cents = 1000 if (run := next(runs)) else 7  # as if the first run had lost a conflict
        prices[run] = order.cents
        shop.stock.get("tea")

    order, prices, runs = Order(), {}, count()
    await run_command.aio(shop, change)
    assert (prices[0], await run_query.aio(shop, lambda shop: shop.orders[1].cents)) == (7, 1000)


async def test_a_list_of_results_has_no_half_built_record(shop):
    def change(shop):
        logging.getLogger("shop").debug("placing", extra={"source": find(1)})
        order = shop.orders[1] = Order()
        order.cents = 7
        created.append(order)
        shop.stock.get("tea")

    created, find = [], {}.get
    await run_command.aio(shop, change)
    assert len(created) > 1
    assert {order.cents for order in created} == {7}


@pytest.mark.parametrize("way", ["list", "dict"])
async def test_results_do_not_keep_the_changes_of_a_discarded_run(shop, way):
    def change(shop):
        is_first = not next(runs)  # as if the first run had lost a conflict
        for number in 1, 2:
            order = shop.orders[number] = find(number)
            order.cents += 500 if number == 1 or is_first else 0
            if way == "list":
                placed.append(order)
            else:
                report[number] = order.cents
        shop.stock.get("tea")
        return len(report)

    placed, report, runs, find = [], {}, count(), {1: Order(), 2: Order()}.get
    await run_command.aio(shop, change)
    assert await run_query.aio(shop, lambda shop: [order.cents for order in shop.orders.values()]) == [1500, 1000]


def extend_in_place(shop, order):
    cart = shop.carts.get(1, [])
    cart.append(order)
    shop.carts[1] = cart


def extend_a_copy(shop, order):
    shop.carts[1] = [*shop.carts.get(1, []), order]


def put_first(shop, order):
    shop.carts[1] = [order, *shop.carts.get(1, [])]


@pytest.mark.parametrize("extend", [extend_in_place, extend_a_copy, put_first])
async def test_a_growing_row_is_copied_in_linear_time_and_its_items_are_changed_once(shop, extend, monkeypatch):
    def change(shop):
        for number in range(500):
            extend(shop, order := find(number))
            order.cents += 500
        shop.stock.get("tea")

    copied, parts = [], reruns._parts
    monkeypatch.setattr(reruns, "_parts", lambda value: copied.append(copy := parts(value)) or copy)
    find = {number: Order() for number in range(500)}.get
    await run_command.aio(shop, change)
    assert await run_query.aio(shop, lambda shop: [order.cents for order in shop.carts[1]]) == [1500] * 500
    assert sum(map(len, copied)) < 100 * 500


def test_a_growing_row_of_wide_items_is_searched_in_linear_time(monkeypatch):
    def change(site):
        for number in range(500):
            row = site.users.get(1, [])
            row.append(line := find(number))
            site.users[1] = row
            line["e"][0] += 1

    site, checks = site_of(list[dict[str, list[int]]]).in_memory(), count()
    find = {number: {name: [0] for name in "abcdefghij"} for number in range(500)}.get
    monkeypatch.setattr(reruns, "is_data", lambda kind: next(checks) >= 0 and is_data(kind))
    run_command(site, change)
    assert next(checks) < 200 * 500
    assert run_query(site, lambda site: {line["e"][0] for line in site.users[1]}) == {1}


class Pages:
    def __init__(self):
        self._left = ["a", "b"]

    def __iter__(self):
        return self

    def __next__(self):
        if not self._left:
            raise StopIteration
        return self._left.pop(0)


class ProgressBar:
    def __init__(self):
        self.items = iter("ab")

    def __iter__(self):
        yield from self.items


@pytest.mark.parametrize("kind", [Pages, ProgressBar])
async def test_any_iterator_is_refused_before_it_is_used(shop, kind):
    lines = kind()
    holder = SimpleNamespace(parts={"lines": lines})
    for call in (
        lambda: run_command.aio(shop, lambda shop: load(shop, holder.parts["lines"])),
        lambda: run_query.aio(shop, lambda shop: [shop.stock.get(line) for line in lines]),
        lambda: shop.load_all.aio([lines]),
    ):
        with pytest.raises(TypeError, match="pass the list as an argument"):
            await call()
    assert (await stock(shop), [*lines]) == ({}, ["a", "b"])


async def test_a_pipe_and_a_file_that_the_function_closes_are_refused(shop):
    def change(shop):
        with file:
            load(shop, file)

    reading, writing = os.pipe()
    os.close(writing)
    for file in os.fdopen(reading, "rb"), io.BytesIO(LINES):
        with file, pytest.raises(TypeError, match="may run more than once"):
            await run_command.aio(shop, change)
    assert await stock(shop) == {}


async def test_what_a_second_run_does_not_miss_is_allowed(shop):
    class Ids:
        def __next__(self):
            return os.urandom(4).hex()

    def change(shop):
        cursor.execute("SELECT 'a'")
        print(next(ids), next(service.ids), done.rowcount, file=handler.stream)
        load(shop, cursor)

    service = SimpleNamespace(ids=(f"id-{number}" for number in count()))
    ids, database = Ids(), sqlite3.connect(":memory:")
    cursor, done = database.cursor(), database.execute("SELECT 1")
    with tempfile.TemporaryFile("w+") as log:
        handler = logging.StreamHandler(log)
        await run_command.aio(shop, change)
        log.seek(0)
        assert len(log.readlines()) > 1, "no run has overwritten the log"
    database.close()
    assert await stock(shop) == {"a": 1}


async def test_the_function_of_change_rows_is_as_safe(shop):
    def change(shop, key, row):
        row.notes = [file.readline().strip()]
        shop.carts[key] = [gifts[key]]
        shop.carts[key][0].cents += 500

    keys = range(100)
    file, gifts = io.StringIO("\n".join(map(str, keys))), [Order() for _ in keys]
    await run_command.aio(shop, lambda shop: shop.orders.update({key: Order() for key in keys}))
    await change_rows.aio(shop, Shop.orders, change, name="gifts")
    found = await run_query.aio(shop, lambda shop: [(shop.orders[key].notes, shop.carts[key][0].cents) for key in keys])
    assert found == [([str(key)], 1500) for key in keys]

    notes = iter("abc")
    with pytest.raises(TypeError, match="may run more than once"):
        await change_rows.aio(shop, Shop.orders, lambda _shop, _key, row: row.notes.append(next(notes)), name=None)


def test_only_a_constructor_that_changes_another_object_makes_a_call_copy_its_data():
    class Plain:
        def __init__(self, order):
            self.cents = order.cents

    class Meddling:
        def __init__(self, order):
            order.cents = self.cents = 0

    assert not uses_in(Plain.__init__.__code__).changes_in_place
    assert uses_in(Meddling.__init__.__code__).changes_in_place


class Library(Replicated, name="library"):
    documents: Table[str, dict]
    prices: Table[str, int]
    points: Counter


def fills_in_prices(library, form):
    for item in "tea", "jam":
        form.data[item] = library.prices[item]
    library.documents["new"] = form.data


def counts_versions(library, form):
    form.data["editor"] = "ann"
    form.data["version"] = library.documents["old"]["version"] + 1
    library.documents["new"] = form.data


def adds_roles(library, form):
    roles = form.data["roles"]
    if "user" not in roles:
        roles.append("user")
    if library.prices["tea"] and "buyer" not in roles:
        roles.append("buyer")
    library.documents["new"] = form.data


def sums_prices(library, form):
    """Two runs change the sum, so this needs a trial run."""
    for item in "tea", "jam":
        if item not in form.data:
            form.data[item] = library.prices[item]
            form.data["sum"] = form.data.get("sum", 0) + form.data[item]
    library.documents["new"] = form.data


def adds_a_note(library, form):
    form.data["notes"].append("seen")
    library.prices.get("tea")
    library.documents["new"] = form.data


def lowers_to_zero(library, form):
    form.data["left"] = max(0, form.data["left"] - 5)
    library.prices.get("tea")
    library.documents["new"] = form.data


async def a_library():
    """Returns a client that has not read any row yet, and another client of the same store."""

    def fill(library):
        library.prices.update(tea=3, jam=3)
        library.documents["old"] = {"version": 1}

    client = Local()
    other = Library.on(Local(client.store))
    await run_command.aio(other, fill)
    return client, other


def new_document(library):
    return run_query.aio(library, lambda library: library.documents.get("new"))


@pytest.mark.parametrize(
    ("change", "data", "expected"),
    [
        (fills_in_prices, {}, {"tea": 3, "jam": 3}),
        (sums_prices, {}, {"tea": 3, "jam": 3, "sum": 6}),
        (counts_versions, {}, {"editor": "ann", "version": 2}),
        (adds_roles, {"roles": []}, {"roles": ["user", "buyer"]}),
    ],
)
async def test_a_run_may_continue_where_a_fetch_has_stopped_the_run_before(change, data, expected):
    client, other = await a_library()
    form = SimpleNamespace(data=data)
    await run_command.aio(Library.on(client), lambda library: change(library, form))
    assert await new_document(other) == form.data == expected


@pytest.mark.parametrize("change", [adds_a_note, lowers_to_zero])
async def test_a_run_may_not_repeat_what_a_stopped_run_has_changed(change):
    client, other = await a_library()
    form = SimpleNamespace(data={"left": 8, "notes": []})
    with pytest.raises(TypeError, match="cannot change and store an object"):
        await run_command.aio(Library.on(client), lambda library: change(library, form))
    assert await new_document(other) is None


@pytest.mark.parametrize("is_default", [False, True])
@pytest.mark.parametrize(
    "generate",
    [
        pytest.param(time.time, id="seconds"),
        pytest.param(time.time_ns, id="nanoseconds"),
        pytest.param(lambda: datetime.now(UTC).isoformat(), id="text"),
        pytest.param(lambda: str(uuid4()), id="uuid"),
        pytest.param(secrets.token_urlsafe, id="token"),
        pytest.param(lambda: f"scrypt$1${b64encode(os.urandom(32)).decode()}", id="salted hash"),
    ],
)
async def test_a_run_that_continues_may_also_set_a_time_or_a_random_id(generate, is_default):
    def overwrite(library):
        form.data["at"] = generate()
        sums_prices(library, form)

    def set_default(library):
        form.data.setdefault("at", generate())
        sums_prices(library, form)

    client, other = await a_library()
    form = SimpleNamespace(data={})
    await run_command.aio(Library.on(client), set_default if is_default else overwrite)
    assert await new_document(other) == form.data == {"at": form.data["at"], "tea": 3, "jam": 3, "sum": 6}


async def test_there_is_no_trial_run_if_the_runs_change_different_fields():
    def change(library):
        form.data["editor"] = form.data["editor"].lower()
        form.data["cents"] += library.prices["tea"]
        form.data["pin"] = secrets.randbelow(10_000)
        library.documents["new"] = form.data
        mails.append("ann")
        if not welcomed.is_set():
            welcomed.set()
            library.prices["bonus"] = 1

    client, other = await a_library()
    form, mails, welcomed = SimpleNamespace(data={"editor": "Ann", "cents": 100}), [], Event()
    await run_command.aio(Library.on(client), change)
    assert await new_document(other) == {"editor": "ann", "cents": 103, "pin": form.data["pin"]}
    assert await run_query.aio(other, lambda library: library.prices.get("bonus")) == 1
    assert mails == ["ann"]


def adds_a_row(library, form):
    library.prices["bonus"] = 1


def changes_a_row(library, form):
    library.documents["old"]["version"] += 1


def deletes_a_row(library, form):
    del library.documents["old"]


def lowers_a_price(library, form):
    form.data["sum"] -= 1


def returns_a_page(library, form):
    return "/thanks"


def adds_a_referrer(library, form):
    form.data["referrer"] = str(uuid4())


@pytest.mark.parametrize(
    "write", [adds_a_row, changes_a_row, deletes_a_row, lowers_a_price, returns_a_page, adds_a_referrer]
)
async def test_a_trial_run_may_not_skip_a_write_that_a_library_guards(write):
    def change(library):
        library.documents.get("old")
        sums_prices(library, form)
        if welcomed.is_set():
            return None
        welcomed.set()
        return write(library, form)

    client, other = await a_library()
    form, welcomed = SimpleNamespace(data={"referrer": ""}), Event()
    with pytest.raises(TypeError, match="cannot change and store an object"):
        await run_command.aio(Library.on(client), change)
    assert await new_document(other) is None


def adds_a_fee_by_key(library, form):
    if form.is_free:
        form.data["cents"] = 0
    else:
        form.data["cents"] += 5
    library.documents["new"] = {"tea": library.prices["tea"], "order": form.data}


def adds_a_fee_by_attribute(library, form):
    if form.is_free:
        form.order.cents = 0
    else:
        form.order.cents += 5
    library.documents["new"] = {"tea": library.prices["tea"], "order": form.order}


def adds_a_fee_that_it_only_sometimes_sets(library, form):
    if form.is_free:
        form.order.cents = 0
    else:
        if form.data["cents"] > 500:
            form.order.cents = 5
        form.order.cents += 5
    library.documents["new"] = {"tea": library.prices["tea"], "order": form.order}


async def test_a_field_that_both_branches_set_needs_no_trial_run():
    def change(library):
        if form.is_free:
            form.data["fee"] = 0
        else:
            form.data["fee"] = 5 if form.data else 6
            for item in "tea", "jam":
                form.data["fee"] += library.prices[item]
        library.documents["new"] = {"code": secrets.token_hex(3), "form": form.data}

    client, other = await a_library()
    form = SimpleNamespace(data={"name": "ann"}, is_free=False)
    await run_command.aio(Library.on(client), change)
    prices = await run_query.aio(other, lambda library: library.prices["tea"] + library.prices["jam"])
    assert (await new_document(other))["form"] == {"name": "ann", "fee": 5 + prices}


@pytest.mark.parametrize("change", [adds_a_fee_by_key, adds_a_fee_by_attribute, adds_a_fee_that_it_only_sometimes_sets])
async def test_a_field_counts_as_read_if_only_another_branch_overwrites_it(change):
    client, other = await a_library()
    form = SimpleNamespace(data={"cents": 100}, order=Order(), is_free=False)
    with pytest.raises(TypeError, match="cannot change and store an object"):
        await run_command.aio(Library.on(client), lambda library: change(library, form))
    assert await new_document(other) is None


async def test_a_run_that_continues_does_not_double_a_field_that_another_branch_overwrites():
    def change(library):
        order["name"] = catalogue[order["item"]]["name"]
        postage = library.prices["tea"]
        if order["is_free"]:
            order["cents"] = 0
        else:
            order["cents"] += postage
        order["version"] += 1
        library.documents["new"] = order

    client, other = await a_library()
    catalogue = {number: {"name": f"item {number}"} for number in range(200)}
    order = {"item": 7, "cents": 100, "is_free": False, "version": 1}
    await run_command.aio(Library.on(client), change)
    assert await new_document(other) == {"item": 7, "cents": 103, "is_free": False, "version": 2, "name": "item 7"}


async def test_a_trial_run_notices_the_write_that_a_kept_id_has_skipped():
    def change(library):
        library.prices.get("jam")
        if "id" not in form.data:
            form.data["id"] = library.prices["jam"] = library.prices["jam"] + 1
        adds_roles(library, form)

    client, other = await a_library()
    form = SimpleNamespace(data={"roles": []})
    with pytest.raises(TypeError, match="cannot change and store an object"):
        await run_command.aio(Library.on(client), change)
    assert await new_document(other) is None


async def test_a_trial_run_may_not_add_a_write_that_a_library_has_caused():
    def change(library):
        sums_prices(library, form)
        if welcomed.is_set():
            library.prices["repeats"] = 1
        welcomed.set()

    client, other = await a_library()
    form, welcomed = SimpleNamespace(data={}), Event()
    with pytest.raises(TypeError, match="cannot change and store an object"):
        await run_command.aio(Library.on(client), change)
    assert await new_document(other) is None


async def test_a_trial_run_may_not_add_another_amount_to_a_counter():
    def change(library):
        sums_prices(library, form)
        library.points.add(1 if welcomed.is_set() else 30)
        welcomed.set()

    client, other = await a_library()
    form, welcomed = SimpleNamespace(data={}), Event()
    with pytest.raises(TypeError, match="cannot change and store an object"):
        await run_command.aio(Library.on(client), change)
    assert await new_document(other) is None


async def test_a_trial_run_may_read_a_row_that_a_kept_field_has_spared_the_run_before():
    def change(library):
        if "version" not in form.data:
            form.data["version"] = library.documents["old"]["version"]
        sums_prices(library, form)

    client, other = await a_library()
    form = SimpleNamespace(data={})
    await run_command.aio(Library.on(client), change)
    assert await new_document(other) == {"version": 1, "tea": 3, "jam": 3, "sum": 6}


async def test_a_run_that_continues_may_set_a_time_of_creation():
    def change(library):
        form.data["editor"] = "ann"
        old = library.documents.get("new")
        form.data["created"] = old["created"] if old else next(clock)
        library.documents["new"] = form.data

    client, other = await a_library()
    form, clock = SimpleNamespace(data={}), count()
    await run_command.aio(Library.on(client), change)
    assert await new_document(other) == {"editor": "ann", "created": next(clock) - 1}


async def test_there_is_no_trial_run_if_a_flag_would_make_it_skip_a_write():
    def change(library):
        sums_prices(library, form)
        if not form.is_counted:
            form.is_counted = True
            library.prices["views"] = 1

    client, other = await a_library()
    form = SimpleNamespace(data={}, is_counted=False)
    with pytest.raises(TypeError, match="cannot change and store an object"):
        await run_command.aio(Library.on(client), change)
    assert await new_document(other) is None


async def test_a_total_is_not_doubled_if_the_stored_object_guards_it():
    def change(library):
        for item in "tea", "jam":
            if item not in form.data:
                form.data[item] = library.prices[item]
                form.cents += form.data[item]
        library.documents["new"] = {"prices": form.data, "cents": form.cents}

    client, other = await a_library()
    form = SimpleNamespace(data={}, cents=0)
    await run_command.aio(Library.on(client), change)
    assert await new_document(other) == {"prices": {"tea": 3, "jam": 3}, "cents": 6}


async def test_a_trial_run_may_not_double_a_total_that_the_stored_object_guards():
    def change(library):
        for item in "tea", "jam":
            if item not in form.items:
                totals["cents"] += library.prices[item]
                form.items.append(item)
        library.documents["new"] = {"items": form.items}

    client, other = await a_library()
    form, totals = SimpleNamespace(items=[]), {"cents": 0}
    with pytest.raises(TypeError, match="cannot change and store an object"):
        await run_command.aio(Library.on(client), change)
    assert await new_document(other) is None


async def test_a_loop_that_fills_a_dict_runs_to_its_end_only_once():
    def change(library):
        for item in order["items"]:
            order["prices"][item] = library.prices[item]
        order["number"] = secrets.token_hex(2)
        library.documents["new"] = order
        charges.append(order["number"])

    client, other = await a_library()
    order, charges = {"items": ["tea", "jam"], "prices": {}}, []
    await run_command.aio(Library.on(client), change)
    assert await new_document(other) == {"items": ["tea", "jam"], "prices": {"tea": 3, "jam": 3}, "number": charges[0]}
    assert len(charges) == 1


async def test_a_kept_field_may_be_computed_again_after_a_conflict():
    def change(library):
        cache.setdefault("editor", "ann")  # This keeps the runs from being undone.
        counts_versions(library, form)

    def edit(library):
        library.documents["old"]["version"] = 7

    client, other = await a_library()
    client.before_commit = lambda: run_command.aio(other, edit)
    cache, form = {}, SimpleNamespace(data={})
    await run_command.aio(Library.on(client), change)
    assert await new_document(other) == {"editor": "ann", "version": 8}


async def test_a_restored_model_forgets_that_its_field_was_set():
    class Patch(pydantic.BaseModel):
        title: str | None = None
        slug: str | None = None

    def change(library):
        if "slug" not in patch.model_fields_set:
            patch.slug = patch.title.lower()
        library.documents["new"] = library.documents["old"] | patch.model_dump(exclude_unset=True)

    client, other = await a_library()
    patch = Patch(title="Tea")
    await run_command.aio(Library.on(client), change)
    assert await new_document(other) == {"version": 1, "title": "Tea", "slug": "tea"}


@pytest.fixture
def warned(caplog, monkeypatch):
    """Returns what the warnings so far have named."""
    monkeypatch.setattr(reruns, "_warned", set())
    return lambda: re.findall(r"has changed (.*), which was made outside", caplog.text)


async def test_a_changed_record_is_named_once_before_the_work_is_repeated(shop, warned):
    async def check_out(key):
        def pay(shop):
            if not order.notes:
                warnings_at_charges.append(len(warned()))
                order.notes.append("paid")
            shop.orders[key] = Order(order.cents + shop.stock.get(f"item {key}", 0))

        order = Order()
        await run_command.aio(shop, pay)

    warnings_at_charges = []
    for key in 1, 2:
        await check_out(key)
    assert warned() == ["the variable 'order'"]
    assert warnings_at_charges[:2] == [0, 1]


async def test_the_warning_names_each_kind_of_captured_data(shop, warned):
    def count(shop):
        nonlocal total
        total += 1
        shop.stock.get("a")

    def flag(shop):
        user.is_welcomed = True
        shop.stock.get("b")

    def inside(shop):
        form.order.cents += 1
        shop.stock.get("c")

    def given(order, shop):
        order.cents += 1
        shop.stock.get("d")

    total, user, form = 0, SimpleNamespace(), SimpleNamespace(order=Order())
    for function in count, flag, inside, partial(given, Order()):
        await run_command.aio(shop, function)
    assert warned() == ["the variable 'total'", "the variable 'user'", "the variable 'form'", "an object (Order)"]


async def test_arguments_new_rows_and_lists_of_results_get_no_warning(shop, warned):
    def change(shop, given):
        given.cents += 1
        shop.orders[1] = Order(captured.cents)
        shop.orders[1].notes.append("new")
        results.append("run")
        shop.stock.get("tea")

    captured, results = Order(), []
    await run_command.aio(shop, change, Order())
    await shop.place.aio(captured)
    assert len(results) > 1
    assert not warned()
