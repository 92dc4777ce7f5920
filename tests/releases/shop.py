"""A replicated class with every kind of field. An earlier release fills it (make.py), and this one goes on with it."""

from dataclasses import dataclass
from datetime import date

from quorate import Counter, Queue, Replicated, Table, command, query


@dataclass
class Order:
    """A record with a collection in it."""

    items: list[str]
    is_paid: bool = False


class Shop(Replicated, name="shop"):
    """Takes orders."""

    latest: str = ""
    orders: Table[tuple[str, date], Order]
    sold: Counter
    outbox: Queue[str]

    @command
    def order(self, who: str, *items: str) -> None:
        """Change each field."""
        self.latest = who
        self.orders[who, date(2030, 1, 2)] = Order(list(items))
        self.sold.add(len(items))
        self.outbox.append(who)

    @query
    def content(self) -> dict[str, object]:
        """Each field, as JSON would have it."""
        orders = [[who, str(day), order.items, order.is_paid] for (who, day), order in self.orders.items()]
        return {"latest": self.latest, "orders": orders, "sold": self.sold.value, "outbox": list(self.outbox)}
