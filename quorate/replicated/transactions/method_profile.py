"""`MethodProfile`: what the calls of one method have shown in this process. It affects only their speed.

For example, `book(self, seat)` begins with `self.seats[seat]`. Its first call has to run until it misses that row, and
then to run again. The profile notes that the first argument was the key, so later calls fetch the row before they run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from typing import Any

from msgspec import Struct

from quorate.replicated.encoding.index_layout import IndexLayout
from quorate.replicated.encoding.layout import KeyCodec
from quorate.replicated.transactions.index_reads import FIRST_PAGE_ROWS, StoredIndex, stored_index
from quorate.replicated.transactions.speculation import Confidence
from storage.kv.messages.commit_protocol import PageRequest
from storage.kv.messages.keys import KEY_BYTES_MAX


class FirstRead:
    """The row that a method reads first, if an argument is its key. A batch can fetch it before the first run.

    table: the table's prefix within an instance, since all instances share a profile. position: that of the argument.
    """

    def __init__(self, table: str, keys: KeyCodec, position: int) -> None:
        self._table, self.keys, self._position = table, keys, position
        self.holds = True
        """False once a call has done without that row."""

    def key(self, scope: str, arguments: tuple[Any, ...]) -> str | None:
        """The stored key for these arguments, if it is surely a valid one. scope: the prefix of the instance."""
        try:
            key = scope + self._table + self.keys.encode(arguments[self._position])
        except (IndexError, TypeError, ValueError):
            return None  # The method itself will report a bad argument.
        if len(key) <= KEY_BYTES_MAX and key.isascii():
            return key
        return None


class FirstLookup:
    """The same for a method that begins with a `find` in an index, if an argument is the value that it looks for."""

    keys = None
    """A lookup reads no single keys, so `MethodProfile.scattered` says nothing about it."""

    def __init__(self, table: str, layout: IndexLayout, position: int) -> None:
        self._table, self._layout, self._position = table, layout, position
        self.holds = True
        """False once a call has done without that lookup."""

    def page(self, scope: str, arguments: tuple[Any, ...]) -> tuple[StoredIndex, PageRequest] | None:
        """The index and its first page for these arguments, if they are valid."""
        try:
            entry = self._layout.entry(arguments[self._position])
        except (IndexError, TypeError, ValueError):
            return None
        index = stored_index(self._layout, scope + self._table)
        return index, (*index.span(entry), False, FIRST_PAGE_ROWS)


class SharingHistory(Struct):
    """How those blocking calls of a method have gone that shared objects with their callers
    (quorate/replicated/calls/captured.py)."""

    has_answered: bool = False
    may_lose: bool = False
    """Whether a call has lost, or was long enough to lose its revision."""
    has_seen_change: bool = False
    """Whether a call could not run again, because the objects had changed."""
    contested_until: float = 0.0


class MethodProfile:
    """What the calls of one method have shown. All threads share it without a lock, because a lost update is
    harmless."""

    def __init__(self) -> None:
        self.first_read: FirstRead | FirstLookup | None = None
        self.scattered: set[KeyCodec] = set()
        """The tables of which one run has read several single rows. No other table's rows are prefetched."""
        self.confidences: dict[Hashable, Confidence] = defaultdict(Confidence)
        """For each table, and each line of code that tests for one of its keys, whether that key is a generated one."""
        self.was_compared = False
        """Whether a direct call has been repeated, to find the keys that the method generates."""
        self.has_met_unknown_fields = False
        """Whether its runs must tell which record has which (quorate/replicated/encoding/unknown_fields.py)."""
        self.batched_calls = 1
        """How many more calls of a query must do with one fetch before it takes the fast path (`SingleFetchQuery`)."""
        self.uncached_calls = 0
        """How many more calls with a bookmark go straight to a batch (`CachedQuery`)."""
        self.sharing = SharingHistory()
