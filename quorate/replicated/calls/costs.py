"""Shows what calls cost: as OpenTelemetry's spans, as warnings, and as counts in a test.

A `MethodCall` counts its own runs, fetches, commits and seconds as it goes. To read those counts, the runner calls
`start_meter` and `stop_meter` around each call that goes through a batch. `stop_meter` ends the call's span, adds to
the open `count_requests` blocks, and counts the call for `quorate methods`. If the call was slow, or had many fetches
or conflicts, `_cause` picks the most likely reason, and `_advice` the remedies. Each reason is logged once for each
method.

A warning or a span names a method and a field, which are the program's own words. A warning also names the instance.
Neither holds a row's key, an argument or a value, because those may be secrets.

A query on a fast path has no batch, and so no meter. The runner calls `check_fast_query` for it instead. So a call that
is counted or traced must not take a fast path (`is_observed`).
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from enum import StrEnum
from threading import RLock
from time import perf_counter
from typing import TYPE_CHECKING, Final

from quorate.replicated.calls.call import Invocation, MethodCall
from quorate.replicated.calls.statistics import count_call, rows_read
from quorate.replicated.encoding.layout import field_of
from quorate.replicated.transactions.transaction import ScanProgress
from storage.kv.messages.layout import instance_of, names_in
from transport.client.errors import ClientError
from transport.method_stats import NAME_CHARS_MAX, MethodTable
from transport.telemetry import tracing
from transport.telemetry.logs import logger

if TYPE_CHECKING:
    from opentelemetry.trace import Span

SLOW_S: Final = 1.0
MANY_LOSSES: Final = 5
MANY_FETCHES: Final = 20
"""So many fetches in one attempt draw a warning.

A shared batch counts each fetch for all its calls. But it stops short of this number in an attempt, so no call is
blamed for the fetches of others.
"""
_ROWS_PER_S: Final = 2_000
"""A slow call that has handled at least so many rows for each second of its time is taken to be slow by its size."""

_log = logger("quorate.calls")


class Cause(StrEnum):
    """Why a call was costly, and what to try."""

    CONFLICTS = "other calls keep changing what it reads in {field}. {advice}"
    COUNTER = (
        "it reads the exact value of the counter {field}, which other calls keep changing. That happens with `.value`, "
        "`int()`, a formatted text such as a log line, `range` and `len`. In the command, only compare the counter, as "
        "in `if self.{name} >= 1`, and call `add`. Read its value in a query"
    )
    SCAN = "it scans {rows:,} rows of {table}. {advice}"
    UNBUILT = (
        "it scans {rows:,} rows of {table}, because the servers do not maintain the index that it uses. If this "
        "program's key is read-only, also declare the index in a program that can write. Otherwise, check the "
        "free space in the store with `quorate status`"
    )
    FETCHES = "it fetches its rows in many separate requests. {advice}"
    BUILD = "it waited for the servers to build an index. Later calls will not have to wait"
    ROWS = "it reads or writes thousands of rows. {advice}"
    METHOD = (
        "its own code took {running_s:.1f} s over all its runs, and other calls to the instance may have to wait for "
        "it. Move slow work out of the method, or handle fewer rows in one call"
    )
    SAVEPOINTS = (
        "its savepoints are slow, because each of them copies all rows that the method holds, for example in a list or "
        "in its arguments. Read each row inside the loop, or handle fewer rows in one call"
    )
    CLUSTER = (
        "it waited for the cluster to respond. Check `quorate status`, and whether this process or the servers are "
        "short of processor time"
    )
    OTHER_CALLS = "it waited for other calls to the same instance. `quorate methods` shows which methods are slow"


_warned: Final[dict[tuple[str, Cause], object]] = {}
"""The methods, by their labels, and the causes that have been logged. `_warn_once` explains the values."""
_counter_losses: Final[Counter[str]] = Counter()
"""By the label of a method, how many commits it has lost over counters that it has read exactly."""


@dataclass
class RequestCount:
    """The total cost of the calls in a `count_requests` block.

    requests: The number of all requests to servers. Most are fetches and commits. There are a few extra requests for a
        long call, after a conflict, or if this host's server is lagging behind.
    fetches: How many times rows were fetched.
    commits: How many times a commit was sent.
    runs: How many times a method was started. This can exceed the number of calls, because a method that needs a row
        may be stopped and run again after the row has been fetched.
    """

    requests: int = 0
    fetches: int = 0
    commits: int = 0
    runs: int = 0


_counts: Final[ContextVar[tuple[list[RequestCount], ...]]] = ContextVar("quorate_counts", default=())
"""For each `count_requests` block around this code, a list that has its count while it is open.

A task that starts inside one keeps its copy of this variable afterwards. So `count_requests` empties its list at its
end, which stops the counting in such tasks too.
"""
_counting: Final = RLock()  # It is reentrant, because a signal's handler may make a call.


@contextmanager
def count_requests() -> Iterator[RequestCount]:
    """Count the requests that the calls to replicated objects make inside a `with` block.

    Use it as `with count_requests() as count`. A call is counted if it finishes inside the `with` block, and comes from
    this thread or task, or from a task that it starts. `stale` queries and `client.kv` are not counted.

    Each counted call runs alone and with an empty cache, so that earlier calls cannot hide its cost. An object from
    `in_memory()` gives you the same counts as a client that has no server on its own host.
    """
    counter = [RequestCount()]
    token = _counts.set((*_counts.get(), counter))
    try:
        yield counter[0]
    finally:
        counter.clear()
        _counts.reset(token)


def is_counted() -> bool:
    """Whether the caller is within `count_requests`."""
    return any(_counts.get())


def is_observed() -> bool:
    """Whether a call needs a meter, because it is counted or traced."""
    return any(_counts.get()) or tracing.is_on()


def check_fast_query(label: str, scope: str, took_s: float, waited_s: float) -> None:
    """Warn of a slow query on a fast path, which has no meter. waited_s: how long it has waited for the server."""
    if took_s >= SLOW_S:
        cause = Cause.METHOD if waited_s < took_s / 2 else Cause.CLUSTER
        counts = 1, 1, 0  # one run, one fetch and no loss
        _warn_once(label, scope, cause, took_s, counts, running_s=took_s - waited_s)


def start_meter(call: MethodCall) -> float:
    """Begin to measure a call in its caller, and return the time for `stop_meter`.

    These are two functions because a context manager would add measurably to the cost of a call in a batch.
    """
    if tracing.is_on():
        from transport.telemetry.spans import begin_method

        call.span = call.context.run(begin_method, call.label)
    return perf_counter()


def stop_meter(
    call: MethodCall, began: float, scope: str, statistics: MethodTable | None, error: BaseException | None = None
) -> None:
    """Record what a call has cost, and warn if that was a lot.

    scope: The prefix of the call's instance.
    statistics: The client's table for `quorate methods`, or None for a store in memory.
    """
    took_s = perf_counter() - began
    if call.span is not None:
        from transport.telemetry.spans import end_method

        end_method(call.span, _attributes(call), error)
    for counter in _counts.get():
        for count in counter:
            with _counting:
                count.requests += call.requests
                count.fetches += call.fetches
                count.commits += call.commits
                count.runs += call.runs
    # A call that reads many instances is counted under its class's prefix.
    if type(call.method) is Invocation and call.method.counted_under:
        scope = call.method.counted_under
    if statistics is not None:
        count_call(statistics, scope, call, took_s, error)
    is_costly = call.conflicts or call.fetches >= MANY_FETCHES or took_s >= SLOW_S
    if call.conflicts and _keeps_losing_over_counter(call, took_s):
        _warn(call, scope, took_s, Cause.COUNTER)
    elif is_costly and (cause := _cause(call, took_s, error)):
        _warn(call, scope, took_s, cause)


def _attributes(call: MethodCall) -> dict[str, str | int]:
    attributes: dict[str, str | int] = {
        "quorate.runs": call.runs,
        "quorate.fetches": call.fetches,
        "quorate.commits": call.commits,
        "quorate.losses": call.losses,
    }
    if field := field_of(call.contested):  # The key itself may be a secret, such as the token of a session.
        attributes["quorate.contested.field"] = field
    return attributes


def _cause(call: MethodCall, took_s: float, error: BaseException | None) -> Cause | None:
    """The most likely reason why a call was costly, or None if it deserves no warning.

    Many conflicts or many fetches draw a warning even if the call was quick. For a slow call, the reason is whatever
    explains more than half of its time, or a number of rows that would take so long.
    """
    if call.conflicts >= MANY_LOSSES:
        return Cause.CONFLICTS
    # The call's counts are sums over all its attempts, while its transaction shows only the last. An attempt that was
    # blocked by a reservation counts as a commit but not as a loss, and one that met a compaction the other way round.
    attempts = max(1 + call.losses, call.commits)
    if call.fetches >= MANY_FETCHES * attempts:
        if _lacks_index(call):
            return Cause.UNBUILT
        # The scan is to blame if its pages make up at least half of an attempt's fetches.
        return Cause.SCAN if _scan_of(call).pages >= call.fetches / attempts / 2 else Cause.FETCHES
    if took_s < SLOW_S:
        return None
    if call.building_s > took_s / 2:
        return Cause.BUILD
    if call.runs and call.transaction.savepoints_s > took_s / attempts / 2:
        return Cause.SAVEPOINTS
    # Decoding the rows counts as the method's own time, so we look for a scan before we blame the method.
    if _scan_of(call).rows >= _ROWS_PER_S * took_s:
        return Cause.UNBUILT if _lacks_index(call) else Cause.SCAN
    if call.running_s > took_s / 2:
        return Cause.METHOD
    if call.conflicts:
        return Cause.CONFLICTS
    # If the call has failed with a client's error or an interrupt, that exception already explains the wait.
    is_explained = error is not None and (isinstance(error, ClientError) or not isinstance(error, Exception))
    if is_explained:
        return None
    if call.runs and _rows_of(call) >= _ROWS_PER_S * took_s:
        return Cause.ROWS
    # What is left is waiting. Blame the other calls if they explain more than half of it.
    return Cause.OTHER_CALLS if call.held_up_s > (took_s - call.running_s) / 2 else Cause.CLUSTER


def _keeps_losing_over_counter(call: MethodCall, took_s: float) -> bool:
    """Count the call's losses if they were over a counter that it has read exactly, and return whether to warn.

    A reservation keeps the losses of each call few, so we add up those of all calls of the method.
    """
    field = field_of(call.contested)
    if not (field and call.runs and field in map(field_of, call.transaction.exact_counters.copy())):
        return False
    _counter_losses[call.label] += call.conflicts
    return _counter_losses[call.label] >= MANY_LOSSES or took_s >= SLOW_S


def _lacks_index(call: MethodCall) -> bool:
    """Whether the call's longest scan has replaced a lookup, because the servers lacked the index."""
    key = _scan_of(call).key
    if not key:
        return False
    lookups = call.transaction.indexes.values()
    return any(reads.has_lacked_index and key.startswith(reads.index.table) for reads in lookups)


def _scan_of(call: MethodCall) -> ScanProgress:
    """The pages and rows of the longest scan in the call's last run, and one `key` of the scanned table."""
    return call.transaction.longest_scan if call.runs else ScanProgress()


def _rows_of(call: MethodCall) -> int:
    """How many different rows the call's last run has read, scanned or written."""
    run = call.transaction
    return len({*run.read, *run.scanned, *run.writes})


def _advice(call: MethodCall, cause: Cause) -> str:
    """What to try, without the remedies that the call's last run has already used."""
    if not call.runs:
        return ""
    run = call.transaction
    indexes = run.indexes.values()
    # `counts` is how many ranges the run has counted, and `lookups` how many it has counted or read, in tables and in
    # indexes. `fetches` is the average for one attempt.
    counts = len(run.counted) + sum(len(reads.counts) for reads in indexes)
    lookups = counts + len(run.read_spans) + sum(len(reads.spans) for reads in indexes)
    fetches = call.fetches / max(1 + call.losses, call.commits)
    uses_index = any(run.longest_scan.key.startswith(reads.index.table) for reads in indexes)
    # Each remedy comes with whether it may help. The fractions ask whether that kind of read has caused a good part of
    # the fetches.
    counting = {"use count() if you only need a number": bool(run.scanned) and not counts}
    remedies = {
        Cause.CONFLICTS: {
            "read fewer rows": rows_read(run) > 1,
            "spread the changes over more rows": True,
            # An int among the writes is an addition to a Counter.
            "use a Counter or Counters for numbers that you only compare and add to": not any(
                isinstance(write, int) for write in run.writes.values()
            ),
        },
        Cause.SCAN: {
            "declare an index with Table(index=[...]) and look rows up with by(...).find()": not uses_index,
            "read a smaller range of the table": True,
        },
        Cause.FETCHES: {
            # `other_scopes` are the other instances that the method has called.
            "read many instances with query_instances instead of a loop": len(run.other_scopes) >= fetches / 4,
            "read keys together with get_many(keys)": len(run.read) >= fetches / 2 and not run.used_get_many,
            # With far more lookups than fetches, the loop is already fetching ahead.
            "collect the values that you look up in a list before the loop": fetches / 2 <= lookups <= 2 * fetches,
            "move reads out of its loops": run.used_get_many,
            **counting,
            "read fewer rows in one call": True,
        },
        Cause.ROWS: {**counting, "split the work into smaller calls": True},
    }
    text = ", or ".join(remedy for remedy, may_help in remedies.get(cause, {}).items() if may_help)
    return text[:1].upper() + text[1:]


def _warn(call: MethodCall, scope: str, took_s: float, cause: Cause) -> None:
    is_built_in = isinstance(call.method, Invocation) and call.method.is_built_in
    # The program cannot change one of Quorate's own methods, so only a slow cluster is worth a warning there.
    if (call.label, cause) in _warned or (is_built_in and cause is not Cause.CLUSTER):
        return
    scan, counts = _scan_of(call), (call.runs, call.fetches, call.losses)
    field, table = (field_of(key) or "its instance" for key in (call.contested, scan.key))
    name = field.rpartition(".")[2]
    if not call.contested.endswith(f"/{name}"):  # The row is one of many in its field.
        name += "[key]"
    details = {"field": field, "name": name, "table": table, "rows": scan.rows, "running_s": call.running_s}
    if cause in (Cause.CONFLICTS, Cause.COUNTER):  # The row may be in another instance than the one that was called.
        scope = instance_of(call.contested.encode()).decode() or scope
    # An interrupted call may still be running in another thread, which changes its transaction.
    with suppress(RuntimeError):
        _warn_once(call.label, scope, cause, took_s, counts, advice=_advice(call, cause), **details)


def _warn_once(
    label: str, scope: str, cause: Cause, took_s: float, counts: tuple[int, int, int], **details: object
) -> None:
    """Log a warning, unless this method has had one with this cause. counts: its runs, fetches and losses."""
    # One `setdefault` both tests and sets, so two threads cannot both log. Only the first gets its own object back.
    first = object()
    if _warned.setdefault((label, cause), first) is first:
        # The scope may also be a whole class, or be empty, and then there is no instance to name.
        where = f" in the instance {names_in(scope)[1][:NAME_CHARS_MAX]!r}" if instance_of(scope.encode()) else ""
        form = "%s took %.2f s%s (runs: %d, fetches: %d, lost commits: %d); %s. This is logged once"
        _log.warning(form, label, took_s, where, *counts, cause.format(**details))


def traced_for(calls: list[MethodCall]) -> AbstractContextManager[None]:
    """A context for a batch's requests, in which each request gets a span under every call that waits for it.

    Otherwise a request would appear only in the trace of the task that happens to send it.
    """
    if not tracing.is_on():
        return nullcontext()
    from transport.telemetry.spans import on_behalf_of

    def spans() -> list[Span]:
        # A request after all calls have ended, such as the release of a reservation, is shown under all of them.
        waiting = [call for call in calls if not call.is_over] or calls
        return [call.span for call in waiting if call.span is not None]

    return on_behalf_of(spans)
