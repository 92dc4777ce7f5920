"""Counts each finished call in its client's statistics, which `quorate methods` shows.

The counts go into the client's `MethodTable`, by class and method, and transport/client/method_reports.py sends that
table to a server now and then. costs.py calls `count_call` at the end of each call that has gone through a batch. A
query on a fast path has no `MethodCall`, so runner.py counts it by itself, with `names_of` and `rows_read`.
"""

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
    """The names of the class and the method, under which the calls of all instances are counted together.

    scope: The prefix of the instance's keys, such as "replicated/shop/default/".
    """
    class_name = unquote(scope.removeprefix(ROOT).partition("/")[0])
    # Encoding replaces a lone surrogate in the label, which could not be sent.
    return class_name[:NAME_CHARS_MAX], label[:NAME_CHARS_MAX].encode(errors="replace").decode()


def rows_read(run: Transaction) -> int:
    """How many rows a run has read by their keys, in ranges and through indexes."""
    # `run.read` has the keys that were read singly, and `run.scanned` those that were found in a range or an index.
    scanned = len(run.scanned)
    if scanned > ROWS_READ_MAX:
        # The run has stopped adding to `scanned`, so we take the best of three lower bounds. `spans` has each range
        # that the run has read in an index, as its start, its end and its number of rows.
        found = sum(rows for lookups in run.indexes.values() for _, _, rows in lookups.spans)
        scanned = max(scanned, run.longest_scan.rows, found)
    return len(run.read) + scanned


def count_call(counts: MethodTable, scope: str, call: MethodCall, took_s: float, error: BaseException | None) -> None:
    """Count a call, and the calls of any further jobs that shared its commit. scope: the prefix of its instance."""
    names = names_of(scope, call.label)
    if call.followers:
        took_s = _count_followers(counts, names, scope, call, took_s, has_committed=error is None)
    if error is None and not call.was_rejected:  # Nearly every call comes here, so this saves all the work it can.
        run = call.transaction
        read = rows_read(run) if run.scanned else len(run.read)
        counts.count(names, took_s, read, len(run.writes), call.fetches, None, scope)  # None is for `trouble`, below.
        return
    # The call has failed, or has lost a commit on its way. If its method has never run, it has no transaction.
    read = rows_read(call.transaction) if call.runs else 0
    written = len(call.transaction.writes) if error is None else 0
    has_failed = isinstance(error, Exception)  # An interrupt or a cancellation is no failure of the method.
    contested_field = field_of(call.contested)[:NAME_CHARS_MAX]  # "desk.seats", if it has lost over a row there
    trouble = has_failed, call.conflicts, contested_field  # These go into the columns for errors and lost commits.
    counts.count(names, took_s, read, written, call.fetches, trouble, scope)


def _count_followers(
    counts: MethodTable, names: Names, scope: str, call: MethodCall, took_s: float, *, has_committed: bool
) -> float:
    """Count the committed followers of a call, and return the share of `took_s` that is left for the call itself.

    Nobody waits for the calls that are chained to it, so nobody else would count them.
    """
    followers, call.followers = call.followers, ()
    # `pending.writes` has the writes of the whole commit. `job.guard.key` is the key of the consumer's claim on the
    # job, which the job's run deletes. So a write to that key shows that the job was committed.
    written = call.transaction.pending.writes if has_committed else ()
    committed = [job for job in followers if job.guard and job.guard.key in written and job.runs > 0]
    share_s = took_s / (1 + len(committed))  # One consumer has handled all of these jobs in that time.
    for job in committed:
        run, own_scope = job.transaction, getattr(job.method, "scope", scope)  # It may be of another instance.
        counts.count(names, share_s, rows_read(run), len(run.writes), fetches=0, scope=own_scope)
    return share_s
