"""`IndexedAttribute`: what an index needs to know about one attribute of a table's rows.

The servers index a row's JSON without the program's code, so they must be told where an attribute is, how it sorts, and
what a row that lacks it reads as. For `joined: datetime | None = None`, that is `IndexPart("joined", "datetime",
b"null")`. This file works that out from the class of the rows, once, when `IndexLayout` is made:

1. `attribute_of_rows` reads the field's type and default, and raises TypeError if it cannot be indexed.
2. `renamed` and `caseless` apply `stored_as=` and `ignore_case=`.
3. `as_serialized` applies a Pydantic serializer, if the field has one.
4. `index_part` gives the result in the form that the servers get.

In this file, a `record` is not an object but msgspec's description of a class, from `msgspec.inspect.type_info`.
msgspec does not look into a Pydantic model, so `_model_field` describes its fields in the same way.
"""

from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from difflib import get_close_matches
from enum import Enum
from inspect import getattr_static, isfunction
from typing import Any, Final, NamedTuple, get_origin
from uuid import UUID

import msgspec
from msgspec import inspect as described

from quorate.replicated.encoding.layout import enum_base
from quorate.replicated.encoding.renamed_fields import Renamer
from quorate.replicated.encoding.stored_forms import (
    OMITTED,
    Form,
    UnindexableError,
    form_of,
    is_converted,
    item_form_of,
    order_of,
)
from quorate.replicated.encoding.values import real_class, to_json
from storage.kv.messages.case_folding import fold
from storage.kv.messages.index_entries import (
    EACH_KIND,
    IndexPart,
)
from storage.kv.messages.normal_form import fold_and_compose

_DATE: Final = real_class(date)
"""`real_class` gets the true class if freezegun has replaced it during this import."""
DATETIME: Final[type[datetime]] = real_class(datetime)
_CLASSES: Final[dict[type, type]] = {
    described.StrType: str,
    described.IntType: int,
    described.FloatType: float,
    described.DecimalType: Decimal,
    described.BoolType: bool,
    described.UUIDType: UUID,
    described.DateType: _DATE,
    described.DateTimeType: DATETIME,
}
"""The classes that can be indexed, by the class of msgspec's description. Enums can be indexed too."""
_PYDANTIC_CLASSES: Final = {
    "EmailStr": str,
    **dict.fromkeys(("PastDate", "FutureDate"), _DATE),
    **dict.fromkeys(("AwareDatetime", "PastDatetime", "FutureDatetime"), DATETIME),
}
"""The class of the values of each of these Pydantic types. They go by name, so that we need not import Pydantic."""
_ORDERS: Final[dict[type, Any]] = {UUID: "uuid", DATETIME: "datetime", float: "float", Decimal: "decimal"}
"""The order for each class that has its own. All others have the order "plain"."""
_COLLECTIONS: Final[dict[type, type]] = {
    described.ListType: list,
    described.VarTupleType: tuple,
    described.TupleType: tuple,
    described.SetType: set,
    described.FrozenSetType: frozenset,
}
LISTS: Final = (list, tuple, set, frozenset)
FOLDS: Final[dict[str, Callable[[str], str]]] = {"folded": fold, "caseless": fold_and_compose}
"""The orders that ignore case, each with what it makes of a text. A layout always uses "caseless", and only definitions
that older releases have stored still have "folded"."""
_NO_HOOK: Final = getattr_static(Enum, "_missing_")
"""The `_missing_` of an enum that has not defined its own."""
_RECORDS: Final = (described.StructType, described.DataclassType, described.TypedDictType, described.NamedTupleType)
"""The descriptions of all kinds of record except a Pydantic model."""


class IndexedAttribute(NamedTuple):
    """One attribute of an index."""

    name: str
    value_class: Any
    part: IndexPart
    """What the servers are told: its stored name, its order and its default.

    The order, in `part.kind`, tells them how to sort its JSON, as "plain", "uuid" and "caseless" do. For a collection,
    it is the order of one item.
    """
    form: Form | None = None
    """A function that gives what a Pydantic serializer stores for a value (stored_forms.py), or None if the values are
    stored as their type says."""
    collection: type | None = None
    """Its class, such as list, if the index has an entry for each of its items."""


def attribute_of_rows(records: list[Any], name: str, table: str) -> IndexedAttribute:
    """Describe an attribute of a table's rows, which may be a union of several records."""
    found = [_attribute_of_record(record, name, table) for record in records]
    if any(other != found[0] for other in found):
        raise TypeError(
            f"{table}: to index {name!r}, all classes of its rows must store that field with the same type and default"
        )
    return found[0]


def renamed(attribute: IndexedAttribute, renamer: Renamer | None) -> IndexedAttribute:
    """An attribute under the name that `stored_as=` gives it. A position in an array has no name."""
    step = attribute.part.name
    if renamer is None or isinstance(step, int):
        return attribute
    return attribute._replace(part=attribute.part._replace(name=renamer.indexed_name(step)))


def caseless(attribute: IndexedAttribute, table: str) -> IndexedAttribute:
    """An attribute that is compared without regard to case. Raises TypeError unless it is a str."""
    if attribute.value_class is not str:
        raise TypeError(
            f"{table}: ignore_case works only for a str, but {attribute.name} holds {attribute.value_class.__name__}"
        )
    return attribute._replace(part=attribute.part._replace(kind="caseless"))


def as_serialized(attribute: IndexedAttribute, record: Any) -> IndexedAttribute | None:
    """Give an attribute the form, the order and the default that result from its Pydantic serializer, if it has one.

    Returns None if the servers cannot index what the serializer writes.
    """
    name, value_class, collection = attribute.name, attribute.value_class, attribute.collection
    step, usual_order, default = attribute.part
    if isinstance(record, _RECORDS) or not is_converted(record.cls, name):
        return attribute  # The record is no Pydantic model, or the field has no serializer.
    model = record.cls
    try:
        form = item_form_of(model, name, value_class, collection) if collection else form_of(model, name, value_class)
        order = order_of(form, value_class, usual_order)
    except UnindexableError:
        return None
    if order != usual_order and usual_order in (*FOLDS, "float", "decimal"):
        return None  # Another order would not ignore case, or would not compare numbers by their value.
    # The servers use the default for a row that lacks the field, so it needs the stored form too.
    given = model.model_fields[name].default
    with suppress(ValueError):  # Pydantic takes a default that its serializer refuses.
        if collection and isinstance(given, LISTS):
            default = _default_json([*map(form, given)])
        elif default and not collection:
            stored = form(given)
            if stored is not OMITTED:
                default = to_json(stored)
    return IndexedAttribute(name, value_class, IndexPart(step, order, default), form, collection)


def index_part(attribute: IndexedAttribute) -> IndexPart:
    """An attribute as the index's definition has it. For a list, the order "plain" becomes "each:plain"."""
    if attribute.collection:
        return attribute.part._replace(kind=EACH_KIND + attribute.part.kind)
    return attribute.part


def is_computed_attribute(cls: Any, name: str) -> bool:
    """Whether reading an attribute of this class runs the program's code, such as a property."""
    member = getattr_static(cls, name, None)
    # A slot has a `__get__` too, and every class a `__getattribute__`. `isfunction` holds only for those in Python.
    hooks = getattr(type(member), "__get__", None), cls.__getattribute__
    return isinstance(member, property) or any(map(isfunction, hooks))


def may_be_set_by_decoding(record: Any, attribute: IndexedAttribute) -> bool:
    """Whether decoding a record runs code that can set an attribute: a hook, a validator or a default factory."""
    if not isinstance(record, _RECORDS):
        return True  # This is a Pydantic model.
    if getattr_static(attribute.value_class, "_missing_", _NO_HOOK) is not _NO_HOOK:
        return True  # This enum turns unknown values into members.
    if any(hasattr(get_origin(record.cls) or record.cls, name) for name in ("__post_init__", "__attrs_attrs__")):
        return True  # Any attrs class counts, because its fields may have converters.
    with_factory = [field.name for field in record.fields if field.default_factory is not msgspec.NODEFAULT]
    return attribute.name in with_factory


def union_members(description: Any) -> list[Any]:
    """The members of a union, without their metadata."""
    if isinstance(description, described.Metadata):
        return union_members(description.type)
    if hasattr(description, "types"):
        return [option for member in description.types for option in union_members(member)]
    return [description]


# --- the type and the default of one field ----------------------------------------------------------------------------


def _attribute_of_record(record: Any, name: str, table: str) -> IndexedAttribute:
    """Describe an attribute of one record. Raises TypeError if it cannot be indexed.

    record: msgspec's description of the class. For a Pydantic model, that is only a `CustomType` without fields.
    """
    is_model = isinstance(record, described.CustomType) and hasattr(record.cls, "model_fields")
    model: Any = record.cls if is_model else None
    if not isinstance(record, _RECORDS) and (model is None or model.__pydantic_root_model__):
        raise TypeError(f"{table}: only a table of records, such as dataclasses, can have an index")
    names = [*model.model_fields] if model else [field.name for field in record.fields]
    if name not in names:
        close = get_close_matches(name, names, 1)
        hint = f"did you mean {close[0]!r}?" if close else f"its fields are {', '.join(names)}"
        raise TypeError(f"{table}: {record.cls.__name__} has no field {name!r} to index; {hint}")
    label = f"{table}: {record.cls.__name__}.{name}"
    field = _model_field(model, name, label) if model else record.fields[names.index(name)]
    collection, options = _items_of(field.type)
    value_class = _class_of(options, label)
    step: str | int = field.encode_name
    if isinstance(record, described.NamedTupleType) or getattr(record, "array_like", False):
        has_tag = getattr(record, "tag_field", None) is not None  # A tag takes the first position.
        step = names.index(name) + int(has_tag)
    part = IndexPart(step, _ORDERS.get(value_class, "plain"), _indexed_default(field, collection))
    return IndexedAttribute(name, value_class, part, collection=collection)


def _indexed_default(field: described.Field, collection: type | None) -> bytes | None:
    """The JSON under which the servers index a row that lacks this field.

    It is None if the class cannot read such a row, or if a factory may give the field another value each time.
    """
    if field.default is not msgspec.NODEFAULT:
        return _default_json(None if field.default is msgspec.UNSET else field.default)
    if collection and (get_origin(field.default_factory) or field.default_factory) in LISTS:
        return b"[]"
    if not field.required and field.default_factory is msgspec.NODEFAULT:
        return b"null"  # The field may be left out, as with `NotRequired` or msgspec's UNSET.
    return None


def _model_field(model: Any, name: str, label: str) -> described.Field:
    """A field of a Pydantic model, as msgspec would describe it. Rows have its name, and not its alias."""
    field, decorators = model.model_fields[name], model.__pydantic_decorators__
    # This refuses only the serializers that are declared directly on the model or the field. One that hides in a union,
    # an alias or the config passes, and `as_serialized` then finds its form.
    if (
        field.exclude
        or decorators.model_serializers
        or any({name, "*"} & {*serializer.info.fields} for serializer in decorators.field_serializers.values())
        or any(type(note).__name__.endswith("Serializer") for note in field.metadata)
    ):
        raise TypeError(f"{label} is excluded or has a serializer, so the servers cannot index it")
    try:
        description = described.type_info(field.annotation)
    except TypeError:
        description = described.AnyType()
    if field.default_factory or field.is_required():
        return described.Field(name, name, description, default_factory=field.default_factory or msgspec.NODEFAULT)
    return described.Field(name, name, description, required=False, default=field.default)


def _items_of(description: Any) -> tuple[type | None, list[Any]]:
    """The class of a collection and the types of its items, or else None and the type's own members, without None.

    So `list[int] | None` gives list and the description of int, and `int | None` gives None and the same description.
    """
    options = [option for option in union_members(description) if not isinstance(option, described.NoneType)]
    if len(options) != 1 or type(options[0]) not in _COLLECTIONS:
        return None, options
    (only,) = options
    items = only.item_types if isinstance(only, described.TupleType) else [only.item_type]
    return _COLLECTIONS[type(only)], [option for item in items for option in union_members(item)]


def _class_of(options: list[Any], label: str) -> Any:
    """The one class of the values of a union, apart from None. Raises TypeError unless an index can hold it."""
    classes: set[Any] = set()  # None stands for a class that cannot be indexed.
    for option in options:
        if isinstance(option, described.LiteralType):
            classes.update(type(value) for value in option.values if value is not None)
        elif isinstance(option, described.EnumType):
            classes.add(option.cls if enum_base(option.cls) else None)
        elif isinstance(option, described.CustomType):
            custom = real_class(option.cls)
            if custom.__module__.startswith("pydantic."):
                custom = _PYDANTIC_CLASSES.get(custom.__name__)
            classes.add(custom if custom in _CLASSES.values() else None)
        elif not isinstance(option, described.NoneType):
            classes.add(_CLASSES.get(type(option)))
    if len(classes) != 1 or None in classes:
        raise TypeError(
            f"{label} cannot be indexed, because of its type. Use a str, int, float, Decimal, bool, UUID, date, "
            "datetime or enum, or a list, tuple or set of one of these types"
        )
    return classes.pop()


def _default_json(default: Any) -> bytes:
    """Return a default's JSON, with a collection's items sorted, since each process orders a set differently."""
    return to_json(sorted(default, key=to_json) if isinstance(default, LISTS) else default)
