"""A store in memory and a real cluster give the same answers to the same random calls.

Real time is compared without luck. One commit sets all short expiries and delays, and a marker row with the same one.
Each call also tells whether it saw the marker. The cluster goes first, and once it has lost its marker, the test moves
the clock in memory. So a slow machine changes which calls come in time, and never what they must answer.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Any
from uuid import uuid4

import pytest

from quorate import Counter, Duplicate, Queue, Replicated, SyncClient, Table, command, consume, delete_instance, query
from quorate.testing import MemoryClient, Servers
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster

SHORT_S = 0.05
LONG_S = 86_400
READS = ("get", "length", "scan", "find", "between", "peek")
WRITES = ("put", "put", "last_long", "change", "remove", "append", "append", "append_late", "pop", "move", "resend")

Step = tuple[int, str, int, int]
"""Which of the two instances, the name of a method, a key and a number."""


@dataclass
class User:
    email: str
    plan: int


def user_of(number: int) -> User:
    """There are few values, so that rows meet in the indexes."""
    return User(f"{number % 11}@example.com", number % 3)


class Site(Replicated, name="site"):
    """The plain methods are steps."""

    twin: str = ""
    users: Table[int, User] = Table(unique=["email"], index=["plan"], expiring=True)
    marker: Table[str, None] = Table(expiring=True)
    jobs: Queue[int]
    done: Queue[int]
    writes: Counter

    @command
    def pair(self, twin: str) -> None:
        self.twin = twin

    @command
    def write(self, steps: list[Step], *, begins_wait: bool = False) -> tuple[bool, list[str]]:
        """Whether the marker is there, and the answers to the steps."""
        if begins_wait:
            self.marker.set("", None, ttl_s=SHORT_S)
        self.writes.add()
        return self._answers(steps)

    @query
    def read(self, steps: list[Step]) -> tuple[bool, list[str]]:
        return self._answers(steps)

    @command
    def handle(self, job: int) -> None:
        """Every third job fails, after it has written. The others stay noted in the other instance."""
        self._other().change_by("note", job)
        if job % 3 == 0:
            raise ValueError(job)

    @query
    def progress(self) -> tuple[int, int]:
        """How many jobs are ready, and how many have come to an end."""
        return len(self.jobs), self._other().read_by("count_done") + len(list(self.jobs.failed()))

    @query
    def everything(self) -> object:
        """Retries have random pauses, so failed items have no fixed order."""
        failed = sorted((one.item or 0, one.error, one.attempts) for one in self.jobs.failed())
        return dict(self.users), list(self.jobs), list(self.done), failed, self.writes.value

    @command
    def change_by(self, name: str, *arguments: object) -> Any:
        """The way to a plain method from another instance."""
        return getattr(self, name)(*arguments)

    @query
    def read_by(self, name: str, *arguments: object) -> Any:
        return getattr(self, name)(*arguments)

    def _other(self) -> Site:
        return Site.on(self, self.twin)

    def _answers(self, steps: list[Step]) -> tuple[bool, list[str]]:
        answers = []
        for which, name, key, number in steps:
            try:
                site = self._other() if which else self
                answers.append(repr((site.read_by if name in READS else site.change_by)(name, key, number)))
            except (LookupError, Duplicate) as error:
                answers.append(type(error).__name__)
        return "" in self.marker, answers

    def get(self, key: int, _: int) -> object:
        return self.users.get(key)

    def length(self, *_: int) -> object:
        return len(self.users), len(self.jobs)

    def scan(self, key: int, number: int) -> object:
        return list(self.users.range(key, reverse=number % 2 == 0, limit=3))

    def find(self, _: int, number: int) -> object:
        return list(self.users.by("email").find(user_of(number).email))

    def between(self, key: int, number: int) -> object:
        return list(self.users.by("plan").range(key % 3, 3, reverse=number % 2 == 0, limit=4))

    def peek(self, *_: int) -> object:
        return self.jobs.peek()

    def put(self, key: int, number: int) -> None:
        if key in self.users:
            self.users[key] = user_of(number)
        else:
            self.users.set(key, user_of(number), ttl_s=None)

    def last_long(self, key: int, number: int) -> None:
        self.users.set(key, user_of(number), ttl_s=LONG_S)

    def last_briefly(self, key: int, number: int) -> None:
        self.users.set(key, user_of(number), ttl_s=SHORT_S)

    def change(self, key: int, number: int) -> None:
        self.users[key].plan = number % 3

    def remove(self, key: int, _: int) -> None:
        del self.users[key]

    def move(self, key: int, _: int) -> None:
        self._other().change_by("take", key, self.users.pop(key))

    def take(self, key: int, user: User) -> None:
        self.users.set(key, user, ttl_s=None)

    def note(self, job: int) -> None:
        self.done.append(job)

    def count_done(self) -> int:
        return len(self.done)

    def append(self, _: int, number: int) -> None:
        self.jobs.append(number)

    def append_soon(self, _: int, number: int) -> None:
        self.jobs.append(number, delay_s=SHORT_S)

    def append_late(self, _: int, number: int) -> None:
        self.jobs.append(number, delay_s=LONG_S)

    def pop(self, *_: int) -> object:
        return self.jobs.popleft()

    def resend(self, *_: int) -> None:
        for one in sorted(self.jobs.failed(), key=lambda one: one.item or 0)[:1]:
            self.jobs.resend(one.id)


class Comparison:
    """Two instances on the cluster, and two in memory. clock: None for `in_memory()`, which has the real one."""

    def __init__(self, client: SyncClient, clock: MemoryClient | None, random: Random) -> None:
        self.clock, self.random = clock, random
        self.names = [uuid4().hex, uuid4().hex]
        home = clock or Site.in_memory()
        self.real, self.memory = ([Site.on(one, name) for name in self.names] for one in (client, home))
        self.is_waiting = False
        self.pair()

    def pair(self) -> None:
        for sites in self.real, self.memory:
            for site, twin in zip(sites, reversed(self.names), strict=True):
                site.pair(twin)

    def steps(self, names: tuple[str, ...], most: int = 5) -> list[Step]:
        draw = self.random.randrange
        return [(draw(2), self.random.choice(names), draw(8), draw(100)) for _ in range(1 + draw(most))]

    def call(self) -> None:
        """One command or query on both sides."""
        method = self.random.choice(["write", "write", "read"])
        steps = self.steps(READS if method == "read" else READS + WRITES)
        has_marker, answers = getattr(self.real[0], method)(steps)
        if self.is_waiting and not has_marker:
            self.follow()
        assert getattr(self.memory[0], method)(steps) == (has_marker, answers), steps

    def follow(self) -> None:
        """The short time has passed in the cluster, so let it pass in memory."""
        if self.clock:
            self.clock.advance(SHORT_S)
        else:
            wait_until("the marker in memory has expired", lambda: not self.memory[0].read([])[0])
        self.is_waiting = False

    def expire(self) -> None:
        """Set short expiries and a delay, and go on calling until they are over."""
        steps = self.steps(("last_briefly",)) + self.steps(("append_soon",), 1) + self.steps(READS + WRITES)
        assert self.real[0].write(steps, begins_wait=True) == self.memory[0].write(steps, begins_wait=True), steps
        self.is_waiting = True
        for _ in range(4 if self.clock else 0):
            self.call()
        wait_until("the marker has expired", lambda: not self.real[0].read([])[0])
        if self.is_waiting:
            self.follow()

    def work(self) -> None:
        """Work one queue off. Only the failing jobs are retried, so the others end in their order."""
        which = self.random.randrange(2)
        for site in self.real[which], self.memory[which]:
            goal = 0, sum(site.progress())
            with consume(site.jobs, site.handle, attempts=2, retry_s=0.001):
                if self.clock and site is self.memory[which]:
                    self.clock.drain(1)
                    assert site.progress() == goal
                else:
                    wait_until("all jobs have ended", lambda site=site, goal=goal: site.progress() == goal)  # type: ignore[misc]

    def delete(self) -> None:
        which = self.random.randrange(2)
        delete_instance(self.real[which])
        delete_instance(self.memory[which])
        self.pair()


@pytest.fixture(scope="module")
def client() -> Iterator[SyncClient]:
    """Of three servers."""
    with Servers(3) as servers, SyncClient(*servers.addresses, timeout_s=60) as client:
        yield client


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("rounds", [4, pytest.param(60, marks=pytest.mark.long)])
@pytest.mark.parametrize("has_clock", [True, False], ids=["MemoryClient", "in_memory"])
def test_memory_and_a_cluster_agree(client: SyncClient, seed: int, has_clock: bool, rounds: int) -> None:
    """Over tables, expiry, indexes, queues with consumers, and two instances."""
    with MemoryClient() as clock:
        both = Comparison(client, clock if has_clock else None, Random(seed))
        for number in range(1, rounds + 1):
            actions = [both.call] * 6 + [both.expire]
            actions += [both.work] * (number % 2) + [both.delete] * (number % 4 == 3)
            for action in actions:
                action()
                assert [site.everything() for site in both.memory] == [site.everything() for site in both.real]
