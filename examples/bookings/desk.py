"""The state of the booking service, and the rules for changing it."""

from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import UUID, uuid4

from quorate import Counter, Queue, Replicated, Table, command, query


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


class Desk(Replicated, name="bookings"):
    """The bookings by show and seat, and copies of those that wait for their mail."""

    seats: Table[tuple[int, str], Booking]
    outbox: Queue[Booking]
    unsent: Counter

    @command
    def book(self, show: int, seat: str, email: str) -> Booking:
        """Book a seat.  A guest who asks again gets the same booking, so a request is safe to repeat."""
        booking = self.seats.get((show, seat))
        if booking is None:
            booking = self.seats[show, seat] = Booking(uuid4(), show, seat, email, datetime.now(UTC))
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
        return {"booked": len(self.seats), "unsent": self.unsent.value}

    @command
    def mark_sent(self, show: int, seat: str) -> None:
        """Note that a booking's mail has gone out, unless an earlier call has."""
        booking = self.seats[show, seat]
        if not booking.mailed:
            booking.mailed = True
            self.unsent.add(-1)
