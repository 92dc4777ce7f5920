"""A service with indexes, rows that expire and a queue of jobs, and the processes that work the jobs off.

bench/adapters/postgres_jobs.py has the same queue in SQL.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from threading import Barrier
from time import monotonic, monotonic_ns, sleep
from typing import Final, NamedTuple, Protocol
from uuid import UUID, uuid4

from bench.workloads.shop import PATIENCE_S, WARM_UP_S
from quorate import Counter, Queue, Replicated, SyncClient, Table, command, consume, query

FILL_STEP: Final = 4_000
LONG_S: Final = 86_400
"""No row with this expiry ends during a run."""

Handled = list[tuple[int, float]]
"""Jobs, each with the `monotonic` time of its handler. All processes of a machine share that clock."""


@dataclass
class User:
    """A row of about 100 bytes."""

    email: str
    name: str


def new_user(key: int) -> User:
    """No two users have the same address, and the addresses are not in the order of the keys."""
    return User(f"{str(key)[::-1]}@example.com", f"user {key:07} " + "x" * 40)


class Service(Replicated, name="service"):
    """Plain code, which does nothing to be fast."""

    plain: Table[int, User]
    indexed: Table[int, User] = Table(index=["email"])
    unique: Table[int, User] = Table(unique=["email"])
    timed: Table[int, User] = Table(expiring=True)
    users: Table[int, User] = Table(index=["email"], expiring=True)
    numbered: Table[int, User]
    random: Table[UUID, User]
    jobs: Queue[int]
    done: Table[tuple[int, int], None]
    laps: Counter

    @command
    def write(self, table: str, key: int) -> None:
        """Add a row to a table."""
        if table == "timed":
            self.timed.set(key, new_user(key), ttl_s=LONG_S)
        else:
            getattr(self, table)[key] = new_user(key)

    @command
    def insert(self, table: str) -> None:
        """Add a row under a new key."""
        if table == "numbered":
            self.numbered.add(new_user(0))
        else:
            self.random[uuid4()] = new_user(0)

    @query
    def size(self, field: str) -> int:
        """The length of a table or of the queue."""
        return len(getattr(self, field))

    @query
    def by_key(self, key: int) -> User | None:
        """One row."""
        return self.users.get(key)

    @query
    def by_email(self, table: str, email: str) -> list[tuple[int, User]]:
        """The rows with an address."""
        return list(getattr(self, table).by("email").find(email))

    @command
    def add_users(self, start: int, stop: int, ttl_s: float = LONG_S) -> None:
        """Add the users from start to stop."""
        for key in range(start, stop):
            self.users.set(key, new_user(key), ttl_s=ttl_s)

    @command
    def add_jobs(self, start: int, stop: int) -> None:
        """Add the jobs from start to stop."""
        for job in range(start, stop):
            self.jobs.append(job)

    @command
    def add_keyed_jobs(self, start: int, stop: int) -> None:
        """The same, with a different key for each job."""
        for job in range(start, stop):
            self.jobs.append(job, key=f"job {job}")

    @command
    def finish(self, job: int) -> None:
        """A handler that leaves a row each time it takes effect."""
        self.done[job, monotonic_ns()] = None

    @command
    def go_round(self, job: int) -> None:
        """A handler that keeps the queue at its length."""
        self.jobs.append(job)
        self.laps.add()

    @query
    def count_laps(self) -> int:
        """How often `go_round` has taken effect."""
        return self.laps.value

    @query
    def outcome(self) -> tuple[Handled, list[int]]:
        """What `finish` has done, and the jobs that wait."""
        return [(job, at_ns / 1e9) for job, at_ns in self.done], list(self.jobs)


def steps(count: int) -> Iterator[tuple[int, int]]:
    """The numbers below count, in portions that fit into a command."""
    return ((start, min(count, start + FILL_STEP)) for start in range(0, count, FILL_STEP))


class Jobs(NamedTuple):
    """A load on a queue. Each consumer is a process that handles one job at a time.

    wait_s: how long a handler waits. None: it writes a row instead, in one transaction with the job's removal.
    """

    system: str
    consumers: int
    wait_s: float | None
    has_keys: bool = False


class JobQueue(Protocol):
    """One system's queue, for one run. Any process can use it."""

    def fill(self, count: int) -> None:
        """Begin with the jobs below count."""

    def consuming(self, wait_s: float | None, start: Barrier) -> AbstractContextManager[Handled]:
        """Connect, start with the others, and handle jobs within the block; gives those that no row shows."""

    def outcome(self) -> tuple[Handled, list[int]]:
        """The jobs that have left a row, and those that wait."""


class ClientDoor(Protocol):
    """How a process reaches Quorate."""

    def client(self, stack: ExitStack) -> SyncClient:
        """A client that ends with the stack."""


class QuorateJobs(NamedTuple):
    """The queue of one instance."""

    door: ClientDoor
    instance: str
    has_keys: bool = False

    def fill(self, count: int) -> None:
        """Begin with the jobs below count."""
        with self._service() as service:
            for start, stop in steps(count):
                (service.add_keyed_jobs if self.has_keys else service.add_jobs)(start, stop)

    @contextmanager
    def consuming(self, wait_s: float | None, start: Barrier) -> Iterator[Handled]:
        """Handle jobs within the block."""
        handled: Handled = []

        def handle(job: int) -> None:
            if wait_s:
                sleep(wait_s)
            handled.append((job, monotonic()))

        with self._service() as service:
            service.size("jobs")
            start.wait(PATIENCE_S)
            with consume(service.jobs, service.finish if wait_s is None else handle):
                yield handled

    def outcome(self) -> tuple[Handled, list[int]]:
        """The jobs that have left a row, and those that wait."""
        with self._service() as service:
            return service.outcome()

    @contextmanager
    def _service(self) -> Iterator[Service]:
        with ExitStack() as stack:
            yield Service.on(self.door.client(stack), self.instance)


def insert_rows(door: ClientDoor, table: str, seconds: float, start: Barrier) -> tuple[int, float]:
    """One of several processes that insert at once. Returns all its rows, and its rate after the warm-up."""
    with ExitStack() as stack:
        service, rows = Service.on(door.client(stack)), 0
        service.size(table)
        start.wait(PATIENCE_S)
        for length_s in WARM_UP_S, seconds:
            before, began = rows, monotonic()
            while monotonic() < began + length_s:
                service.insert(table)
                rows += 1
        return rows, (rows - before) / (monotonic() - began)


def work_off(queue: JobQueue, wait_s: float | None, start: Barrier, end: Barrier) -> Handled:
    """One consumer, from one barrier to the other."""
    try:
        with queue.consuming(wait_s, start) as handled:
            end.wait(PATIENCE_S)
    except BaseException:
        start.abort()
        end.abort()
        raise
    return handled
