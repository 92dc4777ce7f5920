"""An index finds each row by its own value however that is stored, and an empty result is false."""

import asyncio
from contextlib import closing
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from random import Random
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BeforeValidator, PlainSerializer, WrapSerializer

from quorate import Duplicate, Queue, Refused, StoreFull, TooLarge
from quorate.testing import MemoryClient
from storage.kv.messages import protocol as kv
from storage.kv.messages.commit_protocol import ROWS_READ_MAX, ROWS_WRITTEN_MAX
from storage.kv.messages.index_entries import IndexDefinition, IndexPart
from tests.unit.quorate.replicated.sites import Local, Plan, Site, fill, found, people, put, site_of

NOON = datetime(2030, 1, 2, 12, tzinfo=UTC)
VALUES: dict[Any, list[Any]] = {
    str: ["", "Ann", "ann", "a#é", "x" * 300],
    int: [0, -1, 9, 10, 2**60],
    bool: [False, True],
    Plan: [*Plan],
    UUID: [UUID(int=9), UUID(int=2**127)],
    date: [date(2030, 1, 2), date(1999, 12, 31)],
    datetime: [NOON, NOON + timedelta(seconds=1), NOON + timedelta(days=400)],
}
ZONES = [*VALUES[datetime], NOON.astimezone(timezone(timedelta(hours=5)))]


class Terse(pydantic.BaseModel):
    def model_dump(self, **options):
        return super().model_dump(**options, exclude_defaults=True)


class Moved(pydantic.BaseModel):
    value: int | None

    def model_dump(self, **options):
        return {"data": super().model_dump(**options)}

    @pydantic.model_validator(mode="before")
    @classmethod
    def unwrap(cls, tree):
        return tree.get("data", tree)


def model(kind, default=None, **options):
    return pydantic.create_model("Row", value=(kind, default), **options)


def serialized(kind, dump, load=lambda value: value):
    return Annotated[kind, PlainSerializer(dump), BeforeValidator(load)] | None


def from_text(load):
    return lambda value: load(value) if isinstance(value, str) else value


def formatted(form):
    return model(
        serialized(datetime, lambda one: one.strftime(form), from_text(lambda text: datetime.strptime(text, form)))
    )


def boxed(kind, box, place=0):
    return model(serialized(kind, box, lambda value: value[place] if isinstance(value, list | dict) else value))


RECORDS = {
    "dataclass": lambda kind, default: make_dataclass("Row", [("value", kind, default)]),
    "attrs": lambda kind, default: attrs.define(
        type("Row", (), {"__annotations__": {"value": kind}, "value": default})
    ),
    "struct": lambda kind, default: msgspec.defstruct(
        "Row", [("value", kind, default)], rename="upper", omit_defaults=True
    ),
    "array": lambda kind, default: msgspec.defstruct("Row", [("value", kind, default)], array_like=True, tag=True),
    "named tuple": lambda kind, _: NamedTuple("Row", [("value", kind)]),
    "typed dict": lambda kind, _: TypedDict("Row", {"value": kind}),  # type: ignore[operator]
    "model": model,
    "terse model": lambda kind, default: model(kind, default, __base__=Terse),
}
FORMS = {
    "long id": (VALUES[int], 4, lambda: model(serialized(int, str))),
    "omitted default": (VALUES[int], 4, lambda: model(serialized(int, str), 9, __base__=Terse)),
    "wrapped": (VALUES[int], 4, lambda: model(Annotated[int, WrapSerializer(lambda one, _: str(one))] | None)),
    "encoder": (VALUES[int], 4, lambda: model(int | None, __config__={"json_encoders": {int: str}})),
    "pattern": (VALUES[str], 4, lambda: model(str | None, pydantic.Field(pattern="^.*$"))),
    "flag": (VALUES[bool], 4, lambda: model(serialized(bool, int))),
    "name": ([*Plan], 4, lambda: model(serialized(Plan, lambda one: one.name, from_text(str.lower)))),
    "urn": (VALUES[UUID], 4, lambda: model(serialized(UUID, lambda one: one.urn))),
    "iso": (ZONES, 4, lambda: model(serialized(datetime, lambda one: one.isoformat()))),
    "seconds": (VALUES[datetime], 4, lambda: model(serialized(datetime, lambda one: int(one.timestamp())))),
    "float": (VALUES[datetime], 5, lambda: model(datetime | None, __config__={"ser_json_temporal": "seconds"})),
    "price": (["0.5", "2.25", "7.0"], 5, lambda: model(serialized(str, float, lambda one: one and str(one)))),
    "list": (VALUES[int], 5, lambda: boxed(int, lambda one: [one])),
    "object": (VALUES[str], 5, lambda: boxed(str, lambda one: {"text": one}, "text")),
    "offset": (ZONES, 5, lambda: formatted("%d/%m/%Y %H:%M:%S %z")),
    "mail": (ZONES, 5, lambda: formatted("%a, %d %b %Y %H:%M:%S %z")),
    "compact": (ZONES, 5, lambda: formatted("%Y%m%d%H%M%S%f%z")),
    "spoken": (ZONES, 5, lambda: formatted("%A, %B %d '%y (%I:%M:%S %p) %z")),
    "moved": (VALUES[int], None, lambda: Moved),
}
"""The values of each stored form, the level from which servers index it, and its record."""


def missing(state, name):
    return [*state.users.by(name).missing()]


def put_and_find(state, key, row, value):
    state.users[key] = row
    return found(state, "value", value)


async def compare_with_a_dict(row, values, rng, client):
    site, expected = site_of(row, unique=["value"]).on(client), dict[int, Any]()
    for value in rng.sample([None, *values] * 2, 2 * len(values) + 2):
        key = rng.randrange(6)
        if value is not None and any(held == value for other, held in expected.items() if other != key):
            with pytest.raises(Duplicate):
                await site.change.aio(put, key, row(value=value))
            continue
        expected[key] = value
        holders = sorted(other for other, held in expected.items() if held == value)
        assert await site.change.aio(put_and_find, key, row(value=value), value) == holders
        assert await site.ask.aio(found, "value", value) == holders
        assert await site.ask.aio(lambda state, one: state.users.by("value").count(one), value) == len(holders)
    assert await site.ask.aio(missing, "value") == []


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("record", RECORDS)
async def test_each_written_row_is_found_by_its_value_and_refuses_a_duplicate(record, seed):
    rng = Random(seed)
    for kind, values in (VALUES | {datetime: ZONES}).items():
        await compare_with_a_dict(RECORDS[record](kind | None, rng.choice([None, *values])), values, rng, Local())


@pytest.mark.slow_after(3)
@pytest.mark.filterwarnings("ignore:`json_encoders` is deprecated")
@pytest.mark.parametrize("form", FORMS)
async def test_a_serialized_value_is_found_and_refuses_a_duplicate(form, seed):
    values, since, make = FORMS[form]
    client = Local()
    await compare_with_a_dict(make(), values, Random(seed), client)
    assert bool(client.store.keyspace.indexes.of_table) == (since is not None)


@pytest.mark.parametrize("dump", [{41: 41.0, 42: 42.0}.__getitem__, lambda one: one if one < 40 else float(one)])
def test_a_form_that_no_sample_shows_is_written_and_refuses_a_duplicate(dump, caplog):
    row = model(serialized(int, lambda one: dump(one)))  # noqa: PLW0108 - Pydantic needs a signature
    site = site_of(row, unique=["value"]).in_memory()
    for key in (41, 42, 42):
        site.change(put, key, row(value=key))
    with pytest.raises(Duplicate):
        site.change(put, 1, row(value=42))
    assert site.ask(missing, "value") == [41, 42]
    assert "stored in an unexpected form" in caplog.text


def test_a_unique_value_whose_form_depends_on_another_field_is_unique_as_stored(caplog):
    class Row(pydantic.BaseModel):
        value: int
        as_text: bool

        def model_dump(self, **options):
            return super().model_dump(**options) | ({"value": str(self.value)} if self.as_text else {})

    site = site_of(Row, unique=["value"]).in_memory()
    site.change(put, 1, Row(value=1, as_text=False))
    for _ in range(2):
        site.change(put, 2, Row(value=2, as_text=True))
    with pytest.raises(Duplicate):
        site.change(put, 3, Row(value=2, as_text=True))
    assert site.ask(missing, "value") == [2]
    assert "by('value') misses rows" in caplog.text


async def test_a_large_table_whose_model_moves_the_field_takes_writes_and_warns(caplog):
    row, client = Moved, Local()
    for key in range(ROWS_READ_MAX + 1):
        client.store.apply(kv.put(f"replicated/site/default/users/{key:020}", b'{"data":{"value":%d}}' % key))
    site = site_of(row, unique=["value"]).on(client)

    await site.change.aio(put, 20_000, row(value=-1))

    assert await site.ask.aio(lambda state: state.users[20_000].value) == -1
    assert "by('value') cannot prevent duplicates" in caplog.text


@dataclass
class Old:
    email: str
    note: str = "kept"


@dataclass
class Folded:
    email: str
    folded: str | None = None

    def __post_init__(self):
        self.folded = self.email.lower()


@attrs.define
class Converted:
    email: str

    def __attrs_post_init__(self):
        self.email = self.email.lower()


class Validated(pydantic.BaseModel, str_to_lower=True):
    email: str


def read_all(state):
    return len([*state.users.values()])


@pytest.mark.parametrize(("row", "name"), [(Folded, "folded"), (Converted, "email"), (Validated, "email")])
def test_old_rows_that_an_index_misses_are_named_and_a_command_repairs_them(row, name):
    with MemoryClient() as client:
        old, site = site_of(Old).on(client), site_of(row, unique=[name]).on(client)
        old.change(fill, {1: Old("Ann", "first"), 2: Old("ANN"), 3: Old("Bob")})
        assert site.ask(missing, name) == [1, 2, 3]
        with pytest.raises(Duplicate):
            site.change(lambda state: put(state, 4, row(email=state.users[3].email)))

        site.change(lambda state: state.users[1].email)
        assert site.ask(missing, name) == [2, 3]
        site.change(read_all)  # Saving row 2 as it is read would make a duplicate, which must not fail the command.
        assert site.ask(missing, name) == [2, 3]
        site.change(put, 2, row(email="eve"))
        site.change(read_all)

        assert site.ask(missing, name) == []
        assert old.ask(lambda state: state.users[1].note) == "first"
        with pytest.raises(Duplicate):
            site.change(put, 4, row(email="bob"))


def test_a_command_that_reads_many_missed_rows_stays_small_and_warns(caplog):
    with MemoryClient() as client:
        site_of(Old).on(client).change(fill, {number: Old(f"A{number}") for number in range(600)})
        site = site_of(Folded, unique=["folded"]).on(client)
        assert site.change(read_all) == 600
        assert site.ask(missing, "folded") == [*range(500, 600)]
    assert "by('folded') misses rows" in caplog.text


@pytest.mark.parametrize("refusal", [Refused, StoreFull])
async def test_a_command_that_only_reads_missed_rows_needs_no_write(refusal):
    class Refusing(Local):
        async def propose(self, command, *, timeout_s=None):
            raise refusal("nothing was written")

    client = Local()
    await site_of(Old).on(client).change.aio(fill, {1: Old("Ann"), 2: Old("Bob")})
    site = site_of(Folded, unique=["folded"]).on(Refusing(client.store))

    assert await asyncio.gather(*(site.change.aio(read_all) for _ in range(3))) == [2, 2, 2]
    with pytest.raises(refusal):
        await site.change.aio(lambda state: put(state, 1 + read_all(state), Folded("Cy")))


@pytest.mark.parametrize(
    ("connect", "limit"),
    [(Local, "writes"), (MemoryClient, "writes"), pytest.param(Local, "reads", marks=pytest.mark.slow)],
)
async def test_missed_rows_push_no_command_over_a_limit(connect, limit):
    def work(state, deleted):
        run = state._quorate_rows.reader()
        for number in range(deleted):
            run.delete(f"gone/{number}")
        return read_all(state)

    client = connect()
    old, site = site_of(Old).on(client), site_of(Folded, index=["folded"]).on(client)
    rows, deleted = (ROWS_READ_MAX + 1, 0) if limit == "reads" else (1, ROWS_WRITTEN_MAX)
    for first in range(0, rows, 4_000):
        await old.change.aio(fill, {key: Old("Ann") for key in range(rows)[first : first + 4_000]})

    assert await site.change.aio(work, deleted) == rows
    with pytest.raises(TooLarge):
        await site.change.aio(work, deleted + 1)


def test_an_old_row_whose_value_no_index_can_hold_is_still_read():
    @dataclass
    class Huge:
        email: str
        number: int = 0

        def __post_init__(self):
            self.number = 10**50

    with MemoryClient() as client:
        site_of(Old).on(client).change(put, 1, Old("Ann"))
        assert site_of(Huge, unique=["number"]).on(client).change(read_all) == 1


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("left_behind", [0, 30])
async def test_a_default_that_changes_at_each_start_never_crowds_out_an_index(left_behind, caplog):
    store, table, name = Local().store, "replicated/site/default/users/", f"started_{left_behind}"
    other = IndexDefinition([IndexPart("id")])
    for one in (other, *(IndexDefinition([IndexPart(name, "plain", b"%d" % start)]) for start in range(left_behind))):
        store.apply(kv.encode(kv.Put(one.key(table), one.value)))

    for start in range(29, 49):
        row = make_dataclass("Row", [(name, int, start)])
        site, twin = (site_of(row, unique=[name]).on(Local(store)) for _ in range(2))
        await asyncio.gather(*(one.change.aio(put, start, row()) for one in (site, twin)))
        assert await site.ask.aio(found, name, start) == [start]
        for one in (other, IndexDefinition([IndexPart(name, "plain", b"%d" % start)])):
            assert store.keyspace.indexes.get(one.key(table).encode())
    assert f"the default of {name} keeps changing" in caplog.text


def test_results_are_false_when_empty_and_a_test_takes_no_row():
    class Mailing(Site, name="site"):
        outbox: Queue[str]

    def check(state):
        users, index = state.users, state.users.by("email")
        assert not any([users.range(7), users.range(1, 1), users.range(limit=0), state.outbox.failed()])
        assert not any([index.find("z"), index.range("z"), index.duplicates(), index.missing()])
        for rows in (users.range(limit=2), index.range(limit=2)):
            assert all([rows, rows, iter(rows) is rows])
            assert [(key, bool(rows)) for key, _ in rows] == [(0, True), (1, False)]
        assert state.users.by("plan").duplicates().send(None) == [0, 1, 2]
        with closing(users.range()) as rows:
            assert rows
        assert (bool(rows), [*rows]) == (False, [])
        with pytest.raises(KeyError):
            state.outbox.failed().throw(KeyError())

    site = Mailing.in_memory()
    site.change(fill, people(3))
    site.ask(check)
    site.change(check)
