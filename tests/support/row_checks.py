"""Checks of rows by the shapes that this and earlier releases store, and values to try them on."""

import json
import sys
from contextlib import contextmanager
from dataclasses import make_dataclass
from enum import Enum, IntEnum
from typing import NamedTuple
from uuid import UUID

import attrs
import msgspec
import pytest
from pydantic import (
    create_model,
)
from typing_extensions import TypedDict

from commands.exports import patterns
from commands.exports.model_types import model_type
from commands.exports.row_check import RowCheck
from commands.exports.rows import Shapes
from quorate.replicated.encoding.shapes import describe
from quorate.replicated.encoding.values import to_json
from quorate.replicated.schema.coercions import coercions_of
from storage.kv.messages.layout import KeyPath

Role = IntEnum("Role", ["MEMBER", "ADMIN"])


class Colour(Enum):
    RED = "red"

    @classmethod
    def _missing_(cls, _value):
        return cls.RED


RECORDS = {
    "dataclass": lambda kind: make_dataclass("Row", [("it", kind)]),
    "attrs": lambda kind: attrs.define(type("Row", (), {"__annotations__": {"it": kind}})),
    "struct": lambda kind: msgspec.defstruct("Row", [("other", kind)], rename={"other": "it"}),
    "typed dict": lambda kind: TypedDict("Row", {"it": kind}),
    "tuple": lambda kind: NamedTuple("Row", [("it", kind)]),
    "model": lambda kind: create_model("Row", it=(kind, ...)),
}
VALUES = [
    *(None, True, 1, 3, 9, 1.0, 1.5, "", "1", "red", "Yes", "2026-03-01", "2026-03-01T14:05:00Z", "P400D"),
    *(str(UUID(int=1)), [], [1], ["1"], [1, "a"], {}, {"1": 1}, {"size": 1}, {"size": 1, "next": {"size": "1"}}),
    *({"size": 1, "next": {"size": 2}}, {"type": "Dog"}, {"type": "Cat"}, {"type": "Cat", "size": 1, "more": 1}),
]


def leeway_of_0_8(fields):
    return {mark for mark in coercions_of(fields) if not mark[2].startswith(("extra", "excluded", "named"))}


def leeway_of_0_7(fields):
    marks = {mark for mark in leeway_of_0_8(fields) if not mark[2].startswith(("schema", "engine"))}
    return {mark for mark in marks if not mark[1].endswith("~keys")}


def leeway_of_0_6(fields):
    return {mark for mark in leeway_of_0_7(fields) if not mark[2].startswith("enforces")}


def whole_check_of(*rows, key=str, leeway=coercions_of):
    versions, shapes = [{"rows": ("Table", (key, row))} for row in rows], Shapes()
    entries = [{"by": "Shop", "shape": describe("shop", one, ()), "leeway": leeway(one)} for one in versions]
    shapes.add("replicated/~shape.shop", to_json(entries))
    return RowCheck(shapes)


def check_of(*rows, **options):
    return whole_check_of(*rows, **options).of(KeyPath("shop", "default", "rows", ""))


def model_of(kind):
    return create_model("Row", it=(kind, ...))


def row_with(value):
    return json.dumps({"it": value}).encode()


@contextmanager
def command_line(*, has_pydantic):
    """Hides Pydantic from the checks if asked, and keeps that out of their caches."""
    with pytest.MonkeyPatch.context() as patch:
        for name in () if has_pydantic else ("pydantic", "pydantic_core"):
            patch.setitem(sys.modules, name, None)
        patch.setattr("commands.exports.shape_reader.model_type", model_type.__wrapped__)
        if not has_pydantic:
            patch.setattr(patterns, "_rust_matcher", patterns._rust_matcher.__wrapped__)
        yield
