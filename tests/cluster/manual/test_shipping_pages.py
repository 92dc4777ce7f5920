"""The how-tos for backups, workers and staging, typed as they stand. Folders take the place of the bucket."""

import shutil

import pytest

from tests.support.pages import commands, one_with, programs
from tests.support.terminal import Terminal
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def lines(page, heading=None):
    return [line.replace("s3://acme/", "") for line in commands(f"docs/{page}", heading)]


def test_a_booking_outlasts_its_disk_and_reaches_a_worker_and_staging(cluster, tmp_path):
    production, worker, staging = (Terminal(tmp_path, cluster) for _ in range(3))
    sources = (
        one_with("docs/start/tutorial.md", "class Desk("),
        *programs("docs/operations/deploy.md#Workers and tasks"),
    )
    for name, source in zip(("desk.py", "worker.py", "task.py"), sources, strict=True):
        (tmp_path / name).write_text(source)
    make_key, start = lines("operations/backups.md", "Back up")
    (check,) = lines("operations/backups.md#Check the backups")
    client_only, work = lines("operations/deploy.md#Workers and tasks")
    *settings, export, import_ = lines("operations/staging.md")
    production.type("mkdir shop staging", "QUORATE_DATA_DIR=disk QUORATE_CLUSTER_NAME=production", make_key)
    staging.type("QUORATE_DATA_DIR=other QUORATE_BIND=10.0.0.2:7946 QUORATE_ADDRESS=10.0.0.2:7946", *settings)

    with production.serving(start):
        worker.type(client_only, "python -m task")
        production.type(*lines("operations/deploy.md#Deploy a release, and roll it back"))
    shutil.rmtree(tmp_path / "disk")
    assert "can restore" in production.type(check)

    with staging.serving("quorate start"):
        copied = staging.type(export, import_, "quorate kv list replicated/")
    assert "outbox/" in (tmp_path / "rows.jsonl").read_text()
    assert "seats/A7" in copied
    assert "outbox/" not in copied

    with production.serving(start), worker.running(work):
        recovered = production.type(*lines("operations/recovery.md#Recover after losing all disks"))
        assert "no writes are lost" in recovered
        wait_until("the worker has done the job", lambda: "seat='A7'" in worker.log)
