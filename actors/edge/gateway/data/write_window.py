"""Lets only a few large writes into the log at a time.  This is a pure core, which requests.py drives.

All writes share one log, so a small one waits for all bytes that are ahead of it.  Two megabytes on their way keep the
servers nearly as busy as twenty, and hold others up far less.  So the rest of a bulk load waits here.

The window limits the bytes of large writes that are on their way.

1. Small writes go past the window, unless an earlier write of their connection waits.
2. The queue with the fewest bytes on their way goes next.  So clients share the window by bytes, not by requests.
3. A write stops counting after `hold_s`, even without an answer.  Otherwise a lost write would block the window until
   its deadline.  This also lets more bytes in when links or disks are slow, which they need to stay busy.

A write is *on its way* from when `take` returns it until `end` is called for its answer. It waits in its client's queue
(`_queue_of`), while its order only matters within its connection (`_connection_of`). These differ because all
connections of one limited key file are one client. A sender with a `routing_id` has come by Quorate's own port.
"""

from collections import Counter
from collections.abc import Hashable, Iterator
from typing import TYPE_CHECKING, Final

from actors.edge.gateway.admission.fair_queue import FairQueue
from storage.envelope import SESSION
from transport.protocol import numbers_of

if TYPE_CHECKING:
    from actors.edge.gateway.admission.calls import ClientCall

SMALL_WRITE_BYTES: Final = 16 << 10


class WriteWindow:
    """Lets writes go while fewer than `bytes_max` bytes are on their way.

    The size of the next write is not considered, so even one that is larger than the window gets through.
    """

    def __init__(self, bytes_max: int, hold_s: float) -> None:
        self._bytes_max = bytes_max
        self._hold_s = hold_s
        self.queues: FairQueue[Hashable, ClientCall] = FairQueue()
        """The writes that wait, by client."""
        self._waiting_of: Counter[Hashable] = Counter()
        """How many writes wait, by connection."""
        self._sent_at: dict[ClientCall, float] = {}
        """The large writes on their way, and when each was sent."""
        self._bytes = 0
        """The size of those writes.  `_bytes_of` has it for each queue."""
        self._bytes_of: Counter[Hashable] = Counter()

    def is_behind(self, call: ClientCall) -> bool:
        """Whether an earlier write of its connection waits."""
        return _connection_of(call) in self._waiting_of

    def is_waiting(self, call: ClientCall) -> bool:
        """Whether the write is queued."""
        return self.queues.holds(_queue_of(call), call)

    def add(self, call: ClientCall) -> None:
        """Let a write wait until `take` returns it."""
        self.queues.add(_queue_of(call), call)
        if connection := _connection_of(call):
            self._waiting_of[connection] += 1

    def take(self, now: float) -> Iterator[ClientCall]:
        """Take the writes that the window has room for."""
        for call in [call for call, sent_at in self._sent_at.items() if now - sent_at >= self._hold_s]:
            self.end(call)
        while self.queues and self._bytes < self._bytes_max:
            client = min(self.queues, key=self._bytes_of.__getitem__)
            call = self.queues.take(client)
            self._stop_waiting(call)
            if call.size > SMALL_WRITE_BYTES:
                self._sent_at[call] = now
                self._bytes += call.size
                self._bytes_of[client] += call.size
            yield call

    def end(self, call: ClientCall) -> None:
        """Take back a write's room, or its request for room."""
        if self.is_waiting(call):
            self.queues.remove(_queue_of(call), call)
            self._stop_waiting(call)
        elif self._sent_at.pop(call, None) is not None:
            self._bytes -= call.size
            _lower(self._bytes_of, _queue_of(call), call.size)

    def _stop_waiting(self, call: ClientCall) -> None:
        if connection := _connection_of(call):
            _lower(self._waiting_of, connection, 1)


def _connection_of(call: ClientCall) -> bytes | str | None:
    """The connection whose order a write must keep.  None for HTTP, which keeps no order.

    The program that embeds the server counts as one connection, and so does a session of etcd's API.  A session keeps
    only so many results, and frees them in order.  If later writes overtook an earlier one, their results could fill
    the session, and the earlier write would find no room.
    """
    sender, command = call.sender, call.commands[0]
    if sender.routing_id:
        return sender.routing_id
    # The first byte of a command says whether it belongs to a session.
    if command[:1] == SESSION:
        return numbers_of(memoryview(command)[1:]).session
    return sender.actor if call.is_ordered else None


def _queue_of(call: ClientCall) -> Hashable:
    """The key of a write's queue.

    All HTTP clients look like one sender here.  So their writes are queued by size, with a queue for each power of two,
    and a bulk load of large values does not hold up a client with smaller ones.
    """
    if call.sender.routing_id:
        return call.sender.client
    return _connection_of(call) or (call.sender.client, call.size.bit_length())


def _lower(counts: Counter[Hashable], key: Hashable, amount: int) -> None:
    counts[key] -= amount
    if not counts[key]:
        del counts[key]
