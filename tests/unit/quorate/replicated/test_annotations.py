"""An annotation may name an import under `TYPE_CHECKING`, unless it is the type of stored data.

A program needs no `from __future__` for that. tests/package runs this file on each Python.
"""

import sys
from functools import partial
from threading import Event
from types import ModuleType

import pytest

from quorate import consume, singleton
from quorate.testing import MemoryClient, check_shape

SOURCE = """
import functools, typing, xml
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Final
import pydantic
from quorate import Queue, Replicated, Table, command, query

if TYPE_CHECKING:
    import xml.absent
    from somewhere import Hidden

sent = []

class Model(pydantic.BaseModel):
    name: str
    log: ClassVar[Hidden]

    @classmethod
    def model_validate_json(cls, data: Hidden, *, by_name: bool = False, **options: Hidden) -> Hidden:
        return super().model_validate_json(data, by_name=by_name, **options)

class Mixin:
    other_log: typing.ClassVar[Hidden | None] = None

class Base(Replicated):
    log: ClassVar[Hidden]
    LIMIT: Final[Hidden] = 3

class Site(Base, Mixin, name="site"):
    cache: ClassVar[dict[str, Hidden]] = {}
    outbox: Queue[str]
    models: Table[int, Model] = Table(index=["name"])
    later: Table[int, Later]

    @command
    def post(self, name: Hidden) -> Hidden:
        self.outbox.append(name)
        self.models[1], self.later[1] = Model(name=name), Later(name)

    @query
    def names(self) -> list[Hidden]:
        return [self.models[1].name, self.later[1].name]

    @command
    def misspell(self) -> None:
        self.outbx = 1

class Sibling(Base, name="site"):
    @query
    def names(self) -> Hidden:
        return Site.on(self).names()

class Unstorable(Replicated, name="unstorable"):
    rows: Table[int, Hidden]

@dataclass
class Later:
    name: str

def send(name: Hidden, node: xml.absent.Node = None, size: int[str] = 0) -> Hidden:
    sent.append(name)

@functools.wraps(send)
def wrapped(*arguments: Hidden) -> Hidden:
    send(*arguments)

class Sender:
    def __init__(self, name: Hidden = None) -> None:
        sent.extend(filter(None, [name]))

    def __call__(self, name: Hidden) -> None:
        send(name)

def work(done: Hidden) -> Hidden:
    done.set()
"""
FUTURE = "from __future__ import annotations"


@pytest.fixture(params=[FUTURE, ""], ids=lambda one: one[5:15] or "lazy")
def program(request, monkeypatch):
    module = ModuleType("annotated_program")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(request.param + SOURCE, vars(module))
    return module


@pytest.fixture
def client():
    with MemoryClient() as client:
        yield client


def test_consume_takes_each_kind_of_handler(program, client):
    site, sender = program.Site.on(client), program.Sender()
    handlers = program.send, program.wrapped, partial(program.send, size=1), sender, sender.__call__, program.Sender
    for handler in handlers:
        site.post("ann")
        with consume(site.outbox, handler):
            client.drain()
    assert program.sent == ["ann"] * len(handlers)


def test_singleton_runs_its_work(program, client):
    done = Event()
    with singleton(client, "work", partial(program.work, done)):
        assert done.wait(60)


def test_the_arguments_are_still_checked(program, client):
    with pytest.raises(TypeError, match="with one item"):
        consume(program.Site.on(client).outbox, partial(program.work, None))
    with pytest.raises(TypeError, match="without arguments"):
        singleton(client, "work", program.work)


def test_a_class_needs_only_the_types_of_its_fields(program, client, tmp_path, monkeypatch):
    site = program.Site.on(client)
    site.post("ann")
    assert site.names() == program.Sibling.on(client).names() == ["ann", "ann"]
    with pytest.raises(AttributeError, match="did you mean 'outbox'"):
        site.misspell()
    monkeypatch.delenv("CI", raising=False)
    check_shape(program.Site, tmp_path / "site.json")
    with pytest.raises(TypeError, match=r"needs the types of its fields at run time.*Hidden"):
        program.Unstorable.on(client)


HIDING = """
import datetime
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Literal, NewType
import attrs, msgspec
from quorate import Replicated, Table, command, query

@dataclass
class Base:
    tags: dict[str, date]
    def dict(self): ...

@dataclass
class Row(Base):
    day: date | None = None
    date: str = ""
    type = "row"
    kind: Literal[type] = "row"

@attrs.define
class Wrapper:
    rows: list[Row]
    def list(self): ...

class Mixin:
    times: Table[str, datetime.time]
    datetime: int = 0

class Diary(Replicated, Mixin, name="diary"):
    Key = str
    MOST = 3
    days: Table[Key, date]
    wrapped: Table[str, NewType("Wrapped", Wrapper)]
    sets: Table[str, Annotated[set[int], msgspec.Meta(max_length=MOST)]]
    date: str = ""

    @command
    def set(self, table, value):
        getattr(self, table)["k"] = value

    @query
    def get(self, table):
        return getattr(self, table)["k"]

DAY = date(2026, 5, 1)
VALUES = {"days": DAY, "wrapped": Wrapper([Row({"a": DAY}, DAY, "x")]), "sets": {1}, "times": datetime.time(7)}

def local_class():
    from decimal import Decimal as price
    class Shop(Replicated, name="shop"):
        prices: Table[str, price]
        price: str = ""
    Shop.in_memory()
"""


@pytest.fixture
def hiding(monkeypatch):
    module = ModuleType("hiding_program")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(HIDING, vars(module))
    return module


def test_a_later_member_hides_no_type_of_its_name(hiding, client):
    diary = hiding.Diary.on(client)
    for table, value in hiding.VALUES.items():
        diary.set(table, value)
        assert diary.get(table) == value
    with pytest.raises(TypeError, match="length <= 3"):
        diary.set("sets", {1, 2, 3, 4})


def test_a_member_that_hides_a_local_type_gets_a_remedy(hiding):
    with pytest.raises(TypeError, match=r"Shop\.prices .* import the type under another name"):
        hiding.local_class()
