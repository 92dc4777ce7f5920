"""The view of a table that is declared with `Table(expiring=True)`.

An expiry belongs to a row, so a new row has none unless its writer states one. A login would last for ever after
`sessions[new] = sessions.pop(old)`, and so would a session that expires just before a request saves it. So in such a
table, only a call that states an expiry can create a row. The declaration is not stored, and no server knows of it.
"""

from __future__ import annotations

from datetime import timedelta
from types import EllipsisType
from typing import Any, TypeVar

from quorate.replicated.encoding.layout import KeyCodec
from quorate.replicated.encoding.values import ValueCodec
from quorate.replicated.tables.containers import DURATION_MAX_S, Table
from quorate.replicated.tables.indexes import IndexedTable
from quorate.replicated.tables.new_keys import NewKeys
from quorate.replicated.tables.rows import Rows
from quorate.replicated.transactions.columns import RowOrigin

K = TypeVar("K")
V = TypeVar("V")


class ExpiringTable(Table[K, V]):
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
        super().__setitem__(key, value)
        self._rows.writer(self._codec.label).expire(self._key + self._keys.encode(key), ttl_ms)

    def _check_exists(self, key: K) -> None:
        """This reads the row, so a call runs again if the row expires before its commit."""
        rows, label, stored = self._rows, self._codec.label, self._key + self._keys.encode(key)
        rows.before_write(label)
        if rows.lacks(stored):
            rows.prefetch().expect_beside(key, RowOrigin(self._key, self._keys, self._codec))
        if not rows.has(stored):
            raise TypeError(
                f"{label} is an expiring table, so you can assign only a row that exists, and this row does not exist "
                "or has expired. Create it with `set(key, value, ttl_s=SECONDS)`, or with `ttl_s=None` if it should "
                "never expire"
            )

    def _ttl_ms(self, ttl_s: object, method: str, parameters: str) -> int:
        """The expiry as the store takes it, where 0 means none."""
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
        return max(1, round(ttl_s * 1000))


class ExpiringIndexedTable(ExpiringTable[K, V], IndexedTable[K, V]):
    """An expiring table that also has indexes."""

    __slots__ = ()
