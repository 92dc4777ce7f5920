"""Replicated classes on the page: from all classes down to one row, within the viewer's rights."""

from __future__ import annotations

import re
from typing import Any

import pytest
from selenium.webdriver.common.keys import Keys

from quorate import SyncClient
from tests.page.browser import NARROW, WIDE, Browser
from tests.page.example import HOSTILE, Site, fill
from tests.support.command import run
from tests.support.page_link import page_link
from tests.support.terminal import Terminal
from tests.support.waiting import wait_until
from transport import keys

pytestmark = [pytest.mark.page, pytest.mark.cluster, pytest.mark.timeout(120)]


def column(rows: list[list[str]]) -> list[str]:
    """The first cell of each row."""
    return [row[0] for row in rows]


def opens(browser: Browser, text: str, table: str) -> dict[str, Any]:
    """Click on a link, and wait until the next step is shown, with rows in this table."""
    before = browser.seen()["trail"]
    browser.click(text)
    return browser.wait(f"what is behind {text}", lambda seen: seen["trail"] != before and seen[table])


def test_a_visitor_goes_from_the_classes_to_rows_and_failed_items(browser, cluster):
    """Text stays text, large numbers keep their digits, and the page follows changes."""
    (server,) = cluster.form(1).servers
    browser.open(server)
    browser.reveal()
    browser.wait("that there is nothing", lambda seen: seen["data_said"] == "None has stored anything yet.")
    browser.run("document.getElementById('classes').scrollIntoView()")
    with fill(server.address) as client:
        queue = ["site › main › outbox", "3", "2", "1", "1"]  # noqa: RUF001
        seen = browser.wait("the queue", lambda seen: queue in [row[:5] for row in seen["queues"]])
        assert column(seen["names"]) == ["site"]
        assert column(opens(browser, "site", "names")["names"]) == [HOSTILE, "main"]
        fields = {row[0]: row[1:] for row in opens(browser, "main", "fields")["fields"]}
        assert (fields["title"], fields["visits"]) == (["a value", f'"{HOSTILE}"'], ["a value", "120"])
        assert fields["news"] == ["a topic with 1 message", '"we are open"']
        assert fields["seats"] == ["1 row", f'(-7, "a#b"): {2**63 - 1}']

        assert opens(browser, "users", "rows")["data_said"] == "1 to 50 of 120 rows"
        browser.click("Last")
        browser.wait("the end", lambda seen: seen["data_said"] == "71 to 120 of 120 rows")
        browser.run("document.getElementById('find').focus()")
        browser.press("420", Keys.ENTER)
        browser.wait("no such row", lambda seen: seen["data_said"] == "No row has the key “420”.")
        browser.press(Keys.BACKSPACE, Keys.ENTER)
        seen = browser.wait("the row", lambda seen: seen["rows"] and seen["rows"][0][0] == "42")
        assert seen["data_said"].endswith("of 120 rows")
        browser.click("42")
        browser.wait("its value", lambda seen: f'\n  "card": {2**63 - 42}' in seen["row"])
        Site.on(client, "main").rename(42, "Ann")
        browser.wait("the change", lambda seen: '"name": "Ann"' in seen["row"] and "Ann" in seen["rows"][0][1])

        opens(browser, "main", "fields")
        assert opens(browser, "logins", "rows")["rows"][0][2].startswith("59 min")
        opens(browser, "main", "fields")
        (failed,) = opens(browser, "1 failed", "rows")["rows"]
        assert "1 failure: ValueError" in failed[1]
        for step in (None, "main", "All"):
            if step:
                opens(browser, step, "fields" if step == "main" else "names")
            browser.resize(NARROW)
            assert browser.run("return document.documentElement.scrollWidth <= innerWidth")
            browser.resize(WIDE)
    assert browser.run("return window.taken") is None


def test_instances_have_sizes_and_are_found_by_their_names(browser, cluster, tmp_path):
    """More than a page of names begin with `acme`, and all of them are stored before it."""
    (server,) = cluster.form(1).servers
    with SyncClient(server.address, timeout_s=60) as client:
        client.kv.put_many({f"replicated/desk/acme-{number:02}/note": "1" for number in range(70)})
        client.kv.put_many({"replicated/desk/acme/note": "1", "replicated/desk/Z%C3%BCrich/note": bytes(300 << 10)})
        client.kv.put_many({"replicated/desk/zoo/note": bytes(900 << 10), "replicated/other/huge/note": "1"})
    browser.open(server)
    browser.reveal()
    browser.run("document.getElementById('classes').scrollIntoView()")
    browser.wait("the classes", lambda seen: seen["names"])
    opens(browser, "desk", "names")
    seen = browser.wait("every size", lambda seen: all(row[2].endswith("B") for row in seen["names"]))
    assert seen["names"][0] == ["Zürich", "1", "300 KiB"]

    browser.click("Largest first")
    seen = browser.wait("the largest", lambda seen: seen["data_said"] == "The 50 largest instances")
    assert seen["names"][:2] == [["zoo", "1", "900 KiB"], ["Zürich", "1", "300 KiB"]]
    browser.save_part("classes-panel", tmp_path / "largest.png")

    browser.run("document.getElementById('find').focus()")
    browser.press("acme", Keys.ENTER)
    browser.wait("the exact match", lambda seen: column(seen["names"]) == ["acme", "zoo"])
    browser.press("-", Keys.ENTER)
    seen = browser.wait("no match", lambda seen: seen["data_said"].startswith("No instance is named “acme-”."))
    assert seen["names"][0][0] == "acme-00"
    browser.resize(NARROW)
    assert browser.run("return document.documentElement.scrollWidth <= innerWidth")
    browser.save_part("classes-panel", tmp_path / "narrow.png")
    browser.click("Hide keys and values")
    assert "acme" not in browser.run("return document.body.textContent")
    assert browser.problems() == []


def test_keys_and_values_are_shown_only_on_request(browser, cluster):
    """HOSTILE stands for a secret. It is in a key, a value, an instance's name, an error and an event's payload."""

    def shows_secret():
        return "onerror" in browser.run("return document.body.textContent")

    (server,) = cluster.form(1).servers
    server.put(f"{HOSTILE}/login", HOSTILE)
    server.ask("event.send", {"name": "deploy", "payload": HOSTILE.encode()})
    with fill(server.address):
        browser.open(server)
        browser.run("document.getElementById('classes').scrollIntoView()")
        browser.wait("every section", lambda seen: seen["queues"] and seen["sizes"][1:] and "failed" in seen["jobs"][1])
        assert "deploy (payload hidden)" in str(browser.seen()["events"])
        assert not shows_secret()
        assert "main" not in browser.seen()["jobs"][2]
        browser.run("document.querySelector('#queues [data-failed]').click()")
        assert browser.seen()["trail"] == "Allsite…outbox (failed)"
        fetched = browser.run("return performance.getEntriesByType('resource').map((one) => one.name).join()")
        assert not re.search("v1/(kv|watch|replicated/(rows|fields))", fetched)

        browser.click("Show keys and values")
        seen = browser.wait("the data", lambda seen: seen["rows"] and seen["keys"])
        assert all("onerror" in str(seen[part]) for part in ("rows", "keys", "events"))
        browser.click(seen["rows"][0][0])
        browser.click(f"{HOSTILE}/login")
        browser.wait("the whole values", lambda seen: seen["row"] and seen["value"])
        browser.click("Pause")
        browser.click("Hide keys and values")
        assert not shows_secret()
        assert "main" not in browser.seen()["jobs"][2]

        browser.reveal()
        browser.reload()
        browser.wait("the page again", lambda seen: seen["queues"] and seen["events"])
        assert not shows_secret()


def test_a_token_shows_its_instance_and_another_shows_none(browser, cluster, tmp_path):
    """What a token has shown goes when the token is revoked."""
    file = tmp_path / "tokens"
    main, none = (
        run("tokens", "generate", str(file), "--name", name, "--prefix", prefix).out.strip()
        for name, prefix in (("main", "replicated/site/main/"), ("none", "metrics-only/"))
    )
    server = cluster.add("--http-tokens", str(file))
    server.start()
    cluster.agree()
    with fill(server.address):
        browser.visit(f"http://{server.http}/#token={none}")
        browser.reveal()
        seen = browser.wait("no right", lambda seen: seen["data_said"] == "Your rights cover no replicated class.")
        assert (seen["names"], seen["queues"]) == ([], [])
        browser.visit(f"http://{server.http}/#token={main}")
        browser.wait("one queue", lambda seen: len(seen["queues"]) == 1)
        assert column(opens(browser, "site", "names")["names"]) == ["main"]
        file.write_text(file.read_text().replace("replicated/site/main/", "other/"))
        wait_until("the instance is gone", lambda: not browser.seen()["names"])


def test_a_key_file_shows_its_instance_of_a_closed_server(browser, cluster, tmp_path):
    """Through `quorate page`."""
    terminal = Terminal(tmp_path / "terminal", cluster)
    cluster.key = terminal.folder / "cluster.key"
    keys.save(cluster.key, keys.generate())
    server = cluster.add("--closed")
    server.start()
    cluster.agree()
    terminal.type("quorate keys generate main.key --client-of cluster.key --role read --prefix replicated/site/main/")
    with fill(server.address, cluster.key):
        for key, instances in (("cluster.key", [HOSTILE, "main"]), ("main.key", ["main"])):
            with page_link(terminal, f"quorate page --key {key}") as link:
                browser.visit(link[0])
                browser.reveal()
                browser.wait("the queues", lambda seen, wanted=instances: len(seen["queues"]) == len(wanted))
                assert column(opens(browser, "site", "names")["names"]) == instances
