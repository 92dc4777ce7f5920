"""For how long `restore --instance` closes a tenant, with one row changed and with all, on three servers.

    python -m bench.restores [ROWS ...]

A caller sends one small command after another to the tenant while it is restored. The longest of those calls is the
tenant's downtime. Afterwards the rows must be those of the backup.
"""

import argparse
import asyncio
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.backups import BATCH, CLI, new_cluster
from quorate import Counter, Replicated, SyncClient, Table, command, query
from storage.levels import LEVEL

_PATIENCE_S = 3_600.0
_PAUSE_S = 0.02


class Tenant(Replicated, name="tenant"):
    """One large table."""

    rows: Table[int, str]
    visits: Counter

    @command
    def visit(self) -> None:
        """Write a little."""
        self.visits.add()

    @command
    def fill(self, first: int, last: int, state: str) -> None:
        """Give some rows a text of 70 bytes that names their state."""
        self.rows.update({number: f"{state} {number:066}" for number in range(first, last)})

    @query
    def states(self) -> set[str]:
        """The states of all rows."""
        return {text.partition(" ")[0] for text in self.rows.values()}


def measure(address: str, folder: Path, rows: int) -> None:
    """Print the downtime and the duration of both restores."""

    def start(*words: str) -> subprocess.Popen[bytes]:
        line = [sys.executable, str(CLI), *words, "--address", address, "--timeout", "600"]
        return subprocess.Popen(line, cwd=folder, stdout=subprocess.DEVNULL)

    def fill(count: int, state: str) -> None:
        for first in range(0, count, BATCH):
            tenant.fill(first, min(first + BATCH, count), state)

    with SyncClient(address, timeout_s=_PATIENCE_S) as client:
        while client.call("status")["level"] < LEVEL:
            time.sleep(0.1)
        tenant = Tenant.on(client, "acme")
        fill(rows, "old")
        if start("backup", f"{rows}.backup").wait():
            sys.exit("the backup has failed")
        for changed in 1, rows:
            fill(changed, "new")
            began, longest_s = time.monotonic(), 0.0
            restore = start("restore", f"{rows}.backup", "--replace", "--instance", "tenant/acme")
            while restore.poll() is None:
                called = time.monotonic()
                tenant.visit()
                longest_s = max(longest_s, time.monotonic() - called)
                time.sleep(_PAUSE_S)
            took_s = time.monotonic() - began
            if restore.returncode or tenant.states() != {"old"}:
                sys.exit("the restore has failed")
            print(f"{rows:,} rows, {changed:,} changed: closed for {longest_s:.2f} s of {took_s:.1f} s", flush=True)


async def main() -> None:
    """Measure each size on a new cluster."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", type=int, default=[20_000, 1_000_000], metavar="ROWS")
    for rows in parser.parse_args().rows:
        with tempfile.TemporaryDirectory(prefix="quorate-restores-") as folder:
            async with new_cluster() as address:
                await asyncio.to_thread(measure, address, Path(folder), rows)


if __name__ == "__main__":
    asyncio.run(main())
