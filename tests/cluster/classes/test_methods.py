"""The statistics of methods, from the programs that make the calls to `quorate methods` and the metrics."""

import asyncio
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.request import Request, urlopen

import pytest

from quorate import Client, Queue, Replicated, SyncClient, Table, command, consume, query, query_instances
from tests.support.command import ROOT, environment, typed
from tests.support.pages import commands
from tests.support.waiting import wait_until
from transport import keys

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SECRET = "hunter2"


class Till(Replicated, name="the till"):
    cents: Table[int, int]
    jobs: Queue[int]

    @command
    def put(self, key: int) -> None:
        self.cents[key] = 1

    @command
    def fill(self, first: int, rows: int) -> None:
        for key in range(first, first + rows):
            self.put(key)

    @command
    def plan(self, jobs: int) -> None:
        for key in range(jobs):
            self.jobs.append(key)

    @query
    def get(self, key: int) -> int:
        return self.cents[key]

    @query
    def total(self) -> int:
        return sum(self.cents.values())


@pytest.fixture(autouse=True)
def prompt_reports(monkeypatch):
    """A busy machine must not lose the last report."""
    monkeypatch.setattr("transport.client.servers.REFRESH_S", 0.1)
    monkeypatch.setattr("transport.client.method_reports.LAST_REPORT_S", 1)


def figures(server, method, calls):
    """Wait until a method has so many calls, and return its row."""

    def look():
        return [row for row in server.ask("methods")["methods"] if row["method"] == method and row["calls"] >= calls]

    [row] = wait_until(f"{calls} calls of {method} are reported", look)
    assert row["calls"] == calls
    return row


def page(server, path, token=""):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    with urlopen(Request(f"http://{server.http}{path}", headers=headers)) as response:
        return response.read().decode()


FORKING = """
import os, sys
from examples.bookings.desk import Desk
from quorate import SyncClient
from transport.client import method_reports

method_reports.LAST_REPORT_S = 1
desk = Desk.on(SyncClient(sys.argv[1], timeout_s=60), sys.argv[2])
desk.book(1, "A1", sys.argv[2])
for _ in range(2):
    if not os.fork():
        desk.book(1, "A1", sys.argv[2])
        sys.exit()
    os.wait()
"""


def test_the_manuals_command_adds_up_all_processes_and_servers(cluster):
    """The programs fork with calls that they have not reported, and exit without closing their clients."""
    first, second, third = cluster.form(3).servers
    [line] = commands("docs/applications/speed.md", "Find the slow methods")
    arguments = shlex.split(line)[1:]
    assert "No calls have been reported" in third.cli(*arguments).out
    for server in (first, second):
        subprocess.run([sys.executable, "-c", FORKING, server.address, SECRET], check=True, cwd=ROOT, env=environment())
    assert figures(third, "Desk.book", 6)["rows_written"] == 3
    metrics = page(first, "/metrics")
    assert 'quorate_method_seconds_count{class="bookings",method="Desk.book"} 3.0' in metrics
    assert SECRET not in metrics + page(third, "/v1/methods")

    killed = first.actor("gateway")["incarnation"]
    first.ask("actors.kill", {"target": f"gateway@{killed}"})
    wait_until("the gateway has restarted", lambda: first.actor("gateway")["incarnation"] > killed)
    figures(third, "Desk.book", 6)
    second.kill()
    head, row, note = third.cli(*arguments).out.splitlines()
    assert head.split() in map(str.split, (ROOT / "docs/applications/speed.md").read_text().splitlines())
    assert row.split()[:2] == ["bookings", "Desk.book"]
    assert note == "s1 is not included, because it did not answer."
    assert third.cli(*arguments, "--format", "json").json["missing"] == [{"name": "s1", "why": "did not answer"}]


CHILDREN = """
import multiprocessing, os, signal, sys, threading
from examples.bookings.desk import Desk
from quorate import SyncClient
from transport.client import blocking, method_reports

blocking.LAST_REPORT_S = method_reports.LAST_REPORT_S = 1
shared, server = SyncClient(sys.argv[1], timeout_s=60), int(sys.argv[2])

def inherits_a_client():
    Desk.on(shared).book(1, "A1", "ann")

def drops_its_own_client():
    Desk.on(SyncClient(sys.argv[1], timeout_s=60)).book(1, "A1", "ann")

def leaves_a_thread():
    lock = shared.lock("work").__enter__()
    threading.Thread(target=lambda: (threading.main_thread().join(), os._exit(not lock.is_held))).start()

def loses_the_server():
    blocking.LAST_REPORT_S = 0.1
    Desk.on(shared).book(1, "A1", "ann")
    os.kill(server, signal.SIGSTOP)

for name in sys.argv[3:]:
    child = multiprocessing.get_context("fork").Process(target=globals()[name], daemon=True)
    child.start()
    child.join(30)
    os.kill(server, signal.SIGCONT)
    assert child.exitcode == 0, name
"""


def test_a_child_of_multiprocessing_reports_at_its_end(cluster):
    """The report neither takes a lock from a thread that continues, nor hangs if the server is silent."""
    [server] = cluster.form(1).servers

    def run_children(*names):
        program = [sys.executable, "-c", CHILDREN, server.address, str(server.pid), *names]
        subprocess.run(program, check=True, cwd=ROOT, env=environment())

    run_children("inherits_a_client", "drops_its_own_client")
    figures(server, "Desk.book", 2)
    run_children("leaves_a_thread", "loses_the_server")


def test_every_way_to_call_is_counted_once(cluster):
    [server] = cluster.form(1).servers

    async def from_tasks():
        async with Client(server.address, timeout_s=60) as client:
            await asyncio.gather(*map(Till.on(client).get.aio, range(50)))

    with SyncClient(server.address, timeout_s=60) as client, ThreadPoolExecutor(12) as threads:
        till = Till.on(client)
        for first in range(0, 12_000, 3_000):
            till.fill(first, 3_000)
        for key in range(5):
            with pytest.raises(KeyError):
                till.get(-1)
            till.get(key)
        list(threads.map(till.get, range(200)))
        asyncio.run(from_tasks())
        till.total()
        till.plan(40)
        with consume(till.jobs, till.put, concurrency=6):
            figures(server, "Till.put", 40)
        row = figures(server, "Till.get", 260)
        assert (row["class"], row["errors"], row["rows_read"], row["rows_written"]) == ("the till", 5, 260, 0)
        assert row["fetches"] >= 260
        assert figures(server, "Till.fill", 4)["rows_written"] == 12_000
        assert figures(server, "Till.total", 1)["rows_read"] == 12_000
    figures(server, "Till.put", 40)


def test_the_busiest_instances_are_added_up_over_the_servers_within_the_readers_rights(cluster, tmp_path):
    cluster.key, tokens = tmp_path / "cluster.key", str(tmp_path / "tokens.toml")
    keys.save(cluster.key, keys.generate())
    prefix, odd = "replicated/the%20till/small/", "Müller\x1b/GmbH"
    keys.save(tmp_path / "small", keys.limited_client(keys.load(cluster.key), "read", (prefix,)))
    every = typed("tokens", "generate", tokens, "--name", "every").out.strip()
    small = typed("tokens", "generate", tokens, "--name", "small", "--prefix", prefix).out.strip()
    first, second = servers = [cluster.add("--http-tokens", tokens) for _ in range(2)]
    for server in servers:
        server.start()
    cluster.agree()
    for server in servers:
        with SyncClient(server.address, key=cluster.key, timeout_s=60) as client:
            Till.on(client, odd).fill(0, 3_000)
            with pytest.raises(KeyError):
                Till.on(client, odd).get(-1)
            query_instances(Till, client, Till.total)  # A report is no call of any one instance.
            query_instances(Till, client, Till.total, instances=[odd, "small"])
    with SyncClient(first.address, key=tmp_path / "small", timeout_s=60) as client:
        Till.on(client, "small").total()
        forged = [["the till", "Till.total"], *first.ask("methods.local")["methods"][0][1:-1]]
        client.call("methods.report", {"methods": [[*forged, [["replicated/the%20till/forged/", 1, 99.0]]]]})

    def reported():
        return {row["instance"]: row for row in second.ask("methods.instances")["instances"]}

    wait_until(
        "all is reported", lambda: {name: row["calls"] for name, row in reported().items()} == {odd: 4, "small": 1}
    )
    assert (reported()[odd]["errors"], reported()[odd]["rows_written"]) == (2, 6_000)
    for command_name in ("methods", "sizes"):
        shown = second.cli(command_name, "--instances").out
        assert "Müller" in shown
        assert "\x1b" not in shown
        assert "Müller" in page(second, f"/v1/{command_name}/instances", every)
        with SyncClient(second.address, key=tmp_path / "small") as client:
            limited = str(client.call(f"{command_name}.instances", {"prefixes": [""]}))
        for text in (limited, page(second, f"/v1/{command_name}/instances", small)):
            assert "ller" not in text
            assert ("small" in text) == (command_name == "methods")
    assert "ller" not in page(first, "/metrics", every).replace("caller", "").replace("smaller", "")


def test_one_instance_is_enough_to_report_but_only_a_whole_class_reveals_names(cluster, tmp_path):
    cluster.key, tokens = tmp_path / "cluster.key", str(tmp_path / "tokens.toml")
    keys.save(cluster.key, keys.generate())
    prefixes = {"class": "replicated/the%20till/", "instance": "replicated/the%20till/default/", "other": "shop/"}
    prefixes["scraper"] = "metrics-only/"
    token = {}
    for name, prefix in prefixes.items():
        keys.save(tmp_path / name, keys.limited_client(keys.load(cluster.key), "read", (prefix,)))
        token[name] = typed("tokens", "generate", tokens, "--name", name, "--prefix", prefix).out.strip()
    server = cluster.add("--http-tokens", tokens)
    server.start()
    cluster.agree()
    with SyncClient(server.address, key=tmp_path / "instance") as client:
        Till.on(client).total()
    figures(server, "Till.total", 1)
    for name in prefixes:
        with SyncClient(server.address, key=tmp_path / name) as client:
            shown = [str(client.call(op, {"prefixes": [""]})) for op in ("methods", "methods.local")]
        shown += [page(server, path, token[name]) for path in ("/v1/methods", "/metrics")]
        assert ["Till.total" in text for text in shown] == [name == "class"] * 3 + [name in ("class", "scraper")]

    with SyncClient(server.address, key=tmp_path / "other") as client:
        client.call("methods.report", server.ask("methods.local"))
    figures(server, "", 1)
    figures(server, "Till.total", 1)
    assert "action=methods" not in server.log_text()
