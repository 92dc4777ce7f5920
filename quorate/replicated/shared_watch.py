"""Lets the loops that watch equal queries share their runs.

A *loop* here is a program's `for count in desk.count.watch()` or its `async for` (query_watch.py), and no event loop. A
*run* executes the query once, and gives an *answer*: the query's value, with a record of what it has read.

If a thousand visitors watch `desk.count`, one change should cost one run, and not a thousand. So each loop has a
`QueryWatcher`, and the watchers of equal queries meet in a `_SharedQuery`. A watcher's first answer comes from a run of
its own. After a change, the first watcher that wakes runs the query in its own thread or task, and the others wait for
that run or take its answer later.

- A watcher takes only the answer of a run that began after its own last answer and its own last write. So a loop never
  goes back in time, and sees what it has written.
- A run ends before its loop gets the answer, so a slow loop holds up no other.
- If the run is interrupted or outlasts `timeout_s`, another watcher begins one.
- An exception is not shared, nor a value that cannot be copied. Each watcher then runs the query itself.

Two queries are equal if they have the same client, instance, method, arguments and context variables, and run in the
same singleton or job, if any (`identity_of`). Tasks share runs only within one event loop, and threads with threads.

Threads may race here, since only the choice of who makes a run has a lock. The worst outcome is one more run.
"""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import Future
from contextvars import copy_context
from copy import copy
from datetime import date, timedelta, tzinfo
from datetime import time as time_of_day
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import count
from typing import Any, Final
from uuid import UUID
from weakref import WeakValueDictionary

from quorate.internals import async_client, timeout_of
from quorate.replicated.backends import Backend, ClusterBackend
from quorate.replicated.calls.call import CallOutcome
from quorate.replicated.calls.client_loop import make_future, submit
from quorate.replicated.calls.fence import FENCE, current_guard, wait_while_held
from quorate.replicated.encoding.values import SCALARS, field_names
from quorate.replicated.transactions.transaction import Transaction
from quorate.watch import is_transient
from transport.client.entered_loop import rest_loops
from transport.client.errors import ClientError
from transport.system.greenlets import original, sleep_in_process

RETRY_S: Final = 0.1
"""How long a watcher pauses after a run has met an outage."""

_IMMUTABLE: Final = (date, time_of_day, timedelta, tzinfo, Decimal, UUID)
_UNREAD_VARIABLES: Final = ("quorate", "current_context")
"""The prefixes of the names of Quorate's and OpenTelemetry's context variables. No answer depends on those, but their
values differ between visitors, and would keep all queries apart."""

_tick: Final = count(1).__next__
"""Returns the next *tick*, a number that orders the runs and the writes of this process.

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
        """The ticks at which the run began and ended."""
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


class _SharedRun:
    """A run that other watchers wait for. Once `over` is done, at most one of the other three fields is set.

    None of them is set if the run was interrupted, or is still going after the client's `timeout_s`.
    """

    def __init__(self, backend: ClusterBackend) -> None:
        self.answer: SharedResult | None = None
        self.has_met_outage = False
        """Whether the run has failed for lack of a cluster. The waiting watchers then pause, and share another run."""
        self.is_private = False
        """Whether the run has ended with an exception or a value that cannot be shared.

        Each watcher then runs alone.
        """
        self.over = submit(async_client(backend.client), partial(asyncio.sleep, timeout_of(backend.client)))
        """A future that is done when the other watchers should stop waiting.

        It is a sleep of `timeout_s` on the client's event loop, and the end of the run cancels it. A cancelled future
        is done too, so this one future stands both for the end of the run and for the timeout of a run that is stuck.
        """


class _SharedQuery:
    """The watchers of equal queries."""

    def __init__(self, backend: ClusterBackend, identity: Hashable) -> None:
        self.backend, self.identity = backend, identity
        self.watchers: set[QueryWatcher] = set()
        self.latest: SharedResult | None = None
        """The last answer that was published. It may be outdated by now."""
        self._run: _SharedRun | None = None
        """The last shared run. It may be over by now."""
        # `original` gives a lock for real threads, even if gevent has patched the module.
        self._lock = original("_thread", "RLock")()

    def find(self, not_before: int) -> tuple[SharedResult | _SharedRun, bool]:
        """Find the next answer for a watcher, which takes none from a run that began before the tick `not_before`.

        - (answer, False): the latest answer is recent enough, and nothing that it has read has changed.
        - (run, False): another watcher is making this run, and the caller can wait for it.
        - (run, True): no run is under way, so the caller has to make this new one.
        """
        with self._lock:
            # Another thread may end the run meanwhile. It publishes the answer before it ends `over`, so by reading the
            # two in the opposite order, we see either that the run is going on or its answer.
            running = self._run if self._run and not self._run.over.done() else None
            latest = self.latest
            if latest and latest.began > not_before and not latest.changed().done():
                return latest, False
            self._run = running or _SharedRun(self.backend)
            return self._run, running is None

    def publish(self, answer: SharedResult) -> None:
        """Keep an answer for the watchers that come later, and begin to watch it, so that `find` knows if it holds."""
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
    """Gets the answers for one loop, which calls `next_answer` and `until_changed` in turns.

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
        found, is_own = shared.find(self._not_before)
        if isinstance(found, SharedResult):
            return found
        if is_own:
            return await self._run_for(shared, found)
        await self._wait(_own_future(found.over))
        current_guard()
        if found.has_met_outage:
            await self._sleep(RETRY_S)
        elif found.is_private:
            return await self._run_alone()
        if found.answer and found.answer.began > self._not_before:
            return found.answer
        return None

    async def _run_alone(self) -> SharedResult:
        began = _tick()
        return SharedResult(self._backend, await self._run(), began)

    async def _run_for(self, shared: _SharedQuery, run: _SharedRun) -> SharedResult:
        """Make the run that other watchers wait for, and leave them its answer if that can be shared."""
        try:
            answer = await self._run_alone()
            # If the program has changed an argument meanwhile, the answer may be to another query than the others'.
            if self._identity() == shared.identity and _can_be_copied(answer.outcome.value):
                shared.publish(answer)
                run.answer = answer
            else:
                run.is_private = True
            return answer
        except Exception as error:
            run.has_met_outage = is_transient(error)
            run.is_private = not run.has_met_outage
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


# --- which queries are equal ------------------------------------------------------------------------------------------


def identity_of(handle: Any, method: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Hashable:
    """Return all that a query's answer may depend on apart from the store, or None if its runs cannot be shared.

    handle: the object from `on`, whose `method` is watched.

    Arguments that are plain data count by their content. Any other argument counts by its identity, as does the value
    of a context variable unless it is a scalar. FENCE has the singleton or the job that is running, if any.
    """
    backend = handle._quorate_backend
    has_stand_ins = any(map(callable, vars(handle).values()))  # A test has replaced a method of this handle.
    if has_stand_ins or not isinstance(backend, ClusterBackend):
        return None
    try:
        arguments = _fingerprint((args, kwargs), _Same)
    except Exception:  # They contain themselves, or refuse to be taken apart.
        return None
    variables = frozenset(
        (variable, _fingerprint(value, _Same) if type(value) in SCALARS else _Same(value))
        for variable, value in copy_context().items()
        if not variable.name.startswith(_UNREAD_VARIABLES)
    )
    return backend.client, backend.prefix, type(handle), method, arguments, variables, FENCE.get()


class _Same:
    """Wraps an object so that it is compared and hashed by identity."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and self._value is other._value

    def __hash__(self) -> int:
        return id(self._value)


def _fingerprint(value: Any, other: Callable[[object], Hashable]) -> Hashable:
    """A hashable form of a value, which is equal only for data that a query cannot tell apart.

    So it differs for 1 and True, and for one moment in two time zones, although `==` finds those equal.

    Plain data is scalars, enums, classes, collections, records, and the types in _IMMUTABLE.

    other: gives the fingerprint of any other object, such as a client.
    """
    kind: Any = type(value)
    if kind in (float, bytearray):  # 0.0 equals -0.0, and a bytearray has no hash.
        return kind, repr(value)
    if kind in SCALARS:
        return kind, value
    if isinstance(value, Enum | type):
        return _Same(value)
    if kind in (list, tuple, set, frozenset):
        parts = value
    elif kind is dict:
        parts = value.items()
    elif isinstance(value, (*_IMMUTABLE, dict, list, tuple)) or field_names(kind) is not None:
        # This is a record, a subclass of a collection, or a value such as a date. `__reduce_ex__` gives all that `copy`
        # would rebuild it from, even state outside of its fields. We skip the first part, which is the function that
        # rebuilds it. The items of a list or a dict come as iterators.
        parts = [[*part] if isinstance(part, Iterator) else part for part in value.__reduce_ex__(4)[1:]]
    else:
        return other(value)
    return kind, tuple(_fingerprint(part, other) for part in parts)


def _can_be_copied(value: object) -> bool:
    """Whether a value is plain data throughout, so that each loop can get its own copy, and change that freely.

    We need no fingerprint here. We only use the walk of `_fingerprint` to collect the objects that are not plain data.
    """
    others: list[object] = []
    try:
        _fingerprint(value, others.append)
    except Exception:
        return False
    return not others
