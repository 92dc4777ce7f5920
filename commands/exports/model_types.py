"""Has Pydantic check the types that only it can read, such as `HttpUrl`. A shape has just the name of such a type.

`model_type` looks the name up in Pydantic, and returns a function that checks a value. The name alone proves nothing,
because a program may have added a validator or have its own class of that name. So it also returns digests of how
Pydantic validates the type (`notes`). shape_reader.py refuses a value only if the class has stored the same digests,
and otherwise just warns.
"""

import ipaddress
import re
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from commands.exports.model_values import check_scalar
from quorate.replicated.schema.coercions import schema_note, schema_notes

TIME_ZONES: Final = {"AwareDatetime": "aware", "NaiveDatetime": "naive"}
_OF_THE_CLOCK: Final = ("PastDate", "FutureDate", "PastDatetime", "FutureDatetime")
"""The types whose check depends on the present time."""
_OF_PYDANTIC: Final = (*TIME_ZONES, *_OF_THE_CLOCK, "ByteSize", "SecretStr", "SecretBytes")
"""The types of Pydantic that we check, beside those in `pydantic.networks`.

Others are left out, because they may act on a value. `ImportString`, for example, would import a module.
"""
_OF_PYTHON: Final = {"Path": Path} | {name: cls for name, cls in vars(ipaddress).items() if name.startswith("IPv")}
_LOOSEST_CONFIG: Final[Any] = {
    "str_strip_whitespace": True,
    "coerce_numbers_to_str": True,
    "val_temporal_unit": "milliseconds",
}
"""We do not know the model's config, so a lenient check also takes what passes with these settings."""
_ORDINARY_EMAIL: Final = re.compile(
    r"""
    (?P<name> \w+ (?:[ ]\w+)* [ ]< )?
    [\w+'-]+ (?:\.[\w+'-]+)*
    @ (?P<domain> (?:[a-z0-9]+[.-])* [a-z0-9]+ \. [a-z]{2,} )
    (?(name)>)
    """,
    re.ASCII | re.VERBOSE,
).fullmatch
_ORDINARY_EMAIL_CHARS_MAX: Final = 64
"""No part of so short an address can be over its own limit."""


class ModelType(NamedTuple):
    """The check of a type, which raises ValueError, and the notes of a field that has exactly this type."""

    check: Callable[[Any], None]
    notes: set[str]


@cache
def model_type(name: str, *, is_lenient: bool = True) -> ModelType | None:
    """Look a type up by its name. Returns None if it is unknown, or needs a package that is not installed.

    is_lenient: the check also takes a value that passes only with _LOOSEST_CONFIG.
    """
    try:
        from pydantic import TypeAdapter, networks, types

        known = getattr(types, name, None) if name in _OF_PYDANTIC else _OF_PYTHON.get(name)
        if name in networks.__all__:
            known = getattr(networks, name)
        if not isinstance(known, type):
            return None
        adapters: list[Any] = [TypeAdapter(known)]
        if is_lenient:
            adapters.append(TypeAdapter(known, config=_LOOSEST_CONFIG))
    except ImportError:
        # Without Pydantic, we can still check that these two types hold a datetime.
        if name not in TIME_ZONES:
            return None
        note = schema_note({"type": "datetime", "tz_constraint": TIME_ZONES[name]})
        return ModelType(partial(check_scalar, "datetime", {}), {note})
    check: Callable[[Any], None] = partial(_check, adapters)
    if name in ("EmailStr", "NameEmail"):
        reserved = tuple(f".{domain}" for domain in import_module("email_validator").SPECIAL_USE_DOMAIN_NAMES)
        check = partial(_check_email, check, reserved)
    # A date may move into the past between an export and its import. So such types get no notes, and a value that fails
    # leads only to a warning.
    return ModelType(check, set() if name in _OF_THE_CLOCK else schema_notes(adapters[0].core_schema))


def _check_email(full_check: Callable[[Any], None], reserved: tuple[str, ...], tree: Any) -> None:
    """Ask Pydantic only about an unusual address, because its check takes longer than the rest of a row's export.

    reserved: the endings of domains that look ordinary, but that Pydantic may refuse, such as ".invalid".
    """
    found = isinstance(tree, str) and len(tree) <= _ORDINARY_EMAIL_CHARS_MAX and _ORDINARY_EMAIL(tree)
    if not found or f".{found['domain']}".endswith(reserved):
        full_check(tree)


def _check(adapters: list[Any], tree: Any) -> None:
    errors: list[Any] = []
    for adapter in adapters:
        try:
            adapter.validate_json(msgspec.json.encode(tree))
        except (ValueError, ArithmeticError) as error:
            errors.append(error)
        else:
            return
    # The whole error would quote the value, which may be a secret.
    raise ValueError(errors[0].errors()[0]["msg"] if hasattr(errors[0], "errors") else str(errors[0]))
