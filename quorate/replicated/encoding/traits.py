"""What decides how a class reads its data, beside its shape: the names of its enums' members, and its defaults.

Their JSON is a stored format. They are kept apart from the shape, so that a shape of 0.10.0 still equals its class.
"""

from __future__ import annotations

import dataclasses
import linecache
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, get_origin

import attrs
import msgspec

from quorate.replicated.encoding.shapes import Describer, Renames
from quorate.replicated.encoding.values import COLLECTIONS, SCALARS, to_json

COMPUTED: Final = "<computed>"
"""Stands for the default of a factory. Calling one may have an effect, such as using up a number."""

_DEFAULT_BYTES_MAX: Final = 1_000
_CLOCK_MIN: Final = 10**9
"""A number from here on may be a time, or random."""
_IS_AMOUNT: Final = re.compile(r"-?\d{1,9}\.\d{1,6}|-?P[\dDTHMS.]+").fullmatch
"""Matches a `Decimal` or a `timedelta`."""


class Traits(msgspec.Struct, omit_defaults=True):
    """A *place* is a field of the class, or a record's name in the shape, a dot and a field of that record."""

    members: dict[str, list[tuple[str, str]]] = {}
    """By place, the name and the JSON of each member."""
    defaults: dict[str, Any] = {}
    """By place. A default that may differ at each start is left out."""
    unenforced: list[str] = []
    """The unique values that the class declares in vain."""


def traits_of(
    fields: Mapping[str, tuple[str, tuple[Any, ...]]], renames: Renames, defaults: Mapping[str, Any], owner: type
) -> tuple[Traits, dict[str, Callable[[], Any]]]:
    """The traits of a class, and the factory at each place whose default is COMPUTED. defaults: of its plain fields."""
    describer = Describer(renames)
    shape = describer.shape("", fields, ())
    found: dict[str, tuple[Any, Any, type]] = {place: (default, None, owner) for place, default in defaults.items()}
    for annotation, name in describer.names:
        cls, record = get_origin(annotation) or annotation, shape.records[name]
        stored = next((names for renamed, names in renames if renamed == annotation), {})
        for field, default, factory in _defaults_of(cls):
            if (key := record.place_of(stored.get(field, field))) in record.fields:
                found[f"{name}.{key}"] = default, factory, cls
    traits = Traits({place: sorted(some) for place, some in describer.members.items()})
    factories: dict[str, Callable[[], Any]] = {}
    for place, (default, factory, cls) in found.items():
        if factory and not _is_constant(factory):
            traits.defaults[place], factories[place] = COMPUTED, factory
            continue
        with suppress(TypeError, ValueError):
            default = factory() if factory else default
            raw = to_json(sorted(default, key=to_json) if isinstance(default, set | frozenset) else default)
            members = {value for _, value in traits.members.get(place, ())}
            tree = msgspec.json.decode(raw)
            if raw.decode() in members or (len(raw) <= _DEFAULT_BYTES_MAX and _is_steady(tree, cls)):
                traits.defaults[place] = tree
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
                yield one.encode_name, one.default, factory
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


def _is_constant(factory: Any) -> bool:
    """Whether a factory is a built-in type, or a function that names nothing outside itself, such as `lambda: [1]`."""
    if code := getattr(factory, "__code__", None):
        return not (code.co_names or code.co_freevars or code.co_argcount)
    return (get_origin(factory) or factory) in (*COLLECTIONS, *SCALARS)


def _is_steady(tree: Any, cls: type) -> bool:
    """Whether each start has this default. A text that the source does not spell out may be a token or a secret."""
    if isinstance(tree, dict | list):
        return all(_is_steady(one, cls) for one in (tree.values() if isinstance(tree, dict) else tree))
    if not tree or (_IS_AMOUNT(tree) if isinstance(tree, str) else abs(tree) < _CLOCK_MIN):
        return True
    files = {getattr(sys.modules.get(base.__module__), "__file__", None) or "" for base in cls.__mro__}
    spelled = re.compile(rf"""["'\s=]{re.escape(str(tree))}["'\s,)]""").search
    return any(map(spelled, (line for file in files for line in linecache.getlines(file))))
