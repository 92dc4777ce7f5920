"""The top of the page shows the methods that are slow or have conflicts."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from examples.bookings.desk import Desk
from quorate import SyncClient, Table, command, query
from tests.page.browser import NARROW
from tests.page.example import HOSTILE
from tests.support.waiting import pass_time
from transport.method_stats import REPORT, MethodTable

pytestmark = [pytest.mark.page, pytest.mark.cluster, pytest.mark.timeout(120)]


class CarelessDesk(Desk, name="bookings"):
    """The example with a slow method and a hot row."""

    sold: Table[int, int]

    @query
    def seating_plan(self, show: int) -> list[str]:
        seats = self.taken(show)
        pass_time(1.5)
        return seats

    @command
    def sell(self, show: int, seat: str) -> None:
        self.sold[show] = self.sold.get(show, 0) + 1
        self.book(show, seat, "ann@example.org")
        pass_time(0.02)


def test_a_slow_method_and_a_hot_row_are_at_the_top(browser, cluster, tmp_path):
    watched, other, idle = cluster.form(3).servers

    def visit(server):
        with SyncClient(server.address, timeout_s=60) as client:
            desk = CarelessDesk.on(client)
            for seat in range(25):
                desk.sell(1, f"{server.name}-{seat}")
            desk.book(2, server.name, "bob@example.org")
            desk.mark_sent(2, server.name)
            desk.taken(2)
            desk.totals()
            desk.seating_plan(1)

    with ThreadPoolExecutor() as threads:
        list(threads.map(visit, (watched, other)))
    odd = MethodTable()
    odd.count((HOSTILE, HOSTILE + "\x1b[2J\n"), 0, 0, 0, 0, (0, 0, HOSTILE))
    other.ask(REPORT, {"methods": odd.take()})
    assert "\x1b" not in watched.cli("methods").out

    browser.open(watched)
    rows = browser.wait("five methods", lambda seen: len(seen["methods"]) == 5)["methods"]
    browser.save(tmp_path / "wide.png")
    slow, hot = sorted(rows[:2])
    assert (slow[0], slow[4]) == ("CarelessDesk.seating_plan bookings", "2")
    assert (hot[0], hot[4], hot[-1]) == ("CarelessDesk.sell bookings", "50", "bookings.sold")
    assert int(hot[-2]) > 0
    assert browser.run("return document.getElementById('methods-panel').getBoundingClientRect().bottom") < 600

    browser.click("Show all 7")
    assert browser.seen()["methods"][-1][0] == f"{HOSTILE}\\u{{1b}}[2J\\u{{a}} {HOSTILE}"
    assert browser.run("return window.taken") is None
    idle.kill()
    browser.wait("the missing server", lambda seen: "s2 is not included" in seen["methods_said"])
    browser.resize(NARROW)
    browser.save_part("methods-panel", tmp_path / "narrow.png")
    assert browser.run("return document.documentElement.scrollWidth <= innerWidth")


def test_the_slowest_method_is_shown_although_others_take_more_time_in_all(browser, cluster):
    (server,) = cluster.form(1).servers
    table = MethodTable()
    for number in range(8):
        for _ in range(100):
            table.count(("shop", f"quick_{number}"), 0.01, 0, 0, 0, (0, 0, ""))
    table.count(("shop", "slow"), 0.5, 0, 0, 0, (0, 0, ""))
    server.ask(REPORT, {"methods": table.take()})

    browser.open(server)
    rows = browser.wait("the methods", lambda seen: seen["methods"])["methods"]
    assert [row[0] for row in rows[5:]] == ["slow shop"]
