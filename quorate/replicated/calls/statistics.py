"""Counts each finished call in its client's statistics, which `quorate methods` shows.

costs.py calls `count_call` at the end of each call. The counts go into the client's `MethodTable`, by class and method,
and transport/client/method_reports.py sends that table to a server now and then.
"""

from __future__ import annotations

from functools import lru_cache
from urllib.parse import unquote

from quorate.replicated.calls.call import MethodCall
from quorate.replicated.encoding.layout import field_of
from quorate.replicated.transactions.transaction import Transaction
from storage.kv.messages.commit_protocol import ROWS_READ_MAX
from storage.kv.messages.layout import ROOT
from transport.method_stats import NAME_CHARS_MAX, MethodTable, Names


@lru_cache(maxsize=1_024)
def names_of(scope: str, label: str) -> Names:
    """The names under which a method is counted. They leave out the name of the instance."""
    class_name = unquote(scope.removeprefix(ROOT).partition("/")[0])
    return class_name[:NAME_CHARS_MAX], label[:NAME_CHARS_MAX].encode(errors="replace").decode()


def rows_read(run: Transaction) -> int:
    """How many rows a run has read by their keys, in ranges and through indexes."""
    scanned = len(run.scanned)
    if scanned > ROWS_READ_MAX:  # The run has stopped recording its keys, so the result is a lower bound.
        found = sum(rows for lookups in run.indexes.values() for _, _, rows in lookups.spans)
        scanned = max(scanned, run.longest_scan.rows, found)
    return len(run.read) + scanned


def count_call(counts: MethodTable, scope: str, call: MethodCall, took_s: float, error: BaseException | None) -> None:
    """Count a call, and the jobs that its commit took along. scope: the prefix of its instance."""
    names = names_of(scope, call.label)
    if call.followers:
        # Nobody waits for a chained job, so it is counted here. The commit has taken it if it has ended its claim.
        followers, call.followers = call.followers, ()
        committed = () if error is not None else call.transaction.pending.writes
        runs = [job.transaction for job in followers if job.guard and job.guard.key in committed and job.runs]
        took_s /= 1 + len(runs)  # One consumer has handled all of these jobs in that time.
        for run in runs:
            counts.count(names, took_s, rows_read(run), len(run.writes), fetches=0, scope=scope)
    if error is None and not call.was_rejected:  # Nearly every call comes here, so this saves all the work it can.
        run = call.transaction
        read = rows_read(run) if run.scanned else len(run.read)
        counts.count(names, took_s, read, len(run.writes), call.fetches, None, scope)
        return
    read = rows_read(call.transaction) if call.runs else 0
    written = len(call.transaction.writes) if error is None else 0
    has_failed = isinstance(error, Exception)  # An interrupt or a cancellation is no failure of the method.
    contested_field = field_of(call.contested)[:NAME_CHARS_MAX]
    trouble = has_failed, call.conflicts, contested_field
    counts.count(names, took_s, read, written, call.fetches, trouble, scope)
