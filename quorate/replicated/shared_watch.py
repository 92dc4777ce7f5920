"""Lets the loops that watch equal queries share their runs.

"Loop" here means a program's `for count in desk.count.watch()` or its `async for` (query_watch.py), and no event loop.
Each run of the query gives an answer (`SharedResult`).

If a thousand visitors watch `desk.count`, one change should cost one run, and not a thousand. So each loop has a
`QueryWatcher`, and the watchers of equal queries meet in a `_SharedQuery`. A watcher's first answer comes from a run of
its own. After a change, the first watcher that wakes runs the query in its own thread or task, and the others wait for
that run or take its answer later.

- A watcher takes only the answer of a run that began after its own last answer and its own last write. So a loop never
  goes back in time, and sees what it has written.
- A run ends before its loop gets the answer, so a slow loop holds up no other.
- If the run is interrupted or outlasts `timeout_s`, another watcher begins one.
- An exception is not shared, nor a value that cannot be copied. Each watcher then runs the query itself.

query_identity.py says which queries are equal. Tasks share runs only within one event loop, and threads with threads.

Threads may race here, since only the choice of who makes a run has a lock. The worst outcome is one more run.
"""

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from copy import copy
from enum import Enum, auto
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from quorate.internals import async_client, timeout_of
from quorate.replicated.backends import Backend, ClusterBackend
from quorate.replicated.calls.call import CallOutcome
from quorate.replicated.calls.client_loop import make_future, submit
from quorate.replicated.calls.fence import current_guard, wait_while_held
from quorate.replicated.query_identity import can_be_copied
from quorate.replicated.transactions.transaction import Transaction
from quorate.watch import is_transient
from transport.client.entered_loop import rest_loops
from transport.client.errors import ClientError
from transport.system.greenlets import original, sleep_in_process

RETRY_S: Final = 0.1
"""How long a watcher pauses after a run has met an outage."""

_tick: Final = count(1).__next__
"""Returns the next tick, which orders the runs and the writes of this process.

Revisions would not do, because the revision of a write may be unknown.
"""


class SharedResult:
    """The answer of one run, whether or not other loops get it.

    From the first call of `changed`, the client watches the keys that the run has read. It stops when the last of the
    `holders` lets go.
    """

    def __init__(self, backend: Backend, outcome: CallOutcome[Any], began: int) -> None:
        self._backend, self.outcome = backend, outcome
        self.began, self.ended = began, _tick()
        self.is_shared = False
        """Whether other loops may get this answer too, so that each needs a copy of the value (query_watch.py)."""
        self.holders: set[object] = set()
        """The watchers that have this as their last answer, and the `_SharedQuery` that has it as its `latest`."""
        self.pid = os.getpid()
        """The process that has made the run. In a forked child, nothing watches the answer any more."""
        self._changed: Future[None] | None = None

    def changed(self) -> Future[None]:
        """A future that is done once the answer may be outdated."""
        if self._changed is None:
            self._changed = self._backend.next_change(self.outcome)
        return self._changed

    def release(self, holder: object) -> None:
        """Remove a holder, and stop watching for changes after the last one."""
        self.holders.discard(holder)
        if not self.holders and self._changed and self.pid == os.getpid():
            self._changed.cancel()


class _NoAnswer(Enum):
    """Why a shared run has no answer for the watchers that have waited for it."""

    UNFINISHED = auto()
    """It was interrupted, or is still going after the client's `timeout_s`. Another watcher begins a run at once."""
    OUTAGE = auto()
    """It has failed for lack of a cluster. The watchers pause, and then share another run."""
    PRIVATE = auto()
    """It has ended with an exception or a value that cannot be shared. Each watcher runs the query itself."""


class _SharedRun:
    """A run that other watchers wait for. They read its `result` once `over` is done."""

    def __init__(self, backend: ClusterBackend) -> None:
        self.result: SharedResult | _NoAnswer = _NoAnswer.UNFINISHED
        self.over = submit(async_client(backend.client), partial(asyncio.sleep, timeout_of(backend.client)))
        """A future that is done when the other watchers should stop waiting.

        It is a sleep of `timeout_s` on the client's event loop, and the end of the run cancels it. A cancelled future
        is done too, so this one future stands both for the end of the run and for the timeout of a run that is stuck.
        """


class _OwnRun(NamedTuple):
    """Tells a watcher that it has to make this run itself."""

    run: _SharedRun


class _SharedQuery:
    """The watchers of equal queries."""

    def __init__(self, backend: ClusterBackend, identity: Hashable) -> None:
        self.backend, self.identity = backend, identity
        self.watchers: set[QueryWatcher] = set()
        self.latest: SharedResult | None = None
        """The last answer that was published. It may be outdated by now."""
        self._run: _SharedRun | None = None
        """The last shared run. It may be over by now."""
        # Real threads share the lock, so it must not be gevent's patched one.
        self._lock = original("_thread", "RLock")()

    def find_or_begin(self, not_before: int) -> SharedResult | _SharedRun | _OwnRun:
        """Return the latest answer if that still holds, or else the run that is under way, or else a new run.

        not_before: The caller takes no answer from a run that began before this tick.
        """
        with self._lock:
            # Another thread may end the run meanwhile. It publishes the answer before it ends `over`, so by reading the
            # two in the opposite order, we see either that the run is going on or its answer.
            running = self._run if self._run and not self._run.over.done() else None
            latest = self.latest
            if latest and latest.began > not_before and not latest.changed().done():
                return latest
            if running:
                return running
            self._run = _SharedRun(self.backend)
            return _OwnRun(self._run)

    def publish(self, answer: SharedResult) -> None:
        """Keep an answer for the watchers that come later, and begin to watch it, so that we know whether it holds."""
        answer.is_shared = True
        answer.holders.add(self)
        answer.changed()
        self._replace(answer)

    def leave(self, watcher: QueryWatcher) -> None:
        """Remove a watcher. After the last one, release the latest answer and forget this query."""
        self.watchers.discard(watcher)
        if not self.watchers:
            self._replace(None)
            _shared.pop(self.identity, None)

    def _replace(self, answer: SharedResult | None) -> None:
        earlier, self.latest = self.latest, answer
        if earlier:
            earlier.release(self)


_shared: Final[WeakValueDictionary[Hashable, _SharedQuery]] = WeakValueDictionary()
"""The shared queries by their identity. It is weak, so that watchers which are never closed leave nothing behind."""


class QueryWatcher(ABC):
    """Gets the answers for one loop, which calls `next_answer` and `until_changed` alternately.

    The logic is written once, as coroutines. The two subclasses decide whether those suspend a task or block a thread.

    identify: returns the query's `identity_of`, as its arguments and the context variables are now.
    """

    def __init__(self, backend: Backend, query: Callable[[Transaction], Any], identify: Callable[[], Hashable]) -> None:
        self._backend, self._query, self._identify = backend, query, identify
        self._answer: SharedResult | None = None
        self._shared: _SharedQuery | None = None
        self._not_before = 0
        """The watcher takes another's answer only if its run began after this tick."""

    def refuse_earlier_runs(self) -> None:
        """Take no answer from a run that has begun by now, for example because that run may miss the loop's write."""
        self._not_before = _tick()

    async def until_changed(self) -> None:
        """Wait until the last answer may be outdated. In a forked child, this returns at once."""
        if self._answer and self._answer.pid == os.getpid():
            await self._wait(_own_future(self._answer.changed()))

    async def next_answer(self) -> SharedResult:
        """Return the answer of a run that began after the last answer. Only the first answer fails in an outage."""
        answer = None
        while answer is None:
            try:
                answer = await self._try_once()
            except ClientError as error:
                # We do not wait for the cluster before the first answer, because the address may be wrong.
                if self._answer is None or not self._backend.is_open or not is_transient(error):
                    raise
                await self._sleep(RETRY_S)
        self._not_before = answer.ended
        self._hold(answer)
        return answer

    def close(self) -> None:
        """Release the last answer and leave the shared query, at the end of the loop."""
        self._hold(None)
        self._leave()

    async def _try_once(self) -> SharedResult | None:
        """Take a shared answer, wait for one, or make a run.

        Returns None if we have waited for another watcher's run in vain, so that the caller has to try again. That run
        has then met an outage, been interrupted or timed out, or it began too early for this watcher.

        `current_guard` raises LeaseLost in a singleton or a job that has lost its lock or its claim. A watcher that
        takes another's answer makes no call, which would otherwise check that.
        """
        current_guard()
        shared = self._join()
        # There is nobody to share with, or this is the first answer. That must be as fresh as a plain query's, whereas
        # a shared answer may be outdated by a change of which the client has yet to hear.
        if shared is None or len(shared.watchers) == 1 or self._answer is None:
            return await self._run_alone()
        found = shared.find_or_begin(self._not_before)
        if isinstance(found, SharedResult):
            return found
        if isinstance(found, _OwnRun):
            return await self._run_for(shared, found.run)
        await self._wait(_own_future(found.over))
        current_guard()
        result = found.result
        if isinstance(result, SharedResult):
            return result if result.began > self._not_before else None
        if result is _NoAnswer.PRIVATE:
            return await self._run_alone()
        if result is _NoAnswer.OUTAGE:
            await self._sleep(RETRY_S)
        return None

    async def _run_alone(self) -> SharedResult:
        began = _tick()
        return SharedResult(self._backend, await self._run(), began)

    async def _run_for(self, shared: _SharedQuery, run: _SharedRun) -> SharedResult:
        """Make the run that other watchers wait for, and leave them its answer if that can be shared."""
        try:
            answer = await self._run_alone()
            # If the program has changed an argument meanwhile, the answer may be to another query than the others'.
            if self._identity() == shared.identity and can_be_copied(answer.outcome.value):
                shared.publish(answer)
                run.result = answer
            else:
                run.result = _NoAnswer.PRIVATE
            return answer
        except Exception as error:
            run.result = _NoAnswer.OUTAGE if is_transient(error) else _NoAnswer.PRIVATE
            raise
        finally:
            run.over.cancel()

    def _join(self) -> _SharedQuery | None:
        """Join the watchers of equal queries, and return their group, or None if this query cannot be shared.

        This is repeated for each answer, because the program may have changed an argument or a context variable.
        """
        identity = self._identity()
        if self._shared is None or self._shared.identity != identity:
            self._leave()
            self.refuse_earlier_runs()
            if identity is not None and isinstance(self._backend, ClusterBackend):
                self._shared = _shared.setdefault(identity, _SharedQuery(self._backend, identity))
                self._shared.watchers.add(self)
        return self._shared

    def _identity(self) -> Hashable:
        """What watchers must have in common in order to share runs, or None if this one shares with no other.

        It has the process id, because a forked child must not wait for a run in a thread of its parent.
        """
        query = self._identify() if self._backend.is_open else None
        return None if query is None else (query, os.getpid(), self._home())

    def _leave(self) -> None:
        shared, self._shared = self._shared, None
        if shared:
            shared.leave(self)

    def _hold(self, answer: SharedResult | None) -> None:
        """Make this the watcher's last answer, and let go of the one before it."""
        earlier, self._answer = self._answer, answer
        if answer:
            answer.holders.add(self)
        if earlier:
            earlier.release(self)

    @abstractmethod
    def _home(self) -> object:
        """Return the watcher's event loop, or None for a thread.

        A task never waits for a run in another event loop, because that event loop may be blocked.
        """

    @abstractmethod
    async def _run(self) -> CallOutcome[Any]: ...

    @abstractmethod
    async def _wait(self, future: Future[None]) -> None: ...

    @abstractmethod
    async def _sleep(self, seconds: float) -> None: ...


class TaskWatcher(QueryWatcher):
    """The watcher of an `async for`."""

    def _home(self) -> object:
        return asyncio.get_running_loop() if isinstance(self._backend, ClusterBackend) else None

    async def _run(self) -> CallOutcome[Any]:
        return await self._backend.run_async(self._query)

    async def _wait(self, future: Future[None]) -> None:
        await asyncio.wrap_future(future)

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class ThreadWatcher(QueryWatcher):
    """The watcher of a `for`. Its coroutines block instead of suspending, so they run without an event loop."""

    def close(self) -> None:
        """Close the watcher, and let idle client threads end: uWSGI's master must have none when it forks."""
        super().close()
        rest_loops()

    def _home(self) -> object:
        return None

    async def _run(self) -> CallOutcome[Any]:
        return self._backend.run(self._query)

    async def _wait(self, future: Future[None]) -> None:
        wait_while_held(future)  # This raises LeaseLost as soon as the running singleton or job loses its hold.

    async def _sleep(self, seconds: float) -> None:
        sleep_in_process(seconds)


def _own_future(shared: Future[None]) -> Future[None]:
    """Return a future for one watcher, which ends when `shared` does.

    A cancelled task cancels the future that it awaits, and that must not end the other watchers' waits. If `shared` is
    cancelled, as `_SharedRun.over` is at the end of its run, the new future ends normally.
    """
    own: Future[None] = make_future()

    def end(_: object) -> None:
        if own.set_running_or_notify_cancel():  # This is False if the watcher has cancelled its wait.
            error = None if shared.cancelled() else shared.exception()
            if error is None:
                own.set_result(None)
            else:
                own.set_exception(copy(error))

    shared.add_done_callback(end)
    return own
