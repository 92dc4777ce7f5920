"""`backup` and `restore` for a program's own state machine, on real servers."""

import pytest

from commands.common.remote import Remote
from commands.restore.command import restore_state
from storage.backup.file_format import BackupReader, BackupWriter, Head
from tests.support.command import run
from tests.support.guests import APP
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.cluster


def start(cluster, count=1, app=APP):
    """Start servers; returns the leader."""
    for _ in range(count):
        cluster.add(*app).start()
    cluster.agree()
    return cluster.leader()


def write(path, chunks, app="Guests", time_ms=0):
    """Write a backup of another cluster."""
    with path.open("wb") as file:
        writer = BackupWriter(file, Head(7, "elsewhere", 0.0, "", app, time_ms))
        for chunk in chunks:
            writer.add_chunks([chunk])
        writer.end()
    return str(path)


def saved(server, path):
    """The chunks of a new backup."""
    assert "the state of Guests" in server.cli("backup", str(path)).out
    with path.open("rb") as file:
        return [chunk for chunks in BackupReader(file, "it").chunks() for chunk in chunks]


@pytest.mark.slow
def test_restore_replaces_a_large_custom_state(cluster, tmp_path):
    """It is larger than a command may be."""
    server, file = start(cluster), tmp_path / "backup"
    names = [letter * 250_000 for letter in (b"a", b"b", b"c", b"d", b"e")]
    with server.client(DEADLINE_S) as client:
        for name in names:
            client.propose(name)
        assert saved(server, file) == names
        client.propose(b"late")
        assert "--replace" in server.cli("restore", str(file)).error
        assert server.cli("restore", "--replace", str(file)).code == 0
        assert client.propose(b"next") == b"6"
    server.wait_log("restore.*done")
    assert server.log_text().count("action=restore.step outcome=ok") == 1


@pytest.mark.long
def test_wrong_backups_are_refused(cluster, tmp_path):
    """Of another cluster, rejected by the class, of another app, and of the store."""
    server, file = start(cluster), tmp_path / "backup"
    assert server.cli("restore", write(file, [b"ann"])).code == 0
    assert "add --force" in server.cli("restore", "--replace", str(file)).error
    for chunks, app, words in ([b"unwelcome"], "Guests", "rejects"), ([], "Shop", "'Shop'"), ([], "", "has no keys"):
        assert words in server.cli("restore", "--replace", "--force", write(file, chunks, app)).error
    assert saved(server, file) == [b"ann"]


@pytest.mark.long
@pytest.mark.alone
def test_a_restore_outlives_a_snapshot_and_its_leader(cluster, tmp_path, monkeypatch):
    """The class takes seconds to load the backup, which costs no further election."""
    leader, path = start(cluster, 3), tmp_path / "backup"
    names = [b"slow", *(b"%05d" % number * 20_000 for number in range(20))]
    terms = []

    def midway(_progress, _keys, size):
        if size > 1_000_000 and leader.is_running:
            leader.ask("raft.snapshot")
            leader.kill()
        elif size > 2_000_000:
            terms.append(cluster.leader().status()["term"])

    monkeypatch.setattr("commands.backups.backup_source.ProgressLine.show", midway)
    with open(write(path, names), "rb") as file:
        checked = BackupReader(file, "it")
        checked.check()
        restore_state(Remote(leader.address, None, 2.0, "table"), file, checked, force=False, replace=False)
    assert terms == [cluster.leader().status()["term"]]
    leader.start()
    cluster.agree()
    with leader.client() as client:
        wait_until("it has the backup", lambda: client.read_stale(b"").answer.count(b",") == 20)
    assert all(saved(server, path) == names for server in cluster.running)


@pytest.mark.long
def test_deadlines_go_on_from_the_time_of_the_backup(cluster, tmp_path):
    """The new cluster's own clock would reach them in months."""
    server, then = start(cluster, app=("--app", "examples.reservations:Reservations")), 10**10
    seats = [b"%d soon" % (then + 300), b"%d late" % (then + 600_000)]
    assert server.cli("restore", write(tmp_path / "backup", seats, "Reservations", then)).code == 0
    with server.client() as client:
        wait_until("one seat is free", lambda: client.read(b"") == b"late")


@pytest.mark.long
def test_a_reader_backs_up_and_only_an_operator_restores(cluster, tmp_path):
    """A rate limit slows the restore down, and does not end it."""
    key = tmp_path / "cluster.key"
    run("keys", "generate", str(key))
    cluster.key = key
    server, file = start(cluster, app=(*APP, "--rate-limit", "5")), write(tmp_path / "backup", [b"ann"] * 15)

    def run_as(role, *arguments):
        run("keys", "generate", str(tmp_path / role), "--client-of", str(key), "--role", role)
        return run(*arguments, "--address", server.address, "--key", str(tmp_path / role))

    assert "may write, not operate" in run_as("write", "restore", file).error
    server.wait_log("action=restore.step outcome=denied")
    assert run_as("operate", "restore", file).code == 0
    assert "the state of Guests, 45" in run_as("read", "backup", "--keep", "1", str(tmp_path / "kept")).out
