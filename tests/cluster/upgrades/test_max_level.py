"""With QUORATE_MAX_LEVEL, a cluster stays at its level, so you can roll an upgrade back."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from signal import SIGTERM
from threading import Event

import pytest

from quorate import SyncClient
from storage.levels import LEVEL
from tests.releases.market import Market
from tests.support.command import typed
from tests.support.process import end_all
from tests.support.releases import PREVIOUS, VERSIONS, level_of
from tests.support.waiting import DEADLINE_S, wait_until
from transport.version import __version__

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

HELD = level_of(PREVIOUS)


@contextmanager
def calling(cluster, offers):
    """Add offers, and keys with a lease, in the background. A call that fails is raised at the end."""
    done = Event()

    def call():
        with SyncClient(*cluster.addresses, timeout_s=DEADLINE_S) as client, client.lease(600) as lease:
            market = Market.on(client)
            while not done.wait(0.02):
                name = f"Offer {len(offers)}"
                offers.append(market.offer(name, len(offers)))
                client.kv.put(name, b"reserved", lease=lease.id)
                assert client.kv.get(name)

    with ThreadPoolExecutor(1) as pool:
        calls = pool.submit(call)
        try:
            yield calls
        finally:
            done.set()
            calls.result()


def assert_holds(cluster, offers, version, level=HELD):
    assert {(one.status()["version"], one.status()["level"]) for one in cluster.servers} == {(version, level)}
    acknowledged = set(offers)
    with SyncClient(*cluster.addresses, timeout_s=DEADLINE_S) as client:
        assert acknowledged <= {key for key, _ in Market.on(client).content()["name"]}
    cluster.leader().check_replicas_agree()


def replace(server, program):
    assert server.stop() == 0
    server.program = program
    server.start()
    wait_until(f"{server} is ready", server.is_ready)


def start_empty(cluster, program):
    assert not any(end_all(cluster.running, SIGTERM).values())
    for server in cluster.servers:
        shutil.rmtree(server.data_dir, ignore_errors=True)
        server.program = program
        server.start()
    cluster.agree()
    wait_until("all are ready", lambda: all(server.is_ready() for server in cluster.servers))


@pytest.mark.long
def test_three_servers_are_upgraded_and_rolled_back_under_calls(cluster, previous, tmp_path):
    """First one at a time with their disks, and then all at once through the backup target, as under Compose.

    At last they are upgraded without the limit, so that the level rises under calls.
    """
    target, offers = tmp_path / "backups", []
    target.mkdir()
    for server in [cluster.add() for _ in range(3)]:
        server.options = (
            *(f"--peer={address}" for address in cluster.addresses),
            *("--bootstrap-expect=3", "--snapshot-count=20", f"--backup-to={target}", "--backup-every=5s"),
        )
        server.variables["QUORATE_MAX_LEVEL"] = str(HELD)
    releases = (cluster.program, __version__), (previous, VERSIONS[PREVIOUS])
    start_empty(cluster, previous)

    with calling(cluster, offers) as calls:
        for program, version in releases:
            for server in cluster.servers:
                replace(server, program)
                assert not calls.done()
                applied = server.status()["applied_index"]
                server.wait_status("it has made a snapshot", lambda now, then=applied: now["snapshot_index"] > then)
            backups = {*target.glob("*.backup")}
            wait_until("this release has made a backup", lambda then=backups: {*target.glob("*.backup")} - then)
            assert_holds(cluster, offers, version)

    for program, version in releases:
        start_empty(cluster, program)
        assert_holds(cluster, offers, version)

    with calling(cluster, offers) as calls:
        for server in cluster.servers:
            server.variables["QUORATE_MAX_LEVEL"] = ""
            replace(server, releases[0][0])
        for server in cluster.servers:
            server.wait_status("the level has risen", lambda status: status["level"] == LEVEL)
        made = len(offers)
        wait_until("calls go on", lambda: calls.done() or len(offers) > made + 1)
    assert_holds(cluster, offers, __version__, LEVEL)


def test_a_limit_holds_through_a_recovery_until_it_is_lifted_and_lowers_nothing(cluster):
    server = cluster.add()

    def start(max_level):
        server.variables["QUORATE_MAX_LEVEL"] = max_level
        server.start()
        wait_until("it is ready", server.is_ready)

    def offer(name):
        with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
            Market.on(client).offer(name, 1)

    start(str(HELD))
    offer("held")
    server.stop()
    assert typed("recover", "--data-dir", str(server.data_dir), "--yes").code == 0
    start(str(HELD))
    assert f"level {LEVEL} is held back by --max-level" in server.cli("status").out
    assert server.status()["level"] == HELD

    server.stop()
    start("")
    server.wait_status("the level has risen", lambda status: status["level"] == LEVEL)
    offer("lifted")

    server.stop()
    start(str(HELD))
    server.wait_log(f"--max-level {HELD} cannot lower it")
    offer("too late to hold")


def test_a_limit_that_cannot_work_is_refused(tmp_path):
    done = typed("start", "--data-dir", str(tmp_path / "data"), f"--max-level={HELD - 1}")
    assert done.code != 0
    assert "--max-level" in done.error
