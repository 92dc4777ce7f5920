"""A class with indexes, and a client without a network, for the tests of indexes."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Any

from quorate import Client, Refused, Replicated, Table, command, query
from storage.kv.store import KeyValueStore
from storage.levels import LEVEL


class Plan(Enum):
    """An enum of text."""

    PRO = "pro"
    FREE = "free"


class Rank(IntEnum):
    """An enum of numbers."""

    HIGH = 10
    LOW = -1


@dataclass
class User:
    """A row."""

    email: str | None
    plan: Plan = Plan.FREE
    age: int | None = None
    note: str = ""


class Runs(Replicated):
    """Its methods run any function."""

    @command
    def change(self, function: Callable[..., Any], *args: Any) -> Any:
        """As a command."""
        return function(self, *args)

    @query
    def ask(self, function: Callable[..., Any], *args: Any) -> Any:
        """As a query."""
        return function(self, *args)


class OldSite(Runs, name="site"):
    """Code that knows no index."""

    users: Table[int, User]


class Site(Runs, name="site"):
    """The same table, with indexes."""

    users: Table[int, User] = Table(unique=["email"], index=["plan", "age", ("plan", "age")])


class ExpiringSite(Site, name="site"):
    """The same table, for the calls that give its rows an expiry."""

    users: Table[int, User] = Table(expiring=True)


def put(site: Any, key: Any, row: Any) -> None:
    """Assign a row."""
    site.users[key] = row


def fill(site: Any, rows: dict[Any, Any]) -> None:
    """Assign many."""
    site.users.update(rows)


def found(site: Any, attributes: Any, value: Any) -> list[Any]:
    """The keys of the rows with a value."""
    return [key for key, _ in site.users.by(attributes).find(value)]


def ranged(site: Any, attributes: Any, options: dict[str, Any]) -> list[Any]:
    """The keys of the rows in a range."""
    return [key for key, _ in site.users.by(attributes).range(**options)]


def people(count: int) -> dict[int, User]:
    """Rows that all differ."""
    return {number: User(f"{number}@x", age=number) for number in range(count)}


class Local(Client):
    """A client without a network. Its store keeps only the kinds of index that `level` has."""

    def __init__(self, store: KeyValueStore | None = None, level: int = LEVEL, timeout_s: float = 30) -> None:
        super().__init__(timeout_s=timeout_s)
        self.store = KeyValueStore() if store is None else store
        self.store.at_cluster_level(LEVEL)
        keys = self.store.keyspace
        keys.indexes = keys.indexes.at_level(keys.stored_values, level)
        self.requests = self.commits = 0
        self.ms_per_request = 10
        self.may_write = True
        self.before_commit: Callable[[], Any] | None = None

    async def read(self, query: bytes, *, timeout_s: float | None = None) -> bytes:
        await self._pass_time()
        return self.store.read(query)

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> bytes:
        await self._pass_time()
        self.commits += 1
        if not self.may_write:
            raise Refused("this key only reads")
        rival, self.before_commit = self.before_commit, None
        if rival:
            await rival()
        return self.store.apply(command)

    async def _pass_time(self) -> None:
        await asyncio.sleep(0)
        self.requests += 1
        self.store.advance(self.store.time_ms + self.ms_per_request)


def site_of(row_type: Any, key_type: Any = int, **indexes: Any) -> Any:
    """A class whose table has these rows."""
    members = {"__annotations__": {"users": Table[key_type, row_type]}}
    return type("Made", (Runs,), members | ({"users": Table(**indexes)} if indexes else {}), name="site")


class Metered(Local):
    """Counts the bytes of its answers."""

    received = 0

    async def read(self, query, *, timeout_s=None):
        answer = await super().read(query)
        self.received += len(answer)
        return answer
