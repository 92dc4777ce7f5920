"""The shape of a class: what its stored data looks like.  Its JSON is a stored format, in files and in the store.

A class with `users: Table[int, User]`, where a `User` has `name: str` and `age: int = 0`, has this shape:

    fields:  {"users": Type("Table", of=(Type("int"), Type("record", name="users")))}
    records: {"users": RecordShape({"age": Type("int"), "name": Type("str")}, required=("name",))}

schema/ compares the shapes of two releases, and the shell's commands use them to understand rows without the program's
code.

A shape has nothing that is not stored, such as the names of Python's classes, the order of named fields, or the values
of defaults. We cannot use msgspec's own description, because it does not look into a Pydantic model, and refuses some
unions that such a model may have.

An enum or a `Literal` is a "union" of "member" types, each of which has its value's JSON as its `name`. `ShapeBuilder`
makes a shape by walking the annotations, and the functions after it list the fields of each kind of record.
"""

import dataclasses
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from enum import Enum
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints

import attrs
import msgspec
from msgspec import Struct
from msgspec.structs import replace

from quorate.replicated.encoding.values import field_names, real_class, to_json
from transport.util.annotations import signature_of

LIMITS: Final = ("ge", "gt", "le", "lt", "min_length", "max_length", "multiple_of", "pattern", "tz")
"""The constraints on a value.  msgspec and Pydantic have the same names for them."""
_QUALIFIERS: Final = ("Final", "Required", "NotRequired", "ReadOnly")
"""These wrap a type without changing what is stored."""
_KINDS: Final[dict[Any, str]] = {NoneType: "None", Any: "any", object: "any", msgspec.Raw: "any", bytearray: "bytes"}
"""The classes whose kind is not their own name."""
_PARTS: Final = {"Table": 2, "Queue": 1, "Topic": 1, "Counter": 1, "value": 1, "dict": 2, "list": 1, "set": 1}
"""How many inner types each of these kinds has. "value" is the kind of a plain field of the class."""

Renames = Collection[tuple[Any, Mapping[str, str]]]
"""The annotations of records, each with the stored names of its renamed fields."""


class Type(Struct, frozen=True, omit_defaults=True):
    """A field of the class, or a value in it."""

    kind: str
    """A key of _PARTS, "tuple", "union", "member", "record", "any", or the name of a class such as "int"."""
    of: tuple[Type, ...] = ()
    """The inner types. For a field of the class, the last one is the type of its rows or of its value."""
    name: str = ""
    """A record's key in `Shape.records`, or the JSON of a member of an enum or a Literal."""
    limits: dict[str, str] = {}
    """The constraints, such as {"max_length": "5"}."""

    def __post_init__(self) -> None:
        # A shape may come from a file or from the store, so we check what the code that uses it relies on.
        if len(self.of) != _PARTS.get(self.kind, len(self.of)):
            raise ValueError(f"the inner types of a {self.kind} are missing")

    def __str__(self) -> str:
        if self.kind in ("union", "value"):
            return " | ".join(map(str, self.of))
        if self.kind == "member":
            return self.name
        details = [*map(str, self.of), *(f"{name}={limit}" for name, limit in sorted(self.limits.items()))]
        return f"{self.kind}[{', '.join(details)}]" if details else self.kind

    def options(self) -> tuple[Type, ...]:
        """The members of a union, or else the type itself."""
        return self.of if self.kind == "union" else (self,)

    def item_types(self, step: str) -> tuple[Type, ...]:
        """The type of a collection's item at a key or an index, in a tuple. That is empty if there is no such item."""
        if self.kind == "tuple" and step.isdigit():
            return self.of[int(step) : int(step) + 1]
        return self.of[-1:]

    def record_names(self) -> Iterator[str]:
        """The names of the records in this type, without those inside other records."""
        if self.kind == "record":
            yield self.name
        for part in self.of:
            yield from part.record_names()


ANY: Final = Type("any")


class RecordShape(Struct, frozen=True, omit_defaults=True):
    """The fields of a record, by their stored names.  One that is stored as an array has "0", "1" and so on."""

    fields: dict[str, Type]
    required: tuple[str, ...] = ()
    positions: tuple[str, ...] | None = None
    """The names in Python of an array's fields. Only they show that two fields have been swapped."""
    forbids_unknown: bool = False
    """Whether reading fails if the JSON has a field that the record does not declare."""

    def tags(self) -> dict[str, str]:
        """The fields that have only one value, which tells the records of a union apart."""
        return {name: kind.name for name, kind in self.fields.items() if kind.kind == "member"}

    def key_of(self, name: str) -> str:
        """The key in `fields` for a step of a path. In an array, that is the position of the field with this name."""
        if self.positions and name in self.positions:
            return str(self.positions.index(name))
        return name


class Shape(Struct, frozen=True, omit_defaults=True):
    """The fields of a class by their stored names, and the records that they hold.

    A type refers to a record by its name, so that a record can hold itself. That name is the first path that leads to
    the record, such as "users.address".
    """

    name: str
    fields: dict[str, Type]
    records: dict[str, RecordShape] = {}
    dropped: tuple[str, ...] = ()
    """The paths that the class lists in `dropped=`."""

    def __post_init__(self) -> None:
        for fields in (self.fields, *(record.fields for record in self.records.values())):
            missing = {name for kind in fields.values() for name in kind.record_names()} - self.records.keys()
            if missing:
                raise ValueError(f"the record {min(missing)!r} is missing")

    def holders(self, path: str) -> list[str]:
        """The names of the records that a path ends in: for "users.address.zip", those at "users.address".

        A union has several. A path without a dot has none, because it names a field of the class.
        """
        first, *steps = path.split(".")
        if not steps:
            return []
        found = [*self.fields.get(first, ANY).record_names()]
        for step in steps[:-1]:
            records = [self.records[name] for name in found]
            types = [record.fields.get(record.key_of(step), ANY) for record in records]
            found = [name for kind in types for name in kind.record_names()]
        return found

    def records_in(self, types: Iterable[Type]) -> set[str]:
        """The records in some types, at any depth."""
        found, waiting = set[str](), [*types]
        while waiting:
            for name in {*waiting.pop().record_names()} - found:
                found.add(name)
                waiting += self.records[name].fields.values()
        return found

    def dropped_in(self, field: str) -> set[tuple[str, str]]:
        """What is dropped within a field of the class, as pairs of a record's name and the name of its field."""
        paths = [path for path in self.dropped if path.startswith(field + ".")]
        return {(record, path.rpartition(".")[2]) for path in paths for record in self.holders(path)}


def describe(
    name: str, fields: Mapping[str, tuple[str, tuple[Any, ...]]], dropped: Iterable[str], renames: Renames = ()
) -> Shape:
    """The shape of a class. Raises NameError for a type that is not defined yet.

    fields: the kind and the annotations of each field, as in {"users": ("Table", (int, User))}.
    """
    return ShapeBuilder(renames).shape(name, fields, dropped)


def substitute(annotation: Any, arguments: Mapping[Any, Any]) -> Any:
    """An annotation with types in place of its type variables."""
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation)
    variables = getattr(annotation, "__parameters__", ()) if get_origin(annotation) else ()
    return annotation[tuple(arguments.get(variable, variable) for variable in variables)] if variables else annotation


class ShapeBuilder:
    """Turns annotations into types, and collects their records."""

    def __init__(self, renames: Renames = ()) -> None:
        self._renames = renames
        self.records: dict[str, RecordShape] = {}
        self.names: list[tuple[Any, str]] = []
        """Each record's annotation with its name in the shape. It is no dict, because an annotation need not be
        hashable."""
        self.members: dict[str, set[tuple[str, str]]] = {}
        """The name and the JSON of the members of the enums at each path. The names are no part of the shape, but the
        check of a new release compares them too."""
        self.recursive_aliases: list[Type] = []
        """The types that have "any" where they contain themselves. `stored_as=` cannot rename a field inside these."""
        self.json_texts: list[Type] = []
        """The types that Pydantic's `Json` stores as text. `stored_as=` cannot rename a field inside these either."""
        self._open_aliases: list[Any] = []
        """The aliases that are being described right now, since the innermost record began."""
        self._repeated_aliases: list[Any] = []
        """The aliases that have turned up inside themselves."""

    def shape(self, name: str, fields: Mapping[str, tuple[str, tuple[Any, ...]]], dropped: Iterable[str]) -> Shape:
        """See `describe`."""
        types = {
            field: Type(kind, tuple(self.type_of(annotation, field) for annotation in annotations))
            for field, (kind, annotations) in sorted(fields.items())
        }
        return Shape(name, types, self.records, tuple(sorted(set(dropped))))

    def type_of(self, annotation: Any, path: str) -> Type:
        """The type for an annotation. A new record in it is named after the path."""
        origin, arguments = get_origin(annotation) or annotation, get_args(annotation)
        if origin is Annotated:
            inner = self.type_of(arguments[0], path)
            if any(map(_is_pydantic_json, arguments[1:])):
                self.json_texts.append(inner)
            return _limited(inner, arguments[1:])
        if origin in (Union, UnionType):
            # Python caches annotations, so the order of a union can depend on the order of imports.
            return _union(
                self.type_of(option, path) for option in sorted(arguments, key=str) if option is not msgspec.UnsetType
            )
        if origin is Literal:
            return _union(map(_member, arguments))
        if origin is None or isinstance(origin, type):  # The annotation `None` stands for NoneType.
            return self._class(annotation, real_class(origin or NoneType), path)
        if hasattr(origin, "__value__"):  # This is an alias from a `type` statement.
            bound = dict(zip(origin.__type_params__, arguments, strict=False))
            return self._alias(origin, substitute(origin.__value__, bound), path)
        if arguments and getattr(origin, "_name", "") in _QUALIFIERS:
            return self.type_of(arguments[0], path)
        # What is left is a NewType, which is stored as its base, a type variable, for which we take its bound, or
        # something that we do not know.
        base = getattr(origin, "__supertype__", None) or getattr(origin, "__bound__", None) or Any
        return self.type_of(base, path)

    def _class(self, annotation: Any, cls: Any, path: str) -> Type:
        """Return the type for a class. `annotation` is that class with its type arguments, such as `list[int]`."""
        if issubclass(cls, Enum):
            self.members.setdefault(path, set()).update(
                (name, _member(member).name) for name, member in cls.__members__.items()
            )
            return _union(map(_member, cls.__members__.values()))
        if getattr(cls, "__pydantic_root_model__", False):
            return self._alias(cls, _model_fields(cls)["root"].annotation, path)
        is_typed_dict, is_named_tuple = hasattr(cls, "__required_keys__"), hasattr(cls, "_field_defaults")
        if field_names(cls) is not None or is_typed_dict or is_named_tuple:
            return Type("record", name=self._record(annotation, cls, path))
        if cls in _KINDS or issubclass(cls, str | bytes) or not issubclass(cls, Collection):
            return Type(_KINDS.get(cls, cls.__name__))  # The class has no inner types, like int or UUID.
        # What is left is a collection. Only a tuple of fixed length is a "tuple", and `tuple[int, ...]` is a "list".
        parts = tuple(self.type_of(argument, path) for argument in get_args(annotation) if argument is not ...)
        if issubclass(cls, Mapping):  # ANY fills in for the arguments that a bare `dict` or `list` lacks.
            return Type("dict", (*parts, ANY, ANY)[:2])
        if cls is tuple and parts and ... not in get_args(annotation):
            return Type("tuple", parts)
        return Type("set" if issubclass(cls, Set) else "list", (*parts, ANY)[:1])

    def _alias(self, alias: Any, meaning: Any, path: str) -> Type:
        """Return the type that an alias or a RootModel stands for.

        Unlike a record, it has no name in the shape by which it could refer to itself. So it is "any" where it recurs.
        """
        if alias in self._open_aliases:
            self._repeated_aliases.append(alias)
            return ANY
        self._open_aliases.append(alias)
        found = self.type_of(meaning, path)
        self._open_aliases.pop()
        if alias in self._repeated_aliases:
            self.recursive_aliases.append(found)
        return found

    def _record(self, annotation: Any, cls: Any, path: str) -> str:
        """Add a record to `records` unless it is there, and return its name.

        The name is noted before the fields are described, so that a record which holds itself finds it.
        """
        for known, name in self.names:
            if known == annotation:
                return name
        name = path
        while any(name == taken for _, taken in self.names):
            name += "+"  # A union has several records at one path.
        self.names.append((annotation, name))

        # The fields go by their stored names, or by their positions in a NamedTuple or an `array_like` Struct.
        fields = _model_fields(cls) if hasattr(cls, "model_fields") else _fields(annotation, cls)
        for renamed, stored_names in self._renames:
            if renamed == annotation:
                fields = {stored_names.get(key, key): field for key, field in fields.items()}
        config = getattr(cls, "__struct_config__", None)  # Only a msgspec Struct has one.
        positions = None
        if issubclass(cls, tuple) or (config and config.array_like):
            positions = tuple(fields)
            fields = {str(position): field for position, field in enumerate(fields.values())}
        forbids_unknown = (
            issubclass(cls, tuple)
            or bool(config and config.forbid_unknown_fields)
            or getattr(cls, "model_config", {}).get("extra") == "forbid"
        )

        # An alias that recurs through this record need not become "any", because the record's name ends that recursion.
        outer_aliases = self._open_aliases
        self._open_aliases = []
        types = {key: self.type_of(fields[key].annotation, f"{name}.{key}") for key in sorted(fields)}
        self._open_aliases = outer_aliases
        required = tuple(key for key in sorted(fields) if fields[key].is_required)
        self.records[name] = RecordShape(types, required, positions, forbids_unknown)
        return name


class _DeclaredField(NamedTuple):
    annotation: Any
    is_required: bool


def _is_pydantic_json(metadata: Any) -> bool:
    cls = metadata if isinstance(metadata, type) else type(metadata)
    return (cls.__module__, cls.__name__) == ("pydantic.types", "Json")


def _model_fields(model: Any) -> dict[str, _DeclaredField]:
    if not model.__pydantic_complete__:
        model.model_rebuild()
    # Pydantic has split the constraints off, so we put them back. `Annotated` needs at least one note, hence the None.
    return {
        name: _DeclaredField(Annotated[(field.annotation, None, *field.metadata)], field.is_required())
        for name, field in model.model_fields.items()
        if not field.exclude
    }


def _fields(annotation: Any, cls: Any) -> dict[str, _DeclaredField]:
    """The stored fields of any other record."""
    if issubclass(cls, Struct):
        config: Any = cls.__struct_config__
        fields = {}
        # A Struct's tag is stored like a field with one possible value. It is required only if the Struct is stored as
        # an array, because msgspec can read an object without its tag.
        if config.tag is not None:
            fields[config.tag_field] = _DeclaredField(Literal[config.tag], config.array_like)
        for field in msgspec.structs.fields(annotation):
            fields[field.encode_name] = _DeclaredField(field.type, field.required)
        return fields
    hints = _hints(annotation)
    if attrs.has(cls):
        required = {field.name: field.default is attrs.NOTHING for field in attrs.fields(cls)}
    elif dataclasses.is_dataclass(cls):
        required = {
            field.name: field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING
            for field in dataclasses.fields(cls)
        }
    elif hasattr(cls, "_field_defaults"):  # This is a NamedTuple.
        required = {name: field.default is field.empty for name, field in signature_of(cls).parameters.items()}
    else:
        # This is a TypedDict, whose `__required_keys__` overlooks a qualifier in an annotation that is a string.
        qualifiers = {name: getattr(get_origin(hint), "_name", "") for name, hint in hints.items()}
        required = {
            name: qualifier == "Required" or (qualifier != "NotRequired" and name in cls.__required_keys__)
            for name, qualifier in qualifiers.items()
        }
    return {name: _DeclaredField(hints.get(name, Any), is_required) for name, is_required in required.items()}


def _hints(annotation: Any) -> dict[str, Any]:
    """The annotations of a class, with its type arguments and those of its bases filled in."""
    cls = get_origin(annotation) or annotation
    local_names = {named.__name__: named for named in (cls, *getattr(cls, "__type_params__", ()))}
    try:
        hints = get_type_hints(cls, include_extras=True)
    except NameError:
        # A class that is defined in a function may name itself or its type parameters, which its module does not have.
        hints = get_type_hints(cls, localns=local_names, include_extras=True)
    for base in vars(cls).get("__orig_bases__", cls.__bases__):
        origin = get_origin(base) or base
        if isinstance(origin, type) and hasattr(origin, "__parameters__"):
            # With the base `Page[int]`, an inherited `items: list[T]` becomes `list[int]`. A field whose hint differs
            # from what the base has `written` was declared anew by this class, and keeps its hint.
            written = get_type_hints(origin, include_extras=True)
            hints |= {name: hint for name, hint in _hints(base).items() if hints.get(name) == written[name]}
    bound = dict(zip(getattr(cls, "__parameters__", ()), get_args(annotation), strict=False))
    return {name: substitute(hint, bound) for name, hint in hints.items()}


def _member(value: Any) -> Type:
    return Type("None") if value is None else Type("member", name=to_json(value).decode())


def _union(types: Iterable[Type]) -> Type:
    """A flat union without duplicates, in a fixed order. A union of one type is that type."""
    # A `Type` holds a dict, and so can be neither hashed nor sorted. Its `repr` can.
    options = {repr(option): option for kind in types for option in kind.options()}
    ordered = tuple(options[key] for key in sorted(options))
    return ordered[0] if len(ordered) == 1 else Type("union", ordered)


def _limited(plain: Type, notes: Iterable[Any]) -> Type:
    """Return a type with the constraints that the notes of an `Annotated` give it.

    Only numbers and texts count, because a limit such as `date.today()` would change the shape each day. In a union,
    each member except None gets the constraints.
    """
    # A Pydantic `Field(...)` keeps its constraints one level down, in its `metadata`.
    notes = [inner for note in notes for inner in (note, *getattr(note, "metadata", ()))]
    found = ((name, getattr(note, name, None)) for note in notes for name in LIMITS)
    limits = {name: str(limit) for name, limit in found if isinstance(limit, int | float | str)}
    return _union(
        option if option.kind == "None" else replace(option, limits=option.limits | limits)
        for option in plain.options()
    )
