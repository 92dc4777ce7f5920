"""Servers that back up into a folder by themselves, and the commands with such a folder."""

import pytest

from quorate import SyncClient
from storage.backup.catalog import name_of
from storage.backup.file_format import BackupReader, BackupWriter, Head
from tests.support import hanging_target
from tests.support.backups import backed_up, failing
from tests.support.guests import APP
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture
def folder(tmp_path):
    """The target."""
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


def start(cluster, folder, *options, count=1):
    """Servers that back up every second; returns the leader."""
    for _ in range(count):
        cluster.add("--backup-to", str(folder), "--backup-every", "1s", *options).start()
    cluster.agree()
    leader = cluster.leader()
    backed_up(leader)
    return leader


def names(folder):
    """The backups in a folder."""
    return sorted(path.name for path in folder.glob("quorate-*.backup"))


def content(path):
    """The keys of a backup, or its chunks."""
    with path.open("rb") as file:
        backup = BackupReader(file, "it")
        return [one for block in (backup.chunks() if backup.head.app else backup.pairs()) for one in block]


def write(folder, number, revision, cluster_id="aaaaaaaa", **marks):
    """Add a backup whose one key has its revision as value."""
    head = Head(revision, cluster_id, 1000, "", **marks)
    path = folder / name_of(head, number, "d1")
    with path.open("wb") as file:
        writer = BackupWriter(file, head)
        writer.add([("seat", b"%d" % revision)])
        writer.end()
    return path


@pytest.mark.slow
def test_changes_are_backed_up_and_pruned_and_locks_are_no_change(cluster, folder):
    """A key with a lease is a change.  Files of others stay."""
    server = start(cluster, folder, "--backup-keep", "2", "--backup-retain", "0")
    (folder / "notes.backup").write_text("mine")
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        client.kv.put("seat", "Ann")
        first = backed_up(server)
        with client.lock("mailer"):
            assert backed_up(server) == first
        client.kv.put("hold", "Bob", lease=client.kv.grant(600))
        second = backed_up(server)
    wait_until("the oldest is pruned", lambda: names(folder) == [first, second])
    assert content(folder / second) == [("hold", b"Bob"), ("seat", b"Ann")]
    assert (folder / "notes.backup").exists()
    assert second in server.cli("status").out


@pytest.mark.slow
def test_a_new_leader_skips_an_unchanged_store_and_replaces_a_damaged_backup(cluster, folder):
    """Followers tell the same as the leader."""
    leader = start(cluster, folder, count=3)
    leader.put("seat", "Ann")
    latest = backed_up(leader)
    before = names(folder)
    cluster.leader().kill()
    assert backed_up(cluster.followers()[0]) == latest
    assert names(folder) == before
    (folder / latest).write_bytes((folder / latest).read_bytes().replace(b"Ann", b"Bob"))
    assert content(folder / backed_up(cluster.leader())) == [("seat", b"Ann")]


@pytest.mark.slow
def test_a_failing_target_is_shown_and_the_cluster_goes_on(cluster, folder):
    """The warning ends when the folder is back."""
    server = start(cluster, folder)
    away = folder.rename(folder.with_name("away"))
    # A write that was under way fails with other words.
    wait_until("the warning names the cause", lambda: "there is no folder" in failing(server))
    server.put("seat", "Ann")
    server.wait_ready()
    assert server.ask("metrics")["backup_failing"] == [[[], 1]]
    assert "FAILING" in server.cli("status").out
    away.rename(folder)
    assert content(folder / backed_up(server)) == [("seat", b"Ann")]
    assert server.ask("metrics")["backup_failing"] == [[[], 0]]


@pytest.mark.slow
def test_a_hanging_target_holds_neither_a_write_nor_the_stop(cluster, folder):
    cluster.program = hanging_target.PROGRAM
    server = start(cluster, folder, "--stop-timeout", "2")
    with hanging_target.hanging(folder):
        server.put("seat", "Ann")
        assert server.stop() == 74


@pytest.mark.slow
def test_a_programs_own_state_is_backed_up(cluster, folder):
    """It is larger than a page, and is not uploaded twice."""
    server, guests = start(cluster, folder, *APP), [letter * 250_000 for letter in (b"a", b"b", b"c", b"d")]
    with server.client(DEADLINE_S) as client:
        for guest in guests:
            client.propose(guest)
    latest = backed_up(server)
    assert content(folder / latest) == guests
    assert backed_up(server) == latest


@pytest.mark.slow
def test_restore_takes_the_latest_of_a_folder_into_a_store_with_only_locks(cluster, folder):
    """Any other key needs --force, also one with a lease.  The lock stays with its holder."""
    server = cluster.form(1).servers[0]

    def restore(*more):
        return server.cli("restore", str(folder), *more)

    write(folder, 1, 5)
    write(folder, 2, 7, final=True)
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client, client.lock("mailer", ttl_s=600) as lock:
        for key, lease in ("other/1f", 0), ("hold", client.kv.grant(600)):
            client.kv.put(key, "", lease=lease)
            assert "the store already has keys" in restore().error
            client.kv.delete(key)
        assert "is final" in restore().err
        assert server.get("seat") == b"7"
        assert client.holder("mailer").key == lock.key
    write(folder, 3, 8)
    assert "is not final" in restore("--force").err
    write(folder, 0, 9)
    restore("--force")
    assert server.get("seat") == b"9"
    in_doubt = write(folder, 4, 10, doubt="why")
    assert f"{in_doubt}, is in doubt" in restore("--force").error
    assert server.get("seat") == b"9"


def test_the_command_adds_to_a_folder_and_prunes_only_its_own(shared, folder):
    """The servers' backups stay."""
    server = shared.servers[0]
    cluster_id = server.status()["cluster_id"]
    of_servers, own = write(folder, 1, 5, cluster_id), write(folder, 0, 6, cluster_id)
    assert server.cli("backup", str(folder)).code == 0
    assert len(names(folder)) == 3
    assert server.cli("backup", str(folder), "--keep", "1").code == 0
    assert (len(names(folder)), of_servers.exists(), own.exists()) == (2, True, False)
