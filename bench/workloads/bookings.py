"""A booking desk as a replicated class and as a state machine of bytes, and the calls that are timed on them."""

from __future__ import annotations

import asyncio
import tracemalloc
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import count
from random import randrange
from threading import Barrier
from time import monotonic
from typing import Final
from uuid import UUID, uuid4

import msgspec

from bench.reports.replicated import Run
from quorate import Client, Counter, Replicated, Table, command, query

TIMEOUT_S: Final = 60.0
_WARM_UP_CALLS: Final = 5
_TRACED_CALLS: Final = 20
_FILL_ROWS: Final = 1_000


@dataclass
class Booking:
    """The row of a seat."""

    id: UUID
    who: str
    at: datetime


def new_booking(who: str) -> Booking:
    """A booking that is made now."""
    return Booking(uuid4(), who, datetime.now(UTC))


class Desk(Replicated, name="desk"):
    """The class that is measured."""

    seats: Table[str, Booking]
    numbers: Table[int, int]
    sold: Counter

    @command
    def book(self, seat: str, who: str) -> Booking:
        """Take a free seat."""
        if seat in self.seats:
            raise ValueError(seat)
        self.seats[seat] = new_booking(who)
        return self.seats[seat]

    @command
    def add(self) -> None:
        """Add to the counter."""
        self.sold.add()

    @command
    def change(self, row: int) -> None:
        """Read a row and write it."""
        self.numbers[row] = self.numbers.get(row, 0) + 1

    @query
    def booking(self, seat: str) -> Booking:
        """Read one row."""
        return self.seats[seat]


class BytesDesk:
    """The same bookings as a `StateMachine`. A command is a seat, a space and the booking."""

    def __init__(self) -> None:
        self._seats: dict[bytes, bytes] = {}

    def apply(self, command: bytes) -> bytes:
        """Take a seat if it is free; returns its booking."""
        seat, _, booking = command.partition(b" ")
        return self._seats.setdefault(seat, booking)

    def read(self, query: bytes) -> bytes:
        """The booking of a seat."""
        return self._seats.get(query, b"")

    def snapshot(self) -> Iterable[bytes]:
        """The seats, a thousand in each chunk."""
        rows = list(self._seats.items())
        return (msgspec.msgpack.encode(rows[first : first + 1_000]) for first in range(0, len(rows), 1_000))

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace all seats."""
        self._seats = dict(row for chunk in chunks for row in msgspec.msgpack.decode(chunk))


@dataclass(frozen=True)
class Calls:
    """A load. kind: see `_call_of`. rows: the size of the table. seconds_min: the shortest run that tells enough."""

    kind: str
    processes: int = 1
    in_flight: int = 1
    rows: int = 0
    seconds_min: float = 0.0


async def fill(addresses: list[str], rows: int) -> None:
    """Give the table of numbers so many rows."""
    async with Client(*addresses, timeout_s=TIMEOUT_S) as client:
        for first in range(0, rows, _FILL_ROWS):
            keys = [f"replicated/desk/default/numbers/{row:020d}" for row in range(first, first + _FILL_ROWS)]
            await asyncio.gather(*(client.kv.put_many(dict.fromkeys(keys[part::8], b"0")) for part in range(8)))
        await Desk.on(client).change.aio(rows - 1)
        if not (found := await client.kv.get(keys[-1])) or found.value != b"1":
            raise RuntimeError("the keys that were filled are not the rows of the table")


def measure(addresses: list[str], load: Calls, seconds: float, start: Barrier) -> Run:
    """One process's share of a load. It begins when all processes have warmed up."""
    return asyncio.run(_measure(addresses, load, max(seconds, load.seconds_min), start))


async def _measure(addresses: list[str], load: Calls, seconds: float, start: Barrier) -> Run:
    async with Client(*addresses, timeout_s=TIMEOUT_S) as client:
        call = await _call_of(client, load)
        peak_bytes = await _peak_bytes(call) if load.rows else 0
        for _ in range(_WARM_UP_CALLS):
            await call()
        await asyncio.to_thread(start.wait, TIMEOUT_S)
        began, latencies = monotonic(), list[float]()

        async def repeat() -> None:
            while (now := monotonic()) < began + seconds:
                await call()
                latencies.append(monotonic() - now)

        await asyncio.gather(*(repeat() for _ in range(load.in_flight)))
        return Run(len(latencies) / (monotonic() - began), max(latencies), peak_bytes)


async def _call_of(client: Client, load: Calls) -> Callable[[], Awaitable[object]]:
    desk, own = Desk.on(client), randrange(1, 1 << 48)
    seats = (f"{own:x}-{number}" for number in count())
    seat, encode = next(seats), msgspec.json.encode
    value = encode(new_booking("ann"))
    if load.kind != "bytes":
        await desk.book.aio(seat, "ann")
        await client.kv.put(seat, value)
    calls: dict[str, Callable[[], Awaitable[object]]] = {
        "book": lambda: desk.book.aio(next(seats), "ann"),
        "put": lambda: client.kv.put(next(seats), value),
        "bytes": lambda: client.propose(b"%b %b" % (next(seats).encode(), encode(new_booking("ann")))),
        "counter": desk.add.aio,
        "own row": lambda: desk.change.aio(own),
        "same row": lambda: desk.change.aio(0),
        "any row": lambda: desk.change.aio(randrange(load.rows)),
        "stale": lambda: desk.booking.stale_aio(seat),
        "get": lambda: client.kv.get(seat),
    }
    return calls[load.kind]


async def _peak_bytes(call: Callable[[], Awaitable[object]]) -> int:
    tracemalloc.start()
    try:
        for _ in range(_TRACED_CALLS):
            await call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
