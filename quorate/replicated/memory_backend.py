"""The backend of a client in memory, for tests. backends.py says what a backend is.

It runs each call twice on a store in this process, so that a method which cannot be repeated fails in a test, and not
at its first conflict in production.
"""

from asyncio import get_running_loop, sleep
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Self

from quorate.errors import LeaseLost, StoredDuplicate
from quorate.held_locks import HOLDS
from quorate.memory import AsyncMemoryClient, MemoryClient, is_lost_in, memory_of
from quorate.replicated.base_backend import BaseBackend, is_query
from quorate.replicated.calls.call import CallOutcome, Invocation, MethodCall
from quorate.replicated.calls.captured import SharedObjects
from quorate.replicated.calls.costs import is_counted
from quorate.replicated.calls.fence import FENCE, ClaimFence, current_guard
from quorate.replicated.calls.guards import CLAIM_LOST, LOCK_LOST, Guard
from quorate.replicated.calls.links import BatchLink, MemoryLink, without_row
from quorate.replicated.calls.old_counters import expire_in_store, rows_to_check
from quorate.replicated.calls.runner import run_in_store
from quorate.replicated.own_writes import record_write
from quorate.replicated.schema_upkeep import SchemaUpkeep
from quorate.replicated.transactions.index_reads import stored_index
from quorate.replicated.transactions.store_source import StoreSource
from quorate.replicated.transactions.transaction import Transaction
from storage.kv.messages.layout import RESERVATIONS_KEY
from transport.client.blocking import CLOSED
from transport.client.errors import TooLarge, Unreachable
from transport.method_stats import MethodTable
from transport.protocol import Stale


class MemoryBackend(BaseBackend):
    """Runs calls one at a time on the store of a client in memory, for tests."""

    def __init__(self, client: MemoryClient | AsyncMemoryClient, prefix: str) -> None:
        super().__init__(client, prefix, SchemaUpkeep(prefix))
        self._memory = memory_of(client)
        self.source = StoreSource(self._memory.store)
        self.method_counts: MethodTable | None = None

    def __deepcopy__(self, _memo: object) -> Self:
        """Django copies the attributes from `setUpTestData` for each test.  An object has to keep its store."""
        return self

    def run[R](self, call: Callable[[Transaction], R]) -> CallOutcome[R]:
        """Run a blocking call on the caller's thread."""
        self.check_blocking("`await method.aio(...)` or `async for`")
        return self._run(call, counts_requests=is_counted())

    def _run[R](self, call: Callable[[Transaction], R], counts_requests: bool) -> CallOutcome[R]:
        """Run a call twice, as after a conflict, or else send it through an ordinary batch (calls/batch.py).

        counts_requests: Whether the call is inside `count_requests`. It then needs the batch, so that it makes the
            same requests as on a cluster.
        """
        if not self.is_open:
            raise Unreachable(CLOSED)
        with self._memory.access():  # This locks the store against other threads.
            self._check_fence(call)
            # The key of the reservations exists, and so has a revision, only while some rows are reserved.
            is_reserved = not is_query(call) and self._memory.revision_of(self.prefix + RESERVATIONS_KEY)
            if not (counts_requests or is_reserved):
                return self._run_twice(call)
        # A command also needs the batch if a block has reserved rows, because only a batch can wait for a reservation
        # to end. It must wait outside `access`, or else the block could not reach the store to commit.
        return self.after_call(run_in_store(self.link_for, call, self.prefix))

    def _run_twice[R](self, call: Callable[[Transaction], R]) -> CallOutcome[R]:
        """Discard a first run, and commit the second."""
        # A call has `sharing` if its runs share mutable objects with its caller, which a second run might change again.
        if isinstance(call, Invocation) and call.sharing:
            if outcome := self._run_unless_repeatable(call, call.sharing):
                return outcome
        else:
            with suppress(Exception):  # Only the second run counts.
                copy_context().run(call, Transaction(self.source))
        transaction = Transaction(self.source)
        try:
            return self._commit(call, transaction)
        except StoredDuplicate, TooLarge:
            # The refusal may be due to the run's repairs of old rows (tables/rows.py), so the call gets another run
            # without them.
            if not transaction.has_repaired:
                raise
        transaction = Transaction(self.source)
        transaction.may_repair = False
        return self._commit(call, transaction)

    def _run_unless_repeatable[R](self, call: Invocation[R], sharing: SharedObjects) -> CallOutcome[R] | None:
        """Make the first run of a call that shares objects with its caller, such as a closure (calls/captured.py).

        If the run has left those objects unchanged, it is discarded as usual, and this returns None. If it has changed
        them, a cluster would not repeat it either. So this one run is committed, and its outcome is returned.
        """
        transaction = Transaction(self.source)
        transaction.runs_once = True
        # If the commit were refused because of a repair, we could not run the call again without it.
        transaction.may_repair = False
        try:
            value = copy_context().run(call, transaction)
        except Exception:
            if sharing.may_run_again():
                return None
            raise
        if sharing.may_run_again():
            return None
        return self._commit_run(value, transaction)

    def expire_old_counters(self, run: Transaction, *, has_raised: bool) -> None:
        """After a run that has read expiring counters, make sure that they do expire (calls/old_counters.py)."""
        if rows := rows_to_check(run, has_raised=has_raised):
            with self._memory.access() as store:
                expire_in_store(store, rows)

    def guard_of(self, call: Callable[[Transaction], Any]) -> Guard | None:
        """Raise LeaseLost if the caller has lost a lock or its claim, and otherwise return None.

        A commit needs no guard here, because the link from `link_for` repeats this check just before it commits.
        """
        with self._memory.access():
            self._check_fence(call)
        return None

    def link_for(self, call: MethodCall) -> BatchLink:
        """The way to the store for a call that other threads can overtake, as on a cluster."""
        if not self.is_open:
            raise Unreachable(CLOSED)
        return MemoryLink(self._memory, [call], partial(self._check_fence, call.method))

    def after_call[R](self, outcome: CallOutcome[R]) -> CallOutcome[R]:
        """After a call that has gone through a batch: build the indexes that are due, and report its write."""
        with self._memory.access():
            return self._after_commit(outcome)

    def _commit[R](self, call: Callable[[Transaction], R], transaction: Transaction) -> CallOutcome[R]:
        return self._commit_run(copy_context().run(call, transaction), transaction)

    def _commit_run[R](self, value: R, transaction: Transaction) -> CallOutcome[R]:
        try:
            revision = self.source.commit(transaction)
        except StoredDuplicate as error:
            # The store's message names the row, whose key may be a secret.
            raise without_row(error, transaction.writes) from None
        return self._after_commit(CallOutcome(value, revision, transaction))

    def _after_commit[R](self, outcome: CallOutcome[R]) -> CallOutcome[R]:
        if outcome.transaction.writes:
            for schema in self.schema, *self.schema.joined.values():
                self._build_indexes_of(schema)
            record_write(outcome.revision)
        return outcome

    def _build_indexes_of(self, schema: SchemaUpkeep) -> None:
        """Give large tables their indexes, so that a test meets the same costs and limits as on a cluster."""
        if not schema.declared:
            return
        for name, layouts in schema.declared.early_builds.tables.items():
            for layout in layouts:
                self.source.build_if_large(stored_index(layout, schema.prefix + name))

    def _check_fence(self, call: Callable[[Transaction], Any]) -> None:
        """Raise LeaseLost if the caller has lost a lock or its claim, as the servers would at the commit.

        Only the locks and claims in this store can be checked. An object of `in_memory()` may also serve a singleton of
        a real client, whose lock is elsewhere.
        """
        # First we raise if this process knows of a loss, as `current_guard` and `check` do. Then we ask the store.
        guard, fence = current_guard(), FENCE.get()
        # The `with client.lock(...)` statements around a command. A hold no longer `applies` after its release.
        holds = () if is_query(call) else HOLDS.get()
        for hold in holds:
            hold.check()
            if is_lost_in(self._memory, hold.lock) and hold.applies():
                raise LeaseLost(LOCK_LOST)
        if isinstance(fence, ClaimFence):  # The caller is a job, whose claim is lost if its key is gone.
            is_in_this_store = isinstance(fence.client, AsyncMemoryClient) and memory_of(fence.client) is self._memory
            if is_in_this_store and not self._memory.revision_of(fence.guard.key):
                raise LeaseLost(CLAIM_LOST)
        elif guard and fence and is_lost_in(self._memory, fence.lock):
            raise LeaseLost(LOCK_LOST)

    async def run_async[R](self, call: Callable[[Transaction], R]) -> CallOutcome[R]:
        """Like `run`, but other tasks go first, as with a cluster. Otherwise a loop that polls would starve them."""
        with suppress(RuntimeError):  # Another library than asyncio drives the test.
            get_running_loop()
            await sleep(0)
        return self._run(call, counts_requests=is_counted())

    def stale[R](self, query: Callable[[Transaction], R]) -> Stale[R]:
        """Answer a stale query from the store itself, so that the answer's age is 0."""
        self.check_blocking("`await method.stale_aio(...)`")
        return Stale(self._run(query, counts_requests=False).value, 0.0)

    async def stale_async[R](self, query: Callable[[Transaction], R]) -> Stale[R]:
        """Like `stale`. It lets no other task go first, because a cluster's local copy answers without a wait too.

        So a loop that polls it without a pause starves the other tasks in a test, just as it would in production.
        """
        return Stale(self._run(query, counts_requests=False).value, 0.0)
