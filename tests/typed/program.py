"""What mypy and pyright see in a program. `make lint` runs both, and each reports an `ignore` that it does not need."""

# pyright: strict, reportUnnecessaryTypeIgnoreComment=true

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import assert_type

from quorate import (
    Counter,
    Counters,
    Index,
    Queue,
    Replicated,
    SyncClient,
    Table,
    change_rows,
    command,
    consume,
    query,
    run_command,
    run_query,
    schedule,
    transaction,
)


@dataclass
class User:
    """A row."""

    email: str
    plan: str


class Site(Replicated, name="site"):
    """Its tables keep their types, with and without indexes."""

    users: Table[int, User] = Table(unique=["email"], index=["plan", ("plan", "email")])
    visits: Table[tuple[str, int], str]
    outbox: Queue[User]

    @query
    def right(self) -> list[str]:
        """Keys and rows have their types."""
        assert_type(self.users.by("email"), Index[int, User])
        assert_type(self.users.by("plan", "email").range(prefix=("pro",)), Iterator[tuple[int, User]])
        assert_type(self.users.by("email").duplicates(), Iterator[list[int]])
        assert_type(self.visits.range(("ann",), ("bob", 1)), Iterator[tuple[tuple[str, int], str]])
        assert_type(self.users.by("plan").find("pro", offset=20), Iterator[tuple[int, User]])
        return [user.email for _, user in self.users.by("plan").find("pro")]

    @query
    def user(self, number: int) -> User | None:
        """A result that is a union."""
        return self.users.get(number)

    @command
    def wrong(self, number: int) -> None:
        """Each line is an error."""
        self.users[number] = "ann"  # type: ignore[assignment]
        self.users.set("1", User("", ""), ttl_s=1)  # type: ignore[arg-type]
        self.users.range("1")  # type: ignore[arg-type]
        for _, user in self.users.by("email").find("ann"):
            user.emial = ""  # type: ignore[attr-defined]

    @command
    def welcome(self, user: User) -> None:
        """A handler."""
        self.outbox.append(user, delay_s=1)


def handlers(client: SyncClient) -> None:
    """A handler takes the queue's items."""
    site = Site.on(client)

    async def send(_user: User) -> None: ...

    consume(site.outbox, send)
    consume(site.outbox, site.welcome)
    consume(site.outbox, send, concurrency=4, stop_s=None)
    consume(site.outbox, send, concurrency="4")  # type: ignore[call-overload]
    consume(site.outbox, site.wrong)  # type: ignore[arg-type]


def schedules(site: Site) -> None:
    """A function gets the due time, returns the queue's item, and needs a name."""

    def user_of(due: datetime) -> User:
        return User(due.isoformat(), "pro")

    schedule(site.outbox, User("ann", "pro"), cron="@daily")
    schedule(site.outbox, user_of, cron="@daily", name="users", former_item=User("ann", "pro"))
    schedule(site.outbox, lambda due: User(due.isoformat(), "pro"), cron="@daily", name="users")
    schedule(site.outbox, user_of, cron="@daily")  # type: ignore[misc]
    schedule(site.outbox, datetime.isoformat, cron="@daily", name="users")  # type: ignore[misc]
    schedule(site.outbox, user_of, cron="@daily", name="users", former_item="ann")  # type: ignore[misc]


async def functions(site: Site) -> None:
    """A function's state, arguments and result have their types."""

    def remove(site: Site, number: int) -> User:
        return site.users.pop(number)

    assert_type(run_query(site, lambda site: site.users[5]), User)
    assert_type(await run_query.aio(site, lambda site: site.right()), list[str])
    assert_type(run_command(site, remove, 5), User)
    assert_type(await run_command.aio(site, remove, number=5), User)
    with transaction(site) as state:
        assert_type(state, Site)
    run_command(site, remove, "5")  # type: ignore[arg-type]


async def stale_answers(site: Site) -> None:
    """An answer that may be None keeps its type."""
    assert_type(site.user.stale(5).answer, User | None)
    assert_type((await site.user.stale_aio(5)).answer, User | None)


class Account(Replicated, name="account"):
    """Counters have typed keys, and their totals are ints."""

    balance: Counter
    calls: Counters[str] = Counters(ttl_s=60)
    costs: Counters[tuple[datetime, str]]

    @command
    def right(self, key: str, hour: datetime) -> int:
        """A counter compares with numbers and with other counters."""
        assert_type(self.calls[key], Counter)
        assert_type(self.balance >= 0.5 and self.calls[key] < self.balance, bool)
        assert_type(self.costs.range(prefix=(hour,)), Iterator[tuple[tuple[datetime, str], int]])
        assert_type(list(self.calls), list[str])
        self.costs[hour, key].add(2)
        del self.calls[key]
        return sum(total for _, total in self.calls.range())

    @command
    def wrong(self) -> None:
        """Neither is a dict or an int."""
        self.calls[5].add()  # type: ignore[index]
        self.calls["ann"] = 1  # type: ignore[index]
        self.calls["ann"].add(0.5)  # type: ignore[arg-type]
        print(self.balance - 1)  # type: ignore[operator]


def forget_calls(account: Account) -> None:
    """`change_rows` passes each counter's total."""

    def forget(account: Account, key: str, total: int) -> None:
        if not total:
            del account.calls[key]

    change_rows(account, Account.calls, forget, name=None)
