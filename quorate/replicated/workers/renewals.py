"""Keeps a consumer's claims from running out.

Several times in each TTL, a round renews the claims that are older than one interval between rounds. So a short job
ends without a renewal. Normally the client's loop does that (`Renewer.run`). Otherwise a thread does, over a spare
client that blocks and so needs no loop:

- While the program blocks the loop, the `Watchdog` does it for all consumers of that client.
- After the client was closed, `Renewer.run_after_close` does it for the functions that still run.

`Renewer.run` also logs the jobs that run for very long.

These fields of a job (jobs.py) say how far it has come:

- `is_over`: Its handler can commit nothing more, because it has finished, timed out, lost its item or been cut off by
  a stop. `job.end()` sets this, and `job.cancel()` also cancels a coroutine.
- `ending`: What the store is to be told, such as "done" or "retry". It is None until that is decided.
- `state`: For a plain function, it is "on_thread" while that runs, and "returned" once it has succeeded.
- `task`: The task of a running coroutine. A plain function has none, and cannot be cancelled.

A claim lasts for `job.ttl_s` from `job.renewed_at`. That is normally the consumer's `ttl_s`. But if this process has
lost an item by standing still, as when a handler holds the GIL, the item's next attempt gets a longer TTL. Until that
attempt begins, the TTL waits in `claims.longer_ttls_s`.
"""

import asyncio
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Final

from msgspec.structs import replace

from quorate.client import Client
from quorate.errors import Conflict
from quorate.internals import loop_of, second_client
from quorate.replicated.workers.claim_sender import RESEND_MAX_S, log
from quorate.replicated.workers.claims import POLL_S, Claims
from quorate.replicated.workers.jobs import ClaimedJob
from quorate.replicated.workers.stops import is_exiting
from quorate.results import result_of
from quorate.sync_client import SyncClient
from storage.kv.messages.claim_protocol import CLAIMS_MAX, Claim, Claimed, ClaimOutcome
from storage.kv.messages.protocol import Delete, encode, shown
from transport.client.errors import ClientError
from transport.frozen_texts import QUEUE_BEING_RESTORED
from transport.protocol import ForStore

LONG_S: Final = 60.0
"""A job without a time limit is logged when it has run for so long, and whenever its time has doubled."""


class _Renewal:
    """One request that renews jobs of one queue and TTL.

    Make it just before you send it, because the new TTL counts from `sent_at`. The store's own count begins later, so
    this errs on the safe side.
    """

    def __init__(self, queue: str, ttl_s: float, jobs: list[ClaimedJob]) -> None:
        self.jobs = jobs
        self.request = Claim(queue, round(ttl_s * 1_000), renewals=[job.claim for job in jobs])
        self.sent_at = monotonic()

    def apply(self, answer: Claimed) -> None:
        """Cancel the jobs whose claims are lost. The TTL of the others begins again."""
        lost = set(answer.lost)
        for job in self.jobs:
            if job.claim not in lost or job.has_deleted_claim:
                job.renewed_at = max(job.renewed_at, self.sent_at)
            elif not job.is_deleting_claim:  # If that delete fails, the next renewal finds the loss again.
                job.lost_at = min(job.lost_at, monotonic())
                job.cancel()


class Renewer:
    """Renews the claims of one consumer."""

    def __init__(self, claims: Claims) -> None:
        self._claims = claims
        self.interval_s = claims.renew_every_s
        self._loop_ran_at = monotonic()
        """When the loop last began a round. The watchdog can tell by it whether the loop is blocked."""

    def is_fresh(self, job: ClaimedJob) -> bool:
        """Whether a job can begin without a renewal: half of its TTL is left, and it is not due a longer one.

        Any thread may call this.
        """
        claims = self._claims
        return monotonic() <= job.renewed_at + claims.ttl_s / 2 and job.item_name.place not in claims.longer_ttls_s

    def _unrenewed_for(self, age_s: float) -> list[ClaimedJob]:
        """The jobs whose claims were last renewed at least so long ago.

        A job that is over still needs its claim if the store has yet to get its ending. Without an ending, it has lost
        its item or has been cut off, and its claim is left to run out.
        """
        since = monotonic() - age_s
        return [job for job in self._claims.jobs() if job.renewed_at <= since and (job.ending or not job.is_over)]

    def _renewals(self, jobs: list[ClaimedJob]) -> Iterator[_Renewal]:
        """The requests that renew these jobs. One request has one queue and one TTL."""
        groups: dict[tuple[float, str], list[ClaimedJob]] = defaultdict(list)
        for job in jobs:
            groups[job.ttl_s, job.queue].append(job)
        for (ttl_s, queue), alike in sorted(groups.items()):  # The shortest TTL is the most urgent.
            for first in range(0, len(alike), CLAIMS_MAX):
                yield _Renewal(queue, ttl_s, alike[first : first + CLAIMS_MAX])

    def _log_long_jobs(self) -> None:
        for job in self._claims.jobs():
            run_s = monotonic() - job.began_at
            if not job.ending and job.deadline == inf and run_s >= max(LONG_S, 2 * job.logged_s):
                job.logged_s = run_s
                text = "%s has been running for %.0f s. Set time_limit_s if you want a job that hangs to fail%s"
                log.warning(text, self._claims.label(job), run_s, job.whereabouts())

    # --- on the client's loop -----------------------------------------------------------------------------------------

    async def confirm_claim(self, job: ClaimedJob) -> bool:
        """Before a job begins, renew its claim unless that `is_fresh`, and return whether the job still has it."""
        if not self.is_fresh(job):
            job.ttl_s = self._claims.longer_ttls_s.pop(job.item_name.place, job.ttl_s)
            renewal = _Renewal(job.queue, job.ttl_s, [job])
            renewal.apply(await self._claims.send(renewal.request))
        return not job.is_over

    async def run(self) -> None:
        """Renew at each interval, until cancelled."""
        while True:
            await asyncio.sleep(self.interval_s)
            self._loop_ran_at = monotonic()
            self._log_long_jobs()
            try:
                await self._renew_on_loop()
            except ClientError as error:
                self._claims.sender.report(error)
                self._cancel_expired_tasks()

    async def _renew_on_loop(self) -> None:
        """Do one round, and raise its first error.

        The requests go out together, so that the queue of one instance does not delay or fail the others.
        """
        renewals = self._renewals(self._unrenewed_for(self.interval_s))
        for error in await asyncio.gather(*map(self._renew, renewals), return_exceptions=True):
            if error:
                raise error

    async def _renew(self, renewal: _Renewal) -> None:
        """Send a renewal, and wait for the answer until its oldest claim would run out, but at least RESEND_MAX_S.

        We reckon with the consumer's `ttl_s` even if these jobs have a longer one. The next round begins only when all
        requests of this one have ended, so the consumer's other claims would run out during a longer wait.
        """
        wait_until = min(job.renewed_at for job in renewal.jobs) + self._claims.ttl_s
        timeout_s = max(RESEND_MAX_S, wait_until - renewal.sent_at)
        try:
            renewal.apply(await self._claims.sender.send(renewal.request, timeout_s))
        except Conflict as error:
            # A large delete refuses renewals too, but may take only the ready items, and leave the claims.
            is_restored = str(error) == QUEUE_BEING_RESTORED.format(shown(renewal.request.queue))
            if not (is_restored and self._claims.queues.has_others):
                raise
            # The claims have gone with their instance, so their coroutines need not keep slots from other instances.
            renewal.apply(Claimed(revision=0, items={}, lost=renewal.request.renewals, drained=[]))

    def _cancel_expired_tasks(self) -> None:
        """After a failed renewal, cancel the coroutines whose claims have run out by this process's clock."""
        # Other consumers may have these items by now. A plain function is left alone, because it would run on anyway,
        # and its claim may turn out to have survived the outage.
        for job in self._claims.jobs():
            if job.task and monotonic() >= job.renewed_at + job.ttl_s:
                job.cancel()

    # --- on a thread --------------------------------------------------------------------------------------------------

    def is_loop_late(self) -> bool:
        """Whether the consumer has or awaits items, and the loop has missed a round of renewals."""
        return bool(self._claims.tokens) and monotonic() > self._loop_ran_at + 2 * self.interval_s

    def renew_on_thread(self, spare: SyncClient) -> None:
        """Do the loop's work once: end the jobs that are past their time limit, and renew the others."""
        claims = self._claims
        self._log_long_jobs()
        for job in claims.jobs():
            if not job.ending and monotonic() >= job.deadline:
                job.time_out()
        # The consumer asks for each item with a random token, and `claims.tokens` has None for it until the answer is
        # read. The blocked loop may have such an answer waiting. So we renew by the token alone, as the store allows.
        unread: dict[str, list[str]] = defaultdict(list)
        for token, queue in claims.queue_of.copy().items():
            # The default is for a token that the loop has forgotten since the copy was made.
            has_no_job_yet = claims.tokens.get(token, "forgotten") is None
            if has_no_job_yet:
                unread[queue].append(token)
        with suppress(ClientError):  # The caller's next round tries again.
            for renewal in self._renewals(self._unrenewed_for(0)):
                with suppress(Conflict):  # Its instance is being deleted.
                    renewal.apply(_send(spare, renewal.request))
            for queue, tokens in unread.items():
                _send(spare, replace(claims.request(queue), renewals=tokens))

    def run_after_close(self, spare: SyncClient, ended: Future[None]) -> None:
        """Keep the claims of functions that still run, and end each when its function returns.

        When the process begins to exit, this gives back the items of the functions that are still running.

        ended: The exit waits for this future, which is done once no claim is left.
        """
        try:
            while jobs := self._claims.jobs():
                for job in jobs:
                    # A job is over if `_end_claim` has dealt with it, if it has lost its item, or if it has passed its
                    # time limit. In the last case, its claim is left to run out, which counts as a failure.
                    if job.is_over:
                        self._claims.forget(job.token)
                    elif is_exiting() or job.state != "on_thread":
                        self._end_claim(spare, job)
                if self._unrenewed_for(self.interval_s):
                    self.renew_on_thread(spare)
                time.sleep(POLL_S)
        finally:
            spare.close()
            if ended.set_running_or_notify_cancel():
                ended.set_result(None)

    def _end_claim(self, spare: SyncClient, job: ClaimedJob) -> None:
        """Tell the store that the job is done if its function has returned, and otherwise give its item back.

        There is only one try. The job is over afterwards, so it is forgotten, and at worst its claim runs out.
        """
        job.end()
        ending = ClaimOutcome(job.claim, "done" if job.state == "returned" else "give_back")
        with suppress(ClientError):
            # A poison flag that outlasted the claim would count as proof that the item has killed its process.
            if job.poison_flag:
                spare.kv.txn([job.comparison], [Delete(job.poison_flag)])
            _send(spare, self._claims.request(job.queue, endings=[ending]))


class Watchdog:
    """One thread that renews for all consumers of a client while the program blocks its loop."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._renewers: set[Renewer] = set()
        self._has_changed = threading.Event()

    def add(self, renewer: Renewer) -> None:
        """Watch over a consumer. The first one starts the thread."""
        if not self._renewers:
            # An earlier thread may not have ended yet. It must still see its set empty, so this thread gets a new one.
            self._renewers, self._has_changed = {renewer}, threading.Event()
            threading.Thread(target=self._watch, args=(self._renewers, self._has_changed), daemon=True).start()
        self._renewers.add(renewer)
        self._has_changed.set()

    def discard(self, renewer: Renewer) -> None:
        """Stop watching over a consumer. After the last one, the thread ends and closes its spare client."""
        if renewer in self._renewers:
            self._renewers.remove(renewer)
            self._has_changed.set()

    def _watch(self, renewers: set[Renewer], has_changed: threading.Event) -> None:
        """The thread's loop. It opens its spare client only when a renewal is first late."""
        spare, loop = None, loop_of(self._client)
        try:
            while (current := renewers.copy()) and not loop.is_closed():
                for renewer in current:
                    if loop.is_running() and renewer.is_loop_late():
                        spare = spare or second_client(self._client)
                        renewer.renew_on_thread(spare)
                has_changed.wait(min(renewer.interval_s for renewer in current))
                has_changed.clear()
        finally:
            if spare:
                spare.close()


def _send(spare: SyncClient, claim: Claim) -> Claimed:
    return result_of(spare.propose(ForStore(encode(claim))), Claimed)
