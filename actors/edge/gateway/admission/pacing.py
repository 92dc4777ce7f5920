"""Gives each client a share of the event loop for decoding its large requests.

A request within all limits may still take milliseconds to decode, and a client can send hundreds at once.  So the time
is measured, and the client's next large request waits for three times as long.  This does not slow ordinary requests
down, because carrying them out takes longer than that wait.

For example, a request that took 10 ms is charged 40 ms from its start, because SHARE_PERCENT is 25. `DecodeThrottle`
keeps these accounts, and lets a task wait in `decode`. The gateway actor cannot wait in a handler, so it queues its
work in `ThrottledWork`.
"""

import asyncio
from collections.abc import Callable, Hashable
from typing import Final
from weakref import WeakValueDictionary

from attrs import frozen

from actors.edge.gateway.admission.budget import Slots
from actors.edge.gateway.admission.fair_queue import FairQueue

UNPACED_BYTES_MAX: Final = 512
"""Callers need not throttle a request up to this size."""
SHARE_PERCENT: Final = 25
_SKIP_QUEUE_BYTES: Final = 4 << 10
"""A request up to this size may skip its client's queue while the client is within its share.  Otherwise a steady
stream of ordinary puts would keep joining the queue, and it would never become empty."""
_YIELDS_BETWEEN: Final = 4
"""How often a queued request lets the event loop run before it is decoded.  The wait alone is not enough, because
carrying out the previous request may fill it, and another client's put needs a dozen passes of the loop."""
_BURST_S: Final = 0.01
"""A client may be this far behind with its charges before it has to wait.  A pass of `resume` also ends after this
time."""
_CHARGE_MAX_S: Final = 0.5
"""The most time that one request is charged.  A longer one means that the whole process was paused."""
_CLIENTS_KEPT: Final = 4_096
"""Beyond so many accounts, the client that has been quiet longest is forgotten."""


class DecodeThrottle:
    """Measures each client's time spent on decoding, and delays a client that is over its share."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._paid_at: dict[Hashable, float] = {}
        """The time at which each client's charges run out.  Each new charge moves it further into the future."""
        self._queues: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()
        """For each client whose tasks wait in `decode`, the lock at which they queue.  It disappears with the last of
        them."""

    def wait_s(self, client: Hashable) -> float:
        """The time until the client may decode again."""
        paid_at = self._paid_at.get(client)
        return 0.0 if paid_at is None else max(0.0, paid_at - _BURST_S - self.clock())

    def is_due(self, client: Hashable, size: int) -> bool:
        """Whether a request of this size may be decoded at once."""
        return not self.wait_s(client) and (size <= _SKIP_QUEUE_BYTES or client not in self._queues)

    def run[T](self, client: Hashable, work: Callable[[], T]) -> T:
        """Do the work now, and charge the client for it, also if it raises."""
        began = self.clock()
        try:
            return work()
        finally:
            self.charge(client, self.clock() - began)

    def charge(self, client: Hashable, took_s: float) -> None:
        """Charge the client for work that has just ended."""
        began, charge_s = self.clock() - took_s, min(took_s * 100 / SHARE_PERCENT, _CHARGE_MAX_S)
        # `pop` moves the client to the end of the dict, so the first one is the client that has been quiet longest.
        self._paid_at[client] = max(self._paid_at.pop(client, began), began) + charge_s
        if len(self._paid_at) > _CLIENTS_KEPT:
            del self._paid_at[next(iter(self._paid_at))]

    async def decode[T](self, client: Hashable, decode: Callable[[bytes], T], body: bytes) -> T:
        """Decode a body, after a wait if the client is over its share."""
        if self.is_due(client, len(body)):
            return self.run(client, lambda: decode(body))
        async with self._queues.setdefault(client, asyncio.Lock()):
            await asyncio.sleep(self.wait_s(client))
            for _ in range(_YIELDS_BETWEEN):
                await asyncio.sleep(0)
            return self.run(client, lambda: decode(body))


@frozen(eq=False)
class _Work:
    client: Hashable
    run: Callable[[], None]
    size: int


class ThrottledWork:
    """Holds throttled work for an actor, whose handlers cannot wait.  Each connection's work is done in order.

    One client can have several connections, if they use the same limited key file.  They share that client's time and
    its room in the queues, and are served round-robin.

    bytes_max: the limit on the size of all waiting work.  Clients with little waiting work may exceed it slightly.
    """

    def __init__(self, throttle: DecodeThrottle, bytes_max: int) -> None:
        self._throttle = throttle
        self._bytes_max = bytes_max
        self._room = Slots()
        """The bytes of each client's waiting work."""
        self.queues: FairQueue[Hashable, _Work] = FairQueue()
        """The waiting work, by connection."""

    def add(self, client: Hashable, connection: Hashable, work: Callable[[], None], size: int) -> bool:
        """Do the work, now or later.  False if it would have to wait, and there is no room."""
        size += UNPACED_BYTES_MAX  # an empty request takes memory too
        if connection not in self.queues and client not in self._room and not self._throttle.wait_s(client):
            self._throttle.run(client, work)
        elif self._room.take(client, self._bytes_max, size):
            self.queues.add(connection, _Work(client, work, size))
        else:
            return False
        return True

    def wait_s(self) -> float:
        """The time until `resume` has work to do.  Call it only while some work waits."""
        return min(map(self._throttle.wait_s, {self.queues.first(key).client for key in self.queues}))

    def resume(self, *, everything: bool = False) -> None:
        """Do the work of clients that have waited long enough.  everything: do all work, because the server stops."""
        resting: set[Hashable] = set()

        def is_due(work: _Work) -> bool:
            # A client that has to wait is skipped for the rest of this pass, even if its wait ends meanwhile.
            # Otherwise its later connections could overtake the one that was skipped.
            if not everything and work.client not in resting and self._throttle.wait_s(work.client):
                resting.add(work.client)
            return work.client not in resting

        # Four busy clients, with a quarter of the time each, would always have work that is due.  So a pass has a
        # limit.
        ends_at = self._throttle.clock() + _BURST_S
        for work in self.queues.take_ready(is_due):
            self._room.release(work.client, work.size)
            self._throttle.run(work.client, work.run)
            if not everything and self._throttle.clock() > ends_at:
                return
