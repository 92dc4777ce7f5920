"""The rate and the memory of `change_rows`, beside a loop that is tuned by hand.

    python -m bench.many_rows [ROWS]

The three servers are those of calls.py. The loop has the fastest of several sizes, and keeps its place in memory.
Each pass runs in a new process, and adds 1 to each of its rows. The table's sum is checked at the end.
"""

from __future__ import annotations

import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Final

from bench.adapters.quorate_shop import QuorateDoor, QuorateShop
from bench.harness.ports import Ports
from bench.harness.slow_link import Network
from bench.work import expect
from bench.workloads.service import steps
from quorate import Replicated, Table, change_rows, command, query

SIZES: Final = 500, 1_000, 2_500, 5_000


@dataclass
class Item:
    """A row of about 100 bytes."""

    title: str
    cents: int = 0


class Catalog(Replicated, name="catalog"):
    """One table, and both ways to change it."""

    items: Table[int, Item]

    @command
    def fill(self, start: int, stop: int) -> None:
        """Add rows."""
        self.items.update({key: Item(f"{key:080}") for key in range(start, stop)})

    @command
    def raise_page(self, start: int, stop: int, size: int) -> None:
        """One batch of the loop."""
        for _, item in self.items.range(start, stop, limit=size):
            item.cents += 1

    def raise_price(self, _key: int, item: Item) -> None:
        """The function for `change_rows`."""
        item.cents += 1

    @query
    def total(self, start: int, stop: int) -> int:
        """The sum of some prices."""
        return sum(item.cents for _, item in self.items.range(start, stop))


def _pass(door: QuorateDoor, rows: int, size: int | None) -> float:
    """Change the first rows, by the loop if it has a size. Prints the figures, and returns the rate."""
    with ExitStack() as stack:
        catalog, began = Catalog.on(door.client(stack)), monotonic()
        if size is None:
            change_rows(catalog, Catalog.items, Catalog.raise_price, name=str(rows), stop=rows)
        else:
            for start in range(0, rows, size):
                catalog.raise_page(start, rows, size)
        rate = rows / (monotonic() - began)
    # getrusage would report the parent's peak, if that is higher.
    peak_kib = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
    way = "change_rows" if size is None else f"a loop of {size:,}"
    print(f"{way:>16}, {rows:>9,} rows: {rate:>7,.0f} rows/s, peak {peak_kib / 1024:.0f} MiB", flush=True)
    return rate


def measure(rows: int) -> None:
    """Tune the loop on a twentieth of the rows, and then change all of them in both ways."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="quorate-rows-")))
        door = QuorateShop(stack, folder, Network(stack, folder, Ports(), has_delay=False)).door
        catalog, few = Catalog.on(door.client(stack)), rows // 20
        for step in steps(rows):
            catalog.fill(*step)

        def rate(count: int, size: int | None) -> float:
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
                return pool.submit(_pass, door, count, size).result()

        best = max(SIZES, key=lambda size: rate(few, size))
        rate(few, None)
        share = rate(rows, None) / rate(rows, best)
        expect("the sum", sum(catalog.total(*step) for step in steps(rows)), 2 * rows + (len(SIZES) + 1) * few)
        print(f"change_rows has {share:.2f} of the tuned loop's rate")


if __name__ == "__main__":
    measure(int(sys.argv[1]) if sys.argv[1:] else 1_000_000)
