"""Consumers in processes that die and pause, with limited rights, and across a restore."""

import signal
import threading

import pytest

from quorate import LeaseLost, Refused, Retry, SyncClient, consume
from tests.support.command import run
from tests.support.consumer import Tally, consumer
from tests.support.keyed_jobs import Pages
from tests.support.waiting import DEADLINE_S, wait_until


@pytest.fixture
def server(cluster):
    """A cluster of one."""
    server = cluster.add()
    server.start()
    cluster.agree()
    return server


@pytest.mark.slow
def test_a_paused_consumer_loses_its_item_and_cannot_commit(server):
    """Another takes the item over."""
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client, consumer(server.address, "3") as paused:
        tally = Tally.on(client)
        tally.add(7)
        assert paused.stdout.readline() == "7\n"
        with consume(tally.jobs, tally.count, retry_s=0):
            wait_until("the other has done it", tally.counted)
        paused.send_signal(signal.SIGCONT)
        assert paused.stdout.readline() == "refused\n"
        tally.add(100)
        assert wait_until("it works on", lambda: tally.counted() > 7 and tally.counted()) == 107


@pytest.mark.long
def test_an_item_that_kills_its_process_is_dead_lettered(server):
    """Each death is one attempt."""
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        tally = Tally.on(client)
        with consumer(server.address, "3") as first, consumer(server.address, "3") as second:
            tally.add(13)
            assert [first.wait(DEADLINE_S), second.wait(DEADLINE_S)] == [-signal.SIGKILL] * 2
        with consumer(server.address, "3") as third:
            (failed,) = wait_until("it is dead-lettered", tally.failed)
            assert (failed.item, failed.attempts, "died" in failed.error, third.poll()) == (13, 2, True, None)


@pytest.mark.slow
def test_a_restore_brings_a_timer_back_and_ends_a_later_claim(server, tmp_path):
    """The timer has become due while it was in the backup."""
    began, restored, results = threading.Event(), threading.Event(), []

    def handle(job):
        began.set()
        restored.wait(DEADLINE_S)
        try:
            results.append(tally.count(job))
        except LeaseLost:
            results.append("refused")

    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        tally, file = Tally.on(client), str(tmp_path / "backup")
        tally.add(5, delay_s=2)
        assert server.cli("backup", file).code == 0
        with consume(tally.jobs, handle, ttl_s=600):
            assert began.wait(DEADLINE_S)
            assert server.cli("restore", file, "--replace").code == 0
            restored.set()
            wait_until("it has run again", lambda: len(results) == 2)
        assert (results, tally.counted()) == (["refused", None], 5)


@pytest.mark.long
def test_a_tenant_consumes_its_own_queue_and_no_other(cluster, tmp_path, caplog):
    """The refusal is logged once."""
    cluster.key = key = tmp_path / "cluster.key"
    tenant = str(tmp_path / "tenant.key")
    run("keys", "generate", str(key))
    prefixes = "--prefix", "replicated/tally/a/", "--prefix", "replicated/pages/a/"
    run("keys", "generate", tenant, "--client-of", str(key), "--role", "write", *prefixes)
    server = cluster.add()
    server.start()
    cluster.agree()
    with (
        SyncClient(server.address, key=key, timeout_s=DEADLINE_S) as operator,
        SyncClient(server.address, key=tenant, timeout_s=DEADLINE_S) as client,
    ):
        Tally.on(operator, "b").add(1)
        own, other, stolen = Tally.on(client, "a"), Tally.on(client, "b"), []
        with consume(own.jobs, own.count), consume(other.jobs, stolen.append):
            own.add(2, 3, delay_s=0.1)
            wait_until("its own are done", lambda: own.counted() == 5)
            wait_until("the other is refused", lambda: "keeps trying" in caplog.text)
        assert (stolen, caplog.text.count("keeps trying")) == ([], 1)

        def put_off(job):
            seen.append(job)
            raise Retry(delay_s=600)

        pages, seen = Pages.on(client, "a"), []
        pages.add("key 1")
        pages.add("key 2")
        with consume(pages.jobs, put_off, attempts=1):
            wait_until("it is put off, and can be cancelled", lambda: seen and pages.cancel("key"))
        assert seen == ["key 2"]
        with pytest.raises(Refused):
            Pages.on(client, "b").add("key")
