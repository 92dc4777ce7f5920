"""A replicated class with something of every kind, for the page to show."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from quorate import Counter, Queue, Replicated, SyncClient, Table, Topic, command, consume
from tests.support.waiting import DEADLINE_S

HOSTILE = "<img src=x onerror='window.taken=1'>"


@dataclass
class User:
    """A row."""

    name: str
    card: int


class Site(Replicated, name="site"):
    """Tables, a queue, a topic, a counter and a plain field."""

    title: str = ""
    visits: Counter
    users: Table[int, User]
    logins: Table[str, int] = Table(expiring=True)
    seats: Table[tuple[int, str], int]
    outbox: Queue[str]
    news: Topic[str] = Topic(keep_s=3600)

    @command
    def begin(self, title: str) -> None:
        """Store something in every field but the queue."""
        self.title = title
        self.news.publish("we are open")
        self.seats[-7, "a#b"] = 2**63 - 1
        self.logins.set("c0ffee", 1, ttl_s=3600)
        for number in range(120):
            self.visits.add(1)
            self.users[number] = User(f"user {number}", 2**63 - number)

    @command
    def rename(self, number: int, name: str) -> None:
        """Change a row."""
        self.users[number].name = name

    @command
    def send(self, *mails: str, delay_s: float = 0) -> None:
        """Append items."""
        for mail in mails:
            self.outbox.append(mail, delay_s=delay_s)


@contextmanager
def fill(address: str, key: Path | None = None, *, title: str = HOSTILE) -> Iterator[SyncClient]:
    """Two instances.  The queue of "main" has 3 ready items, 2 delayed, 1 claimed and 1 failed."""
    has_claimed, is_over = threading.Event(), threading.Event()

    def handle(mail: str) -> None:
        if mail == "to nobody":
            raise ValueError(HOSTILE)
        has_claimed.set()
        is_over.wait()

    with SyncClient(address, key=key) as client:
        site = Site.on(client, "main")
        site.begin(title)
        Site.on(client, HOSTILE).send("to cy")
        site.send("to nobody", "slow", "to ann", "to bob", HOSTILE)
        site.send("in an hour", "in an hour too", delay_s=3600)
        with consume(site.outbox, handle, attempts=1):
            try:
                assert has_claimed.wait(DEADLINE_S)
                yield client
            finally:
                is_over.set()
