"""An application's data outlives five releases, an erasure and a mistake, on three replicas under traffic."""

from __future__ import annotations

import json
import re
import sqlite3
import time
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from quorate import SyncClient, change_rows
from quorate.testing import check_shape
from tests.support.changing_shop import Shop1, Shop2, Shop3, Shop4, email_of
from tests.support.command import PROGRAM, ROOT, run, typed
from tests.support.hosting import Host
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.cluster

USERS = "replicated/shop/default/customers/"
ERASED = 7


class Replicas:
    """Three hosts, each with a server and the application under `quorate run`."""

    def __init__(self, folder, stack):
        self.backups, self._ledgers = folder / "backups", folder / "ledgers"
        self.backups.mkdir()
        self._ledgers.mkdir()
        self.hosts = [Host(folder / name) for name in "abc"]
        self.addresses = [host.address for host in self.hosts]
        self._stacks = {host: stack.enter_context(ExitStack()) for host in self.hosts}
        self._running, self._starts = {}, 0
        for host in self.hosts:
            host.variables |= {
                "PYTHONPATH": str(ROOT),
                "QUORATE_NAME": host.folder.name,
                "QUORATE_PEER": " ".join(self.addresses),
                "QUORATE_BOOTSTRAP_EXPECT": "3",
                "QUORATE_BACKUP_TO": str(self.backups),
                "QUORATE_BACKUP_EVERY": "24h",
            }
            self._start(host, 1)
        self._wait_until_ready()

    def _start(self, host, release):
        self._starts += 1
        ledger = self._ledgers / str(self._starts)
        ledger.touch()
        application = PROGRAM[0], "-m", "tests.support.changing_shop", str(release), str(ledger)
        running = host.running(PROGRAM[1], "run", "--grace", "100", "--", *application)
        self._running[host] = self._stacks[host].enter_context(running), ledger

    def _wait_until_ready(self):
        for address in self.addresses:
            wait_until(f"{address} is ready", lambda at=address: typed("health", "--ready", "--address", at).code == 0)

    def _stop(self, host):
        process, _ = self._running.pop(host)
        process.terminate()
        assert process.wait(DEADLINE_S) == 0, host.log
        self._stacks[host].close()

    def begin_traffic(self, rows):
        (self._ledgers / "draft").write_text(str(rows))
        (self._ledgers / "draft").rename(self._ledgers / "rows")
        self.wait_for_orders()

    def end_traffic(self):
        (self._ledgers / "end").touch()
        for _, ledger in self._running.values():
            wait_until("no order is under way", ledger.with_name(f"idle-{ledger.name}").exists)

    def wait_for_orders(self):
        """Return when each replica has taken another order."""
        sizes = {ledger: ledger.stat().st_size for _, ledger in self._running.values()}

        def have_grown():
            for host, (process, _) in self._running.items():
                assert process.poll() is None, host.log
            return all(ledger.stat().st_size > size for ledger, size in sizes.items())

        wait_until("each replica takes an order", have_grown, 4 * DEADLINE_S)  # One may purge first.

    def deploy(self, release, count=3):
        for host in self.hosts[:count]:
            self._stop(host)
            self._start(host, release)
            self.wait_for_orders()
            self._wait_until_ready()

    def orders(self):
        """The number, buyer and release of each acknowledged order."""
        lines = "".join(ledger.read_text() for ledger in self._ledgers.glob("[0-9]*")).splitlines()
        return sorted(tuple(map(int, line.split())) for line in lines)

    def quorate(self, *arguments):
        done = run(*map(str, arguments), env={"QUORATE_ADDRESS": self.addresses[1]})
        assert done.code == 0, done
        return done.out

    def erase(self, email):
        """As docs/operations/erase.md says; returns the number of rows."""
        keys = [json.loads(line)["key"] for line in self.quorate("export", "-").splitlines() if email in line]
        for key in keys:
            self.quorate("kv", "delete", key)
        return len(keys)


def ask(file, question):
    with closing(sqlite3.connect(file)) as database:
        return database.execute(question).fetchall()


def test_the_check_of_the_releases_asks_only_about_the_new_member(tmp_path, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    file = tmp_path / "shop.shape.json"
    check_shape(Shop1, file)
    check_shape(Shop2, file)
    with pytest.raises(AssertionError, match="rollback") as raised:
        check_shape(Shop3, file)
    (finding,) = re.findall(r'accept=\["(.+)"\]', str(raised.value))
    assert "plan" in finding
    check_shape(Shop3, file, accept=[finding])
    check_shape(Shop4, file)


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param(3_000, marks=pytest.mark.slow),
        pytest.param(200_000, marks=pytest.mark.long),
    ],
)
def test_no_request_fails_and_no_write_is_lost_while_the_data_is_reshaped_erased_and_undone(tmp_path, rows):
    with ExitStack() as stack:
        replicas = Replicas(tmp_path, stack)
        client = stack.enter_context(SyncClient(*replicas.addresses, timeout_s=60))
        shop = Shop3.on(client)
        for first in range(0, rows, 1_000):
            Shop1.on(client).sign_up(range(first, first + 1_000))
        replicas.begin_traffic(rows)

        # Rename a table, and split a field.
        replicas.deploy(2)
        assert change_rows(Shop2.on(client), Shop2.users, Shop2.split_name, name="split names") > rows
        replicas.deploy(3)
        change_rows(shop, Shop3.users, name=None)

        # One replica writes an enum's new member, and is rolled back.
        replicas.deploy(4, count=1)
        replicas.deploy(3, count=1)

        # Erase a person.
        wait_until("all is shipped", lambda: (saved := client.call("backup.ship")) and not saved["why_not"])
        before = int(time.time()) + 1
        wait_until("that moment is over", lambda: time.time() > before + 1)
        assert replicas.erase(email_of(ERASED)) == 1
        assert shop.names_of(email_of(ERASED)) == []

        # A bad release deletes a tenth of the users. SQL says how many, in a file of one revision.
        replicas.deploy(5, count=1)
        replicas.deploy(3, count=1)
        replicas.quorate("export", damage := tmp_path / "damage.sqlite")
        assert ask(damage, f"SELECT count(*) FROM shop_customers WHERE _key < {rows}") == [(rows - rows // 10 - 1,)]
        assert ask(damage, "SELECT sum(orders) FROM shop_customers") == ask(damage, "SELECT count(*) FROM shop_orders")

        # Undo that from the backups, and repeat the erasure.
        file = tmp_path / "before.jsonl"
        replicas.quorate("export", file, "--from", replicas.backups, "--at", f"@{before}", "--prefix", USERS)
        replicas.quorate("import", file, "--dry-run")
        assert shop.names_of(email_of(3)) == []
        replicas.quorate("import", file)
        assert shop.names_of(email_of(3)) == ["F3 L3"]
        assert replicas.erase(email_of(ERASED)) == 1

        replicas.wait_for_orders()
        replicas.end_traffic()
        replicas.quorate("export", end := tmp_path / "end.sqlite")
        orders = replicas.orders()
        assert not any("Traceback" in host.log for host in replicas.hosts)

    assert {release for *_, release in orders} == {1, 2, 3, 4, 5}
    assert ask(end, "SELECT _key, _value FROM shop_orders ORDER BY _key") == [order[:2] for order in orders]
    bought = Counter(buyer for _, buyer, _ in orders)
    plans = {key: "free" for key in range(rows) if key != ERASED}
    plans |= {number: "gold" if release == 4 else "free" for number, _, release in orders}
    expected = {(key, email_of(key), f"F{key}", f"L{key}", plan, bought[key]) for key, plan in plans.items()}
    assert not expected ^ {*ask(end, "SELECT _key, email, first, last, plan, orders FROM shop_customers")}
    assert ("name",) not in ask(end, "SELECT name FROM pragma_table_info('shop_customers')")
