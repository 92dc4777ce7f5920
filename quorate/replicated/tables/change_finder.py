"""`ChangeFinder`: finds the rows whose indexed attributes may have changed, among many that a run keeps.

Nothing reports a change in place such as `ann.plan = "pro"`, so each lookup of a command has to compare the run's rows
with what they were at the last lookup (run_index.py). For a command that makes a lookup for each of many rows, a Python
loop over all of them would be too slow. Two things make it quicker:

1. We keep a *column* for each indexed attribute, such as `{"ann": "free", "bob": "pro"}`. Built-in functions compare
   that with the present values, ["pro", "pro"], and `take` returns ["ann"]. Only an attribute that is a list costs
   Python code for each row.
2. Among very many rows, we leave out those that the method no longer refers to, because they cannot change until it
   reads them again. `Rows.still_held` gives the keys of the others.
"""

from itertools import compress
from operator import is_, is_not
from typing import Any

from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.tables.rows import ABSENT, Rows

_COMPARED_ROWS_MAX = 400
"""Beyond this many rows, it is quicker to find out which ones the method still refers to, and to compare only those."""


class ChangeFinder:
    """Watches the indexed attributes of a run's rows, for one index. table: the prefix of its rows' keys."""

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
