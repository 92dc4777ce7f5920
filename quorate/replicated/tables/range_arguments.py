"""The arguments that the ranges of tables and of indexes have in common: `limit`, `offset` and `after`.

A range's bounds become a span of stored keys, and `after` says where the previous page has ended. With `range("a", "z",
after="k")`, only the part of the span above "k" is read, or with `reverse` the part below it.
"""

from collections.abc import (
    Callable,
)
from operator import index as as_int
from typing import Any

from quorate.replicated.encoding.layout import ImpossibleKeyError
from storage.kv.messages.commit_protocol import PAST_ALL_ROWS, Range
from transport.client.errors import TooLarge


class ValueTooLargeError(TooLarge, ValueError):
    """A bound, a cursor or a sought value cannot be spelled as a stored key, as with an int of 50 digits."""


def check_limit(limit: int | None) -> None:
    """Raise ValueError unless this is None or a number of rows."""
    if limit is not None and (not hasattr(limit, "__index__") or limit < 0):
        raise ValueError(f"limit must be 0 or more rows, not {limit!r:.80}")


def checked_offset(offset: int) -> int:
    """Raise ValueError unless `offset` is a number of rows. A huge one is cut down to what a request can carry."""
    if not hasattr(offset, "__index__") or offset < 0:
        raise ValueError(f"offset must be 0 or more rows, not {offset!r:.80}")
    return min(as_int(offset), PAST_ALL_ROWS)


def after_cursor(
    span_of: Callable[..., Range], sort_key_of: Callable[..., str], *, reverse: bool
) -> Callable[..., Range]:
    """Extend `span_of`, which turns bounds into a range of stored keys, by the last argument `after`.

    We return a function and not a span, because the prefetcher calls it with the bounds of a loop's later passes too.

    sort_key_of: takes the range and `after`, and returns the stored key at which the previous page has ended.
    """

    def rest(*bounds: Any) -> Range:
        low, high = span = span_of(*bounds[:-1])
        try:
            sort_key = sort_key_of(span, bounds[-1])
        except ImpossibleKeyError as error:
            raise ValueTooLargeError(f"{error}. Pass the previous page's last row as after=") from None
        if reverse:
            return low, min(high, sort_key)
        return max(low, sort_key + "\0"), high  # That is the first possible key after the cursor.

    return rest
