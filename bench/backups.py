"""How long `backup` and `restore` take with a million keys on three servers.

    python -m bench.backups [--keys 1000000] [--out docs/results]

Each time is that of the whole command.  The restored store is backed up again and compared with the first backup.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from itertools import chain, cycle, takewhile
from pathlib import Path

from bench import pages
from bench.adapters.watched_cluster import WatchedCluster
from bench.harness import machine
from bench.reports.figures import Figures
from bench.workloads.loads import VALUE
from quorate import Client
from storage.backup.file_format import BackupReader, Pair

BATCH = 125
CLI = Path(__file__).resolve().parents[1] / "cli.py"


@asynccontextmanager
async def new_cluster() -> AsyncIterator[str]:
    """Three empty servers; gives the leader's address."""
    with (
        tempfile.TemporaryDirectory(prefix="quorate-backups-") as folder,
        closing(WatchedCluster(Path(folder))) as cluster,
    ):
        cluster.start()
        yield cluster.leader().address


async def write(address: str, firsts: Iterator[int]) -> int:
    """Put a batch of keys from each number on, with values that do not compress; returns how many."""
    async with Client(address, timeout_s=60.0) as client:

        async def one_by_one() -> int:
            batches = ({f"key-{first + n:09}": os.urandom(len(VALUE)) for n in range(BATCH)} for first in firsts)
            return BATCH * len([await client.kv.put_many(batch) for batch in batches])

        return sum(await asyncio.gather(*(one_by_one() for _ in range(8))))


async def timed(address: str, *words: str | Path) -> float:
    """The seconds that a command takes."""
    began = time.monotonic()
    process = await asyncio.create_subprocess_exec(sys.executable, CLI, *words, "--address", address)
    if await process.wait():
        raise RuntimeError(f"{words[0]} has failed")
    return round(time.monotonic() - began, 1)


def pairs_in(path: Path) -> Iterator[Pair]:
    """The content of a backup."""
    with path.open("rb") as file:
        yield from chain.from_iterable(BackupReader(file, path.name).pairs())


async def measure(folder: Path, keys: int) -> Figures:
    """Back up one cluster, and restore into it and into a new one."""
    file, again, firsts = folder / "first", folder / "again", range(0, keys, BATCH)
    host, seconds = machine.look(folder), {}

    async def restored(address: str, *options: str) -> float:
        took_s = await timed(address, "restore", file, *options)
        await timed(address, "backup", again)
        if any(one != other for one, other in zip(pairs_in(file), pairs_in(again), strict=True)):
            raise RuntimeError("the restored store differs from the backup")
        return took_s

    async with new_cluster() as address:
        await write(address, iter(firsts))
        seconds["`backup`, read back and checked"] = await timed(address, "backup", file)
        busy = asyncio.create_task(timed(address, "backup", again))
        written = await write(address, takewhile(lambda _: not busy.done(), cycle(firsts)))
        seconds[f"the same while {written:,} keys are overwritten"] = await busy
        seconds["`restore --replace` after that"] = await restored(address, "--replace")
    async with new_cluster() as address:
        seconds["`restore` into a new cluster"] = await restored(address)
    what = (
        f"{keys:,} keys with {len(VALUE)} random bytes each, a file of {file.stat().st_size >> 20} MiB, three servers"
    )
    return Figures(host, f"{what}; one run.", ("what", "time"), [(one, f"{took} s") for one, took in seconds.items()])


def main() -> None:
    """Measure, and publish the result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--out", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-backups-") as folder:
        result = asyncio.run(measure(Path(folder), options.keys))
    print(result)
    pages.publish(result, options.out, pages.BACKUPS)


if __name__ == "__main__":
    main()
