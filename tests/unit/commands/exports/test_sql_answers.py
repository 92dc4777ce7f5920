"""SQL on an export answers as the application does, or the export says what to write."""

from dataclasses import dataclass, field
from datetime import datetime, time, timedelta
from decimal import Decimal
from typing import NamedTuple
from uuid import UUID, uuid4

import pytest
from msgspec import Struct, defstruct, json
from pydantic import BaseModel, model_validator

from quorate import Counter, Replicated, Table
from quorate.replicated.encoding.shapes import describe
from quorate.replicated.schema.registration import added_to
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
    ],
)
def test_values_that_sort_wrongly_keep_their_text_and_the_advice_sorts_them(tmp_path, kind, rising):
    export = column_of(tmp_path, kind, rising[::-1])
    advised = export.select("x", f"ORDER BY {export.advice['shop_rows.x']}")
    assert [*map(str, advised)] == [*map(str, rising)]
    assert export.select("x", "ORDER BY x") != advised


TIMES = [
    "2026-03-01T14:00:00+02:00",
    "2026-03-01T12:00:00.000001Z",
    "2026-03-01T07:00:00.5-05:30",
    "2026-03-01T13:00:00Z",
]
DURATIONS = ["-P1DT5S", "P0D", "PT0.000001S", "PT9.5S", "PT10S", "PT1H2M", "P2D", "P1Y35D"]


def test_times_are_in_utc_and_keep_their_offsets(tmp_path):
    export = column_of(tmp_path, datetime | None, [*TIMES[::-1], None])
    in_utc = ["12:00:00.000000", "12:00:00.000001", "12:30:00.500000", "13:00:00.000000"]
    assert export.select("x", "ORDER BY x") == [None, *(f"2026-03-01T{clock}Z" for clock in in_utc)]
    local = export.select("time(x, json_extract(_offsets, '$.x'))", "WHERE _offsets NOT NULL ORDER BY x")
    assert (local, export.advice) == (["14:00:00", "07:00:00"], {})


def test_durations_are_seconds(tmp_path):
    export = column_of(tmp_path, timedelta, DURATIONS[::-1])
    assert export.select("x", "ORDER BY x") == [-86_405, 0, 0.000001, 9.5, 10, 3_720, 172_800, 400 * 86_400]
    assert (export.select("x / 4", "WHERE x = 10"), export.advice) == ([2.5], {})
    assert export.select("name", "WHERE name = '_durations'", "sqlite_master") == []


@pytest.mark.parametrize(
    ("kind", "stored", "cell", "has_advice"),
    [
        (datetime, "2026-03-01T14:00:00.5", "2026-03-01T14:00:00.5", False),
        (datetime, "2026-03-01T14:00:00.123456789Z", "2026-03-01T14:00:00.123456789Z", False),
        (datetime, "0001-01-01T00:00:00+01:00", "0001-01-01T00:00:00+01:00", False),
        (datetime, "2026-13-01T14:00:00Z", "2026-13-01T14:00:00Z", False),
        (time, "14:00:00+02:00", "12:00:00.000000Z", False),
        (time, "01:00:00+02:00", "01:00:00+02:00", False),
        (str, TIMES[0], TIMES[0], False),
        (str, "PT10S", "PT10S", False),
        (timedelta, "P999999999DT0.000001S", "86399999913600.000001", True),
    ],
)
def test_no_time_or_duration_is_rounded_or_guessed(tmp_path, kind, stored, cell, has_advice):
    export = column_of(tmp_path, kind, [stored])
    assert (export.select("x"), bool(export.advice)) == ([cell], has_advice)


class Visit(NamedTuple):
    at: datetime


@pytest.mark.parametrize(
    ("kind", "row", "column"),
    [(datetime, TIMES[0], "_value"), (Visit, [TIMES[0]], "at"), (dict[str, datetime], {"paid": TIMES[0]}, "paid")],
)
def test_each_kind_of_column_has_its_offset(tmp_path, kind, row, column):
    export = Export(tmp_path, kind, [row])
    assert export.select(f"{column} || _offsets") == [f'2026-03-01T12:00:00.000000Z{{"{column}":"+02:00"}}']


def test_plain_fields_have_their_offsets(tmp_path):
    fields = {"opens": ("value", (datetime,)), "closes": ("value", (datetime,))}
    plain = {"shop/a/opens": TIMES[0], "shop/a/closes": TIMES[2], "shop/b/opens": TIMES[3], "shop/b/closes": TIMES[3]}
    export = Export(tmp_path, int, [], plain, [StoredShape("Shop", describe("shop", fields, ()))])
    assert export.select("_offsets", table="shop") == ['{"closes":"-05:30","opens":"+02:00"}', None]


@pytest.mark.parametrize(("kind", "rising"), [(datetime, TIMES[::2] + TIMES[3:]), (timedelta, DURATIONS)])
def test_times_and_durations_inside_a_list_keep_their_text_and_the_advice_sorts_them(tmp_path, kind, rising):
    export = column_of(tmp_path, list[kind], [rising[::-1]])
    assert export.select("value", f", json_each(x) ORDER BY {export.advice['shop_rows.x[*]']}") == rising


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
    return Export(folder, Order, rows, plain, json.decode(added_to(Shop._quorate_declared, None)), options)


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

    export = Export(tmp_path, kind, [{"old": "a"}], shapes=json.decode(added_to(Own._quorate_declared, None)))
    assert export.select("old") == ["a"]
    assert [*export.advice] == ["shop_rows.new"]
