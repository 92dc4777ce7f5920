"""The timers of waiting items by their queue, so that the backlog of one queue does not delay the others.

These timers are those of delayed items, and below level 5 also of claimed ones. At its deadline such an item moves to
its queue, but one step of the store moves only a few hundred. Suppose that 10,000 items of one queue fall due, and a
moment later one item of another queue. In the order of the deadlines, that one item would wait for many steps.
`round_robin` instead takes one item of each queue at a time.

These maps follow from the timers (timers.py). They are rebuilt on load, and are in neither snapshots nor digests.

A queue is named by the prefix of its waiting items, `replicated/CLASS/INSTANCE/~queue/FIELD/`. Each waiting item has a
timer and an entry here, which have the same three parts in different orders:

    timer   DEADLINE  QUEUE  REST_OF_KEY
    entry   QUEUE  DEADLINE  REST_OF_KEY
"""

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final

from storage.kv.messages.layout import WAITING_KEY
from storage.kv.state.sorted_map import SortedMap

DEADLINE_BYTES: Final = 8
"""A timer is a deadline in so many big-endian bytes, followed by its key."""
END: Final = b"\xff"
"""Above every timer."""
_CHANGED_MAX: Final = 256
"""The most queues in `_changed`, which bounds the work of `_put_back`."""


class QueueTimers:
    """The timers of each queue, and the order in which the queues fall due."""

    def __init__(self) -> None:
        self._by_queue = SortedMap()
        """The entry of each timer. The entries of one queue lie together, in the order of their deadlines."""
        self._firsts = SortedMap()
        """The first timer of each queue that is not in `_changed`. So it has the queues in the order of falling due."""
        self._changed: set[bytes] = set()
        """The queues that are missing from `_firsts`, because their timers have changed. `_put_back` returns them, so
        that a queue's first timer is looked up once for many changes."""

    def add(self, timer: bytes) -> None:
        """Add the timer of a waiting item."""
        self._by_queue.put(self._begin_change(timer), b"")

    def remove(self, timer: bytes) -> None:
        """Remove the timer of a waiting item."""
        self._by_queue.delete(self._begin_change(timer))

    def _begin_change(self, timer: bytes) -> bytes:
        """Take the timer's queue out of `_firsts`, and return the timer's key in `_by_queue`."""
        queue = _queue_of(timer)
        if queue not in self._changed:
            if len(self._changed) >= _CHANGED_MAX:
                self._put_back()
            self._changed.add(queue)
            # This runs before the change, so it finds the timer that `_firsts` has, if the queue has any.
            for first in islice(self._timers_of(queue, END), 1):
                self._firsts.delete(first)
        return _entry_of(queue, timer)

    def _put_back(self) -> None:
        """Look up the first timer of each changed queue, and put it into `_firsts` again."""
        while self._changed:
            for first in islice(self._timers_of(self._changed.pop(), END), 1):
                self._firsts.put(first, b"")

    def load(self, timers: SortedMap) -> None:
        """Add all these timers. There must be none yet."""
        queues: set[bytes] = set()
        for timer, _ in timers.pairs(b"", END):
            queue = _queue_of(timer)
            self._by_queue.put(_entry_of(queue, timer), b"")
            if queue not in queues:
                queues.add(queue)
                self._firsts.put(timer, b"")

    def round_robin(self, end: bytes, most: int) -> Iterator[bytes]:
        """The timers below `end`, one of each queue in turn. At most `most` queues take part: those due first.

        end: a deadline in the form in which a timer begins with it.
        """
        self._put_back()
        firsts = [timer for timer, _ in islice(self._firsts.pairs(b"", end), most)]
        yield from firsts
        # That was the first round. Each queue now gets an iterator of its other timers, and drops out at their end.
        queues = deque(islice(self._timers_of(_queue_of(first), end), 1, None) for first in firsts)
        while queues:
            queue = queues.popleft()
            if timer := next(queue, None):
                yield timer
                queues.append(queue)

    def memory(self) -> int:
        """About how many bytes these timers take once they are packed."""
        return self._by_queue.memory() + self._firsts.memory()

    def copy(self) -> QueueTimers:
        """The same timers, in maps that share their segments with these."""
        made = QueueTimers()
        made._by_queue, made._firsts = self._by_queue.copy(), self._firsts.copy()
        made._changed = self._changed.copy()
        return made

    def _timers_of(self, queue: bytes, end: bytes) -> Iterator[bytes]:
        """The timers of a queue below `end`, in the order of their deadlines."""
        rest_at = len(queue) + DEADLINE_BYTES
        for entry, _ in self._by_queue.pairs(queue, queue + end):
            yield entry[len(queue) : rest_at] + queue + entry[rest_at:]


def _queue_of(timer: bytes) -> bytes:
    """The prefix that all waiting items of the timer's queue have."""
    found = WAITING_KEY.match(timer, DEADLINE_BYTES)
    assert found is not None
    return timer[DEADLINE_BYTES : found.end(2)]


def _entry_of(queue: bytes, timer: bytes) -> bytes:
    """The key of a timer in `_by_queue`. `_timers_of` turns it into the timer again."""
    return queue + timer[:DEADLINE_BYTES] + timer[DEADLINE_BYTES + len(queue) :]
