"""Watches of queries, stale answers and singletons while servers and workers die."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from quorate import Refused, SyncClient, command, delete_instance, list_instances, singleton
from tests.cluster.harness import generate
from tests.support.bank import Bank
from tests.support.cluster import Cluster
from tests.support.command import environment
from tests.support.waiting import pass_time, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.long]

WORKER = """
import os, sys
from quorate import SyncClient, singleton
from tests.support.bank import Bank

client = SyncClient(sys.argv[1])
bank = Bank.on(client)

def work():
    for _ in bank.count.watch():
        if bank.balances(0) != [os.getpid()]:
            bank.set({0: os.getpid()})

singleton(client, "job", work, ttl_s=3).start()
sys.stdin.read()
"""


def test_reading_outlasts_a_restore_a_leader_and_the_quorum(cluster: Cluster, tmp_path: Path) -> None:
    """One watch and one copy live through all of it, and the age of the copy shows the outage."""
    servers = list(cluster.form().running)
    with ThreadPoolExecutor(1) as watcher, SyncClient(*(one.address for one in servers), timeout_s=10) as client:
        bank = Bank.on(client)
        seen: list[list[int]] = []
        watching = watcher.submit(seen.extend, bank.balances.watch(1))

        def both_see(balance: int) -> None:
            wait_until(f"the watch has {balance}", lambda: seen[-1:] == [[balance]])
            wait_until(f"the copy has {balance}", lambda: bank.balances.stale(1).answer == [balance])

        bank.set(dict.fromkeys(range(1_500), 1))
        assert servers[0].cli("backup", str(tmp_path / "backup")).code == 0
        bank.set({1: 2, 2_000: 2})
        both_see(2)
        assert bank.count.stale().answer == 1_501

        assert servers[0].cli("restore", str(tmp_path / "backup"), "--replace").code == 0
        both_see(1)
        wait_until("the new row is gone", lambda: bank.count.stale().answer == 1_500)

        cluster.leader().kill()
        bank.set({1: 3})
        both_see(3)

        cluster.followers()[0].kill()
        lost_at = time.monotonic()
        pass_time(3)
        for step in ("fetched from the last server", "without any server"):
            outage_s, stale = time.monotonic() - lost_at, bank.balances.stale(1, 1_400)
            assert stale.answer == [3, 1], step
            assert stale.age_s is not None
            assert stale.age_s > outage_s - 1
            for server in cluster.running:
                server.kill()

        for server in servers:
            server.start()
        cluster.leader()
        bank.set({1: 4})
        both_see(4)
        wait_until("the copy is young again", lambda: (bank.count.stale().age_s or 1) < 1)
        assert not watching.done()


def test_work_moves_on_when_its_process_stands_still_or_dies(cluster: Cluster) -> None:
    """A worker that lost the lock queues again, and one that ends gives the lock back."""
    address = cluster.form(1).leader().address
    command = [sys.executable, "-c", WORKER, address]
    workers = [subprocess.Popen(command, stdin=subprocess.PIPE, env=environment()) for _ in range(2)]
    try:
        with SyncClient(address) as client:
            bank = Bank.on(client)
            pid = wait_until("one works", lambda: bank.balances(0)[0])
            first, second = sorted(workers, key=lambda worker: worker.pid != pid)

            first.send_signal(signal.SIGSTOP)
            wait_until("the other works", lambda: bank.balances(0) == [second.pid])
            first.send_signal(signal.SIGCONT)
            second.kill()
            wait_until("the first works again", lambda: bank.balances(0) == [first.pid])

            first.communicate(timeout=30)
            assert (first.returncode, client.holder("job")) == (0, None)
    finally:
        for worker in workers:
            with worker:
                worker.kill()


def test_a_call_needs_the_prefix_of_each_instance(cluster: Cluster, tmp_path: Path) -> None:
    """So does a deletion, and a list needs that of the class."""
    cluster.key = generate(tmp_path / "cluster.key")
    rights = "--role", "write", "--prefix", "replicated/bank/a/", "--prefix", "replicated/bank/b/"
    key = generate(tmp_path / "two.key", "--client-of", str(cluster.key), *rights)

    class Branch(Bank, name="bank"):
        @command
        def open_with(self, other: str, account: int) -> None:
            self.set({account: 1})
            Bank.on(self, other).set({account: 1})

    with SyncClient(cluster.form(1).leader().address, key=key, timeout_s=30) as client:
        a, b, c = (Branch.on(client, name) for name in "abc")
        a.open_with("b", 1)
        for call in (lambda: a.open_with("c", 2), lambda: delete_instance(c), lambda: list_instances(Bank, client)):
            with pytest.raises(Refused):
                call()
        assert (a.count(), b.count()) == (1, 1)
        delete_instance(b)
        assert (a.count(), b.count()) == (1, 0)


def test_a_key_for_one_instance_and_one_lock_is_enough(cluster: Cluster, tmp_path: Path) -> None:
    """Watches, copies and singletons ask for nothing outside of these prefixes."""
    cluster.key = generate(tmp_path / "cluster.key")
    rights = "--role", "write", "--prefix", "replicated/bank/acme/", "--prefix", "lock/job/"
    key = generate(tmp_path / "acme.key", "--client-of", str(cluster.key), *rights)

    def fill() -> None:
        for step, rows in enumerate(bank.count.watch()):
            if rows == step < 3:
                bank.set({rows: 1})

    with SyncClient(cluster.form(1).leader().address, key=key, timeout_s=30) as client:
        bank = Bank.on(client, "acme")
        with singleton(client, "job", fill):
            wait_until("the copy has all rows", lambda: bank.count.stale().answer == 3)
        with pytest.raises(Refused):
            Bank.on(client, "other").count.stale()


def test_watches_of_a_key_for_two_rows_ask_for_nothing_between_them(cluster: Cluster, tmp_path: Path) -> None:
    """A poll that both rows share would be refused."""
    cluster.key = generate(tmp_path / "cluster.key")
    rights = [part for row in (1, 2) for part in ("--prefix", f"replicated/bank/default/accounts/{row:020d}")]
    key = generate(tmp_path / "rows.key", "--client-of", str(cluster.key), "--role", "read", *rights)
    address = cluster.form(1).leader().address
    seen: dict[tuple[int, ...], list[list[int]]] = {(1,): [], (2,): [], (1, 2): []}

    with (
        ThreadPoolExecutor(len(seen)) as threads,
        SyncClient(address, key=cluster.key, timeout_s=30) as owner,
        SyncClient(address, key=key, timeout_s=30) as client,
    ):
        for rows, answers in seen.items():
            threads.submit(answers.extend, Bank.on(client).balances.watch(*rows))

        def all_see(balance: int) -> None:
            wait_until("all have it", lambda: all(seen[rows][-1:] == [[balance] * len(rows)] for rows in seen))

        for balance in range(3):
            Bank.on(owner).set({1: balance, 2: balance})
            all_see(balance)
