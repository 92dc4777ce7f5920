"""Whose fault a job's failure is, and what it costs the item.

When a handler raises, its consumer asks `RetryPolicy` for the job's ending. Normally the failure uses up an attempt.
The ending is then "retry", with a pause, or after the last attempt "set_aside", which dead-letters the item. An outage,
a restore, a stop and the exception `Retry` cost nothing, and their ending is "give_back". A full store costs nothing
either, but gets no ending here. The consumer parks that job for a while, and gives it back only afterwards.

One kind of stop does cost an attempt. A job that outlasts every recycled worker (stops.py) would otherwise begin again
without end. shutdown.py fails such a job with the text RECYCLED.

A claim that has run out is harder to judge, because no handler has raised. suspects.py deals with that.

A job's `item_name.failures` counts the item's earlier failed attempts. `may_have_committed` is set if a commit of its
command had an unknown outcome, and `is_over` once it has timed out, lost its item or been cut off by a stop.
"""

import asyncio
import random
import sys
from math import ceil
from traceback import format_exception_only
from typing import Final

from quorate.errors import Conflict, LeaseLost, StoreFull
from quorate.replicated.calls.call import InstanceClosedError
from quorate.replicated.queues import Retry
from quorate.replicated.workers.claim_sender import log
from quorate.replicated.workers.claims import Claims
from quorate.replicated.workers.jobs import ClaimedJob
from quorate.watch import is_transient
from storage.kv.messages.claim_protocol import ERROR_CHARS_MAX, ClaimOutcome
from storage.kv.messages.job_keys import tag_in
from transport.frozen_texts import PYTHON_EXITS

UNLIMITED: Final = sys.maxsize
"""The `attempts` of a consumer whose handler decides for itself when to give up."""
PAUSE_MAX_S: Final = 3_600.0
"""Pauses between retries double up to this, or `retry_s` if that is more. Jitter then adds up to 50 %."""
RECYCLED: Final = "its worker reached the web server's limit of requests: raise stop_s, or consume in a separate worker"


class RetryPolicy:
    """Gives the failed jobs of one consumer their endings."""

    def __init__(self, claims: Claims, attempts: int, retry_s: float) -> None:
        self._claims, self._attempts, self._retry_s = claims, attempts, retry_s

    async def after_error(self, job: ClaimedJob, error: BaseException, *, is_stopping: bool) -> ClaimOutcome | None:
        """The ending of a job whose handler has raised; None if it has to wait for room in the store."""
        causes = causes_of(error)
        try:
            if await self._has_met_restore(job, causes):
                log.warning(
                    "%s returns to the queue%s, because it has waited for an instance that is being restored or "
                    "deleted. This does not count as a failed attempt",
                    self._claims.label(job),
                    unless_replaced(job),
                )
                return ClaimOutcome(job.claim, "give_back")
            # A timeout is excused if the job's commit may have gone through, or if an outage explains it.
            if job.state == "timed_out" and not (job.may_have_committed or self._claims.has_seen_outage()):
                limit_s = job.deadline - job.began_at
                return self.failure(job, f"TimeoutError: it ran for longer than time_limit_s={limit_s:g}")
            # The job was ended from outside, or its own earlier commit has ended the claim. Neither is a failure. If
            # the claim no longer exists, the store ignores this ending.
            if job.is_over or (isinstance(error, LeaseLost) and job.may_have_committed):
                return ClaimOutcome(job.claim, "give_back")
            if delay_ms := _requested_delay_ms(error):
                return ClaimOutcome(job.claim, "give_back", delay_ms)
            if any(isinstance(cause, StoreFull) for cause in causes):
                return None
            # A timeout or a lost connection excuses the job only if the consumer cannot reach the cluster either. The
            # handler may have got that error from another cluster, or from a call that is too slow.
            is_outage = any(map(is_transient, causes)) and self._claims.is_cut_off(job)
            if is_outage or (is_stopping and any(map(is_from_exit, causes))):
                log.warning(
                    "%s returns to the queue%s, and this does not count as a failed attempt",
                    self._claims.label(job),
                    unless_replaced(job),
                    exc_info=error,
                )
                return ClaimOutcome(job.claim, "give_back")
            return self.failure(job, error)
        finally:
            drop_stack_frames(error)  # The error has been dealt with, so free the handler's variables in its traceback.

    async def _has_met_restore(self, job: ClaimedJob, causes: list[BaseException]) -> bool:
        """Whether the job has run out of time because its own instance, or one that it has called, is closed."""
        if any(isinstance(cause, InstanceClosedError) for cause in causes):
            return True
        # A time limit does not say what the handler waited for, and a restore's hold looks like a rival to a call.
        has_waited = job.state == "timed_out" or any(isinstance(cause, Conflict | TimeoutError) for cause in causes)
        has_waited = has_waited or any(map(is_transient, causes))
        return has_waited and not self._claims.is_cut_off(job) and await self._claims.is_closed(job.queue)

    def failure(self, job: ClaimedJob, why: BaseException | str, *, stored: str = "") -> ClaimOutcome:
        """Count a failed attempt, log it, and return the ending: a retry after a pause, or else the dead letter.

        why: The handler's exception, or a description.
        stored: The reason that the queue's `failed()` shows for a dead letter, if that is not `why`. It may have the
            item's data, which the log must not show.
        """
        failures = job.item_name.failures + 1
        if isinstance(why, str):
            error, text = None, why
        else:
            error, text = why, text_of(why)
        limit = "" if self._attempts == UNLIMITED else f" of {self._attempts}"
        what = f"{self._claims.label(job)} has failed attempt {failures}{limit}"
        # The log shows an exception as its traceback. After a timeout, `hung_at` says where the handler was.
        cause = "" if error else f": {text}{job.hung_at}"
        if failures >= self._attempts:
            log.error("%s, and is dead-lettered%s", what, cause, exc_info=error)
            return ClaimOutcome(job.claim, "set_aside", error=stored or text)
        pause_s = self.pause_s(job)
        log.warning("%s, and will be retried in %.3g s%s%s", what, pause_s, unless_replaced(job), cause, exc_info=error)
        return ClaimOutcome(job.claim, "retry", ceil(pause_s * 1_000))

    def pause_s(self, job: ClaimedJob) -> float:
        """The pause before its next attempt. It has jitter, so that items which have failed together come apart."""
        doubled_s = self._retry_s * 2.0 ** min(job.item_name.failures, 32)  # A large exponent would overflow.
        pause_s = min(doubled_s, max(PAUSE_MAX_S, self._retry_s))
        return pause_s * (1 + random.random() / 2)

    def is_suspect(self, job: ClaimedJob) -> bool:
        """Whether a lost item runs alone next, which it does if it has failed before in any way.

        If only one or two attempts are allowed, it runs alone at once, because it cannot afford a plain failure first.
        """
        return job.item_name.failures > 0 or self._attempts <= 2

    def is_last(self, job: ClaimedJob) -> bool:
        """Whether one more failure dead-letters the item."""
        return job.item_name.failures + 1 >= self._attempts


def unless_replaced(job: ClaimedJob) -> str:
    """What the log adds when it says that a job will run again.

    A job that was appended with `key=` has a tag in its name. The program can replace or cancel it at any time.
    """
    return " unless it is cancelled or gives way to a newer job with its key" if tag_in(job.item_name.place) else ""


def text_of(error: BaseException) -> str:
    """An error's type and message for the store, shortened, and with escapes for what UTF-8 cannot encode."""
    text = "".join(format_exception_only(error)).strip()
    return text.encode(errors="backslashreplace").decode()[:ERROR_CHARS_MAX]


def _requested_delay_ms(error: BaseException) -> int:
    """The delay that a `Retry` asks for, or 0 for any other error.

    An exception group counts as a `Retry` if it has nothing else in it, and its longest delay applies.
    """
    if isinstance(error, BaseExceptionGroup):
        delays_ms = [*map(_requested_delay_ms, error.exceptions)]
        return max(delays_ms) if all(delays_ms) else 0
    # Without any delay, the item would be claimed again at once, ahead of all others.
    return max(1, round(error.delay_s * 1_000)) if isinstance(error, Retry) else 0


def is_from_exit(error: BaseException) -> bool:
    """Whether the error comes from the program's end, which cancels tasks and refuses new threads."""
    return isinstance(error, asyncio.CancelledError) or (isinstance(error, RuntimeError) and PYTHON_EXITS in str(error))


def drop_stack_frames(error: BaseException) -> None:
    """Remove an error's tracebacks, to free the handler's variables now.

    The error, its traceback and the stack frames refer to each other, and a full garbage collection may be hours away.
    """
    for cause in causes_of(error):
        cause.__traceback__ = None


def causes_of(error: BaseException) -> list[BaseException]:
    """An error with all errors that it leads to, through `__cause__`, `__context__` and exception groups."""
    found: dict[int, BaseException] = {}
    unseen: list[BaseException | None] = [error]
    while unseen:
        cause = unseen.pop()
        if cause is None or id(cause) in found:
            continue
        found[id(cause)] = cause
        unseen += cause.__cause__, cause.__context__
        if isinstance(cause, BaseExceptionGroup):
            unseen += cause.exceptions
    return [*found.values()]
