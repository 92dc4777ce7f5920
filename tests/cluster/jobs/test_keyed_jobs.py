"""Keyed jobs with real processes: kills, a consumer of 0.7.0, exports, backups and a held level."""

import re
import sys
import time
from contextlib import ExitStack
from itertools import count
from random import Random

import pytest

from quorate import SyncClient
from storage.kv.messages.claim_protocol import Claim
from storage.kv.messages.protocol import encode
from tests.support import keyed_jobs
from tests.support.command import ROOT, environment
from tests.support.keyed_jobs import Pages, job_keys
from tests.support.process import Process
from tests.support.releases import PREVIOUS, export
from tests.support.waiting import DEADLINE_S, wait_until
from transport.protocol import ForStore


def starts(process):
    return [(job, float(at)) for job, at in re.findall(r"started,(.+?),(.+)\n", process.log_text())]


@pytest.mark.long
def test_no_job_is_lost_or_overlaps_and_no_cancelled_job_starts(cluster, tmp_path):
    cluster.form()
    old = export(tmp_path / "old", PREVIOUS, "actors", "quorate", "storage", "transport")
    line = sys.executable, "-P", keyed_jobs.__file__, *cluster.addresses
    consumers = [
        Process(tmp_path, f"consumer{at}", *line, env=environment({"PYTHONPATH": str(code)}))
        for at, code in enumerate((old, ROOT, ROOT))
    ]
    rng, numbers, latest, cancelled_at = Random(0), count(), {}, {}

    def change():
        number = next(numbers)
        key = f"key{number // 5 + rng.randrange(3)}"  # Keys fall out of use, so a later job cannot hide a loss.
        latest[key] = job = f"{key} {number}"
        pages.add(job, delay_s=rng.choice((0, 0, 0.2)))
        if rng.random() < 0.25 and pages.cancel(key):
            cancelled_at[latest.pop(key)] = time.monotonic()

    def change_until_busy(consumer):
        wanted = len(starts(consumer)) + 5
        wait_until("the consumer has started more jobs", lambda: change() or len(starts(consumer)) >= wanted)

    with ExitStack() as stack:
        client = stack.enter_context(SyncClient(*cluster.addresses, timeout_s=DEADLINE_S))
        pages = Pages.on(client)
        for consumer in consumers:
            stack.enter_context(consumer)
        for consumer in consumers:
            change_until_busy(consumer)
            consumer.kill()
            consumer.start()
        cluster.leader().kill()
        for consumer in consumers:
            change_until_busy(consumer)
        wait_until("nothing is left of the queue", lambda: not job_keys(client))
        done, overlaps = pages.outcome()

    assert ({*latest.values()} - {*done}, overlaps) == (set(), 0)
    assert cancelled_at
    assert [job for one in consumers for job, at in starts(one) if at > cancelled_at.get(job, at)] == []


@pytest.mark.long
def test_keys_survive_exports_and_backups(cluster, tmp_path):
    server, rows, backup = cluster.form(1).servers[0], str(tmp_path / "rows.jsonl"), str(tmp_path / "backup")

    def succeed(*line):
        outcome = server.cli(*line)
        assert outcome.code == 0, outcome.err

    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        pages = Pages.on(client)
        pages.add("a claimed", "b claimed", "c ready")
        client.propose(ForStore(encode(Claim(pages.jobs.prefix, 600_000, ["x", "y"]))))
        pages.add("a delayed", delay_s=600)
        stored = job_keys(client)
        succeed("export", rows)
        succeed("backup", backup)
        for key in stored:
            client.kv.delete(key)
        succeed("import", rows)
        assert job_keys(client) == []
        pages.add("c newer")
        succeed("import", rows, "--jobs")
        assert pages.ready() == ["b claimed", "c newer"]
        succeed("import", rows, "--jobs", "--overwrite")
        assert pages.ready() == ["b claimed", "c ready"]
        assert ([*map(pages.cancel, "abc")], job_keys(client)) == ([True] * 3, [])
        succeed("restore", backup, "--replace")
        assert (job_keys(client), [*map(pages.cancel, "abc")]) == (stored, [True, False, True])
