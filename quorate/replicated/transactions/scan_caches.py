"""What a `Transaction` keeps to make its scans and counts quick: the pages that it has read, and its written keys."""

from bisect import bisect_left
from collections.abc import Iterable
from itertools import chain
from operator import itemgetter
from typing import Any, Final

from storage.kv.messages.commit_protocol import (
    Range,
)
from storage.kv.tables.reservations import joined

_BYTES_MAX: Final = 32 << 20
"""A `PageCache` is emptied beyond this size, because a query may scan more than fits into memory."""
_ROW_BYTES: Final = 256
"""About what a row takes in memory beside its value."""
_SPANS_MAX: Final = 4
"""A `PageCache` keeps only so many ranges besides the newest, because a read of a key may look at each of them."""
NOT_CACHED: Final[Any] = object()
"""The answer for a key about which the cache knows nothing. None would mean that the key is absent."""


class PageCache:
    """The latest pages that a run's scans have brought. They also answer for single keys.

    After a scan has brought the rows "a" and "c" as the whole range from "a" to "d", `get("a")` returns that row's
    value. `get("b")` returns None, because the range shows that there is no such row. `get("x")` returns NOT_CACHED,
    and the transaction then has to ask its source.
    """

    def __init__(self) -> None:
        self._rows: dict[str, bytes] = {}
        self._new_pages: list[list[tuple[str, bytes]]] = []
        """The pages that are not in `_rows` yet. Most scans never ask for a single key, and so save that work."""
        self._spans: list[Range] = []
        """Ranges of which every row is here."""
        self._size = 0

    @property
    def rows(self) -> dict[str, bytes]:
        """The values by their keys, in the order of their arrival. It is a new dict each time the cache was full."""
        if self._new_pages:
            self._rows.update(chain.from_iterable(self._new_pages))
            self._new_pages.clear()
        return self._rows

    def add(self, rows: list[tuple[str, bytes]], span: Range | None) -> None:
        """Keep a page. The caller must not change the list afterwards.

        span: a range of which the page has every row, so that any other key in it is known to be absent. The rows of a
            lookup have none.
        """
        if self._size > _BYTES_MAX:
            self._rows, self._new_pages, self._spans, self._size = {}, [], [], 0
        self._new_pages.append(rows)
        self._size += _ROW_BYTES * len(rows) + sum(map(len, map(itemgetter(1), rows)))
        # A key that is not UTF-8 is spelled with U+FFFD for each stray byte. The store sorts by the real bytes, so
        # Python cannot tell whether such a key is in a range, or which keys are within such a bound.
        if span and "\ufffd" not in span[0] + span[1]:
            self._spans = joined([*self._spans[-_SPANS_MAX:], span])

    def get(self, key: str) -> bytes | None:
        """The value of a key, None if it is absent, or else NOT_CACHED."""
        value = self.rows.get(key, NOT_CACHED)
        if value is NOT_CACHED and "\ufffd" not in key and any(start <= key < end for start, end in self._spans):
            return None
        return value


class WrittenKeys:
    """The keys that a run and those before it in the batch have written. Each list is sorted.

    The store counts only its own rows. Suppose that it has "a" and "b", and that a run overwrites "a", deletes "b", and
    sets "c" and "d". All four keys begin as `uncounted`. `Transaction.count` finds out which of them the store has, and
    leaves `added == ["c", "d"]` and `removed == ["b"]`. So the `growth` of the range is 1, and the count is 2 + 1.

    We keep these lists, so that a loop which inserts and counts compares each key with the store only once.
    """

    def __init__(self, keys: Iterable[str]) -> None:
        self.all = sorted(keys)
        self.uncounted = self.all.copy()
        """The keys that no count has compared with the source since their last write."""
        self.added: list[str] = []
        """The compared keys that exist now, and that the source lacks."""
        self.removed: list[str] = []
        """The compared keys that are deleted, and that the source has."""

    def note(self, key: str) -> None:
        """Note a write, after which the key has to be compared again."""
        for keys in (self.added, self.removed):
            del keys[slice_of(keys, key, key + "\0")]
        for keys in (self.all, self.uncounted):
            keys[slice_of(keys, key, key + "\0")] = [key]  # This inserts the key, unless it is there already.

    def forget(self, key: str) -> None:
        """Note that a savepoint has undone the only write of a key."""
        for keys in (self.all, self.uncounted, self.added, self.removed):
            del keys[slice_of(keys, key, key + "\0")]

    def growth(self, start: str, end: str) -> int:
        """Return how many more rows a range has than in the source, among the keys that have been counted."""
        added, removed = (bisect_left(keys, end) - bisect_left(keys, start) for keys in (self.added, self.removed))
        return added - removed


def slice_of(keys: list[str], start: str, end: str) -> slice:
    """Where a range is among sorted keys."""
    return slice(bisect_left(keys, start), bisect_left(keys, end))
