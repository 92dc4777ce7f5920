"""When a consumer stops, and how long its jobs may then go on. shutdown.py then deals with those jobs.

A consumer stops when one of these sets its event `asked`:

- the program, when it leaves the `with` block or calls `stop`
- the close of its client, the interpreter's exit, or a SIGTERM that has no handler (stop_hooks.py)
- `run`, which announces its grace period. There is no hook for this. `until_stop` polls for the announcement, and sets
  the event shortly before the kill. But if any consumer stops during the grace period, all others stop with it
  (`_check_grace`).

The consumer waits for that event in `until_asked`, and then for its jobs, for as long as `left_s` allows. The program's
`stop` waits for the future `released`. Normally that is done when the consumer's task has `ended`. But a plain function
cannot be interrupted, so if one runs on, the program is released first.

The module knows all consumers of the process, since they share the time that the process has left.
"""

import asyncio
import os
import signal
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any, Final, NamedTuple

from quorate.replicated.calls.client_loop import call_soon, make_future
from quorate.replicated.workers.background import until_stop
from quorate.sync_client import AnyClient
from transport.system.grace import grace_left_s

STOP_S: Final = 8.0
"""How long jobs go on if no grace period is known. It is below the 10 s after which `docker stop` kills."""
RECYCLED_S: Final = 2.0
"""How long jobs go on in a worker that its web server recycles, because it has served its limit of requests. It is
short, because the next worker starts only afterwards."""
_RESERVE_S: Final = 2.0
"""Jobs end so long before the kill, but this reserve is at most a third of the remaining time. Its first half is for
giving items back, and its second half is for the program to end."""
_IN_A_ROW_S: Final = 0.25
"""A program stops nested consumers one after another, and their times must not add up. So a stop that begins this soon
after another has ended counts its time from the beginning of that one."""

_stops: dict[ConsumerStop, None] = {}
"""The stops of all consumers that have not ended, as an ordered set. A forked child inherits its parent's."""
_exiting_pid = 0
"""The id of this process once it has begun to exit. It is no flag, because a forked child would inherit that."""


class _StopTimes(NamedTuple):
    """When a consumer's stop began and ended."""

    began_at: float
    ended_at: float


class ConsumerStop:
    """The stop of one consumer.

    asked: The event that begins the stop.
    blocks_jobs: Tells whether the calling code would wait for ever if it waited for the jobs. That is so if it is one
        of the jobs, or runs on the event loop that their coroutines need.
    """

    def __init__(
        self,
        client: AnyClient,
        loop: asyncio.AbstractEventLoop,
        asked: asyncio.Event,
        stop_s: float | None,
        blocks_jobs: Callable[[], bool],
    ) -> None:
        self.client, self.loop, self.blocks_jobs = client, loop, blocks_jobs
        self.pid = os.getpid()
        self.released: Future[None] = make_future()
        """What `consume.stop` waits for. If that wait is interrupted, as by Ctrl-C, this future is cancelled, and the
        jobs get no more time."""
        self.ended: Future[None]
        """The future of the consumer's task, which `register` sets."""
        self.is_closing = False
        """Whether the consumer stops because its client is being closed."""
        self.is_hurried = False
        """Whether the jobs get no time at all, because the close was cancelled or would block them."""
        self.is_waiting = False
        """Whether the consumer is waiting for its jobs, within their time."""
        self.is_recycled = False
        """Whether the consumer stops because its web server is replacing this worker."""
        self.is_announced = grace_left_s() is not None
        """Whether `run` has begun to stop. The consumer goes on, but leaves new items to other processes if it can."""
        self._asked, self._stop_s = asked, stop_s
        self._made_at, self._began_at = monotonic(), inf
        """When the consumer was started, and when its jobs' time began to run, which is inf before its stop."""
        self._previous_stop = _StopTimes(-inf, -inf)
        """The latest stop of another consumer. That consumer's `release` sets it."""
        self._killed_at, self._reserve_s = inf, 0.0
        """When `run` will kill the process, and how long before that the jobs end."""

    @property
    def _is_in_grace_period(self) -> bool:
        """Whether the consumer stops under a `run` that is stopping too.

        Unlike `is_announced`, this stays false until some consumer stops and calls `_check_grace`.
        """
        return self._killed_at < inf

    def register(self, ended: Future[None]) -> None:
        """Count the consumer among those of the process, until its task has `ended`."""
        self.ended = ended
        _stops[self] = None
        ended.add_done_callback(self._forget)

    def _forget(self, ended: Future[None]) -> None:
        _stops.pop(self, None)
        self.release(None if ended.cancelled() else ended.exception())

    def ask(self) -> None:
        """Begin the stop, from any thread."""
        if not self._asked.is_set():
            call_soon(self.loop, self._asked.set)

    async def until_asked(self) -> None:
        """Wait for the stop, and start its clock."""
        await until_stop(self._asked, self._announce)
        previous, now = self._previous_stop, monotonic()
        is_in_a_row = now < previous.ended_at + _IN_A_ROW_S
        self._began_at = previous.began_at if is_in_a_row else now
        self._check_grace()
        # If `run` is stopping, no worker will follow this one, so it does not count as recycled.
        self.is_recycled = not self._is_in_grace_period and _has_served_its_requests()

    def _announce(self) -> None:
        self.is_announced = True

    def release(self, error: BaseException | None = None) -> None:
        """Let `consume.stop` return, or raise this error. Tell the other consumers when this stop began and ended."""
        if self.released.done():
            return
        times = _StopTimes(self._began_at, monotonic())
        has_begun = self._began_at < inf  # A consumer that fails or is cancelled ends without a stop.
        for other in running_stops():
            # A consumer that was started during this stop is not nested with this one, so it keeps its full time.
            was_running = other._made_at <= self._began_at
            if was_running and has_begun:
                other._previous_stop = times
        with suppress(InvalidStateError):  # it has just been cancelled
            if error:
                self.released.set_exception(error)
            else:
                self.released.set_result(None)

    def left_s(self, *, has_last_attempt: bool) -> float:
        """How much longer jobs may go on. Ask again soon, because `run` may begin to stop in the meantime.

        has_last_attempt: Whether one more failure would dead-letter one of the consumer's items.
        """
        self._check_grace()
        if self.is_hurried or self.released.cancelled():
            return 0
        if self._stop_s is not None:
            stop_s = self._stop_s
        elif self._is_in_grace_period:
            stop_s = inf  # The jobs get the rest of that period, apart from the reserve.
        elif self.is_recycled and not has_last_attempt:
            # In a recycled worker, an unfinished job counts as failed. So we do not hurry an item's last attempt.
            stop_s = RECYCLED_S
        else:
            stop_s = STOP_S
        return min(self._began_at + stop_s, self._killed_at - self._reserve_s) - monotonic()

    def cleanup_s(self) -> float:
        """How much longer a request or a cancelled coroutine may hold up the program; inf unless `run` is stopping.

        They get only the first half of the reserve, so that the program can still end before it is killed.
        """
        return max(0, self._killed_at - self._reserve_s / 2 - monotonic())

    def ends_process(self) -> bool:
        """Whether the process is known to be ending."""
        self._check_grace()
        return is_exiting() or self.is_recycled or self._is_in_grace_period

    def is_last_call(self) -> bool:
        """Whether this is the consumer's last chance to give its items back.

        A process that is ending lives on while any consumer waits for jobs, so the last chance comes when none does.
        In any other process, it comes when the client is being closed.
        """
        if self.ends_process():
            return not any(other.is_waiting for other in running_stops())
        return self.is_closing

    def _check_grace(self) -> None:
        """Find out whether `run` has begun to stop. If so, all consumers of the process stop now."""
        if self._is_in_grace_period:
            return
        left_s = grace_left_s()
        if left_s is None:
            return
        # A program stops its consumers one after another. The later ones would go on taking jobs meanwhile, and then
        # have no time left for them.
        for stop in (self, *running_stops()):
            stop._reserve_s, stop._killed_at = _reserve_of(left_s), monotonic() + left_s
            stop.is_recycled = False
            stop.ask()


def time_for_jobs_s() -> float:
    """Under a `run` that is stopping: how long jobs could go on if their consumer stopped now."""
    left_s = grace_left_s() or 0
    return left_s - _reserve_of(left_s)


def _reserve_of(left_s: float) -> float:
    return min(_RESERVE_S, left_s / 3)


def _has_served_its_requests() -> bool:
    """Whether this process is a worker of gunicorn or uvicorn that has reached its limit of requests.

    Both count the requests in an object whose method handles SIGTERM, so we find that object through the handler.
    """
    worker: Any = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    with suppress(AttributeError, TypeError):  # gunicorn
        return bool(worker.nr >= worker.max_requests)
    with suppress(AttributeError, TypeError):  # uvicorn. `should_exit` means that a signal has stopped it instead.
        return not worker.should_exit and worker.server_state.total_requests >= worker.config.limit_max_requests
    return False


def is_exiting() -> bool:
    """Whether the interpreter exits, or SIGTERM is about to end it."""
    return _exiting_pid == os.getpid()


def note_exit() -> None:
    """Make `is_exiting` true from now on."""
    global _exiting_pid  # noqa: PLW0603 - a fact of the process
    _exiting_pid = os.getpid()


def running_stops() -> list[ConsumerStop]:
    """The stops of the consumers that can still act: those of this process whose loops are open."""
    pid = os.getpid()
    return [stop for stop in _stops.copy() if stop.pid == pid and not stop.loop.is_closed()]
