"""Finds the values that every Pydantic model would refuse, and needs no Pydantic for that.

Pydantic converts many values, and which ones depends on its version and on the model's config. So a check here fails
only if no model could take the value. For example, "5" may be an `int`, but "19,90" is never a `Decimal`. A check gets
the value as a tree, and raises ValueError with the reason if it fails.

The two `check_own_…` functions are stricter. They take only what a model itself would write, for the strict reader of
shape_reader.py. In all functions, `limits` has a field's constraints as texts, such as {"ge": "0"}.
"""

import operator
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from datetime import date
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final
from uuid import UUID

from commands.exports.patterns import any_engine_matches

_DATE: Final = re.compile(r"(\d{4}-\d\d-\d\d)(?:[Tt_ ](.+))?", re.ASCII).fullmatch
_TIME: Final = re.compile(
    r"((?:[01]\d|2[0-3]):[0-5]\d(?::[0-5]\d(?:[.,]\d+)?)?)(?:[Zz]|[-+\u2212]\d\d(?::?\d\d){0,2})?", re.ASCII
).fullmatch
_DURATION: Final = re.compile(r"[-+]?(P[\dYMWDTHS.,]*|\d+ ?d.*|\d*:.*)", re.IGNORECASE).fullmatch
_INTEGER: Final = re.compile(r"[-+]?(0[0_]*+-)?_*+\d[\d_]*(\.[0_]*)?", re.ASCII).fullmatch
_ZEROS_BEFORE_MINUS: Final = re.compile(r"^\s*\+?0[0_]*(?=-)")
"""Pydantic drops the leading zeros of an int before it looks for the sign, so "0-5" is -5."""
_SPACES: Final = " \t\n\v\f\r\x85\xa0\u1680\u2028\u2029\u202f\u205f\u3000" + "".join(map(chr, range(0x2000, 0x200B)))
"""What Pydantic strips from a text."""
_TRUTHS: Final = frozenset({"0", "1", "t", "f", "y", "n", "true", "false", "yes", "no", "on", "off"})
"""The texts that Pydantic reads as a bool."""

_BOUNDS: Final[dict[str, tuple[Callable[[Any, Any], bool], str]]] = {
    "ge": (operator.ge, ">="),
    "gt": (operator.gt, ">"),
    "le": (operator.le, "<="),
    "lt": (operator.lt, "<"),
}
_DIGITS_MAX: Final = 1_000
"""Exact arithmetic on a number with a larger exponent, such as 1e999999999, would take too long."""

Matches = Callable[[str, str], bool | None]
"""Tells whether a pattern matches a text; None if that is unknown."""


def check_scalar(kind: str, limits: Mapping[str, str], tree: Any, matches: Matches = any_engine_matches) -> None:
    """Check a value of one of the KINDS. limits: the constraints that the model enforces."""
    is_readable, expected = KINDS[kind]
    if isinstance(tree, dict | None) or not is_readable(tree):
        raise ValueError(f"Expected {expected}")
    if kind == "str" and isinstance(tree, str):
        # The config may have Pydantic strip a text first.
        if not _why_not_text(tree.strip(_SPACES), limits, matches):
            return
        if why := _why_not_text(tree, limits, matches):
            raise ValueError(why)
    elif limits and kind in ("int", "float", "Decimal"):
        number = _number(tree)
        if number is not None:
            _check_number(kind, number, limits)


def check_own_text(limits: Mapping[str, str], matches: Matches, tree: Any) -> None:
    """Check that a text with a pattern is as a usual model writes it. msgspec would match the pattern with `re`."""
    if not isinstance(tree, str):
        raise ValueError("Expected a text")
    if why := _why_not_text(tree, limits, matches):
        raise ValueError(why)


def check_own_decimal(limits: Mapping[str, str], tree: Any) -> None:
    """Check that a Decimal is as a usual model writes it. msgspec knows no constraints on Decimals, and takes NaN."""
    number = _number(tree)
    if isinstance(tree, bool) or number is None or not number.is_finite():
        raise ValueError(f"Expected {KINDS['Decimal'][1]}")
    _check_number("Decimal", number, limits)


def check_member(members: Collection[str | int], tree: Any) -> None:
    """Check a value of an enum or a Literal. "1", 1.0 and true may all stand for 1."""
    number = _number(tree)
    is_number = number is not None and not number.is_nan()
    if not any(member == tree or (is_number and member == number) for member in members):
        raise ValueError(f"Expected one of {', '.join(map(repr, members))}")


def _number(tree: Any) -> Decimal | None:
    """The number that Pydantic might read from a value; None if there is none."""
    with suppress(ArithmeticError):
        if isinstance(tree, int):
            return Decimal(tree)
        if isinstance(tree, float | str):
            return Decimal(_ZEROS_BEFORE_MINUS.sub("", str(tree)).replace("_", ""))
    return None


def _is_number(tree: Any) -> bool:
    if isinstance(tree, str):
        with suppress(ValueError):  # Only a float takes an exponent of any size.
            return float(tree.replace("_", "")) is not None
    return _number(tree) is not None


def _is_int(tree: Any) -> bool:
    if isinstance(tree, str):
        return _INTEGER(tree.strip()) is not None
    return isinstance(tree, int) or (isinstance(tree, float) and tree.is_integer())


def _is_uuid(tree: Any) -> bool:
    with suppress(ValueError):
        return isinstance(tree, str) and UUID(tree) is not None
    return False


def _is_moment(tree: Any, *, is_date: bool = False) -> bool:
    """Whether a model may read a value as a datetime, or with `is_date` as a date."""
    found = _DATE(tree) if isinstance(tree, str) else None
    if not found:
        return _is_number(tree)  # It may be a Unix time.
    try:
        date.fromisoformat(found[1])
    except ValueError:
        return False
    time = _TIME(found[2] or "00:00")
    # A date may have a time, if that is midnight to the microsecond.
    # The first 15 characters are HH:MM:SS.ffffff.
    return time is not None and not (is_date and time[1][:15].strip("0:.,"))


KINDS: Final[dict[str, tuple[Callable[[Any], bool], str]]] = {
    "int": (_is_int, "a whole number"),
    "float": (_is_number, "a number such as 1.5"),
    "Decimal": (lambda tree: isinstance(tree, list) or _is_number(tree), "a decimal number such as 19.90"),
    "bool": (lambda tree: tree.lower() in _TRUTHS if isinstance(tree, str) else tree in (0, 1), "true or false"),
    "str": (lambda tree: type(tree) in (str, int, float), "a text"),
    "UUID": (_is_uuid, "a UUID"),
    "date": (lambda tree: _is_moment(tree, is_date=True), "a date such as 2026-03-01"),
    "datetime": (_is_moment, "a date and time such as 2026-03-01T14:05:00Z"),
    "time": (lambda tree: _is_number(tree) or bool(_TIME(str(tree))), "a time such as 14:05:00"),
    "timedelta": (lambda tree: _is_number(tree) or bool(_DURATION(str(tree))), "a duration such as PT90S"),
}
"""For each type: whether a model may read a value as that, and what a message calls the type."""


def _check_number(kind: str, number: Decimal, limits: Mapping[str, str]) -> None:
    """Raise ValueError if a number surely breaks a constraint. Wherever we cannot be sure, the number passes."""
    if not number.is_finite() or abs(number.adjusted()) > _DIGITS_MAX:
        return
    for name, text in limits.items():
        limit = _number(text)
        if limit is None or not limit.is_finite():
            continue
        if name in _BOUNDS:
            holds, sign = _BOUNDS[name]
            if kind == "float":
                is_within = holds(float(number), float(limit))
            else:  # A limit such as 0.1 is a float, which Pydantic may compare with all its binary digits.
                is_within = holds(number, limit) or holds(number, Decimal(float(limit)))
            if not is_within:
                raise ValueError(f"Expected a number {sign} {text}")
        # Pydantic allows for rounding in floats, and in the quotient of Decimals with many digits.
        elif name == "multiple_of" and kind != "float" and limit:
            is_exact = kind == "int" or (len(number.as_tuple().digits) < 15 and abs(number.adjusted()) < 15)
            if is_exact and Fraction(number) % Fraction(limit):
                raise ValueError(f"Expected a multiple of {text}")


def _why_not_text(text: str, limits: Mapping[str, str], matches: Matches) -> str:
    """Which constraint a text breaks; "" if none. A pattern that cannot be checked counts as matched."""
    if len(text) < int(limits.get("min_length", 0)):
        return f"Expected a text of length >= {limits['min_length']}"
    if len(text) > int(limits.get("max_length", len(text))):
        return f"Expected a text of length <= {limits['max_length']}"
    if "pattern" in limits and matches(limits["pattern"], text) is False:
        return f"Expected a text that matches {limits['pattern']!r}"
    return ""
