"""The pictures of the manual, from a real cluster: python -m tests.page.pictures [FOLDER].

Its backups go to SeaweedFS, which `make buckets` installs.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import tempfile
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from PIL import Image

from quorate import Client, Queue, Replicated, SyncClient, Table, command
from tests.page.browser import WIDE, Browser
from tests.page.example import fill
from tests.support.cluster import Cluster
from tests.support.seaweed import seaweed
from tests.support.server import Server
from tests.support.waiting import pass_time
from transport.errors import QuorateError

FOLDER = Path(__file__).resolve().parents[2] / "docs" / "page"
OVERVIEW_MARGIN = 10
"""The README's picture ends this many pixels below the curves."""

MINUTE_S = 62.0
"""How long there is load before the first picture, so that the curves are full."""


READS = 0.6
"""How many puts are followed by a get."""


@dataclass
class Order:
    """A row."""

    email: str
    items: str


class Shop(Replicated, name="shop"):
    """Fills the store with tables of different sizes."""

    orders: Table[int, Order] = Table(index=["email"])
    invoices: Table[int, str]
    reminders: Queue[int]

    @command
    def take_orders(self, first: int, end: int) -> None:
        """Store orders, some of them with an invoice and a reminder."""
        for number in range(first, end):
            self.orders[number] = Order(f"customer{number}@example.org", "2 books, 10 stamps")
            if number % 10 == 0:
                self.invoices[number] = "a line of the invoice\n" * 200
                self.reminders.append(number, delay_s=3600)


class Load(threading.Thread):
    """Clients that put and get like those of a small shop, until they are stopped."""

    def __init__(self, server: Server) -> None:
        super().__init__(name="load", daemon=True)
        self._server = server
        self._ended = threading.Event()

    def run(self) -> None:
        """Serve until `stop`."""
        asyncio.run(self._clients())

    def stop(self) -> None:
        """End, and wait for the end."""
        self._ended.set()
        self.join()

    async def _clients(self) -> None:
        async with Client(self._server.address) as client:
            await client.kv.put("config/shop.toml", 'title = "shop"\n\n[limits]\ncarts = 1000\n')
            await asyncio.gather(*(self._client(client) for _ in range(8)))

    async def _client(self, client: Client) -> None:
        while not self._ended.is_set():
            key = f"cart/{random.randrange(12):02}"
            with suppress(QuorateError):
                await client.kv.put(key, f"{random.randrange(1, 9)} books, {random.randrange(1, 90)} stamps")
                if random.random() < READS:
                    await client.kv.get(key)
            await asyncio.sleep(random.uniform(0.01, 0.05))


def picture(browser: Browser, folder: Path, name: str, server: Server, *, title: str, dark: bool = False) -> None:
    """The page of a server as it is now, once it says so."""
    browser.prefer(dark=dark)
    browser.wait(title, lambda seen: seen["title"].startswith(title))
    pass_time(2.0)
    browser.save(folder / f"{name}.png")
    browser.resize(WIDE)


def picture_of_classes(browser: Browser, folder: Path, server: Server) -> None:
    """The section alone, with the fields of an instance."""
    with fill(server.address, title="Ann's shop"):
        browser.reveal()
        browser.run("document.getElementById('classes').scrollIntoView()")
        browser.wait("the queues", lambda seen: seen["queues"][0][4] == "1")
        browser.click(browser.seen()["queues"][0][0])
        browser.wait("a wait", lambda seen: any("waits" in row[1] for row in seen["fields"]))
        browser.click("title")
        browser.wait("its value", lambda seen: seen["row"])
        browser.save_part("classes-panel", folder / "classes.png")
        browser.click("Hide keys and values")


def take(browser: Browser, cluster: Cluster, target: str, folder: Path) -> None:
    """All pictures, one state after the other."""
    for index, zone in enumerate("abc"):
        cluster.add("--tag", f"zone={zone}", "--backup-to", target, "--quota", "32MiB", index=index).start()
    cluster.agree()
    leader = cluster.leader()
    one, two = cluster.followers()
    leader.wait_ready()
    with SyncClient(leader.address) as client:
        shop = Shop.on(client)
        for first in range(0, 24_000, 400):
            shop.take_orders(first, first + 400)
    load = Load(leader)
    load.start()
    browser.open(leader)
    pass_time(MINUTE_S)
    picture(browser, folder, "healthy-light", leader, title="Healthy")
    curves_end = browser.run("return scrollY + document.querySelector('#latency').getBoundingClientRect().bottom")
    with Image.open(folder / "healthy-light.png") as whole:
        whole.crop((0, 0, whole.width, curves_end + OVERVIEW_MARGIN)).save(folder / "overview.png", optimize=True)
    picture_of_classes(browser, folder, leader)
    one.kill()
    browser.wait("the failure", lambda seen: seen["title"] == "Degraded")
    browser.run(f"""document.querySelector('button[aria-label^="Why is {one.name}"]').click()""")
    picture(browser, folder, "server-killed", leader, title="Degraded")
    browser.run(f"""document.querySelector('button[aria-label^="Why is {one.name}"]').click()""")
    two.kill()
    picture(browser, folder, "no-quorum", leader, title="No quorum", dark=True)
    load.stop()


def main(folder: Path) -> None:
    """Make a cluster and a browser, and take the pictures."""
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="shop-") as scratch, seaweed(Path(scratch) / "s3") as service:
        # The page shows the target's URL, so the endpoint goes by a variable, and no other one may win over it.
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            del os.environ[name]
        os.environ.update(service.environment)
        browser = Browser(Path(scratch) / "chromium")
        cluster = Cluster(Path(scratch) / "cluster")
        try:
            take(browser, cluster, f"{service.bucket('acme')}/shop", folder)
        finally:
            browser.close()
            cluster.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else FOLDER)
