"""Ordinary Python on a table, a counter, a queue or a handle does what it says, or raises."""

import asyncio
import copy
import operator
import pickle
import random
from collections import deque
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from typing import Any
from unittest import mock
from uuid import UUID

import pytest

from quorate import (
    BadRequest,
    Counter,
    NoLeader,
    Queue,
    Replicated,
    SyncClient,
    Table,
    TooLarge,
    command,
    query,
    run_command,
    run_query,
)
from quorate.replicated.encoding.layout import KeyCodec
from quorate.replicated.transactions.transaction import PendingWrites, Transaction
from quorate.testing import Servers

PREFIX = "replicated/shop/default/"


@dataclass
class Item:
    """A row that can be changed in place."""

    count: int
    tags: list[str] = field(default_factory=list)


class Shop(Replicated, name="shop"):
    """Runs any function as a method."""

    notes: list[str] = []  # noqa: RUF012
    numbers: Table[int, int]
    items: Table[int, Item]
    names: Table[str, int]
    stock: Counter
    sold: Counter
    outbox: Queue[Item]

    @command
    def change(self, function, *args):
        return function(self, *args)

    @query
    def ask(self, function, *args):
        return function(self, *args)

    @query
    def price(self) -> int:
        return 3 + self.sold.value

    @command
    def sell(self) -> int:
        self.sold.add()
        return self.price()


@pytest.fixture
def shop() -> Any:
    """A shop with something in each field."""

    def fill(self):
        self.numbers.update({1: 10, 2: 20})
        self.items[1] = Item(1)
        self.stock.add(5)
        self.outbox.append(Item(7))

    made = Shop.in_memory()
    made.change(fill)
    return made


def store(shop, key: str, value: bytes) -> None:
    """Write a row as another program would."""
    shop._quorate_backend.run(lambda transaction: transaction.put(PREFIX + key, value))


@pytest.mark.parametrize("compare", [operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge])
def test_a_counter_compares_as_its_value(shop, compare) -> None:
    """On either side, with numbers and with counters."""

    def outcomes(five, zero):
        return [(compare(five, other), compare(other, five)) for other in (4, 5, 5.0, 6, zero, five)]

    assert shop.ask(lambda self: outcomes(self.stock, self.sold)) == outcomes(5, 0)


@pytest.mark.parametrize(
    "expression",
    [
        lambda self: (int(self.stock), str(self.stock), f"{self.stock:03d}") == (5, "5", "005"),
        lambda self: self.stock in [4, 5] and not self.sold and self.stock != "5",
        lambda self: self.outbox == [Item(7)] == self.outbox and self.outbox == deque([Item(7)]),
        lambda self: self.outbox != [] and self.outbox != [Item(7), Item(7)] and Item(7) in self.outbox,
        lambda self: self.numbers == {1: 10, 2: 20} and self.numbers != {} and sum(self.numbers.values()) == 30,
        lambda self: self.numbers.keys() & {2, 3} == {2} and {2, 3} - self.numbers.keys() == {3},
        lambda self: self.numbers.items() ^ {(1, 10)} == {(2, 20)} and self.numbers.keys() == {1, 2},
        lambda self: 20 in self.numbers.values() and 2 not in self.numbers.values(),
        lambda self: [*reversed(self.numbers.keys()), *reversed(self.numbers.values())] == [2, 1, 20, 10],
        lambda self: next(reversed(self.numbers.items())) == (2, 20),
        lambda self: self.numbers.popitem() == (1, 10) and list(self.numbers) == [2],
    ],
)
def test_expressions_on_fields_give_what_plain_python_does(shop, expression) -> None:
    """Each of these holds for an int, a list or a dict too."""
    assert shop.change(expression) is True


@pytest.mark.parametrize("name", ["stock", "numbers", "outbox"])
@pytest.mark.parametrize(
    "misuse", [hash, copy.copy, copy.deepcopy, pickle.dumps, lambda one: sum([one]), lambda one: operator.iadd(one, 1)]
)
def test_an_expression_without_a_safe_meaning_raises(shop, name, misuse) -> None:
    """A hash would be that of one view, and a copy would share its rows."""
    with pytest.raises(TypeError):
        shop.change(lambda self: misuse(getattr(self, name)) and None)


def test_a_table_is_updated_with_the_operator_but_is_not_assigned(shop) -> None:
    """`|=` assigns the table to itself, which is the only assignment allowed."""

    def merge(self):
        self.numbers |= {2: 0, 3: 30}

    shop.change(merge)
    assert shop.ask(lambda self: dict(self.numbers)) == {1: 10, 2: 0, 3: 30}
    with pytest.raises(AttributeError, match="cannot be assigned"):
        shop.change(lambda self: setattr(self, "numbers", self.names))


def play(table, model: dict[int, Any], wrap, chance: random.Random, depth: int = 0) -> None:
    """Do the same to a table and a dict, also from inside loops over the table."""
    for _ in range(chance.randrange(4 if depth else 12)):
        key, step = chance.randrange(-3, 45), chance.randrange(7)
        if step in (0, 1):
            assert table.pop(key, None) == model.pop(key, None)
        if step in (1, 2):
            table[key] = model[key] = wrap(chance.randrange(100))
        elif step == 3:
            assert len(table) == len(model)
        elif step == 4:
            assert (key in table, table.get(key)) == (key in model, model.get(key))
            keys = [key + 2, key, key - 1, key]
            assert [*table.get_many(keys).items()] == [*{one: model[one] for one in keys if one in model}.items()]
        elif step > 4 and depth < 2:
            reverse, start = chance.random() < 0.5, chance.choice([None, key])
            if start is None and chance.random() < 0.5:
                loop = ((one, table[one]) for one in (reversed(table) if reverse else table))
            else:
                loop = table.range(start, reverse=reverse)
            for one in sorted((one for one in model if start is None or one >= start), reverse=reverse):
                if one in model:
                    assert next(loop) == (one, model[one])
                    if chance.random() < 0.1 * depth:
                        break
                    play(table, model, wrap, chance, depth + 1)
            else:
                assert next(loop, None) is None


@pytest.mark.slow_after(4)
@pytest.mark.parametrize(("name", "wrap"), [("numbers", int), ("items", Item)])
@pytest.mark.parametrize("seed", range(15))
def test_a_loop_visits_the_rows_that_were_there_at_its_start_and_still_are(name, wrap, seed) -> None:
    """A table follows a sorted dict through random changes, also from inside loops."""
    shop, model = Shop.in_memory(), {key: wrap(key) for key in range(40)}
    shop.change(lambda self: getattr(self, name).update(model))

    def run(self, model, number):
        play(getattr(self, name), model, wrap, random.Random(f"{seed} {number}"))
        return model

    for number in range(3):
        model = shop.change(run, model, number)
        assert shop.ask(lambda self: list(getattr(self, name).items())) == sorted(model.items())


@pytest.mark.parametrize("look", [bool, len, list])
def test_a_look_at_a_table_does_not_refuse_a_row_that_is_still_incomplete(shop, look) -> None:
    """Only what the method leaves is checked."""

    def fill(self):
        self.items[2] = Item(mock.ANY)
        look(self.items)
        self.items[2].count = 2

    shop.change(fill)
    assert shop.ask(lambda self: self.items[2]) == Item(2)


def test_a_loop_skips_a_new_row_that_an_earlier_call_of_its_batch_had_deleted(shop) -> None:
    """A call sees the same rows whether or not it is committed with others."""
    source, pending, key = shop._quorate_backend.source, PendingWrites(), f"{PREFIX}numbers/{2:020d}"
    earlier, later = Transaction(source, pending), Transaction(source, pending)
    earlier.delete(key)
    earlier.keep()
    loop = later.scan(PREFIX + "numbers/", PREFIX + "numbers0")
    next(loop)
    later.put(key, b"1")
    assert list(loop) == []


@pytest.mark.parametrize("is_caught", [False, True])
@pytest.mark.parametrize(
    "write",
    [
        lambda self, *_: self.notes.append("x"),
        lambda self, *_: self.items[1].tags.append("x"),
        lambda self, *_: self.items[2].tags.append("x"),
        lambda self, *_: next(iter(self.items.values())).tags.append("x"),
        lambda self, *_: self.outbox.peek().tags.append("x"),
        lambda self, *_: self.ask(lambda self: self.notes.append("x")),
        lambda self, tags, rows: tags.append("x"),
        lambda self, tags, rows: rows[0].tags.append("x"),
    ],
)
def test_a_nested_query_s_change_in_place_fails_the_whole_command(shop, write, is_caught) -> None:
    """Catching the error does not save the change."""

    def outer(self):
        self.items[2], self.items[3], self.items[4] = Item(2), Item(3), Item(4)
        try:
            self.ask(write, self.items[3].tags, [self.items[4]])
        except TypeError:
            if not is_caught:
                raise

    with pytest.raises(TypeError, match=r"Shop\.ask is a query and cannot change Shop\."):
        shop.change(outer)
    state = shop.ask(lambda self: (self.notes, dict(self.items), list(self.outbox)))
    assert state == ([], {1: Item(1)}, [Item(7)])


def test_a_command_changes_rows_before_and_after_a_nested_query(shop) -> None:
    """The query may also fill a list that belongs to no row."""

    def outer(self):
        self.items[1].count = 2
        found: list[Item] = []
        self.ask(lambda self, found: found.extend(self.items.values()), found)
        found[0].tags.append("x")

    shop.change(outer)
    assert shop.ask(lambda self: self.items[1]) == Item(2, ["x"])


@pytest.mark.parametrize("text", ["7", "seven", "+" + "0" * 19, "-" + "0" * 20, ""])
def test_a_row_with_a_foreign_key_is_named_and_can_be_deleted(shop, text) -> None:
    """Some of these read as an int, but are not how one is written."""
    store(shop, "numbers/" + text, b"1" if text == "7" else b"no JSON")
    for read in (list, dict, lambda table: list(table.items())):
        with pytest.raises(TypeError, match="delete_stored") as raised:
            shop.ask(lambda self, read: read(self.numbers), read)
        assert repr(f"{PREFIX}numbers/{text}") in str(raised.value)
    shop.change(lambda self: self.numbers.delete_stored(text))
    assert shop.ask(lambda self: dict(self.numbers)) == {1: 10, 2: 20}
    with pytest.raises(KeyError):
        shop.change(lambda self: self.numbers.delete_stored(text))


@pytest.mark.parametrize(
    ("kind", "key"),
    [
        (str, "a\ufffdb"),
        (int, -12),
        (int, 12),
        (UUID, UUID(int=0xABCDEF)),
        (date, date(2030, 1, 2)),
        (datetime, datetime(2030, 1, 2, 20, tzinfo=UTC)),
        (tuple[str, int], ("ann", 3)),
        (tuple[str, str], ("a b", "\ufffd#")),
    ],
)
def test_a_key_that_is_listed_can_be_looked_up(kind, key) -> None:
    """Each text that is one letter away from a key is refused, or is exactly another key."""
    codec = KeyCodec(kind, "table")
    text = codec.encode(key)
    assert codec.decode(text) == key
    for at in range(len(text) + 1):
        for letter in ["", *"049Aaf-+_ %#!\n\ufffd\u0663"]:
            for other in (text[:at] + letter + text[at:], text[:at] + letter + text[at + 1 :]):
                try:
                    listed = codec.decode(other)
                except TypeError:
                    continue
                assert codec.encode(listed) == other


@pytest.mark.parametrize("raw", [b"many", b"1.5", b'"1"', b"null", b""])
def test_a_counter_whose_row_is_no_integer_is_named_and_can_be_reset(shop, raw) -> None:
    """Neither a read nor an addition guesses a number."""
    store(shop, "stock", raw)
    for read in (lambda self: self.stock.value, lambda self: self.stock.add() or self.stock.value):
        with pytest.raises(TypeError, match=f"{PREFIX}stock.*reset"):
            shop.change(read)
    with pytest.raises(BadRequest, match=f"{PREFIX}stock"):
        shop.change(lambda self: self.stock.add())
    shop.change(lambda self: self.stock.reset(3) or self.stock.add())
    assert shop.ask(lambda self: self.stock.value) == 4


def test_a_patch_of_a_method_holds_for_one_handle_and_for_calls_through_self(shop) -> None:
    """Mocks, spies and monkeypatch all leave the handle as it was."""
    with mock.patch.object(shop, "price", return_value=99):
        assert (shop.price(), shop.sell(), Shop.in_memory().sell()) == (99, 99, 4)
    with mock.patch.object(shop, "price", wraps=shop.price) as spy:
        assert (shop.price(), shop.sell()) == (4, 5)
        assert spy.called
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shop, "price", lambda: 99)
        assert shop.sell() == 99
    assert shop.sell() == 7
    assert "price" not in vars(shop)


async def test_the_asyncio_form_of_a_method_can_be_patched(shop) -> None:
    """A patch that finds `aio` makes it an AsyncMock."""
    with mock.patch.object(shop.sell, "aio", side_effect=NoLeader("test")), pytest.raises(NoLeader):
        await shop.sell.aio()
    with mock.patch.object(shop.sell, "aio", return_value=99):
        assert (await shop.sell.aio(), await Shop.in_memory().sell.aio()) == (99, 4)
    with mock.patch.object(shop, "sell", autospec=True) as sell:
        sell.return_value = sell.aio.return_value = 99
        assert (shop.sell(), await shop.sell.aio()) == (99, 99)
    with mock.patch.object(shop, "sell", mock.AsyncMock()) as sell:
        sell.aio.return_value = 99
        assert await shop.sell.aio() == 99
    assert await shop.sell.aio() == 4


def test_only_a_handle_s_methods_can_be_replaced(shop) -> None:
    """A misspelt name raises on a handle and on `self`."""
    for name in ("sel", "notes", "stock"):
        with pytest.raises(AttributeError):
            setattr(shop, name, 1)
    for name in ("note", "price"):
        with pytest.raises(AttributeError, match="has no field"):
            shop.change(setattr, name, 1)


async def test_in_memory_a_call_lets_other_tasks_run_and_keeps_its_context_to_itself(shop) -> None:
    """A call to a cluster does both."""
    mark = ContextVar("mark", default="caller")
    await shop.change.aio(lambda _: mark.set("method") and None)
    assert mark.get() == "caller"
    sale = asyncio.create_task(shop.sell.aio())
    prices = [await shop.price.aio() for _ in range(3)]
    assert prices[-1] == await sale == 4


def test_a_long_key_ends_alike_in_memory_and_in_a_cluster() -> None:
    """Stale answers too.  The longest key that fits works everywhere."""
    reads = [
        lambda self, key: self.names.get(key),
        lambda self, key: key in self.names,
        lambda self, key: list(self.names.range(key)),
        lambda self, key: list(self.names.range(None, key, reverse=True)),
        lambda self, key: list(self.names.range(prefix=key)),
    ]
    writes = [lambda self, key: self.names.update({key: 1}), lambda self, key: self.names.__delitem__(key)]
    room = 2048 - len(PREFIX + "names/")

    def outcome(call, *args):
        try:
            return call(*args)
        except TooLarge:
            return TooLarge

    def outcomes(shop, key):
        return [outcome(shop.change, step, key) for step in (writes[0], *reads, writes[1])]

    with Servers(1) as servers, SyncClient(*servers.addresses, timeout_s=30) as client:
        real = Shop.on(client)
        assert real.price.stale().answer == 3
        for key in ("x" * (room + 1), "é" * room, "x" * 3000):
            for shop in (Shop.in_memory(), real):
                assert outcomes(shop, key) == [TooLarge] * 7
                assert [outcome(shop.ask.stale, read, key) for read in reads] == [TooLarge] * 5
        assert outcomes(real, "x" * room) == outcomes(Shop.in_memory(), "x" * room)
        assert TooLarge not in outcomes(real, "x" * room)


class Tags(set[int]):
    """A program's own kind of set."""


@pytest.mark.parametrize("kind", [list, set, deque, Tags])
def test_a_discarded_run_leaves_a_collection_among_the_arguments_whole(shop, kind) -> None:
    """Otherwise the run that counts would find it empty, and store nothing."""

    def drain(self, numbers):
        self.numbers.clear()
        while numbers:
            self.numbers[numbers.pop()] = 0

    shop.change(drain, kind([1, 2]))

    assert shop.ask(lambda self: list(self.numbers)) == [1, 2]


def test_a_nested_query_cannot_change_a_row_that_it_gets_in_a_deque(shop) -> None:
    """A deque is searched for rows as a list is."""
    with pytest.raises(TypeError, match="is a query and cannot change"):
        shop.change(lambda self: self.ask(lambda _, rows: rows[0].tags.append("x"), deque([self.items[1]])))


type Tree = dict[str, Tree] | int


@dataclass
class Forest:
    tree: Tree


@dataclass
class Folder:
    children: list[Folder]


def test_a_recursive_alias_is_refused_and_its_advice_works():
    with pytest.raises(TypeError, match=r"Woods\.rows: a `type` alias that refers to itself.*list\[Folder\]"):

        class Woods(Replicated, name="woods"):
            rows: Table[str, Forest]

    class Disk(Replicated, name="disk"):
        rows: Table[str, Folder]

    disk = Disk.in_memory()
    run_command(disk, lambda self: self.rows.update(top=Folder([Folder([])])))
    assert run_query(disk, lambda self: self.rows["top"]) == Folder([Folder([])])
