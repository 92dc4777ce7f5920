"""SQL on an export answers as the application does, or the export says what to write."""

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal
from typing import NamedTuple
from uuid import UUID, uuid4

import pytest
from msgspec import Struct, defstruct, json
from pydantic import BaseModel, model_validator

from quorate import Counter, Replicated, Table
from quorate.replicated.encoding.shapes import describe
from quorate.replicated.schema.registry import StoredShape
from storage.backup.file_format import BackupWriter, Head
from tests.support.command import typed
from tests.support.exports import sql


class Line(NamedTuple):
    price: Decimal
    count: int = 1


class Sale(Struct, tag=True):
    amount: Decimal
    lines: list[Line]


class Note(Struct, tag=True):
    amount: str


class Export:
    """The table shop_rows, and plain fields by their keys. `advice` has the SQL for each column that was named."""

    def __init__(self, folder, kind, values, plain=None, shapes=None, options=()):
        fields = {"rows": ("Table", (int, kind)), "total": ("value", (Decimal,)), "title": ("value", (str,))}
        pairs = {f"shop/default/rows/{at:020}": value for at, value in enumerate(values)} | (plain or {})
        pairs["~shape.shop"] = shapes or [StoredShape("Shop", describe("shop", fields, ()))]
        with (folder / "backup").open("wb") as file:
            writer = BackupWriter(file, Head(7, "cluster", 1_000.0, ""))
            writer.add(sorted((f"replicated/{key}", json.encode(value)) for key, value in pairs.items()))
            writer.end()
        self._file = folder / "a.sqlite"
        done = typed("export", str(self._file), "--from", str(folder / "backup"), *options)
        assert done.code == 0, done
        self.advice = {line.split()[1]: line.split(" write ")[1] for line in done.err.splitlines() if "warning" in line}

    def select(self, what, rest="", table="shop_rows"):
        return [one for (one,) in sql(self._file, f"SELECT {what} FROM {table} {rest}")]


def column_of(folder, kind, values):
    return Export(folder, defstruct("Row", [("x", kind)]), [{"x": value} for value in values])


def test_decimals_are_numbers(tmp_path):
    export = column_of(tmp_path, Decimal | None, ["1200.00", "9.50", "25", "1E+3", "3333222211110000", None])
    assert export.select("x", "WHERE x > 100 ORDER BY x") == [1000, 1200, 3333222211110000]
    assert (export.select("x / 2", "WHERE x = 25"), export.advice) == ([12.5], {})


def test_decimals_are_numbers_at_any_depth_and_texts_stay_texts(tmp_path):
    sale = Sale(Decimal("9.50"), [Line(Decimal("9.50")), Line(Decimal("200.10"))])
    export = Export(tmp_path, Sale | Note, [sale, Note("15E2621")], {"shop/a/total": "9.50", "shop/a/title": "9.50"})
    assert (export.select("amount"), export.select("lines")) == ([9.5, "15E2621"], ["[[9.50,1],[200.10,1]]", None])
    assert [export.select(field, table="shop") for field in ("total", "title")] == [[9.5], ["9.50"]]
    assert export.advice == {}


@pytest.mark.parametrize(
    ("kind", "rising"),
    [
        (Decimal, ["0.3333333333333333333333333333", 9.5]),
        (int, [-(2**70), 1]),
        (datetime, ["2026-03-01T14:00:00+02:00", "2026-03-01T13:00:00+00:00"]),
        (datetime, ["2026-03-01T14:00:00Z", "2026-03-01T14:00:00.500000Z"]),
        (timedelta, ["-P1DT5S", "P0D", "PT9.5S", "PT10S", "PT1H2M", "P2D", "P1Y35D"]),
    ],
)
def test_values_that_sort_wrongly_keep_their_text_and_the_advice_sorts_them(tmp_path, kind, rising):
    export = column_of(tmp_path, kind, rising[::-1])
    advised = export.select("x", f"ORDER BY {export.advice['shop_rows.x']}")
    assert [*map(str, advised)] == [*map(str, rising)]
    assert export.select("x", "ORDER BY x") != advised


def test_times_that_sort_as_text_need_no_advice(tmp_path):
    assert column_of(tmp_path, datetime, ["2026-03-01T14:00:00+01:00", "2026-03-01T14:00:00.5+01:00"]).advice == {}


@pytest.mark.parametrize(
    ("kind", "rows", "name", "meant"),
    [
        (defstruct("Row", [("x", int, 1)]), [{}, {}], "x", [1, 1]),
        (defstruct("Row", [("x", int | None, 1)]), [{}, {"x": None}, {"x": 2}], "x", [1, None, 2]),
        (Line, [["1"], ["1", 2]], "count", [1, 2]),
        (defstruct("Row", [("x", Line)]), [{"x": ["1"]}, {"x": ["1", 2]}], "x[1]", [1, 2]),
        (list[Line], [[["1"], ["1", 2]]], "_value[*][1]", [1, 2]),
    ],
)
def test_the_advice_gives_old_rows_their_default(tmp_path, kind, rows, name, meant):
    export = Export(tmp_path, kind, rows)
    advised = export.advice[f"shop_rows.{name}"].replace("DEFAULT", "1")
    assert export.select(advised, ", json_each(_value)" if "*" in name else "") == meant


def test_a_plain_field_that_an_instance_has_not_written_is_named(tmp_path):
    export = Export(tmp_path, int, [], {"shop/a/title": "A", "shop/b/title": "B", "shop/b/total": "1"})
    assert export.advice == {"shop.total": 'coalesce("total", DEFAULT)'}


@dataclass
class Order:
    lines: list[Line] = field(default_factory=list)
    team: str | None = "red"
    fee: Decimal = Decimal("2.50")
    token: UUID = field(default_factory=uuid4)


class Shop(Replicated, name="shop", stored_as={"rows.team": "side"}):
    rows: Table[int, Order]
    title: str = "Tea"
    is_open: bool = True
    sold: Counter


def export_of_shop(folder, *options):
    rows = [{}, {"lines": [["1"]], "side": None, "fee": "3"}]
    plain = {"shop/a/title": "A", "shop/b/is_open": False, "shop/b/sold": 4}
    return Export(folder, Order, rows, plain, json.decode(Shop._quorate_declared.added_to(None, [])), options)


def test_what_was_never_written_has_the_default_that_the_class_reads(tmp_path):
    export = export_of_shop(tmp_path)
    assert [*map(export.select, ("lines", "side", "fee"))] == [["[]", "[[1.0,1]]"], ["red", None], [2.5, 3]]
    plain = [export.select(name, table="shop") for name in ("title", "is_open", "sold")]
    assert plain == [["A", "Tea"], [1, 0], [0, 4]]
    assert [*export.advice] == ["shop_rows.token"]


def test_a_plain_field_outside_the_prefixes_gets_no_default(tmp_path):
    export = export_of_shop(tmp_path, "--prefix=replicated/shop/a/", "--prefix=replicated/shop/b/sold")
    assert export.select("is_open", table="shop") == [1, None]


@dataclass
class Slugged:
    old: str
    new: str = ""

    def __post_init__(self):
        self.new = self.new or self.old.upper()


class Migrated(BaseModel):
    old: str
    new: str = ""

    @model_validator(mode="before")
    @classmethod
    def fill(cls, given):
        return {"new": given["old"].upper(), **given}


class WithBytes(BaseModel):
    old: str
    new: bytes = b"ab"


@pytest.mark.parametrize("kind", [Slugged, Migrated, WithBytes])
def test_a_default_that_the_class_may_not_read_is_not_made_up(tmp_path, kind):
    class Own(Replicated, name="shop"):
        rows: Table[int, kind]

    export = Export(tmp_path, kind, [{"old": "a"}], shapes=json.decode(Own._quorate_declared.added_to(None, [])))
    assert export.select("old") == ["a"]
    assert [*export.advice] == ["shop_rows.new"]
