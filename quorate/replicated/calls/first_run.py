"""The first run of a blocking call that shares objects with its caller (captured.py).

Take `run_command(shop, lambda shop: shop.orders.append(cart.pop()))`. An ordinary run may be stopped for a fetch and
begun again, which would pop the cart twice. So the first run of such a call waits for its rows instead, as a
`transaction` block does, and only a conflict can repeat it. After a conflict, the call joins an ordinary batch if the
objects are unchanged, and otherwise raises Conflict.

The runner uses one of two classes:

- `FirstRunBatch` runs the method like a block.
- `FastFirstRun` begins a query on its fast path, which reads from one fetch (single_fetch.py) or from the read cache
  (cached_query.py). Where that path would give up and discard the run, a `FirstRunBatch` takes over in the midst of the
  method, at the same revision.

A call's `ending` is what its caller gets: an outcome, an error, or `Handoff.AGAIN` for another run. It is None until
that is decided. Suppose that a fetch times out while the method reads a row inside `try: ... except Exception:`. The
method must not go on without its row, so the error takes a detour:

1. `InteractiveBatch.wait`, through which each request goes, makes the error the call's ending.
2. `_request_for_method` stops the method with `Restart`, which `except Exception` does not catch.
3. `run` drops the `Restart`, and calls `finish` as usual. The commit goes through `wait` too, which sends nothing now,
   and raises the error to the caller.
"""

import os
from collections.abc import Callable, Sequence
from contextvars import Context, copy_context
from functools import partial
from time import perf_counter
from typing import Any, TypeAlias, override

from quorate.errors import Compacted, Conflict
from quorate.replicated.calls.call import CallOutcome, Handoff, Invocation, MethodCall, is_in_method
from quorate.replicated.calls.interactive_batch import InteractiveBatch
from quorate.replicated.calls.links import BatchLink
from quorate.replicated.calls.single_fetch import SingleFetchQuery
from quorate.replicated.calls.statistics import rows_read
from quorate.replicated.transactions.index_reads import StoredIndex
from quorate.replicated.transactions.read_requests import ReadRequest
from quorate.replicated.transactions.transaction import Restart, Transaction
from quorate.replicated.transactions.working_set import WorkingSet
from storage.kv.messages.commit_protocol import OffsetPage, PageRequest, Range, Rows
from transport.util.interrupts import is_from_signal, is_thrown_in

RunCommand: TypeAlias = Callable[[Invocation[Any]], CallOutcome[Any]]
"""Runs a command of the same instance as a call of its own."""


def run_once(method: Invocation[Any], transaction: Transaction, context: Context) -> Any:
    """Run the method in this context, and tell it that it will not be stopped for a fetch."""
    transaction.runs_once = True
    context.run(is_in_method.set, True)
    return context.run(method.run, transaction)


class FirstRunBatch(InteractiveBatch):
    """The batch for the first run of a call that shares objects. The base class makes its requests."""

    def __init__(self, link: BatchLink, call: MethodCall, method: Invocation[Any]) -> None:
        # Each method has one `profile` object, so this pair stands for "this method of this instance".
        super().__init__(link, method.scope, call, call_site=(method.scope, method.profile))
        self._call, self._method = call, method

    def run(self, run_command: RunCommand) -> None:
        """Run the method, and commit it. An exception of the method passes through."""
        call, began = self._call, perf_counter()
        # `Table.add` reserves its keys in a separate command, like a sequence in SQL, and finds the way to it here.
        call.transaction.run_aside = partial(self._run_aside, run_command, copy_context())
        try:
            try:
                call.value = run_once(self._method, call.transaction, call.context.copy())
            except BaseException as error:
                if not self.is_from_failed_request(error):
                    raise
            finally:
                call.running_s += perf_counter() - began - self.waited_s
            self.finish()
        finally:
            call.transaction.run_aside = None
            self.close()

    def is_from_failed_request(self, error: BaseException) -> bool:
        """Whether the method has raised this only because a request has failed, whose error the caller gets instead.

        The exception is then the Restart, or whatever the method has made of it. One that comes from outside the
        method, from a signal or a `gevent.Timeout`, does not count, because it must not be swallowed.
        """
        return self._call.ending is not None and not (is_from_signal(error) or is_thrown_in(error))

    def finish(self) -> None:
        """Commit the run, or decide what follows its loss. Any other error of the commit or of a fetch is raised."""
        sharing = self._method.sharing
        assert sharing, "only such a call runs once"
        try:
            self.commit()
        except Conflict, Compacted:
            if self._call.time_to_try <= 0:  # The error already says that the time is over.
                raise
        else:
            # Only a long run opens a read snapshot. After a long run, `sharing` records the shared objects of later
            # calls however large they are, because those may lose their revision and need a second run.
            sharing.note_answer(was_long=self.fetcher.snapshot.is_open)
            return
        sharing.note_loss(self._call.contested)
        self._hand_to_ordinary_batch()

    def _hand_to_ordinary_batch(self) -> None:
        """Let a call that has lost run again, without what this batch has obtained for it."""
        self.expect_no_retry()  # The next batch would not use this batch's reservation, so `close` has to release it.
        self._call.ending = Handoff.AGAIN
        self._call.fresh_revision = None  # The servers may no longer have this revision, so no query may resume there.

    @override
    def close(self) -> None:
        """Give up the read snapshot and the reservation, unless the method has forked and this is the child."""
        if self._call.pid == os.getpid():
            super().close()

    @override
    def _fetch_for_run(self) -> None:
        self._request_for_method(super()._fetch_for_run)

    def _run_aside(self, run_command: RunCommand, context: Context, command: Callable[[Transaction], Any]) -> Any:
        """Reserve keys for `Table.add`, in a command that commits by itself while the method waits.

        context: The caller's context. In the method's own, the runner would refuse a transaction inside another.
        """
        aside = Invocation(command, "Table.add", is_query=False, is_built_in=True)

        def reserve() -> CallOutcome[Any]:
            return context.run(run_command, aside)

        return self._request_for_method(lambda: self.wait(reserve)).value

    def _request_for_method[T](self, request: Callable[[], T]) -> T:
        """Make a request for the running method. Its error stops the run, because the method might catch the error."""
        try:
            return request()
        except BaseException as error:
            # Outside the method, as in a fetch for the commit, there is no run to stop.
            if error is self._call.ending and is_in_method.get():
                raise Restart from None
            raise


class FastFirstRun:
    """The first run of a query on its fast path.

    It is also the source of that run's rows, and forwards each read to `_source`. At first that is the fast path, which
    raises Restart if it cannot answer. `_take_over` then makes a batch's working set the source, and the read is
    repeated there, so the method notices nothing.

    new_call: Makes the call and its link for a batch, which most queries never need.
    """

    _batch: FirstRunBatch | None = None
    _call: MethodCall

    def __init__(self, query: Invocation[Any], new_call: Callable[[], tuple[MethodCall, BatchLink]]) -> None:
        self._query, self._new_call = query, new_call

    def run(self, fast: SingleFetchQuery) -> CallOutcome[Any] | None:
        """Return the query's outcome, or raise its error. None means that it has lost, and may run again.

        The run ends in one of four ways:

        - The method returns on the fast path. Its value is the answer.
        - The method returns after a batch has taken over. The batch finishes the call.
        - A request has failed, and has stopped the method. The batch's `finish` raises that request's error.
        - The method raises an error of its own, which passes through.

        fast: The fast path. Only its reads are used, because its own `run` would discard the run at a miss.
        """
        self._fast = fast
        self._source: SingleFetchQuery | WorkingSet = fast
        transaction = self._transaction = Transaction(self)
        # Both sources keep the pages that they fetch, which lets the run use its shortcut to a range's first rows.
        transaction.keeps_pages = True
        value = None
        try:
            try:
                value = run_once(self._query, transaction, copy_context())
            except BaseException as error:
                is_own_error = self._batch is None or not self._batch.is_from_failed_request(error)
                if is_own_error:
                    # The runner gets no transaction with an error, and needs this number for `quorate methods`.
                    fast.rows_before_error = rows_read(transaction)
                    raise
            if self._batch:
                return self._finish_in(self._batch, value)
            assert self._query.sharing, "only such a call runs once"
            self._query.sharing.note_answer(was_long=False)
            return CallOutcome(value, fast.revision or 0, transaction)  # It has no revision if it has read nothing.
        finally:
            del self._transaction  # The transaction has this object as its source, which would be a reference cycle.
            if self._batch:
                self._close(self._batch)

    def _finish_in(self, batch: FirstRunBatch, value: Any) -> CallOutcome[Any] | None:
        self._call.value = value
        batch.finish()
        return None if self._call.ending is Handoff.AGAIN else self._call.outcome()

    def _close(self, batch: FirstRunBatch) -> None:
        # The runner takes the query's statistics from the fast path alone.
        self._fast.fetches += self._call.fetches
        self._fast.waited_s += batch.waited_s
        batch.close()

    def _take_over(self) -> WorkingSet:
        """Continue in a batch because the fast path has raised Restart, and return the new source.

        If the batch has already taken over, the Restart came from its failed request, so this stops the run again.
        """
        if self._batch is None:
            self._call, link = self._new_call()
            self._batch = FirstRunBatch(link, self._call, self._query)
            self._batch.take_over(self._transaction, self._fast.revision, self._fast.answers)
            self._source = self._batch.working_set
            if self._fast.interrupt:
                # The fast path has given up because its fetch has raised, so the caller gets that exception.
                self._call.end(error=self._fast.interrupt)
        if self._call.ending is not None:
            raise Restart
        return self._batch.working_set

    @property
    def revision(self) -> int | None:
        """None until the first read has fixed it. A takeover keeps it."""
        return self._source.revision

    def get(self, key: str, /) -> bytes | None:
        """The value of a key, or None."""
        # This is `_ask` written out, because most reads come here.
        try:
            return self._source.get(key)
        except Restart:
            pass
        return self._take_over().get(key)

    def page(self, start: str, end: str, reverse: bool, limit: int, /) -> Rows:
        """The first rows of a range, and whether more follow."""
        return self._ask(lambda source: source.page(start, end, reverse, limit))

    def count(self, start: str, end: str, /) -> int:
        """How many rows a range has."""
        return self._ask(lambda source: source.count(start, end))

    def lookup(self, index: StoredIndex, page: PageRequest, /) -> Rows | None:
        """A page of an index's sort keys; None if the store has no such index."""
        return self._ask(lambda source: source.lookup(index, page))

    def count_sort_keys(self, index: StoredIndex, span: Range, /) -> int | None:
        """How many sort keys a range of an index has; None if the store cannot count them."""
        return self._ask(lambda source: source.count_sort_keys(index, span))

    def page_at(self, index: StoredIndex | None, page: OffsetPage, /) -> Rows | None:
        """A page that begins at an offset; None if the store cannot skip rows."""
        return self._ask(lambda source: source.page_at(index, page))

    def require(self, requests: Sequence[ReadRequest]) -> None:
        """Fetch these answers together."""
        self._ask(lambda source: source.require(requests))

    def _ask[T](self, ask: Callable[[SingleFetchQuery | WorkingSet], T]) -> T:
        """Read from the present source, and repeat the read in a batch if that source gives up."""
        try:
            return ask(self._source)
        except Restart:
            pass
        return ask(self._take_over())
