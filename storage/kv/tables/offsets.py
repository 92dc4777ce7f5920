"""Finds where a page begins if a query skips the first `offset` rows of a range.

The store's sorted map can skip rows by itself. That is not enough for a read at an earlier revision, or for a view that
hides the keys whose deadline has passed (`Unexpired`), because no map holds exactly those rows.

The present map gives an estimate of where the page begins, and one exact count tells how far off that estimate is. Only
the difference is walked, so the work depends on the changes since the revision, and not on the offset.
"""

from collections.abc import Callable, Iterator
from itertools import islice

from storage.kv.messages.keys import Span
from storage.kv.state.overdue import Unexpired, View

Pairs = Callable[..., Iterator[tuple[bytes, bytes]]]
"""Takes a start, an end and `reverse`, as `SortedMap.pairs` does."""


def skip(view: View, span: Span, offset: int, *, reverse: bool) -> Span:
    """What is left of a range after its first rows in a view."""
    if isinstance(view, Unexpired):
        return skip_near(view, view.count, view.pairs, span, offset, reverse=reverse)
    return view.skip(*span, offset, reverse=reverse)


def skip_near(
    similar: View, count: Callable[[bytes, bytes], int], pairs: Pairs, span: Span, offset: int, *, reverse: bool
) -> Span:
    """What is left of a range after its first `offset` rows, in the state that `count` and `pairs` show.

    similar: a view that differs little from that state, and so gives the estimate.
    """
    start, end = span
    if start >= end:
        return span
    if isinstance(similar, Unexpired):
        border = similar.border_near(start, end, offset, reverse=reverse)
    else:
        rest_start, rest_end = similar.skip(start, end, offset, reverse=reverse)
        border = rest_end if reverse else rest_start
    if reverse:
        passed, ahead = (border, end), (start, border)
    else:
        passed, ahead = (start, border), (border, end)
    passed_count = count(*passed) if passed[0] < passed[1] else 0
    missing = offset - passed_count
    if missing == 0:
        return ahead
    if missing > 0:  # The estimate falls short, so walk on.
        first_row = next(islice(pairs(*ahead, reverse=reverse), missing, None), None)
    else:  # The estimate has gone too far, so walk back.
        first_row = next(islice(pairs(*passed, reverse=not reverse), -missing - 1, None))
    if first_row is None:
        return end, end
    first_key, _ = first_row
    return (start, first_key + b"\0") if reverse else (first_key, end)
