"""The manual's recipe for feeding a warehouse, and what it says about a restore."""

import sqlite3
from contextlib import closing

import pytest

from quorate import SyncClient, run_command, run_query
from quorate.testing import MemoryClient
from tests.support.instance_restores import InstanceRestore
from tests.support.pages import blocks
from tests.support.waiting import DEADLINE_S, wait_until

DAY = 86_400


@pytest.fixture
def page():
    page = {"__name__": __name__}
    exec(blocks("docs/applications/feed.md")[0].text, page)
    return page


def loaded(path):
    with closing(sqlite3.connect(path)) as warehouse:
        if not warehouse.execute("SELECT * FROM sqlite_schema").fetchall():
            return []
        return [item for (item,) in warehouse.execute("SELECT item FROM sales ORDER BY id")]


def test_the_warehouse_gets_each_sale_once(page, tmp_path):
    path, sale = tmp_path / "missing" / "warehouse.db", page["Sale"]
    with MemoryClient() as client, page["feed"](client, str(path)):
        till = page["Till"].on(client)
        till.sell(sale("pen", 150))
        with pytest.raises(ZeroDivisionError):
            run_command(till, lambda till: (till.sell(sale("undone", 1)), 1 / 0))
        client.drain(4 * DAY)  # The warehouse is down.
        path.parent.mkdir()
        till.sell(sale("ink", 900))
        run_command(till, lambda till: [till.to_warehouse.append(row) for row in till.sales.items()])
        client.drain(DAY)
        assert loaded(path) == ["pen", "ink"]
        assert not run_query(till, lambda till: list(till.to_warehouse.failed()))


@pytest.mark.slow
def test_the_warehouse_keeps_what_a_restore_has_undone(page, quorate_servers, tmp_path):
    path, sale = str(tmp_path / "warehouse.db"), page["Sale"]
    with SyncClient(*quorate_servers.addresses, timeout_s=DEADLINE_S) as client:
        till = page["Till"].on(client)
        instance = InstanceRestore(client, [*quorate_servers.addresses], tmp_path, "till/default")

        def sell_and_feed(item):
            till.sell(sale(item, 100))
            with page["feed"](client, path):
                wait_until("the sale is loaded", lambda: item in loaded(path))

        till.sell(sale("waiting", 100))
        instance.back_up()
        sell_and_feed("forgotten")
        instance.restore(lambda _: None)
        assert run_query(till, lambda till: [one.item for _, one in till.to_warehouse]) == ["waiting"]
        sell_and_feed("new")
        assert run_query(till, lambda till: [one.item for one in till.sales.values()]) == ["waiting", "new"]
        assert loaded(path) == ["waiting", "forgotten", "new"]
