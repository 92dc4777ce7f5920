"""`query_instances`: runs one function on many instances of a class, as one query.

We call one such call a *report*. A loop over instances would make a round trip for each, because nothing can predict
what it will read next. So a report runs the function on many instances side by side, in rounds:

1. The function runs on each instance. All runs read from one working set.
2. A run that lacks a row adds that request to the working set's `missed`, and is stopped by `Restart`.
3. One fetch brings what all runs have missed, and the stopped runs begin again in the next round.

So the number of requests follows the steps of the function, and not the number of instances. For example,
`lambda shop: shop.prices[shop.best_seller]` needs two fetches for 100 shops: one for each shop's `best_seller`, and one
for those prices.

To the backend, the whole report is one run of one query. That run needs a thread that can wait for each fetch, and a
working set that it shares with no other call. Only a long call has both. So a report's first run raises `NeedsThread`
at once, and the backend runs it again as a long call.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, cast

from quorate.replicated.bookmarked_calls import run_at_bookmark, run_at_bookmark_async
from quorate.replicated.calls.call import Invocation, NeedsThread
from quorate.replicated.calls.captured import run_checked, shared_function
from quorate.replicated.calls.early_builds import class_prefix
from quorate.replicated.classes import Replicated, backend_of, unprepared
from quorate.replicated.functions import FunctionMethod
from quorate.replicated.instances import check_listing, names_in
from quorate.replicated.method_runs import unchecked_run
from quorate.replicated.methods import BoundMethod
from quorate.replicated.transactions.read_requests import is_long_scan
from quorate.replicated.transactions.speculation import Speculation
from quorate.replicated.transactions.transaction import Restart, Transaction
from quorate.replicated.transactions.working_set import WorkingSet
from quorate.sync_client import AnyClient
from storage.kv.messages.commit_protocol import RANGES_MAX
from transport.util.text import shortened

_ROUNDS_MAX: Final = 16
"""Each round runs the function from its start, which wastes more and more work. So after this many rounds, each
remaining instance goes on alone, in one run that waits for its rows."""
_MISSED: Final = object()
"""Stands for the result of a run that has lacked a row, and has to be repeated."""


class _QueryInstances:
    """Run `function(state)` on many instances of a class, and return a dict of the results by the instances' names.

        class Tenant(Replicated, name="tenant"):
            tickets: Table[int, str]

        query_instances(Tenant, client, lambda tenant: len(tenant.tickets))

    All results are of one moment, and the instances share their requests, so a report over a thousand instances takes
    only a few. The rules of `query` apply to the function. It runs several times for each instance, so it may only read
    what it captures. From asyncio, write `await query_instances.aio(...)`.

    client: A client, or a replicated object whose client is used, as in `Replicated.on`.
    function: A function of an instance's state, or a query of the class such as `Tenant.count`.
    instances: The names of the instances. By default they are all that hold data, as `list_instances` finds them.
    """

    def __call__[S: Replicated, R](
        self,
        cls: type[S],
        client: AnyClient | Replicated,
        function: Callable[[S], R],
        *,
        instances: Iterable[str] | None = None,
    ) -> dict[str, R]:
        report = _Report(cls, client, function, instances)
        report.backend.check_blocking("`await query_instances.aio(...)`")
        return run_at_bookmark(report.backend, report.query)

    async def aio[S: Replicated, R](
        self,
        cls: type[S],
        client: AnyClient | Replicated,
        function: Callable[[S], R],
        *,
        instances: Iterable[str] | None = None,
    ) -> dict[str, R]:
        """The same from asyncio."""
        report = _Report(cls, client, function, instances)
        return await run_at_bookmark_async(report.backend, report.query)


query_instances: Final = _QueryInstances()


class _Report[S: Replicated, R]:
    """One call of `query_instances`."""

    def __init__(
        self, cls: type[S], client: AnyClient | Replicated, function: Callable[[S], R], names: Iterable[str] | None
    ) -> None:
        check_listing("query_instances", cls)
        if isinstance(function, BoundMethod) or not callable(cast("object", function)):
            raise TypeError(
                f"query_instances takes a function of an instance's state, such as `lambda desk: ...` or a query of "
                f"the class as in `{cls.__name__}.method`, not {function!r:.80}"
            )
        if isinstance(names, str):
            raise TypeError(f"instances takes a list of names, as in [{names!r:.80}]")
        self._cls, self._function = cls, function
        self._method = FunctionMethod(cls, function, is_query=True)
        self._names = None if names is None else [*dict.fromkeys(names)]
        # The report needs some handle for its backend. We take a named instance if we can, because a client whose
        # access is limited to some instances may have no right to the default one.
        self._first = cls.on(client, self._names[0]) if self._names else cls.on(client)
        self.backend = backend_of(self._first, "query_instances")
        self._shared = [shared_function(function)]
        self._changed: list[str] = []
        """The captured objects that the function has changed, for `run_checked`."""
        # A built-in query gets no warnings that advise changing it. `counted_under` puts the report's costs on the
        # class, and not on the instance of `_first`.
        self.query: Invocation[dict[str, R]] = Invocation(
            self._run_checked,
            self._method.label,
            is_query=True,
            is_built_in=True,
            counted_under=class_prefix(self.backend.prefix),
        )

    def _run_checked(self, transaction: Transaction) -> dict[str, R]:
        """Make one run of the report, and raise TypeError if the function changes an object that it captures.

        We check once for all instances, because each check pickles those objects.
        """
        run = partial(self._run, transaction)
        return run_checked(self._method.label, self._function, self._shared, self._changed, run)

    def _run(self, transaction: Transaction) -> dict[str, R]:
        """The report as one run of a query."""
        working_set = transaction.speculation.working_set if transaction.speculation else None
        if not _may_run_here(transaction, working_set):
            raise NeedsThread
        names = names_in(class_prefix(self.backend.prefix), transaction) if self._names is None else self._names
        if working_set is None:
            # A store in memory needs no fetches, so each instance simply runs once, in a new transaction on that store.
            return {name: self._run_one(self._handle(name), name, transaction.beside()) for name in names}
        results = self._run_in_groups(names, working_set)
        # If the store was restored since the class was checked against it, this has the report repeated after a new
        # check.
        self.backend.schema.confirm_check(transaction, joined=None)
        return results

    def _run_in_groups(self, names: list[str], working_set: WorkingSet) -> dict[str, R]:
        """Take as many instances at a time as one fetch can have ranges. The results are in the order of `names`."""
        # A lookup normally has the servers build an index that they lack. This makes it scan a small table instead, or
        # else the report would define an index in each of many tiny instances.
        working_set.spares_small_tables = True
        results: dict[str, R] = {}
        for first in range(0, len(names), RANGES_MAX):
            results |= self._run_side_by_side(names[first : first + RANGES_MAX], working_set)
            working_set.drop_answers()  # A report over all instances may read more than fits into memory.
        return {name: results[name] for name in names}

    def _run_side_by_side(self, names: list[str], working_set: WorkingSet) -> dict[str, R]:
        """Run the function on these instances in rounds, with one fetch for all of them after each round."""
        results: dict[str, R] = {}
        waiting = {name: self._handle(name) for name in names}
        alone: dict[str, S] = {}
        for _ in range(_ROUNDS_MAX):
            with working_set.collecting_misses():  # In here, a miss stops its run instead of waiting for a fetch.
                for name, handle in [*waiting.items()]:
                    misses = len(working_set.missed)
                    result = self._try_run(handle, name, working_set)
                    if result is not _MISSED:
                        results[name] = result
                        del waiting[name]
                    elif is_long_scan(working_set.missed[-1]):
                        # In rounds, a scan of many pages would begin anew for each page. So we take back this run's
                        # misses, and let it go on alone afterwards.
                        del working_set.missed[misses:]
                        alone[name] = waiting.pop(name)
            if not waiting:
                break
            working_set.fetch_missed()
        # Outside `collecting_misses`, a run waits for each row that it lacks, and so finishes.
        for name, handle in (alone | waiting).items():
            results[name] = self._run_one(handle, name, _transaction_on(working_set))
        return results

    def _try_run(self, handle: S, name: str, working_set: WorkingSet) -> Any:
        """Make one run, and return its result, or _MISSED if it has missed a row, even if it caught the Restart."""
        misses = len(working_set.missed)
        try:
            result = self._run_one(handle, name, _transaction_on(working_set))
        except Restart, Exception:
            # After a miss, any error may come from the missing row, so we just run the function again later.
            if len(working_set.missed) == misses:
                raise
            return _MISSED
        return _MISSED if len(working_set.missed) > misses else result

    def _handle(self, name: str) -> S:
        """Make an instance's handle. Unlike `on`, this begins no background work, which could cost a request each."""
        return unprepared(self._cls, self._first, name)

    def _run_one(self, handle: S, name: str, transaction: Transaction) -> Any:
        """Run the function on one instance. `_run_checked` checks the captured objects, so this run does not."""
        try:
            return unchecked_run(self._method, handle, transaction)
        except Exception as error:
            error.add_note(f"query_instances was at the instance {shortened(name)}")
            raise


def _may_run_here(transaction: Transaction, working_set: WorkingSet | None) -> bool:
    """Whether this is the run of a long call, or a run on a store in memory. Any other has to become a long call."""
    if working_set is None:
        # Only a store in memory and the fast path for a query with one fetch have no working set.
        is_fast_path = transaction.keeps_pages
        return not is_fast_path
    # `on_miss` is the function by which a run waits for its rows. A direct call has that too, but its fetches count
    # towards its timeout.
    is_direct = working_set.is_near
    return working_set.on_miss is not None and not is_direct


def _transaction_on(working_set: WorkingSet) -> Transaction:
    """A new transaction that prefetches, but never guesses that a key is absent."""
    return Transaction(working_set, speculation=Speculation(working_set, None, is_allowed=False))
