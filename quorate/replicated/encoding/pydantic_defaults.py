"""Gives a decoded dataclass the defaults that it declares with `pydantic.Field(...)`.

msgspec decodes every dataclass outside a Pydantic model, even one of Pydantic's own. If a row lacks the field
`tags: list[str] = Field(default_factory=list)`, msgspec takes the `FieldInfo` object for its value. With `Field([])`,
all such rows share one list.

We cannot correct the class, because Pydantic needs those objects for its subclasses. So we correct the decoded records.
"""

import dataclasses
import sys
from collections.abc import Callable, Hashable, Iterable
from functools import lru_cache
from typing import Any, get_origin

import msgspec
import msgspec.inspect as described


def pydantic_defaults_in(annotation: Any) -> list[Any] | None:
    """The declared defaults in a type that need `fill_pydantic_defaults`, or None if we cannot tell."""
    if "pydantic.fields" not in sys.modules:
        return []
    # The description is a graph of structs and tuples, with a cycle if the type is recursive.
    try:
        parts: list[Any] = [described.type_info(annotation)]
    except TypeError, NameError, LookupError, RecursionError:  # msgspec cannot describe every type that it decodes.
        return None
    seen: set[int] = set()
    found: list[Any] = []
    while parts:
        part = parts.pop()
        if isinstance(part, tuple):
            parts += part
        elif isinstance(part, described.Type | described.Field) and id(part) not in seen:
            seen.add(id(part))
            parts += msgspec.structs.astuple(part)
            if isinstance(part, described.DataclassType):
                names = dict(_fields_of(get_origin(part.cls) or part.cls))
                found += (field.default for field in part.fields if field.name in names)
    return found


def fill_pydantic_defaults(records: Iterable[Any], can_store: Callable[[Any, str, Any], bool]) -> bool:
    """Set the fields that the JSON of these records has lacked, and return whether there were any.

    can_store: tells whether a class can store a value in a field. A default that it cannot store, as in
    `name: str = Field(None)`, is not set, because every command that reads the row would then fail at its end.
    """
    has_filled = False
    for record in records:
        kind: Any = type(record)
        for name, info in _fields_of(kind):
            value = getattr(record, name, None)
            if is_field_info(value) or (value is info.default and not isinstance(value, Hashable)):
                default = _default_for(record, name, info)
                is_left_out = hasattr(record, "__dict__") and name not in record.__dict__
                if is_left_out and not can_store(kind, name, default):
                    continue
                object.__setattr__(record, name, default)  # The record may be frozen.
                has_filled = True
    return has_filled


def depends_on_fields(holder: Any) -> bool:
    """Whether a record or a collection may have used a wrong default while it was decoded, in a hook or in a hash."""
    has_hook = hasattr(holder, "__post_init__") or hasattr(holder, "__attrs_post_init__")
    return has_hook or isinstance(holder, set | frozenset)


def _default_for(record: Any, name: str, info: Any) -> Any:
    if info.is_required():
        raise msgspec.ValidationError(f"{type(record).__name__} is missing required field `{name}`")
    if getattr(info, "default_factory_takes_validated_data", False):
        names = [field.name for field in dataclasses.fields(record)]
        return info.default_factory({earlier: getattr(record, earlier) for earlier in names[: names.index(name)]})
    return info.get_default(call_default_factory=True)


@lru_cache(maxsize=1024)
def _fields_of(kind: Any) -> list[tuple[str, Any]]:
    """The name and the `FieldInfo` of each field whose default msgspec may get wrong."""
    if not dataclasses.is_dataclass(kind):
        return []
    # Pydantic's own account of a field includes what `Annotated` says. A standard dataclass has no such account.
    merged = vars(kind).get("__pydantic_fields__", {})
    infos = ((field, merged.get(field.name, field.default)) for field in dataclasses.fields(kind))
    return [
        (field.name, info)
        for field, info in infos
        if is_field_info(info) and (is_field_info(field.default) or not isinstance(info.default, Hashable))
    ]


def is_field_info(value: Any) -> bool:
    """Whether a value is what `pydantic.Field(...)` returns. This does not import Pydantic."""
    return isinstance(value, getattr(sys.modules.get("pydantic.fields"), "FieldInfo", ()))
