"""The check of an import agrees with the class, which it does not have."""

import json
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum, Flag, IntEnum
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID

import attrs
import msgspec
import pytest
from annotated_types import Ge
from pydantic import BaseModel, BeforeValidator, RootModel, create_model, model_validator
from typing_extensions import TypedDict

from commands.exports.row_check import RowCheck
from commands.exports.rows import KeyPath, Shapes
from quorate.replicated.encoding.leeway import leeway_of
from quorate.replicated.encoding.shapes import describe
from quorate.replicated.encoding.values import ValueCodec, to_json

Role = IntEnum("Role", ["MEMBER", "ADMIN"])
Rights = Flag("Rights", ["READ", "WRITE"])


class Colour(Enum):
    RED = "red"

    @classmethod
    def _missing_(cls, _value):
        return cls.RED


@dataclass
class Tree:
    size: int
    next: "Tree | None" = None


class Chain(BaseModel):
    size: int
    next: "Chain | None" = None


class Cat(msgspec.Struct, tag=True, forbid_unknown_fields=True):
    size: int


class Dog(msgspec.Struct, tag=True):
    pass


class Wrapped(BaseModel):
    size: int

    @model_validator(mode="before")
    @classmethod
    def wrap(cls, _data):
        return {"size": 1}


RECORDS = {
    "dataclass": lambda kind: make_dataclass("Row", [("it", kind)]),
    "attrs": lambda kind: attrs.define(type("Row", (), {"__annotations__": {"it": kind}})),
    "struct": lambda kind: msgspec.defstruct("Row", [("other", kind)], rename={"other": "it"}),
    "typed dict": lambda kind: TypedDict("Row", {"it": kind}),
    "tuple": lambda kind: NamedTuple("Row", [("it", kind)]),
    "model": lambda kind: create_model("Row", it=(kind, ...)),
}
PLAIN = [
    *(int, float, bool, str, bytes, Decimal, UUID, date, datetime, timedelta, Any, int | None, int | str, Role, Tree),
    *(Literal["red"], list[int], set[int], tuple[int, str], dict[int, int], Annotated[int, msgspec.Meta(ge=2)]),
    Annotated[int, Ge(2)],
]
OPEN = [Rights, Colour, Chain, Wrapped, RootModel[int], Annotated[int, BeforeValidator(lambda _: 1)]]
VALUES = [
    *(None, True, 1, 3, 9, 1.0, 1.5, "", "1", "red", "Yes", "2026-03-01", "2026-03-01T14:05:00Z", "P400D"),
    *(str(UUID(int=1)), [], [1], ["1"], [1, "a"], {}, {"1": 1}, {"size": 1}, {"size": 1, "next": {"size": "1"}}),
    *({"size": 1, "next": {"size": 2}}, {"type": "Dog"}, {"type": "Cat"}, {"type": "Cat", "size": 1, "more": 1}),
]


def check_of(*rows, key=str, has_leeway=True):
    versions, shapes = [{"rows": ("Table", (key, row))} for row in rows], Shapes()
    entries = [
        {"by": "Shop", "shape": describe("shop", one, ()), "leeway": leeway_of(one) if has_leeway else None}
        for one in versions
    ]
    shapes.add("replicated/~shape.shop", to_json(entries))
    return RowCheck(shapes).of(KeyPath("shop", "default", "rows", ""))


@pytest.mark.parametrize("record", RECORDS)
def test_no_readable_row_is_refused_and_no_unreadable_one_passes_in_silence(record):
    for kind in (*PLAIN, *OPEN, Tree | Chain | str | date if record == "model" else Cat | Dog):
        row = RECORDS[record](kind)
        codec, check = ValueCodec(row, "rows"), check_of(row)
        for tree in ([], {}, *([one] if record == "tuple" else {"it": one} for one in VALUES)):
            misfit = check.misfit("a", raw := json.dumps(tree).encode())
            try:
                value = codec.decode(raw, "a")
            except TypeError:
                assert misfit, (kind, raw)
                assert not misfit.doubt or kind in OPEN or record == "model", (kind, raw, misfit)
            else:
                assert not misfit or misfit.doubt, (kind, raw, misfit)
                is_limited = "ge=2" in str(kind)  # Each library ignores the other's constraints.
                assert is_limited or not check.misfit("a", to_json(value)), (kind, raw)


def test_a_validator_excuses_only_its_own_field():
    check = check_of(create_model("Row", tags=(Annotated[list[str], BeforeValidator(str.split)], []), cents=(int, ...)))
    assert check.misfit("a", b'{"tags":"a b","cents":"950"}').doubt
    for raw in (b'{"tags":"a b"}', b'{"tags":"a b","cents":""}', b'{"cents":null}'):
        why, doubt = check.misfit("a", raw)
        assert ("cents" in why, doubt) == (True, "")


def test_a_row_of_an_earlier_release_or_under_a_shape_without_leeway_is_only_doubted():
    assert check_of(str, int).misfit("a", b'"950"').doubt
    assert not check_of(str, int).misfit("a", b"null").doubt
    assert check_of(int, has_leeway=False).misfit("a", b"null").doubt


@pytest.mark.parametrize("key", [int, UUID, date, datetime, Role, tuple[str, int]])
def test_a_wrong_key_is_refused_with_a_right_one_as_example(key):
    why, doubt = (check := check_of(int, key=key)).misfit("21", b"1")
    assert (doubt, check.misfit(why.split()[-1], b"1")) == ("", None)


def test_a_model_reads_every_digit_of_a_decimal():
    row = create_model("Row", prices=(list[Decimal], ...), kg=(float, ...))
    raw = check_of(row).with_exact_decimals(b'{"prices":[19.90,0.1234567890123456789,2.5],"kg":1.50}')
    assert [*map(str, ValueCodec(row, "").decode(raw, "").prices)] == ["19.90", "0.1234567890123456789", "2.5"]
    assert raw.endswith(b',2.5],"kg":1.50}')
