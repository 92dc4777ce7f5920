"""What decides how a class reads its data, beside its shape: the names of its enums' members, and its defaults.

A row that was stored before a field existed reads that field's default, so a new default changes old data. To notice
that, the *registry*, which is the stored list of the class's releases, records the value of each default. But some
defaults are meant to differ, such as `uuid4` or `datetime.now()`. `Defaults` recognises those, by calling a factory
several times or by the look of a value, and records the marker COMPUTED for them.

A *record* is a dataclass, a Pydantic model or the like. Each default has a *place*: "title" for a field of the class
itself, and "users.role" for the field `role` of the record that the shape calls "users".

`DefaultsAndEnums` is what gets stored, and `Defaults` works the values out in this process. It keeps each value as a
*tree*, which is decoded JSON. A factory may be slow or have side effects, so it is called as seldom as possible:

- At first, constants are in `known`, and factories are only in `factories`.
- To confirm a recorded value, a factory is called once, and its result goes into `_called_once`.
- If that result differs, or if we have to know whether the factory varies, `value` calls it several times. It puts the
  result or COMPUTED into `known`.

The functions at the end of the file find the defaults in each kind of record.
"""

from __future__ import annotations

import dataclasses
import re
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final, get_origin

import attrs
import msgspec

from quorate.replicated.encoding.json_trees import children, is_record, members
from quorate.replicated.encoding.pydantic_defaults import is_field_info
from quorate.replicated.encoding.shapes import Renames, ShapeBuilder
from quorate.replicated.encoding.values import COLLECTIONS, SCALARS, nested, to_json
from quorate.replicated.schema.default_values import COMPUTED, LONG_DIGEST, digest_of, in_order, is_same, redacted
from quorate.replicated.schema.source_files import SourceFiles
from transport.util.annotations import signature_of

_DEFAULT_BYTES_MAX: Final = 1_000
"""A larger default is recorded as one digest."""
_FACTORY_CALLS_MAX: Final = 9
"""A factory that gives the same value so many times counts as constant. A coin toss passes once in 256 times."""
_FACTORY_S: Final = 0.05
"""The time after which we stop calling a slow factory, once it has given the same value twice."""
_DAY_S: Final = 86_400
_BEFORE_START: Final = time.time() - 600
"""Ten minutes before this import, because the program may have computed a default before it imported Quorate. A number
between this time and now is taken to have come from the clock."""
_MICROSECONDS: Final = re.compile(r":\d\d\.\d{6}")
RANDOM_ID: Final = re.compile(r"[0-9a-f]{8}-?[0-9a-f]{4}-?[147][0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}")
"""Matches a UUID of version 1, 4 or 7, which are the versions that differ each time."""


class DefaultsAndEnums(msgspec.Struct, omit_defaults=True):
    """The defaults and members of one release, as the registry has them. Its JSON is a stored format.

    They are kept apart from the shape, so that an unchanged class still has the very shape that Quorate 0.10.0 stored.
    """

    members: dict[str, list[tuple[str, str]]] = {}
    """By place, the name and the JSON of each member of the enums there, as in ("ADMIN", "2")."""
    defaults: dict[str, Any] = {}
    """The value of each default, by its place. A factory's value is there only if the release had to call it."""
    unenforced: list[str] = []
    """The paths of the fields that the class declares as unique, but that Quorate does not keep unique."""
    factories: dict[str, str] = {}
    """By place, a digest of the code of each default factory. It shows a change without calling the factory."""


class Defaults:
    """The defaults of a class in this process. A factory is not called until somebody asks for its value.

    described: has the class of each record, with the record's name and fields in the shape.
    renames: each record that `stored_as=` applies to, with the stored names of its renamed fields.
    plain: the defaults of the class's own fields.
    varying: the places for which the class accepts `PATH:varies`, so that their defaults are never compared.
    files: the program's source. A value that it spells out is neither a secret nor random.
    """

    def __init__(
        self,
        described: ShapeBuilder,
        renames: Renames,
        plain: Mapping[str, Any],
        varying: Collection[str],
        files: SourceFiles,
    ) -> None:
        self.factories: dict[str, Callable[[], Any]] = {}
        """The default factories by their places. One such as `list` is not among them, because it gives a constant."""
        self.known: dict[str, Any] = {}
        """The tree of each default, or COMPUTED. A factory is missing until `value` has found out whether it varies."""
        self._public: set[str] = set()
        """The JSON forms of the dates, durations, Decimals and enum members in the defaults. These are no secrets,
        although the source seldom spells them as JSON does."""
        self._called_once: dict[str, Any] = {}
        """The first value of each factory that has been called. It says nothing about whether the values vary."""
        self._of_this_start: dict[str, Any] = {}
        """The trees of defaults such as `= datetime.now()`, for which `known` has COMPUTED. `is_still` needs them to
        notice that such a default has replaced a constant."""
        self._files = files
        self._stored_names = {class_of(record): names for record, names in renames}
        of_class = [(place, default, None) for place, default in plain.items()]  # These never have a factory.
        for place, default, factory in (*of_class, *_in_records(described, renames)):
            if place in varying:
                self.known[place] = COMPUTED
            elif factory is None and self._is_made_at_start(default):
                self.known[place], self._of_this_start[place] = COMPUTED, self._tree_of(default)
            elif factory is None:
                self.known[place] = self._tree_of(default)
            elif factory in (*SCALARS, *COLLECTIONS):
                self.known[place] = self._tree_of(factory())
            else:
                self.factories[place] = factory

    def __contains__(self, place: str) -> bool:
        return place in self.known or place in self.factories

    def is_still(self, place: str, old: Any, *, has_records: bool, is_sorted: bool, is_dict: bool = False) -> bool:
        """Whether a default still equals the recorded value `old`. A factory that still gives it is called only once.

        has_records: whether dicts in the value may be records, which can gain or lose fields without counting as
            changed.
        is_sorted: whether `old` may have been sorted before it was recorded, as Quorate 0.11.0 did with some lists.
        is_dict: whether the default is itself no record, so that its keys count even if it has records inside.
        """
        is_factory = place in self.factories
        new = self._first_value(place) if is_factory else self._of_this_start.get(place, self.known[place])
        if new == COMPUTED:
            # The factory has raised, or the default has no JSON or is declared to vary. With nothing to compare, it
            # passes. The exception is a factory that needs the record's other fields, because its value depends on the
            # row, whereas `old` was the same for all rows. The signature alone would not show that, because a decorator
            # may supply the arguments.
            return not (is_factory and _takes_other_fields(self.factories[place]))
        if is_same(old, new, has_records=has_records, is_dict=is_dict):
            return True
        # The order of `list(SOME_SET)` differs between processes.
        may_be_shuffled = is_sorted or all(map(self._may_be_from_set, _lists_in(new)))
        if may_be_shuffled and is_same(in_order(old), in_order(new), has_records=has_records, is_dict=is_dict):
            return True
        # The default has changed. If its factory varies, `recorded` must give COMPUTED and not the first value, so we
        # have `value` find that out.
        self.value(place)
        return False

    def value(self, place: str) -> Any:
        """The value of a default, or COMPUTED. A factory is called until it is clear whether its value varies."""
        if place not in self.known:
            first = self._first_value(place)
            self.known[place] = COMPUTED if self._varies(place, first) else first
        return self.known[place]

    def varies_by_call(self, place: str) -> bool:
        """Whether a factory gives a new value at each call.

        A factory that raises when it is called alone does not count. It usually needs the record's other fields, and
        then gives the same value for the same row.
        """
        has_failed = self._first_value(place) == COMPUTED
        return not has_failed and bool(self.value(place) == COMPUTED)

    def recorded(self) -> dict[str, Any]:
        """Return the values for the registry.

        The defaults of the class's own fields, whose places have no dot, get digests in place of possible secrets. Such
        a default may be stored nowhere else, whereas a record's default usually ends up in the rows anyway.
        """
        trees = self._called_once | self.known
        for place in trees:
            if "." not in place:
                trees[place] = redacted(trees[place], self.is_public, LONG_DIGEST)
        return trees

    def is_public(self, leaf: Any) -> bool:
        """Whether a key or a value in a default is no secret.

        That is so if it is empty, a number below a million, one of the texts in `_public`, or in the source.
        """
        if isinstance(leaf, str):
            return not leaf or leaf in self._public or self._files.mentions(leaf)
        return leaf is None or abs(leaf) < 10**6 or self._files.mentions(str(leaf))

    def _may_be_from_set(self, items: list[Any]) -> bool:
        """Whether a list may have come from a set, so that its order differs between processes.

        All its items must be texts, because the hashes of numbers are the same in each process. And the source must not
        spell the list out, because its order would then be deliberate.
        """
        return all(isinstance(item, str) for item in items) and not self._files.spells_out(items)

    def _first_value(self, place: str) -> Any:
        """The tree from a factory's first call, or COMPUTED if that has raised or its value has no JSON."""
        if place not in self._called_once:
            self._called_once[place] = self._call(place)
        return self._called_once[place]

    def _varies(self, place: str, first: Any) -> bool:
        """Whether a factory's values differ, as far as a few more calls show. first: the value of its first call."""
        # Further calls would not expose a factory such as `date.today`, so we go by the look of its value.
        if self._may_be_from_clock(first):
            return True
        until = time.monotonic() + _FACTORY_S
        for _ in range(_FACTORY_CALLS_MAX - 1):
            if self._call(place) != first:
                return True
            if time.monotonic() > until:
                break
        return False

    def _may_be_from_clock(self, tree: Any) -> bool:
        """Whether a value is an ISO date or a Unix time near today, and the source does not spell it out."""
        if not is_near_today(tree):
            return False
        if isinstance(tree, str):
            return not self._files.spells_out_day(date.fromisoformat(tree[:10]))
        return not self._files.mentions(str(tree))

    def _call(self, place: str) -> Any:
        try:
            return self._tree_of(self.factories[place]())
        except Exception:  # A record's own code may raise anything.
            return COMPUTED

    def _tree_of(self, default: Any) -> Any:
        """Return a default as it is recorded: with stored names and sorted sets, or as one digest if it is large."""
        try:
            raw = _json_of(default)
        except Exception:  # Some defaults cannot be stored.
            return COMPUTED
        tree = self._with_stored_names(default, msgspec.json.decode(raw))
        if any(isinstance(holder, set | frozenset) for holder in nested(default)):
            tree = in_order(tree)
        for leaf in _scalars_in(default):
            if isinstance(leaf, Enum | date | timedelta | Decimal):
                self._public.add(str(msgspec.json.decode(to_json(leaf))))
        return tree if len(raw) <= _DEFAULT_BYTES_MAX else digest_of(tree, LONG_DIGEST)

    def _with_stored_names(self, value: Any, tree: Any) -> Any:
        """Return `tree`, which is the JSON of `value`, with each renamed field of a record under its stored name.

        Otherwise a rename with `stored_as=` would look like a change of each default that holds the renamed record.
        """
        # `inner` has the Python object behind each key or position of the tree, whose class tells which names apply.
        inner = children(value, tree) if self._stored_names and isinstance(tree, dict | list) else None
        if inner is None:
            return tree
        if isinstance(tree, list):
            return [self._with_stored_names(inner.get(position), item) for position, item in enumerate(tree)]
        names = self._stored_names.get(type(value), {})
        return {names.get(name, name): self._with_stored_names(inner[name], item) for name, item in tree.items()}

    def _is_made_at_start(self, default: Any) -> bool:
        """Whether a default is the time of this start, as in `since: datetime = datetime.now()`, or a random UUID."""
        if type(default) in (int, float):
            # It may be a Unix time in seconds, milliseconds, microseconds or nanoseconds.
            return any(_BEFORE_START <= default / unit <= time.time() for unit in (1, 10**3, 10**6, 10**9))
        text = str(self._tree_of(default))
        if RANDOM_ID.fullmatch(text):
            return not (self._files.mentions(text) or self._files.mentions(text.replace("-", "")))
        if not self._may_be_from_clock(text):
            return False
        # The date is between yesterday and a year ahead. Up to tomorrow, it is today in some time zone. A later time
        # may be a deadline from the settings, unless it has microseconds, as `datetime.now() + timedelta(days=30)` has.
        days_ahead = (date.fromisoformat(text[:10]) - date.today()).days
        return days_ahead <= 1 or _MICROSECONDS.search(text) is not None


def class_of(annotation: Any) -> Any:
    """The class of a record, without its type arguments."""
    return get_origin(annotation) or annotation


def is_near_today(tree: Any) -> bool:
    """Whether some decoded JSON is a time from yesterday to a year ahead, as a factory for an expiry would give.

    It may be an ISO text, or a Unix time in seconds, milliseconds, microseconds or nanoseconds. The 367 days are a leap
    year, and one more day for time zones.
    """
    if isinstance(tree, int | float):
        now = time.time()
        return any((now - _DAY_S) * unit <= tree <= (now + 367 * _DAY_S) * unit for unit in (1, 1e3, 1e6, 1e9))
    with suppress(ValueError):
        return -1 <= (date.fromisoformat(str(tree)[:10]) - date.today()).days <= 367
    return False


def _takes_other_fields(factory: Callable[..., Any]) -> bool:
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


def _json_of(default: Any) -> bytes:
    """Return a default's JSON. For a value such as a path or a URL, which msgspec cannot write, we ask Pydantic."""
    if default is msgspec.UNSET:
        return b"null"
    try:
        return to_json(default)
    except TypeError:
        if "pydantic_core" not in sys.modules:
            raise
        return to_json(sys.modules["pydantic_core"].to_jsonable_python(default))


def _lists_in(tree: Any) -> Iterator[list[Any]]:
    """Yield the lists in a tree whose order can differ, because they have at least two items."""
    if isinstance(tree, list) and len(tree) > 1:
        yield tree
    if isinstance(tree, dict | list):
        for item in tree.values() if isinstance(tree, dict) else tree:
            yield from _lists_in(item)


def _scalars_in(value: Any) -> Iterator[Any]:
    """Yield a value and every key, item and field in it, at any depth. The caller picks out the scalars it needs."""
    yield value
    for holder in nested(value):
        if isinstance(holder, dict):
            yield from (*holder, *holder.values())
        elif is_record(holder):
            yield from members(holder).values()
        else:
            yield from holder


def _in_records(described: ShapeBuilder, renames: Renames) -> Iterator[tuple[str, Any, Any]]:
    """The place, the default and the factory of each field of a record that has one of the two."""
    for annotation, name in described.names:
        cls, record = class_of(annotation), described.records[name]
        fields = msgspec.structs.fields(cls) if issubclass(cls, msgspec.Struct) else ()
        encoded_names = {field.name: field.encode_name for field in fields}
        stored_names = next((names for renamed, names in renames if renamed == annotation), {})
        for attribute, default, factory in _defaults_of(cls):
            # Three things can stand between a field's name in Python and its key in the shape: a Struct may rename it,
            # `stored_as=` may rename that, and a record that is stored as an array has only the field's position.
            encoded = encoded_names.get(attribute, attribute)
            key = record.place_of(stored_names.get(encoded, encoded))
            if key in record.fields:  # A field that Pydantic excludes is never stored, and so is not in the shape.
                yield f"{name}.{key}", default, factory


def _defaults_of(cls: Any) -> Iterator[tuple[str, Any, Any]]:
    """The name, the default and the factory of each field that has one of the two."""
    # A dataclass of Pydantic has no `model_fields`, and has its real defaults in `__pydantic_fields__`. We read those
    # through `vars`, because a plain dataclass that derives from it would inherit them, without its own new fields.
    pydantic_fields = getattr(cls, "model_fields", None) or vars(cls).get("__pydantic_fields__")
    if pydantic_fields:
        for name, info in pydantic_fields.items():
            if not info.is_required():
                yield name, info.default, info.default_factory
    elif issubclass(cls, msgspec.Struct):
        for info in msgspec.structs.fields(cls):
            if not info.required:
                factory = None if info.default_factory is msgspec.NODEFAULT else info.default_factory
                yield info.name, info.default, factory
    elif attrs.has(cls):
        for attribute in attrs.fields(cls):
            if attribute.default is not attrs.NOTHING:
                yield attribute.name, attribute.default, getattr(attribute.default, "factory", None)
    elif dataclasses.is_dataclass(cls):
        yield from _defaults_of_dataclass(cls)
    else:  # This is a NamedTuple, or a TypedDict, which has no defaults.
        yield from ((name, default, None) for name, default in getattr(cls, "_field_defaults", {}).items())


def _defaults_of_dataclass(cls: Any) -> Iterator[tuple[str, Any, Any]]:
    for field in dataclasses.fields(cls):
        info: Any = field.default
        if is_field_info(info):  # This is a `pydantic.Field(...)`, which holds the real default.
            if not info.is_required():
                yield field.name, info.default, info.default_factory
        elif field.default_factory is not dataclasses.MISSING:
            yield field.name, field.default, field.default_factory
        elif field.default is not dataclasses.MISSING:
            yield field.name, field.default, None
