"""Finds the defaults in records: dataclasses, Pydantic models, msgspec Structs, attrs classes and named tuples.

Each of those libraries keeps its defaults in another way. If the rows of `users` have `role: str = "user"` and `token:
UUID = field(default_factory=uuid4)`, `defaults_in_records` yields the value "user" for the location "users.role", and
the factory `uuid4` for "users.token".
"""

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, get_origin

import attrs
import msgspec

from quorate.replicated.encoding.pydantic_defaults import is_field_info
from quorate.replicated.encoding.shapes import Renames, ShapeBuilder
from quorate.replicated.encoding.values import field_names
from transport.util.annotations import signature_of


class FieldDefault(NamedTuple):
    """The default of one field. Its `value` counts only if it has no `factory`."""

    name: str
    value: Any
    factory: Callable[[], Any] | None


def defaults_in_records(described: ShapeBuilder, renames: Renames) -> Iterator[FieldDefault]:
    """Yield the defaults in all records of a class, each under its location.

    described: has the class of each record, with the record's name and fields in the shape.
    renames: each record that `stored_as=` applies to, with the stored names of its renamed fields.
    """
    for annotation, name in described.names:
        keys = stored_keys(described, renames, annotation, name)
        for attribute, default, factory in _defaults_of(class_of(annotation)):
            if attribute in keys:
                yield FieldDefault(f"{name}.{keys[attribute]}", default, factory)


def stored_keys(described: ShapeBuilder, renames: Renames, annotation: Any, name: str) -> dict[str, str]:
    """Return the key in the shape for each field of the record that the shape calls `name`, by its name in Python."""
    cls, record = class_of(annotation), described.records[name]
    fields = msgspec.structs.fields(cls) if issubclass(cls, msgspec.Struct) else ()
    encoded_names = {field.name: field.encode_name for field in fields}
    stored_names = next((names for renamed, names in renames if renamed == annotation), {})
    keys = {}
    for attribute in field_names(cls) or getattr(cls, "_fields", None) or (*stored_names, *record.fields):
        # Three things can stand between a field's name in Python and its key in the shape: a Struct may rename it,
        # `stored_as=` may rename that, and a record that is stored as an array has only the field's position.
        encoded = encoded_names.get(attribute, attribute)
        keys[attribute] = record.key_of(stored_names.get(encoded, encoded))
    # A field that Pydantic excludes is never stored, and so is not in the shape.
    return {attribute: key for attribute, key in keys.items() if key in record.fields}


def _defaults_of(cls: Any) -> Iterator[FieldDefault]:
    """Yield the defaults of one class of records, each under its name in Python."""
    # A dataclass of Pydantic has no `model_fields`, and has its real defaults in `__pydantic_fields__`. We read those
    # through `vars`, because a plain dataclass that derives from it would inherit them, without its own new fields.
    pydantic_fields = getattr(cls, "model_fields", None) or vars(cls).get("__pydantic_fields__")
    if pydantic_fields:
        for name, info in pydantic_fields.items():
            if not info.is_required():
                yield FieldDefault(name, info.default, info.default_factory)
    elif issubclass(cls, msgspec.Struct):
        for info in msgspec.structs.fields(cls):
            if not info.required:
                factory = None if info.default_factory is msgspec.NODEFAULT else info.default_factory
                yield FieldDefault(info.name, info.default, factory)
    elif attrs.has(cls):
        for attribute in attrs.fields(cls):
            if attribute.default is not attrs.NOTHING:
                yield FieldDefault(attribute.name, attribute.default, getattr(attribute.default, "factory", None))
    elif dataclasses.is_dataclass(cls):
        yield from _defaults_of_dataclass(cls)
    else:  # This is a NamedTuple, or a TypedDict, which has no defaults.
        yield from (FieldDefault(name, default, None) for name, default in getattr(cls, "_field_defaults", {}).items())


def _defaults_of_dataclass(cls: Any) -> Iterator[FieldDefault]:
    for field in dataclasses.fields(cls):
        info: Any = field.default
        if is_field_info(info):  # This is a `pydantic.Field(...)`, which holds the real default.
            if not info.is_required():
                yield FieldDefault(field.name, info.default, info.default_factory)
        elif field.default_factory is not dataclasses.MISSING:
            yield FieldDefault(field.name, field.default, field.default_factory)
        elif field.default is not dataclasses.MISSING:
            yield FieldDefault(field.name, field.default, None)


def class_of(annotation: Any) -> Any:
    """The class of a record, without its type arguments."""
    return get_origin(annotation) or annotation


def takes_other_fields(factory: Callable[..., Any]) -> bool:
    """Whether a factory needs an argument, as in Pydantic's `default_factory=lambda data: data["name"]`."""
    try:
        parameters = signature_of(factory).parameters.values()
    except TypeError, ValueError:  # Some built-in functions have no signature.
        return False
    return any(
        parameter.default is parameter.empty
        and parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
        for parameter in parameters
    )
