"""`change_rows` on real servers: with kills, rivals, hot rows, a limited key and a full store."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from random import Random
from threading import Event

import pytest

from quorate import Client, Refused, Replicated, StoreFull, SyncClient, Table, change_rows, command, query
from tests.cluster.harness import generate
from tests.support.command import ROOT, environment
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.cluster

ROWS, BONUS = 10_000, 1_000_000


class Bank(Replicated, name="bank"):
    accounts: Table[int, int]

    @command
    def open(self, numbers):
        self.accounts.update(dict.fromkeys(numbers, 0))

    @command
    def pay(self, number):
        self.accounts[number] += 1

    @query
    def balances(self):
        return [*self.accounts.values()]

    def add_bonus(self, number, balance):
        self.accounts[number] = balance + BONUS

    def close(self, number, _balance):
        del self.accounts[number]


def add_bonuses(*addresses):
    """The first process to reach a certain row kills the leader, and those that reach two others kill themselves."""

    def change(bank, number, balance):
        if number in (2_000, 5_000, 8_000):
            try:
                os.mkdir(str(number))
            except FileExistsError:
                pass
            else:
                os.kill(int(os.environ["LEADER"]) if number == 5_000 else os.getpid(), signal.SIGKILL)
        bank.add_bonus(number, balance)

    with SyncClient(*addresses, timeout_s=30) as client:
        assert change_rows(Bank.on(client), Bank.accounts, change, name="bonus") == ROWS


@pytest.mark.slow
def test_three_processes_change_hot_rows_once_although_two_of_them_and_the_leader_die(cluster, tmp_path):
    addresses, is_over = [one.address for one in cluster.form().running], Event()

    def pay(seed):
        paid, rng = Counter(), Random(seed)
        with SyncClient(*addresses, timeout_s=60) as client:
            while not is_over.is_set():
                Bank.on(client).pay(number := rng.randrange(0, ROWS, 500) if seed else 1_234)
                paid[number] += 1
        return paid

    with SyncClient(*addresses, timeout_s=60) as client, ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(is_over.set)
        bank, leader = Bank.on(client), cluster.leader()
        for first in range(0, ROWS, 2_500):
            bank.open(range(first, first + 2_500))
        payers = [pool.submit(pay, seed) for seed in range(3)]
        line, env = [sys.executable, "-P", __file__, *addresses], {"PYTHONPATH": str(ROOT), "LEADER": str(leader.pid)}
        processes = [stack.enter_context(subprocess.Popen(line, cwd=tmp_path, env=environment(env))) for _ in range(3)]
        for process in processes:
            stack.callback(process.kill)

        assert sorted(process.wait(2 * DEADLINE_S) for process in processes) == [-9, -9, 0]
        assert leader.wait_exit() == -9
        is_over.set()
        paid = sum((payer.result() for payer in payers), Counter())
        assert paid[1_234]
        assert bank.balances() == [BONUS + paid[number] for number in range(ROWS)]


@pytest.mark.slow
def test_rows_move_once_although_the_leader_dies_and_another_client_resumes(cluster):
    def move(bank, number, _balance):
        bank.accounts[number * 7_919 % ROWS | 1] = bank.accounts.pop(number) + 1

    def crash(done, _total):
        if done > 1_000:
            os.kill(leader.pid, signal.SIGKILL)
            raise EOFError

    addresses, leader = [one.address for one in cluster.form().running], cluster.leader()
    with SyncClient(*addresses, timeout_s=60) as client:
        Bank.on(client).open(range(0, ROWS, 2))
        with pytest.raises(EOFError):
            change_rows(Bank.on(client), Bank.accounts, move, name="move", progress=crash)
    assert leader.wait_exit() == -9
    with SyncClient(*addresses, timeout_s=60) as client:
        assert change_rows(Bank.on(client), Bank.accounts, move, name="move") == ROWS // 2
        assert Bank.on(client).balances() == [1] * (ROWS // 2)


async def test_a_key_for_one_instance_changes_it_and_purges_a_full_store(cluster, tmp_path):
    cluster.key = generate(tmp_path / "cluster.key")
    rights = "--client-of", str(cluster.key), "--role", "write", "--prefix", "replicated/bank/acme/"
    key, server = generate(tmp_path / "acme.key", *rights), cluster.add("--quota", "100k")
    server.start()
    cluster.agree()
    async with Client(server.address, key=key, timeout_s=30) as client:
        bank = Bank.on(client, "acme")
        await bank.open.aio(range(100))
        await change_rows.aio(bank, Bank.accounts, Bank.add_bonus, name="bonus")
        assert await bank.balances.aio() == [BONUS] * 100
        with pytest.raises(Refused):
            await change_rows.aio(Bank.on(client, "other"), Bank.accounts, name="bonus")

    with SyncClient(server.address, key=key, timeout_s=30) as client:
        bank = Bank.on(client, "acme")

        def is_full():
            try:
                bank.open(range(len(bank.balances()) + 500))
            except StoreFull:
                return True
            return False

        wait_until("the store is full", is_full)
        with pytest.raises(StoreFull, match="pass name=None"):
            change_rows(bank, Bank.accounts, Bank.close, name="purge")
        assert change_rows(bank, Bank.accounts, Bank.close, name=None) > 100
        assert bank.balances() == []


if __name__ == "__main__":
    add_bonuses(*sys.argv[1:])
