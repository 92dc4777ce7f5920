"""Runs a batch of calls on one snapshot, and commits them together.

Each call sees the writes of those before it. A call that lacks a row is stopped, and runs again after one fetch for
the whole batch. A snapshot is *fresh* if it was fetched after all calls of the batch began. An answer or an exception
reaches its caller only if it rests on a fresh snapshot alone, or if the commit has validated what it read.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from copy import copy
from itertools import islice
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol

from quorate.errors import Compacted, Conflict, LeaseLost, StoreFull
from quorate.key_value import result_of
from quorate.replicated.snapshot import Question, Snapshot, fetch_of, is_long_scan
from quorate.replicated.transaction import Pending, Restart, Transaction, encode_commit
from quorate.sync_client import run_at_once
from storage.kv.commit_protocol import Commit, Fetched, Retry, Ticket
from storage.kv.protocol import Changed, encode
from transport.client.errors import BadRequest, ClientError, Refused, TooLarge
from transport.frozen_texts import NOT_A_COMMAND
from transport.protocol import ForStore

_FETCHES: Final = 16
"""A call that needs more fetches is long: restarting it for each would take quadratic time."""
_LOSSES: Final = 8
"""A call gives up once it has lost so often and its time is over."""
_GUESSES: Final = 3
"""After so many losses a batch fetches the rows that it replaces."""
_HOLD_MS: Final = 100
_HOT_QUESTIONS: Final = 32

is_in_method: Final = ContextVar("is_in_method", default=False)


class Guard(NamedTuple):
    """A lock's key and token. A call raises LeaseLost unless the key still has this revision."""

    key: str
    revision: int


class Link(Protocol):
    """The way to the cluster."""

    async def read(self, query: bytes) -> bytes:
        """The linearizable answer to a query."""

    async def propose(self, command: bytes) -> bytes:
        """The result of a command."""

    async def sleep(self, seconds: float) -> None:
        """Let time pass."""


class Call:
    """One call of a method, and what its latest run came to. wake: tells the caller that it is over."""

    transaction: Transaction
    value: Any = None
    error: BaseException | None = None
    revision = 0
    is_over = False
    """Whether no batch may run it any more: it is answered, long, or its caller has gone."""
    is_long = False
    """Whether its caller has to run it alone, in a thread that can wait for each row."""
    is_sent = False
    """Whether it is in a commit that may have been applied."""

    def __init__(
        self, method: Callable[[Transaction], Any], guard: Guard | None, timeout_s: float, wake: Callable[[], object]
    ) -> None:
        self.method, self.guard, self.wake = method, guard, wake
        self.deadline = monotonic() + timeout_s
        self._context = copy_context()
        self._context.run(is_in_method.set, True)

    def run(self, snapshot: Snapshot, pending: Pending) -> bool:
        """Run the method once; False if it has missed a row, even if it caught the Restart."""
        misses = len(snapshot.missed)
        self.transaction = transaction = Transaction(snapshot, pending)
        self.error = None
        try:
            if self.guard:
                transaction.get(self.guard.key)
                if not 0 < self.guard.revision == snapshot.row(self.guard.key)[1]:
                    raise LeaseLost("the lock of this call is not held any more; nothing was written")
            self.value = self._context.copy().run(self.method, transaction)
        except Restart:
            return False
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:
            self.error = error
            transaction.writes.clear()
        return len(snapshot.missed) == misses

    def end(self, revision: int = 0, error: BaseException | None = None) -> None:
        """Hand the latest run, or this error instead, to the caller."""
        if not self.is_over:
            self.revision, self.error = revision, error or self.error
            self.is_over = True
            self.wake()

    def end_as_long(self) -> None:
        """Hand the call back to its caller, to be run alone."""
        self.is_long = True
        self.end()


class Cache:
    """What one batch leaves to the next batch of the same instance."""

    def __init__(self, scope: str) -> None:
        self.reservations_key = scope + "~turns"
        self.owner = secrets.randbits(53)
        self.snapshot = Snapshot()
        self.is_trusted = True
        """False while others keep changing its rows: a fetch is then cheaper than a lost commit."""
        self.hot: list[Question] = []
        """What both of the last two batches read. It is fetched before it is missed."""
        self.commit_s = 0.0
        """How long a commit usually takes."""
        self._last_used: set[Question] = set()

    def note_commit(self, took_s: float) -> None:
        """Follow the duration of commits. One that waited for an election counts little."""
        self.commit_s = min(took_s, 1.25 * self.commit_s) if self.commit_s else min(took_s, _HOLD_MS / 1_000)

    def end_batch(self) -> None:
        """Note what is hot, and drop what is over the limits."""
        used = self.snapshot.used
        self.hot = [*islice(used & self._last_used, _HOT_QUESTIONS)]
        self._last_used = used if len(used) <= 1_024 else set()
        self.snapshot.trim()


class Batch:
    """Calls of one instance on their way to an answer."""

    def __init__(self, link: Link, cache: Cache, calls: list[Call]) -> None:
        self._link, self._cache, self._snapshot, self._calls = link, cache, cache.snapshot, calls
        self._is_fresh = self._has_reservation = self._must_refresh = False
        self._losses = 0
        self._fetch_error: BaseException | None = None

    async def settle(self) -> None:
        """End every call. Raises a ClientError, for the calls that are left, if the cluster does not answer."""
        try:
            try:
                while self._open_calls():
                    await self._attempt()
            finally:
                self._cache.end_batch()
        except (BadRequest, Refused, StoreFull, TooLarge) as error:
            await self._split(error)
        if self._has_reservation:
            with suppress(ClientError):  # the reservation also ends by itself
                await self._link.propose(ForStore(encode(Commit(ticket=self._ticket(0)))))

    def settle_long(self) -> None:
        """As `settle`, over a link that blocks: a method waits for each row, and is not restarted."""
        self._snapshot.on_miss = self._fetch_now
        try:
            run_at_once(self.settle())
        finally:
            self._snapshot.on_miss = None

    def _open_calls(self) -> list[Call]:
        return [call for call in self._calls if not call.is_over]

    async def _split(self, error: ClientError) -> None:
        """Find the calls that a refusal is about, by halves."""
        calls = self._open_calls()
        for call in calls:
            call.is_sent = False
        if len(calls) == 1:
            calls[0].end(error=error)
        elif calls:
            for half in (calls[: len(calls) // 2], calls[len(calls) // 2 :]):
                await Batch(self._link, self._cache, half).settle()

    async def _attempt(self) -> None:
        began = monotonic()
        self._is_fresh, self._fetch_error = False, None
        if self._must_refresh:
            await self._fetch()
            self._snapshot.forget_runs()
        self._snapshot.may_guess = self._losses < _GUESSES
        self._must_refresh = True
        try:
            calls = await self._run_all()
        except Compacted as error:
            self._lose(Compacted("the store changes too fast for so long a call: read fewer rows", error.revision))
            return
        # The writes of a call that was cancelled meanwhile may have been read by others, so all run again.
        if calls and not any(call.is_over for call in calls):
            await self._commit(calls, monotonic() - began)

    async def _run_all(self) -> list[Call]:
        """Run the calls, and answer those that only read; returns those that are ready for a commit."""
        waiting: dict[Call, Question | None] = dict.fromkeys(self._open_calls())
        pending, done = Pending(), list[Call]()
        for fetches in range(_FETCHES + 1):
            waiting = self._run_each(waiting, pending, done)
            if self._is_fresh:
                done = self._answer_readers(done)
            if fetches == _FETCHES or (not waiting and (self._is_fresh or self._can_skip_fetch(done))):
                break
            if not await self._fetch():
                self._snapshot.guessed.clear()
                waiting, done, pending = dict.fromkeys(self._open_calls()), [], Pending()
        # Calls that depend on each other get on by one for each fetch. Those that are left go into the next commit.
        if not done:
            for call in waiting:
                call.end_as_long()
        return done

    def _run_each(
        self, waiting: dict[Call, Question | None], pending: Pending, done: list[Call]
    ) -> dict[Call, Question | None]:
        """Run each call once, and add those that finish to `done`; returns the others, each with what it missed."""
        stopped: dict[Call, Question | None] = {}
        chained: Question | None = None
        calls = iter(waiting)
        for call in calls:
            if not call.is_over and self._run(call, pending):
                call.transaction.keep()
                done.append(call)
                continue
            if self._fetch_error:
                raise self._fetch_error
            if call.is_over:
                continue
            missed, earlier = self._snapshot.missed[-1], waiting[call]
            is_chained = call.transaction.saw_pending
            # A key made of the time or of chance is another one in each run, so no fetch ever satisfies the call.
            if is_long_scan(missed) or (earlier and not is_chained and earlier not in self._snapshot.used):
                self._snapshot.missed.pop()
                call.end_as_long()
                continue
            stopped[call] = None if is_chained else missed
            if is_chained and missed == chained:
                return stopped | dict.fromkeys(calls)  # they would most likely stop at the same row
            chained = missed if is_chained else None
        return stopped

    def _run(self, call: Call, pending: Pending) -> bool:
        if not call.run(self._snapshot, pending):
            return False
        if call.transaction.writes or not call.transaction.saw_pending:
            return True
        # A reader goes before the batch if it can. Otherwise a query of `len` would make all inserts conflict.
        before = copy(call)
        if not before.run(self._snapshot, Pending()):
            return False
        if not before.transaction.writes:
            call.transaction, call.value, call.error = before.transaction, before.value, before.error
        return True

    def _answer_readers(self, calls: list[Call]) -> list[Call]:
        others = []
        for call in calls:
            if call.transaction.writes or call.transaction.saw_pending:
                others.append(call)
            else:
                call.end(self._snapshot.revision)
        return others

    def _can_skip_fetch(self, calls: list[Call]) -> bool:
        is_blind = not (self._snapshot.used or self._snapshot.guessed)
        return (is_blind or self._cache.is_trusted) and all(call.transaction.writes for call in calls)

    async def _fetch(self) -> bool:
        """Fetch what was missed, and make the snapshot fresh; returns whether the runs so far still hold."""
        snapshot = self._snapshot
        if self._is_fresh:
            query = fetch_of(snapshot.missed, snapshot.revision)
        else:
            query = fetch_of([*snapshot.missed, *snapshot.used, *snapshot.guessed, *self._cache.hot], None)
        holds = snapshot.learn(query, _decoded(await self._link.read(ForStore(encode(query))), Fetched))
        if not self._is_fresh and (snapshot.used or snapshot.guessed):
            self._cache.is_trusted = holds
        self._is_fresh = True
        return holds

    def _fetch_now(self) -> None:
        """Fetch from inside a method. What ends that, also a signal's exception, goes past the method to its caller."""
        if self._fetch_error or self._calls[0].is_over:
            raise Restart
        try:
            run_at_once(self._fetch())
        except BaseException as error:
            self._fetch_error = error
            raise Restart from None

    async def _commit(self, calls: list[Call], took_s: float) -> None:
        snapshot, runs = self._snapshot, [call.transaction for call in calls]
        ticket = self._ticket(
            (_HOLD_MS << min(self._losses, _LOSSES)) + int(2_000 * (took_s + 3 * self._cache.commit_s))
        )
        command = encode_commit(runs, snapshot, snapshot.revision, ticket)
        for call in calls:
            call.is_sent = True
        sent = monotonic()
        result = _decoded(await self._link.propose(ForStore(command)), Changed | Retry)
        self._cache.note_commit(monotonic() - sent)
        self._has_reservation = isinstance(result, Retry)
        if not self._has_reservation:
            snapshot.committed((key for run in runs for key in run.read_keys), runs[0].pending, result.revision)
            for call in calls:
                call.end(result.revision)
            self._losses = 0
            return
        for call in calls:
            call.is_sent = False
        if not result.is_blocked:
            why = "other writers kept changing what this call read: read fewer rows, or try again; nothing was written"
            self._lose(Conflict(why, snapshot.revision))
        # The wait began when the leader took the commit.
        if (wait_s := result.wait_ms / 1_000 - self._cache.commit_s / 2) > 0:
            await self._link.sleep(wait_s)

    def _ticket(self, hold_ms: int) -> Ticket:
        return Ticket(self._cache.reservations_key, self._cache.owner, hold_ms, round(1_000 * self._cache.commit_s))

    def _lose(self, error: ClientError) -> None:
        self._losses += 1
        if self._losses >= _LOSSES:
            for call in self._calls:
                if call.deadline < monotonic():
                    call.end(error=error)


def _decoded(result: bytes, kind: Any) -> Any:
    try:
        return result_of(result, kind)
    except BadRequest as error:
        if not str(error).startswith(NOT_A_COMMAND):
            raise
    raise Refused("replicated classes need a cluster of level 3: upgrade every server, then see `quorate status`")
