"""The loops that wait for a schedule's due times, and commit what its `Timetable` (timetable.py) has planned.

For a daily job at 03:00, a process that starts at noon goes through these steps:

1. It sends the timetable's `fetch`, whose first row is the schedule's state.
2. It passes the answer to `plan`. That returns None, and sets `idle` to the seconds from noon to 03:00.
3. It waits until `idle.stop`, and fetches again. Now `plan` returns a commit that appends the item.
4. It sends the commit, which fails if another process was first. Either way, it begins again with step 1.

`ClusterSchedule` does that with requests and sleeps. `MemorySchedule` is called by a test's store whenever its clock
moves.

A process may run several schedules for one item, such as one for weekdays and one for weekends. Those are *siblings*,
and the timetable has to know them, because it otherwise takes them for different releases of one schedule.
"""

import asyncio
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from threading import Lock
from typing import Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from quorate.client import Client
from quorate.errors import Compacted, HarmfulChange
from quorate.internals import awaits_founders
from quorate.memory_store import MemoryStore
from quorate.replicated.calls.client_loop import submit
from quorate.replicated.calls.links import decoded
from quorate.replicated.queues import QueueReference
from quorate.replicated.schema.readiness import until_schemas_checked
from quorate.replicated.workers.background import until_stop
from quorate.replicated.workers.schedule_clock import clock_of
from quorate.replicated.workers.timetable import SET_BACK_S, Timetable
from quorate.results import result_of
from quorate.watch import is_transient
from storage.kv.messages.commit_protocol import Commit, CommitConflict, Fetched
from storage.kv.messages.protocol import Changed, Changes, Watch, encode
from storage.kv.store import KeyValueStore
from transport.client.errors import ClientError, Unreachable
from transport.protocol import ForStore
from transport.telemetry.logs import logger, with_error_texts

_CLOCK_MAX_AGE_S: Final = 30.0
"""A waiting schedule asks for the cluster's time again after so long, because a machine may sleep, and clocks may be
set."""
_PAUSE_MIN_S: Final = 0.01
"""The shortest sleep, so that a schedule does not spin if it has woken just before the cluster's due time."""
_RETRY_S: Final = 1.0
_STOP_S: Final = 1.0
"""A stop waits so long for a commit that is under way."""

_log = logger("quorate.schedule", with_error_texts)


class Siblings:
    """The schedules that this process runs for one item, each with the event that stops it."""

    def __init__(self) -> None:
        self._started: WeakKeyDictionary[Timetable, asyncio.Event] = WeakKeyDictionary()

    @staticmethod
    def join(timetable: Timetable, stopping: asyncio.Event) -> Siblings:
        """Add a schedule to those of its item."""
        with _joining:
            siblings = _siblings.setdefault(timetable.last_run_keys[-1], Siblings())
        siblings._started[timetable] = stopping
        return siblings

    def plan(self, timetable: Timetable, fetched: Fetched, now_s: int) -> Commit | None:
        """Call `timetable.plan` with the other cron expressions that this process is running for the same item."""
        running = (other for other, stopping in self._started.copy().items() if not stopping.is_set())
        # A name stands for one schedule, so another one with that name is a different release of it.
        crons = (other.cron for other in running if not other.name or other.name != timetable.name)
        return timetable.plan(fetched, now_s, [cron for cron in crons if cron.text != timetable.cron.text])


_siblings: Final[WeakValueDictionary[str, Siblings]] = WeakValueDictionary()
"""The siblings by the key of the last run that they share. Schedules with names share that of their former item."""
_joining: Final = Lock()


class ClusterSchedule:
    """A schedule from its start to its stop, on the client's loop."""

    def __init__(self, client: Client, queue: QueueReference, timetable: Timetable, siblings: Siblings) -> None:
        self._client, self._queue, self._timetable, self._siblings = client, queue, timetable, siblings
        self._clock = clock_of(client)
        self._is_idle = asyncio.Event()
        """Is clear until `_catch_up` has first ended, and whenever it runs again. A stop waits briefly for it."""
        self._revision = 0
        """The latest revision that is known to be before the next due time, or 0 until the first `_catch_up` is done.

        `_recall` searches the history from there.
        """

    async def serve(self, stopping: asyncio.Event) -> None:
        """Run until `stopping` is set."""
        async with asyncio.TaskGroup() as group:
            following = group.create_task(self._follow())
            await until_stop(stopping)
            with suppress(TimeoutError):
                async with asyncio.timeout(_STOP_S):
                    await self._is_idle.wait()
            following.cancel()

    async def _follow(self) -> None:
        """Append what is due, and wait for the next time, again and again. Errors only delay that."""
        last_error: type[ClientError] | None = None
        # Closing a client of `hosted` may not cancel this task, because those clients share a loop. So we check.
        while self._queue.backend.is_open:
            try:
                # A release whose classes do not fit the stored data must leave the schedule to the old release. These
                # two lines wait for the check of the queue's class, and then for those of the client's other classes.
                await self._queue.backend.schema.wait_for_check_async()
                await until_schemas_checked(self._client)
                await self._catch_up()
                last_error = None
                await self._wait()
            except HarmfulChange:  # The class does not fit, and the check has logged why.
                await asyncio.sleep(_RETRY_S)
            except ClientError as error:
                # Log each kind of error once, with all errors of an outage as one kind. `awaits_founders` is true while
                # a new cluster is still forming, which is no reason for a warning.
                kind = Unreachable if is_transient(error) else type(error)
                if kind is not last_error and self._client.is_open and not awaits_founders(self._client, error):
                    last_error = kind
                    label = self._timetable.label
                    _log.warning("a request from %s failed, and the schedule keeps trying: %s", label, error)
                await asyncio.sleep(_RETRY_S)

    async def _wait(self) -> None:
        """Wait until the next time is probably due, or until the clock is set back."""
        idle = self._timetable.idle
        while True:
            now_s = await self._clock.read(_CLOCK_MAX_AGE_S)
            is_set_back, is_due = now_s < idle.start - SET_BACK_S, now_s >= idle.stop
            if is_set_back or is_due:
                return
            self._revision = self._clock.revision
            left_s = self._clock.seconds_until(idle.stop)
            await asyncio.sleep(min(max(left_s, _PAUSE_MIN_S), _CLOCK_MAX_AGE_S))
            if left_s <= _CLOCK_MAX_AGE_S:  # It has slept until the due time.
                return

    async def _recall(self) -> None:
        """Find out from the history whether another process has already dealt with this due time.

        This is for a state that has vanished. Another process may have appended the item a moment ago, and that job may
        have deleted the instance, with the state. Without the state's last value, we would append the item again.
        """
        for key in self._timetable.state_keys:
            answer = await self._client.read(ForStore(encode(Watch(key, is_prefix=False, after=self._revision))))
            with suppress(Compacted):  # The history no longer goes back so far.
                for change in result_of(answer, Changes).changes:
                    self._timetable.recall(change.value)

    async def _catch_up(self) -> None:
        """Commit until the schedule's keys are up to date, whether this process or another one wins."""
        client, timetable = self._client, self._timetable
        self._is_idle.clear()
        try:
            while True:
                fetched = decoded(await client.read(ForStore(encode(timetable.fetch))), Fetched)
                if self._revision and timetable.lacks_state(fetched):
                    await self._recall()
                # Read the time after the fetch, or a newer state would look as if the clock had been set back.
                now_s = int(await self._clock.read())
                commit = self._siblings.plan(timetable, fetched, now_s)
                if commit is None:
                    self._revision = fetched.revision
                    _log_failure(timetable)
                    return
                result = await client.propose(ForStore(encode(commit)))
                answer = decoded(result, Changed | CommitConflict)
                if isinstance(answer, CommitConflict):
                    await asyncio.sleep(answer.wait_ms / 1000)  # Normally another process has won, so fetch again.
                elif commit.appends:
                    # This may be the class's first write. Its shape then has to be stored, as after a command, so that
                    # the next release can be compared with it.
                    self._queue.backend.schema.begin_due_work(commit.writes)
                else:
                    _log_skipped(timetable)
        finally:
            self._is_idle.set()


class MemorySchedule:
    """A schedule that a store in memory calls as its clock moves, so that a test never races with a task."""

    def __init__(self, memory: MemoryStore, timetable: Timetable, siblings: Siblings) -> None:
        self._memory, self._timetable, self._siblings = memory, timetable, siblings

    def start(self, client: Client, stopping: asyncio.Event) -> Future[None]:
        """Append what is due now, and have the store call again. The future is done once the schedule has stopped."""
        ended = submit(client, partial(self._serve, stopping))
        with self._memory.access() as store:
            self._catch_up(store)
            self._memory.schedules.append(self._catch_up)
        ended.add_done_callback(lambda _: self._memory.schedules.remove(self._catch_up))
        return ended

    async def _serve(self, stopping: asyncio.Event) -> None:
        """Wait for the stop.

        If the store's clock is the real one, nothing else moves it, so also wake at each due time.
        """
        while self._memory.is_in_real_time and not stopping.is_set():
            with self._memory.access() as store:
                left_ms = self._catch_up(store) - store.wall_ms
            with suppress(TimeoutError):
                async with asyncio.timeout(left_ms / 1000):
                    await stopping.wait()
        await stopping.wait()

    def _catch_up(self, store: KeyValueStore) -> int:
        """Append what is due by the store's clock, and return the next due time in milliseconds."""
        timetable, now_s = self._timetable, store.wall_ms // 1000
        while now_s not in timetable.idle:
            fetched = decoded(store.read(encode(timetable.fetch)), Fetched)
            commit = self._siblings.plan(timetable, fetched, now_s)
            if commit:
                result_of(store.apply(encode(commit)), Changed)
                _log_skipped(timetable)
            else:
                _log_failure(timetable)
        return timetable.idle.stop * 1000


def _log_skipped(timetable: Timetable) -> None:
    """Log the due time that the planned commit has skipped, if any.

    Call this only after that commit has succeeded, so that only one process reports each skipped time.
    """
    if timetable.skipped:
        _log.warning("%s skips %s", timetable.label, timetable.skipped)


def _log_failure(timetable: Timetable) -> None:
    if failure := timetable.failure:
        _log.error(
            "%s has appended nothing for %s, because its function has not returned an item for the queue. It tries "
            "again in %d s. Correct the function before the next due time, which replaces this one",
            timetable.label,
            failure.due.isoformat(" "),
            len(timetable.idle),
            exc_info=failure.error,
        )
