"""The claims of one consumer: its requests to the store (storage/kv/state/claims.py), and the renewals.

Claims are renewed on the client's loop. While the program blocks that loop, one thread does it for all consumers of the
client. A function that outlives its client has a thread for it too.
"""

from __future__ import annotations

import asyncio
import secrets
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Final

from msgspec.structs import replace

from quorate.client import Client
from quorate.errors import StoreFull
from quorate.internals import loop_of, second_client, timeout_of
from quorate.key_value import result_of
from quorate.replicated.calls.links import is_unknown_command
from quorate.replicated.workers.handlers import Job
from quorate.replicated.workers.stops import is_exiting
from quorate.sync_client import SyncClient
from quorate.watch import is_transient
from storage.kv.messages.claim_protocol import CLAIMS_MAX, Claim, Claimed, Ending
from storage.kv.messages.protocol import Compare, Delete, Put, encode
from storage.kv.state.claims import state_prefix
from transport import frozen_texts
from transport.client.errors import ClientError, Refused, Unreachable
from transport.protocol import ForStore
from transport.telemetry.logs import logger, with_error_texts

LONG_S: Final = 60.0
"""A job without a time limit is logged when it has run for so long, and whenever its time has doubled."""
LOOK_S: Final = 0.05
"""How often a consumer looks at what no event tells it. It does so only in rare states, such as a stop."""
RESEND_MAX_S: Final = 1.0
_RESEND_FIRST_S: Final = 0.02
_REFUSED_MAX_S: Final = 3.0
_RESERVED_FIRST_S: Final = 0.004
_RESERVED_MAX_S: Final = 0.25
_RENEWALS: Final = 6
"""How often in `ttl_s` claims are looked at. Those of short jobs never need a renewal."""
_TOKEN_BYTES: Final = 10
_LONGER_MAX_S: Final = 3_600.0

log = logger("quorate.consume", with_error_texts)


class Claims:
    """What one consumer holds in the store."""

    def __init__(self, client: Client, queue: str, ttl_s: float) -> None:
        self.client, self.queue, self.ttl_s = client, queue, ttl_s
        self.tokens: dict[str, Job | None] = {}
        """The tokens that have an item, or may have one because a request with them is under way."""
        self.empty_at: int | None = None
        """A revision at which the queue was empty; None if it had items at the last look."""
        self._trouble: type[ClientError] | None = None
        self._outage_at = -inf
        self._looked_at = monotonic()
        """When the loop last looked for claims to renew."""
        self._longer_s: dict[str, float] = {}
        """The TTLs of items that were lost while this process stood still, by their place."""

    def jobs(self) -> list[Job]:
        """The items that it has. Any thread may call this."""
        return [job for job in self.tokens.copy().values() if job]

    def label(self, job: Job) -> str:
        """How the log names an item: by its key, which stays across attempts and shows none of its data."""
        return f"the item {self.queue}{job.item_name.place}"

    def new_tokens(self, count: int) -> list[str]:
        """Tokens to take items with."""
        # One draw for all: each gives the GIL to the handlers' threads.
        tokens = secrets.token_bytes(_TOKEN_BYTES * max(0, count)).hex(" ", _TOKEN_BYTES).split()
        self.tokens.update(dict.fromkeys(tokens))
        return tokens

    def forget(self, token: str) -> None:
        """Drop a token whose claim has ended. A task that the handler began may keep the job, but not the item."""
        if job := self.tokens.pop(token):
            job.unload()

    def accept(self, claimed: Claimed, tokens: Sequence[str], sent: float) -> list[Job]:
        """The items that these tokens have got, from a request that was not sent before this time."""
        self.empty_at = claimed.revision if self.queue in claimed.drained else None
        jobs, prefix = [], state_prefix(self.queue, "claimed")
        for token in tokens:
            if token in claimed.items:
                job = self.tokens[token] = Job(self.client, prefix, *claimed.items.pop(token))
                job.renewed_at, job.ttl_s = sent, self.ttl_s
                jobs.append(job)
            else:
                del self.tokens[token]
        return jobs

    async def exchange(self, jobs: Sequence[Job], tokens: Sequence[str] = (), unused: Sequence[str] = ()) -> list[Job]:
        """End these claims, and take an item for each token. An item that was not handled is given back."""
        endings = [Ending(token, "give_back") for token in unused]
        for job in jobs:
            job.ending = job.ending or Ending(job.claim, "give_back")
            endings.append(job.ending)
            if job.poison_flag:
                await self.clear_poison_flag(job)
        sent = monotonic()
        claimed = await self._insist(self.request(tokens, endings))
        for job in jobs:
            if job.claim in claimed.lost and not job.may_have_committed:
                self._note_loss(job)
            self.forget(job.token)
        for token in unused:
            self.forget(token)
        return self.accept(claimed, tokens, sent) if tokens else []

    async def give_back(self, tokens: Sequence[str], timeout_s: float) -> None:
        """End claims at a stop, with one try."""
        held = {token: self.tokens.pop(token) for token in tokens}
        endings = [(job and job.ending) or Ending(token, "give_back") for token, job in held.items()]
        try:
            for job in held.values():
                if job and job.poison_flag:
                    await self.client.kv.txn([_holds(job)], [Delete(job.poison_flag)], timeout_s=timeout_s)
            for at in range(0, len(endings), CLAIMS_MAX):
                await self._send(self.request(endings=endings[at : at + CLAIMS_MAX]), timeout_s)
        except ClientError as error:
            log.warning("a consumer of %s has stopped, and its claims have to run out: %s", self.queue, error)
        except asyncio.CancelledError:
            self.tokens.update(held)  # A cancelled call may never be sent, so the consumer tries again as it ends.
            raise

    def _note_loss(self, job: Job) -> None:
        still_s, why = min(job.lost_at, monotonic()) - job.renewed_at, ""
        if still_s > job.ttl_s and job.began_at < inf and not self.has_seen_outage():
            if len(self._longer_s) >= CLAIMS_MAX:  # Other consumers have taken most of them.
                self._longer_s.clear()
            self._longer_s[job.item_name.place] = max(self.ttl_s, min(2 * still_s, _LONGER_MAX_S))
            why = f": no renewal came through for {still_s:.1f} s. If a job holds the GIL so long, raise ttl_s"
        log.warning(
            "a consumer of %s has lost an item that it was handling (%s)%s", self.queue, job.item_name.place, why
        )

    # --- poison flags -------------------------------------------------------------------------------------------------

    async def has_poison_flag(self, job: Job) -> bool:
        """Whether the item has the flag. It is removed before this claim ends."""
        job.poison_flag = self._poison_flag_of(job)
        return await self._persist(partial(self.client.kv.get, job.poison_flag)) is not None

    async def set_poison_flag(self, job: Job) -> None:
        """Say that the item runs alone from now on. Raises StoreFull."""
        job.poison_flag = self._poison_flag_of(job)
        await self._persist(partial(self.client.kv.txn, [_holds(job)], [Put(job.poison_flag, b"{}")]))

    async def clear_poison_flag(self, job: Job, *, is_done: bool = False) -> None:
        """Remove the flag, unless the claim was lost."""
        await self._persist(partial(self.client.kv.txn, [] if is_done else [_holds(job)], [Delete(job.poison_flag)]))
        job.poison_flag = ""

    def _poison_flag_of(self, job: Job) -> str:
        return f"{state_prefix(self.queue, 'errors')}alone-{job.item_name.place}"

    async def _persist(self, call: Callable[[], Awaitable[object]]) -> object:
        while True:
            try:
                return await call()
            except StoreFull:
                raise
            except ClientError as error:
                self.report(error)
            await asyncio.sleep(RESEND_MAX_S)

    # --- renewals -----------------------------------------------------------------------------------------------------

    def is_fresh(self, job: Job) -> bool:
        """Whether a job needs no renewal before it begins. Any thread may call this."""
        return monotonic() <= job.renewed_at + self.ttl_s / 2 and job.item_name.place not in self._longer_s

    async def still_has(self, job: Job) -> bool:
        """Whether a job may begin. Its claim is renewed first if it was held up on its way, or needs a longer one."""
        if not self.is_fresh(job):
            job.ttl_s = self._longer_s.pop(job.item_name.place, job.ttl_s)
            for jobs, request in self._renewals([job]):
                _note_renewal(jobs, monotonic(), await self._insist(request))
        return not job.is_over

    async def renew(self) -> None:
        """Keep the claims until cancelled."""
        while True:
            await asyncio.sleep(self.ttl_s / _RENEWALS)
            self._looked_at = monotonic()
            self._log_long_jobs()
            try:
                await self._renew_once()
            except ClientError as error:
                self.report(error)
                # Others may have these by now. A function runs on anyway, and its claim may outlast an outage.
                for job in self.jobs():
                    if job.task and monotonic() >= job.renewed_at + job.ttl_s:
                        job.cancel()

    async def _renew_once(self) -> None:
        for jobs, request in self._renewals(self._unrenewed(self.ttl_s / _RENEWALS)):
            sent = monotonic()
            timeout_s = max(RESEND_MAX_S, min(job.renewed_at for job in jobs) + self.ttl_s - sent)
            _note_renewal(jobs, sent, await self._send(request, timeout_s))

    def is_neglected(self) -> bool:
        """Whether the loop is late with its renewals."""
        return bool(self.tokens) and monotonic() > self._looked_at + 2 * self.ttl_s / _RENEWALS

    def renew_over(self, spare: SyncClient) -> None:
        """Renew from a thread, in place of the loop."""
        self._log_long_jobs()
        for job in self.jobs():
            if not job.ending and monotonic() >= job.deadline:
                job.time_out()
        # The loop may have yet to read the answer that brings a token's item.
        unread = [token for token, job in self.tokens.copy().items() if job is None]
        with suppress(ClientError):
            for jobs, request in self._renewals(self._unrenewed(0)):
                _note_renewal(jobs, monotonic(), _send_over(spare, request))
            if unread:
                _send_over(spare, replace(self.request(), renewals=unread))

    def outlive(self, spare: SyncClient, ended: Future[None]) -> None:
        """On a thread: keep the claims of functions that still run after their client was closed."""
        try:
            while jobs := self.jobs():
                for job in jobs:
                    if job.is_over:  # It is lost, or is beyond its limit and runs out as a failure.
                        self.forget(job.token)
                    elif is_exiting() or not job.is_on_thread:
                        job.end()
                        ending = Ending(job.claim, "done" if job.has_returned else "give_back")
                        with suppress(ClientError):
                            if job.poison_flag:
                                spare.kv.txn([_holds(job)], [Delete(job.poison_flag)])
                            _send_over(spare, self.request(endings=[ending]))
                if self._unrenewed(self.ttl_s / _RENEWALS):
                    self.renew_over(spare)
                time.sleep(LOOK_S)
        finally:
            spare.close()
            if ended.set_running_or_notify_cancel():
                ended.set_result(None)

    def _unrenewed(self, age_s: float) -> list[Job]:
        since = monotonic() - age_s
        return [job for job in self.jobs() if job.renewed_at <= since and (job.ending or not job.is_over)]

    def _renewals(self, jobs: list[Job]) -> Iterator[tuple[list[Job], Claim]]:
        for ttl_s in sorted({job.ttl_s for job in jobs}):
            alike = [job for job in jobs if job.ttl_s == ttl_s]
            for at in range(0, len(alike), CLAIMS_MAX):
                part = alike[at : at + CLAIMS_MAX]
                yield part, Claim(self.queue, round(ttl_s * 1_000), renewals=[job.claim for job in part])

    def _log_long_jobs(self) -> None:
        for job in self.jobs():
            run_s = monotonic() - job.began_at
            if not job.ending and job.deadline == inf and run_s >= max(LONG_S, 2 * job.logged_s):
                job.logged_s = run_s
                text = "%s has been running for %.0f s: time_limit_s ends a job that hangs%s"
                log.warning(text, self.label(job), run_s, job.whereabouts())

    # --- requests -----------------------------------------------------------------------------------------------------

    def request(self, tokens: Sequence[str] = (), endings: Sequence[Ending] = ()) -> Claim:
        """The request that ends these claims, and takes items with these tokens."""
        return Claim(self.queue, round(self.ttl_s * 1_000), [*tokens], [*endings])

    async def _send(self, claim: Claim, timeout_s: float | None = None) -> Claimed:
        answer = await self.client.propose(ForStore(encode(claim)), timeout_s=timeout_s)
        if is_unknown_command(answer):
            raise Refused("consume needs a cluster of level 4: upgrade every server, then see `quorate status`")
        claimed = result_of(answer, Claimed)
        self._trouble = None
        return claimed

    async def _insist(self, claim: Claim) -> Claimed:
        """Send a claim until it has an answer."""
        pause_s, may_be_applied, reserved_s = _RESEND_FIRST_S, False, _RESERVED_FIRST_S
        while True:
            try:
                claimed = await self._send(claim)
            except ClientError as error:
                if str(error) == frozen_texts.QUEUE_RESERVED:  # A command that reads the queue has its turn.
                    await asyncio.sleep(reserved_s)
                    reserved_s = min(1.25 * reserved_s, _RESERVED_MAX_S)
                    continue
                self.report(error)
                may_be_applied |= not error.certainly_not_applied
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, RESEND_MAX_S if is_transient(error) else _REFUSED_MAX_S)
            else:
                return replace(claimed, lost=[]) if may_be_applied and claim.endings else claimed

    def report(self, error: ClientError) -> None:
        """Log an outage once, and a refusal once."""
        kind = Unreachable if is_transient(error) else type(error)
        if kind is self._trouble:  # One timeout proves nothing: this process may have stood still.
            self._outage_at = monotonic()
        elif self.client.is_open:
            log.warning("a consumer of %s waits, and keeps trying: %s", self.queue, error)
        self._trouble = kind

    def has_seen_outage(self) -> bool:
        """Whether the cluster was away so lately that claims may have run out for that reason."""
        return monotonic() < self._outage_at + 2 * self.ttl_s + timeout_of(self.client)

    def is_cut_off(self, job: Job) -> bool:
        """Whether the consumer's own requests fail, or the job's renewal is overdue."""
        return self._trouble is not None or monotonic() > job.renewed_at + 2.5 * self.ttl_s / _RENEWALS


class Keeper:
    """Renews the claims of a client's consumers, over a connection of its own, while the program blocks the loop."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._all: set[Claims] = set()
        self._has_changed = threading.Event()

    def add(self, claims: Claims) -> None:
        """Look after these too."""
        if not self._all:
            # A thread that is about to end keeps its own empty set.
            self._all, self._has_changed = {claims}, threading.Event()
            threading.Thread(target=self._keep, args=(self._all, self._has_changed), daemon=True).start()
        self._all.add(claims)
        self._has_changed.set()

    def discard(self, claims: Claims) -> None:
        """The thread and its connection end with the last consumer."""
        if claims in self._all:
            self._all.remove(claims)
            self._has_changed.set()

    def _keep(self, kept: set[Claims], has_changed: threading.Event) -> None:
        spare, loop = None, loop_of(self._client)
        try:
            while (current := kept.copy()) and not loop.is_closed():
                for claims in current:
                    if loop.is_running() and claims.is_neglected():
                        claims.renew_over(spare := spare or second_client(self._client))
                has_changed.wait(min(claims.ttl_s for claims in current) / _RENEWALS)
                has_changed.clear()
        finally:
            if spare:
                spare.close()


def _holds(job: Job) -> Compare:
    return Compare(job.guard.key, "revision", ">", 0)


def _send_over(spare: SyncClient, claim: Claim) -> Claimed:
    return result_of(spare.propose(ForStore(encode(claim))), Claimed)


def _note_renewal(jobs: list[Job], sent: float, claimed: Claimed) -> None:
    lost = set(claimed.lost)
    for job in jobs:
        if job.claim in lost:
            job.lost_at = min(job.lost_at, monotonic())
            job.cancel()
        else:
            job.renewed_at = max(job.renewed_at, sent)
