"""Keeps the calls for a contested row together while their batch waits for its reservation.

A batch that has lost a conflict reserves the contested rows, and waits until that reservation begins. Meanwhile its
batcher runs later batches. If those committed calls for the same rows, the process would compete with itself, and each
call would need a reservation of its own. So a later batch parks such a call behind the waiting batch. When that batch
ends, the batcher calls `wait_for([])`, and the parked calls return to the front of the batcher's queue.

Several threads use a `WaitingBatch` without a lock, and a signal's handler may raise between any two lines. So calls
move from one collection to another within a single `extend`, which runs no Python code and cannot be interrupted.
"""

import threading
from collections import deque
from contextlib import suppress

from quorate.replicated.calls.call import MethodCall
from quorate.replicated.transactions.speculation import RunHistory
from storage.kv.messages.commit_protocol import Range


class WaitingBatch:
    """A batch that waits for contested rows, and the calls that are parked behind it.

    queue: The batcher's queue, to which the parked calls return.
    """

    def __init__(self, queue: deque[MethodCall], until: float) -> None:
        self.rows: list[Range] = []
        """The sorted ranges of keys that the batch waits for. The list is empty once calls need not wait for it."""
        self.until = until
        """When the parked calls go on anyway, by the batcher's clock."""
        self.thread = threading.get_ident()
        """The thread that runs the batch. If it makes a call meanwhile, in a signal's handler, that call must not wait
        for the batch, because the batch cannot go on until the handler returns."""
        self.parked: deque[MethodCall] = deque()
        self._queue = queue

    def park(self, call: MethodCall, calls: list[MethodCall]) -> None:
        """Move a call here from `calls`, the list of the later batch that has found it to need a contested row.

        That batch must leave the call alone from now on, because another thread may run it.
        """
        # The guesses in `history`, and the clock of the batch's methods, hold only in the batch that the call leaves.
        call.history, call.batch_clock = RunHistory(), None
        # A consumer's call may bring the calls for further jobs, which its batch has unpacked into `followers`. Pack
        # them up again for its next batch.
        if call.followers:
            call.chained, call.followers = [(job.method, job.guard) for job in call.followers], ()  # type: ignore[misc]
        # This is `self.parked.append(calls.pop(index))` in a single step, so that an interrupt cannot lose the call.
        self.parked.extend(map(calls.pop, [calls.index(call)]))
        if not self.rows:  # The waiting batch has just ended in another thread, and may have missed this call.
            self._unpark()

    def wait_for(self, rows: list[Range]) -> None:
        """Set the contested rows, or end the wait with `[]`.

        If the rows have changed, the parked calls return to the queue, and their next batch may park them again.
        """
        if rows != self.rows or not rows:
            self.rows = rows
            self._unpark()

    def _unpark(self) -> None:
        """Move the parked calls to the front of the queue, in their order."""
        # `iter` pops from the right until IndexError says that no call is left. It never meets its sentinel None.
        with suppress(IndexError):
            self._queue.extendleft(iter(self.parked.pop, None))
