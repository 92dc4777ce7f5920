"""The help desk of the page "Tenants" on three replicas, through a kill, a deploy and the restore of one tenant."""

import json
import os
import shlex
import signal
import sqlite3
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from quorate import SyncClient, list_instances, query_instances, run_command
from storage.backup.chain import moment_text
from tests.support.command import environment, run
from tests.support.going_back import PATIENTLY
from tests.support.pages import blocks, changed, commands
from tests.support.process import Process, start_all, stop_all, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.long]

PAGE = "docs/applications/tenants.md"
ROOT = Path(__file__).resolve().parents[3]
TENANTS = 1_000
LARGEST = 20_000
RESTORED = "Müller GmbH"
PATIENCE_S = 180
DESK = changed(blocks(PAGE, "Tenants")[0].text.partition("client = ")[0], {"delay_s=3600": "delay_s=0.5"})
NEXT_DESK = changed(
    DESK,
    {
        "    is_overdue: bool = False\n": "    is_overdue: bool = False\n    priority: int = 3\n",
        "Table[int, Ticket]": 'Table[int, Ticket] = Table(index=["priority"])',
    },
)
SERVE = f"""
import json, os, random, signal, sys, threading, uuid
from quorate import ClientError, NodeConfig, consume, hosted

is_over = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: is_over.set())

def visit():
    while not is_over.wait(0.4):
        tenant, title = str(random.randrange({TENANTS})), uuid.uuid4().hex
        try:
            number = Desk.on(client, tenant).open(title)
        except ClientError:
            continue
        os.write(1, f"opened {{tenant}} {{number}} {{title}}\\n".encode())

with hosted(NodeConfig(**json.loads(sys.argv[1])), timeout_s=60) as client:
    with consume(Desk.timers, Desk.escalate, client=client, concurrency=8):
        visitors = [threading.Thread(target=visit) for _ in range(4)]
        for visitor in visitors:
            visitor.start()
        for visitor in visitors:
            visitor.join()
"""


def opened(replica):
    return [line.split()[1:] for line in replica.log_text().splitlines() if line.startswith("opened ")]


def wait_serving(replicas):
    before = [len(opened(replica)) for replica in replicas]

    def have_all_served():
        return all(len(opened(replica)) > count + 20 for replica, count in zip(replicas, before, strict=True))

    wait_for(replicas, "tickets from every replica", have_all_served, timeout_s=PATIENCE_S)


def tickets_of(desk):
    return {number: (ticket.title, ticket.is_overdue) for number, ticket in desk.tickets.items()}


def replicas_of(program, addresses, target):
    shared = {"peers": addresses, "bootstrap_expect": 3, "backup_to": str(target), "profile": "lan", "http": "off"}
    folder, env = program.parent, environment({"PYTHONPATH": str(ROOT)})
    for index, address in enumerate(addresses):
        settings = json.dumps(shared | {"data_dir": str(folder / f"r{index}"), "name": f"r{index}", "bind": address})
        yield Process(folder, f"r{index}", sys.executable, str(program), settings, env=env)


def kill_leader(client, replicas):
    leader = next(member["name"] for member in client.call("members") if member["role"] == "leader")
    killed = next(replica for replica in replicas if replica.name == leader)
    server = int((killed.log.parent / leader / "lock").read_text())
    killed.kill()
    with suppress(ProcessLookupError):
        os.kill(server, signal.SIGKILL)
    wait_serving([replica for replica in replicas if replica is not killed])
    killed.start()
    wait_serving(replicas)


def deploy(program, replicas):
    program.write_text(NEXT_DESK + SERVE)
    for replica in replicas:
        replica.signal(signal.SIGTERM)
        assert replica.wait_exit(PATIENCE_S) == 0
        replica.start()
        wait_serving(replicas)


def test_no_ticket_or_job_of_a_thousand_tenants_is_lost(cluster, tmp_path):
    page, program, target = {"__name__": __name__}, tmp_path / "desk.py", tmp_path / "backups"
    exec(DESK, page)
    desk_class, addresses = page["Desk"], [f"127.0.0.1:{cluster.port(index)}" for index in range(3)]
    program.write_text(DESK + SERVE)
    target.mkdir()
    replicas = [*replicas_of(program, addresses, target)]

    def add_old_tickets(desk, count):
        for _ in range(count):
            desk.tickets.add(page["Ticket"]("old", True))

    def fill(desk, size):
        for first in range(0, size, 1_000):
            run_command(desk, add_old_tickets, min(1_000, size - first))

    def typed(line, words):
        arguments = [words.get(word, word) for word in shlex.split(line)[1:]]
        done = run(*arguments, *(f"--address={address}" for address in addresses), *PATIENTLY)
        assert done.code == 0, done

    with ExitStack() as stack:
        stack.callback(stop_all, replicas)
        start_all(replicas)
        wait_serving(replicas)
        client = stack.enter_context(SyncClient(*addresses, timeout_s=PATIENCE_S))
        sizes = {str(rank): LARGEST // (rank + 1) ** 2 + 1 for rank in range(TENANTS)} | {RESTORED: 2_000}
        with ThreadPoolExecutor(32) as pool:
            list(pool.map(fill, [desk_class.on(client, tenant) for tenant in sizes], sizes.values()))
        restored = desk_class.on(client, RESTORED)
        kept = restored.open("kept")

        kill_leader(client, replicas)
        before = moment_text(time.time())
        deploy(program, replicas)

        mistake = restored.open("mistake")
        export, restore = commands(f"{PAGE}#Erase, export and restore one tenant")
        typed(restore, {"s3://acme/shop": str(target), "10min ago": before})
        typed(export, {"müller.sqlite": str(tmp_path / "müller.sqlite")})
        with closing(sqlite3.connect(tmp_path / "müller.sqlite")) as database:
            assert database.execute("SELECT count(*) FROM desk_tickets").fetchall() == [(sizes[RESTORED] + 1,)]
        later = restored.open("later")
        assert later != mistake
        wait_serving(replicas)

        expected = defaultdict(dict, {RESTORED: {kept: "kept", later: "later"}})
        for replica in replicas:
            for tenant, number, title in opened(replica):
                assert expected[tenant].setdefault(int(number), title) == title

        def have_all_jobs_run():
            found = query_instances(desk_class, client, tickets_of)
            for tenant, size in sizes.items():
                titles = {number: title for number, (title, _) in found[tenant].items()}
                assert expected[tenant].items() <= titles.items()
                assert [*titles.values()].count("old") == size
            assert len(found[RESTORED]) == sizes[RESTORED] + 2
            return all(found[tenant][number][1] for tenant, numbers in expected.items() for number in numbers)

        wait_for(replicas, "the jobs of all tickets", have_all_jobs_run, timeout_s=PATIENCE_S, period_s=1)
        assert list_instances(desk_class, client) == sorted(sizes)
        print(f"{sum(map(len, expected.values()))} tickets were opened meanwhile")
