"""The page shows what fills the store, as bars against its limit."""

import secrets
from contextlib import suppress

import pytest

from quorate import Replicated, StoreFull, SyncClient, Table, command
from tests.page.browser import NARROW
from tests.page.example import HOSTILE, fill
from tests.support.command import typed

pytestmark = [pytest.mark.page, pytest.mark.cluster, pytest.mark.timeout(120)]

BAR = "return document.querySelectorAll('#sizes-table .bar')[1].style.getPropertyValue('--share').match(/[\\d.]+%/)[0]"


class Cache(Replicated, name=HOSTILE):
    pages: Table[int, str]

    @command
    def keep(self, number: int, page: str) -> None:
        self.pages[number] = page


def names(seen):
    return [row[0] for row in seen["sizes"]]


def test_the_bars_name_the_table_that_has_filled_the_store_within_the_rights(browser, cluster, tmp_path):
    file = str(tmp_path / "tokens")
    every = typed("tokens", "generate", file, "--name", "every").out.strip()
    site = typed("tokens", "generate", file, "--name", "site", "--prefix", "replicated/site/").out.strip()
    server = cluster.add("--http-tokens", file, "--quota", "1MiB")
    server.start()
    cluster.agree()
    browser.open(server)
    browser.visit(f"http://{server.http}/#token={every}")
    seen = browser.wait("an empty store", lambda seen: "the quota of 1 MiB" in seen["sizes_said"])
    assert seen["sizes"] == [["All data", "", "", "0 B", "0%"]]

    server.put("plans/a", "x" * 250_000)
    with fill(server.address), SyncClient(server.address) as client, suppress(StoreFull):
        for number in range(100):
            Cache.on(client).keep(number, secrets.token_hex(10_000))
    seen = browser.wait("a full store", lambda seen: int(seen["sizes"][0][4].strip("<%")) > 97)
    assert names(seen)[:4] == ["All data", f"{HOSTILE}.pages", "Plain keys", "site.users"]
    assert 70 < float(browser.run(BAR).removesuffix("%")) < 80
    browser.save(tmp_path / "full.png")
    browser.reveal()
    browser.click("Show more")
    assert {"plans/", "site.news", "site.outbox", "site (plain fields)"} <= set(names(browser.seen()))
    browser.resize(NARROW)
    assert browser.run("return [window.taken, document.documentElement.scrollWidth <= innerWidth]") == [None, True]
    browser.save(tmp_path / "narrow.png")

    browser.visit(f"http://{server.http}/#token={site}")
    seen = browser.wait("less", lambda seen: "Hidden by your rights" in names(seen))
    assert names(seen)[1] == "site.users"
    browser.prefer(dark=True)
    browser.save(tmp_path / "limited.png")
