"""`consume`, which works off the items of a queue in every process that runs it.

All requests are made on the client's loop. A *slot* there handles one item after another, and ends its claims in the
request that takes the next items. For a command, that request is the commit. When the queue is empty its slots end, and
one watch waits for an item. What the store does: storage/kv/state/claims.py. Where handlers run: handlers.py.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from math import ceil
from time import monotonic
from traceback import format_exception_only
from typing import Final, TypeVar

from msgspec.structs import replace

from quorate.client import Client
from quorate.errors import Compacted, LeaseLost
from quorate.internals import loop_of, next_changes, second_client, spawn
from quorate.key_value import check_ttl, result_of
from quorate.memory import AsyncMemoryClient, note_consumer
from quorate.replicated.calls.client_loop import submit
from quorate.replicated.calls.links import is_unknown_command
from quorate.replicated.queues import Queue, QueueReference, delay_ms_of
from quorate.replicated.transactions.transaction import Pending
from quorate.replicated.workers.background import Background
from quorate.replicated.workers.handlers import HELD_S, Handler, Job, Workers
from quorate.watch import Watch, is_transient
from storage.kv.messages.claim_protocol import CLAIMS_MAX, ERROR_CHARS_MAX, Claim, Claimed, Ending
from storage.kv.messages.protocol import encode
from transport.client.errors import ClientError, Refused, Unreachable
from transport.protocol import ForStore
from transport.telemetry.logs import logger, with_error_texts

V = TypeVar("V")

CONCURRENCY_MAX: Final = CLAIMS_MAX // 2
TAKEN_MAX: Final = 16
"""A slot takes up to so many items in one request, as long as its handler gets through them in `_AHEAD_S`."""
_AHEAD_S: Final = 0.01
PAUSE_MAX_S: Final = 3_600.0
"""Pauses between retries grow up to this, or `retry_s` if that is more."""
STOP_S: Final = 1.0
"""How long a stop lets running handlers go on. Each that ends in time saves its item a second run."""
_RENEWALS: Final = 6
"""How often in `ttl_s` claims are looked at. Those of short jobs never need a renewal."""
_RESEND_FIRST_S: Final = 0.02
_RESEND_MAX_S: Final = 1.0
_REFUSED_MAX_S: Final = 3.0
_LOST: Final = "its claim ran out: the consumer died, stood still or was cut off"

_log = logger("quorate.consume", with_error_texts)


@dataclass(frozen=True)
class _Settings:
    queue: QueueReference
    handler: Handler
    concurrency: int
    attempts: int
    retry_s: float
    ttl_s: float


class consume(Background):  # noqa: N801 - it is used like a function, as contextlib's classes are
    """Call `handler(item)` for the items of a queue, in the background.  Any number of processes can share the work.

        async with consume(site.outbox, send_mail):
            await serve()

    With a SyncClient, `with` and `start` work too.  Entering does not wait for the cluster.

    handler: a function or a coroutine function, which gets each item at least once.  Or a `@command` of an object on
    the same client, which commits together with the item's removal, and so takes effect exactly once.
    concurrency: how many items this consumer handles at a time.
    attempts: an item that has failed so often is set aside, where the queue's `failed` shows it.
    retry_s: the pause after an item's first failure.  Each further one is twice as long, up to an hour.
    ttl_s: if this process dies or stands still, its items count as failed after this time.

    Commands of replicated objects that the handler calls take effect only while it has its item.  When it loses the
    item, a coroutine is cancelled, and a function gets LeaseLost from its next call of such an object.
    """

    _NAME, _NOUN = "consume", "consumer"

    def __init__(
        self,
        queue: Queue[V],
        handler: Callable[[V], object],
        *,
        concurrency: int = 1,
        attempts: int = 10,
        retry_s: float = 1.0,
        ttl_s: float = 10.0,
    ) -> None:
        if not isinstance(queue, QueueReference):
            raise TypeError(
                f"consume takes a queue of a replicated object, as in `site.outbox` outside of its methods, "
                f"not {type(queue).__name__}"
            )
        if type(concurrency) is not int or not 1 <= concurrency <= CONCURRENCY_MAX:
            raise ValueError(f"concurrency is a number of items from 1 to {CONCURRENCY_MAX}, not {concurrency!r:.80}")
        if type(attempts) is not int or attempts < 1:
            raise ValueError(f"attempts is a number, 1 or more, not {attempts!r:.80}")
        delay_ms_of(retry_s, "retry_s")
        check_ttl(ttl_s)
        super().__init__(queue.backend.client)
        self._settings = _Settings(queue, Handler(handler, self._client), concurrency, attempts, retry_s, ttl_s)

    def stop(self) -> None:
        """Take no more items, let running handlers go on for up to a second, and give their items back."""
        super().stop()

    def _submit(self, client: Client, home: asyncio.AbstractEventLoop | None, stopping: asyncio.Event) -> Future[None]:
        consumer = _Consumer(self._settings, client, Workers(loop_of(client), home))
        ended = submit(client, partial(consumer.serve, stopping))
        note_consumer(client, self._settings.queue.prefix, consumer.has_token, ended)
        return ended


class _Consumer:
    """One consumer from its start to its stop."""

    def __init__(self, settings: _Settings, client: Client, workers: Workers) -> None:
        self._settings, self._client, self._workers = settings, client, workers
        self._queue, self._ttl_s = settings.queue.prefix, settings.ttl_s
        self._tokens: dict[str, Job | None] = {}
        """The tokens that have an item, or may have one because a request with them is under way."""
        self._slots: set[asyncio.Task[None]] = set()
        self._letting_go: set[asyncio.Task[list[Job]]] = set()
        # A test must not depend on time, and a crash costs an attempt.
        takes_one = isinstance(client, AsyncMemoryClient) or settings.attempts < 3
        self._taken_max = 1 if takes_one else min(TAKEN_MAX, CONCURRENCY_MAX // settings.concurrency)
        self._has_room = asyncio.Event()
        self._empty_at: int | None = None
        """A revision at which the queue was empty; None if it had items at the last look."""
        self._trouble: type[ClientError] | None = None
        self._is_stopping = False
        self._looked_at = monotonic()
        """When the loop last looked for claims to renew."""

    async def serve(self, stopping: asyncio.Event) -> None:
        """Work until told to stop, or until the client is closed."""
        taking, renewing = spawn(self._client, self._take()), spawn(self._client, self._renew())
        has_ended = threading.Event()
        # A SyncClient's loop runs no code of the program, and in memory no time passes.
        if self._settings.queue.backend.client is self._client and not isinstance(self._client, AsyncMemoryClient):
            threading.Thread(target=self._renew_while_blocked, args=(has_ended,), daemon=True).start()
        try:
            await stopping.wait()
            self._is_stopping = True
            taking.cancel()
            if self._slots:
                await asyncio.wait(self._slots, timeout=STOP_S)
            self._cancel(renewing)
            await self._give_back()
            await self._workers.wait_for_tasks(self._ttl_s)
        finally:
            has_ended.set()
            self._cancel(taking, renewing)
            self._workers.close()

    def _cancel(self, *tasks: asyncio.Task[None]) -> None:
        for job in self._jobs():
            job.cancel()
        for task in (*tasks, *self._slots, *self._letting_go):
            task.cancel()

    async def _give_back(self) -> None:
        endings = [(job and job.ending) or Ending(token, "give_back") for token, job in self._tokens.items()]
        try:
            if endings:
                await self._send(self._claim(endings=endings))
        except ClientError as error:
            _log.warning("a consumer of %s has stopped, and its claims have to run out: %s", self._queue, error)

    def has_token(self, token: str) -> bool:
        """Whether the claim with this token is its own."""
        return token in self._tokens

    def _jobs(self) -> list[Job]:
        return [job for job in self._tokens.copy().values() if job]

    # --- taking and handling ------------------------------------------------------------------------------------------

    async def _take(self) -> None:
        """Start a slot for each item that there is room for."""
        while True:
            while len(self._slots) >= self._settings.concurrency:
                self._has_room.clear()
                await self._has_room.wait()
            if self._empty_at is not None:
                await self._until_item(self._empty_at)
            tokens = [self._new_token() for _ in range(self._settings.concurrency - len(self._slots))]
            sent = monotonic()
            for job in self._accept(await self._insist(self._claim(tokens)), tokens, sent):
                slot = spawn(self._client, self._work(job))
                self._slots.add(slot)
                slot.add_done_callback(self._end_slot)

    def _end_slot(self, slot: asyncio.Task[None]) -> None:
        self._slots.discard(slot)
        self._has_room.set()

    async def _until_item(self, revision: int) -> None:
        """Wait until the queue may have an item."""
        try:
            while True:
                watch = Watch(self._client, self._queue, is_prefix=True, after=revision, result=result_of)
                answer = await next_changes(watch)
                if any({change.key: change.value is not None for change in answer.changes}.values()):
                    return
                revision = max(revision, answer.revision)
        except Compacted:
            pass
        except ClientError as error:
            self._report(error)
            await asyncio.sleep(_RESEND_MAX_S)

    async def _work(self, first: Job) -> None:
        """Handle one item after another, until none is ready."""
        jobs, handle = [first], self._commit if self._settings.handler.is_command else self._call
        while jobs:
            jobs = await handle(jobs)

    async def _call(self, jobs: list[Job]) -> list[Job]:
        """Call a function or a coroutine for these items in order; returns the next ones."""
        done, waiting, began = list[Job](), deque(jobs), monotonic()

        def others() -> list[Job]:
            jobs = [*done, *waiting]
            done.clear()
            waiting.clear()
            return jobs

        def let_go() -> None:
            self._letting_go.add(task := spawn(self._client, self._finish(others())))
            task.add_done_callback(self._letting_go.discard)

        # A slow item must not hold up those that were taken with it.
        timer = loop_of(self._client).call_later(HELD_S, let_go) if len(waiting) > 1 else None
        try:
            while waiting and not self._is_stopping:
                job = waiting.popleft()
                if job.item_name.failures and (done or waiting):
                    await self._finish(others())  # it may be the one that kills its process
                if await self._open(job):
                    error = await self._settings.handler.call(self._workers, job)
                    job.ending = Ending(job.claim, "done") if error is None else self._after_error(job, error)
                job.end()
                done.append(job)
        finally:
            if timer:
                timer.cancel()
        # Retries come in crowds, and each would give back what was taken with it.
        went_well = all(job.ending and job.ending.how == "done" and not job.item_name.failures for job in done)
        return await self._finish(others(), self._new_tokens(len(jobs) * went_well, (monotonic() - began) / len(jobs)))

    async def _commit(self, jobs: list[Job]) -> list[Job]:
        """Run a command for as many of these items as can share a commit; returns the next ones."""
        handler, first = self._settings.handler, jobs[0]
        if first.item_name.failures and len(jobs) > 1:
            await self._finish(jobs[1:])  # it may be the one that kills its process
            jobs = [first]
        if self._is_stopping or not await self._open(first):
            return await self._finish(jobs, self._new_tokens())
        group = [first, *takewhile(self._may_follow, jobs[1:])]
        tokens, sent = self._new_tokens(0 if first.item_name.failures else len(group), handler.command_s), monotonic()
        result = await handler.commit(self._workers, group, self._claim(tokens) if group == jobs else None)
        if isinstance(result, Pending):
            for job in group:
                if job.guard.key in result.writes:
                    jobs.remove(job)
                    del self._tokens[job.token]
            if not jobs:
                assert result.claimed
                return self._accept(result.claimed, tokens, sent)
            if handler.command_s * len(group) <= HELD_S:
                for token in tokens:
                    del self._tokens[token]
                return jobs
        elif len(group) == 1:  # Only an item that was alone can be blamed.
            first.ending = self._after_error(first, result)
        # It goes on with one item. A commit without an answer may have taken items with all of these tokens.
        return await self._finish(jobs, tokens[:1], unused=tokens[1:])

    def _new_tokens(self, handled: int = 0, each_s: float = 0) -> list[str]:
        """Tokens for a slot's next items, after it has handled so many in so long a time each."""
        count = min(2 * handled, self._taken_max, int(_AHEAD_S / max(each_s, 1e-6)))
        return [self._new_token() for _ in range(max(1, count))]

    async def _finish(self, jobs: list[Job], tokens: Sequence[str] = (), unused: Sequence[str] = ()) -> list[Job]:
        """End these claims, and take an item for each token. An item that was not handled is given back."""
        if self._is_stopping:
            tokens = ()  # They are left for `_give_back`.
        endings = [Ending(token, "give_back") for token in unused]
        for job in jobs:
            job.ending = job.ending or Ending(job.claim, "give_back")
            endings.append(job.ending)
        sent = monotonic()
        claimed = await self._insist(self._claim(tokens, endings))
        if any(job.claim in claimed.lost and not job.may_have_committed for job in jobs):
            _log.warning("a consumer of %s has lost an item that it was handling", self._queue)
        for token in (*unused, *(job.token for job in jobs)):
            del self._tokens[token]
        return self._accept(claimed, tokens, sent) if tokens else []

    async def _open(self, job: Job) -> bool:
        """Decode an item for the handler. If it cannot be handled, give it its ending instead."""
        if not await self._still_has(job):
            job.ending = Ending(job.claim, "give_back")
        elif job.item_name.is_lost:
            job.ending = self._failure(job, _LOST)
        elif error := self._decode(job):
            _log.error("an item of %s does not fit its type, and is set aside", self._queue)
            job.ending = Ending(job.claim, "set_aside", error=error)
        return job.ending is None

    def _may_follow(self, job: Job) -> bool:
        return not (job.is_over or job.item_name.failures or job.item_name.is_lost or self._decode(job))

    def _decode(self, job: Job) -> str:
        """Returns the text of the error, if there is one."""
        try:
            job.item = self._settings.queue.codec.decode(job.value, self._queue + job.item_name.place)
        except Exception as error:
            return _text_of(error)
        return ""

    def _after_error(self, job: Job, error: BaseException) -> Ending:
        if job.is_over or (isinstance(error, LeaseLost) and job.may_have_committed):
            return Ending(job.claim, "give_back")
        return self._failure(job, error)

    async def _still_has(self, job: Job) -> bool:
        if (now := monotonic()) > job.renewed_at + self._ttl_s / 2:  # the answer with the item was held up
            _note_renewal([job], now, await self._insist(self._claim(renewed=[job.claim])))
        return not job.is_over

    def _failure(self, job: Job, why: BaseException | str) -> Ending:
        settings, failures = self._settings, job.item_name.failures + 1
        error, text = (None, why) if isinstance(why, str) else (why, _text_of(why))
        what = f"an item of {self._queue} has failed attempt {failures} of {settings.attempts}"
        cause = "" if error else f": {text}"
        if failures >= settings.attempts:
            _log.error("%s, and is set aside%s", what, cause, exc_info=error)
            return Ending(job.claim, "set_aside", error=text)
        # Chance parts the items that were lost together, of which one may kill its process.
        pause_s = min(settings.retry_s * 2 ** min(failures - 1, 32), max(PAUSE_MAX_S, settings.retry_s))
        pause_s *= 1 + random.random() / 2
        _log.warning("%s, and comes again in %.3g s%s", what, pause_s, cause, exc_info=error)
        return Ending(job.claim, "retry", ceil(pause_s * 1_000))

    def _new_token(self) -> str:
        token = secrets.token_hex(10)
        self._tokens[token] = None
        return token

    def _accept(self, claimed: Claimed, tokens: Sequence[str], sent: float) -> list[Job]:
        """The items that these tokens have got, from a request that was not sent before this time."""
        self._empty_at = claimed.revision if self._queue in claimed.drained else None
        jobs = []
        for token in tokens:
            if token in claimed.items:
                job = self._tokens[token] = Job(self._client, self._queue, *claimed.items[token])
                job.renewed_at = sent
                jobs.append(job)
            else:
                del self._tokens[token]
        return jobs

    # --- renewals -----------------------------------------------------------------------------------------------------

    async def _renew(self) -> None:
        while True:
            await asyncio.sleep(self._ttl_s / _RENEWALS)
            self._looked_at = monotonic()
            if not (jobs := self._unrenewed(self._ttl_s / _RENEWALS)):
                continue
            sent = monotonic()
            timeout_s = max(_RESEND_MAX_S, min(job.renewed_at for job in jobs) + self._ttl_s - sent)
            try:
                _note_renewal(jobs, sent, await self._send(self._claim(renewed=[job.claim for job in jobs]), timeout_s))
            except ClientError as error:
                self._report(error)
                for job in self._unrenewed(self._ttl_s):
                    job.cancel()

    def _renew_while_blocked(self, has_ended: threading.Event) -> None:
        """Renew claims from a thread, over a connection of its own, while the program blocks the client's loop."""
        spare, loop = None, loop_of(self._client)
        try:
            while not has_ended.wait(self._ttl_s / _RENEWALS) and not loop.is_closed():
                if loop.is_running() and self._tokens and monotonic() > self._looked_at + 2 * self._ttl_s / _RENEWALS:
                    spare, jobs, sent = spare or second_client(self._client), self._unrenewed(0), monotonic()
                    # The loop may have yet to read the answer that brings a token's item.
                    unread = [token for token, job in self._tokens.copy().items() if job is None]
                    claim = self._claim(renewed=[*(job.claim for job in jobs), *unread])
                    with suppress(ClientError):
                        result = spare.propose(ForStore(encode(claim)))
                        _note_renewal(jobs, sent, result_of(result, Claimed))
        finally:
            if spare:
                spare.close()

    def _unrenewed(self, age_s: float) -> list[Job]:
        since = monotonic() - age_s
        return [job for job in self._jobs() if job.renewed_at <= since and (job.ending or not job.is_over)]

    # --- requests -----------------------------------------------------------------------------------------------------

    def _claim(self, tokens: Sequence[str] = (), endings: Sequence[Ending] = (), renewed: Sequence[str] = ()) -> Claim:
        return Claim(self._queue, round(self._ttl_s * 1_000), [*tokens], [*endings], [*renewed])

    async def _send(self, claim: Claim, timeout_s: float | None = None) -> Claimed:
        answer = await self._client.propose(ForStore(encode(claim)), timeout_s=timeout_s)
        if is_unknown_command(answer):
            raise Refused("consume needs a cluster of level 4: upgrade every server, then see `quorate status`")
        claimed = result_of(answer, Claimed)
        self._trouble = None
        return claimed

    async def _insist(self, claim: Claim) -> Claimed:
        """Send a claim until it has an answer."""
        pause_s, may_be_applied = _RESEND_FIRST_S, False
        while True:
            try:
                claimed = await self._send(claim)
            except ClientError as error:
                self._report(error)
                may_be_applied |= not error.certainly_not_applied
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _RESEND_MAX_S if is_transient(error) else _REFUSED_MAX_S)
            else:
                return replace(claimed, lost=[]) if may_be_applied and claim.endings else claimed

    def _report(self, error: ClientError) -> None:
        """Log an outage once, and a refusal once."""
        kind = Unreachable if is_transient(error) else type(error)
        if kind is not self._trouble and self._client.is_open:
            _log.warning("a consumer of %s waits, and keeps trying: %s", self._queue, error)
        self._trouble = kind


def _note_renewal(jobs: list[Job], sent: float, claimed: Claimed) -> None:
    for job in jobs:
        if job.claim in claimed.lost:
            job.cancel()
        else:
            job.renewed_at = max(job.renewed_at, sent)


def _text_of(error: BaseException) -> str:
    text = "".join(format_exception_only(error)).strip()
    return text.encode(errors="backslashreplace").decode()[:ERROR_CHARS_MAX]
