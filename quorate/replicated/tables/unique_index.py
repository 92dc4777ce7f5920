"""`UniqueRunIndex`: raises `Duplicate` when a command gives two rows the same value of a unique index.

The servers refuse such a commit too (storage/kv/tables/unique.py), but a method wants the error at the assignment,
where it can catch it. For `users[2] = User("ann@example.org")`, this happens:

1. The table calls `check` on each of its unique indexes. That looks the address up among the run's own rows and in the
   store, and raises if row 1 has it. It changes nothing, so a duplicate in one index leaves all of them as they were.
2. The table puts the record into its row, and calls `assigned`, so that the next `check` sees the address.
3. A change in place, such as `users[2].email = "bob@example.org"`, cannot be seen when it happens. So at the end of the
   run, `finish` calls `check` for the written rows that may still collide.

Two rows must not share an entry, with three exceptions:

- Rows that shared an entry before the run may keep it, or else an old duplicate could never be changed.
- Rows that are assigned together, by `update`, may swap their entries.
- Any number of rows may have None, as in SQL. `layout.counts_as_unique` is False for such a value.
"""

from collections.abc import Collection
from itertools import chain
from typing import Any, TypeAlias

from quorate.errors import Duplicate
from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.layout import KeyCodec
from quorate.replicated.encoding.values import ValueCodec
from quorate.replicated.tables.rows import ABSENT, Rows
from quorate.replicated.tables.run_index import RunIndex
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import ROWS_READ_MAX

_CheckedRow: TypeAlias = tuple[str, Any, Collection[str], bool]
"""What `check` hands to `assigned` for a row: its key, its indexed value, its entries, and whether a lookup of each
entry has found no row at all, so that `finish` need not check the row again."""

_SCANNED_ROWS_MAX = ROWS_READ_MAX // 2
"""A scan may stand in for the index only up to this size, so that the commit has room for the method's own reads."""
_HOW_TO_SWAP = ". To swap the values of two rows, assign both rows in one call of the table's update()"


class UniqueRunIndex(RunIndex):
    """A unique index during one run of a command.

    A row that holds some entry can be of two kinds:

    - The base class (run_index.py) keeps the indexed values of the run's own rows in `values`, and their sort keys in
      `own`.
    - All other rows are in the store's index, where `stored.span(entry)` is the range of the entry's holders.

    In the methods, `run` is the transaction, and `run.before(key)` is a row's JSON without the run's writes.
    """

    __slots__ = ("_has_found_holder", "_known_unique")

    def __init__(self, rows: Rows, table: str, keys: KeyCodec, codec: ValueCodec, layout: IndexLayout) -> None:
        super().__init__(rows, table, keys, codec, layout)
        self._known_unique: set[str] = set()
        """The rows whose entries no other row had when they were assigned, and have not changed since. `finish` skips
        them, because any later row with the same entry is checked itself."""
        self._has_found_holder = False
        """Whether `_check_holders` has ever found a row with the entry that it looked up. Until then, no row has taken
        over another's entry, so `_check_not_taken_over` is not needed."""

    # --- the three steps ----------------------------------------------------------------------------------------------

    def check(self, records: dict[str, Any]) -> list[_CheckedRow]:
        """Raise Duplicate if these records, at these keys, would give a row a value that another one has.

        This changes nothing. Once the records are in their rows, pass the result to `assigned`.
        """
        run, stored = self.rows.reader(), self.stored
        checked: list[_CheckedRow] = []
        first_with_entry: dict[str, str] = {}  # the first of these rows that has each entry
        for key, record in records.items():
            indexed = self.value_of(record)  # With a list, that is the whole list, and each `value` is an item.
            entries = self.entries_of(key, indexed)
            is_alone = bool(entries)  # `finish` has to see a row without entries, because it may refuse it.
            old_entries = None  # Those from before the run, which are worked out when they are first needed.
            for entry, value in entries.items():
                if not self.layout.counts_as_unique(value):
                    continue
                first = first_with_entry.setdefault(entry, key)
                if first != key and not self._shared_before_run(first, key, entry):
                    raise self._duplicate(first, value)
                if old_entries is None:  # If the old row would cost a fetch, we do without it and look each entry up.
                    old_entries = {*stored.entries(run.before(key))} if run.knows_before(key) else set()
                if entry in old_entries:  # The row keeps its stored entry, which needs no lookup.
                    is_alone = False
                else:
                    is_alone &= self._check_holders(key, value, entry, records)
                if self._has_found_holder:
                    self._check_not_taken_over(value, entry, records)
            checked.append((key, indexed, entries, is_alone))
        return checked

    def assigned(self, checked: list[_CheckedRow]) -> None:
        """Note that the records which `check` has passed are in their rows."""
        for key, value, entries, is_alone in checked:
            self.values[key] = value
            self.own.set(key, entries)
            if is_alone:
                self._known_unique.add(key)
            else:
                self._known_unique.discard(key)

    def finish(self) -> None:
        """At the end of the run, check the rows that the run has written, which it may have changed in place."""
        self.follow_rows(self.values)  # Through `reindex`, each changed row leaves `_known_unique`.
        run, known_unique = self.rows.reader(), self._known_unique
        if self.layout.is_computed:  # A serializer or a property decides the stored form, which may collide too.
            self._check_stored_forms()
        if len(known_unique) == len(self.values):
            return
        unchecked = [key for key in self.values if key not in known_unique and key in run.writes]
        for key in unchecked:
            # A value that cannot be indexed has no entry, and would escape the check. We refuse such a row unless it
            # was already stored without one. An empty list has no entry either, but `entries` does not raise for that.
            if not self.own.sort_keys[key] and self.values[key] is not ABSENT:
                before = run.before(key)
                was_unindexable = isinstance(before, bytes) and self.layout.definition.entries(before) is None
                if not was_unindexable:
                    self.layout.entries(self.values[key])  # It raises why no lookup would find the row.
        if unchecked:
            self.check({key: self.rows.value(key) for key in unchecked})

    def reindex(self, key: str) -> None:
        """Move a row that has changed, which then has to be checked again."""
        super().reindex(key)
        self._known_unique.discard(key)

    def forget(self, key: str) -> None:
        """Drop a row that a savepoint has undone."""
        super().forget(key)
        self._known_unique.discard(key)

    # --- the other rows that have an entry ----------------------------------------------------------------------------

    def _check_holders(self, key: str, value: Any, entry: str, together: dict[str, Any]) -> bool:
        """Raise Duplicate if another row has the entry that the row at `key` is to get.

        together: the records that are being assigned together, including this one. Their old entries do not count.

        Returns True only if the lookup has found no row at all. A row that has given the entry up allows the
        assignment, but it may take the entry back by a change in place, so the result is then False.
        """
        # If the servers cannot keep the index, the lookup scans the table. In a large one, the value goes unchecked.
        if self.layout.is_scanned and self._is_too_large_to_scan():
            return False
        rows, run, span = self.rows, self.rows.reader(), self.stored.span(entry)
        if run.runs_once:
            # A run that cannot be repeated must not guess that a value is free. To spare it a request for each
            # assignment of a loop, this lookup's fetch also looks up the values that the loop is likely to assign next.
            rows.expect_unique_values(self.origin, self.layout, value, span)
        is_alone = True
        # The own holders get the form of the store's, with b"" for their JSON. The two conditions only save time.
        placed = self.own.between(*span) if self.own.sort_keys else ()
        own = [(sort_key, other, b"") for sort_key, other in placed] if placed else ()
        # We go through the own rows with this entry, and then through the store's. `holders` may guess that the store
        # has none, which is checked before the call ends.
        for _, other, raw in chain(own, run.reads_of(self.stored).holders(run, span)):
            is_alone = False
            self._has_found_holder = True
            is_own = rows.keeps(other) or other in run.writes
            if not is_own and self._is_missed(raw, entry):
                # The class reads another value from that row, so it is no duplicate. We still decode it, because that
                # logs a warning, and has the commit save the row under its new entry if it may.
                rows.get_found(other, self.codec, raw)
                continue
            has_given_it_up = other in together or (is_own and not self._has_now(other, entry))
            if has_given_it_up:
                continue
            if self._had_before_run(key, entry):  # Our row had the entry before the run, and may keep it.
                break
            # A single stored row gets the value of a row that the run has not written. That may be the first half of a
            # swap, so the error says how to make one.
            may_be_swap = other not in run.writes and len(together) == 1 and run.before(key) is not None
            raise self._duplicate(other, value, _HOW_TO_SWAP if may_be_swap else "")
        return is_alone

    def _is_missed(self, raw: bytes, entry: str) -> bool:
        """Whether a row that is stored with an entry is read with another, for example because of a new validator.

        An unreadable row keeps its entry.
        """
        try:
            return self.layout.may_miss and entry not in self.stored.entries(self.codec.rewritten(raw))
        except TypeError:
            return False

    def _check_not_taken_over(self, value: Any, entry: str, together: dict[str, Any]) -> None:
        """Raise Duplicate if the run has newly given this entry to another row.

        `check` and `_check_holders` let a row keep the entry that it had before the run. But suppose that a command
        changes Ann's address, gives the old one to Bob, and then gives it to Ann again. That has to raise.
        """
        for _, other in self.own.between(*self.stored.span(entry)):
            if other not in together and self._has_now(other, entry) and not self._had_before_run(other, entry):
                raise self._duplicate(other, value)

    def _has_now(self, key: str, entry: str) -> bool:
        return entry in self.entries_of(key, self.value_at(key))

    def _had_before_run(self, key: str, entry: str) -> bool:
        """Whether a row had this entry before the run, either as it was stored or as the class reads it."""
        before = self.rows.reader().before(key)
        if not isinstance(before, bytes):
            return False
        return entry in self.stored.entries(before) or entry in (self.layout.entries_as_read(self.codec, before) or ())

    def _shared_before_run(self, key: str, other: str, entry: str) -> bool:
        """Whether both rows had this entry before the run. Such an old duplicate may stay."""
        return self._had_before_run(key, entry) and self._had_before_run(other, entry)

    def _duplicate(self, other: str, value: Any, hint: str = "") -> Duplicate:
        try:
            key = self.keys.decode(other, len(self.stored.table))
        except TypeError:  # Another program has written a key of another type, so we report its text.
            key = other[len(self.stored.table) :]
        case = ", ignoring case" if any("caseless" in part.kind for part in self.layout.definition.parts) else ""
        return Duplicate(
            f"{self.layout.label} is unique, and another row already has {value!r:.80}{case}{hint}",
            self.layout.names,
            key,
        )

    # --- rare cases: values whose stored form the class computes ------------------------------------------------------

    def _check_stored_forms(self) -> None:
        """Raise Duplicate for rows that collide in the form in which they will be stored.

        `check` has judged the entries of the rows' values, but the servers derive theirs from the JSON. `Rows.finish`
        has put that JSON into `run.writes` by now, and each entry of a row is one of three cases:

        - The value has the same entry, which `check` looks up.
        - Only the JSON has the entry, so we look it up here.
        - The JSON has no entries at all. No lookup can find such rows, so we scan the table for the value's entries.
        """
        run, stored = self.rows.reader(), self.stored
        first_with_entry: dict[str, str] = {}
        unindexed: dict[str, Any] = {}  # the new values of the rows for which the servers will have no entry
        for key, value in self.values.items():
            if key not in run.writes or value is ABSENT or not self.layout.counts_as_unique(value):
                continue
            value_entries, json_entries = self.entries_of(key, value), stored.entries(run.writes[key])
            if not json_entries:
                unindexed |= {
                    entry: item for entry, item in value_entries.items() if not self._had_before_run(key, entry)
                }
            for entry in json_entries:
                item = value_entries.get(entry, value)
                if not self.layout.counts_as_unique(item):
                    continue
                first = first_with_entry.setdefault(entry, key)
                if first != key and not self._shared_before_run(first, key, entry):
                    raise self._duplicate(first, item)
                if entry not in value_entries:  # `check` looks up only the entries of the value.
                    self._check_json_entry(key, item, entry)
        if unindexed:
            self._check_by_scan(unindexed)

    def _check_json_entry(self, key: str, value: Any, entry: str) -> None:
        """Raise Duplicate if a row that the run has not written is stored with the entry that this row will get."""
        run = self.rows.reader()
        self._warn_of_form("misses rows, because the same value can be stored in different forms")
        for _, other, _ in run.reads_of(self.stored).holders(run, self.stored.span(entry)):
            if other not in run.writes and not self._had_before_run(key, entry):
                raise self._duplicate(other, value)

    def _check_by_scan(self, values: dict[str, Any]) -> None:
        """Raise Duplicate for values, given by their entries, for whose stored form the servers have no entry."""
        run, table = self.rows.reader(), self.stored.table
        self._warn_of_form(
            "misses rows that are stored in an unexpected form, so it cannot prevent duplicates in a large table"
        )
        if run.count(table, prefix_end(table)) <= _SCANNED_ROWS_MAX:
            for key, raw in run.scan(table, prefix_end(table)):
                for entry in self.layout.entries_as_read(self.codec, raw) or ():
                    if key not in run.writes and entry in values:
                        raise self._duplicate(key, values[entry])

    def _is_too_large_to_scan(self) -> bool:
        """Whether the table is too large for a commit to validate a scan of it. If so, this logs a warning."""
        run, table = self.rows.reader(), self.stored.table
        if run.count(table, prefix_end(table)) <= _SCANNED_ROWS_MAX:
            return False
        self._warn_of_form(
            "cannot prevent duplicates in a large table because the servers cannot index the form in which the value "
            "is stored"
        )
        return True

    def _warn_of_form(self, problem: str) -> None:
        self.layout.warn(f"{problem}. Copy the value into a plain field, and index that field instead")
