"""`ThreadBatcher`: decides in which thread and in which batch a blocking call runs.

Handing a call to another thread costs time, but sharing a commit saves more once many threads call. So `settle` takes
the first of these ways that is open:

1. The call is direct if this host's server has a local socket, and sharing would not pay. It is then a batch of its own
   in its caller's thread, and needs no permit, so several such calls run at once. Sharing pays while the batcher has
   more than DIRECT_CALLS_MAX calls, or after a method's calls have collided.
2. If the permit is free (batchers.py), the caller takes it, and runs a batch of just its own call.
3. Otherwise the call joins the queue, and its caller sleeps (`_wait`). Whoever next finds the permit free starts a
   thread as the driver, which runs the queued calls in batches until none is left (`_drive`).

For example, ten threads call at once on a host without a server. The first takes the permit, and the other nine queue.
When the first call is done, its thread starts a driver, which commits the nine together and wakes their callers.

An exception from a signal can skip any line here, also one that would wake a thread. So no lock protects the state, and
every sleep has a timeout. Under gevent, all that is said of threads holds for the greenlets of one hub.
"""

import _thread
import os
import threading
from contextlib import suppress
from time import monotonic, sleep
from typing import Any, ClassVar, Final

from quorate.internals import has_local_socket
from quorate.replicated.calls.batch import Batch
from quorate.replicated.calls.batchers import TICK_S, BaseBatcher, blame
from quorate.replicated.calls.call import CallOutcome, Handoff, MethodCall, WaitClock
from quorate.replicated.calls.fetcher import InstanceCache
from quorate.replicated.calls.links import LocalLink, blocking_link
from quorate.replicated.calls.obstacles import Obstacles
from quorate.replicated.calls.single_fetch import SingleFetchQuery
from quorate.sync_client import SyncClient, run_at_once
from transport.system.greenlets import stay_in_process, wait_in_process
from transport.system.threads import is_main_thread
from transport.util.interrupts import is_from_signal

DIRECT_CALLS_MAX: Final = 8
"""With more calls at once in a batcher, batches get more done."""
SHARING_S: Final = 0.25
"""For so long after a crowd or a conflict, calls queue although they could be direct."""
_RETURN_MAX_S: Final = 0.003
_SLEEP_MAX_S: Final = 10.0
"""The longest sleep of a waiting thread, and so the most that a skipped wake-up can cost it."""


class ThreadBatcher(BaseBatcher):
    """The batcher of threads, or of the greenlets of one hub.

    hub: gevent's event loop of those greenlets, or None for real threads.
    """

    BUSY_INSTANCES_MAX: ClassVar = DIRECT_CALLS_MAX
    """With more busy instances of a class, mixed batches get more done (mixed_batches.py)."""

    def __init__(self, scope: str, timeout_s: float, obstacles: Obstacles, hub: Any) -> None:
        super().__init__(scope, timeout_s, obstacles)
        self._hub, self._pid = hub, os.getpid()
        self._lone_caller = 0
        """The id of the thread that is driving a batch of just its own call, or 0."""
        self.open_calls: set[Any] = set()
        """The calls whose threads wait, direct or not.

        Each is a MethodCall. A batcher of queries also has the queries on a fast path here, and commands never share a
        batcher with those.
        """
        self._direct_caches: list[InstanceCache] = []
        """The unused caches of direct calls. Several such calls run at once, and each needs its own."""
        self._crowded_until = 0.0
        """Until when all calls queue, because more than DIRECT_CALLS_MAX have been open at once."""
        self._contested_until: dict[str, float] = {}
        """By the label of a method, until when its calls queue because they have collided."""

    def settle(self, client: SyncClient, call: MethodCall) -> None:
        """Block until the call has an ending."""
        try:
            self.open_calls.add(call)
            if not self._should_share(call) and self.may_be_direct(client):
                self._settle_direct(client, call)
            if call.ending is None:  # It was not direct, or has collided with another thread.
                self._share(client, call)
        finally:
            self.open_calls.discard(call)
        # The call has lost a commit, or has read a write of an earlier call in its batch. Either shows that calls
        # collide, so the method's next calls had better share a commit too.
        if call.was_rejected or (call.runs and call.transaction.saw_pending):
            self._contested_until[call.label] = monotonic() + SHARING_S

    def may_be_direct(self, client: SyncClient) -> bool:
        """Whether a call can do without the queue."""
        return has_local_socket(client)

    def _should_share(self, call: MethodCall) -> bool:
        """Whether a call should queue: there is a crowd, its method has lately collided, or it has chained calls."""
        # While there is a crowd, keep `_crowded_until` ahead. It is renewed only when half of its period has passed, so
        # that most calls skip this work.
        if len(self.open_calls) > DIRECT_CALLS_MAX and call.began >= self._crowded_until - SHARING_S / 2:
            self._crowded_until = call.began + SHARING_S
            # An interrupt may have left an ended call in `open_calls`, where it would count towards a crowd for ever.
            self.open_calls.difference_update([other for other in self.open_calls.copy() if other.is_over])
        is_contested = call.began < self._contested_until.get(call.label, 0.0)
        return is_contested or call.began < self._crowded_until or bool(call.chained)

    def _settle_direct(self, client: SyncClient, call: MethodCall) -> None:
        try:
            cache = self._direct_caches.pop()
        except IndexError:
            cache = InstanceCache(self.scope)
        calls = [call]
        should_share = None if call.is_query else self._collides_with_others
        Batch(LocalLink(client, calls), cache, calls).settle_direct(should_share)
        self._direct_caches.append(cache)  # After an exception it is not reused, because it may be half updated.

    def _collides_with_others(self, call: MethodCall) -> bool:
        """Whether a direct call should move to a shared batch, because it has lost or will lose to another thread.

        Such threads would otherwise get their reservations one by one, while a batch commits them together.
        """
        if len(self.open_calls) == 1:
            return False
        # The call will lose if it has read a key that another thread's commit, which is on its way, writes.
        read = call.transaction.read.keys()
        others = self.open_calls.copy()
        writes_in_flight = (other.transaction.writes.keys() for other in others if other.is_sent and not other.is_over)
        if not call.was_rejected and all(map(read.isdisjoint, writes_in_flight)):
            return False
        self._contested_until[call.label] = monotonic() + SHARING_S
        return True

    def _share(self, client: SyncClient, call: MethodCall) -> None:
        """Run the call in this thread if the permit is free, and otherwise queue it."""
        caller = threading.get_ident()
        if self._lone_caller == caller:
            # This thread is already driving, so a signal's handler has interrupted that call to make this one. Waiting
            # for the permit would be in vain, so let it expire.
            self.permit_end = 0.0
        if self.waiting_batches:
            self.expire_waiting_batches(caller)
        cache = self.take_permit()
        if cache is None:
            self._wait(client, call)
            return
        is_intact = False
        try:
            self._lone_caller = caller
            calls = [call]
            run_at_once(self.new_batch(client, blocking_link(client, calls), cache, calls).settle())
            is_intact = True
        finally:
            if self._lone_caller == caller:
                self._lone_caller = 0
            self.step_back_in(cache)
            self.return_permit(cache, is_intact=is_intact)
            if self.queue:
                self.start_driver(client)
        # A batch removes a call from this list when it parks the call, which then still has no ending.
        if not calls:
            self._wait(client, call, is_parked=True)

    def _wait(self, client: SyncClient, call: MethodCall, *, is_parked: bool = False) -> None:
        """Sleep until a driver has ended the call. Start a driver whenever none is at work.

        The first thread in line wakes up every `TICK_S` to check the permit. The others sleep until their call's
        `review` is due, because a crowd that polls would keep the GIL from the driver. A review ends the call if its
        time is over, or takes it out of a batch that only holds it up.
        """
        # The lock serves as an alarm: this thread sleeps by trying to acquire it, and `wake` releases it. A thread that
        # is woken has the lock again, so the alarm is set for its next sleep.
        alarm = threading.Lock()
        alarm.acquire()
        call.wake = lambda: _release(alarm)
        try:
            if not is_parked:  # A parked call gets into the queue when its waiting batch releases it.
                self.queue.append(call)
            while call.ending is None:
                self.start_driver(client)
                # The main thread ticks too, because on Windows Ctrl-C reaches it only between two waits.
                must_tick = self._first() is call or is_main_thread()
                sleep_s = min(max(0.0 if must_tick else call.time_to_review, TICK_S), _SLEEP_MAX_S)
                # This is `alarm.acquire(blocking=True, timeout=sleep_s)`, but no greenlet wakes up in a forked child.
                was_woken = wait_in_process(alarm.acquire, True, sleep_s)
                if not was_woken:
                    call.review()
        finally:
            # After a timeout, a handoff or an interrupt, the call may still be in the queue.
            if not isinstance(call.ending, CallOutcome):
                with suppress(ValueError):  # A batch has taken it.
                    self.queue.remove(call)
                    self._wake_first()

    def _first(self) -> MethodCall | None:
        try:
            return self.queue[0]
        except IndexError:
            return None

    def _wake_first(self) -> None:
        """Wake the thread that has become the first in line, because it has to watch the permit from now on."""
        first = self._first()
        if first and first.wake:
            first.wake()

    def start_driver(self, client: SyncClient) -> None:
        """Start a thread that drives, if calls wait and the permit is free or has expired."""
        if self.waiting_batches:
            self.expire_waiting_batches()
        cache = self.take_permit() if self.queue else None
        if cache is None or self._pid != os.getpid():  # A forked child must not run the calls of its parent.
            return
        try:
            _thread.start_new_thread(self._drive, (client, cache))
        # No thread is to be had, as at exit. So each waiting call is handed back, to run in its caller's own thread.
        except RuntimeError as error:
            if is_from_signal(error):
                raise
            self.return_permit(cache, is_intact=False)
            with suppress(IndexError):
                while True:
                    self.queue.popleft().end(error=Handoff.ALONE)

    def _drive(self, client: SyncClient, cache: InstanceCache) -> None:
        """Run batches in a thread of the batcher's own, until no call waits or the permit has been taken over."""
        calls: list[MethodCall] = []
        try:
            while self.next_batch(cache, calls):
                stay_in_process(self._pid)  # A forked child inherits greenlets, and this stops the driver there.
                self._wake_first()
                # This clock shows each caller how long the batch's methods have run, so it can leave a slow batch.
                clock = WaitClock()
                for call in calls:
                    call.batch_clock = clock
                run_at_once(self.new_batch(client, blocking_link(client, calls), cache, calls).settle())
                self.step_back_in(cache)
                self._let_callers_return(calls)
                calls = []
            self.return_permit(cache, is_intact=True)
            self.start_driver(client)  # A call may have arrived after the last look at the queue.
        except BaseException as error:
            # Nobody would see an exception of this thread, so pass it on, and let a new driver run the other calls.
            if self._hub and (is_from_signal(error) or not calls):
                # Under gevent, a signal's exception hits whichever greenlet is running, but is meant for the main one.
                # The hub passes it there, and also gets any exception for which there is no call.
                self._hub.loop.run_callback(self._hub.handle_system_error, type(error), error)
            elif calls:
                blame(calls, error)
            self.step_back_in(cache)
            self.requeue(calls)
            self.return_permit(cache, is_intact=False)
            self.start_driver(client)

    def _let_callers_return(self, calls: list[MethodCall]) -> None:
        """Yield to the threads whose calls have just ended, for at most half as long as those waited for the cluster.

        A thread that calls again at once then joins the next batch. Otherwise eight such threads would alternate in two
        groups, and need twice as many commits.
        """
        if self._hub or not calls:
            return
        deadline = monotonic() + min(calls[-1].cluster_s / 2, _RETURN_MAX_S)
        while not self.open_calls.isdisjoint(calls) and monotonic() < deadline:
            sleep(0)

    def is_crowded(self, now: float) -> bool:
        """Whether so many threads call that they had better share their fetches in a batch."""
        return len(self.open_calls) >= DIRECT_CALLS_MAX or now < self._crowded_until

    def run_fast(self, query: SingleFetchQuery) -> CallOutcome[Any] | None:
        """Run a query that needs no batch. It is in `open_calls` meanwhile, so that it counts towards a crowd."""
        try:
            self.open_calls.add(query)
            return query.run()
        finally:
            query.is_over = True
            self.open_calls.discard(query)


def _release(lock: threading.Lock) -> None:
    with suppress(RuntimeError):  # Another thread has just released it.
        lock.release()
