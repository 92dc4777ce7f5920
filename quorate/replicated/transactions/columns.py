"""`Columns`: finds the lists from which a method takes its keys, so that prefetch.py can fetch the next ones.

A method mostly takes its keys from a list: in its arguments, in a row that it has read, or from a loop over a table. So
the values at hand are sorted into *columns*, one for each list, and one for each field of the records in a list. The
argument `[Line(item="tea", count=2), Line(item="jam", count=1)]` gives the columns `["tea", "jam"]` and `[2, 1]`. If
the method then misses the key "tea", it is likely to read "jam" next.

To collect values takes time, so we add the sources one by one, and only while the sought value is not explained:

1. The arguments.
2. The rows: those that the run has decoded, those in the pages of its scans, and those that earlier predictions have
   fetched.
3. The method's local variables. Only `positions_in_loop` goes this far. It serves a loop that makes a lookup, a scan or
   a count in each pass, such as `for email in emails: by_email.find(email)`.

The method may never use a value that we come across, so we look only at what is stored in it. That is why we avoid
`isinstance`, which would evaluate a lazy proxy such as Django's `request.user`, and `getattr`, which would make
SQLAlchemy flush its session and reload an expired object. We also bypass the methods of a subclass of `list` or `dict`.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from enum import Enum
from functools import lru_cache
from inspect import getattr_static
from itertools import islice
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple, TypeAlias
from uuid import UUID

from quorate.replicated.encoding.layout import KeyCodec
from quorate.replicated.encoding.values import ValueCodec, field_names
from quorate.replicated.transactions.index_reads import StoredIndex
from quorate.replicated.transactions.loops import Positions, in_step
from quorate.replicated.transactions.read_requests import ReadRequest, next_page
from quorate.replicated.transactions.transaction import Transaction
from quorate.replicated.transactions.working_set import WorkingSet
from transport.util.interrupts import is_from_signal

COLUMN_MAX: Final = 20_000
"""Of a longer list, only so many values are looked at."""
PLAIN_PARTS: Final = frozenset({str, int, UUID})
"""The usual classes of keys. A list of only these becomes a column without a look at each value."""

_DEPTH_MAX: Final = 6
"""Values that are nested deeper than this are not collected."""
_RECORD_PARTS_MAX: Final = 4
"""A tuple with no more parts counts as a record, such as an item and its amount, and a longer one as a list."""
_LONG_WALK: Final = 64
"""If a loop follows a list in which more values than this are left, we do not search for other lists."""
_KEY_PARTS: Final = (str, int, UUID, date, Enum)
_COLLECTIONS: Final = (list, tuple, set, frozenset, dict, deque)
_LISTS: Final = (list, tuple, set, frozenset, deque, range)

Variables: TypeAlias = Callable[[], Iterable[tuple[Hashable, Any]]]
"""Returns the local variables of the method, each after a name."""
_Groups: TypeAlias = defaultdict[Hashable, list[Any]]
"""Values by a name that says where they come from."""


class RowOrigin(NamedTuple):
    """A table, and the index through which it is read, if any."""

    prefix: str
    keys: KeyCodec
    codec: ValueCodec
    by: StoredIndex | None = None


@dataclass(frozen=True, eq=False)
class Prefetched:
    """The keys or pages that one prediction has asked for. The first request is the miss that has caused it.

    In `for name in names: for line in self.orders[name].lines: self.stock[line.item]`, the orders are prefetched first.
    Their lines then tell which rows of `stock` the later passes will read, before the method has seen those orders.
    """

    origin: RowOrigin
    requests: list[ReadRequest]

    def rows(self, working_set: WorkingSet) -> Iterator[tuple[str, bytes]]:
        """The keys and stored values of the rows that have arrived."""
        index = self.origin.by
        for request in self.requests:
            if isinstance(request, str):
                row = working_set.peek(request)  # It is the value and its revision, or None if it has not arrived.
                if row and row[0] is not None:
                    yield request, row[0]
                continue
            page: Any = request
            while answer := working_set.peek(page):
                rows, has_more = answer
                for key, value in rows:
                    # The page of an index has sort keys, each of which ends with the name of its row.
                    yield index.row_key(key) if index else key, value
                if not has_more:
                    break
                page = next_page(page, rows[-1][0])


class Columns:
    """The columns of one run.

    rows: the run's decoded rows by their keys (quorate/replicated/tables/rows.py). scanned: how to decode the rows of
    each table that the run has looped over, by its prefix. Both grow while the run goes on.
    records_max: how many items of each list to take apart. A list of plain keys is cheap, and has no such limit.
    """

    def __init__(
        self,
        run: Transaction,
        arguments: tuple[Any, ...],
        rows: dict[str, Any],
        scanned: Mapping[str, tuple[KeyCodec | None, ValueCodec]],
        records_max: int = COLUMN_MAX,
    ) -> None:
        assert run.prefetch_hints, "only a run that fetches lacks rows"
        self._run = run
        self._hints = run.prefetch_hints
        """The call's earlier predictions are in its `prefetched`, and all fetched rows are in its `working_set`."""
        self._arguments, self._rows, self._scanned = arguments, rows, scanned
        self.records_max = records_max
        self.by_name: dict[Hashable, list[Any]] = {}
        """The columns, each under a name that says where its values come from."""

        # These fields say how much of each source is in the columns, so that nothing is added twice.
        self._rows_added = 0
        """How many of the first `_rows` have been added."""
        self._paged: dict[str, bytes] = {}
        """The stored rows in the pages of the run's scans. The run's `PageCache` owns this dict, and begins a new one
        when it is full."""
        self._paged_added = 0
        """How many of the first `_paged` have been added."""
        self._added: set[Hashable] = set()
        """Each `Prefetched` that has been added, and the id and the length of each such local variable."""

    def rewind(self, kept: int) -> None:
        """Note that a savepoint has removed or reordered the run's rows, except for the first `kept`."""
        self._rows_added = min(self._rows_added, kept)

    def find(self, value: Any) -> list[tuple[Hashable, int]]:
        """Return the name of each column that has a value, with its index there.

        The newer rows are added to the columns only if the value is not found without them.
        """
        if self._arguments:
            self._add(self._arguments, "arguments", depth=0)
            self._arguments = ()  # They are added only once.
        found = self._search(value)
        if not found and self._add_rows():
            return self._search(value)
        return found

    def positions_in_loop(self, variables: Variables, reach: int, value: Any, previous: Any) -> Positions:
        """Return the positions along which a loop may be going, if its last two passes had `previous` and then `value`.

        `in_step` keeps those at which `value` directly follows `previous`. We stop at the cheapest source that explains
        the loop, so there are three exits.

        reach: how many further values the caller will prefetch.
        """
        # 1. The loop is in step with a long column that we have already, as in `for day in days` over an argument.
        positions = self._positions(value)
        if any(len(column) - index > _LONG_WALK for column, index in in_step(positions, previous)):
            return positions
        # 2. The loop follows a list in a row, as in `for day in self.trips[name].days`. If no argument or row has the
        # value in a list, the method may have computed it, as in `days = [parse(text) for text in texts]`.
        self._add_rows()
        is_in_a_list = any(len(self.by_name[name]) > 1 for name, _ in self.find(value))
        if not is_in_a_list:
            self._add_variables(variables)
        positions = self._positions(value)
        # We need no list that is in step if the value has not moved, as that of an outer loop, or if the columns are so
        # short that all their values are fetched anyway.
        is_all_taken = all(len(column) <= reach for column, _ in positions)
        if previous == value or is_all_taken or in_step(positions, previous):
            return positions
        # 3. The loop jumps about in a long list. It may be going through a selection in a variable, such as
        # `weekends = [day for day in days if day.weekday() > 4]`. If no variable fits, the long list has to do.
        self._add_variables(variables)
        return in_step(self._positions(value), previous) or positions

    def _positions(self, value: Any) -> Positions:
        return [(self.by_name[name], index) for name, index in self._search(value)]

    def _search(self, value: Any) -> list[tuple[Hashable, int]]:
        return [(name, column.index(value)) for name, column in self.by_name.items() if value in column]

    def _add_variables(self, variables: Variables) -> None:
        """Add the collections that the method has made, such as `emails = [email.lower() for email in given]`."""
        for name, value in variables():
            kind: Any = type(value)
            if not issubclass(kind, _COLLECTIONS):
                continue
            # A collection is added again only if its length has changed.
            version = id(value), _builtin_base(kind).__len__(value)
            if version not in self._added:
                self._added.add(version)
                with suppress(RuntimeError):  # Another thread may change it.
                    self._add([value], name, depth=0)

    def _add_rows(self) -> bool:
        """Add the rows that have come since the last time; returns whether there were any."""
        groups: _Groups = defaultdict(list)
        self._group_paged_rows(groups)
        for key in _keys_since(self._rows, self._rows_added):
            if key not in self._paged:  # Otherwise `_group_paged_rows` has added the row.
                row = self._rows[key]
                groups[row.codec].append(row.value)
        self._rows_added = len(self._rows)
        self._group_prefetched_rows(groups)
        for name, values in groups.items():
            self._add(values, name, depth=1)
        return bool(groups)

    def _group_paged_rows(self, groups: _Groups) -> None:
        """Add the keys and values in the pages of the run's scans, also those that no loop has reached yet."""
        if self._run.pages and self._run.pages.rows is not self._paged:
            self._paged, self._paged_added = self._run.pages.rows, 0
        for key in _keys_since(self._paged, self._paged_added):
            for prefix, (keys, codec) in self._scanned.items():
                if key.startswith(prefix):
                    with ignore_errors:  # The method may never get to a row that cannot be read.
                        # A queue has no codec for its keys, and the None that it adds goes into no column.
                        groups[prefix, "key"].append(keys and keys.decode(key, len(prefix)))
                        groups[prefix, "value"].append(codec.decode(self._paged[key], key))
        self._paged_added = len(self._paged)

    def _group_prefetched_rows(self, groups: _Groups) -> None:
        """Add the rows of each earlier prediction whose answer has arrived."""
        working_set = self._hints.working_set
        for prefetched in self._hints.prefetched:
            if prefetched in self._added or not working_set.knows(prefetched.requests[0]):
                continue
            self._added.add(prefetched)
            prefix, keys, codec, _ = prefetched.origin
            for key, raw in prefetched.rows(working_set):
                with ignore_errors:
                    groups[prefix, "prefetched"].append((keys.decode(key, len(prefix)), codec.decode(raw, key)))

    def _add(self, values: Sequence[Any], name: Hashable, depth: int) -> None:
        """Add values of the same origin to their column, and their parts to further columns.

        For example, a list of `Line`s adds nothing to its own column. Its items are added one level deeper, and their
        fields `item` and `count` then make a column each.

        At depth 0 the values are arguments or variables. Those that can be keys share one column, because a method such
        as `move(source, target)` reads one after the other.
        """
        column: list[Any] = []
        parts: _Groups = defaultdict(list)
        if PLAIN_PARTS.issuperset(map(type, values)):
            column += values
        else:
            for position, value in enumerate(islice(values, self.records_max)):
                if issubclass(type(value), _KEY_PARTS):
                    column.append(value)
                elif depth < _DEPTH_MAX:
                    # A tuple may be a whole key, as in `stock[shop, item]`, or its parts may be keys. So we keep it
                    # whole, and also take it apart.
                    if issubclass(type(value), tuple) and all(issubclass(type(part), _KEY_PARTS) for part in value):
                        column.append(value)
                    _take_apart(value, parts, argument=None if depth else position)
        if column:
            self.by_name[name] = self.by_name.get(name, [])[-COLUMN_MAX:] + column
        for part_name, part_values in parts.items():
            self._add(part_values[:COLUMN_MAX], (name, part_name), depth + 1)


class _IgnoreErrors:
    """`suppress(Exception)`, except for what a signal's handler raises, such as a time limit."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, Exception) and not is_from_signal(error)


ignore_errors: Final = _IgnoreErrors()
"""A prediction runs the program's own code, such as validators, on values that the method may never use."""


def _take_apart(value: Any, parts: _Groups, argument: int | None) -> None:
    """Add the items or fields of a value to the groups in `parts`.

    argument: the value's position if it is an argument or a variable, and None if it is nested in one or is a row.
        That has two effects. It is in the name of each group, so two arguments get separate columns, while the records
        of one list share theirs. And a short tuple counts as a record only if it is nested, as in `[("tea", 2)]`. The
        argument `("tea", "jam")` counts as a list.
    """
    kind: Any = type(value)
    if issubclass(kind, dict):
        _fill(parts[argument, "key"], dict.keys(value))
        _fill(parts[argument, "value"], dict.values(value))
    elif issubclass(kind, tuple) and argument is None and len(value) <= _RECORD_PARTS_MAX:
        for position, part in enumerate(value):
            parts[argument, position].append(part)
    elif issubclass(kind, _LISTS):
        _fill(parts[argument, "item"], _builtin_base(kind).__iter__(value))
    else:
        for name, slot in _fields_with_slots(kind):
            try:
                field = slot.__get__(value) if slot else object.__getattribute__(value, "__dict__")[name]
            except AttributeError, KeyError:
                continue  # The field is not set, or its class would load or compute it.
            parts[argument, name].append(field)


def _fill(group: list[Any], values: Iterable[Any]) -> None:
    """Add values until the group is full, so that a hundred long lists in a list cost no more than one."""
    room = COLUMN_MAX - len(group)
    if room > 0:  # A record's field of the same name, such as `key`, may have overfilled the group.
        group += islice(values, room)


@lru_cache(maxsize=1024)
def _builtin_base(kind: Any) -> Any:
    """The built-in collection that a class is, or derives from."""
    return next(base for base in (dict, *_LISTS) if issubclass(kind, base))


@lru_cache(maxsize=1024)
def _fields_with_slots(kind: Any) -> list[tuple[str, MemberDescriptorType | None]]:
    """The names of a record's fields, each with its slot, or with None if it is kept in the record's `__dict__`."""
    attributes = {name: getattr_static(kind, name, None) for name in field_names(kind) or ()}
    return [(name, slot if type(slot) is MemberDescriptorType else None) for name, slot in attributes.items()]


def _keys_since(rows: dict[str, Any], earlier: int) -> list[str]:
    """The keys that a dict has gained since it had `earlier` items, at most the last COLUMN_MAX."""
    count = min(len(rows) - earlier, COLUMN_MAX)
    return [*islice(reversed(rows), count)][::-1]
