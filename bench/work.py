"""What consumers, topics, indexes and expiry cost, beside PostgreSQL's SKIP LOCKED, Redis Streams and plain calls.

    python -m bench.work [--out docs/results] [ROW ...]

The servers and the alternating runs are those of calls.py. After each run on a queue, every job must have been handled
once or must still wait. Every lookup's answer is checked, and so are a table's length and index after writes.

The rows of bench/million.py use the same testbed.
"""

from __future__ import annotations

import multiprocessing
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from itertools import count
from multiprocessing.managers import SyncManager
from operator import sub
from pathlib import Path
from random import randrange
from statistics import median
from threading import BrokenBarrierError
from time import monotonic, sleep
from typing import Final, NamedTuple

from bench import pages
from bench.adapters.quorate_shop import QuorateShop
from bench.calls import POSTGRES, QUORATE, alternate, new_result, run_command
from bench.harness.sample import SampleError
from bench.harness.slow_link import Network
from bench.reports.calls import CallsResult, Comparison, Run
from bench.workloads.broadcasts import Broadcast, QuorateBroadcast
from bench.workloads.service import (
    Handled,
    JobQueue,
    Jobs,
    QuorateJobs,
    Service,
    insert_rows,
    new_user,
    steps,
    work_off,
)
from bench.workloads.shop import ITEMS, PATIENCE_S, WARM_UP_S
from quorate.testing import count_requests

CONSUMERS: Final = 6
CONSUMERS_WARM_UP_S: Final = 0.3
JOBS_PER_S_MAX: Final = 20_000
"""A queue is filled for this rate. A run fails if it empties the queue."""
IDLE_S: Final = 0.01
"""The pause before each item for an idle consumer."""
CROWD_IDLE_S: Final = 0.05
"""A thousand listeners are done with a message by then, so they cannot save requests by falling behind."""


class Testbed:
    """Quorate's servers with so many users, and what the rows need beside them. All ends with the stack."""

    def __init__(self, stack: ExitStack, users: int) -> None:
        self._stack, self._users = stack, users
        self._shop = QuorateShop(stack, *self._hosts())
        self.service = Service.on(self._shop.door.client(stack))
        self._numbers = count(users)
        self._written = Counter[str]()
        self.service.by_email("users", "")  # The index is defined first, and grows with the table.
        for start, stop in steps(users):
            self.service.add_users(start, stop)
        self._wait_for_index()

    def _wait_for_index(self) -> None:
        """A lookup is one request once the servers have built the index."""
        end = monotonic() + PATIENCE_S
        while monotonic() < end:
            with count_requests() as cost:
                self.service.by_email("users", new_user(0).email)
            if cost.requests == 1:
                return
        raise SampleError(f"a lookup by index still takes {cost.requests} requests")

    def _hosts(self) -> tuple[Path, Network]:
        folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-work-")))
        return folder, Network(self._stack, folder, has_delay=False)

    @cached_property
    def _postgres(self) -> JobQueue:
        from bench.adapters.postgres_jobs import PostgresJobs  # Other rows do without psycopg.
        from bench.adapters.postgres_shop import PostgresShop

        return PostgresJobs(PostgresShop(self._stack, *self._hosts()).door.dsn)

    @cached_property
    def _processes(self) -> tuple[SyncManager, ProcessPoolExecutor]:
        context, enter = multiprocessing.get_context("spawn"), self._stack.enter_context
        return enter(context.Manager()), enter(ProcessPoolExecutor(CONSUMERS, context))

    def _new_queue(self, *, has_keys: bool = False) -> QuorateJobs:
        self._shop.settle()
        return QuorateJobs(self._shop.door, f"run {self.new_key()}", has_keys)

    def new_key(self) -> int:
        """A number that no row has yet."""
        return next(self._numbers)

    @contextmanager
    def _consuming(self, queue: JobQueue, load: Jobs, jobs: range) -> Iterator[Handled]:
        """Consumers run within the block. After it, the list has what they have handled."""
        manager, pool = self._processes
        start, end = manager.Barrier(load.consumers + 1), manager.Barrier(load.consumers + 1)
        futures = [pool.submit(work_off, queue, load.wait_s, start, end) for _ in range(load.consumers)]
        handled: Handled = []
        try:
            with suppress(BrokenBarrierError):  # A consumer has failed, and its own error says more.
                start.wait(PATIENCE_S)
            sleep(CONSUMERS_WARM_UP_S)
            yield handled
        finally:
            with suppress(BrokenBarrierError):
                end.wait(PATIENCE_S)
        futures.sort(key=lambda future: isinstance(future.exception(), BrokenBarrierError))
        handled += [one for future in futures for one in future.result()]
        written, waiting = queue.outcome()
        handled += written
        if sorted([*waiting, *(job for job, _ in handled)]) != [*jobs]:
            raise SampleError(f"{load}: of {len(jobs)} jobs, {len(handled)} were handled and {len(waiting)} wait")

    def jobs(self, seconds: float, load: Jobs) -> Run:
        """Work off a backlog."""
        queue = self._postgres if load.system == POSTGRES else self._new_queue(has_keys=load.has_keys)
        rate_max = 2 * load.consumers / load.wait_s if load.wait_s else JOBS_PER_S_MAX
        jobs = range(round(rate_max * (seconds + 2 * CONSUMERS_WARM_UP_S)))
        queue.fill(len(jobs))
        with self._consuming(queue, load, jobs) as handled:
            began = monotonic()
            sleep(seconds)
            ended = monotonic()
        times = [at for _, at in handled]
        if len(times) == len(jobs) and max(times) < ended:
            raise SampleError(f"{load} has emptied its queue: raise JOBS_PER_S_MAX")
        if not (done := sum(began <= at < ended for at in times)):
            raise SampleError(f"{load} has done no job in {seconds} s: give it more --seconds")
        return Run(done / (ended - began))

    def lone_items(self, seconds: float, *, is_consumed: bool) -> Run:
        """From the start of a command that appends, to the handler in another process, or else to its own end."""
        queue, jobs = self._new_queue(), range(max(3, round(seconds / IDLE_S / 1.5)))
        began: list[float] = []
        ended: Handled = []
        with ExitStack() as stack:
            service = Service.on(queue.door.client(stack), queue.instance)
            service.size("jobs")
            handled = stack.enter_context(self._consuming(queue, Jobs(QUORATE, 1, 0), jobs)) if is_consumed else ended
            for job in jobs:
                began.append(monotonic())
                service.add_jobs(job, job + 1)
                ended.append((job, monotonic()))
                sleep(IDLE_S)
        if not handled:
            raise SampleError("the idle consumer has handled no item")
        times_s = [at - began[job] for job, at in handled]
        return Run(1 / median(times_s), median(times_s), max(times_s))

    @cached_property
    def _redis_port(self) -> int:
        from bench.adapters.redis_stream import start_redis  # Other rows do without Redis.

        return start_redis(self._stack, self._hosts()[0])

    def _new_broadcast(self, listeners: int = 1, *, by_redis: bool = False) -> Broadcast:
        if by_redis:
            from bench.adapters.redis_stream import RedisStream

            return RedisStream(self._redis_port, f"run {self.new_key()}")
        self._shop.settle()
        return QuorateBroadcast(self._shop.door, f"run {self.new_key()}", listeners)

    def publishes(self, seconds: float, *, by_redis: bool = False) -> Run:
        """Publish one message after another."""
        with ExitStack() as stack:
            publish = self._new_broadcast(by_redis=by_redis).publisher(stack)
            return self.repeat(lambda: publish(self.new_key()), seconds)

    def _deliver(self, broadcast: Broadcast, messages: int, pause_s: float) -> tuple[list[float], float]:
        """How long each message takes to another process, and the processor time of Quorate's servers for all."""
        manager, pool = self._processes
        start, began = manager.Barrier(2), []
        heard = pool.submit(broadcast.hear, messages, start)
        with ExitStack() as stack:
            publish = broadcast.publisher(stack)
            with suppress(BrokenBarrierError):  # The listener has failed, and its own error says more.
                start.wait(PATIENCE_S)
            used_s = self._shop.processor_s()
            sleep(CONSUMERS_WARM_UP_S)
            for number in range(messages):
                began.append(monotonic())
                publish(number)
                sleep(pause_s)
            return [*map(sub, heard.result(), began)], self._shop.processor_s() - used_s

    def lone_messages(self, seconds: float, *, by_redis: bool = False) -> Run:
        """From the start of a command that publishes, to a listener in another process."""
        times_s, _ = self._deliver(
            self._new_broadcast(by_redis=by_redis), max(3, round(seconds / IDLE_S / 1.5)), IDLE_S
        )
        return Run(1 / median(times_s), median(times_s), max(times_s))

    def crowd(self, seconds: float, listeners: int) -> Run:
        """Messages for each second of the servers' processor time, which includes the start of the listeners."""
        messages = max(3, round(2 * seconds / CROWD_IDLE_S))
        return Run(messages / self._deliver(self._new_broadcast(listeners), messages, CROWD_IDLE_S)[1])

    def writes(self, seconds: float, table: str) -> Run:
        """Add rows to a table."""
        keys = []

        def write() -> None:
            keys.append(self.new_key())
            self.service.write(table, keys[-1])

        run = self.repeat(write, seconds)
        self._written[table] += len(keys)
        expect(f"the length of {table}", self.service.size(table), self._written[table])
        if table in ("indexed", "unique"):
            user = new_user(keys[-1])
            expect(f"a lookup in {table}", self.service.by_email(table, user.email), [(keys[-1], user)])
        return run

    def inserts(self, seconds: float, table: str, processes: int) -> Run:
        """Add rows under new keys, from several processes at once."""
        self._shop.settle()
        manager, pool = self._processes
        start = manager.Barrier(processes)
        futures = [pool.submit(insert_rows, self._shop.door, table, seconds, start) for _ in range(processes)]
        rows, rates = zip(*(future.result() for future in futures), strict=True)
        self._written[table] += sum(rows)
        expect(f"the length of {table}", self.service.size(table), self._written[table])
        return Run(sum(rates))

    def lookups(self, seconds: float, *, by_index: bool) -> Run:
        """Read one user."""

        def look_up() -> None:
            user = new_user(key := randrange(self._users))
            if by_index:
                expect("a lookup by index", self.service.by_email("users", user.email), [(key, user)])
            else:
                expect("a lookup by key", self.service.by_key(key), user)

        return self.repeat(look_up, seconds)

    def repeat(self, call: Callable[[], object], seconds: float) -> Run:
        """Make one call after another."""
        self._shop.settle()
        times_s: list[float] = []
        for length_s in WARM_UP_S, seconds:
            times_s.clear()
            end = monotonic() + length_s
            while (began := monotonic()) < end or not times_s:
                call()
                times_s.append(monotonic() - began)
        return Run(len(times_s) / sum(times_s), median(times_s), max(times_s))


def expect(what: str, found: object, right: object) -> None:
    """Raise SampleError unless the two are equal."""
    if found != right:
        raise SampleError(f"{what} is {found!r}, not {right!r}")


Load = Callable[[Testbed, float], Run]
"""Runs for so many seconds."""


class Row(NamedTuple):
    """A load and its baseline."""

    title: str
    load: Load
    baseline_title: str
    baseline: Load


def _jobs(system: str, consumers: int, wait_s: float | None) -> Load:
    return partial(Testbed.jobs, load=Jobs(system, consumers, wait_s))


def _beside_postgres(handler: str, wait_s: float | None) -> Row:
    ours, theirs = (_jobs(system, CONSUMERS, wait_s) for system in (QUORATE, POSTGRES))
    return Row(f"jobs of {CONSUMERS} consumers, whose handler {handler}", ours, POSTGRES, theirs)


def _write(title: str, table: str) -> Row:
    return Row(title, partial(Testbed.writes, table=table), "a plain write", partial(Testbed.writes, table="plain"))


def _adds(processes: int) -> Row:
    ours, theirs = (partial(Testbed.inserts, table=table, processes=processes) for table in ("numbered", "random"))
    return Row(f"`add` by {processes} processes at once", ours, "inserts by `uuid4()`", theirs)


_TO_LISTENER: Final = "a message's way to an idle listener, as 1 / median time"

ROWS: Final = {
    "jobs": _beside_postgres("does nothing", 0),
    "jobs-command": _beside_postgres("writes a row, exactly once", None),
    "jobs-20ms": Row(
        f"jobs of {CONSUMERS} consumers, whose handler waits 20 ms",
        _jobs(QUORATE, CONSUMERS, 0.02),
        "one consumer",
        _jobs(QUORATE, 1, 0.02),
    ),
    "jobs-keyed": Row(
        f"jobs with keys of {CONSUMERS} consumers, whose handler does nothing",
        partial(Testbed.jobs, load=Jobs(QUORATE, CONSUMERS, 0, has_keys=True)),
        "jobs without keys",
        _jobs(QUORATE, CONSUMERS, 0),
    ),
    "index": _write("a write with an index", "indexed"),
    "unique": _write("a write with a unique index", "unique"),
    "expiry": _write("a write with expiry", "timed"),
    "add-2": _adds(2),
    "add-6": _adds(6),
    "lookup": Row(
        "a lookup by index",
        partial(Testbed.lookups, by_index=True),
        "one by key",
        partial(Testbed.lookups, by_index=False),
    ),
    "idle": Row(
        "an item's way to an idle consumer, as 1 / median time",
        partial(Testbed.lone_items, is_consumed=True),
        "a lone command",
        partial(Testbed.lone_items, is_consumed=False),
    ),
    "publish": Row("a publish", Testbed.publishes, "a plain write", partial(Testbed.writes, table="plain")),
    "listener": Row(
        _TO_LISTENER, Testbed.lone_messages, "a lone command", partial(Testbed.lone_items, is_consumed=False)
    ),
    "listeners": Row(
        "messages to 1,000 listeners, by the servers' processor time",
        partial(Testbed.crowd, listeners=1_000),
        "one listener",
        partial(Testbed.crowd, listeners=1),
    ),
    "publish-redis": Row("a publish", Testbed.publishes, "Redis Streams", partial(Testbed.publishes, by_redis=True)),
    "listener-redis": Row(
        _TO_LISTENER, Testbed.lone_messages, "Redis Streams", partial(Testbed.lone_messages, by_redis=True)
    ),
}


def compare(rows: list[Row], rounds: int, seconds: float) -> CallsResult:
    """Measure these rows."""
    result = new_result(rounds, has_postgres=any(row.baseline_title == POSTGRES for row in rows))
    with ExitStack() as stack:
        testbed = Testbed(stack, ITEMS)
        for row in rows:
            loads = {row.title: row.load, row.baseline_title: row.baseline}
            ours, theirs = alternate({title: partial(load, testbed, seconds) for title, load in loads.items()}, rounds)
            result.comparisons.append(Comparison(row.title, 0, row.baseline_title, ours, theirs, []))
    return result


if __name__ == "__main__":
    run_command(__doc__, ROWS, compare, pages.WORK, rounds=5)
