"""`PageCache`: keeps the pages that a run's scans have brought, so that reading one of their rows needs no fetch.

After a scan has brought the rows "a" and "c" as the whole range from "a" to "d", `get("a")` returns that row's value.
`get("b")` returns None, because the range shows that there is no such row. `get("x")` returns NOT_CACHED, and the
transaction then has to ask its source.
"""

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
    """The latest pages that a run's scans have brought. They also answer for single keys."""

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
