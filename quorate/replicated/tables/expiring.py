"""The view of a table that is declared with `Table(expiring=True)`.

In such a table, an assignment can only replace a row, which keeps its expiry. Only `set` and `add` can create a row,
and both demand `ttl_s`. Their default `...` means that it was left out, while None asks for a row that never expires.

The reason is that an expiry belongs to a row, so a new row has none unless its writer states one. If an assignment
could create a row, a login would last for ever after `sessions[new] = sessions.pop(old)`. So would a session that
expires just before a request saves it.

No server knows of the rule. Another program that lacks the declaration finds it in the registry, and creates no row.
"""

from datetime import timedelta
from types import EllipsisType
from typing import Any

from quorate.replicated.encoding.layout import KeyCodec
from quorate.replicated.encoding.values import ValueCodec
from quorate.replicated.tables.containers import DURATION_MAX_S, Table
from quorate.replicated.tables.indexes import IndexedTable
from quorate.replicated.tables.new_keys import NewKeys
from quorate.replicated.tables.rows import Rows
from quorate.replicated.transactions.columns import RowOrigin


class ExpiringTable[K, V](Table[K, V]):
    """A table whose rows may expire."""

    __slots__ = ()
    _rows: Rows
    _key: str
    _codec: ValueCodec
    _keys: KeyCodec

    def __setitem__(self, key: K, value: V) -> None:
        self._check_exists(key)
        super().__setitem__(key, value)

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Assign several rows, or none if one of them does not exist."""
        rows = dict(other, **more)
        # This fetches all rows in one request, where the checks would make one each.
        self._rows.require([self._key + self._keys.encode(key) for key in rows])
        for key in rows:
            self._check_exists(key)
        super().update(rows)

    def set(self, key: K, value: V, *, ttl_s: float | EllipsisType | None = ...) -> None:
        """Store a row, and replace its expiry."""
        self._store(key, value, self._ttl_ms(ttl_s, "set", "key, value"))

    def add(self, row: V, *, ttl_s: float | EllipsisType | None = ...) -> Any:
        """Store a row with its expiry under a new key, and return that key."""
        ttl_ms = self._ttl_ms(ttl_s, "add", "row")
        new_keys = NewKeys(self._rows, self._key, self._keys, self._codec.label)
        return new_keys.take(lambda key: self._store(key, row, ttl_ms))

    def _store(self, key: Any, value: V, ttl_ms: int) -> None:
        """Assign a row even if it does not exist, and have the commit set its expiry."""
        super().__setitem__(key, value)
        self._rows.writer(self._codec.label).expire(self._key + self._keys.encode(key), ttl_ms)

    def _check_exists(self, key: K) -> None:
        """Raise TypeError unless the row exists.

        This counts as a read of the row. So if the row expires before the commit, the call runs again and raises then.
        """
        rows, label, stored = self._rows, self._codec.label, self._key + self._keys.encode(key)
        rows.before_write(label)  # A query gets the error that it may not write, and not the one below.
        # If the read needs a fetch, that fetch can also bring the keys that a loop is likely to assign next.
        if rows.lacks(stored):
            rows.prefetch().expect_beside(key, RowOrigin(self._key, self._keys, self._codec))
        if not rows.has(stored):
            raise TypeError(
                f"{label} is an expiring table, so you can assign only a row that exists, and this row does not exist "
                "or has expired. Create it with `set(key, value, ttl_s=SECONDS)`, or with `ttl_s=None` if it should "
                "never expire"
            )

    def _ttl_ms(self, ttl_s: object, method: str, parameters: str) -> int:
        """Check `ttl_s`, and return it in milliseconds, or 0 for no expiry. The other arguments are for the errors."""
        label = self._codec.label
        if ttl_s is ...:
            raise TypeError(
                f"{label} is an expiring table, so `{method}` needs an expiry. Write `{method}({parameters}, "
                "ttl_s=SECONDS)`, or `ttl_s=None` if the row should never expire"
            )
        if ttl_s is None:
            return 0
        if isinstance(ttl_s, bool) or not isinstance(ttl_s, int | float):
            hint = ". Call total_seconds() to convert a timedelta" if isinstance(ttl_s, timedelta) else ""
            raise TypeError(f"{label}.{method} takes a number of seconds or None as ttl_s, not {ttl_s!r:.80}{hint}")
        if not 0 < ttl_s <= DURATION_MAX_S:
            raise ValueError(
                f"{label}.{method} takes a ttl_s above 0 and up to {DURATION_MAX_S:,} (10 years), not {ttl_s!r:.80}. "
                "Pass None for a row that never expires, or delete a row that has already expired"
            )
        return max(1, round(ttl_s * 1000))  # A tiny time must not round to 0, because that row would never expire.


class ExpiringIndexedTable[K, V](ExpiringTable[K, V], IndexedTable[K, V]):
    """An expiring table that also has indexes.

    With this order of the bases, `super()` in `ExpiringTable` leads to `IndexedTable`, which checks the unique indexes.
    """

    __slots__ = ()
