"""Looks for duplicates and missed rows in an index that a call has just defined.

Only the program can tell how a row is read, so it reads the first rows. In a larger table the servers compare the rest
as it is stored. Each check yields its queries, and is sent the answer, or None for a refusal.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TypeAlias

from quorate.replicated.transactions.index_reads import StoredIndex
from quorate.replicated.transactions.transaction import FULL_PAGE_ROWS, prefix_end
from storage.kv.messages.commit_protocol import ROWS_READ_MAX, CountFetch, DuplicateFetch, Fetch, Fetched

Check: TypeAlias = Generator[Fetch, Fetched | None, bool]
"""It returns whether rows are left unchecked."""


def check_first_rows(index: StoredIndex) -> Check:
    """Read the table's first page with the program's class. The index need not be ready."""
    answer = yield Fetch([], [(index.table, prefix_end(index.table), False, FULL_PAGE_ROWS)], [])
    if answer is None or index.layout is None:
        return True
    rows, has_more = answer.pages[0]
    index.layout.check_rows(raw for _, raw in rows)
    return has_more


def check_entries(index: StoredIndex) -> Check:
    """Ask whether each row has an entry, and in a unique index its own. The index must be ready."""
    layout, (start, end) = index.layout, index.span()
    assert layout, "a class has declared it"
    answer = yield CountFetch([], [], [(start, end), (index.table, prefix_end(index.table))])
    if answer and answer.counts[0] < answer.counts[-1] and not layout.has_list:  # An empty list has no entry.
        layout.warn_of_missed_rows()
    has_more = layout.is_unique
    while has_more and (answer := (yield DuplicateFetch([], [(start, end, False, ROWS_READ_MAX)], []))):
        rows, has_more = answer.pages[0]
        if len(rows) != 1:
            layout.check_rows(raw for _, raw in rows)
            break
        start = rows[0][0]
    return has_more
