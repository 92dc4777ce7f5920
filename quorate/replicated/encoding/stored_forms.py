"""How a Pydantic model stores an indexed field, if that is not as its type says.

Take an indexed `price: Decimal` whose serializer writes cents. The servers index a row's JSON, so they know the row
under 1990, and `find(Decimal("19.90"))` has to ask for 1990 too. We call the function that converts such a value the
field's *form*. index_attributes.py asks for it when a class declares an index.

index_attributes.py refuses an index on a field that declares a serializer directly. But a serializer can also hide in a
union, a type alias or the model's config, and only the model knows them all. So we never interpret a serializer. We put
the value into a blank instance, and have the model write that.

The servers must also be told in which order to sort what is stored (their type `Kind`). `order_of` finds one by trying
the form on sample values. For example, serializers of a `datetime` get these orders:

    the serializer         stores                       order
    isoformat()            "2031-11-23T16:57:38+02:00"  "datetime", as without a serializer
    int(timestamp())       1953212258                   "plain"
    "%d.%m.%Y"             "23.11.2031"                 "plain"
    "%d.%m.%Y %H:%M %z"    "23.11.2031 16:57 +0200"     "time:%d.%m.%Y %H:%M %z", which goes by the instant
    timestamp()            1953212258.789012            "json"
    encrypts it anew       another text each time       none, so `order_of` raises UnindexableError
"""

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from typing import Any, Final, TypeAlias
from uuid import UUID

from quorate.replicated.encoding.values import dump_model, real_class, to_json
from storage.kv.messages.index_entries import TIME_KIND, IndexDefinition, IndexPart, Kind, tree_of

Form: TypeAlias = Callable[[Any], Any]
"""Turns an attribute's value into its decoded JSON, or into OMITTED."""
OMITTED: Final = object()
"""What a form returns if the model does not write the value."""

_MOMENT: Final = real_class(datetime)(2031, 2, 3, 4, 5, 6, 789_012, UTC)
_EAST: Final = timezone(timedelta(hours=2))
_SAMPLES: Final = {
    type(sample): sample
    for sample in ("Ab", 7, 2.5, Decimal("2.5"), True, UUID(int=2**127), real_class(date)(2031, 2, 3), _MOMENT)
}
"""The value that we try first for each class that can be indexed."""
_MIDNIGHTS: Final = [real_class(datetime)(year, 1, 1, tzinfo=zone) for year in (2024, 2091) for zone in (UTC, None)]
_SPARE_SAMPLES: Final = ("1", "1.5", "a", 0, 100, 10**6, False, *_MIDNIGHTS, *(day.date() for day in _MIDNIGHTS))
"""Further values to try if a serializer refuses the one in _SAMPLES, as when it wants digits or whole days."""
_TELLING_MOMENT: Final = real_class(datetime)(2031, 11, 23, 16, 57, 38, 789_012, _EAST)
"""A time whose parts all differ, so that its text shows in which format it was written."""
_SPELLINGS: Final = {
    "z": r"(?:UTC|GMT)?\+02:?00",
    "Y": "2031",
    "y": "31",
    "m": "11",
    "b": "Nov(?:ember)?",
    "d": "23",
    "a": "Sun(?:day)?",
    "H": "16",
    "I": "0?4",
    "p": "PM",
    "M": "57",
    "S": "38",
    "f": "789(?:012)?",
}
"""For each directive of `strftime`, a pattern for what it makes of that moment."""


class UnindexableError(Exception):
    """The servers cannot index what a model stores for a field.

    It is no ValueError, because that means here that a serializer refuses one value.
    """


def is_converted(model: Any, name: str) -> bool:
    """Whether anything may change how a model stores a field. If not, lookups save the cost of calling a form."""
    schema = model.__pydantic_core_schema__
    if not isinstance(schema, dict):
        return True  # The model refers to a class that is not defined yet, so we cannot tell.
    has_own_dump = not model.model_dump.__module__.startswith(("pydantic.", "sqlmodel."))
    may_write_times_as_numbers = "ser_json_temporal" in model.model_config
    if has_own_dump or may_write_times_as_numbers:
        return True
    # The field's own schema is under its name, somewhere in the model's.
    field_schemas = [holder[name] for holder in _dicts_in(schema) if name in holder]
    # We do not follow a reference to another schema, but assume that it may have a serializer.
    return any("serialization" in part or "schema_ref" in part for part in _dicts_in(field_schemas))


def form_of(model: Any, name: str, value_class: Any) -> Form:
    """Return the form of a model's field, or raise UnindexableError."""
    with suppress(ValueError):  # A serializer that refuses our sample proves nothing.
        tree = _dumped(model, name, _sample(value_class))
        if tree and name not in tree:  # An empty tree only means that the model leaves this sample out.
            raise UnindexableError("the model's own `model_dump` stores the field under another name")
    return partial(_written, model, name)


def item_form_of(model: Any, name: str, value_class: Any, collection: type) -> Form:
    """Return the form of each item of a field that holds a collection, or raise UnindexableError."""

    def form(item: Any) -> Any:
        if item is None:  # This is no real item, but stands for a field that has None instead of a collection.
            return None
        stored = _written(model, name, collection([item]))
        is_list_of_one = type(stored) is list and len(stored) == 1
        return stored[0] if is_list_of_one else OMITTED

    with suppress(ValueError):
        if form(_sample(value_class)) is OMITTED:
            raise UnindexableError("the model does not store the items as a list")
    return form


def order_of(form: Form, value_class: Any, usual: Kind) -> Kind:
    """Return the order in which the servers can index a form, as far as a sample shows, or raise UnindexableError.

    usual: The order that the field would have without a serializer, such as "uuid".

    Equal values must get equal entries, or a lookup would miss rows. So we write the sample and an equal value, and
    take the first of the usual order, "plain" and a "time:" order that gives both results the same entry.

    The last resort is "json", which asks only that the very same sample is always written alike. With that order, one
    instant may have different entries in different time zones.
    """
    sample = _sample(value_class)
    try:
        stored, stored_again = form(sample), form(sample)
        is_repeatable = stored == stored_again
        stored_equal = stored_again
        if sample is _MOMENT and _shows_zone(form, stored):
            stored_equal = form(_MOMENT.astimezone(_EAST))  # 06:05+02:00 is the same instant as the sample's 04:05Z.
    except ValueError:  # The serializer refuses our sample.
        return _order_by_spares(form, value_class, usual)
    if stored is OMITTED:
        return usual  # The model does not write the sample, so we learn nothing from it.
    for order in (usual, "plain"):
        if _has_one_entry(order, stored, stored_equal):
            return order
    with suppress(ValueError):
        time_order = _time_order(form) if sample is _MOMENT else None
        if time_order and _has_one_entry(time_order, stored, stored_equal):
            return time_order
    if is_repeatable and _has_one_entry("json", stored):
        return "json"
    raise UnindexableError("no order gives the sample the same entry each time")


def _shows_zone(form: Form, stored_in_utc: Any) -> bool:
    """Whether a form writes 04:05+02:00 differently from 04:05Z.

    A form that drops the zone writes one instant as 04:05 or as 06:05. No order could make those equal, so we do not
    ask that of it.
    """
    return bool(form(_MOMENT.replace(tzinfo=_EAST)) != stored_in_utc)


def _time_order(form: Form) -> Kind | None:
    """Read the format off a form's text: "23.11.2031 16:57 +0200" gives the order "time:%d.%m.%Y %H:%M %z"."""
    text = form(_TELLING_MOMENT)
    if not isinstance(text, str):
        return None
    # Each pattern is a group that is named after its directive, so a match of "2031" is replaced by "%Y".
    directives = "|".join(f"(?P<{letter}>{spelling})" for letter, spelling in _SPELLINGS.items())
    return TIME_KIND + re.sub(directives, lambda found: f"%{found.lastgroup}", text)


def has_entry(order: Kind, stored: Any) -> bool:
    """Whether the servers can make an entry of a stored value in this order."""
    return _index_by(order).entry_of_tree([stored]) is not None


def takes_samples(form: Form, value_class: Any) -> bool:
    """Whether a serializer takes any of our samples. If not, we do not know what it stores."""
    for sample in (_sample(value_class), *_spares(value_class)):
        with suppress(ValueError):
            form(sample)
            return True
    return False


def _spares(value_class: Any) -> list[Any]:
    if issubclass(value_class, Enum):
        return [*value_class]
    return [sample for sample in _SPARE_SAMPLES if type(sample) is value_class]


def _order_by_spares(form: Form, value_class: Any, usual: Kind) -> Kind:
    """Find a spare sample that the serializer takes, and return the first order in which it has an entry.

    If there is no such sample or no such order, the result is the usual order.
    """
    for sample in _spares(value_class):
        with suppress(ValueError):
            stored = form(sample)
            return next((order for order in (usual, "plain", "json") if has_entry(order, stored)), usual)
    return usual


def _sample(value_class: Any) -> Any:
    return next(iter(value_class), None) if issubclass(value_class, Enum) else _SAMPLES[value_class]


@cache
def _index_by(order: Kind) -> IndexDefinition:
    """An index on the first item of an array, so that `[stored]` can stand in for a row."""
    return IndexDefinition([IndexPart(0, order)])


def _has_one_entry(order: Kind, *stored: Any) -> bool:
    entries = {_index_by(order).entry_of_tree([value]) for value in stored}
    return len(entries) == 1 and None not in entries


def _written(model: Any, name: str, value: Any) -> Any:
    """The parsed JSON that a model writes for this value of a field, or OMITTED."""
    tree = _dumped(model, name, value)
    # A model's own `model_dump` may return what is no JSON yet, such as a tuple.
    return tree_of(to_json(tree[name])) if name in tree else OMITTED


def _dumped(model: Any, name: str, value: Any) -> Any:
    """What a model writes if it has only this one field."""
    # We make the instance as unpickling does, because `model_construct` would run the program's factories and hooks.
    blank = object.__new__(model)
    blank.__setstate__({"__dict__": {name: value}, "__pydantic_fields_set__": {name}})
    try:
        return dump_model(blank)
    except AttributeError, KeyError:  # The model's own `model_dump` needs other fields, so we go around it.
        return model.__pydantic_serializer__.to_python(
            blank, mode="json", by_alias=False, round_trip=True, warnings=False
        )


def _dicts_in(tree: Any) -> list[dict[Any, Any]]:
    if isinstance(tree, dict):
        return [tree, *_dicts_in([*tree.values()])]
    if isinstance(tree, list | tuple):
        return [found for item in tree for found in _dicts_in(item)]
    return []
