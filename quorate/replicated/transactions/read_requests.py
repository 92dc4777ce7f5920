"""The reads that a run can ask of the servers, and the `Fetch` that carries several of them.

A request is a plain value, so that it can be the key of its answer in a dict, and goes on the wire as it is:

| Kind | Type | Example | Answer |
|---|---|---|---|
| a key | `str` | `"seats/A1"` | its value and revision |
| a count | `Range` | `("seats/", "seats0")` | the number of rows |
| a page | `PageRequest` | `("seats/", "seats0", False, 32)` | the first 32 rows, and whether more follow |
| a page at an offset | `OffsetPage` | the same with a fifth part, such as 100 | the 32 rows after the first 100 |

A range includes its start, but not its end. "0" is the character after "/", so the range above has all keys that begin
with "seats/". The False in a page means forwards. A range may lie in an index instead of a table (index_reads.py).
"""

from collections.abc import Sequence
from itertools import islice
from typing import Final, TypeAlias

from storage.kv.messages.commit_protocol import (
    RANGES_MAX,
    ROWS_READ_MAX,
    Fetch,
    OffsetFetch,
    OffsetPage,
    PageRequest,
    Range,
)
from storage.kv.messages.index_entries import is_lookup
from transport.limits import COMMAND_BYTES_MAX

ReadRequest: TypeAlias = str | Range | PageRequest | OffsetPage

FULL_PAGE_ROWS: Final = 1_024
"""The pages of a scan grow to this size. A first page is always smaller, so this size marks a long scan."""
PAGE_GROWTH: Final = 8
"""Each page of a scan has so many times the rows of the page before."""

_FETCH_CHARACTERS_MAX: Final = COMMAND_BYTES_MAX // 5
"""The keys and bounds of one fetch may have about so many characters. A character takes up to four bytes, so a fifth of
the request is left for the encoding around them."""


def next_page(page: PageRequest, last: str) -> PageRequest:
    """The page that follows one whose rows end with this key."""
    start, end, reverse, limit = page
    if reverse:
        end = last
    else:
        start = last + "\0"
    return start, end, reverse, min(limit * PAGE_GROWTH, FULL_PAGE_ROWS)


def asks_index(request: ReadRequest) -> bool:
    """Whether a request is a page or a count of an index."""
    return not isinstance(request, str) and is_lookup(request[0])


def is_long_scan(request: ReadRequest) -> bool:
    """Whether a request belongs to a scan that has gone on until its pages have the full size."""
    # The exact type keeps out an `OffsetPage`, which is a subclass of tuple, and whose last part is not its size.
    return type(request) is tuple and request[-1] == FULL_PAGE_ROWS


def fetch_of(requests: Sequence[ReadRequest], revision: int | None) -> Fetch:
    """Return a fetch of as many of the requests as fit into one, preferring the earlier ones.

    A fetch has limits on its requests, on its ranges and on its size. revision: where to read; None for the present.
    """
    if len(requests) == 1 and isinstance(key := requests[0], str):  # This is by far the most common fetch.
        return Fetch([key], [], [], revision)
    query, room = Fetch([], [], [], revision), _FETCH_CHARACTERS_MAX
    has_offset = False
    for request in islice(dict.fromkeys(requests), ROWS_READ_MAX):
        if isinstance(request, str):
            query.keys.append(request)
            room -= len(request)
        elif len(query.pages) + len(query.counts) < RANGES_MAX:
            if len(request) == 2:  # a count
                query.counts.append(request)
            else:
                query.pages.append(request)  # type: ignore[arg-type]
                has_offset |= type(request) is OffsetPage
            room -= len(request[0]) + len(request[1])
        if room < 0:
            break
    if has_offset:
        return OffsetFetch(query.keys, query.pages, query.counts, revision)  # type: ignore[arg-type]
    return query
