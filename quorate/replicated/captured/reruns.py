"""`Reruns`: lets each run of a call begin with the outside objects as the first run found them.

A method gets new copies of its arguments for each run. Captured data cannot be copied, because a function may append
its result to a captured list. So before a run is repeated, its changes are undone and its files are rewound. If that is
not possible, the call fails, and nothing is written.

Other threads may change the same objects, and their changes must stay. So an object can be restored only if the run has
stored it in the state, or if it belongs to the call and the code names the attributes and keys that have changed.

A run is undone whole or not at all. A form may clean its data and set a flag, so that it does this only once. If the
data were restored but not the flag, the next run would store the raw data. So if a run changes anything that cannot be
restored, all its changes stay.

A later run usually just continues where a fetch has stopped the earlier run, and changes other fields. But if both runs
change the same field or collection of a stored object, the change may have been doubled, as with `+=`. A trial run then
begins with the stored objects as the first run found them. The call is refused unless the trial run has the same
outcome as the run before it, apart from times and random ids.
"""

from __future__ import annotations

import os
import re
from collections import Counter, OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Reversible, Set
from contextlib import suppress
from io import IOBase
from itertools import chain
from operator import is_
from traceback import clear_frames
from types import CellType, CodeType, FunctionType, TracebackType
from typing import Any, Final, NamedTuple, TypeVar, cast

from msgspec import EncodeError, Struct

from quorate.replicated.captured.code_uses import ANY
from quorate.replicated.captured.outside import UNSET, Outside, attribute, attributes, is_data, is_file, is_iterator
from quorate.replicated.encoding.values import COLLECTIONS, SCALARS, field_names, to_json
from quorate.replicated.tables.rows import Rows
from transport.telemetry.logs import logger

R = TypeVar("R")

_Parts = dict[Any, Any] | tuple[Any, ...]
"""A shallow copy of a record, a collection or a cell."""
_Sized = tuple[Any, int]
"""A collection with its size before a run."""

_LONG_ITEMS: Final = 8
"""If a run assigns a row again and again, a collection with more items than this is copied only the first time."""
_FIELDS_MAX: Final = 64
"""A dict with at most this many keys is taken for a record, such as an object of JSON."""
_GENERATED: Final = re.compile(
    rb"""
      (?<=\d{4}-\d\d-\d\d[T ]) [\d:.]+                             # the time of day after a date
    | (?<=") [0-9a-f]{8,} (?=")                                    # a short id
    | (?<![\w.]) (?P<day>\d{5}) \d{5,14} (\.\d+)? (?![\w+/$=.-])   # a Unix time, apart from its first digits
    | (?<![\w+/$=.-]) (?=[a-z_+/$=.-]*[A-Z0-9]) [\w+/$=.-]{16,}    # a UUID, a token or a salted hash
    """,
    re.VERBOSE,
)
"""Finds the parts of a value's JSON that may differ between two correct runs."""

_running: Final[set[Reruns]] = set()
_warned: Final[set[tuple[CodeType, str]]] = set()
"""The functions and variables about which this process has warned."""

_log = logger("quorate.calls")


class _ModelFields(dict[str, Any]):
    """The parts of a Pydantic model, which also remembers which fields were set, for `exclude_unset`."""

    fields_set: set[str]


class _Trial(NamedTuple):
    """What a trial run begins with, and what it must leave behind."""

    stored: list[tuple[Any, _Parts, _Parts]]
    """The stored objects whose changes were kept, with their parts before the first run and before the trial."""
    outcome: Counter[bytes]
    """What the run before the trial has written and returned."""
    others: list[tuple[Any, _Parts]]
    """The outside data that this earlier run has not stored, with its parts after that run."""
    holders: list[tuple[Any, dict[Any, Any]]]
    """The other outside objects with their variables after that run."""


class Reruns:
    """Surrounds the runs of one call."""

    def __init__(self, label: str, outside: Outside) -> None:
        self._label, self._outside = label, outside
        self._refusal = ""
        self._files: list[tuple[Any, int]] = []
        """The files that the call may read, each with its position before the first run."""
        self._moved: list[tuple[Any, int, int | None]] = []
        """The files that the last run has read, with their positions before and after that run."""
        self._traceback: TracebackType | None = None
        """Keeps the text wrappers of a run that has raised, until they can be dropped without closing their files."""
        self._requests: list[Any] = []
        """Django's requests that the call passes on. They are files, but are mostly used for their headers."""
        self._resized: list[tuple[Any, int]] = []
        """The collections from which a second run would get other items, each with its size before the last run."""
        self._before: dict[int, tuple[Any, _Parts]] = {}
        self._long_rows: set[str] = set()
        """The keys to which this run has assigned a value with a long collection."""
        self._changed: list[tuple[Any, _Parts, _Parts]] = []
        """The objects to restore, with their parts before and after the last run."""
        self._reported: dict[int, tuple[Any, _Parts, _Parts]] = {}
        """The restored objects that a run has added to a list of results."""
        self._kept: dict[int, tuple[Any, _Parts]] = {}
        """The objects whose changes were not undone, each with its parts before the first of those changes."""
        self._doubted: set[int] = set()
        """The stored objects in which a run may have built on the kept changes of an earlier run."""
        self._trial: _Trial | None = None
        """Is set if the next run is a trial run."""
        self._shared: set[int] = set()
        """The objects that a concurrent run of another call has used."""
        self._last_run: tuple[list[Any], list[tuple[Any, dict[Any, Any]]]] = [], []
        """The captured data that the last run has changed, and the other objects with their variables before it."""
        for source, uses in outside.sources.values():
            self._note_source(source, uses)

    def run(self, rows: Rows, function: Callable[[], R]) -> R:
        """Undo the previous run, if there was one, and call the function."""
        if self._files and "TextIOWrapper" in self._outside.uses.of:
            return self._run_with_open_files(rows, function)
        return self._run(rows, function)

    def _run_with_open_files(self, rows: Rows, function: Callable[[], R]) -> R:
        """A TextIOWrapper closes its file when it is dropped, but the next run needs the file. So disable `close`."""
        namespaces = [own for file, _ in self._files if "close" not in (own := getattr(file, "__dict__", {}))]
        try:
            for namespace in namespaces:
                namespace["close"] = lambda: None
            clear_frames(self._traceback)
            self._traceback = None
            return self._run(rows, function)
        except BaseException as error:
            self._traceback = error.__traceback__
            raise
        finally:
            for namespace in namespaces:
                namespace.pop("close", None)

    def _run(self, rows: Rows, function: Callable[[], R]) -> R:
        self._rewind()
        self._restore()
        self._check_sizes()
        self._raise_refusal()
        if any(self._last_run):
            self._warn_of_changes()
        trial, self._trial = self._trial, None
        for value, first, _ in trial.stored if trial else ():
            _put_back(value, first, _parts(value))
        outside = self._outside
        holders = []
        if outside.uses.changes_in_place or outside.uses.rebound:
            holders = [(one, outside.variables(one)) for one in outside.holders.values()]
            self._before = {key: (value, _parts(value)) for key, value in outside.data.items()}
            if not outside.is_complete:
                self._long_rows, rows.on_assign = set(), self._note_assigned
        sizes = [(one, len(one), -1) for one in outside.drained] + [(one, len(one), 1) for one in outside.filters]
        caches = [(one, len(one)) for one in outside.caches]
        results = [(one, len(one)) for one in outside.results]
        result: Any = UNSET
        try:
            self._meet_other_runs()
            result = function()
        finally:
            _running.discard(self)
            self._moved = [(file, start, end) for file, start in self._files if (end := _position(file)) != start]
            self._resized = [(one, size) for one, size, sign in sizes if (len(one) - size) * sign > 0]
            self._note_changes(rows, caches, holders, results)
            if trial:
                self._judge_trial(trial, _outcome(rows, result))
        if self._doubted:
            self._trial, rows.must_run_again = self._plan_trial(rows, result), True
        if self._reported:
            self._finish_reported(_stored_ids(rows))
        self._raise_refusal()
        return cast(R, result)

    def _warn_of_changes(self) -> None:
        outside, (changed, holders) = self._outside, self._last_run
        for holder, old in holders:
            is_object = type(holder) is not FunctionType
            if is_object and _changed_names(old, outside.variables(holder)) & outside.uses.assigned:
                changed.append(holder)
        for value in changed:
            name = outside.names[id(value)]
            if (outside.code, name) not in _warned:
                _warned.add((outside.code, name))
                _log.warning(
                    "%s is about to run again, and it has changed %s, which was made outside the call. Work that "
                    "depends on this data may be repeated or skipped, such as a payment that a field should allow "
                    "only once. Pass the data as an argument and return the results. Do such work before the call, "
                    "or in a job",
                    self._label,
                    f"the variable {name!r}" if name else f"an object ({type(value).__name__})",
                )

    def _plan_trial(self, rows: Rows, result: Any) -> _Trial:
        outside, stored = self._outside, _stored_ids(rows)
        doubted, self._doubted = self._doubted, set()
        kept = {key: self._kept[key] for key in (*doubted, *stored & self._kept.keys())}
        for key in kept.keys() & self._shared:  # A trial run would disturb the other call.
            self._refuse_object(kept[key][0])
        objects = outside.data | {key: value for key, (value, _) in self._kept.items()}
        return _Trial(
            stored=[(value, first, _parts(value)) for value, first in kept.values()],
            outcome=_outcome(rows, result),
            others=[(value, _parts(value)) for key, value in objects.items() if key not in stored],
            holders=[(one, outside.variables(one)) for one in outside.holders.values()],
        )

    def _judge_trial(self, trial: _Trial, outcome: Counter[bytes]) -> None:
        """Refuse the call if the trial run has had another outcome than the run before it.

        Either run may be the wrong one. The earlier run may have doubled a change, or may have skipped the write of a
        counter because an id was kept. The trial run may have skipped a write because of a change inside a library, as
        when the earlier run has removed a coupon from a session. The objects that are not stored count too, because a
        stored object may have kept a total from growing twice.
        """
        outside, uses = self._outside, self._outside.uses
        self._doubted = set()
        if (
            trial.outcome != outcome
            or any(
                value != set(parts) if isinstance(value, set) else _differs(parts, _parts(value), uses.overwritten)
                for value, parts in trial.others
            )
            or any(
                _differs(old, outside.variables(one), frozenset() if type(one) is FunctionType else uses.never_read)
                for one, old in trial.holders
            )
        ):
            for value, _, parts in trial.stored:
                _put_back(value, parts, _parts(value))
            self._refuse_object(trial.stored[0][0])

    def _raise_refusal(self) -> None:
        if self._refusal:
            raise TypeError(f"{self._label} may run more than once, so it cannot {self._refusal}")

    def _note_source(self, source: Any, uses: Set[str]) -> None:
        if is_file(type(source)):
            with suppress(OSError, ValueError, AttributeError):
                if getattr(source, "closed", False) or not source.readable():
                    return
                if source.seekable():
                    start = source.tell()
                    # Readers such as those of `codecs` read ahead, and then report a position that is too high.
                    if start == 0 or isinstance(source, IOBase) or not is_iterator(source):
                        if not _is_output(source, start):
                            self._files.append((source, start))
                        return
            if ANY in uses and not is_iterator(source) and uses.isdisjoint({"read", "readline", "__iter__"}):
                self._requests += [] if _is_streamed(source) else [source]
                return
        self._refuse_source(source)

    def _refuse_source(self, source: Any) -> None:
        self._refusal = (
            f"use an iterator or a stream ({type(source).__name__}) that was made outside the call. Read the items "
            "into a list first, and pass the list as an argument"
        )

    def _rewind(self) -> None:
        for request in filter(_is_streamed, self._requests):
            self._refuse_source(request)
        moved, self._moved = self._moved, []
        # All positions are checked first, because rewinding an upload also moves the file that it wraps.
        is_undisturbed = all(_position(file) == end for file, _, end in moved)
        for file, start, _ in moved:
            # One file may wrap another and have read ahead, so several files can only go back to their beginnings.
            if is_undisturbed and (start == 0 or len(moved) == 1):
                with suppress(OSError, ValueError, AttributeError):
                    file.seek(start)
                    continue
            self._refusal = (
                f"read a file ({type(file).__name__}) that cannot be rewound, for example because `with` has "
                "closed it. Read the file first, and pass its contents as an argument"
            )

    def _check_sizes(self) -> None:
        for collection, size in self._resized:
            if len(collection) != size:
                self._refusal = (
                    f"both read and change a {type(collection).__name__} that was made outside the call. Make it "
                    "inside the function, or pass it as an argument, so that each run gets its own copy"
                )

    def _meet_other_runs(self) -> None:
        if self._before:
            _running.add(self)
            for other in _running - {self}:
                common = self._outside.data.keys() & other._outside.data.keys()
                self._shared |= common
                other._shared |= common

    def _note_assigned(self, key: str, value: Any) -> None:
        """A new row may be an outside object that the search has not found, such as the result of a property.

        A loop may add an item to a row and assign the row again, thousands of times. To keep such a loop linear, only
        the new items of a long collection are copied after the first time.
        """
        waiting, seen, is_again = [value], set(), key in self._long_rows
        while waiting:
            part = waiting.pop()
            if type(part) in SCALARS or not is_data(type(part)) or id(part) in seen:
                continue
            seen.add(id(part))
            if isinstance(part, COLLECTIONS) and len(part) > _LONG_ITEMS:
                if is_again:
                    waiting += self._new_items(part)
                    continue
                self._long_rows.add(key)
            parts = _parts(part)
            self._before.setdefault(id(part), (part, parts))
            waiting += _values(parts)

    def _new_items(self, collection: Any) -> Iterator[Any]:
        """Copy and yield the new records and collections at both ends of a collection, each end up to an old item."""
        items = dict.values(collection) if isinstance(collection, dict) else collection
        for end in (reversed(items), items) if isinstance(items, Reversible) else ():
            for item in end:
                yield item
                if id(item) in self._before or not is_data(type(item)):
                    break
                self._before[id(item)] = item, _parts(item)
                if isinstance(item, dict) and len(item) <= _FIELDS_MAX:
                    yield from dict.values(item)

    def _note_changes(
        self, rows: Rows, caches: list[_Sized], holders: list[tuple[Any, dict[Any, Any]]], results: list[_Sized]
    ) -> None:
        """Decide whether to undo the run. The holders come with their variables before the run."""
        before, self._before, outside = self._before, {}, self._outside
        changed = {
            key: (value, old, new) for key, (value, old) in before.items() if not _is_same(old, new := _parts(value))
        }
        self._last_run = [], holders
        if not changed and not self._doubted:
            return
        stored = _stored_ids(rows)
        for key in (changed.keys() & outside.data.keys()) - outside.reports:
            value, old, new = changed[key]
            # Any other change may be that of another thread, or may only fill a global cache.
            if key in stored or key in outside.own or _changed_names(old, new) & outside.uses.assigned:
                self._last_run[0].append(value)
        for key in stored & self._kept.keys() & changed.keys():
            if self._may_have_doubled(self._kept[key][1], *changed[key]):
                self._doubted.add(key)
        # The lists and dicts inside a record belong to whoever changes the record.
        named = [value for value, old, new in changed.values() if self._is_named(value, old, new)]
        inside = (part for _, parts in _within(named, among=outside.own) for part in _values(parts))
        owned = {*map(id, named), *map(id, inside)}
        restorable = (stored | owned | (changed.keys() - outside.data.keys())) - self._shared
        has_left_mark = any(len(cache) > size and id(cache) not in restorable for cache, size in caches) or any(
            self._has_set_flag(holder, old, changed.keys()) for holder, old in holders
        )
        if (
            has_left_mark
            or changed.keys() - restorable - outside.reports
            or self._may_have_unseen_guard(changed.keys())
        ):
            self._keep(changed.values())
            if has_left_mark or changed.keys() - stored - outside.reports:
                for key in self._doubted:  # A trial run might skip some of this run's writes.
                    self._refuse_object(self._kept[key][0])
            return
        self._changed += (change for key, change in changed.items() if key in restorable)
        self._keep(changed[key] for key in changed.keys() - restorable)
        for one, size in results:
            if id(one) not in owned:
                reported = ({id(part) for part, _ in _within(one[size:])} & changed.keys()) - outside.data.keys()
                self._reported |= {key: changed[key] for key in reported}
            elif id(one) not in changed:  # This is something like an order's history, not a list of results.
                self._changed.append((one, tuple(one[:size]), tuple(one)))

    def _may_have_doubled(self, first: _Parts, value: Any, old: _Parts, new: _Parts) -> bool:
        """Whether a run from `old` to `new` may have repeated one of the kept changes, which led from `first` to `old`.

        It does no harm to overwrite a field that the code never reads, or to set a field that no earlier run has
        changed. A trial run in those cases would repeat the function's side effects without need.
        """
        if _is_same(first, old):
            return False
        if id(value) in self._shared:
            return _differs(old, new, set())
        further = _changed_names(old, new) - _changed_names(first, old)
        return _differs(old, new, further | self._outside.uses.overwritten)

    def _keep(self, changes: Iterable[tuple[Any, _Parts, _Parts]]) -> None:
        for value, old, _ in changes:
            self._kept.setdefault(id(value), (value, old))

    def _may_have_unseen_guard(self, changed: Set[int]) -> bool:
        """Whether a change, such as to a total, may depend on records of a large collection that were not copied."""
        samples, data = self._outside.samples, self._outside.data
        return bool(samples and (changed & data.keys()) - {id(part) for part, _ in _within(chain(*samples), data)})

    def _has_set_flag(self, holder: Any, old: dict[Any, Any], changed: Set[int]) -> bool:
        """Whether a run has set a variable by which the next run may decide to skip some of the `changed` objects."""
        uses, new = self._outside.uses, self._outside.variables(holder)
        names = _changed_names(old, new) - uses.never_read
        if not names or type(holder) is FunctionType or not names.isdisjoint(uses.assigned):
            return bool(names)
        # A library has set the variable, as a cached property does. Such code can only guard what the holder has.
        known = _within([holder, *new.values()], among=self._outside.data)
        return any(id(part) in changed for part, _ in chain(known, _within(map(new.get, names))))

    def _is_named(self, value: Any, old: _Parts, new: _Parts) -> bool:
        """Whether an object belongs to this call, and the code names all of its attributes or keys that differ."""
        is_named = type(value) is CellType or _changed_names(old, new) <= self._outside.uses.assigned
        return is_named and id(value) in self._outside.own

    def _finish_reported(self, stored: Set[int]) -> None:
        """Give a restored record its changes back if the last run has not used the record again.

        An earlier run has probably made such a record, and the caller must not find it half built among the results.
        """
        for key, (value, old, new) in self._reported.items():
            if key not in stored and _is_same(old, _parts(value)):
                _put_back(value, new, old)
                self._changed.append((value, old, new))

    def _refuse_object(self, value: Any) -> None:
        self._refusal = (
            f"change and store an object ({type(value).__name__}) that was made outside the call. Pass the "
            "object as an argument, so that each run gets its own copy"
        )

    def _restore(self) -> None:
        changed, self._changed = self._changed, []
        for value, old, new in changed:
            if _is_same(new, _parts(value)):
                _put_back(value, old, new)
            else:
                self._keep([(value, old, new)])


def _stored_ids(rows: Rows) -> set[int]:
    return {id(part) for part, _ in _within(value for _, value in rows.held())}


def _outcome(rows: Rows, result: Any) -> Counter[bytes]:
    """A run's number of writes, its result and its changed rows, without their times and random ids."""
    outcome: Counter[bytes] = Counter()
    for name, value in ("writes", rows.changes), ("result", result), *rows.changed():
        text = to_json(name)
        with suppress(EncodeError, TypeError, ValueError):  # A deleted row has no JSON, and a result need not have any.
            text += to_json(value)
        outcome[_GENERATED.sub(rb"\g<day>*", text)] += 1
    return outcome


def _position(file: Any) -> int | None:
    """None if the file is closed, or if a loop over a text file has stopped halfway."""
    with suppress(OSError, ValueError):
        return int(file.tell())
    return None


def _is_streamed(request: Any) -> bool:
    """Whether the body of Django's request has been read, and has not been kept."""
    return attribute(request, "_read_started") is True and attribute(request, "_body") is attribute(request, "_post")


def _is_output(file: Any, position: int) -> bool:
    """Whether a writable file has nothing left to read. Rewinding such a file would overwrite a log, for example."""
    if not file.writable():
        return False
    with suppress(OSError):
        if isinstance(file, IOBase) and getattr(file, "name", None) is not None:
            return os.fstat(file.fileno()).st_size <= position  # A seek could disturb another thread that writes.
    file.seek(0, os.SEEK_END)
    if file.tell() == position:
        return True
    file.seek(position)
    return False


def _parts(value: Any) -> _Parts:
    kind: Any = type(value)
    if kind is CellType:
        return {"cell_contents": value.cell_contents}
    if issubclass(kind, dict):
        return dict((OrderedDict if issubclass(kind, OrderedDict) else dict).items(value))
    names = field_names(kind)
    if names is None:
        return tuple(value)
    if not hasattr(kind, "model_fields_set"):
        return attributes(value, names)
    fields = _ModelFields(attributes(value, names))
    fields.fields_set = set(value.model_fields_set)
    return fields


def _is_same(old: _Parts, new: _Parts) -> bool:
    if len(old) != len(new) or not all(map(is_, old, new)):
        return False
    return isinstance(old, tuple) or isinstance(new, tuple) or all(map(is_, old.values(), new.values()))


def _changed_names(old: _Parts, new: _Parts) -> set[Any]:
    """The attributes or keys that differ. The items of other collections have no names, and count as UNSET."""
    if isinstance(old, tuple) or isinstance(new, tuple):
        return {UNSET}
    return {name for name in old.keys() | new.keys() if old.get(name, UNSET) is not new.get(name, UNSET)}


def _differs(old: _Parts, new: _Parts, ignored: Set[str]) -> bool:
    """Whether the values differ, apart from some attributes or keys. An equal copy counts as no change."""
    if isinstance(old, tuple) or isinstance(new, tuple):
        return old != new
    names = _changed_names(old, new) - ignored
    return [old.get(name, UNSET) for name in names] != [new.get(name, UNSET) for name in names]


def _values(parts: _Parts) -> Iterable[Any]:
    return parts.values() if isinstance(parts, dict) else parts


def _put_back(value: Any, parts: _Parts, current: _Parts) -> None:
    if isinstance(parts, tuple):
        value.clear()
        (value.update if isinstance(value, set) else value.extend)(parts)
    elif isinstance(value, dict):
        base: Any = OrderedDict if isinstance(value, OrderedDict) else dict  # A subclass may convert the values.
        for key in _changed_names(parts, current):
            if key in parts:
                base.__setitem__(value, key, parts[key])
            else:
                base.pop(value, key, None)
        if [*current][: len(parts)] != [*parts]:  # A key that was put back has lost its place.
            for key in parts:
                base.__setitem__(value, key, base.pop(value, key, parts[key]))
    else:
        assign = setattr if isinstance(value, Struct) else object.__setattr__  # Validators must not run again.
        for name in _changed_names(parts, current):
            if parts[name] is not UNSET:
                assign(value, name, parts[name])
        if isinstance(parts, _ModelFields):  # Extra fields are not restored, so they stay set.
            assign(value, "__pydantic_fields_set__", (value.model_fields_set - parts.keys()) | parts.fields_set)


def _within(values: Iterable[Any], among: Container[int] | None = None) -> Iterator[tuple[Any, _Parts]]:
    """The records and collections in these values at any depth, each with its parts. `among` limits them by `id`."""
    waiting, seen = [*values], set()
    while waiting:
        value = waiting.pop()
        if among is not None and id(value) not in among:
            continue
        if type(value) not in SCALARS and is_data(type(value)) and id(value) not in seen:
            seen.add(id(value))
            parts = _parts(value)
            yield value, parts
            waiting += _values(parts)
