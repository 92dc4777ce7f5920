"""Releases of one small program, for each kind of record.  A release is the first one's source with some edits."""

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
    exec(IMPORTS + source.replace("RECORD", KINDS[kind].format("Account")), vars(module))
    return module
