"""What decides how a class reads its data, beside its shape: the names of its enums' members, and its defaults.

Their JSON is a stored format. They are kept apart from the shape, so that a shape of 0.10.0 still equals its class.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import copy
from decimal import Decimal
from functools import partial
from typing import Any, Final, get_origin

import attrs
import msgspec

from quorate.replicated.encoding.shapes import Describer, Renames
from quorate.replicated.encoding.spelled_defaults import Computed, Sources, has_set
from quorate.replicated.encoding.values import to_json

COMPUTED: Final = "<computed>"
"""Stands for a number or a factory that the source does not spell out. Calling that may have an effect."""

_DEFAULT_BYTES_MAX: Final = 1_000
_CLOCK_MIN: Final = 10**9
"""A number from here on may be a time, or random."""


class Traits(msgspec.Struct, omit_defaults=True):
    """A *place* is a field of the class, or a record's name in the shape, a dot and a field of that record."""

    members: dict[str, list[tuple[str, str]]] = {}
    """By place, the name and the JSON of each member."""
    defaults: dict[str, Any] = {}
    """By place. A default that may differ at each start is left out."""
    unenforced: list[str] = []
    """The unique values that the class declares in vain."""


def traits_of(
    fields: Mapping[str, tuple[str, tuple[Any, ...]]],
    renames: Renames,
    defaults: Mapping[str, tuple[str, Any]],
    owner: type,
) -> tuple[Traits, dict[str, Callable[[], Any]]]:
    """The traits of a class, and the factory at each place whose default is COMPUTED.

    defaults: the name in Python and the default of each plain field.
    """
    describer = Describer(renames)
    shape = describer.shape("", fields, ())
    found: dict[str, tuple[type, str, Any, Any]]
    found = {place: (owner, name, default, None) for place, (name, default) in defaults.items()}
    for annotation, name in describer.names:
        cls, record = get_origin(annotation) or annotation, shape.records[name]
        structs = msgspec.structs.fields(cls) if issubclass(cls, msgspec.Struct) else ()
        encoded = {one.name: one.encode_name for one in structs}
        stored = next((names for renamed, names in renames if renamed == annotation), {})
        for attribute, default, factory in _defaults_of(cls):
            field = encoded.get(attribute, attribute)
            if (key := record.place_of(stored.get(field, field))) in record.fields:
                found[f"{name}.{key}"] = cls, attribute, default, factory
    traits = Traits({place: sorted(some) for place, some in describer.members.items()})
    traits.defaults = {place: 0 for place, (kind, _) in fields.items() if kind == "Counter"}
    factories: dict[str, Callable[[], Any]] = {}
    sources = Sources()
    for place, (cls, name, default, factory) in found.items():
        try:
            spelling = sources.spelling(cls, name)
        except Computed:
            # A number may have been spelled out in the release before, and can then be compared with that.
            if factory or (isinstance(default, int | float | Decimal) and abs(float(default)) < _CLOCK_MIN):
                traits.defaults[place], factories[place] = COMPUTED, factory or partial(copy, default)
            continue
        with suppress(Exception):  # A record's own code may raise anything.
            default = factory() if factory else default
            tree = msgspec.json.decode(raw := to_json(default))
            if len(raw) <= _DEFAULT_BYTES_MAX:
                traits.defaults[place] = in_order(tree) if has_set(spelling) else tree
    return traits, factories


def _defaults_of(cls: Any) -> Iterator[tuple[str, Any, Any]]:
    """The name, the default and the factory of each field that has one of the two."""
    if hasattr(cls, "model_fields"):
        given = [(name, one.default, one.default_factory) for name, one in cls.model_fields.items()]
        yield from (one for one in given if not cls.model_fields[one[0]].is_required())
    elif issubclass(cls, msgspec.Struct):
        for one in msgspec.structs.fields(cls):
            if not one.required:
                factory = None if one.default_factory is msgspec.NODEFAULT else one.default_factory
                yield one.name, one.default, factory
    elif attrs.has(cls):
        given = [(one.name, one.default, getattr(one.default, "factory", None)) for one in attrs.fields(cls)]
        yield from (one for one in given if one[1] is not attrs.NOTHING)
    elif dataclasses.is_dataclass(cls):
        for field in dataclasses.fields(cls):
            if field.default is not field.default_factory:
                has_factory = field.default_factory is not dataclasses.MISSING
                yield field.name, field.default, field.default_factory if has_factory else None
    else:
        yield from ((name, default, None) for name, default in getattr(cls, "_field_defaults", {}).items())


def in_order(tree: Any) -> Any:
    """Sorts decoded JSON at every depth, because any of its lists may have been a set."""
    if isinstance(tree, dict):
        return {key: in_order(tree[key]) for key in sorted(tree)}
    return sorted(map(in_order, tree), key=to_json) if isinstance(tree, list) else tree
