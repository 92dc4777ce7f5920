"""The first run of a blocking call that shares objects with its caller (captured.py).

Take `run_command(shop, lambda shop: shop.orders.append(cart.pop()))`. An ordinary run may be stopped for a fetch and
begun again, which would pop the cart twice. So the first run of such a call waits for its rows instead, as a
`transaction` block does, and only a conflict can repeat it. After a conflict, the call joins an ordinary batch if the
objects are unchanged, and otherwise raises Conflict.

The runner uses one of two classes:

- `FirstRunBatch` runs the method like a block.
- `FastFirstRun` begins a query on its fast path, so that it can use the read cache. Where that path would discard the
  run, a `FirstRunBatch` takes over in the midst of the method, at the same revision.

The method must not be able to catch the error of a request, and go on without its row. So such an error takes a detour:

1. Each request goes through `InteractiveBatch.wait`, which stores any error in `call.ending`. That is None until then.
2. `_request_for_method` stops the method with `Restart`, which `except Exception` does not catch.
3. `finish` calls `commit` as usual. That goes through `wait` too, which sends nothing now, and raises the stored error.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextvars import Context, copy_context
from functools import partial
from time import perf_counter
from typing import Any, TypeAlias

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
    """The batch for the first run of a call that shares objects.

    It gives the call its ending, which is `Handoff.AGAIN` if the call has lost and may run again. The base class makes
    the requests. It recognizes the retry of a block by an equal `place`, for which we pass the instance's prefix and
    the method's profile, since each method has its own profile.
    """

    def __init__(self, link: BatchLink, call: MethodCall, method: Invocation[Any]) -> None:
        super().__init__(link, method.scope, call, place=(method.scope, method.profile))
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
                if not self.has_stopped(error):
                    raise
            finally:
                call.running_s += perf_counter() - began - self.waited_s
            self.finish()
        finally:
            call.transaction.run_aside = None
            self.close()

    def has_stopped(self, error: BaseException) -> bool:
        """Whether the method has raised this only because a request has failed, whose error the caller gets instead.

        The exception is then the Restart, or whatever the method has made of it. One that comes from outside the
        method, from a signal or a `gevent.Timeout`, does not count, because it must not be swallowed.
        """
        return self._call.ending is not None and not (is_from_signal(error) or is_thrown_in(error))

    def finish(self) -> None:
        """Commit the run, or decide what follows its loss. Any other error of the commit or of a fetch is raised."""
        call, sharing = self._call, self._method.sharing
        assert sharing, "only such a call runs once"
        try:
            self.commit()
        except Conflict, Compacted:
            if call.time_to_try <= 0:  # The error already says that the time is over.
                raise
        else:
            # Only a long run opens a read snapshot. The next such query may be long too, lose its revision and need a
            # second run. So `sharing` has to record the shared objects from now on, however large they are.
            sharing.note_answer(was_long=self.fetcher.snapshot.is_open)
            return
        # This raises Conflict unless the shared objects are unchanged.
        sharing.note_loss(call.contested)
        # A block that loses may leave its reservation to its retry. This call goes on in its batcher instead, which
        # would not use that reservation, so `close` has to release it.
        self.expect_no_retry()
        call.ending = Handoff.AGAIN
        # The next batch would otherwise resume a query at this revision, which the servers may no longer have.
        call.fresh_revision = None

    def close(self) -> None:
        """Give up the read snapshot and the reservation, unless the method has forked and this is the child."""
        if self._call.pid == os.getpid():
            super().close()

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
                was_stopped = self._batch and self._batch.has_stopped(error)
                if not was_stopped:
                    # The runner gets no transaction with an error, and needs this number for `quorate methods`.
                    fast.rows_before_error = rows_read(transaction)
                    raise
            if self._batch is None:
                assert self._query.sharing, "only such a call runs once"
                # The fast path was enough, so the run was short. It has no revision if it has read nothing.
                self._query.sharing.note_answer(was_long=False)
                return CallOutcome(value, fast.revision or 0, transaction)
            self._call.value = value
            self._batch.finish()
            return None if self._call.ending is Handoff.AGAIN else self._call.outcome()
        finally:
            del self._transaction  # The transaction has this object as its source, which would be a reference cycle.
            if self._batch:
                # The runner takes the query's statistics from the fast path alone.
                fast.fetches += self._call.fetches
                fast.waited_s += self._batch.waited_s
                self._batch.close()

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
        """The revision at which it reads."""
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
