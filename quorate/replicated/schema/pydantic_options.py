"""Finds the options by which Pydantic may refuse or change a value, and that a shape does not have.

`price: Decimal = Field(decimal_places=2)` gives the field `price` the option "decimal_places=2". An option of the whole
model, such as "val_json_bytes=base64", counts for each of its fields. The texts are a stored format.
"""

import re
from collections.abc import Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, Final

from quorate.replicated.encoding.shapes import LIMITS

_SCALAR: Final = str | int | float | Decimal | date | time | timedelta | re.Pattern
_IGNORED: Final = frozenset(
    {"type", "ref", "name", "title", "model_name", "cls_name", "dataclass_name", "field_name", "sub_type", "root_model"}
    | {"serialization", "metadata", "computed_fields", "default", "default_factory_takes_data", "copy_default"}
    | {
        "definitions",
        "schema_ref",
        "expected",
        "members",
        "microseconds_precision",
        "post_init",
        "hide_input_in_errors",
    }
    | {"validation_alias", "serialization_alias", "serialization_exclude", "validate_by_alias", "validate_by_name"}
    | {"serialize_by_alias", "loc_by_alias", "from_attributes", "frozen", "init", "kw_only", "slots", "required"}
    | {"custom_error_type", "custom_error_message", "variadic_item_index"}
)
"""The keys of a core schema that only describe its structure, or have no effect on how a row is read. Any other key
counts, so that a new option of Pydantic cannot go unnoticed."""


def options_of(cls: Any) -> set[tuple[Any, str, str]]:
    """Return the options in a model at any depth, each with the class of its record and with its field, or else ""."""
    schema = getattr(cls, "__pydantic_core_schema__", {})
    definitions = {definition["ref"]: definition for definition in schema.get("definitions", ())}
    followed: set[tuple[str, Any, str]] = set()  # A type may refer to itself.
    found: set[tuple[Any, str, str]] = set()
    waiting: list[tuple[Any, Any, str]] = [({**schema}, cls, "")]
    while waiting:
        node, record, field = waiting.pop()
        if isinstance(node, list | tuple):
            waiting += ((item, record, field) for item in node)
        if not isinstance(node, dict):
            continue
        if node.get("type") in ("model", "dataclass", "typed-dict"):
            record, field = node.get("cls"), ""
        elif node.get("type") == "dataclass-field":
            field = node["name"]
        for key, value in node.items():
            if key == "fields" and isinstance(value, dict):
                waiting += ((inner, record, name) for name, inner in value.items())
            elif key == "schema_ref" and (value, record, field) not in followed:
                followed.add((value, record, field))
                waiting.append((definitions.get(value), record, field))
            elif key not in _IGNORED:
                found.update((record, field, option) for option in _options_in(key, value))
                waiting.append((value, record, field))
    return found


def _options_in(key: Any, value: Any) -> Iterator[str]:
    """Yield the option that one item of a core schema stands for, if any."""
    is_in_shape = key in LIMITS and isinstance(value, int | float | str)
    is_default = value is False or (key, value) in (("val_json_bytes", "utf8"), ("extra_fields_behavior", "ignore"))
    if encoder := getattr(getattr(value, "__self__", None), "encoder", None):  # This is a type such as `Base64Bytes`.
        yield f"encoder={getattr(encoder, '__name__', '')}"
    elif key == "allowed_schemes":
        yield f"{key}={sorted(value)}"
    elif isinstance(value, _SCALAR) and not (is_in_shape or is_default):
        yield f"{key}={value}"


def aliases_of(cls: Any, attribute: str) -> list[str]:
    """The other names under which Pydantic would look for a field. Quorate reads only the field's own name."""
    alias = getattr(getattr(cls, "__pydantic_fields__", {}).get(attribute), "validation_alias", None)
    choices = getattr(alias, "choices", [alias] if alias else [])
    return [str(getattr(choice, "path", [choice])[0]) for choice in choices]
