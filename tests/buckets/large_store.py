"""Three replicas with a large table go through a rollout without volumes, a killed leader and a return from the bucket.

    python -m tests.buckets.large_store [--rows 10000000] [--out docs/results]

One server is filled, and two join it.  From then on a client places and reads orders.  No call may fail unless a server
is killed or all are stopped, and no server may take over 5 GiB.  After each step the table must have the right size,
every order that this client was told of, and a new sample of the others.  The figures are those of the server that used
most; those for a row leave out the memory of an empty server.
"""

import argparse
import logging
import os
import shutil
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from hashlib import sha256
from itertools import count
from pathlib import Path
from random import Random
from threading import Event

from bench import pages
from bench.harness import machine
from bench.harness.usage import cpu_s, forget_peak_rss, peak_rss_mb, rss_mb
from bench.reports.figures import Figures
from quorate import ClientError, Replicated, SyncClient, Table, command, query
from tests.support.cluster import Cluster
from tests.support.process import end_all
from tests.support.seaweed import seaweed
from tests.support.server import found_together, start_ready
from tests.support.waiting import wait_until

MEMORY_MAX_MIB = 5 << 10
PATIENCE_S = 3600.0
BATCH_ROWS = 1_000
SAMPLE_ROWS = 1_000
CALLS_EVERY_S = 0.05
PUBLISHED = {
    "fill": "the table is filled",
    "two indexes": "two indexes are built",
    "snapshot": "a snapshot is made",
    "restart": "a server restarts",
    "rollout": "all three are replaced, without volumes",
    "return": "all three return from the bucket",
}
LOOK_EVERY_S = 0.25
"""Rarely, so that the figures have little of it."""

_rng = Random(1)
_SYLLABLES = [first + last for first in "bcdfghklmnprstvwz" for last in "aeiou"]
_WORDS = ["".join(_rng.choices(_SYLLABLES, k=_rng.randint(2, 4))) for _ in range(4096)]
_START = datetime(2026, 1, 1, tzinfo=UTC)


@dataclass
class Order:
    """About 235 bytes of JSON."""

    ref: str
    customer: int
    created: datetime
    email: str
    status: str
    cents: int
    address: str
    items: list[int]


def order(number):
    bits = int.from_bytes(sha256(b"%d" % number).digest())
    return Order(
        f"{bits >> 128:032x}",
        bits % 50_021,
        _START + timedelta(0, 15 * number, bits % 999_983),
        f"{_WORDS[bits & 4095]}.{_WORDS[bits >> 12 & 4095]}@example.org",
        ("paid", "shipped", "delivered")[bits % 3],
        bits % 49_999,
        f"{bits % 199} {_WORDS[bits >> 24 & 4095]} Street, {bits % 99_991} {_WORDS[bits >> 36 & 255]}",
        [bits % 9_973, bits % 9_967, bits % 9_949],
    )


class BareShop(Replicated, name="shop"):
    """The shop before it has indexes."""

    orders: Table[int, Order]

    @command
    def add(self, numbers: range) -> None:
        self.orders.update({number: order(number) for number in numbers})


class Shop(Replicated, name="shop"):
    orders: Table[int, Order] = Table(unique=["ref"], index=[("customer", "created")])

    @command
    def place(self, number: int) -> None:
        self.orders[number] = order(number)

    @query
    def has(self, number: int) -> bool:
        return self.orders.get(number) == order(number)

    @query
    def finds(self, number: int) -> bool:
        """Whether both indexes have this order."""
        one = order(number)
        found = (
            self.orders.by("ref").find(one.ref),
            self.orders.by("customer", "created").find((one.customer, one.created)),
        )
        return all([*rows] == [(number, one)] for rows in found)

    @query
    def size(self) -> int:
        return len(self.orders)


class Trial:
    def __init__(self, cluster, bucket, rows):
        self.cluster, self.rows = cluster, rows
        self.options = "--profile=lan", "--leave-on-stop", f"--backup-to={bucket}", "--backup-every=1d"
        self.numbers = count(rows)
        self.placed, self.in_doubt, self.problems = [], set(), []
        self.empty_mib, self.calls_seen = 0.0, ""
        self.figures = []

    def run(self):
        first = self.cluster.add("--profile=lan")
        _start(first)
        self.empty_mib = rss_mb(first.pid)
        with self.client(timeout_s=PATIENCE_S) as client:
            with self.step("fill"), ThreadPoolExecutor(2) as threads:
                batches = (range(self.rows)[at : at + BATCH_ROWS] for at in range(0, self.rows, BATCH_ROWS))
                list(threads.map(BareShop.on(client).add, batches))
            with self.step("two indexes"):
                _wait("the indexes are built", lambda: Shop.on(client).finds(0))
        with self.step("snapshot"):
            _wait("a snapshot is made", lambda: first.cli("raft", "snapshot").code == 0)
        first.kill()
        first.options = self.options
        with self.step("restart"):
            _start(first)
        with self.step("first backup"):
            _wait("all is shipped", lambda: not first.ask("backup.ship")["why_not"])
        with self.step("two join"), self.calls():
            _start(self.replica(), self.replica())
        with self.step("rollout"), self.calls():
            for old in self.cluster.running:
                _start(self.replica())
                _remove(old)
        self.check()
        with self.step("killed leader"), self.calls(may_fail=True):
            leader = self.cluster.leader()
            leader.kill()
            self.await_order()
            _start(leader)
        self.check()
        with self.step("all stop"), self.calls(may_fail=True):
            _remove(*self.cluster.running)
        founders = [self.replica() for _ in range(3)]
        found_together(founders, *self.options)
        with self.step("return"):
            _start(*founders)
        with self.step("first calls"), self.calls():
            self.await_order()
        self.check()

    def replica(self):
        return self.cluster.add(*self.options, join=next(reversed(self.cluster.running), None))

    def client(self, **options):
        return SyncClient(*(one.address for one in self.cluster.running), **options)

    def await_order(self):
        placed = len(self.placed)
        wait_until("a new order is placed", lambda: len(self.placed) > placed + 1)

    @contextmanager
    def step(self, name):
        began, before_s = time.monotonic(), {one.pid: cpu_s(one.pid) for one in self.cluster.running}
        used_s, peaks_mib, self.calls_seen = {}, {}, ""
        for pid in before_s:
            forget_peak_rss(pid)

        def measure():
            for server in self.cluster.running:
                with suppress(OSError, IndexError):  # It has just ended.
                    pid = server.pid
                    used_s[pid], peaks_mib[pid] = cpu_s(pid) - before_s.get(pid, 0), peak_rss_mb(pid)

        with _repeating(measure, 0.2):
            yield
        measure()
        most_s, peak_mib = max(used_s.values()), max(peaks_mib.values())
        end_mib = max((rss_mb(one.pid) for one in self.cluster.running), default=self.empty_mib)
        peak, end = ((mib - self.empty_mib) * 2**20 / self.rows for mib in (peak_mib, end_mib))
        print(
            f"{name:14}{time.monotonic() - began:6.1f} s, peak {peak_mib:5,.0f} MiB; for a row: "
            f"{most_s * 1e6 / self.rows:5.1f} µs of processor, {peak:4.0f} bytes at the peak, {end:4.0f} at the end"
            f"{self.calls_seen}",
            flush=True,
        )
        if name in PUBLISHED:
            took_s = time.monotonic() - began
            self.figures.append((PUBLISHED[name], f"{took_s:.1f} s", f"{most_s:.1f} s", f"{peak_mib:,.0f} MiB"))
        self.expect(peak_mib <= MEMORY_MAX_MIB, f"{name}: a server took {peak_mib:,.0f} MiB")

    @contextmanager
    def calls(self, *, may_fail=False):
        """The client has the default timeout, and finds new servers by itself."""
        waits_s, errors = [], []

        def call():
            began, number, old = time.monotonic(), next(self.numbers), _rng.randrange(self.rows)
            self.in_doubt.add(number)
            try:
                shop.place(number)
                self.in_doubt.remove(number)
                self.placed.append(number)
                self.expect(shop.finds(old), f"order {old} was not found")
            except ClientError as error:
                errors.append(f"at {datetime.now(UTC):%H:%M:%S} UTC: {error!r}")  # To find it in the servers' logs.
            waits_s.append(time.monotonic() - began)

        with self.client() as client:
            shop = Shop.on(client)
            with _repeating(call, CALLS_EVERY_S):
                self.await_order()
                yield
        self.calls_seen = f"; {len(errors)} of {len(waits_s):,} orders failed, the longest took {max(waits_s):.2f} s"
        self.expect(may_fail or not errors, f"{len(errors)} calls failed: {errors[:3]}")

    def check(self):
        with self.client(timeout_s=PATIENCE_S) as client:
            shop = Shop.on(client)
            numbers = self.placed + _rng.choices(range(self.rows), k=SAMPLE_ROWS)
            lost = [number for number in numbers if not shop.has(number)]
            self.expect(not lost, f"{len(lost)} orders are lost or changed, such as {lost[:5]}")
            self.expect(all(map(shop.finds, numbers[::10])), "an index lacks orders")
            size, expected = shop.size(), self.rows + len(self.placed) + sum(map(shop.has, self.in_doubt))
            self.expect(size == expected, f"the table has {size:,} orders instead of {expected:,}")
        self.cluster.check_no_alarm()

    def expect(self, holds, problem):
        if not holds:
            self.problems.append(problem)
            print(f"FAILED: {problem}", flush=True)


_wait = partial(wait_until, timeout_s=PATIENCE_S, period_s=LOOK_EVERY_S)
_start = partial(start_ready, timeout_s=PATIENCE_S, period_s=LOOK_EVERY_S)


def _remove(*servers):
    end_all(servers, signal.SIGTERM)
    for server in servers:
        shutil.rmtree(server.data_dir)


@contextmanager
def _repeating(work, every_s):
    ended = Event()

    def repeat():
        work()
        while not ended.wait(every_s):
            work()

    with ThreadPoolExecutor(1) as thread:
        repeated = thread.submit(repeat)
        try:
            yield
        finally:
            ended.set()
            repeated.result()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=10_000_000)
    parser.add_argument("--out", type=Path)
    options = parser.parse_args()
    rows, host = options.rows, machine.look(Path(tempfile.gettempdir()))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    logging.disable(logging.WARNING)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-large-")))
        s3 = stack.enter_context(seaweed(folder / "s3"))
        os.environ.update(s3.environment)
        cluster = stack.enter_context(closing(Cluster(folder)))
        trial = Trial(cluster, f"{s3.bucket()}/shop?endpoint={s3.endpoint}", rows)
        print(f"{rows:,} orders, with disks and logs in {folder}", flush=True)
        try:
            trial.run()
            assert not trial.problems, trial.problems
        except Exception:
            for title, lines in cluster.tails():
                print(f"--- {title}\n{lines}", file=sys.stderr)
            raise
    print("ok: no call failed in the rollout, no order was missed, and each server stayed within 5 GiB")
    heads = "step", "time", "processor time", "peak memory"
    pages.publish(Figures(host, f"{rows:,} orders; one run.", heads, trial.figures), options.out, pages.LARGE)


if __name__ == "__main__":
    main()
