"""One customer's budget, rate limit, usage and invoices. Each customer has an instance of `Account`."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from enum import StrEnum

from quorate import Counter, Counters, Replicated, Table, command, query

EVENT_TTL_S = 86_400


class Outcome(StrEnum):
    """What has become of a request."""

    CHARGED = "charged"
    UNKNOWN_KEY = "unknown key"
    NO_BUDGET = "no budget"
    TOO_MANY = "too many requests"


@dataclass
class Event:
    """A request that was charged."""

    at: datetime
    route: str
    cents: int


class Account(Replicated, name="account"):
    """All that a charge changes is a counter or a new row, so charges do not conflict with each other."""

    per_minute: int = 60
    """How many requests each of the customer's API keys may make in a minute."""
    open_from: datetime = datetime(2000, 1, 1, tzinfo=UTC)
    """The hours before this time have been invoiced."""
    balance: Counter
    windows: Counters[str] = Counters(ttl_s=60)
    """The requests of each API key in its present minute."""
    hourly: Counters[tuple[datetime, str]]
    """The cents for each hour and route."""
    events: Table[str, Event] = Table(expiring=True)
    invoices: Table[date, dict[str, int]]
    """The cents for each route, by the first day of the month."""

    @command
    def top_up(self, cents: int) -> None:
        """Add to the budget."""
        if cents < 0:
            raise ValueError(f"a top-up cannot be negative, but this one is {cents} cents")
        self.balance.add(cents)

    @command
    def set_limit(self, per_minute: int) -> None:
        """Change the rate limit."""
        self.per_minute = per_minute

    @command
    def charge(self, key_id: str, request_id: str, event: Event) -> Outcome:
        """Charge a request if the budget and the limit allow it. For a day, a repeated request costs nothing more."""
        if request_id in self.events:
            return Outcome.CHARGED
        # These comparisons conflict only with a call that changes their outcome. Reading `self.balance.value`, if only
        # to return it, would conflict with every other charge.
        if self.balance < event.cents:
            return Outcome.NO_BUDGET
        if self.windows[key_id] >= self.per_minute:
            return Outcome.TOO_MANY
        self.balance.add(-event.cents)
        self.windows[key_id].add()
        # A request from a host with a slow clock must not land in a month that has been invoiced.
        hour = max(event.at.astimezone(UTC).replace(minute=0, second=0, microsecond=0), self.open_from)
        self.hourly[hour, event.route].add(event.cents)
        self.events.set(request_id, event, ttl_s=EVENT_TTL_S)
        return Outcome.CHARGED

    @command
    def invoice_next_month(self, until: datetime) -> bool:
        """Invoice the oldest open month with any usage before `until`, which begins a month. Say if there was one."""
        if until <= self.open_from:
            return False
        oldest = next(self.hourly.range((self.open_from,), (until,), limit=1), None)
        if oldest is None:
            return False
        (hour, _), _ = oldest
        start = start_of_month(hour)
        end = start_of_month(start + timedelta(days=31))
        invoice: dict[str, int] = {}
        for (_, route), cents in self.hourly.range((start,), (end,)):
            invoice[route] = invoice.get(route, 0) + cents
        self.invoices[start.date()] = invoice
        self.open_from = end
        return True

    @query
    def budget(self) -> int:
        """The cents that are left. A query can read a counter without holding up any command."""
        return self.balance.value

    @query
    def usage(self, since: datetime) -> list[tuple[datetime, str, int]]:
        """Each hour and route from a time on, with its cents."""
        return [(hour, route, cents) for (hour, route), cents in self.hourly.range((since,))]

    @query
    def event(self, request_id: str) -> Event | None:
        """A request that was charged within the last day."""
        return self.events.get(request_id)

    @query
    def all_invoices(self) -> dict[date, dict[str, int]]:
        """The invoices, oldest first."""
        return dict(self.invoices)


def start_of_month(time: datetime) -> datetime:
    """The beginning of a time's month in UTC."""
    return time.astimezone(UTC).replace(day=1, hour=0, minute=0, second=0, microsecond=0)
