"""The check of a row agrees with real Pydantic models, whether or not the command line has Pydantic."""

import re
import tracemalloc
from collections.abc import Sequence
from contextlib import suppress
from datetime import date
from decimal import Decimal
from enum import Enum, IntFlag
from fractions import Fraction
from ipaddress import IPv4Address, IPv6Network
from pathlib import Path
from random import Random
from typing import Annotated, Literal

import pydantic
import pytest
from pydantic import AwareDatetime, BeforeValidator, Field, HttpUrl, SkipValidation, UrlConstraints, create_model
from pydantic_core import SchemaError

from commands.exports.rows import ExportRow
from quorate.replicated.schema.coercions import coercions_of
from tests.support.row_checks import (
    RECORDS,
    VALUES,
    Colour,
    Role,
    check_of,
    command_line,
    leeway_of_0_7,
    model_of,
    row_with,
    whole_check_of,
)

Size = Enum("Size", {"SMALL": "s"})
Rights = IntFlag("Rights", ["READ", "WRITE"])
SETUPS = [(has_pydantic, leeway) for has_pydantic in (True, False) for leeway in (coercions_of, leeway_of_0_7)]
EXACT = [
    *(AwareDatetime, pydantic.NaiveDatetime, HttpUrl, pydantic.PostgresDsn, pydantic.IPvAnyAddress, pydantic.ByteSize),
    *(IPv4Address, IPv6Network, Path, HttpUrl | None, list[HttpUrl], dict[str, AwareDatetime]),
    *(dict[key, int] for key in (Size, Role, Literal["s"], HttpUrl, bool, float, Decimal, date, int)),
    dict[Annotated[str, Field(pattern="^s$")], int],
]
OTHERS = [
    *(Fraction, pydantic.PastDate, pydantic.FutureDatetime, pydantic.SecretStr, HttpUrl | int, IPv4Address | HttpUrl),
    *(dict[key, int] for key in (Colour, Rights, int | Size, bytes, Annotated[Size, BeforeValidator(lambda _: "s")])),
    Annotated[HttpUrl, UrlConstraints(allowed_schemes=["http", "https", "postgres"])],
    Annotated[HttpUrl, Field(max_length=5)],
    Annotated[HttpUrl, BeforeValidator(lambda _: "http://a.example")],
    Annotated[list[AwareDatetime], BeforeValidator(lambda _: [])],
]
TEXTS = [
    *("s", "1", "3", "1.5", "true", "1/3", "5 KiB", "01/03/2026", "2026-03-01", "2026-03-01T14:05:00", "::/0"),
    *("2999-03-01 14:05+01:00", "http://a.example", "postgres://a.example/b", "192.0.2.1", " 192.0.2.1", "192.0.2.256"),
]


def reads(model, value):
    with suppress(ValueError, TypeError):
        return model.model_validate_json(row_with(value)) is not None
    return False


def verdicts(model, values, has_pydantic=True, leeway=coercions_of):
    found = []
    with command_line(has_pydantic=has_pydantic):
        check = check_of(model, leeway=leeway)
        for value in values:
            check.unchecked.clear()
            if misfit := check.misfit("a", row_with(value)):
                found.append("doubted" if misfit.doubt else "refused")
            else:
                found.append("unchecked" if check.unchecked else "taken")
    return found


@pytest.mark.slow_after(3)
@pytest.mark.filterwarnings("ignore:.*__int__.*bool:DeprecationWarning")  # Pydantic reads True as an IPv6Network.
@pytest.mark.parametrize("kind", [*EXACT, *OTHERS], ids=lambda one: str(one)[-30:].partition("0x")[0])
def test_no_readable_value_is_refused_and_no_unreadable_one_passes_in_silence(kind):
    values = [*VALUES, *(value for one in TEXTS for value in (one, [one], {one: 1}, {"a": one}))]
    for config in ({}, {"str_strip_whitespace": True, "coerce_numbers_to_str": True}):
        model = create_model("Row", it=(kind, ...), __config__=config)
        for setup in SETUPS:
            for value, verdict in zip(values, verdicts(model, values, *setup), strict=True):
                assert verdict != ("refused" if reads(model, value) else "taken"), (value, setup, config)
    if kind in EXACT:
        typos = ["soon", ["soon"], {"soon": 1}, {"a": "soon"}]
        assert {*verdicts(model, [one for one in typos if not reads(model, one)])} == {"refused"}
        rows = [model.model_validate_json(row_with(one)) for one in values if reads(model, one)]
        assert {*verdicts(model, [row.model_dump(mode="json")["it"] for row in rows])} == {"taken"}


@pytest.mark.parametrize("kind", [pydantic.EmailStr, pydantic.NameEmail])
def test_random_email_addresses_are_judged_as_the_model_judges_them(kind):
    rng, model, texts = Random(0), model_of(kind), []
    pieces = [*["ab", "c", "1"] * 6, *".-_+' Aé@<\n", "--", "xn--", "a" * 62]
    for _ in range(1_000):
        name, user, host = ("".join(rng.choices(pieces, k=rng.randint(1, 3))) for _ in range(3))
        address = f"{user}@{host}" + rng.choice([".com", ".co.uk", ".org", ".test", ".local", ".1", ".", ""])
        texts.append(rng.choice([address, address, f"{name} <{address}>", f"{name} <{address}"]))
    for text, verdict in zip(texts, verdicts(model, texts), strict=True):
        assert (verdict == "taken") == reads(model, text), text


def test_only_unusual_email_addresses_get_the_slow_check(monkeypatch):
    asked = []
    monkeypatch.setattr("commands.exports.model_types._check", lambda _, text: asked.append(text))
    verdicts(model_of(pydantic.EmailStr), ["Ann.Lee+shop@mail-1.example.com", "zoë@example.com"])
    assert asked == ["zoë@example.com"]


def random_pattern(rng, depth=2):
    usual = [*"aab1 -.é", r"\d", r"\w", r"\s", r"\W", r"\.", "[ab]", "[^a]", "[a-c1-]", r"[\w.-]", r"[^\s@]"]
    odd = [r"\b", r"\<", r"\pL", "[[:alpha:]]", "[a&&b]", "[a-c--b]", "(?i)", "(?=a)", "[(?=]", "[]a]", "^", "$", r"\z"]
    parts = []
    for _ in range(rng.randint(1, 3)):
        if depth and rng.random() < 0.25:
            parts.append(f"({'|'.join(random_pattern(rng, depth - 1) for _ in range(rng.randint(1, 2)))})")
        else:
            parts.append(rng.choice(usual if rng.random() < 0.9 else odd))
        repeats = ["", "", "*", "+", "?", "+?", "{2}", "{0,2}", "{1,}"]
        parts.append(rng.choice(repeats if rng.random() < 0.93 else ["{1, 2}", "{2}+", "*+", "{,2}"]))
    return "".join(parts)


@pytest.mark.slow_after(1)
@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("seed", range(4))
def test_random_patterns_are_matched_as_the_model_matches_them(seed):
    rng, engine = Random(seed), ("rust-regex", "python-re")[seed % 2]
    for _ in range(60):
        pattern = rng.choice(("^{}$", "^{}$", "^{}", "{}", "{}$|^b")).format(random_pattern(rng))
        try:
            model = create_model("Row", it=(str, Field(pattern=pattern)), __config__={"regex_engine": engine})
        except SchemaError, re.error:
            continue
        texts = ["".join(rng.choices("aaaaabb11 -.Aé²\n\x1c", k=rng.randrange(5))) for _ in range(30)]
        for setup in SETUPS:
            for text, verdict in zip(texts, verdicts(model, texts, *setup), strict=True):
                if reads(model, text):
                    assert verdict != "refused", (pattern, text, setup)
                elif (engine, *setup) != ("python-re", True, leeway_of_0_7):  # That shape does not name its engine.
                    assert verdict != "taken", (pattern, text, setup)
                if (engine, *setup) == ("rust-regex", True, coercions_of) and text == text.strip():
                    assert verdict in ("taken", "refused"), (pattern, text)


@pytest.mark.parametrize("setup", SETUPS)
def test_a_pattern_that_makes_re_backtrack_is_checked(setup):
    kind, texts = Annotated[str, Field(pattern=r"^(\w+\s?)*$")], ["word" * 5_000, "word" * 5_000 + "!"]
    assert verdicts(model_of(kind), texts, *setup) == ["taken", "refused"]
    assert verdicts(RECORDS["dataclass"](kind), texts, *setup) == ["taken", "doubted"]


@pytest.mark.parametrize("has_pydantic", [True, False])
def test_a_wrong_time_is_refused_unless_validation_is_skipped(has_pydantic):
    assert verdicts(model_of(AwareDatetime), ["01/03/2026"], has_pydantic) == ["refused"]
    for kind in (AwareDatetime, int):
        assert verdicts(model_of(SkipValidation[kind]), ["01/03/2026"], has_pydantic) == ["doubted"]


def test_a_validator_of_another_release_excuses_a_value():
    converting = model_of(Annotated[HttpUrl, BeforeValidator(lambda host: f"http://{host}")])
    assert check_of(converting, model_of(HttpUrl)).misfit("a", row_with("a.example")).doubt


def test_an_export_gives_a_row_as_text_for_its_pattern_only_if_the_shape_names_the_engine():
    model = model_of(Annotated[str, Field(pattern=r"^[A-Za-z]+\b$")])
    rows = [ExportRow("replicated/shop/default/rows/a", row_with(text)) for text in ("Ann", "Ann!")]
    assert [*map(whole_check_of(model).is_unreadable, rows)] == [False, True]
    assert [*map(whole_check_of(model, leeway=leeway_of_0_7).is_unreadable, rows)] == [False, False]


def test_the_notes_of_a_deeply_nested_field_take_little_memory():
    model = model_of(Sequence[Sequence[Sequence[float | int]]])
    tracemalloc.start()
    try:
        coercions_of({"rows": ("Table", (str, model))})
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("pattern", ["(?i)^[a-z]+$", "^(?P<initial>[A-Z])n+$", "(?i)^x|^a[^a]N$"])
def test_a_pattern_that_ignores_case_or_names_a_group_is_checked(pattern, setup):
    model = model_of(Annotated[str, Field(pattern=pattern)])
    assert verdicts(model, ["Ann", "Ann!"], *setup) == ["taken", "refused"]
