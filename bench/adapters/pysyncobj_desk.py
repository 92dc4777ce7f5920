"""The booking desk with PySyncObj's `@replicated`, set up to be as fast as it can.

The leader makes the calls itself, with callbacks, on the thread that ticks. Nothing is written to disk or compacted.
"""

from __future__ import annotations

from itertools import count
from threading import Barrier
from time import monotonic, time
from typing import Any
from uuid import uuid4

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated

from bench.adapters.pysyncobj_settings import CONFIGURATIONS
from bench.reports.replicated import Run
from bench.workloads.bookings import TIMEOUT_S

Booking = tuple[bytes, str, float]
"""Plain values, which pickle faster than a dataclass."""


class Desk(SyncObj):
    """One of three replicas."""

    def __init__(self, address: str, others: list[str], settings: dict[str, Any]) -> None:
        settings = {"autoTick": False, "connectionRetryTime": 0.1, "logCompactionMinEntries": 1 << 30, **settings}
        super().__init__(address, others, SyncObjConf(**settings))
        self.seats: dict[str, Booking] = {}
        self.is_open = True

    @replicated
    def book(self, seat: str, booking: Booking) -> Booking:
        """Take a seat if it is free."""
        return self.seats.setdefault(seat, booking)

    @replicated
    def close(self) -> None:
        """Tell all replicas that the run is over."""
        self.is_open = False


def serve(addresses: list[str], configuration: str, in_flight: int, seconds: float, start: Barrier) -> Run:
    """Be a replica for one run. The rate of a follower is 0."""
    address, chosen = addresses[start.wait(TIMEOUT_S)], CONFIGURATIONS[configuration]
    desk: Any = Desk(address, [other for other in addresses if other != address], chosen.settings)
    rate, deadline = 0.0, monotonic() + seconds + TIMEOUT_S
    try:
        # A replica that has closed goes on ticking, so that the others learn of it too.
        while monotonic() < deadline:
            desk.doTick(chosen.tick_s)
            if not desk.is_open:
                deadline = min(deadline, monotonic() + 0.25)
            elif not rate and desk._isLeader() and all(map(desk.isNodeConnected, desk.otherNodes)):
                rate = _book(desk, chosen.tick_s, in_flight, seconds)
                desk.close()
    finally:
        desk.destroy()
    return Run(rate)


def _book(desk: Any, tick_s: float, in_flight: int, seconds: float) -> float:
    seats, booked, end = count(), 0, monotonic() + seconds

    def call() -> None:
        desk.book(str(next(seats)), (uuid4().bytes, "ann", time()), callback=answered)

    def answered(_booking: Booking, reason: int) -> None:
        nonlocal booked
        if monotonic() < end:
            booked += reason == FAIL_REASON.SUCCESS
            call()

    for _ in range(in_flight):
        call()
    while monotonic() < end:
        desk.doTick(tick_s)
    return booked / seconds
