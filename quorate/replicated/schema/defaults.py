"""`Defaults`: works out the value of each default of a class, so that the next release can tell whether it has changed.

A row that was stored before a field existed reads that field's default, so a new default changes old data. To notice
that, the registry records the tree of each default. A default that is meant to differ gets the marker COMPUTED, and is
never compared:

    default                         recorded     how we know
    "user"                          "user"       It is a constant.
    datetime.now()                  COMPUTED     It looks like the time of this start (generated_values.py).
    default_factory=list            []           A built-in type always gives the same value.
    default_factory=lambda: ["en"]  ["en"]       Several calls give the same value.
    default_factory=uuid4           COMPUTED     Two calls differ.

The constructor settles the first three. It does not call the last two, because a factory may be slow or have side
effects. `is_still` calls a factory once, to confirm a recorded value. Only `value` calls it several times, to find out
whether it varies. `recorded` then gives the registry what is known by that time.
"""

import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final

import msgspec

from quorate.replicated.encoding.json_trees import children, is_record, members
from quorate.replicated.encoding.shapes import Renames, ShapeBuilder
from quorate.replicated.encoding.values import COLLECTIONS, SCALARS, nested, to_json
from quorate.replicated.schema.default_values import COMPUTED, LONG_DIGEST, digest_of, in_order, is_same, redacted
from quorate.replicated.schema.generated_values import is_made_at_start, is_start_time, may_be_from_clock
from quorate.replicated.schema.record_defaults import class_of, defaults_in_records, takes_other_fields
from quorate.replicated.schema.source_files import SourceFiles

_DEFAULT_BYTES_MAX: Final = 1_000
"""A larger default is recorded as one digest."""
_FACTORY_CALLS_MAX: Final = 9
"""A factory that gives the same value so many times counts as constant. A coin toss passes once in 256 times."""
_FACTORY_S: Final = 0.05
"""The time after which we stop calling a slow factory, once it has given the same value twice."""


class Defaults:
    """The defaults of a class in this process. A factory is not called until somebody asks for its value.

    described: has the class of each record, with the record's name and fields in the shape.
    renames: each record that `stored_as=` applies to, with the stored names of its renamed fields.
    plain: the defaults of the class's own fields.
    varying: the locations for which the class accepts `PATH:varies`, so that their defaults are never compared.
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
        """The default factories by their locations. One such as `list` is not among them, because it gives a
        constant."""
        self.known: dict[str, Any] = {}
        """The tree of each default, or COMPUTED. A factory is missing until `value` has found out whether it varies."""
        self._public: set[str] = set()
        """The JSON forms of the dates, durations, Decimals and enum members in the defaults. These are no secrets,
        although the source seldom spells them as JSON does."""
        self._first_values: dict[str, Any] = {}
        """The first value of each factory that has been called. It says nothing about whether the values vary."""
        self._made_at_start: dict[str, Any] = {}
        """The trees of defaults such as `= datetime.now()`, for which `known` has COMPUTED. `is_still` needs them to
        notice that such a default has replaced a constant."""
        self._files = files
        self._stored_names = {class_of(record): names for record, names in renames}
        of_class = [(location, default, None) for location, default in plain.items()]  # These never have a factory.
        for location, default, factory in (*of_class, *defaults_in_records(described, renames)):
            if location in varying:
                self.known[location] = COMPUTED
            elif factory is None and self._is_made_at_start(default):
                self.known[location], self._made_at_start[location] = COMPUTED, self._tree_of(default)
            elif factory is None:
                tree = self._tree_of(default)
                self.known[location] = self._without_generated(tree) if any(map(is_record, nested(default))) else tree
            elif factory in (*SCALARS, *COLLECTIONS):
                self.known[location] = self._tree_of(factory())
            else:
                self.factories[location] = factory

    def __contains__(self, location: str) -> bool:
        return location in self.known or location in self.factories

    def is_still(self, location: str, old: Any, *, has_records: bool, is_sorted: bool, is_dict: bool = False) -> bool:
        """Whether a default still equals the recorded value `old`. A factory that still gives it is called only once.

        has_records: whether dicts in the value may be records, which can gain or lose fields without counting as
            changed.
        is_sorted: whether `old` may have been sorted before it was recorded, as Quorate 0.11.0 did with some lists.
        is_dict: whether the default is itself no record, so that its keys count even if it has records inside.
        """
        is_factory = location in self.factories
        if is_factory:
            new = self._first_value(location)
        else:
            new = self._made_at_start.get(location, self.known[location])
        if new == COMPUTED:
            # The factory has raised, or the default has no JSON or is declared to vary. With nothing to compare, it
            # passes. The exception is a factory that needs the record's other fields, because its value depends on the
            # row, whereas `old` was the same for all rows. The signature alone would not show that, because a decorator
            # may supply the arguments.
            return not (is_factory and takes_other_fields(self.factories[location]))
        if is_same(old, new, has_records=has_records, is_dict=is_dict):
            return True
        # The order of `list(SOME_SET)` differs between processes.
        may_be_shuffled = is_sorted or all(map(self._may_be_from_set, _lists_in(new)))
        if may_be_shuffled and is_same(in_order(old), in_order(new), has_records=has_records, is_dict=is_dict):
            return True
        # The default has changed. If its factory varies, `recorded` must give COMPUTED and not the first value, so we
        # have `value` find that out.
        self.value(location)
        return False

    def value(self, location: str) -> Any:
        """The value of a default, or COMPUTED. A factory is called until it is clear whether its value varies."""
        if location not in self.known:
            first = self._first_value(location)
            self.known[location] = COMPUTED if self._varies(location, first) else first
        return self.known[location]

    def varies_by_call(self, location: str) -> bool:
        """Whether a factory gives a new value at each call.

        A factory that raises when it is called alone does not count. It usually needs the record's other fields, and
        then gives the same value for the same row.
        """
        has_failed = self._first_value(location) == COMPUTED
        return not has_failed and bool(self.value(location) == COMPUTED)

    def recorded(self) -> dict[str, Any]:
        """Return the values for the registry.

        The defaults of the class's own fields, whose locations have no dot, get digests in place of possible secrets.
        Such a default may be stored nowhere else, whereas a record's default usually ends up in the rows anyway.
        """
        trees = self._first_values | self.known
        for location in trees:
            if "." not in location:
                trees[location] = redacted(trees[location], self.is_public, LONG_DIGEST)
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

    def _first_value(self, location: str) -> Any:
        """The tree from a factory's first call, or COMPUTED if that has raised or its value has no JSON."""
        if location not in self._first_values:
            self._first_values[location] = self._call(location)
        return self._first_values[location]

    def _varies(self, location: str, first: Any) -> bool:
        """Whether a factory's values differ, as far as a few more calls show. first: the value of its first call."""
        # Further calls would not expose a factory such as `date.today`, so we go by the look of its value.
        if may_be_from_clock(first, self._files):
            return True
        until = time.monotonic() + _FACTORY_S
        for _ in range(_FACTORY_CALLS_MAX - 1):
            if self._call(location) != first:
                return True
            if time.monotonic() > until:
                break
        return False

    def _call(self, location: str) -> Any:
        try:
            return self._tree_of(self.factories[location]())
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

    def _without_generated(self, tree: Any) -> Any:
        """Put COMPUTED into each field of a default such as `Settings()` that has got a random UUID or the time."""
        if isinstance(tree, list):
            return [*map(self._without_generated, tree)]
        if not isinstance(tree, dict):
            return tree
        return {
            name: COMPUTED if self._is_made_at_start(item) else self._without_generated(item)
            for name, item in tree.items()
        }

    def _is_made_at_start(self, default: Any) -> bool:
        """Whether a default without a factory looks as if it was computed at the import, like `datetime.now()`."""
        if type(default) in (int, float):
            return is_start_time(default)
        return is_made_at_start(str(self._tree_of(default)), self._files)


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
