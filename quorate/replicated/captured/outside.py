"""`Outside`: finds the objects that a call uses, and that outlast each of its runs.

The search begins at a function's closure, defaults and globals, and at the arguments that cannot be copied. It follows
only the attributes that the code names, and only the application's own helpers. Otherwise, every web request and every
logger would lead to a stream. It evaluates no properties, because a property of an ORM's object may send a query.
"""

from __future__ import annotations

import dis
import gc
import inspect
import sys
import sysconfig
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from datetime import date, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache, partial
from itertools import chain, compress, count, cycle, filterfalse, islice, repeat
from operator import is_
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    GeneratorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, Final, TypeVar, cast
from uuid import UUID

from quorate.replicated.captured.code_uses import ADDING, ANY, REFILLED, uses_in
from quorate.replicated.encoding.values import COLLECTIONS, SCALARS, field_names

F = TypeVar("F", bound=Callable[..., Any])

UNSET: Final = object()

_ANY: Final = frozenset({ANY})
_LOOKUPS: Final = frozenset({"__getitem__", "__contains__", "get"})
_LOOPS: Final = frozenset({"__iter__", "items", "values"})
_SAMPLE_ITEMS: Final = 64
"""If a call only picks from a collection, the search ends after this many items, because the collection may be huge."""
_PARTS_OF_AN_ITEM_MAX: Final = 256
"""Items with more parts than this on average may refer to each other in a cycle."""
_READING: Final = ("read", "fetch", "__iter__", "__next__", "chunks", "save")
"""The beginnings of the names of the methods that take data from a file or a cursor."""
_STANDARD_LIBRARY: Final = (sysconfig.get_path("stdlib"), "<frozen")
_LRU_CACHE: Final = type(lru_cache(print))


def _cached(function: F) -> F:
    """`lru_cache` with the function's own signature, because mypy does not know that a class is hashable."""
    return cast("F", lru_cache(maxsize=8_192)(function))


class Outside:
    """The outside objects of one call of `function`, whose state has the class `owner`.

    may_capture: False for a method, which gets the data of a call only through its arguments.
    """

    def __init__(
        self, function: Callable[..., Any], owner: type, arguments: Iterable[Any] = (), *, may_capture: bool = True
    ) -> None:
        self._owner, self._may_capture, self._has_sources = owner, may_capture, False
        self._function, state = _innermost(function)
        self.code = self._function.__code__
        self._packages = {str(one.__module__).partition(".")[0] for one in (self._function, owner)}
        self._helpers: set[CodeType] = set()
        self._read_uses = partial(uses_in, self.code, state)
        self.uses = self._read_uses()
        self._is_outdated = True
        while self._is_outdated:  # A helper may name further attributes of an object that the search has passed.
            self.sources: dict[int, tuple[Any, Set[str]]] = {}
            """The files and iterators that the code may read, each with its uses. Like the rest, they go by `id`."""
            self.data: dict[int, Any] = {}
            """The records, collections and cells that the code may change."""
            self.own: set[int] = set()
            """The data that belongs to this call, because it was not reached through a global or another object."""
            self.drained: list[Any] = []
            """The collections from which the code may take items, as in `while todo: todo.pop()`."""
            self.filters: list[Any] = []
            """The call's own lists and sets that the code both asks and fills, as in `if name not in seen`."""
            self.caches: list[Any] = []
            """The collections in which the code may look for what an earlier run has left there."""
            self.holders: dict[int, Any] = {}
            """The objects and functions in whose `variables` the code may note that it has done some work."""
            self.results: list[list[Any]] = []
            """The lists to which the code only adds."""
            self.reports: set[int] = set()
            """The call's own dicts that the code only fills, and then returns or counts."""
            self.samples: list[list[Any]] = []
            """The few items that the search has taken from each large collection whose items the code may change."""
            self.names: dict[int, str] = {}
            """For each object, the variable through which the search has reached it, or "" if there is none."""
            self._name = ""
            self.is_complete = True
            self._is_outdated = self._has_skipped = False
            self._items_left = _SAMPLE_ITEMS
            self._waiting: deque[tuple[Any, Set[str], bool]] = deque()
            for value in function, *arguments:
                self._add(value, _ANY, is_own=True)
            self._add_methods(owner, self.uses.attributes.union(self.uses.of.get(state, ())))
            self._search()
            if self.sources and self._has_skipped and not self._has_sources:
                self._is_outdated = self._has_sources = True  # The rest of a long list may have further files.

    def variables(self, holder: Any) -> dict[Any, Any]:
        """An object's attributes apart from a record's fields, or the globals and the closure that a function reads."""
        kind: Any = type(holder)
        if kind is FunctionType:
            variables = {name: holder.__globals__.get(name) for name in uses_in(holder.__code__).globals}
            return variables if holder is self._function else variables | _closure(holder)
        if kind is _LRU_CACHE:  # Its entries cannot be read, so each miss counts as a new variable.
            return {holder.cache_info().misses: True} | self.variables(holder.__wrapped__)
        own = None
        if kind is not ModuleType:
            with suppress(AttributeError):
                own = object.__getattribute__(holder, "__dict__")
        if own is None:
            own = {name: attribute(holder, name) for name in self.uses.attributes}
        private = attribute(holder, "__pydantic_private__")
        variables = {**own, **private} if isinstance(private, dict) else dict(own)
        for name in field_names(kind) or ():
            variables.pop(name, None)
        return variables

    def _search(self) -> None:
        seen: dict[tuple[int, int, bool], Any] = {}
        while self._waiting:
            value, uses, is_own = visit = self._waiting.popleft()
            if seen.setdefault((id(value), id(uses), is_own), visit) is visit:
                self._name = self.names[id(value)]
                self._visit(value, uses, is_own)

    def _visit(self, value: Any, uses: Set[str], is_own: bool) -> None:
        kind: Any = type(value)
        if kind is FunctionType:
            self._visit_function(value)
        elif kind is partial:
            for part in value.func, *value.args, *value.keywords.values():
                self._add(part, _ANY, is_own)
        elif kind is MethodType and self._is_followed(value.__func__):
            self._add(value.__func__, _ANY)
            self._add(value.__self__, self.uses.of.get("self", _ANY))
        elif kind in (MethodType, BuiltinFunctionType):
            self.is_complete &= inspect.ismodule(value.__self__)  # A method such as `orders.get` may return a record.
            if value.__name__.startswith(_READING):
                self._add(value.__self__, {value.__name__})
        elif issubclass(kind, type):
            self._add_methods(value, {"__init__", "__post_init__", *uses})
            self.is_complete &= is_immutable(value) or all(is_immutable(type(_member(value, use))) for use in uses)
        elif issubclass(kind, (*COLLECTIONS, bytearray)):
            self._visit_collection(value, uses, is_own)
        elif (resolve := attribute(value, "_get_current_object")) is not UNSET:
            with suppress(RuntimeError):  # Flask's proxies raise this outside a request.
                self._add(resolve(), uses)
        elif is_file(kind) or is_iterator(value):
            self._visit_source(value, uses)
        else:
            self._visit_object(value, uses, is_own)

    def _add(self, value: Any, uses: Set[str], is_own: bool = False) -> None:
        if value is not UNSET and not is_immutable(type(value)):
            self._waiting.append((value, uses, is_own))
            self.names.setdefault(id(value), self._name)

    def _is_followed(self, function: Any) -> bool:
        if type(function) is not FunctionType:
            return False
        package, file = str(function.__globals__.get("__name__")).partition(".")[0], function.__code__.co_filename
        is_installed = "-packages" in file or file.startswith(_STANDARD_LIBRARY) or package == "quorate"
        return function is self._function or package in self._packages or not is_installed

    def _visit_function(self, function: FunctionType) -> None:
        self._add(getattr(function, "__wrapped__", None), _ANY)
        if not self._is_followed(function):
            return
        code, is_own = function.__code__, function is self._function
        if not is_own and code not in self._helpers:
            self._helpers.add(code)
            self.uses, self._is_outdated = self._read_uses(frozenset(self._helpers)), True
        in_code = uses_in(code)
        variables = dict(
            zip(code.co_varnames[: code.co_argcount][::-1], (function.__defaults__ or ())[::-1], strict=False)
        )
        variables |= function.__kwdefaults__ or {}
        variables |= _closure(function)
        self.holders[id(function)] = function
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True) if is_own else ():
            if name in in_code.rebound and name in in_code.of and name in variables:
                self._note_data(cell, is_own)
                self.names[id(cell)] = name
        for name in (variables.keys() & in_code.of.keys()) | in_code.globals:
            value = variables[name] if name in variables else function.__globals__.get(name)
            if value is None and name in function.__globals__:
                self.is_complete = False  # The first run may put a record there.
            # A callback that is passed to a method may draw the next item for each run, as a test's stand-in does.
            is_stand_in = in_code.of[name] == {"__next__"} and not _is_reader(type(value))
            is_of_callback = name in variables and not is_own and not is_stand_in
            if self._may_capture or is_of_callback or type(value) is FunctionType:
                uses = self.uses.of.get(name, _ANY) if ANY in in_code.of[name] else in_code.of[name]
                self._name = name
                self._add(value, uses, is_own and name in variables)

    def _visit_collection(self, value: Any, uses: Set[str], is_own: bool) -> None:
        if uses <= ADDING:  # The code only collects its results here.
            self.results += [value] if isinstance(value, list) else []
            return
        if is_report := is_own and uses == {ANY, "__setitem__"}:
            self.reports.add(id(value))
        is_looked_up = isinstance(value, dict) and not is_report and not uses.isdisjoint({ANY, "__getitem__"})
        if is_looked_up or not uses.isdisjoint({"__contains__", "get", "setdefault"}):
            self.caches.append(value)
        if "setdefault" in uses or uses & ADDING:  # The first run may put a record into this cache.
            self.is_complete = False
        items: Collection[Any] = dict.values(value) if isinstance(value, dict) else value
        if self.uses.takes_items and not uses <= _LOOKUPS | _LOOPS and not any(map(self._is_hook, [*islice(items, 1)])):
            self.drained.append(value)
        if is_own and "__contains__" in uses and uses & ADDING and REFILLED not in uses and not isinstance(value, dict):
            self.filters.append(value)
        self._visit_items(value, items, uses, is_own)

    def _visit_items(self, value: Any, items: Collection[Any], uses: Set[str], is_own: bool) -> None:
        """Visit all items of a collection if a loop may change them, and otherwise only as many as are cheap."""
        limit = len(items)
        is_looped = uses & _LOOPS or (
            is_own and ANY in uses and (limit <= _SAMPLE_ITEMS or items is value or self._has_sources)
        )
        if not (is_looped and self.uses.has_loop and (self._has_sources or self._may_change(items))):
            if limit > self._items_left:
                limit, self._has_skipped = min(2, self._items_left), True  # A few items show the classes of the rest.
                if self._may_change([*islice(items, _SAMPLE_ITEMS + 1)]):
                    self.samples.append([*islice(items, limit)])
            self._items_left -= limit
        if limit == len(items):
            self._note_data(value, is_own)
        self.is_complete &= limit == len(items)
        sample = [*islice(items, limit)]
        if not SCALARS.issuperset(map(type, sample)):
            for item in sample:
                self._add(item, _ANY, is_own)

    def _may_change(self, items: Collection[Any]) -> bool:
        """Whether the code may change anything in these items, which may be a long catalogue that it only reads.

        The items are taken apart one level and one class at a time, because that needs no loop in Python for each item.
        """
        if not self.uses.changes_in_place or len(items) <= _SAMPLE_ITEMS:
            return bool(self.uses.changes_in_place)
        level, parts_left = [*items], len(items) * _PARTS_OF_AN_ITEM_MAX
        while level and parts_left > 0:
            inner: list[Any] = []
            for kind in filterfalse(is_immutable, {*map(type, level)}):
                fields = field_names(kind)
                if not is_data(kind) or self.uses.may_change(kind, fields):
                    return True
                same = compress(level, map(is_, map(type, level), repeat(kind)))
                inner += islice(_parts_of(kind, fields, same), parts_left)
            level, parts_left = inner, parts_left - len(inner)
        return bool(level)

    def _is_hook(self, item: Any) -> bool:
        """A program pops a callback so that it is called only once. That is safe unless the callback uses the state."""
        function = item.func if type(item) is partial else item
        if type(function) is not FunctionType:
            return callable(item)
        code = function.__code__
        uses = (use for name in code.co_varnames[: code.co_argcount] for use in uses_in(code).of.get(name, ()))
        return not any(_member(self._owner, use) is not None for use in uses if not use.startswith("__"))

    def _note_data(self, value: Any, is_own: bool) -> None:
        self.data[id(value)] = value
        if is_own:
            self.own.add(id(value))

    def _visit_source(self, value: Any, uses: Set[str]) -> None:
        kind = type(value)
        if is_file(kind):
            self._visit_object(value, uses, is_own=False)  # Django's request is a file too.
            is_read = ANY in uses or any(use.startswith(_READING) for use in uses)
        elif self._is_refilled(value, uses) or (uses == {"__next__"} and _is_endless(value)):
            is_read = False  # It does no harm to skip an id.
        else:
            is_read = ANY in uses or any(callable(_member(kind, use)) for use in uses - {"keys", "close", "execute"})
        if is_read:
            self.sources[id(value)] = value, uses

    def _is_refilled(self, cursor: Any, uses: Set[str]) -> bool:
        """Whether each run executes its own query on a cursor. A helper may know the cursor by another name."""
        if not _member(type(cursor), "execute"):
            return False
        if REFILLED in uses or getattr(cursor, "description", UNSET) is None:
            return True
        parameters = (name for code in self._helpers for name in code.co_varnames[: code.co_argcount])
        in_helpers = (self.uses.of.get(name, _ANY) for name in parameters)
        return uses == _ANY and any(
            REFILLED in one and any(use.startswith(_READING) for use in one) for one in in_helpers
        )

    def _visit_object(self, value: Any, uses: Set[str], is_own: bool) -> None:
        kind: Any = type(value)
        names = self.uses.attributes if ANY in uses else uses
        if has_methods := self._add_methods(kind, {*names, "__call__"}):
            names = names | self.uses.of.get("self", set())
        fields = field_names(kind)
        if fields is None:
            is_own = False
            self._visit_unknown(value, uses, names)
        else:
            self._note_data(value, is_own)
            if has_methods or self.uses.assigned.difference(fields):
                self.holders[id(value)] = value
            for name in fields if ANY in uses else ():
                if is_data(type(part := attribute(value, name))):
                    self._add(part, _ANY, is_own)
        for name in names:
            self._add(attribute(value, name), self.uses.of.get(name, _ANY), is_own)

    def _visit_unknown(self, value: Any, uses: Set[str], names: Set[str]) -> None:
        """Visit an object that is not a record, such as a service, a form or a request."""
        kind: Any = type(value)
        self.is_complete = self.is_complete and _gives_only_constants(value, uses)
        self._add(attribute(value, "__wrapped__"), _ANY)
        if _member(kind, "get_json") or _member(kind, "FILES"):
            for part in _parts_of_request(value, names):
                self._add(part, _ANY, is_own=True)
        elif not _is_standard_module(value):
            self.holders[id(value)] = value
        if "iter_lines" in names or "iter_content" in names:
            self._add(attribute(value, "raw"), _ANY)  # This is the stream of a response of `requests`.
        # An upload or a progress bar passes a loop on to the file or the iterator that it wraps.
        if type(loop := _member(kind, "__iter__")) is FunctionType and not is_file(kind):
            for name in uses_in(loop.__code__).of.get("self", ()):
                self._add(attribute(value, name), uses)

    def _add_methods(self, kind: Any, names: Iterable[str]) -> bool:
        """Follow the application's own methods and properties among these names. Returns whether there are any."""
        methods = [method for name in names if self._is_followed(method := _method(kind, name))]
        for method in methods:
            self._add(method, _ANY)
        return bool(methods)


def _innermost(function: Any) -> tuple[Any, str]:
    """The plain function behind partials, bound methods and decorators, and its parameter for the state."""
    place = 0
    while True:
        if isinstance(function, partial):
            function, place = function.func, place + len(function.args)
        elif isinstance(function, MethodType):
            function, place = function.__func__, place + 1
        elif (wrapped := attribute(function, "__wrapped__")) is not UNSET:
            function = wrapped
        elif isinstance(function, FunctionType):
            return function, "".join(function.__code__.co_varnames[place : place + 1])
        else:  # A callable that is written in C has no code to read.
            function, place = _method(type(function), "__call__") or (lambda: None), place + 1


def _parts_of(kind: type, fields: tuple[str, ...] | None, values: Iterable[Any]) -> Iterator[Any]:
    """The contents of some records or collections of one class."""
    if fields is None:
        return chain.from_iterable(map(dict.values, values) if issubclass(kind, dict) else values)
    if _keeps_in_dict(kind, fields):  # To read a field of an ORM's record might send a query.
        return chain.from_iterable(map(dict.values, map(vars, values)))  # type: ignore[arg-type]
    records = [*values]
    return chain.from_iterable(map(getattr, records, repeat(name), repeat(None)) for name in fields)


def _closure(function: FunctionType) -> dict[str, Any]:
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            variables[name] = cell.cell_contents
    return variables


def _parts_of_request(request: Any, names: Set[str]) -> Iterator[Any]:
    """Flask and Django parse a request's body on first use, and then keep the result for all later runs."""
    with suppress(Exception):  # If the body is malformed, the function gets that error when it asks.
        if "json" in names or "get_json" in names:
            yield request.get_json(silent=True)
    with suppress(Exception):
        for name in names & {"files", "FILES", "stream"}:
            if name == "stream" or request.content_type.startswith("multipart/"):
                yield getattr(request, name)


def _is_standard_module(value: Any) -> bool:
    return type(value) is ModuleType and value.__name__ in sys.stdlib_module_names


def _gives_only_constants(value: Any, uses: Set[str]) -> bool:
    """Whether the code can get no record or collection from an object, as when it only reads `settings.rate`."""
    kind: Any = type(value)
    if _is_standard_module(value):
        return True  # A call such as `time.time()` returns none of the application's records.
    for name in uses:
        member, own = _member(kind, name), attribute(value, name)
        if (member is None and own is UNSET) or not is_immutable(type(member if own is UNSET else own)):
            return bool(kind.__module__ == "dataclasses")  # A generated constructor has markers for its defaults.
    return True


def attributes(value: Any, names: tuple[str, ...]) -> dict[str, Any]:
    """The `attribute` for each of these names."""
    if not _keeps_in_dict(type(value), names):
        return {name: attribute(value, name) for name in names}
    own: dict[str, Any] = dict(object.__getattribute__(value, "__dict__"))
    return own if tuple(own) == names else {name: own.get(name, UNSET) for name in names}


@_cached
def _keeps_in_dict(kind: Any, names: tuple[str, ...]) -> bool:
    has_slots = any(type(_member(kind, name)) is MemberDescriptorType for name in names)
    return not has_slots and _member(kind, "__dict__") is not None


def attribute(value: Any, name: str) -> Any:
    """An attribute that an object has in a slot or in its `__dict__`, or else UNSET. No property is evaluated."""
    slot = _member(type(value), name)
    try:
        if type(slot) is MemberDescriptorType:
            return slot.__get__(value)
        own: Mapping[str, Any] = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return UNSET
    return own.get(name, UNSET)


@_cached
def _member(kind: Any, name: str) -> Any:
    return next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)


@_cached
def _method(kind: Any, name: str) -> FunctionType | None:
    member = _member(kind, name)
    if type(member) in (property, cached_property):
        member = member.fget if type(member) is property else member.func
    while (wrapped := attribute(member, "__wrapped__")) is not UNSET:
        member = wrapped
    return member if type(member) is FunctionType else None


@_cached
def is_immutable(kind: Any) -> bool:
    """Whether a run can neither change nor use up a value of this class."""
    return issubclass(
        kind, (*SCALARS, date, time, timedelta, tzinfo, Decimal, UUID, Enum, frozenset, range, count, cycle, repeat)
    )


@_cached
def is_data(kind: Any) -> bool:
    """Whether the objects of this class are records or collections."""
    return issubclass(kind, (*COLLECTIONS, bytearray)) or field_names(kind) is not None


def is_file(kind: Any) -> bool:
    """Whether the objects of this class can be read like files."""
    return _member(kind, "read") is not None and _member(kind, "readline") is not None


def _is_reader(kind: Any) -> bool:
    """Whether the objects of this class hand out the rows of a file or a database."""
    return is_file(kind) or _member(kind, "fetchone") is not None or kind.__module__ in ("csv", "_csv")


def is_iterator(value: Any) -> bool:
    """Whether an object hands out each of its items only once. A proxy or a mock may only seem to do that."""
    return any(
        _member(type(value), name) is not None and inspect.isroutine(getattr(value.__class__, name, None))
        for name in ("__next__", "fetchone")
    )


def _is_endless(iterator: Any) -> bool:
    """Whether an iterator makes its items up, as a generator of ids does."""
    kind = type(iterator)
    if step := _method(kind, "__next__"):
        endings = {"StopIteration", "next", "__next__", "pop", "popleft"}
        return not _member(kind, "close") and endings.isdisjoint(step.__code__.co_names)
    if kind is GeneratorType:
        code = iterator.gi_code
        can_return = any(step.opname in ("RETURN_VALUE", "RETURN_CONST") for step in dis.get_instructions(code))
        if not can_return or "count" in code.co_names[:2]:
            return True
    parts = gc.get_referents(iterator)  # A generator expression or a `map` may draw from `itertools.count`.
    parts += gc.get_referents(*(part for part in parts if type(part) is tuple))
    return {type(part) for part in parts if is_iterator(part)} == {count}
