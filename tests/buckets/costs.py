"""What shipping to a bucket saves and costs: three servers with the recipes' settings, and SeaweedFS 30 ms away.

    python -m tests.buckets.costs [--megabytes 1000] [--rounds 3] [--out docs/results] [ROW ...]

Each row's docstring has its method.  With --out, the measured rows become the table of the page.
"""

import argparse
import asyncio
import os
import secrets
import signal
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from itertools import count
from pathlib import Path
from statistics import median
from threading import Event

from bench import pages
from bench.harness import machine
from bench.reports.figures import Figures
from bench.workloads.loads import VALUE
from bench.workloads.service import Service
from quorate import Client
from storage.backup.encrypted_target import BackupKeyring, EncryptedTarget
from storage.backup.encryption import load_backup_key
from storage.backup.replay import fetched
from storage.backup.retention import DAY_S, LEVELS, Log, merges
from storage.backup.segments import FOLDER, ChangeSet, Segment, merge, part_name, parts_in
from storage.backup.target import Entry, open_target
from storage.kv.messages.protocol import decode_result, put
from storage.kv.state.stored_values import first_head, next_stored
from tests.buckets.meter import metered
from tests.support.cluster import Cluster
from tests.support.process import end_all
from tests.support.seaweed import seaweed
from tests.support.server import found_together, start_ready
from tests.support.waiting import wait_until
from transport import keys
from transport.errors import QuorateError

DELAY_S = 0.03
LARGE_VALUE_BYTES = 10_000
PATIENCE_S = 600.0
IN_FLIGHT = 64


class Replicas:
    """Three servers, with a target and a meter of their own.  They end with the stack."""

    def __init__(self, bench, stack):
        self.bench = bench
        self.meter = stack.enter_context(metered(bench.s3.endpoint, DELAY_S))
        self.url = f"{bench.bucket}/{secrets.token_hex(4)}"
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=bench.folder)))
        self.cluster = stack.enter_context(closing(Cluster(folder, key=bench.key)))
        self.servers = [self.cluster.add() for _ in range(3)]

    def start(self, *, ships=True):
        """Returns the seconds until all are ready."""
        options = ["--leave-on-stop", "--profile=lan"]  # as in the recipes; on loopback the default profile is another
        if ships:
            options += [f"--backup-to={self.url}?endpoint={self.meter.endpoint}", "--backup-every=1d"]
            options += [f"--backup-key={self.bench.backup_key}"]
        found_together(self.servers, *options)
        began = time.monotonic()
        start_ready(*self.servers, timeout_s=PATIENCE_S)
        return time.monotonic() - began

    def start_with(self, rows, new_value):
        """Fill the store before it gets its target, so that one base has all of it."""
        self.start(ships=False)
        asyncio.run(self._fill(rows, new_value))
        self.kill()
        self.start()
        self.settle()
        return self

    async def _fill(self, rows, new_value):
        batches = (range(first, min(first + 50, rows)) for first in range(0, rows, 50))
        async with self.client() as client:

            async def write():
                for batch in batches:
                    await client.kv.put_many({_key(row): new_value() for row in batch})

            await asyncio.gather(*(write() for _ in range(4)))

    def settle(self):
        """Wait until the target can restore a new write."""
        wait_until("a write is taken", lambda: self.cluster.leader().put("written", VALUE))
        wait_until("it is shipped", lambda: not self.cluster.leader().ask("backup.ship")["why_not"], PATIENCE_S)
        self.cluster.agree()

    def client(self):
        return Client(self.cluster.leader().address, key=self.bench.key, timeout_s=PATIENCE_S)

    def kill(self):
        """Returns when the signal was sent."""
        killed_at = time.monotonic()
        end_all(self.servers, signal.SIGKILL)
        return killed_at

    @contextmanager
    def writing(self, every_s):
        """Gives the time at which each revision was acknowledged."""
        acknowledged, ended, leader = {}, Event(), self.cluster.leader()

        def write():
            with leader.client(2.0) as client:
                while not ended.wait(every_s - time.monotonic() % every_s):
                    with suppress(QuorateError):
                        revision = decode_result(client.propose(put("written", VALUE))).revision
                        acknowledged[revision] = time.monotonic()

        with ThreadPoolExecutor(1) as thread:
            writer = thread.submit(write)
            try:
                wait_until("a write is acknowledged", lambda: acknowledged)
                yield acknowledged
            finally:
                ended.set()
            writer.result()

    def target(self):
        """Without the meter."""
        return EncryptedTarget(open_target(self.url), BackupKeyring(load_backup_key(self.bench.backup_key)))

    async def restorable(self):
        async with fetched(self.target(), tempfile.TemporaryFile) as found:
            return found


class Bench:
    """The public methods are the rows.  Each returns what it has measured, and the figure."""

    def __init__(self, stack, megabytes, rounds):
        self._stack, self._megabytes, self._rounds = stack, megabytes, range(rounds)
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-bucket-")))
        self.s3 = stack.enter_context(seaweed(self.folder / "s3"))
        os.environ.update(self.s3.environment)
        self.bucket = self.s3.bucket()
        self.key, self.backup_key = self.folder / "key", self.folder / "backup-key"
        for path in self.key, self.backup_key:
            keys.save(path, keys.generate())

    def _store_of(self, megabytes, stack):
        rows = megabytes * 10**6 // LARGE_VALUE_BYTES
        # Backups are compressed, so equal values would make a base of almost nothing.
        return Replicas(self, stack).start_with(rows, lambda: os.urandom(LARGE_VALUE_BYTES))

    @cached_property
    def _large(self):
        return self._store_of(self._megabytes, self._stack)

    def _empty(self, stack):
        replicas = Replicas(self, stack)
        replicas.start()
        replicas.settle()
        return replicas

    def lost(self):
        """The age of the oldest lost write, if all are killed just before a segment arrives."""
        ages_s = []
        for _ in self._rounds:
            with ExitStack() as stack:
                replicas = self._empty(stack)
                with replicas.writing(0.01) as acknowledged:
                    time.sleep(2)
                    replicas.meter.drops_segments = True
                    wait_until("a segment is on its way", lambda meter=replicas.meter: meter.dropped.wait(2))
                    killed_at = replicas.kill()
                kept = asyncio.run(replicas.restorable()).head.revision
                ages_s.append(killed_at - min(at for revision, at in acknowledged.items() if revision > kept))
        return "writes lost with all disks, at the worst moment", _spread(ages_s, " s")

    def uploads(self):
        """One base, and 20 s scaled to a day.  Each level of merging uploads a segment once more."""
        meter = self._large.meter
        base = sum(one.size for one in meter.requests)
        with self._large.writing(1.0):
            rest = sum(one.size * (1 + len(LEVELS) * one.is_segment) for one in meter.during(20)) * DAY_S / 20
        figure = f"{(base + rest) / 1e9:.2f} GB, of which the base is {base / 1e9:.2f}"
        return f"uploads of a day at {self._megabytes:,} MB and 1 write/s", figure

    def stop(self):
        """SIGTERM to all under writes, and SIGKILL once the tail is shipped.  The target must then have every write."""
        with ExitStack() as stack:
            both = self._large, self._store_of(1, stack)
            large, small = zip(*([*map(_time_stop, both)] for _ in self._rounds), strict=True)
        figure = f"{median(large) / median(small):.2f}: {_spread(large, ' s')} beside {_spread(small, ' s')}"
        return f"from SIGTERM until nothing can be lost: {self._megabytes:,} MB beside 1 MB", figure

    def idle(self):
        """A minute, after the round of pruning that follows the last write."""
        with ExitStack() as stack:
            meter = self._empty(stack).meter
            time.sleep(70)
            first, *others = meter.during(60)
        return "requests of an idle hour", f"{len(others) * 3600 / (others[-1].at - first.at):,.0f}"

    def commands(self):
        """Two clusters take turns at commands that write a row.  The first round warms up."""
        with ExitStack() as stack:
            shipping, plain, numbers = self._empty(stack), Replicas(self, stack), count()
            plain.start(ships=False)
            rates = {shipping: [], plain: []}
            for turn in range(1 + 2 * len(self._rounds)):
                for one in (shipping, plain) if turn % 2 else (plain, shipping):
                    rates[one].append(asyncio.run(_command_rate(one, numbers)))
        ours, theirs = rates[shipping][1:], rates[plain][1:]
        ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
        figure = f"{_spread(ratios)}: {median(ours):,.0f} beside {median(theirs):,.0f}"
        return f"commands a second with shipping, beside none; {IN_FLIGHT} in flight", figure

    def zero(self):
        """Founders start on copies of a stopped cluster's target.  A day's log changes each of its keys once."""
        with ExitStack() as stack:
            old = Replicas(self, stack).start_with(DAY_S, lambda: VALUE)
            assert not any(end_all(old.servers, signal.SIGTERM).values())
            changed = os.urandom(len(VALUE))
            day = _log_of_a_day(asyncio.run(old.restorable()), changed)
            runs = [(self._time_zero(old, day, changed), self._time_zero(old, {}, VALUE)) for _ in self._rounds]
        more = _spread([one - other for one, other in runs], " s")
        figure = f"{more} more than {median(other for _, other in runs):.1f} s"
        load = "a restore after losing all disks, with a day of changes at 1 a second"
        return f"{load}, beside the base of {DAY_S:,} keys alone", figure

    def _time_zero(self, old, log, value):
        with ExitStack() as stack:
            new = Replicas(self, stack)
            asyncio.run(_copy_target(old, new, log))
            took_s = new.start()
            assert [new.servers[0].get(_key(number)) for number in (0, DAY_S - 1)] == [value, value]
        return took_s


def _key(number):
    return f"key-{number:09}"


def _spread(figures, unit=""):
    return f"{median(figures):.2f}{unit} ({min(figures):.2f} to {max(figures):.2f})"


def _time_stop(replicas):
    def tails():
        return sum(one.log_text().count("shipped the last changes") for one in replicas.servers)

    if not replicas.cluster.running:
        replicas.start()
        replicas.settle()
    with replicas.writing(0.01) as acknowledged:
        time.sleep(1)
        before, began = tails(), time.monotonic()
        for server in replicas.servers:
            server.signal(signal.SIGTERM)
        wait_until("the tail is shipped", lambda: tails() > before)
        took_s = replicas.kill() - began
    assert asyncio.run(replicas.restorable()).head.revision >= max(acknowledged), "the stop has lost a write"
    return took_s


async def _command_rate(replicas, numbers):
    """It counts two whole seconds, from when segments have begun to flow."""
    async with replicas.client() as client:
        service, begin, done = Service.on(client), time.monotonic() + 1, []

        async def write():
            while time.monotonic() < begin + 2:
                await service.write.aio("plain", next(numbers))
                done.append(time.monotonic())

        await asyncio.gather(*(write() for _ in range(IN_FLIGHT)))
    return sum(begin <= at < begin + 2 for at in done) / 2


def _log_of_a_day(found, value):
    """Segments that lead on from a state, merged by the leader's rules.  Returns the objects by their names."""
    head, objects = found.head, {}
    for second in range(DAY_S):
        after, number = head.revision + second, found.last_number + 1 + second
        changes = {_key(second).encode(): next_stored(first_head(1), after + 1, value)}
        frame = ChangeSet(head.made_at, after, after + 1, changes)
        objects[part_name(number)] = Segment(number, head.cluster_id, 1, [frame]).encode()
    not_yet_deleted = dict([*objects.items()][-240:])
    while runs := merges(Log(parts_in(Entry(name, len(data), 0.0) for name, data in objects.items()), {})):
        objects.update([merge([(part.name, objects.pop(part.name)) for part in run]) for run in runs])
    return objects | not_yet_deleted


async def _copy_target(old, new, log):
    tops = open_target(old.url), open_target(new.url)
    for source, copy in tops, [top.below(FOLDER) for top in tops]:
        for entry in await source.entries():
            await copy.put(entry.name, (await source.read(entry.name, entry.size)).data, replaces=None)
    folder = new.target().below(FOLDER)
    for name, data in log.items():
        await folder.put(name, data, replaces=None)


ROWS = ("idle", "lost", "uploads", "stop", "commands", "zero")


def main():
    """Measure, and print each row as it comes."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=", ".join(ROWS))
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the large store")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--out", type=Path)
    options = parser.parse_args()
    if unknown := {*options.rows} - {*ROWS}:
        parser.error(f"there is no row {min(unknown)}: choose from {', '.join(ROWS)}")
    if min(options.megabytes, options.rounds) < 1:
        parser.error("--megabytes and --rounds must be at least 1")
    rows = [row for row in ROWS if row in (options.rows or ROWS)]
    with ExitStack() as stack, ThreadPoolExecutor(1) as aside:
        bench = Bench(stack, options.megabytes, options.rounds)
        host, figures = machine.look(bench.folder), []

        def note(title, figure):
            print(f"{title}: {figure}", flush=True)
            figures.append((title, figure))

        idle = aside.submit(bench.idle) if "idle" in rows else None  # It only waits.
        for row in rows[bool(idle) :]:
            note(*getattr(bench, row)())
        if idle:
            note(*idle.result())
    pages.publish(Figures(host, "", ("what", "median (least to most)"), figures), options.out, pages.BUCKET)


if __name__ == "__main__":
    main()
