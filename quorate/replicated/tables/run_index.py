"""`RunIndex`: an index as one run sees it, which includes the rows that the run has changed.

The servers know only committed rows. Suppose that Ann has the plan "free" and Bob "pro", and that a command sets
`ann.plan = "pro"`. A `find("pro")` in the same command has to yield both, and `find("free")` nobody. So a lookup merges
the command's *own rows*, which it keeps as objects, with the rows of the store's index:

1. `_follow_changes` looks for own rows whose indexed value has changed, because nothing reports a change in place. It
   moves Ann to "pro" in `own`.
2. `_open_sources` takes the own rows in the range, here Ann, and the store's rows without the own ones, here Bob.
3. `_merged` yields the two in order, and leaves out a row that the loop's body has moved away in the meantime.

A query changes nothing, and so has no own rows. `page` and `find_few` are shortcuts for it. The last three sections
build on the same steps: ranges over the items of a list, counts, and the searches for duplicates and missed rows.

Both sources are ordered by their sort keys. Once a run `has_missed_rows`, its lookups check the decoded value of each
row.
"""

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain, compress, filterfalse, groupby, islice
from operator import is_, is_not, ne
from types import FrameType
from typing import Any

from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.layout import KeyCodec
from quorate.replicated.encoding.values import ValueCodec
from quorate.replicated.tables.list_ranges import ListRange
from quorate.replicated.tables.rows import ABSENT, Rows
from quorate.replicated.transactions.columns import RowOrigin
from quorate.replicated.transactions.index_reads import IndexOverlay, IndexRow, first_found, lookup_few, stored_index
from quorate.replicated.transactions.read_requests import FULL_PAGE_ROWS
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import Range
from storage.kv.messages.index_entries import has_none

_FEW_ROWS = 16
"""Up to this many own rows are compared one by one at each lookup. For more, a `ChangeFinder` is quicker."""

_COMPARED_ROWS_MAX = 400
"""Beyond this many rows, it is quicker to find out which ones the method still refers to, and to compare only those."""


class RunIndex:
    """An index that includes this run's uncommitted writes."""

    __slots__ = (
        "_before",
        "_changes",
        "_list_entries",
        "_ranks",
        "_rows_seen",
        "codec",
        "keys",
        "layout",
        "own",
        "rows",
        "stored",
        "values",
    )

    def __init__(self, rows: Rows, table: str, keys: KeyCodec, codec: ValueCodec, layout: IndexLayout) -> None:
        self.layout = layout
        """The index as the class declares it, which turns values into entries."""
        self.stored = stored_index(self.layout, table)
        """The servers' index of this table, which turns entries into sort keys. `reads_of(stored)` reads from it."""
        self.rows, self.keys, self.codec = rows, keys, codec
        self.own = IndexOverlay(self.stored)
        """The sort keys of the own rows, as of the latest lookup or assignment."""
        self.values: dict[str, Any] = {}
        """The indexed value of each own row, from which its sort keys in `own` were made."""
        self._list_entries: dict[str, tuple[Any, dict[str, Any]]] = {}
        """A cache of `entries_of` for a command's rows with lists, because a loop asks for them again at each item."""
        self._ranks: dict[str, int] = {}
        """When each row became an own row: its rank is the number of own rows at the last lookup before that.

        A loop must yield a row only once, although the row becomes an own one as soon as the run reads it. If a loop
        begins with the own rows Ann and Bob, their ranks are below 2, and it takes them from `own`. A row that is read
        during the loop gets a rank of 2 or more, and so still comes from the store.
        """
        self._before: IndexOverlay | None = None
        """The sort keys that the own rows had before the run. A count subtracts them from the store's number."""
        self._changes: ChangeFinder | None = None
        """Finds the own rows that have changed, once there are more than _FEW_ROWS."""
        self._rows_seen = 0
        """How many of the run's first rows it has placed, or has passed over because they are of other tables."""

    @property
    def origin(self) -> RowOrigin:
        """Where its rows come from."""
        return RowOrigin(self.stored.table, self.keys, self.codec, self.stored)

    # --- lookups ------------------------------------------------------------------------------------------------------

    def items(self, span: Range, *, reverse: bool, wanted: int, value: Any = ABSENT) -> Iterator[tuple[Any, Any]]:
        """Yield the keys and values of the rows that are in a span both when the loop begins and when it gets to them.

        wanted: how many rows the caller will take, or 0 if that is not known. value: what a `find` seeks.
        """
        return (item for _, item in self._merged(span, reverse=reverse, wanted=wanted, value=value))

    def _merged(self, span: Range, *, reverse: bool, wanted: int, value: Any) -> Iterator[tuple[str, tuple[Any, Any]]]:
        """Yield each row of a span as its sort key and its (key, value) pair. value: that of a `find`, or ABSENT.

        We usually trust the store's entry for a row, but check the decoded value in two cases:

        - This is a `find`, and the index `is_computed`: a property or a serializer stands between a value and its JSON,
          so a stored entry may not fit the row's value.
        - The run `has_missed_rows`.
        """
        own, others = self._open_sources(span, reverse=reverse, wanted=wanted)
        rows, run = self.rows, self.rows.reader()
        is_computed_find = self.layout.is_computed and value is not ABSENT
        prefix_length = len(self.stored.table)
        for sort_key, key, raw in merge(others, own, reverse=reverse) if own else others:
            if self.layout.has_list:  # The row must still have this very item, so we narrow the span to its sort key.
                span = sort_key, sort_key + "\0"
            # The row was an own one when the loop began, or the run has read or written it since. In both cases the
            # loop's body may have deleted it, or moved it out of the span.
            is_own = rows.is_command and (not raw or rows.keeps(key) or key in run.writes)
            if is_own and not self._is_in(span, key, rows.value(key)):
                continue
            decoded_key, record = self.keys.decode(key, prefix_length), rows.get_found(key, self.codec, raw)
            needs_check = is_computed_find or rows.has_missed_rows
            if not needs_check or self._is_in(span, key, record, value):
                yield sort_key, (decoded_key, record)
                if not rows.is_open:  # The loop has outlived its method, for which `reader` raises.
                    rows.reader()

    def _open_sources(self, span: Range, *, reverse: bool, wanted: int) -> tuple[list[IndexRow], Iterator[IndexRow]]:
        """Return the own rows that are in a span now, and an iterator over the store's other rows there.

        Each is a sort key, a key and the stored JSON. An own row has b"" for its JSON, which is how the callers
        recognise it.
        """
        rows = self.rows
        rows.note_scan(self.stored.table, self.keys, self.codec)
        if rows.is_command:
            self._follow_changes()
        ranks, own_at_start, run = self._ranks, len(self._ranks), rows.reader()
        own = [(sort_key, key, b"") for sort_key, key in self.own.between(*span, reverse=reverse)]
        stored = run.reads_of(self.stored).rows(run, span, reverse=reverse, wanted=wanted)
        if not own_at_start:
            return own, stored
        # Leave out the rows that are own ones now, which are those with a rank below `own_at_start`. A row that becomes
        # an own one during the loop gets a later rank, and so still comes from the store. `row[1]` is the row's key.
        return own, (row for row in stored if ranks.get(row[1], own_at_start) >= own_at_start)

    def _is_in(self, span: Range, key: str, record: Any, sought: Any = ABSENT) -> bool:
        """Whether a record's value puts it into a range, whatever is stored for it.

        sought: the value of a `find`. A record with an equal value needs no further look, unless the layout
            `needs_identity`, which means that `==` cannot be trusted for its type.
        """
        value = self.value_of(record)
        if sought is not ABSENT and not self.layout.needs_identity and value == sought:
            return True
        entries = self.entries_of(key, value)
        if self.layout.has_list:  # The callers then pass a span of one entry, which its start spells.
            return self.stored.entry_at(span[0]) in entries
        return any(span[0] <= self.stored.sort_key(key, entry) < span[1] for entry in entries)

    # --- following the own rows ---------------------------------------------------------------------------------------

    def _follow_changes(self) -> None:
        """Before a lookup: put the run's rows where their attributes say."""
        if len(self._ranks) <= _FEW_ROWS:
            self.follow_rows(self.values)
        else:
            self._changes = self._changes or ChangeFinder(self.rows, self.stored.table, self.layout)
            self.follow_rows([key for key in self._changes.take() if key in self.values])
        if len(self._ranks) < len(self.values):  # All rows that are new since the last lookup get the same rank.
            self._ranks.update(dict.fromkeys(self._own_keys_after(len(self._ranks)), len(self._ranks)))

    def follow_rows(self, suspects: Iterable[str]) -> None:
        """Move each of the own rows `suspects` whose value has changed, and place the rows that are new to the run."""
        values, table = self.values, self.stored.table
        differs = is_replaced if self.layout.needs_identity else ne
        for key in suspects:
            value, now = values[key], self.value_at(key)
            if now is not value and differs(now, value):
                self.reindex(key)
        for key in self.rows.keys_after(self._rows_seen):
            self._rows_seen += 1
            if key not in values and key.startswith(table):
                self.reindex(key)

    def reindex(self, key: str) -> None:
        """Move one of the run's rows to the sort key of its present value."""
        value = self.values[key] = self.value_at(key)
        self.own.set(key, self.entries_of(key, value))

    def forget(self, key: str) -> None:
        """Drop a row that is no own one any more."""
        self.own.set(key, ())
        del self.values[key]

    def roll_back(self, kept: int, restored: Iterable[str]) -> None:
        """Bring the own rows up to date after a rollback.

        kept: how many rows the run had when the savepoint began.
        restored: the keys that were used inside the savepoint. The run now has their earlier objects, or none.
        """
        keys = [key for key in restored if key in self.values]
        for key in filterfalse(self.rows.keeps, keys):
            self.forget(key)
        self._ranks = {}  # It is a new dict, so that a loop which is under way keeps the ranks with which it began.
        # These two remember how many rows they have seen, and the rollback has dropped or reordered those rows. So they
        # are made anew when they are needed.
        self._before = self._changes = None
        self._rows_seen = min(self._rows_seen, kept)
        self.follow_rows(filter(self.rows.keeps, keys))

    def value_at(self, key: str) -> Any:
        """The indexed value of an own row, or ABSENT."""
        return self.value_of(self.rows.value(key))

    def value_of(self, record: Any) -> Any:
        """The indexed value of a record, or ABSENT."""
        try:
            return self.layout.values_of(record)
        except AttributeError:  # The row is deleted. Or it lacks the attribute, and cannot be stored unless it gets it.
            return ABSENT

    def entries_of(self, key: str, value: Any) -> dict[str, Any]:
        """The entries of a row with this indexed value, each with the value by which `find` gets to it.

        For a list, that is one of its items. The result is empty for a value that cannot be indexed.
        """
        if cached := self._list_entries.get(key):
            cached_value, cached_entries = cached
            if not is_replaced(value, cached_value):
                return cached_entries
        try:
            entries = {} if value is ABSENT else self.layout.entries(value)
        except TypeError, ValueError:  # The method may yet complete the record.
            return {}
        if self.layout.has_list and self.rows.is_command:
            self._list_entries[key] = value, entries
        return entries

    def kept_record(self, key: str) -> Any:
        """Return the object that the index refers to for this row, or None. A savepoint discounts that reference."""
        return self._changes.kept_record(key) if self._changes else None

    def finish(self) -> None:
        """At the end of a command's run. Only a unique index has anything to check."""

    # --- shortcuts for queries ----------------------------------------------------------------------------------------

    def page(self, span: Range, limit: int, *, reverse: bool) -> Iterator[tuple[Any, Any]]:
        """`items` for a query that takes at most `limit` rows.  Decoding them together is quicker."""
        rows, table = self.rows, self.stored.table
        rows.note_scan(table, self.keys, self.codec)
        # Both steps return None where their fast path does not apply, and `items` then takes over.
        stored = first_found(rows.reader(), self.stored, span, limit, reverse=reverse)
        decoded = None if stored is None else rows.load_all(stored, self.codec, self.keys, len(table))
        if decoded is None or rows.has_missed_rows:  # `items` checks each row that the index may have misplaced.
            decoded = self.items(span, reverse=reverse, wanted=limit)
        for item in decoded:
            yield item
            if not rows.is_open:  # The loop has outlived its method, for which `reader` raises.
                rows.reader()

    def find_few(self, span: Range, value: Any) -> Iterator[tuple[Any, Any]] | None:
        """The same as `items` in far fewer steps, for a query whose rows fit into one page. Otherwise None."""
        rows = self.rows
        if rows.is_command:
            return None
        run = rows.reader()
        # A run with a `speculation` reads from the client's cache, which keeps each page. In any other run, a long
        # answer would be fetched here and again by `items`, so we try only if the index is unique.
        if not (run.speculation or self.layout.is_unique):
            return None
        found = lookup_few(run, self.stored, span)
        if found is None:
            return None
        rows.note_scan(self.stored.table, self.keys, self.codec)
        return self._decoded(found, span, value)

    def _decoded(self, found: list[tuple[str, bytes]], span: Range, value: Any) -> Iterator[tuple[Any, Any]]:
        """Yield the items for `find_few`, with the same checks as in `_merged`."""
        rows, prefix_length, is_computed = self.rows, len(self.stored.table), self.layout.is_computed
        for key, raw in found:
            if not rows.is_open:
                rows.reader()
            decoded_key, record = self.keys.decode(key, prefix_length), rows.get_found(key, self.codec, raw)
            needs_check = is_computed or rows.has_missed_rows
            if not needs_check or self._is_in(span, key, record, value):
                yield decoded_key, record

    # --- ranges that cover several items of a list --------------------------------------------------------------------

    def listed_items(self, listed: ListRange, span: Range, *, reverse: bool, wanted: int) -> Iterator[tuple[Any, Any]]:
        """Like `items`, for a range that covers several items of a list, so that each row must be picked only once.

        span: the part of the range that follows a page's cursor.
        """
        rows, prefix_length = self.rows, len(self.stored.table)
        own, others = self._open_sources(span, reverse=reverse, wanted=wanted)
        # A row comes only once, at the lowest of its sort keys in the whole range. We pick that for the own rows here,
        # and `listed.once` does it for the store's rows.
        firsts = {key: listed.first_in_range(self.own.sort_keys[key]) for key in {key for _, key, _ in own}}
        own = [(sort_key, key, raw) for sort_key, key, raw in own if sort_key == firsts[key]]
        run = rows.reader()
        for _, key, raw in merge(listed.once(others), own, reverse=reverse):
            # As in `_merged`, the loop's body may have changed a row, so that this sort key has left the span.
            is_own = rows.is_command and (not raw or rows.keeps(key) or key in run.writes)
            if is_own and not listed.is_on_page(span, self._sort_keys(key, rows.value(key))):
                continue
            decoded_key, record = self.keys.decode(key, prefix_length), rows.get_found(key, self.codec, raw)
            if not rows.has_missed_rows or listed.is_on_page(span, self._sort_keys(key, record)):
                yield decoded_key, record
                rows.reader()  # This raises if the loop has outlived its method.

    def _sort_keys(self, key: str, record: Any) -> Iterator[str]:
        return (self.stored.sort_key(key, entry) for entry in self.entries_of(key, self.value_of(record)))

    def count_listed(self, listed: ListRange, span: Range, limit: int | None) -> int:
        """How many rows `listed_items` would yield. The servers count only entries, so this fetches the rows."""
        if self.rows.has_missed_rows and not self.rows.is_command:
            return sum(1 for _ in islice(self.listed_items(listed, span, reverse=False, wanted=limit or 0), limit))
        own, others = self._open_sources(span, reverse=False, wanted=limit or 0)
        keys = set[str]()
        for _, key, _ in chain(own, others) if limit != 0 else ():  # A limit of 0 must read nothing.
            keys.add(key)
            if len(keys) == limit:
                break
        return len(keys)

    # --- counts -------------------------------------------------------------------------------------------------------

    def count(self, span: Range, limit: int | None, caller: FrameType) -> int:
        """How many rows `items` would yield, up to a limit.

        That is the number of the store's rows in the span that are no own rows, plus the own rows that are in it now.

        caller: the method's stack frame, by whose line prefetching learns whether the assigned keys are generated.
        """
        run = self.rows.reader()
        reads = run.reads_of(self.stored)
        if self.rows.is_command:
            self._follow_changes()
        count = reads.count(run, span)
        # The store counts a missed row under its stored value. A command corrects that below, because the missed rows
        # that it has met are own rows. A query has to read the rows, which is worth it only for up to a page of them.
        query_has_missed_rows = self.rows.has_missed_rows and not self.rows.is_command
        if query_has_missed_rows and (count is None or 0 < count <= FULL_PAGE_ROWS):
            count = sum(1 for _ in islice(self.items(span, reverse=False, wanted=limit or 0), limit))
        elif count is None:  # The servers cannot count, so the rows have to be read.
            others = (1 for _, key, _ in reads.rows(run, span, wanted=limit or 0) if key not in self.values)
            count = sum(islice(others, limit))
        elif self.values:  # The store has counted the own rows at their old sort keys.
            count -= self._sort_keys_before(caller).count(*span)
        count += self.own.count(*span)
        return count if limit is None else min(count, limit)

    def _sort_keys_before(self, caller: FrameType) -> IndexOverlay:
        """Return where the own rows were in the index before the run.

        That takes their old values, so a row that was assigned without being read is fetched now, or assumed to be new.
        """
        run = self.rows.reader()
        before = self._before = self._before or IndexOverlay(self.stored)
        keys = self._own_keys_after(len(before.sort_keys))  # Earlier counts have added the others.
        lacking = [key for key in keys if not run.knows_before(key)]
        if lacking:
            self.rows.prefetch().before_count(lacking, self.origin, caller)
        before.add_writes(run.all_before(keys))
        return before

    def _own_keys_after(self, first: int) -> list[str]:
        """Return the keys of the own rows after the first `first`, latest first, without walking through the others."""
        return [*islice(reversed(self.values), len(self.values) - first)]

    # --- finding duplicates and missed rows ---------------------------------------------------------------------------

    def duplicates(self) -> Iterator[list[Any]]:
        """The keys of each group of rows that share an entry without None."""
        placed = self._merged(self.stored.span(), reverse=False, wanted=0, value=ABSENT)
        for entry, group in groupby(placed, self._unique_entry):
            if entry:
                keys = [key for _, (key, _) in group]
                if len(keys) > 1:
                    yield keys

    def _unique_entry(self, placed: tuple[str, tuple[Any, Any]]) -> str | None:
        """The entry by which `duplicates` groups a row; None if it has a None, which any number of rows may share.

        placed: a sort key, with the key and the value of its row. Without a list, we take the entry of the value that
        the class reads, which for a missed row is not the one in the sort key.
        """
        sort_key, (_, record) = placed
        if self.layout.has_list:
            entry = self.stored.entry_at(sort_key)
            return None if has_none(entry) else entry
        entries = self.entries_of(self.stored.row_key(sort_key), self.value_of(record))
        return next((entry for entry, value in entries.items() if self.layout.counts_as_unique(value)), None)

    def missing(self) -> Iterator[Any]:
        """Yield the keys of the rows that the index misses: they have no entries, or others than their decoded value.

        A row that the run has written is left out, because the commit stores it anew.
        """
        run, table = self.rows.flushed(), self.stored.table
        for key, raw in run.scan(table, prefix_end(table)):
            entries = self.layout.definition.entries(raw)
            if key not in run.writes and (entries is None or entries != self.layout.entries_as_read(self.codec, raw)):
                yield self.keys.decode(key, len(table))
                # The loop's body may have assigned rows, of which the transaction must hear before the scan goes on.
                self.rows.flushed()


class ChangeFinder:
    """Finds the rows whose indexed attributes may have changed, for one index. table: the prefix of its rows' keys.

    For a command that makes a lookup for each of many rows, a Python loop over all of them at each lookup would be too
    slow. Two things make it quicker:

    1. We keep a column for each indexed attribute, such as `{"ann": "free", "bob": "pro"}`. Built-in functions compare
       that with the present values, ["pro", "pro"], and `take` returns ["ann"]. Only an attribute that is a list costs
       Python code for each row.
    2. Among very many rows, we leave out those that the method no longer refers to, because they cannot change until it
       reads them again. `Rows.still_held` gives the keys of the others.
    """

    def __init__(self, rows: Rows, table: str, layout: IndexLayout) -> None:
        self._rows, self._table, self._layout = rows, table, layout
        self._records: dict[str, Any] = {}
        """The rows that are compared, by their keys."""
        self._columns = [(getter, dict[str, Any]()) for getter in layout.getters]
        """For each indexed attribute, its getter and the value that it last had in each row, in the order of
        `_records`."""
        if rows.reassigned is None:
            rows.reassigned = []
        self._reassigned = rows.reassigned
        """The list to which `Rows` adds each key whose object is replaced or deleted, and each that joins or leaves
        `still_held`. It does so only once the list exists."""
        self._rows_seen = self._reassigned_seen = 0
        """How many of the run's rows, and how many keys of `_reassigned`, `take` has already looked at."""
        self._is_selective = False
        """Whether it compares only the rows that the method still holds."""

    def take(self) -> list[str]:
        """Return the keys of the table's rows that may have come, gone or changed since the last call.

        The result has the rows that the run has newly used, those in `_reassigned`, and those in which an indexed
        attribute is another object than before. It may have a key twice.
        """
        self._is_selective |= len(self._records) > _COMPARED_ROWS_MAX
        held = self._rows.still_held() if self._is_selective else None
        new_keys = self._rows.keys_after(self._rows_seen)
        self._rows_seen += len(new_keys)
        reassigned_keys = self._reassigned[self._reassigned_seen :]
        keys = [key for key in new_keys + reassigned_keys if key.startswith(self._table)]
        self._reassigned_seen = len(self._reassigned)
        try:
            # A whole column is compared at once, by built-in functions. Usually `!=` shows that nothing has changed.
            # Otherwise we pick the rows by identity. We always do so if the layout `needs_identity`, because `!=`
            # overlooks some changes, as between two datetimes in the hour that repeats in autumn. The getter of a list
            # makes a new tuple each time, so that column is compared by its items.
            for position, (getter, column) in enumerate(self._columns):
                now = [*map(getter, self._records.values())]
                if self._layout.needs_identity or now != [*column.values()]:
                    differs = is_replaced if position == self._layout.definition.list_at else is_not
                    keys += compress(column, map(differs, now, column.values()))
        except AttributeError:  # A record lacks an attribute, which the method may yet set. We report all rows.
            keys += self._records
        for key in keys:
            # A row that the method has let go is dropped from the columns until it reads the row again.
            may_change = held is None or key in held
            self._remember(key, self._rows.value(key) if may_change else ABSENT)
        return keys

    def kept_record(self, key: str) -> Any:
        """The object that was last seen in a row, or None."""
        return self._records.get(key)

    def _remember(self, key: str, record: Any) -> None:
        if record is ABSENT:
            self._records.pop(key, None)
            for _, column in self._columns:
                column.pop(key, None)
            return
        self._records[key] = record
        for getter, column in self._columns:
            try:
                column[key] = getter(record)
            except AttributeError:
                column[key] = ABSENT


def is_replaced(value: Any, earlier: Any) -> bool:
    """Whether an indexed value is made of other objects than before.

    The value of an index on a list or on several attributes is a new tuple at each look, so we compare its items.
    """
    if type(value) is not tuple or type(earlier) is not tuple:
        return value is not earlier
    if len(value) != len(earlier):
        return True
    if all(map(is_, value, earlier)):  # This is the usual case, and needs no Python call for each part.
        return False
    return any(map(is_replaced, value, earlier))
