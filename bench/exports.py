"""How the time and the memory of `export` and `import` grow with a table, on three servers.

    python -m bench.exports [--rows 20000] [--out docs/results]

The table has a unique and a plain index. It is deleted, imported, exported again, and compared with the first export.
"""

from __future__ import annotations

import argparse
import asyncio
import filecmp
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from msgspec import json

from bench import pages
from bench.backups import BATCH, CLI, new_cluster
from bench.harness import machine
from bench.reports.figures import Figures
from quorate import Replicated, SyncClient, Table, command, delete_instance, query
from storage.levels import LEVEL

PEAK = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True, stdout=sys.stderr)
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(f"{used.ru_maxrss >> 10} MiB, {used.ru_utime + used.ru_stime:.1f} s of CPU", end="")
"""
"""A child's peak begins at its parent's size, so a small process starts the command."""


@dataclass
class User:
    """A row of about 130 bytes."""

    email: str
    team: int
    bio: str = "x" * 80


def user(number: int) -> User:
    """One of 1,000 teams has it."""
    return User(f"{number}@example.com", number % 1_000)


class Site(Replicated, name="site"):
    """One table."""

    users: Table[int, User] = Table(unique=["email"], index=["team"])

    @command
    def add(self, number: int) -> None:
        """The first call stores the shape and the unique index."""
        self.users[number] = user(number)

    @query
    def has_team(self, team: int) -> bool:
        """The first call makes the servers keep that index."""
        return bool(self.users.by("team").find(team))


def measure(address: str, folder: Path, rows: int) -> dict[str, float]:
    """The seconds of each command, by a label with its peak memory and CPU time."""

    def run(verb: str, name: str) -> tuple[str, float]:
        began = time.monotonic()
        line = [sys.executable, "-c", PEAK, sys.executable, str(CLI), verb, name, "--address", address]
        used = subprocess.check_output(line, cwd=folder, text=True)
        return f"`{verb} {name}`, {rows:,} rows: {used}", round(time.monotonic() - began, 1)

    with SyncClient(address, timeout_s=60.0) as client:
        while client.call("status")["level"] < LEVEL:  # Until then a call would define no index.
            time.sleep(0.1)
        site = Site.on(client)
        site.add(0)
        site.has_team(0)
        for first in range(0, rows, BATCH):
            numbers = range(first, min(first + BATCH, rows))
            client.kv.put_many({f"replicated/site/default/users/{n:020}": json.encode(user(n)) for n in numbers})
        seconds = dict([run("export", "all.jsonl"), run("export", "all.sqlite")])
        delete_instance(site)
    seconds.update([run("import", "all.jsonl")])
    run("export", "again.jsonl")
    if not filecmp.cmp(folder / "all.jsonl", folder / "again.jsonl", shallow=False):
        raise RuntimeError("the imported rows differ from the export")
    return seconds


async def compare(folder: Path, rows: int) -> Figures:
    """Measure a size, and ten times that."""
    host, seconds = machine.look(folder), dict[str, float]()
    for size in (rows, 10 * rows):
        async with new_cluster() as address:
            seconds |= await asyncio.to_thread(measure, address, folder, size)
    what = "Rows of 130 bytes with a unique index, three servers; each command's peak memory and times"
    ordered = dict(sorted(seconds.items(), key=lambda one: one[0].partition(",")[0]))
    return Figures(host, f"{what}; one run.", ("what", "time"), [(one, f"{took} s") for one, took in ordered.items()])


def main() -> None:
    """Measure, and publish the result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=20_000)
    parser.add_argument("--out", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-exports-") as folder:
        result = asyncio.run(compare(Path(folder), options.rows))
    print(result)
    pages.publish(result, options.out, pages.EXPORTS)


if __name__ == "__main__":
    main()
