"""`ListRange`: where a row is in a range that covers several items of an index on a list.

An index on a list has an entry for each item. So a post with `tags=["art", "cats"]` is twice in the range from "a" to
"d", but a loop must yield it only once. The row's *place* is the lowest of its entries in the range, here "art", also
in a reverse loop and on a later page. The place follows from the row and the bounds alone, so a page needs no memory of
earlier pages.

A *sort key* is the index's own key, followed by an entry and the row's key. An entry is the text of the indexed values,
and `definition.list_at` says which of those is the list's item.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from quorate.replicated.transactions.index_reads import StoredIndex
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import Range

_FEW_ENTRIES: Final = 4
"""The place of a row with more entries is remembered, or a long list would take quadratic time."""


class ListRange:
    """A range of sort keys. whole: its bounds, without the cursor of a page."""

    def __init__(self, index: StoredIndex, whole: Range) -> None:
        self._index, self._whole = index, whole

    @classmethod
    def of(cls, index: StoredIndex, whole: Range) -> ListRange | None:
        """Return a `ListRange`, or None if no row can have two entries in the range.

        That is so if the index has no list, or if the bounds allow only one of its items, as in `find("art")`.
        """
        if not index.definition.has_list:
            return None
        start, end = whole
        # In an entry, a "#" ends the value of each attribute. The bounds fix the item if the start has all values up
        # to that of the list, and the range ends before any of them changes.
        *fixed, rest = start[len(index.key) :].split("#", index.definition.list_at + 1)
        names_item = len(fixed) > index.definition.list_at
        if names_item and end <= prefix_end(start.removesuffix(rest)):
            return None
        return cls(index, whole)

    def place(self, sort_keys: Iterable[str]) -> str | None:
        """The place of a row with these sort keys; None if the row is not in the range."""
        start, end = self._whole
        return min((sort_key for sort_key in sort_keys if start <= sort_key < end), default=None)

    def is_on_page(self, span: Range, sort_keys: Iterable[str]) -> bool:
        """Whether the place of a row with these sort keys is in a part of the range."""
        place = self.place(sort_keys)
        return place is not None and span[0] <= place < span[1]

    def once(self, entries: Iterable[tuple[str, str, bytes]]) -> Iterator[tuple[str, str, bytes]]:
        """Keep only those entries that are at the place of their row. Each is a sort key, a row's key and its JSON."""
        places: dict[str, str | None] = {}
        for sort_key, key, raw in entries:
            place = places.get(key)
            if place is None:
                sort_keys = self._index.sort_keys(key, raw)
                place = self.place(sort_keys)
                if len(sort_keys) > _FEW_ENTRIES:
                    places[key] = place
            if sort_key == place:
                yield sort_key, key, raw
