"""Version 2 of desk.py: a booking has a price, and the desk counts its revenue.

Copy this file over desk.py and restart the hosts one by one.  Then run it once as a program, to price older bookings.
"""

from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import UUID, uuid4

from quorate import Counter, Queue, Replicated, Table, command, hosted, query

BATCH = 100
FRONT_ROW_PRICE = 30
PRICE = 20


class SeatTakenError(Exception):
    """Another guest has the seat."""


@dataclass
class Booking:
    """One seat in one show."""

    id: UUID
    show: int
    seat: str
    email: str
    booked_at: datetime
    mailed: bool = False
    price: int | None = None  # None in the rows of version 1


class Desk(Replicated, name="bookings"):
    """The bookings by show and seat, and copies of those that wait for their mail."""

    seats: Table[tuple[int, str], Booking]
    outbox: Queue[Booking]
    unsent: Counter
    revenue: Counter

    @command
    def book(self, show: int, seat: str, email: str) -> Booking:
        """Book a seat.  A guest who asks again gets the same booking, so a request is safe to repeat."""
        booking = self.seats.get((show, seat))
        if booking is None:
            booking = self.seats[show, seat] = Booking(uuid4(), show, seat, email, datetime.now(UTC))
            self._charge(booking)
            self.outbox.append(booking)
            self.unsent.add()
        elif booking.email != email:
            raise SeatTakenError(f"Seat {seat} is taken.")
        return booking

    @query
    def taken(self, show: int) -> list[str]:
        """The booked seats of a show."""
        return [booking.seat for _, booking in self.seats.range(prefix=(show,))]

    @query
    def totals(self) -> dict[str, int]:
        """The figures of all shows."""
        return {"booked": len(self.seats), "unsent": self.unsent.value, "revenue": self.revenue.value}

    @command
    def mark_sent(self, show: int, seat: str) -> None:
        """Note that a booking's mail has gone out, unless an earlier call has."""
        booking = self.seats[show, seat]
        if not booking.mailed:
            booking.mailed = True
            self.unsent.add(-1)

    @command
    def migrate(self, after: tuple[int, str] | None) -> tuple[int, str] | None:
        """Price one batch of bookings.  Returns its last key, or None at the end."""
        rows = list(self.seats.range(after=after, limit=BATCH))
        for _, booking in rows:
            if booking.price is None:
                self._charge(booking)
        return rows[-1][0] if rows else None

    def _charge(self, booking: Booking) -> None:
        booking.price = FRONT_ROW_PRICE if booking.seat.startswith("A") else PRICE
        self.revenue.add(booking.price)


if __name__ == "__main__":
    with hosted() as client:
        desk, last = Desk.on(client), None
        while last := desk.migrate(last):
            pass
        print(desk.totals())
