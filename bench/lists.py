"""The processor time of a late page of a large table, and of the feed in "Coming from SQL".

    python -m bench.lists [--rows 1000000] [--only pages|feed]

A figure is the time of one blocking call in the client and in one server on the same host. The loads take turns, and
each figure is the median of its rounds, so the ratios hold on a busy machine too.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from heapq import nlargest
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

from bench.harness.usage import cpu_s
from bench.workloads.filled_store import PATIENCE_S, batches
from quorate import Replicated, SyncClient, Table, query, run_command, run_query
from tests.support.cluster import Cluster
from tests.support.pages import one_with, programs

SIZE: Final = 20
FOLLOWED: Final = 1_500
_PAGE: Final = "docs/applications/coming-from-sql.md"
_ROUNDS: Final = 5
_ROUND_S: Final = 0.3
"""Of the client's processor time. The kernel reports the server's in steps of 10 ms."""

Loads = dict[str, Callable[[], object]]


@dataclass
class Item:
    """A row of about 100 bytes. Every second row is on shelf 0."""

    shelf: int
    title: str


class Stock(Replicated, name="stock"):
    """A large table."""

    items: Table[int, Item] = Table(index=["shelf"])

    @query
    def page(self, way: str, number: int) -> list[tuple[int, Item]]:
        """A page of the table, or of shelf 0."""
        read = self.items.range if way == "range" else partial(self.items.by("shelf").find, 0)
        return [*read(offset=(number - 1) * SIZE, limit=SIZE)]


def page_loads(client: SyncClient, rows: int) -> Loads:
    """Fill the table. Its late page comes after a tenth of the rows, and the last load reads the last page."""
    stock, rng, loads = Stock.on(client), Random(1), Loads()
    for keys in batches(range(rows)):
        values = {key: f'{{"shelf":{key % 2},"title":"{rng.randbytes(8).hex() * 5}"}}' for key in keys}
        client.kv.put_many({f"replicated/stock/default/items/{key:020}": value for key, value in values.items()})
    for way, step in ("range", 1), ("find", 2):
        for number in 1, rows // SIZE // 10, rows // SIZE // step:
            if stock.page(way, number)[0][0] != (number - 1) * SIZE * step:
                raise SystemExit(f"page {number} of {way} begins with the wrong row")
            loads[f"`{way}`, page {number:,}"] = partial(stock.page, way, number)
    return loads


def feed_loads(client: SyncClient) -> Loads:
    """Give the manual's blog one reader, whose authors each have a page of posts at random times."""
    manual: dict[str, Any] = {"__name__": __name__}
    imports, recipe = programs(_PAGE)[0].partition("@dataclass")[0], one_with(_PAGE, "class Blog")
    exec(compile(imports + recipe.partition("blog = ")[0], _PAGE, "exec", dont_inherit=True), manual)

    def publish(blog: Any, authors: list[int]) -> None:
        for author in authors:
            blog.follow(0, author)
            for second in Random(author).sample(range(10**9), SIZE):
                blog.publish(author, datetime.fromtimestamp(second, UTC), f"{second:100}")

    def merge_all(blog: Any) -> list[str]:
        ranges = (blog.posts.range(prefix=(author,), reverse=True, limit=SIZE) for author in blog.follows[0])
        return [body for _, body in nlargest(SIZE, (post for one in ranges for post in one), lambda post: post[0][1])]

    blog = manual["Blog"].on(client)
    for authors in batches(range(FOLLOWED), 100):
        run_command(blog, publish, authors)
    if blog.feed(0) != run_query(blog, merge_all):
        raise SystemExit("the feed has the wrong posts")
    return {
        f"the manual's feed of {FOLLOWED:,} authors": partial(blog.feed, 0),
        "the same by merging the posts of all authors": partial(run_query, blog, merge_all),
    }


def measure(loads: Loads, server_pid: int) -> None:
    """Print a row for each load."""
    rounds: dict[str, list[float]] = {title: [] for title in loads}
    for title, load in [*loads.items()] * _ROUNDS:
        calls, began, server_began = 0, time.process_time(), cpu_s(server_pid)
        while (took_s := time.process_time() - began) < _ROUND_S:
            load()
            calls += 1
        rounds[title].append((took_s + cpu_s(server_pid) - server_began) / calls)
    for title, times_s in rounds.items():
        print(f"| {title} | {1000 * median(times_s):,.2f} ms |", flush=True)


def main() -> None:
    """Measure what the command line asks for."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rows", type=int, default=1_000_000, help="default: %(default)s")
    parser.add_argument("--only", choices=["pages", "feed"])
    options = parser.parse_args()
    if options.rows < 1_000:
        parser.error("it takes at least 1000 rows")
    print("| call | processor time |\n|---|---|")
    with TemporaryDirectory(prefix="quorate-lists-") as folder, closing(Cluster(Path(folder))) as cluster:
        (server,) = cluster.form(1).servers
        with SyncClient(server.address, timeout_s=PATIENCE_S) as client:
            if options.only != "pages":
                measure(feed_loads(client), server.pid)
            if options.only != "feed":
                measure(page_loads(client, options.rows), server.pid)


if __name__ == "__main__":
    main()
