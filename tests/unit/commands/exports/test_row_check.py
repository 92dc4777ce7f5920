"""The check of an import agrees with the class, which it does not have."""

import json
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import pytest
from annotated_types import Ge
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    RootModel,
    StringConstraints,
    create_model,
    model_validator,
)

from commands.exports.rows import ExportRow
from quorate.replicated.encoding.values import ValueCodec, to_json
from tests.support.row_checks import (
    RECORDS,
    VALUES,
    Colour,
    Role,
    check_of,
    leeway_of_0_6,
    model_of,
    row_with,
    whole_check_of,
)

Rights = Flag("Rights", ["READ", "WRITE"])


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


PLAIN = [
    *(int, float, bool, str, bytes, Decimal, UUID, date, datetime, timedelta, Any, int | None, int | str, Role, Tree),
    *(Literal["red"], list[int], set[int], tuple[int, str], dict[int, int], Annotated[int, msgspec.Meta(ge=2)]),
    Annotated[int, Ge(2)],
]
OPEN = [Rights, Colour, Chain, Wrapped, RootModel[int], Annotated[int, BeforeValidator(lambda _: 1)]]


@pytest.mark.slow_after(1)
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


LIMITED = Annotated[int, Field(ge=0, lt=100, multiple_of=5)]
TYPOS = [
    # A type in a model, values that the model reads, and values that no model reads.
    (Decimal, ["19.90", 19.9, " 19.90 ", "1_000", "1e3"], ["19,90", "19.90 EUR", "$5", "1.2.3", "", None]),
    (Decimal | None, [None, "5"], ["19,90"]),
    (int, ["5", " +5 ", "5.00", "1_000", "0-5", 5.0, True], ["5.5", 5.5, "1,000", "5 kg", "0x10", "10-12", [5]]),
    (float, ["1.5", "1e999", "-inf", "NaN", True], ["1,5", "1.5kg", "information"]),
    (bool, ["Yes", "off", 1, 0.0], [2, "2", "maybe"]),
    (UUID, [UUID(int=7).hex, UUID(int=7).urn], ["x" * 36, str(UUID(int=7)) + "0"]),
    (date, ["2026-03-01T00:00:00Z", 86_400, "86400"], ["01.03.2026", "2026-02-30", "2026-3-1", "2026-03-01T14:05"]),
    (datetime, ["2026-03-01", "2026-03-01 14:05", "2026-03-01_14:05:00,5+0100"], ["2026-03-01T25:00", "3/1/26 14:05"]),
    (time, ["14:05", 60], ["14.05 h", "2:05 pm", "24:30"]),
    (timedelta, [90, "00:01:30", "1 day, 00:00:00", "3d", "P1W"], ["90 minutes", "1,5"]),
    (Role, [1, "1", 1.0], [9, "9", "ADMIN"]),
    (list[Decimal], [["1", 2]], [["1", "19,90"]]),
    (dict[str, date], [{"a": 0}], [{"a": "1 March"}]),
    (LIMITED, [0, "95"], [-5, "-5", 100, 7]),
    (Annotated[LIMITED | None, Field(description="")], [None, "5"], [-5]),
    (Annotated[Decimal, Field(gt=0, le=99.9, multiple_of=0.05)], ["0.05", "99.9"], ["0", "-1.50", 100, "0.03"]),
    (Annotated[float, Field(gt=0.1)], ["0.2"], [0.1, "0.1"]),
    (Annotated[str, Field(min_length=1, max_length=3)], ["é€😀"], ["", "abcd"]),
    (Annotated[str, StringConstraints(strip_whitespace=True, max_length=3)], [" abc "], [" abcd "]),
    (Annotated[str, Field(pattern=r"^\w+-\d$")], ["a-1", "हिंदी-1"], ["a-b", "a 1"]),
    (Annotated[str, Field(pattern=r"^\p{L}+$")], ["é"], []),
    (Annotated[list[LIMITED], Field(min_length=1, max_length=2)], [["5"]], [[], [5, 5, 5], [7]]),
    (Annotated[set[int], Field(min_length=1, max_length=1)], [[5, 5]], [[]]),
    (Annotated[int, Field(ge=0), AfterValidator(abs)], [5], [-5]),
    (Annotated[int, AfterValidator(abs), Field(ge=0)], [-5], []),
    (Annotated[int, msgspec.Meta(ge=0)], [-5], []),
]


@pytest.mark.parametrize(("kind", "readable", "unreadable"), TYPOS, ids=lambda one: str(one)[:30])
def test_a_model_gets_what_it_converts_and_nothing_that_it_cannot_read(kind, readable, unreadable):
    codec, check = ValueCodec(model_of(kind), "rows"), check_of(model_of(kind))
    for raw in map(row_with, readable):
        codec.decode(raw, "a")
        assert not (misfit := check.misfit("a", raw)) or misfit.doubt, raw
    for raw in map(row_with, unreadable):
        with pytest.raises(TypeError):
            codec.decode(raw, "a")
        why, doubt = check.misfit("a", raw)
        assert ("$.it" in why, doubt) == (True, ""), raw


def test_a_shape_of_0_6_proves_wrong_types_but_no_broken_constraints():
    """An export marks both rows, since the class may have added its constraints by the time of the import."""
    row = model_of(Annotated[Decimal, Field(ge=0)])
    check, whole = check_of(row, leeway=leeway_of_0_6), whole_check_of(row, leeway=leeway_of_0_6)
    assert [check.misfit("a", row_with(one)).doubt for one in ("19,90", "-1")] == ["", "the class may convert it"]
    rows = [ExportRow("replicated/shop/default/rows/a", row_with(one)) for one in ("19,90", "-1", "1")]
    assert [*map(whole.is_unreadable, rows)] == [True, True, False]


def test_a_validator_excuses_only_its_own_field():
    check = check_of(create_model("Row", tags=(Annotated[list[str], BeforeValidator(str.split)], []), cents=(int, ...)))
    assert check.misfit("a", b'{"tags":"a b","cents":"950"}').doubt
    for raw in (b'{"tags":"a b"}', b'{"tags":"a b","cents":""}', b'{"cents":null}'):
        why, doubt = check.misfit("a", raw)
        assert ("cents" in why, doubt) == (True, "")


def test_a_row_of_an_earlier_release_or_under_a_shape_without_leeway_is_only_doubted():
    assert check_of(str, int).misfit("a", b'"950"').doubt
    assert not check_of(str, int).misfit("a", b"null").doubt
    assert check_of(int, leeway=lambda _: None).misfit("a", b"null").doubt


@pytest.mark.parametrize("key", [int, UUID, date, datetime, Role, tuple[str, int]])
def test_a_wrong_key_is_refused_with_a_right_one_as_example(key):
    why, doubt = (check := check_of(int, key=key)).misfit("21", b"1")
    assert (doubt, check.misfit(why.split()[-1], b"1")) == ("", None)


def test_a_model_reads_every_digit_of_a_decimal():
    row = create_model("Row", prices=(list[Decimal], ...), kg=(float, ...))
    raw = check_of(row).with_exact_decimals(b'{"prices":[19.90,0.1234567890123456789,2.5],"kg":1.50}')
    assert [*map(str, ValueCodec(row, "").decode(raw, "").prices)] == ["19.90", "0.1234567890123456789", "2.5"]
    assert raw.endswith(b',2.5],"kg":1.50}')


@pytest.mark.parametrize(("kind", "member"), [(Literal[True], True), (Enum("Rate", {"LOW": 0.5}), 0.5)])
def test_a_value_outside_a_choice_of_bools_or_floats_gets_a_warning(kind, member):
    check = check_of(model_of(kind))
    assert check.misfit("a", row_with(member)) is None
    for wrong in (False, 0.25, "seven", [member]):
        assert check.misfit("a", row_with(wrong)).doubt
