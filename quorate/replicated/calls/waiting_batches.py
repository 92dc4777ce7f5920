"""Keeps the calls for a contested row together while their batch waits for its turn.

A waiting batch lets later batches run. If those batches committed calls for the same row, the process would compete
with itself, and each call would need a turn of its own. So such calls are *parked* behind the waiting batch, and
return to the front of their batcher's queue when that batch ends.
"""

from __future__ import annotations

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
        """The rows that the batch waits for, in order. The list is empty once the batch holds up no more calls."""
        self.until = until
        """When the parked calls go on anyway, by the batcher's clock."""
        self.thread = threading.get_ident()
        """The thread that drives the batch. A call that this thread makes meanwhile must not wait for the batch."""
        self.parked: deque[MethodCall] = deque()
        self._queue = queue

    def park(self, call: MethodCall, calls: list[MethodCall]) -> None:
        """Take a call out of `calls`. Its old batch must then leave it alone, because another thread may run it."""
        # What the call has guessed and timed belongs to its old batch.
        call.history, call.batch_clock = RunHistory(), None
        # A consumer's call may bring the calls for further jobs, which its batch has unpacked into `followers`. Pack
        # them up again for its next batch.
        if call.followers:
            call.chained, call.followers = [(job.method, job.guard) for job in call.followers], ()  # type: ignore[misc]
        # This is a single step, so an interrupt can neither lose the call nor leave it in both places.
        self.parked.extend(map(calls.pop, [calls.index(call)]))
        if not self.rows:  # The batch has just ended in another thread.
            self._unpark()

    def wait_for(self, rows: list[Range]) -> None:
        """Set the contested rows. If they have changed, the parked calls return to the queue to be checked again."""
        if rows != self.rows or not rows:
            self.rows = rows
            self._unpark()

    def _unpark(self) -> None:
        """Move the parked calls to the front of the queue, in their order. The IndexError means that none is left."""
        with suppress(IndexError):
            self._queue.extendleft(iter(self.parked.pop, None))
