"""`MemoryClient`: a program's tests run without servers, and move the clock."""

from __future__ import annotations

import asyncio
import pickle
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from math import inf, nan
from pathlib import Path
from queue import SimpleQueue

import pytest

from quorate import (
    BadRequest,
    LeaseLost,
    LockBusy,
    Queue,
    Replicated,
    Table,
    Unreachable,
    command,
    consume,
    query,
    singleton,
)
from quorate.internals import second_client
from quorate.testing import MemoryClient, count_requests
from tests.unit.project.sources import ROOT

DAY_S = 86_400
PATIENCE_S = 60


@dataclass
class Book:
    year: int


class Site(Replicated, name="site"):
    """Rows that expire, and a timer that sets itself again."""

    logins: Table[int, str] = Table(expiring=True)
    jobs: Queue[int]
    ticks: int = 0

    @command
    def log_in(self, count: int, ttl_s: float) -> None:
        """Add so many rows."""
        for key in range(count):
            self.logins.set(key, "ann", ttl_s=ttl_s)

    @command
    def add(self, job: int, delay_s: float = 0) -> None:
        """Append a job."""
        self.jobs.append(job, delay_s=delay_s)

    @command
    def tick(self, every_s: int) -> None:
        """Count, and come again."""
        self.ticks += 1
        self.add(every_s, every_s)

    @query
    def counts(self) -> tuple[int, int, int]:
        """Logins, ticks, and failed jobs."""
        return len(self.logins), self.ticks, len(list(self.jobs.failed()))


@pytest.fixture
def client() -> Iterator[MemoryClient]:
    """An empty one."""
    with MemoryClient() as client:
        yield client


def test_rows_expire_when_the_clock_is_moved_and_a_watch_hears_it(client: MemoryClient) -> None:
    """They are more than the store removes in one step."""
    site = Site.on(client)
    site.log_in(1_500, ttl_s=0.001)
    counts = iter(site.counts.watch())
    assert next(counts) == (1_500, 0, 0)
    client.advance(0.001)
    assert next(counts) == (0, 0, 0)


def test_an_object_of_in_memory_goes_by_the_real_clock() -> None:
    """No call is made while the consumer waits."""
    site, handled = Site.in_memory(), SimpleQueue[int]()
    with consume(site.jobs, handled.put):
        site.log_in(1, ttl_s=0.02)
        site.add(7, delay_s=0.05)
        assert handled.get(timeout=PATIENCE_S) == 7
    assert site.counts() == (0, 0, 0)


def test_a_day_of_timers_passes_in_order(client: MemoryClient) -> None:
    """Each tick sets the next."""
    site = Site.on(client)
    site.add(3_600, delay_s=3_600)
    with consume(site.jobs, site.tick):
        client.drain(DAY_S)
        assert site.counts() == (0, 24, 0)
        client.advance(DAY_S)
        client.drain()
        assert site.counts() == (0, 25, 0)


@pytest.mark.parametrize("is_async_client", [False, True])
async def test_a_coroutine_is_retried_until_its_item_is_dead_lettered(
    client: MemoryClient, is_async_client: bool
) -> None:
    """With either client."""
    tried = []

    async def fail(job: int) -> None:
        tried.append(job)
        raise OSError

    async with client.async_client() as other:
        site = Site.on(other if is_async_client else client)
        await site.add.aio(7)
        async with consume(site.jobs, fail, attempts=5, retry_s=60):
            await client.drain_aio()
            assert tried == [7]
            await client.drain_aio(DAY_S)
        assert (tried, await site.counts.aio()) == ([7] * 5, (0, 0, 1))


def test_threads_and_consumers_lose_nothing_while_the_clock_jumps(client: MemoryClient) -> None:
    """One failed attempt would dead-letter an item."""
    site, handled = Site.on(client), list[int]()

    def add(job: int) -> None:
        site.add(job, delay_s=job % 3)
        client.advance(DAY_S)

    with (
        consume(site.jobs, handled.append, concurrency=4, attempts=1),
        consume(site.jobs, handled.append, attempts=1),
        ThreadPoolExecutor(4) as threads,
    ):
        list(threads.map(add, range(200)))
        client.drain()
    assert sorted(handled) == [*range(200)]


def test_an_index_is_built_at_once_also_after_a_clearing(client: MemoryClient) -> None:
    """The table is larger than what one step builds."""

    class Shelf(Replicated, name="shelf"):
        books: Table[int, Book] = Table(index=["year"])

        @command
        def fill(self) -> None:
            self.books.update({key: Book(key % 100) for key in range(300)})

        @query
        def of(self, year: int) -> list[int]:
            return [key for key, _ in self.books.by("year").find(year)]

    shelf = Shelf.on(client)
    for _ in range(2):
        shelf.fill()
        with count_requests():
            assert shelf.of(7) == [7, 107, 207]
        client.clear()
        assert shelf.of(7) == []


def test_a_running_handler_keeps_its_item_for_a_day(client: MemoryClient) -> None:
    """And `drain` says that it hangs."""
    site, began, may_end = Site.on(client), SimpleQueue[int](), threading.Event()

    def handle(job: int) -> None:
        began.put(job)
        may_end.wait()
        site.log_in(1, ttl_s=1)

    site.add(7)
    with consume(site.jobs, handle, concurrency=2, attempts=1):
        began.get(timeout=PATIENCE_S)
        client.advance(DAY_S)
        with pytest.raises(TimeoutError, match="jobs/claimed still has work"):
            client.drain(timeout_s=0.01)
        may_end.set()
        client.drain()
    assert (began.empty(), site.counts()) == (True, (1, 0, 0))


async def test_a_blocked_loops_claims_are_renewed_in_memory_too(client: MemoryClient) -> None:
    """A consumer renews them by a second client, which must not look for servers."""
    async with client.async_client() as other:
        second = second_client(other)
    assert isinstance(second, MemoryClient)
    second.kv.put("renewed", "")
    assert client.kv.get("renewed")


def test_a_singleton_outlasts_a_day_and_a_clearing_but_not_its_lease(client: MemoryClient) -> None:
    """The store refuses its command before it has noticed."""
    site, asked, told = Site.on(client), SimpleQueue[None](), SimpleQueue[object]()

    def work() -> None:
        told.put("began")
        for _ in range(2):
            asked.get()
            try:
                site.log_in(1, ttl_s=1)
                told.put("written")
            except LeaseLost:
                told.put("lost")

    with singleton(client, "one", work):
        assert told.get(timeout=PATIENCE_S) == "began"
        holder = client.holder("one")
        assert holder is not None
        site.log_in(5, ttl_s=2 * DAY_S)
        client.advance(DAY_S)
        client.clear()
        asked.put(None)
        assert (told.get(timeout=PATIENCE_S), site.counts(), client.holder("one")) == ("written", (1, 0, 0), holder)
        client.kv.revoke(int(holder.key.rpartition("/")[2], 16))
        asked.put(None)
        assert told.get(timeout=PATIENCE_S) == "lost"


def test_only_a_lease_that_nobody_holds_ends(client: MemoryClient) -> None:
    """To the millisecond."""
    client.kv.put("granted", "", lease=client.kv.grant(5))
    with client.lease(ttl_s=5) as lease, client.lock("one"):
        client.kv.put("held", "", lease=lease.id)
        client.advance(4.999)
        assert client.kv.get("granted")
        client.advance(0.001)
        assert (client.kv.get("granted"), bool(client.kv.get("held"))) == (None, True)
        with pytest.raises(LockBusy), client.lock("one", timeout_s=0):
            pass
    assert client.kv.list().items == []


async def test_a_closed_client_frees_its_locks_and_ends_its_watches(client: MemoryClient) -> None:
    """No time would end them."""
    async with client.async_client() as other:
        await other.lock("one").__aenter__()
        watching = asyncio.ensure_future(anext(aiter(await other.kv.watch("quiet"))))
    assert client.holder("one") is None
    with pytest.raises(Unreachable):
        await watching


def test_what_it_cannot_do_is_refused_in_a_line(client: MemoryClient) -> None:
    """Nothing waits."""
    for seconds in -1, nan, inf:
        with pytest.raises(ValueError, match="can only move forward"):
            client.advance(seconds)
    with pytest.raises(BadRequest, match="no servers that could answer 'status'"):
        client.status()
    with pytest.raises(TypeError, match="another process"):
        pickle.dumps(client)
    client.close()
    with pytest.raises(Unreachable):
        Site.on(client).counts()


WITHOUT_SOCKETS = """
import os, sys
sys.modules["pytest"] = None
import test_logins, test_mail

def refuse(event, arguments):
    # To print a traceback, Python parses its lines, and looks for a file of this last name if one is incomplete.
    is_source = event == "open" and str(arguments[0]).endswith((".py", ".pyc", "<unknown>"))
    if event.startswith(("socket.__new__", "subprocess", "os.posix_spawn", "open")) and not is_source:
        print(event, arguments, flush=True)
        os._exit(1)

sys.addaudithook(refuse)
test_logins.test_a_login_lasts_an_hour()
test_mail.test_a_mail_is_sent_after_its_delay_and_retried()
"""


def test_the_manuals_tests_pass_without_sockets_or_files(tmp_path: Path) -> None:
    for name, text in re.findall(
        r"```python\n# (\S+)\n(.*?)```", (ROOT / "docs/applications/testing.md").read_text(), re.DOTALL
    ):
        (tmp_path / name).write_text(text)
    command = [sys.executable, "-B", "-c", WITHOUT_SOCKETS]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
