"""Finds out over which rows the calls of a lost commit have lost, because the store's answer does not say that.

Suppose that one commit has `book("A7")` and `book("B2")`, and loses because another client has booked A7. The batch
later learns of a range with that seat, either from the store's reservations or because a fetch finds the row changed.
`note_contested` then sets the first call's `contested` to the key of A7. The second call has used no such key, so it
can commit by itself without waiting. The key also goes into the message if the first call gives up.

`awaited_rows` tells the batcher which rows the batch waits for, and `used_ranges` tells whether a later call needs one
of them. A `Range` is a pair `(start, end)` of stored keys, without `end` itself.

These are estimates, and a wrong one does not change what is committed.
"""

from quorate.replicated.calls.call import MethodCall
from quorate.replicated.transactions.read_requests import ReadRequest
from quorate.replicated.transactions.transaction import Transaction
from storage.kv.messages.commit_protocol import (
    Range,
)
from storage.kv.tables.reservations import joined, overlaps


def note_contested(calls: list[MethodCall], contested: list[Range]) -> None:
    """Set each call's `contested` to a key that it has used in these ranges, or else to "".

    If no call has used such a key, the ranges say nothing about these calls, so all keep what was found before.
    """
    keys = [_contested_key(call, contested) for call in calls] if contested else []
    if any(keys):
        for call, key in zip(calls, keys, strict=True):
            call.contested = key


def _contested_key(call: MethodCall, contested: list[Range]) -> str:
    """A key in these ranges that the call has used, or "".

    A key that was read exactly comes before one that was only compared or written. Among those, the call's present
    `contested` comes first, so that the answer stays the same from poll to poll. For a lookup in an index, it returns
    the table's prefix.
    """
    run = call.transaction
    reads = [*map(range_of, [*run.exact_reads(), *run.guessed]), *run.read_spans, *run.counted]
    for spans in (reads, map(range_of, [*run.bounds, *run.writes])):
        if keys := {start for start, end in spans if overlaps(contested, start, end)}:
            call.contested_keys = keys
            return call.contested if call.contested in keys else min(keys)
    for lookups in run.indexes.values():
        if any(overlaps(contested, start, end) for start, end, _ in lookups.spans + lookups.counts):
            return lookups.index.table
    return ""


def awaited_rows(calls: list[MethodCall]) -> list[Range]:
    """Estimate the rows that these calls have lost on, because the answer to a commit does not name them.

    A row that is only read, such as a setting, or only added to, such as a counter, is often common to calls that do
    not conflict. So it counts only if it is known to be contested, or if the call has no other rows.
    """
    rows: list[Range] = []
    for call in contested_or_all(calls):
        run = call.transaction
        # These are the rows that the call has changed on the basis of their old values, read or guessed.
        read = run.exact_reads()
        keys = [key for key in run.writes if key in read or key in run.guessed]
        if call.contested:
            keys.append(call.contested)
        likely = [*map(range_of, keys), *_scanned_ranges(run)]
        rows += likely or used_ranges(run, [])
    return joined(rows)


def contested_or_all(calls: list[MethodCall]) -> list[MethodCall]:
    """The calls that may have caused a loss. If no contested key is known, that is all of them."""
    return [call for call in calls if call.contested] or calls


def used_ranges(run: Transaction | None, missed: list[ReadRequest]) -> list[Range]:
    """The keys that a call has asked for, and those that its run has read or written."""
    ranges = [*map(range_of, missed)]
    if run is not None:
        ranges += [*map(range_of, [*run.read, *run.writes]), *_scanned_ranges(run)]
    return ranges


def _scanned_ranges(run: Transaction) -> list[Range]:
    """The ranges that a run has scanned or counted, in tables and in indexes."""
    lookups = [(start, end) for reads in run.indexes.values() for start, end, _ in reads.spans + reads.counts]
    return [*run.read_spans, *run.counted, *lookups]


def range_of(request: ReadRequest) -> Range:
    """The range of keys that a request covers. That of a single key ends at the key followed by NUL."""
    return (request, request + "\0") if isinstance(request, str) else request[:2]
