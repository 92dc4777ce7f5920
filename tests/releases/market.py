"""A replicated class with what 0.6.0 stores. That release fills it (make.py), and later ones go on with it."""

from dataclasses import dataclass
from decimal import Decimal

from quorate import Queue, Replicated, Table, command, query, schedule


@dataclass
class Offer:
    name: str
    price: Decimal
    rating: float
    tags: list[str]


class Market(Replicated, name="market"):
    """Has the indexes of level 6, a counter of keys, and the queue of a schedule."""

    offers: Table[int, Offer] = Table(
        unique=["name"], index=["price", "rating", ("tags", "price")], ignore_case=["name"]
    )
    reports: Queue[str]

    @command
    def offer(self, name: str, number: int) -> int:
        """Each index gets another order."""
        return self.offers.add(Offer(name, Decimal(50 - number) / 4, number % 7 / 2 - 1, ["all", f"t{number % 3}"]))

    @command
    def withdraw(self, key: int) -> None:
        del self.offers[key]

    @query
    def content(self) -> dict[str, list[object]]:
        """The offers in the order of each index, and the items that the schedule has appended."""
        found = {name: self.offers.by(name).range() for name in ("name", "price", "rating")}
        found["tagged"] = self.offers.by("tags", "price").range(prefix=("t1",))
        rows = {name: [[key, repr(offer)] for key, offer in pairs] for name, pairs in found.items()}
        return {**rows, "reports": list(self.reports)}


def reporting(market: Market) -> schedule:
    return schedule(market.reports, "sales", cron="* * * * * *", tz="Europe/Berlin")
