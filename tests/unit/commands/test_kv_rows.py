"""`kv` finds a table's row by the key that the program uses, and refuses a value that the class cannot read."""

import json
import re
import shlex
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import IntEnum
from uuid import UUID

import pytest
from pydantic import BaseModel

from quorate import Replicated, Table, command, query, run_query
from quorate.memory import memory_of
from quorate.replicated.classes import schema_of
from quorate.replicated.encoding.shapes import describe
from quorate.replicated.encoding.values import to_json
from quorate.replicated.schema.coercions import coercions_of
from quorate.testing import MemoryClient
from tests.support.pages import commands, programs

ROWS = "replicated/shop/default/rows/"
SEVEN = f"{ROWS}{7:020}"
Size = IntEnum("Size", "SMALL LARGE")


class Item(BaseModel):
    price: Decimal


@pytest.fixture
def client(play):
    with MemoryClient() as client:
        play.store = memory_of(client).store
        yield client


def store_shapes(client, *keys, row=Item):
    versions = [{"rows": ("Table", (key, row))} for key in keys]
    entries = [{"by": "Shop", "shape": describe("shop", one, ()), "leeway": coercions_of(one)} for one in versions]
    client.kv.put("replicated/~shape.shop", to_json(entries))


def shop_of(client, key=int, row=Item):
    class Shop(Replicated, name="shop"):
        rows: Table[key, row]

        @command
        def put(self, at, value):
            self.rows[at] = value

        @query
        def all(self):
            return dict(self.rows.items())

    store_shapes(client, key, row=row)
    return Shop.on(client)


@pytest.mark.parametrize(
    ("kind", "key", "typed"),
    [
        (int, 7, "7"),
        (int, -7, "-7"),
        (Size, Size.LARGE, "2"),
        (UUID, UUID(int=0xABC), UUID(int=0xABC).hex.upper()),
        (datetime, datetime(2030, 1, 2, 12, tzinfo=UTC), "2030-01-02 13:00+01:00"),
        (tuple[str, int], ("Ann Lee", 7), "Ann Lee#7"),
        (tuple[str, int, date], ("#1 50%25", 7, date(2030, 1, 2)), '["#1 50%25", 7, "2030-01-02"]'),
        (str, "7", "7"),
    ],
)
def test_a_row_is_read_and_corrected_by_its_usual_key(play, client, kind, key, typed):
    shop = shop_of(client, kind)
    shop.put(key, Item(price=5))
    assert play.text("kv", "get", ROWS + typed) == '{"price":"5"}'
    done = play.run("kv", "put", ROWS + typed, '{"price":"6"}')
    assert ("warning" in done.stderr, "stores this row as" in done.stderr) == (False, kind is not str)
    play.text("kv", "cas", ROWS + typed, '{"price":"6"}', '{"price":"7"}')
    assert shop.all() == {key: Item(price=7)}


def test_the_manuals_commands_correct_row_7(play, client):
    page = {"__name__": __name__}
    exec(programs("docs/applications/many-rows.md#Change many rows")[0].partition("shop = Shop")[0], page)
    shop = page["Shop"].on(client)
    shop.add(range(5, 9))
    client.kv.put("replicated/~shape.shop", to_json([{"by": "Shop", "shape": schema_of(page["Shop"]).shape()}]))
    outputs = [
        play.text(*shlex.split(line)[1:])
        for line in commands("docs/applications/many-rows.md#Look at one row, and correct it")
    ]
    assert (outputs[0], run_query(shop, lambda shop: shop.items[7].cents)) == ('{"cents":7}', 1990)


@pytest.mark.parametrize(
    ("value", "why"),
    [('{"price":"19,90"}', "$.price"), ('{"price":"1","ntoe":"x"}', "you may mean 'note'")],
)
def test_every_way_to_write_refuses_a_value_that_the_class_would_not_read(play, client, value, why):
    @dataclass
    class Noted:
        price: Decimal
        note: str = ""

    shop_of(client, row=Noted)
    txn = json.dumps({"then": [{"op": "put", "key": SEVEN, "value": value}]}).encode()
    for words in (("cas", "--absent", SEVEN, value), ("put", SEVEN, value), ("txn", "-")):
        done = play.run("kv", *words, stdin=txn)
        assert (done.exit_code, why in done.stderr, client.kv.get(SEVEN)) == (1, True, None)
    assert "Correct the key" in play.run("kv", "put", ROWS + "seven", '{"price":"1"}').stderr


def test_a_put_warns_of_a_value_that_the_class_may_convert(play, client):
    shop_of(client)
    done = play.run("kv", "put", SEVEN, '{"price":"NaN"}')
    assert (done.exit_code, "may convert it" in done.stderr) == (0, True)


def test_a_put_warns_of_a_member_that_the_class_does_not_read(play, client):
    shop = shop_of(client)
    done = play.run("kv", "put", SEVEN, '{"price":"5","prize":"6"}')
    assert "does not read the member 'prize'; you may mean 'price'" in done.stderr
    assert (done.exit_code, shop.all()) == (0, {7: Item(price=5)})


def test_a_key_that_exists_as_typed_means_itself_and_no_delete_guesses(play, client):
    shop = shop_of(client)
    shop.put(7, Item(price=5))
    client.kv.put(ROWS + "7", "stray")
    assert play.text("kv", "get", ROWS + "7") == "stray"
    assert "Correct the key" in play.run("kv", "put", ROWS + "7", '{"price":"1"}').stderr
    play.text("kv", "delete", ROWS + "7")
    again = play.run("kv", "delete", ROWS + "7")
    assert (again.exit_code, SEVEN in again.stderr) == (1, True)
    assert shop.all() == {7: Item(price=5)}


@pytest.mark.parametrize("keys", [(), (str, int)])
def test_a_key_stays_as_typed_without_a_shape_or_if_a_release_spells_it_so(play, client, keys):
    store_shapes(client, *keys)
    play.text("kv", "put", ROWS + "7", '{"price":"1"}')
    assert client.kv.get(ROWS + "7")


@pytest.mark.parametrize(("kind", "key"), [(int, 7), (str, "it's $(a)/b"), (tuple[str, int], ("Ann Lee", 7))])
def test_the_commands_in_the_error_repair_the_row(play, client, kind, key):
    shop = shop_of(client, kind)
    shop.put(key, Item(price=5))
    (stored,) = json.loads(play.text("kv", "list", ROWS, "--format=json"))["items"]
    client.kv.put(stored["key"], '{"price":"19,90"}')
    with pytest.raises(
        TypeError, match=rf"Shop\.rows cannot read .*the row with the key {re.escape(repr(key))}"
    ) as info:
        shop.all()
    get, put = map(shlex.split, re.findall("`quorate (.*?)`", str(info.value)))
    assert play.text(*get) == '{"price":"19,90"}'
    play.text(*put[:-1], '{"price":"19.90"}')
    assert shop.all() == {key: Item(price="19.90")}


def test_an_error_of_the_records_own_code_keeps_its_class_and_names_the_row(client):
    @dataclass
    class Order:
        state: str

        def __post_init__(self):
            self._step = {"open": 1}[self.state]

    shop = shop_of(client, row=Order)
    client.kv.put(SEVEN, '{"state":"opne"}')
    with pytest.raises(KeyError, match="the row with the key 7"):
        shop.all()
