"""How a Pydantic model stores an indexed field, if that is not as its type says.

The servers index a row's JSON. So a lookup must turn its value into what the model would write. A serializer can hide
in a union, a type alias or the model's config, and only the model knows them all. So it is asked to write the value.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone
from enum import Enum
from functools import partial
from typing import Any, Final, TypeAlias
from uuid import UUID

from quorate.replicated.encoding.values import dump_model, real_class
from storage.kv.messages.index_entries import Definition, Kind, Part

Form: TypeAlias = Callable[[Any], Any]
"""Turns an attribute's value into its decoded JSON, or into OMITTED."""
OMITTED: Final = object()

_MOMENT: Final = real_class(datetime)(2031, 2, 3, 4, 5, 6, 789_012, UTC)
_EAST: Final = timezone(timedelta(hours=2))
_SAMPLES: Final = {type(one): one for one in ("Ab", 7, True, UUID(int=2**127), real_class(date)(2031, 2, 3), _MOMENT)}


def form_of(model: Any, name: str) -> Form | None:
    """How a model stores a field. None if nothing can change it, so that plain fields cost no conversion."""
    schema = model.__pydantic_core_schema__
    may_differ = (
        not isinstance(schema, dict)  # The model refers to a class that is not defined yet.
        or not model.model_dump.__module__.startswith(("pydantic.", "sqlmodel."))
        or "ser_json_temporal" in model.model_config
        or any(
            key in ("serialization", "schema_ref")
            for holder in _dicts_in(schema)
            for part in _dicts_in(holder.get(name))
            for key in part
        )
    )
    return partial(_written, model, name) if may_differ else None


def order_of(form: Form, kind: Any, usual: Kind) -> Kind | None:
    """How servers can index this form of a class's values, judged by a sample. None if they cannot, as for a float."""
    sample: Any = next(iter(kind), None) if issubclass(kind, Enum) else _SAMPLES[kind]
    try:
        stored, again = form(sample), form(sample)
        # A text with an offset has several spellings for one instant.
        if sample is _MOMENT and form(_MOMENT.replace(tzinfo=_EAST)) != stored:
            again = form(_MOMENT.astimezone(_EAST))
    except ValueError:  # The serializer takes only the program's own values.
        return usual
    if stored is OMITTED:
        return usual
    orders: list[Kind] = [usual, "plain"]
    for order in orders:
        entry_of = Definition([Part(0, order)]).entry_of_tree
        if (entry := entry_of([stored])) and entry == entry_of([again]):
            return order
    return None


def _written(model: Any, name: str, value: Any) -> Any:
    # `model_construct` would run the program's default factories and hooks.
    blank = object.__new__(model)
    blank.__setstate__({"__dict__": {name: value}, "__pydantic_fields_set__": {name}})
    try:
        tree = dump_model(blank)
    except (AttributeError, KeyError):  # The model's own `model_dump` needs other fields.
        tree = model.__pydantic_serializer__.to_python(
            blank, mode="json", by_alias=False, round_trip=True, warnings=False
        )
    # A value under another name is out of the servers' reach, as is any dict.
    return tree.get(name, tree or OMITTED)


def _dicts_in(tree: Any) -> list[dict[Any, Any]]:
    if isinstance(tree, dict):
        return [tree, *_dicts_in([*tree.values()])]
    return [one for item in tree for one in _dicts_in(item)] if isinstance(tree, list | tuple) else []
