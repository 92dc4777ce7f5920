"""A shop as a replicated class, the calls that it gets, and the processes that make and check them.

bench/adapters/postgres_shop.py has the same shop in SQL.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from functools import cache
from itertools import accumulate
from random import choices, randrange, sample
from threading import Barrier
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol
from uuid import uuid4

from bench.harness.sample import SampleError
from quorate import Replicated, Table, command, query

ITEMS: Final = 10_000
STOCK: Final = 1_000
"""Of each item, at first."""
PAGE: Final = 100
TENANTS: Final = 300
"""Each has a shop of its own, which only takes bookings."""
ARTICLES: Final = 100_000
"""What the web application sells. There are so many that a worker has seldom seen the one that it is asked for."""
SHELF: Final = 20
"""The articles of one page."""
SINGLE_ROWS: Final = 9
"""A page of ten queries reads so many single articles, and one shelf."""
PARTS: Final = int(os.environ.get("ROWS_MAX", "1000000"))
"""The rows of the large table, which has an index by price."""
_PRIME: Final = 2_654_435_761
WATCHED: Final = range(ITEMS // 2, ITEMS)
"""The items that watches may read. A restock changes none of them."""
WARM_UP_S: Final = 0.1
PATIENCE_S: Final = 120.0


@dataclass
class Item:
    """A row of about 100 bytes. Only its stock changes."""

    name: str
    price: int
    stock: int


def new_item(table: str, key: int) -> Item:
    """A row as the shop begins with it."""
    return Item(f"item {key:07} " + "x" * 50, _part_price(key) if table == "parts" else price_of(key), STOCK)


def price_of(key: int) -> int:
    """No two items cost the same, so a price shows which row was read."""
    return key + 1


def _part_price(key: int) -> int:
    """Each price occurs once, and the rows of a page by price lie far apart."""
    return price_of(key * _PRIME % PARTS)


class Shop(Replicated, name="shop"):
    """Plain code, which does nothing to be fast."""

    items: Table[int, Item]
    articles: Table[int, Item]
    parts: Table[int, Item] = Table(index=["price"])
    seats: Table[str, str]
    orders: Table[str, int]

    @command
    def fill(self, table: str, start: int, stop: int) -> None:
        """Add the rows of a table from start to stop."""
        for key in range(start, stop):
            getattr(self, table)[key] = new_item(table, key)

    @command
    def book(self, seat: str, who: str) -> bool:
        """Take a seat, if it is free."""
        if seat in self.seats:
            return False
        self.seats[seat] = who
        return True

    @command
    def transfer(self, source: int, target: int) -> bool:
        """Move one piece of stock, if there is one."""
        if self.items[source].stock < 1:
            return False
        self.items[source].stock -= 1
        self.items[target].stock += 1
        return True

    @command
    def order(self, name: str, keys: list[int]) -> int:
        """Note what some items cost together."""
        total = self.orders[name] = sum(self.items[key].price for key in keys)
        return total

    @command
    def restock(self, key: int) -> bool:
        """Add one piece of stock."""
        self.items[key].stock += 1
        return True

    @command
    def buy(self, name: str, key: int) -> Item:
        """Take one piece of an article, and note the order."""
        article = self.articles[key]
        article.stock -= 1
        self.orders[name] = article.price
        return article

    @command
    def buy_part(self, name: str, key: int) -> Item:
        """Take one piece of a part, and note the order."""
        part = self.parts[key]
        part.stock -= 1
        self.orders[name] = part.price
        return part

    @query
    def part(self, key: int) -> Item:
        """One row."""
        return self.parts[key]

    @query
    def parts_from(self, price: int) -> list[Item]:
        """The parts from a price on."""
        return [part for _, part in self.parts.by("price").range(price, limit=SHELF)]

    @query
    def article(self, key: int) -> Item:
        """One row."""
        return self.articles[key]

    @query
    def shelf(self, start: int) -> list[Item]:
        """The articles from a key on."""
        return [article for _, article in self.articles.range(start, limit=SHELF)]

    @query
    def item(self, key: int) -> Item:
        """One row."""
        return self.items[key]

    @query
    def page(self, start: int) -> list[Item]:
        """The rows from a key on."""
        return [item for _, item in self.items.range(start, limit=PAGE)]

    @query
    def stock_of(self, one: int, other: int) -> int:
        """The stock of two items together."""
        return self.items[one].stock + self.items[other].stock

    @query
    def seats_taken(self) -> int:
        """The bookings of this shop."""
        return len(self.seats)

    @query
    def books(self) -> dict[str, int]:
        """Sums that every command changes: seats, the orders' totals, and the value of the stock that was added."""
        value = sum(item.price * (item.stock - STOCK) for item in self.items.values())
        seats = len(self.seats) + sum(Shop.on(self, str(tenant)).seats_taken() for tenant in range(TENANTS))
        return {"seats": seats, "orders": sum(self.orders.values()), "value": value}


class Call(NamedTuple):
    """answer: what it must return, with prices for items. books: what it adds to the shop's books."""

    method: str
    arguments: tuple[Any, ...]
    answer: object
    books: Mapping[str, int] = {}


def _transfer() -> Call:
    source, target = sample(range(ITEMS), 2)
    return Call("transfer", (source, target), True, {"value": price_of(target) - price_of(source)})


def _order(size: int) -> Call:
    keys = sample(range(ITEMS), size)
    total = sum(map(price_of, keys))
    return Call("order", (uuid4().hex, keys), total, {"orders": total})


def _restock(key: int) -> Call:
    return Call("restock", (key,), True, {"value": price_of(key)})


def _item(key: int) -> Call:
    return Call("item", (key,), price_of(key))


def _page(start: int) -> Call:
    return Call("page", (start,), [*range(price_of(start), price_of(start + PAGE))])


def _visit() -> Call:
    key, tenth = randrange(ARTICLES - SHELF), randrange(10)
    if tenth < 7:
        return Call("article", (key,), price_of(key))
    if tenth < 9:
        return Call("shelf", (key,), [*range(price_of(key), price_of(key + SHELF))])
    return Call("buy", (uuid4().hex, key), price_of(key), {"orders": price_of(key)})


@cache
def _zipf_weights() -> list[float]:
    return [*accumulate(1 / rank for rank in range(1, ARTICLES - SHELF + 1))]


def _zipf_keys(count: int) -> list[int]:
    """The second most popular article is read half as often as the first, and so on. The popular ones lie far apart."""
    ranks = choices(range(ARTICLES - SHELF), cum_weights=_zipf_weights(), k=count)
    return [rank * _PRIME % (ARTICLES - SHELF) for rank in ranks]


def _uniform_keys(count: int) -> list[int]:
    return choices(range(ARTICLES - SHELF), k=count)


def _ten_queries(keys_of: Callable[[int], list[int]]) -> Call:
    if randrange(10) == 0:
        (key,) = keys_of(1)
        return Call("buy", (uuid4().hex, key), price_of(key), {"orders": price_of(key)})
    start, *keys = keys_of(1 + SINGLE_ROWS)
    prices = [*map(price_of, keys), *range(price_of(start), price_of(start + SHELF))]
    return Call("front", (start, ",".join(map(str, keys))), prices)


def _part(key: int) -> Call:
    return Call("part", (key,), _part_price(key))


def _buy_part(key: int) -> Call:
    return Call("buy_part", (uuid4().hex, key), _part_price(key), {"orders": _part_price(key)})


def _parts_from(price: int) -> Call:
    return Call("parts_from", (price,), [*range(price, price + SHELF)])


PART_KINDS: Final[Mapping[str, Callable[[], Call]]] = {
    "part": lambda: _part(randrange(PARTS)),
    "purchase of a part": lambda: _buy_part(randrange(PARTS)),
    "parts by price": lambda: _parts_from(price_of(randrange(PARTS - SHELF))),
}
KINDS: Final[Mapping[str, Callable[[], Call]]] = {
    "booking": lambda: Call("book", (uuid4().hex, "ann"), True, {"seats": 1}),
    "tenant's booking": lambda: Call("book_for", (randrange(TENANTS), uuid4().hex, "ann"), True, {"seats": 1}),
    "transfer": _transfer,
    "order of 10": lambda: _order(10),
    "order of 50": lambda: _order(50),
    "page": lambda: _page(randrange(ITEMS - PAGE)),
    "query": lambda: _item(randrange(ITEMS)),
    "hot row": lambda: _restock(0),
    "restock": lambda: _restock(randrange(WATCHED.start)),
    "visit": _visit,
    "ten queries, Zipf's keys": lambda: _ten_queries(_zipf_keys),
    "ten queries, uniform keys": lambda: _ten_queries(_uniform_keys),
    **PART_KINDS,
}
"""What makes the next call of each kind."""


class Calls(NamedTuple):
    """A load on a shop. Each process calls from its thread, or from so many `tasks`, beside so many `watches`.

    web_hosts: if not 0, the tasks are visitors of a web application on so many hosts.
    reads_locally: whether that application uses bookmarks on Quorate, or reads from its host's standby on PostgreSQL.
    framework: that of the application, "Flask" or "FastAPI".
    """

    system: str
    kind: str
    processes: int = 1
    tasks: int = 0
    watches: int = 0
    web_hosts: int = 0
    reads_locally: bool = False
    framework: str = "Flask"


Caller = Callable[..., Any]
"""Takes a method's name and its arguments."""
AsyncCaller = Callable[..., Awaitable[Any]]


class Door(Protocol):
    """How a process reaches one system's shop. Connections end with the stack."""

    def connect(self, stack: ExitStack) -> Caller:
        """A caller that blocks."""

    async def connect_tasks(self, stack: AsyncExitStack, load: Calls) -> list[AsyncCaller]:
        """A caller for each task of a load."""


class Tally:
    """What one process has called. times_s leaves out the warm-up, and books does not."""

    def __init__(self) -> None:
        self.times_s: list[float] = []
        self.books = Counter[str]()
        self.began = self.ended = 0.0

    def begin(self) -> None:
        """End the warm-up."""
        self.times_s.clear()
        self.began = monotonic()

    def note(self, call: Call, answer: object, began: float) -> None:
        """Count a call that has just ended. Raises SampleError if its answer is wrong."""
        self.ended = monotonic()
        self.times_s.append(self.ended - began)
        if isinstance(answer, list):
            answer = [item.price for item in answer]
        elif isinstance(answer, Item):
            answer = answer.price
        if answer != call.answer:
            raise SampleError(f"{call.method}{call.arguments} returned {answer!r}, not {call.answer!r}")
        self.books.update(call.books)


def carry_out(door: Door, load: Calls, seconds: float, start: Barrier) -> Tally:
    """One process's share of a load. It connects and warms up, and then starts with the others."""
    try:
        if load.tasks:
            return asyncio.run(_from_tasks(door, load, seconds, start))
        return _from_thread(door, load, seconds, start)
    except BaseException:
        start.abort()
        raise


def _from_thread(door: Door, load: Calls, seconds: float, start: Barrier) -> Tally:
    tally, next_call = Tally(), KINDS[load.kind]

    def call_until(end: float) -> None:
        while True:
            call, began = next_call(), monotonic()
            tally.note(call, caller(call.method, *call.arguments), began)
            if tally.ended >= end:
                return

    with ExitStack() as stack:
        caller = door.connect(stack)
        call_until(monotonic() + WARM_UP_S)
        start.wait(PATIENCE_S)
        tally.begin()
        call_until(tally.began + seconds)
    return tally


async def _from_tasks(door: Door, load: Calls, seconds: float, start: Barrier) -> Tally:
    tally, next_call = Tally(), KINDS[load.kind]

    async def call_until(caller: AsyncCaller, end: float) -> None:
        while True:
            call, began = next_call(), monotonic()
            tally.note(call, await caller(call.method, *call.arguments), began)
            if tally.ended >= end:
                return

    async with AsyncExitStack() as stack:
        callers = await door.connect_tasks(stack, load)
        await asyncio.gather(*(call_until(caller, monotonic() + WARM_UP_S) for caller in callers))
        await asyncio.to_thread(start.wait, PATIENCE_S)
        tally.begin()
        await asyncio.gather(*(call_until(caller, tally.began + seconds) for caller in callers))
    return tally
