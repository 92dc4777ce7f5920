"""`ListRange`: where a row is in a range that covers several items of an index on a list.

An index on a list has an entry for each item. So a post with `tags=["art", "cats"]` is twice in the range from "a" to
"d", but a loop must yield it only once. It comes at the lowest of its entries in the range, here "art", also in a
reverse loop and on a later page. That follows from the row and the bounds alone, so a page needs no memory of earlier
pages.

An entry has a text for each indexed attribute, and each text ends with "#". So that post has the sort keys
`<index>/sart#<row>` and `<index>/scats#<row>`, where the "s" marks a string. In an index on several attributes,
`definition.list_at` is the position of the list.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from quorate.replicated.transactions.index_reads import StoredIndex
from quorate.replicated.transactions.transaction import prefix_end
from storage.kv.messages.commit_protocol import Range

_FEW_ENTRIES: Final = 4
"""`once` remembers the first sort key of a row with more entries than this. It meets a row at each of its entries, and
to work that out each time would take quadratic time for a long list."""


class ListRange:
    """A range of sort keys in an index on a list.

    whole: the bounds that the method has asked for. A page's `after=` does not narrow them, or else a row that an
        earlier page has yielded would come again at a later entry.
    """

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
        # For `find("art")`, the start is `<index>/sart#`. We split off the texts up to and including that of the list,
        # so `fixed` is ["/sart"] and `rest` is "". The range allows only that item if the start has all of those texts,
        # and every sort key in the range begins with them.
        *fixed, rest = start[len(index.key) :].split("#", index.definition.list_at + 1)
        names_item = len(fixed) > index.definition.list_at
        if names_item and end <= prefix_end(start.removesuffix(rest)):
            return None
        return cls(index, whole)

    def first_in_range(self, sort_keys: Iterable[str]) -> str | None:
        """The sort key at which a row with these is yielded; None if the row is not in the range."""
        start, end = self._whole
        return min((sort_key for sort_key in sort_keys if start <= sort_key < end), default=None)

    def is_on_page(self, span: Range, sort_keys: Iterable[str]) -> bool:
        """Whether a row with these sort keys is yielded in `span`, the part of the range after a page's `after=`."""
        first = self.first_in_range(sort_keys)
        return first is not None and span[0] <= first < span[1]

    def once(self, entries: Iterable[tuple[str, str, bytes]]) -> Iterator[tuple[str, str, bytes]]:
        """Yield each row only at its first entry. `entries` has sort keys, each with its row's key and JSON."""
        firsts: dict[str, str | None] = {}
        for sort_key, key, raw in entries:
            first = firsts.get(key)
            if first is None:
                sort_keys = self._index.sort_keys(key, raw)
                first = self.first_in_range(sort_keys)
                if len(sort_keys) > _FEW_ENTRIES:
                    firsts[key] = first
            if sort_key == first:
                yield sort_key, key, raw
