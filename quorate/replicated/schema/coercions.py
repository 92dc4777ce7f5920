"""Finds where a class accepts more than its shape says. The notes that say so are a stored format.

`quorate import` checks rows against a class's shape, because it does not have the class. But a shape that says `int`
does not prove that "7" is unreadable: Pydantic converts it, and a validator may take anything. So a class stores notes
beside its shape, in the field `leeway` of its entry in the registry. With them, the import can tell a row that surely
fails from one that may be converted.

A note has a field of the class, a location in it, and how the value there is read. For example, `("users", "home",
"lax")` says that Pydantic reads each field called `home` in the rows of `users`. Here, a location has only the last
name of a path, so a note holds for all records in those rows that have a field of that name. The constants below list
the kinds of notes.

`coercions_of` finds the notes in two walks. `_of_type` walks msgspec's description of a type. That ends at a Pydantic
model, so `_of_schema` goes on in the model's core schema, the tree of dicts by which Pydantic validates a value. Both
yield the last two parts of each note.
"""

from collections.abc import Iterator, Mapping
from enum import Enum, Flag
from hashlib import sha256
from typing import Any, Final, TypeAlias, get_origin

import msgspec.inspect

from quorate.replicated.encoding.shapes import Renames, ShapeBuilder

CoercionNote: TypeAlias = tuple[str, str, str]
"""A field of the class, a location in it, and how that is read.

The location is KEY for a table's key, ROW for the whole row, or the stored name of a record's field at any depth.
"""
KEY: Final = "~key"
ROW: Final = ""
KEYS: Final = "~keys"
"""A suffix for a location in a Pydantic model. "prices~keys" stands for the keys of the dicts in `prices`."""

CONVERTED: Final = "converted"
"""The program's own code sees the value first, and may take anything."""
LAX: Final = "lax"
"""Pydantic reads it, and takes "7" for 7."""
FLAG: Final = "flag"
"""The value is an `enum.Flag`, so any combination of its members is valid too."""
LIMITED: Final = "limited"
"""msgspec enforces the value's constraints, such as `max_length`.

The shape alone does not show that, because it also lists constraints that nothing enforces.
"""
RUST_ENGINE: Final = "engine:rust-regex"
PYTHON_ENGINE: Final = "engine:python-re"
"""Some model in the row matches patterns with this engine. The location of both notes is ROW."""
SCHEMA: Final = "schema:"
"""Begins a digest from `schema_note`. An entry of Quorate 0.7.0 has no such notes, no engines, and no KEYS."""
EXTRA_ALLOWED: Final = "extra:allowed"
EXTRA_UNREAD: Final = "extra:unread"
"""Whether Pydantic reads the keys of a JSON object that are not fields of its record.

These and the next notes are new in 0.9.0.
"""
EXCLUDED: Final = "excluded:"
"""Precedes the name of a field that the model reads but never writes, so that its shape lacks the field."""
OWN_NAME: Final = "named:"
"""Precedes the name in Python of a field that `stored_as=` renames."""
OWN_DEFAULTS: Final = "own-defaults"
"""Some record in the row may give a missing field another value than its recorded default. The location is ROW."""

_IGNORED_KEYS: Final = ("ref", "schema_ref", "metadata", "serialization", "default", "fields", "microseconds_precision")
"""The keys of a core schema that `schema_note` leaves out. Editing this list changes the stored digests."""
_LIMITS: Final = ("ge", "gt", "le", "lt", "min_length", "max_length", "multiple_of", "pattern", "tz")
"""The names of the constraints. msgspec has them as attributes of a type, and Pydantic as keys of a core schema."""
_PLAIN_SCHEMAS: Final = frozenset(
    {"any", "none", "bool", "int", "float", "decimal", "str", "bytes", "uuid", "literal", "enum"}
    | {"date", "time", "datetime", "timedelta", "list", "set", "frozenset", "tuple", "dict", "union", "tagged-union"}
    | {"model", "model-fields", "default", "nullable", "function-after", "definitions", "definition-ref"}
)
"""The kinds of core schema in which none of the program's code sees a value before Pydantic has checked its type."""
_KINDS_OF_SCHEMAS: Final = {"decimal": "Decimal", "frozenset": "set", "tuple": "list"}
"""What a shape calls these kinds of core schema. All other kinds have the same name in both."""


def enforced(kind: str, limit: str, value: str) -> str:
    """The note for a constraint that Pydantic checks before any validator can change the value.

    An example is "enforces str max_length=80". Quorate 0.6.0 writes no such notes, but keeps those that it finds.
    """
    return f"enforces {kind} {limit}={value}"


def schema_note(schema: Mapping[str, Any]) -> str:
    """A digest of how Pydantic validates a value.

    The name `HttpUrl` in a shape does not prove that an import can check the field as an `HttpUrl`. The program may
    have added a validator, or have its own class of that name. Then the digest differs from that of a plain `HttpUrl`.
    """
    return SCHEMA + sha256(_outline(schema).encode()).hexdigest()[:12]


def schema_notes(schema: Any) -> set[str]:
    """The digests that a field with this core schema gets. The import compares those of a plain type with the notes."""
    return {how for _, how in _of_schema(schema, ROW, {}) if how.startswith(SCHEMA)}


def _outline(part: Any) -> str:
    """Write a core schema as a text that is the same in each process, so that its digest is too.

    So we sort all items, and write a function or a class by its name instead of its address. The fields of a record are
    left out, because they have notes of their own.
    """
    # An inner outline must not go through `repr`, because escaping its quotes again would double it at each level.
    if isinstance(part, dict):
        items = (f"{str(name)!r}:{_outline(item)}" for name, item in part.items() if name not in _IGNORED_KEYS)
        return "{" + ",".join(sorted(items)) + "}"
    if isinstance(part, list):
        return "[" + ",".join(sorted(map(_outline, part))) + "]"
    if isinstance(part, str | int):
        return repr(part)
    return repr([getattr(part, name, "") for name in ("__module__", "__qualname__")])


def _converted(location: str, schema: Mapping[str, Any] | None = None) -> list[tuple[str, str]]:
    """Return the notes for a location where any value may pass, with the digest of the schema that reads it."""
    return [(location, CONVERTED), (location, schema_note(schema or {}))]


def coercions_of(fields: Mapping[str, tuple[str, tuple[Any, ...]]], renames: Renames = ()) -> set[CoercionNote]:
    """Return the notes of a class. fields: the kind and annotations of each, as in {"users": ("Table", (int, User))}.

    renames: the records whose fields `stored_as=` renames, each with the stored name of each such field.
    """
    notes: set[CoercionNote] = set()
    for field, (_, types) in fields.items():
        # The last annotation is that of the rows. Only a table has another one before it, which is that of its keys.
        for location, annotation in zip((ROW, KEY), reversed(types), strict=False):
            notes.update((field, *note) for note in _of_annotation(annotation, location))
        if _has_own_defaults(field, types[-1]):
            notes.add((field, ROW, OWN_DEFAULTS))
    if renames:
        notes |= _under_stored_names(notes, renames)
        notes.update(_of_renames(fields, renames))
    return notes


def _under_stored_names(notes: set[CoercionNote], renames: Renames) -> set[CoercionNote]:
    """Repeat the notes of each renamed field under its stored name, because the walks know only its name in Python.

    The original notes must stay, because another record in the same rows may have a field of that name.
    """
    pairs = [(own + end, stored + end) for _, names in renames for own, stored in names.items() for end in ("", KEYS)]
    return {(field, stored, how) for field, location, how in notes for own, stored in pairs if own == location}


def _has_own_defaults(field: str, annotation: Any) -> bool:
    """Whether any record in a type may replace a default. We run a `ShapeBuilder` only because it lists the records."""
    builder = ShapeBuilder()
    builder.type_of(annotation, field)
    return any(_may_replace_defaults(get_origin(record) or record) for record, _ in builder.names)


def _may_replace_defaults(cls: Any) -> bool:
    """Whether a record's own code can give a missing field another value than its default."""
    if hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__"):
        return True
    # Apart from Pydantic's models, that leaves only the converters of attrs.
    if not (hasattr(cls, "model_fields") and hasattr(cls, "__pydantic_decorators__")):
        return any(attribute.converter for attribute in getattr(cls, "__attrs_attrs__", ()))
    hooks = cls.__pydantic_decorators__
    if hooks.model_validators or hooks.root_validators or hooks.model_serializers or hooks.field_serializers:
        return True
    if cls.__pydantic_post_init__ or cls.__pydantic_custom_init__ or cls.model_config.get("validate_default"):
        return True
    # A field with a default counts if a validator sees that default, if the field is read under another name, or if the
    # default is bytes. Pydantic stores bytes as text, while the recorded default is in base64.
    return any(
        field.validate_default
        or field.validation_alias not in (None, name)
        or (type(field.default) is bytes and field.default)
        for name, field in cls.model_fields.items()
        if not field.is_required()
    )


def _of_renames(fields: Mapping[str, tuple[str, tuple[Any, ...]]], renames: Renames) -> Iterator[CoercionNote]:
    for field, (_, types) in fields.items():
        builder = ShapeBuilder()
        builder.type_of(types[-1], field)
        records = [annotation for annotation, _ in builder.names]
        for record, names in renames:
            if record in records:
                yield from ((field, stored, OWN_NAME + own) for own, stored in names.items())


def _of_annotation(annotation: Any, location: str) -> Iterator[tuple[str, str]]:
    """The notes for an annotation. If we cannot walk it to its end, we have to assume that it accepts anything."""
    try:
        yield from _of_type(msgspec.inspect.type_info(annotation), location, set())
    except TypeError, NameError, LookupError, RecursionError:
        yield from _converted(location)


def _of_type(info: Any, location: str, seen: set[int]) -> Iterator[tuple[str, str]]:
    """The notes in msgspec's description of a type. seen: the ids of the visited records, as one may hold itself."""
    if any(getattr(info, name, None) is not None for name in _LIMITS):
        yield location, LIMITED
    if isinstance(info, msgspec.inspect.EnumType):
        yield from _of_enum(info.cls, location)
    elif isinstance(info, msgspec.inspect.CustomType) and hasattr(info.cls, "model_validate_json"):
        model: Any = info.cls
        # A model that overrides this method can do anything with a row before Pydantic sees it.
        is_usual = model.model_validate_json.__module__.startswith("pydantic.")
        yield from [(location, LAX)] if is_usual else _converted(location)
        yield from _of_schema(model.__pydantic_core_schema__, location, {})
    elif hasattr(info, "fields") and id(info) not in seen:  # This is a record that msgspec reads itself.
        seen.add(id(info))
        for field in info.fields:
            yield from _of_type(field.type, field.encode_name, seen)
    # These attributes hold the inner types of an `Annotated`, a collection or a union, which share its location.
    parts = [getattr(info, name, None) for name in ("type", "item_type", "key_type", "value_type")]
    for part in filter(None, (*parts, *getattr(info, "types", ()), *getattr(info, "item_types", ()))):
        yield from _of_type(part, location, seen)


def _of_enum(cls: Any, location: str) -> Iterator[tuple[str, str]]:
    if issubclass(cls, Flag):
        yield location, FLAG
    # `_missing_` is the hook by which an enum turns an unknown value into a member.
    if any("_missing_" in vars(base) for base in cls.__mro__ if base is not Enum):
        yield from _converted(location)


def _of_schema(schema: Any, location: str, known: dict[Any, Any]) -> Iterator[tuple[str, str]]:
    """Yield the notes for a core schema, and for all schemas inside it.

    known: the schemas that others can refer to, by their `ref`. The same dict also has a key `(ref, location)` for each
        reference that we have followed, so that the walk ends for a model that contains itself.
    """
    kind = schema["type"]
    known |= {definition["ref"]: definition for definition in schema.get("definitions", ())}
    yield from _of_constraints(schema, location)
    yield from _of_other_members(schema, location)
    if _may_take_anything(schema):
        yield from _converted(location, schema)
    # Pydantic's own types, such as `AwareDatetime` and `EmailStr`, get a digest by which the import recognises them.
    elif kind == "datetime" or (kind == "function-after" and _is_of_pydantic(schema["function"]["function"])):
        yield location, schema_note(schema)
    elif "keys_schema" in schema:  # This is a dict.
        yield location + KEYS, LAX
        yield from _of_schema(schema["keys_schema"], location + KEYS, known)
    elif kind == "enum":
        yield from _of_enum(schema["cls"], location)
    elif kind == "model-fields":
        for name, field in schema["fields"].items():
            yield from _of_schema(field["schema"], name, known)
    elif kind == "definition-ref" and (schema["schema_ref"], location) not in known:
        known[schema["schema_ref"], location] = None
        yield from _of_schema(known[schema["schema_ref"]], location, known)
    for inner in _inner_schemas(schema):
        yield from _of_schema(inner, location, known)


def _may_take_anything(schema: Any) -> bool:
    """Whether a value of any type may pass a core schema."""
    is_seen_by_program = schema["type"] not in _PLAIN_SCHEMAS or bool(schema.get("custom_init"))
    replaces_errors = "on_error" in schema  # A wrong value then gives the default.
    skips_validation = schema["type"] == "any" and "serialization" in schema  # `SkipValidation` makes such a schema.
    return is_seen_by_program or replaces_errors or skips_validation


def _inner_schemas(schema: Any) -> Iterator[Any]:
    """Yield the schemas inside one that describe the same location, such as a list's items or a union's choices."""
    for name in ("schema", "items_schema", "values_schema", "choices"):
        inner = schema.get(name, [])
        if name == "choices" and schema["type"] == "tagged-union":
            yield from inner.values()  # These choices are a dict by their tags.
        elif isinstance(inner, list):
            yield from inner
        else:
            yield inner


def _of_constraints(schema: Any, location: str) -> Iterator[tuple[str, str]]:
    """The notes on a schema's own constraints, and on the engine for its patterns, since the two engines differ."""
    kind = schema["type"]
    for limit in _LIMITS:
        value = schema.get(limit)
        if isinstance(value, int | float | str):
            yield location, enforced(_KINDS_OF_SCHEMAS.get(kind, kind), limit, str(value))
    if kind == "model" or "regex_engine" in schema:
        # A model names its engine in its `config`, and a text names it directly.
        is_python = schema.get("config", schema).get("regex_engine") == "python-re"
        yield ROW, PYTHON_ENGINE if is_python else RUST_ENGINE


def _of_other_members(schema: Any, location: str) -> Iterator[tuple[str, str]]:
    """The notes on the members of a JSON object that a record may read, although its shape does not list them."""
    if schema["type"] in ("model", "dataclass", "typed-dict") and not schema.get("root_model"):
        extra = schema.get("extra_behavior") or schema.get("config", {}).get("extra_fields_behavior")
        yield location, EXTRA_ALLOWED if extra == "allow" else EXTRA_UNREAD
    elif schema["type"] == "model-fields":
        for name, field in schema["fields"].items():
            if field.get("serialization_exclude"):
                yield location, EXCLUDED + name


def _is_of_pydantic(validator: Any) -> bool:
    """Whether a validator belongs to a type such as `EmailStr` or `ByteSize`."""
    return getattr(validator, "__module__", "") in ("pydantic.networks", "pydantic.types")
