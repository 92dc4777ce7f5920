"""`offset=`: has the source skip the first rows of a range by counting them.

The source answers with the page at the offset. That page's first key splits the range in two: a part whose number of
rows is now known, and a rest whose first page is now known. The run counts the first part and scans the rest in the
usual ways, so its own writes, the commit's validation and watches need no rules for offsets.

For example, with the keys "a" to "z" and `offset=3`, the source's page begins at "d". The run then counts the range
before "d", which `SplitSource` knows to have three rows, and scans from "d" on.

At the first offset, `Transaction.split_at_offset` wraps the source in a `SplitSource`.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from storage.kv.messages.commit_protocol import OffsetPage, PageRequest, Range, Rows

if TYPE_CHECKING:
    from quorate.replicated.transactions.index_reads import StoredIndex
    from quorate.replicated.transactions.transaction import RowSource, Transaction


def skip_rows(
    run: Transaction, index: StoredIndex | None, request: PageRequest, offset: int, count: Callable[[Range], int]
) -> tuple[Range, int]:
    """Skip at most `offset` rows. Returns the rest of the range, and how many of its rows the caller has yet to drop.

    index: the index in which the range lies, or None for a range of a table.
    request: asks for the first page of the whole range.
    count: how many rows the run sees in a range, with its own writes.
    """
    start, end, reverse, limit = request
    if start >= end:
        return (start, end), 0
    # The source skips only stored rows, so it goes too far if the run has inserted some. With `offset=3` and two
    # inserted rows before "d", the run counts five rows in the skipped part. So we try again, and ask the source to
    # skip `margin` fewer. If it then skips too few, as also after deletions, the caller drops the others.
    margin = 0
    while margin < offset:
        parts = run.split_at_offset(index, OffsetPage(start, end, reverse, limit, offset - margin))
        if parts is None:
            break
        passed, rest = parts
        skipped = count(passed)
        if skipped <= offset:
            return rest, offset - skipped
        # The margin grows by the excess, and also doubles, so that few tries are needed.
        margin = 2 * margin + skipped - offset
    # The source cannot skip rows, or the margin has used up the offset. The caller has to read and drop them all.
    return (start, end), offset


class SplitSource:
    """A wrapper that answers two requests itself after a `split`, and passes all others on to the source.

    Those two are the count of the skipped part and the first page of the rest. Both follow from the page at the offset,
    and would otherwise cost another fetch.
    """

    def __init__(self, source: RowSource) -> None:
        self._source = source
        self.counts: dict[Range, int] = {}
        """The number of stored rows in each range that was skipped."""
        self._latest: dict[PageRequest, Rows] = {}
        """The latest page at an offset, under the request with which a scan of the rest begins."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)

    def split(self, index: StoredIndex | None, request: OffsetPage) -> tuple[Range, Range] | None:
        """The range that the offset covers, and the rest; None if the source cannot skip rows."""
        answer = self._source.page_at(index, request)
        if answer is None:
            return None
        start, end, reverse, limit, offset = request
        rows, _ = answer
        if not rows:  # The offset lies beyond the last row. All is skipped, and the source will have to count that.
            return (start, end), (end, end)
        first, _ = rows[0]
        if reverse:  # `first + "\0"` is the first text after that key, so the rest includes the key.
            passed, rest = (first + "\0", end), (start, first + "\0")
        else:
            passed, rest = (start, first), (first, end)
        self.counts[passed] = offset
        self._latest = {(*rest, reverse, limit): answer}
        return passed, rest

    def page(self, start: str, end: str, reverse: bool, limit: int, /) -> Rows:
        """The first rows of a range, and whether more follow."""
        return self._latest.get((start, end, reverse, limit)) or self._source.page(start, end, reverse, limit)

    def lookup(self, index: StoredIndex, request: PageRequest, /) -> Rows | None:
        """Like `page`, for an index. None means that the store has no such index."""
        return self._latest.get(request) or self._source.lookup(index, request)

    def count(self, start: str, end: str, /) -> int:
        """How many rows a range has."""
        return self.counts.get((start, end)) or self._source.count(start, end)

    def count_sort_keys(self, index: StoredIndex, span: Range, /) -> int | None:
        """Like `count`, for an index. None means that the store cannot count it."""
        return self.counts.get(span) or self._source.count_sort_keys(index, span)

    def require(self, requests: Sequence[str | Range]) -> None:
        """Have a remote source fetch these keys and counts together, except for the counts that we know."""
        if require := getattr(self._source, "require", None):
            require([request for request in requests if request not in self.counts])
