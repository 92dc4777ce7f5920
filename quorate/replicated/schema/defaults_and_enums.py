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
from datetime import date, time
from hashlib import sha256
from importlib.util import resolve_name
from typing import Any, Final, get_origin

import attrs
import msgspec

from quorate.replicated.encoding.shapes import Describer, Renames
from quorate.replicated.encoding.values import nested, to_json

COMPUTED: Final = "<computed>"
"""Stands for a factory that gives another value at each call."""

_DIGEST_CHARS: Final = 12
_DEFAULT_BYTES_MAX: Final = 1_000
_CLOCK_MIN: Final = 10**9
"""A number from here on may be a time, or random."""


class DefaultsAndEnums(msgspec.Struct, omit_defaults=True):
    """A *place* is a field of the class, or a record's name in the shape, a dot and a field of that record."""

    members: dict[str, list[tuple[str, str]]] = {}
    """By place, the name and the JSON of each member."""
    defaults: dict[str, Any] = {}
    """By place, as they were at the last start."""
    unenforced: list[str] = []
    """The unique values that the class declares in vain."""
    codes: list[str] = []
    """A digest of the files of each release that has served. Only it tells a restart from a changed default."""


def traits_of(
    fields: Mapping[str, tuple[str, tuple[Any, ...]]],
    renames: Renames,
    defaults: Mapping[str, Any],
    owner: type,
) -> tuple[DefaultsAndEnums, set[str]]:
    """The traits of a class, and the records that omit their defaults. defaults: those of the plain fields."""
    describer = Describer(renames)
    shape = describer.shape("", fields, ())
    found: dict[str, tuple[Any, Any]] = {place: (default, None) for place, default in defaults.items()}
    classes, omitting = [*owner.__mro__], set[str]()
    for annotation, name in describer.names:
        cls, record = get_origin(annotation) or annotation, shape.records[name]
        classes += cls.__mro__
        if getattr(getattr(cls, "__struct_config__", None), "omit_defaults", False):
            omitting.add(name)
        structs = msgspec.structs.fields(cls) if issubclass(cls, msgspec.Struct) else ()
        encoded = {one.name: one.encode_name for one in structs}
        stored = next((names for renamed, names in renames if renamed == annotation), {})
        for attribute, default, factory in _defaults_of(cls):
            field = encoded.get(attribute, attribute)
            if (key := record.place_of(stored.get(field, field))) in record.fields:
                found[f"{name}.{key}"] = default, factory
    traits = DefaultsAndEnums({place: sorted(some) for place, some in describer.members.items()})
    traits.defaults = {place: 0 for place, (kind, _) in fields.items() if kind == "Counter"}
    modules = {one.__module__ for one in classes}
    modules |= {imported for one in modules for imported in _imports_of(one)}
    traits.codes = [_digest("".join(map(_text_of, sorted(modules))))]
    for place, (default, factory) in found.items():
        with suppress(Exception):  # A record's own code may raise anything.
            tree = msgspec.json.decode(raw := to_json(default := factory() if factory else default))
            if factory and _varies(default, factory):
                traits.defaults[place] = COMPUTED
            elif len(raw) <= _DEFAULT_BYTES_MAX:
                has_set = any(isinstance(one, set | frozenset) for one in nested(default))
                traits.defaults[place] = masked(place, _in_order(tree) if has_set else tree)
    return traits, omitting


def _text_of(name: str) -> str:
    """An upgrade of Python or of a library is no release of the program."""
    module = sys.modules.get(name)
    if name.partition(".")[0] in (*sys.stdlib_module_names, "quorate", "msgspec", "pydantic", "sqlmodel"):
        return ""
    return "".join(linecache.getlines(getattr(module, "__file__", None) or "", vars(module) if module else None))


def _imports_of(name: str) -> Iterator[str]:
    """The modules that one imports at its top, since a default may be a constant of theirs."""
    package = getattr(sys.modules.get(name), "__package__", None) or ""
    for dots, origin, names in re.findall(r"^(?:from|import) (\.*)([\w.]*)(?: import (.*))?", _text_of(name), re.M):
        origin = resolve_name(dots + origin, package) if dots and package else origin
        yield from (origin, *(f"{origin}.{one}" for one in re.findall(r"\w+", names)))


def _digest(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()[:_DIGEST_CHARS]


def _varies(first: Any, factory: Callable[[], Any]) -> bool:
    """A clock may not move between two calls."""
    is_time = isinstance(first, date | time) or (isinstance(first, int | float) and first > _CLOCK_MIN)
    return is_time or any(to_json(factory()) != to_json(first) for _ in range(8))


def masked(place: str, tree: Any) -> Any:
    """A plain field's default may be a secret that no row has, so its long texts become digests."""
    if "." in place:
        return tree
    if isinstance(tree, dict):
        return {key: masked(place, one) for key, one in tree.items()}
    if isinstance(tree, list):
        return [masked(place, one) for one in tree]
    return _digest(tree) if isinstance(tree, str) and len(tree) > _DIGEST_CHARS else tree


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


def _in_order(tree: Any) -> Any:
    """Sorts decoded JSON at every depth, because any of its lists may have been a set."""
    if isinstance(tree, dict):
        return {key: _in_order(tree[key]) for key in sorted(tree)}
    return sorted(map(_in_order, tree), key=to_json) if isinstance(tree, list) else tree
