"""Releases of one small program, for each kind of record.  A release is the first one's source with some edits."""

import linecache
import sys
from itertools import count
from types import ModuleType

KINDS = {
    "dataclass": "@dataclass\nclass {}:",
    "attrs": "@attrs.define\nclass {}:",
    "struct": "class {}(msgspec.Struct):",
    "pydantic": "class {}(pydantic.BaseModel):",
    "pydantic dataclass": "@pydantic.dataclasses.dataclass\nclass {}:",
    "typed dict": "class {}(TypedDict):",
    "array struct": "class {}(msgspec.Struct, array_like=True):",
    "named tuple": "class {}(NamedTuple):",
}
ARRAYS = ("array struct", "named tuple")

IMPORTS = """
from dataclasses import dataclass
from enum import Enum
from typing import *
import attrs, msgspec, pydantic
from quorate import Counter, Queue, Replicated, Table, command, query

class Base(Replicated):
    @command
    def do(self, function):
        return function(self)

    @query
    def ask(self, function):
        return function(self)
"""
FIRST = """
class State(Enum):
    OPEN = "open"
    PAID = "paid"

RECORD
    cents: int
    state: State
    phone: str = ""

class Bank(Base, name="bank"):
    accounts: Table[int, Account]
    cap: int = 0
    rates: dict[str, int] = {}
"""
NO_PHONE = {'    phone: str = ""\n': ""}
HIDES, OLD, BACK = "hides data", "cannot read old rows", "breaks a rollback"
CENTS, STATE, PHONE = "accounts.cents", "accounts.state", "accounts.phone"
MEMBER = {'"paid"': '"paid"\n    LOST = "lost"'}
ADDED = {"    cap:": "    visits: Counter\n    cap:"}
CHANGES = {
    "1 table renamed": ({"accounts": "wallets"}, {("accounts", HIDES)}),
    "2 name": ({'"bank"': '"vault"'}, {("name", HIDES)}),
    "3 plain field renamed": ({"cap": "most"}, {("cap", HIDES)}),
    "4 optional field renamed": ({"phone": "mobile"}, {(PHONE, HIDES)}),
    "5 key": ({"Table[int": "Table[str"}, {("accounts", HIDES)}),
    "6 dict to table": ({"dict[str, int] = {}": "Table[str, int]"}, {("rates", HIDES)}),
    "7 required field renamed": ({"cents": "sum"}, {(CENTS, HIDES), (CENTS, BACK), ("accounts.sum", OLD)}),
    "7 type": ({"cents: int": "cents: str"}, {(CENTS, OLD), (CENTS, BACK)}),
    "8 no default": ({"    phone": "    who: str\n    phone"}, {("accounts.who", OLD)}),
    "9 float": ({"cents: int": "cents: float"}, {(CENTS, BACK)}),
    "9 None": ({"cents: int": "cents: int | None"}, {(CENTS, BACK)}),
    "10 new member": (MEMBER, {(STATE, BACK)}),
    "11 member's value": ({'"paid"': '"settled"'}, {(STATE, OLD), (STATE, BACK)}),
    "12 field removed": (NO_PHONE, {(PHONE, HIDES)}),
}
_numbers = count()


def options(text):
    """The edit that gives the class these keyword arguments."""
    return {'name="bank"': f'name="bank", {text}'}


def release(edits=None, kind="dataclass", source=FIRST):
    """The module of a release."""
    for old, new in (edits or {}).items():
        assert old in source
        source = source.replace(old, new)
    if kind == "typed dict":
        source = source.replace('str = ""', "NotRequired[str]")
    module = ModuleType(f"release_{next(_numbers)}")
    sys.modules[module.__name__] = module
    module.SOURCE = IMPORTS + source.replace("RECORD", KINDS[kind].format("Account"))
    exec(module.SOURCE, vars(module))
    return module


def with_source(module):
    """As for a real program, the source tells a release from a restart."""
    module.__file__ = file = f"<{module.__name__}>"
    linecache.cache[file] = 0, None, module.SOURCE.splitlines(keepends=True), file
    return module
