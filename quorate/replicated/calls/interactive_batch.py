"""`InteractiveBatch`: the batch of one `transaction` block, whose only run its caller drives.

Where another batch would run its method again, this one waits, and then *catches up*: it fetches all that the run has
read at the newest revision. If nothing differs, the run might as well have begun there, and it goes on.

A loser cannot tell whether its caller will retry, and reservations that nobody uses would stall a busy row. So a first
loss leaves none behind. If the caller's next block at the same place loses over the same rows, it waits for its turn
before it raises Conflict, and leaves its reservation to the block after it.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from time import monotonic
from typing import Any, Final, NamedTuple, TypeVar

from quorate.errors import Compacted, Conflict
from quorate.replicated.calls.batch import Batch
from quorate.replicated.calls.call import MethodCall
from quorate.replicated.calls.contention import Contender, Contention
from quorate.replicated.calls.costs import traced_for
from quorate.replicated.calls.fetcher import InstanceCache
from quorate.replicated.calls.links import BatchLink
from quorate.replicated.transactions.read_requests import ReadRequest, asks_index, is_long_scan
from quorate.replicated.transactions.transaction import PendingWrites, Transaction
from quorate.replicated.transactions.working_set import RetryLookup, WorkingSet
from quorate.sync_client import run_at_once
from storage.kv.messages.commit_protocol import BEING_DELETED, OffsetPage
from transport.client.errors import ClientError

T = TypeVar("T")

_SHORT_FETCHES: Final = 16
_HOLD_MS: Final = 10
"""Enough for a retry that follows at once. It doubles with each loss, and twice the block's own time is added."""
_RETRY_WITHIN_S: Final = 3.0
"""A later block is no retry. No reservation would have lasted for such a pause anyway."""


class _Loss(NamedTuple):
    """The caller's last block, which has lost. losses: how many of its blocks have in a row."""

    place: object
    contender: Contender
    changed: list[ReadRequest]
    losses: int
    at: float


_last_loss: Final[ContextVar[_Loss | None]] = ContextVar("quorate_last_loss", default=None)


class InteractiveBatch(Batch):
    """place: is equal for a block and its retry."""

    def __init__(self, link: BatchLink, scope: str, call: MethodCall, place: object) -> None:
        cache, last = InstanceCache(scope), _last_loss.get()
        self._earlier: _Loss | None = None
        if last and last.place == place:
            _last_loss.set(None)
            if monotonic() - last.at < _RETRY_WITHIN_S:
                self._earlier, cache.contender = last, last.contender
        super().__init__(link, cache, [call])
        self._call, self._contender, self._place, self._began = call, cache.contender, place, monotonic()
        self.waited_s = 0.0
        self._is_waiting = self._has_lost_revision = False
        self._changed: list[ReadRequest] = []
        """What the latest catching up has found to differ."""
        self._watched = WorkingSet()
        """A loser looks at its rows while it waits. That must not move the run's working set."""
        losses = self._earlier.losses if self._earlier else 0
        self.contention = Contention(link, cache.contender, self._watched, losses)
        working_set = self.working_set
        working_set.runs_once, working_set.may_guess, working_set.on_miss = True, False, self._fetch_now
        self.fetcher.begin_attempt([], is_current=True)  # The first fetch is linearizable.
        call.transaction, call.runs, call.is_alone = call.history.begin(working_set, PendingWrites()), 1, True
        call.transaction.may_repair = False

    def take_over(self, run: Transaction, revision: int | None, answers: dict[ReadRequest, Any]) -> None:
        """Continue a query that has begun elsewhere, and has got these answers at this revision."""
        run.speculation = run.prefetch_hints = self._call.transaction.speculation
        self._call.transaction = run
        if answers and revision is not None:
            self.working_set.resume(revision, answers)
            self.fetcher.is_fresh = True

    def wait(self, work: Callable[[], T]) -> T:
        """Make requests, with a timeout of their own. An error ends the call, even if the block catches it."""
        call, began = self._call, monotonic()
        if self._is_waiting:  # A commit needs the key of a lock.
            return work()
        if call.ending is None:
            call.extend(call.timeout_s - call.time_left)
            try:
                self._is_waiting = True
                with traced_for(self.calls):
                    result = work()
            except ClientError as error:
                self.fail(error)
            except BaseException as error:
                call.end(error=error)
            finally:
                self._is_waiting = False
                self.waited_s += monotonic() - began
        if isinstance(call.ending, BaseException):
            raise call.ending
        return result

    def commit(self) -> None:
        """Commit the run's writes, or raise why not."""
        self._run_steps(self._commit_or_lose)

    def expect_no_retry(self) -> None:
        """After a loss: let `close` give the reservation up, because the call goes on in another batch."""
        if (last := _last_loss.get()) and last.contender is self._contender:
            _last_loss.set(None)
            self.contention.has_reservation |= last.losses > 1

    def close(self) -> None:
        """Give up the view, and a reservation that no retry needs."""
        self.working_set.on_miss, self._call.is_over = None, True
        with suppress(ClientError):
            run_at_once(self.release())

    def _run_steps(self, steps: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return self.wait(lambda: run_at_once(steps()))

    def _fetch_now(self) -> None:
        missed = self.working_set.missed[-1]
        if self._call.fetches >= _SHORT_FETCHES or is_long_scan(missed):
            self.fetcher.view.note_long_fetch()
        was_answered = self._run_steps(self._fetch_or_catch_up)
        if isinstance(self._call.ending, BaseException):
            raise self._call.ending
        if not was_answered and (asks_index(missed) or type(missed) is OffsetPage):
            raise RetryLookup

    async def attempt(self) -> None:
        """One fetch. `attempt_or_wait` deals with a missing index or a deletion, and then forgets the run."""
        try:
            await self.fetcher.fetch(self.calls)
        except Compacted as error:
            self._has_lost_revision = True
            if error.revision == BEING_DELETED:
                raise
            self.working_set.forget_runs()

    async def _fetch_or_catch_up(self) -> bool:
        """Returns whether the fetch was answered."""
        working_set = self.working_set
        attempt, used, has_dropped = working_set.attempt, working_set.used, working_set.has_dropped_pages
        self._has_lost_revision = False
        await self.attempt_or_wait()
        if working_set.attempt == attempt:
            return True
        if self._call.is_query and not self._has_lost_revision:
            # It has waited for an index, which also answers for earlier revisions. Catching up could only fail it.
            working_set.used, working_set.has_dropped_pages = used, has_dropped
            return False
        await self._catch_up(used, has_dropped=has_dropped)
        return False

    async def _catch_up(self, used: set[ReadRequest], *, has_dropped: bool) -> None:
        """Move to the newest revision, or raise Conflict."""
        working_set, fetcher, call, attempt = self.working_set, self.fetcher, self._call, None
        if has_dropped:
            raise Compacted(f"{call.label} has read too many rows to move on to a newer revision; nothing was written")
        guarded = {guard.key for guard in call.guard.with_outer()} if call.guard else set()
        seen = {one: working_set.peek(one) for one in used if (one if isinstance(one, str) else one[0]) not in guarded}
        working_set.forget_runs()
        while attempt != working_set.attempt or not (fetcher.is_fresh and all(map(working_set.knows, seen))):
            if not self.calls_in_time():
                return
            if attempt != working_set.attempt:
                attempt = working_set.attempt
                fetcher.begin_attempt([], is_current=True)
            working_set.missed = [one for one in seen if not (fetcher.is_fresh and working_set.knows(one))]
            await self.attempt_or_wait()
        working_set.used.update(seen)
        self._changed = [one for one, answer in seen.items() if working_set.peek(one) != answer]
        if self._changed:
            self._check_guards()  # The rival may be the next holder of its lock.
            call.contested = next((one for one in self._changed if isinstance(one, str)), call.contested)
            raise Conflict(
                f"another call has changed {call.contested_rows} since {call.label} read it, so nothing was written. "
                "What else the block has done is not undone. To have conflicts handled for you, read its inputs first, "
                "and pass them to a @command",
                working_set.revision,
                call.contested,
            )

    def _check_guards(self) -> None:
        """The guards are read last, and anew for each commit, because a lock may be released while a block runs."""
        call = self._call
        for guard in call.guard.with_outer() if call.guard else ():
            call.transaction.read.pop(guard.key, None)
        call.check_guards(self.working_set)

    async def _commit_or_lose(self) -> None:
        call, working_set, contention, earlier = self._call, self.working_set, self.contention, self._earlier
        took_s = monotonic() - self._began
        losses = earlier.losses if earlier and not working_set.used.isdisjoint(earlier.changed) else 0
        contention.reserve_for(_HOLD_MS if losses else 0)
        call.transaction.keep()
        try:
            while self.calls_in_time():
                self._check_guards()
                if not call.transaction.writes:
                    call.end(working_set.revision)
                    return
                self._watched.used, lost_before = {*working_set.used}, call.losses
                await self.try_commit(self.calls, took_s)
                if call.is_over:
                    return
                contention.has_reservation &= contention.hold_ms > 0 or bool(earlier and earlier.losses > 1)
                # A loss may only mean that the revision was too old to validate. After a mere wait for a reservation,
                # the store judges a scan, because a page has more rows than the block has read.
                if call.losses > lost_before or not (call.transaction.read_spans or call.transaction.indexes):
                    await self._catch_up(working_set.used, has_dropped=working_set.has_dropped_pages)
                contention.reserve_for(_HOLD_MS)
        except Conflict:
            _last_loss.set(_Loss(self._place, self._contender, self._changed, losses + 1, monotonic()))
            contention.has_reservation &= not losses  # Otherwise the retry takes it over.
            raise
