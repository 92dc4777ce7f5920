"""Schedules on real servers: limited keys, forks, wrong clocks, a full store, imports, and names."""

import json
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from quorate import StoreFull, SyncClient, delete_instance, list_instances, schedule
from tests.cluster.harness import generate
from tests.support import ticking as program
from tests.support.command import ROOT, environment
from tests.support.consumer import Tally
from tests.support.process import Process
from tests.support.releases import PREVIOUS, export
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.long]

INSTANCE = "replicated/tally/default/"
YEAR_S = 365 * 86_400
SHIFT = """
import time
real = time.time_ns
time.time_ns = lambda: real() + {} * 10**9
time.time = lambda: time.time_ns() / 1e9
"""
FORKING = """
import os, sys
from quorate import SyncClient, schedule
from tests.support.consumer import Tally
schedule(Tally.on(SyncClient(sys.argv[1])).jobs, 1, cron="* * * * * *").start()
if not os.fork():
    sys.exit()
os.wait()
sys.stdin.read()
"""


def connected(cluster, key=None):
    return SyncClient(*(one.address for one in cluster.servers), key=key, timeout_s=DEADLINE_S)


def ticking(client, instance="default"):
    return schedule(Tally.on(client, instance).jobs, 1, cron="* * * * * *")


def rows(client, folder):
    return client.kv.list(INSTANCE + folder).items


def check_ticks(client, began):
    """Wait for three items. Each has a due time of its own, by the true clock."""
    wait_until("three items are there", lambda: len(rows(client, "jobs/")) >= 3)
    (record,) = (one for one in rows(client, "~schedule/") if not one.key.endswith(".last"))
    times = [int(client.kv.get(record.key, revision=one.revision).value) for one in rows(client, "jobs/")]
    assert times == sorted({*times})
    assert began - 2 < times[0] < times[-1] < time.time() + 2


@pytest.mark.parametrize("release", ["", "previous"])
def test_tenants_share_a_schedule_which_outlasts_their_instance(cluster, tmp_path, caplog, request, release):
    cluster.program = request.getfixturevalue(release) if release else cluster.program
    cluster.key = generate(tmp_path / "cluster.key")
    key = generate(tmp_path / "tenant.key", "--client-of", str(cluster.key), "--role", "write", "--prefix", INSTANCE)
    cluster.form(1)
    began = time.time()
    with connected(cluster, key) as one, connected(cluster, key) as two, ticking(one), ticking(two), ticking(one, "b"):
        check_ticks(one, began)
        delete_instance(Tally.on(one))
        check_ticks(one, began)
    assert caplog.text.count("a request from a schedule of replicated/tally/b/jobs/ failed") == 1


@pytest.mark.parametrize("off_s", [YEAR_S, -YEAR_S])
def test_the_wrong_clocks_of_a_leader_and_of_a_forking_program_do_not_count(cluster, off_s):
    leader = cluster.add()
    leader.program = sys.executable, "-c", SHIFT.format(off_s) + "from quorate.__main__ import main; main()"
    leader.start()
    cluster.form(2)
    wait_until("its clock is outvoted", lambda: "the cluster's time" in str(leader.ask("health")))
    leader.wait_log("WARNING.* this server's clock is about")
    leader.wait_status("it knows its offset", lambda status: abs(status["clock_offset_s"] - off_s) < 5)
    assert cluster.leader() is leader
    began, line = time.time(), [sys.executable, "-c", SHIFT.format(off_s) + FORKING, leader.address]
    with connected(cluster) as client, subprocess.Popen(line, cwd=ROOT, env=environment(), stdin=subprocess.PIPE):
        check_ticks(client, began)


def test_it_waits_while_the_store_is_full(cluster, caplog):
    cluster.add("--quota", "1MiB").start()
    cluster.agree()
    with connected(cluster) as client:
        client.kv.put("ballast", bytes(1_200_000))
        with pytest.raises(StoreFull):
            client.kv.put("more", bytes(1_200_000))
        began = time.time()
        with ticking(client):
            wait_until("it says why it waits", lambda: "keeps trying" in caplog.text)
            client.kv.delete("ballast")
            check_ticks(client, began)


def test_an_import_brings_a_due_time_only_with_jobs_and_never_sets_it_back(cluster, tmp_path):
    server, file = cluster.form(1).leader(), str(tmp_path / "rows.jsonl")
    with connected(cluster) as client:

        def imported(*options):
            assert server.cli("import", file, *options).code == 0
            return [one.value for one in rows(client, "~schedule/")]

        with schedule(Tally.on(client).jobs, 1, cron="@yearly"):
            (record,) = wait_until("it has begun", lambda: rows(client, "~schedule/"))
        assert list_instances(Tally, client) == []
        Tally.on(client).count(1)
        assert server.cli("export", file).code == 0
        client.kv.put(record.key, later := b"%d" % (int(record.value) + 1))
        assert imported("--jobs", "--overwrite") == [later]
        delete_instance(Tally.on(client))
        assert imported() == []
        assert imported("--jobs") == [record.value]


def test_a_schedule_gets_a_name_beside_the_previous_release_and_through_a_rollback(cluster, tmp_path):
    address = cluster.form(1).leader().address
    old = export(tmp_path / "old", PREVIOUS, "actors", "quorate", "storage", "transport")
    replicas = {
        name: Process(
            tmp_path, name, sys.executable, "-P", program.__file__, name, address, env=environment({"PYTHONPATH": code})
        )
        for name, code in (("unnamed", str(old)), ("naming", str(ROOT)), ("named", str(ROOT)))
    }

    def listed(folder):
        return client.kv.list(f"replicated/ticks/default/{folder}/").items

    def run(*names):
        with ExitStack() as stack:
            for name in names:
                stack.enter_context(replicas[name])
            wanted = len(listed("seconds")) + 2 * len(names)
            wait_until("more items are there", lambda: len(listed("seconds")) >= wanted)

    with connected(cluster) as client:
        run("unnamed")
        # The yearly schedule has missed a run before it gets its name.
        (yearly,) = listed("~schedule/years")
        client.kv.put(yearly.key, b"%d" % (int(yearly.value) - 2 * YEAR_S))
        (record,) = (one for one in listed("~schedule/seconds") if not one.key.endswith(".last"))
        for names in ["naming"], ["naming", "unnamed"], ["unnamed"], ["naming"], ["naming", "named"], ["named"]:
            run(*names)
        times = []
        for row in listed("seconds"):
            _, _, due_s = json.loads(row.value).partition(" ")
            times.append(int(due_s or client.kv.get(record.key, revision=row.revision).value))
        assert times == sorted({*times})
        assert [json.loads(row.value).split()[0] for row in listed("years")] == ["naming"]


def test_a_function_that_makes_a_blocking_call_is_reported_and_stops_nothing(cluster, caplog):
    cluster.form(1)
    with connected(cluster) as client:
        tally = Tally.on(client)
        with schedule(tally.jobs, lambda _: tally.counted(), name="counts", cron="* * * * * *"):
            wait_until("it is reported", lambda: "has appended nothing" in caplog.text)
            assert tally.counted() == 0
