"""Backups that nobody attends to, and the way back to one."""

import os
import resource
import shutil
import subprocess
from contextlib import contextmanager
from io import BytesIO

import pytest

from commands.backups.backup_source import SourceCluster
from commands.common.remote import Remote
from quorate import SyncClient
from storage.backup.file_format import BackupReader, BackupWriter
from storage.kv.messages.protocol import decode_result, list_keys
from tests.operating.harness import logged
from tests.support.command import PROGRAM, environment, typed
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.operating


@contextmanager
def scheduled(server, folder, every):
    """`backup --every`, which has to end cleanly on SIGTERM."""
    line = [*PROGRAM, "backup", "--every", every, "--keep", "2", str(folder), "--address", server.address]
    with subprocess.Popen(line, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as job:
        try:
            yield job
            job.terminate()
            assert job.wait(DEADLINE_S) == 0
        finally:
            job.kill()


def says(job, text):
    """Read its output up to a line with this text."""
    wait_until(f"it says {text}", lambda: text in job.stdout.readline())


def content(data):
    """The keys and values in a backup."""
    return {key: value for pairs in BackupReader(BytesIO(data), "b").pairs() for key, value in pairs}


def test_backups_go_on_through_a_dead_leader_a_full_disk_and_a_restart(cluster, tmp_path):
    """Files of others, and backups of another cluster, stay."""
    leader, folder = cluster.form(3).leader(), tmp_path / "backups"
    folder.mkdir()
    foreign = {folder / "notes.backup", folder / "quorate-20200101T000000Z-0a0a0a0a.backup"}
    for path in (*foreign, folder / "..quorate-backup.1.part"):
        path.touch()
    with scheduled(leader, folder, "1s") as job:
        says(job, "backed up 0 keys")
        says(job, "backed up 0 keys")
        leader.kill()
        cluster.leader().put("a", value := os.urandom(5_000))
        says(job, "backed up 1 key")

        room = resource.prlimit(job.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(job.pid, resource.RLIMIT_FSIZE, (1_000, room[1]))
        says(job, "File too large")
        kept = set(folder.glob("*.backup"))
        says(job, "File too large")
        assert set(folder.glob("*.backup")) == kept
        assert len(kept - foreign) == 2
        resource.prlimit(job.pid, resource.RLIMIT_FSIZE, room)
        says(job, "backed up 1 key")
    assert not [*folder.glob(".*.part")]
    with scheduled(cluster.leader(), folder, "1h") as job:
        says(job, "the next backup is due in")

    both = f"{leader.address},{cluster.leader().address}"
    assert typed("backup", "--keep", "1", str(folder), "--address", both, "--timeout", "60").code == 0
    (newest,) = set(folder.glob("*.backup")) ^ foreign
    assert content(newest.read_bytes()) == {"a": value}


def test_a_backup_that_reads_back_wrong_replaces_none(cluster, tmp_path, monkeypatch):
    """Its end never reaches the disk."""
    line = "backup", "--keep", "1", str(tmp_path), "--address", cluster.form(1).leader().address, "--timeout", "60"
    assert typed(*line).code == 0
    monkeypatch.setattr(BackupWriter, "end", lambda _: None)
    assert "is damaged" in typed(*line).error
    assert [content(path.read_bytes()) for path in tmp_path.glob("*.backup")] == [{}]


@pytest.mark.parametrize("dies", [False, True])
def test_a_backup_is_of_one_revision_that_the_history_has_lost(cluster, dies):
    """If its server dies, it begins anew at a later revision."""
    leader = cluster.form(3 if dies else 1).leader()
    old, new = b"o" * 600_000, b"n" * 600_000
    revision = max(leader.put(key, old) for key in "abcde")

    class Interrupted(BytesIO):
        is_first = True

        def write(self, data):
            if self.is_first:
                self.is_first = False
                for key in "abcde":
                    leader.put(key, new)
                assert leader.cli("kv", "compact").code == 0
                with leader.client() as client:
                    assert decode_result(client.read(list_keys(start="c", revision=revision))).code == "compacted"
                if dies:
                    leader.kill()
            return super().write(data)

    file = Interrupted()
    SourceCluster(Remote(leader.address, None, 60.0, "json")).write(file)
    assert content(file.getvalue()) == dict.fromkeys("abcde", new if dies else old)


def test_a_running_cluster_goes_back_to_yesterday(cluster, tmp_path):
    """A mistake has filled the store. Locks keep their holders, and those of the backup get a lease."""
    server, file = cluster.add("--quota", "100k", "--log-format", "json"), str(tmp_path / "b")
    server.start()
    cluster.agree()
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        kv = client.kv
        yesterday = {"same": b"1", "changed": b"2", "deleted": b"3", "\ufffdxff": b"4", "\U0001f600": b"5"}
        revision = kv.put_many(yesterday)
        ended, held = kv.grant(500), kv.grant(600)
        kv.put("old lock", "", lease=ended)
        kv.put("leader", "old", lease=ended)
        assert server.cli("backup", file).code == 0
        kv.revoke(ended)
        kv.put("leader", "new", lease=held)
        kv.put("new lock", "", lease=held)
        kv.delete("deleted")
        kv.put_many({"changed": bytes(200_000), "mistake": bytes(200_000)})

        assert "--replace" in server.cli("restore", file).error
        assert server.cli("restore", file, "--force").code == 6
        logged(server, "restore", "unknown", stage="failed")
        assert server.cli("restore", file, "--replace", "--format", "json").json["deleted"] == 1
        leased = {"leader": b"new", "new lock": b"", "old lock": b""}
        assert {one.key: one.value for one in kv.list().items} == yesterday | leased
        assert kv.get("same").revision == revision
        assert server.ask("backup", {"view": 1})["ttls_ms"] == {
            "leader": 600_000,
            "new lock": 600_000,
            "old lock": 500_000,
        }

    server.kill()
    shutil.rmtree(server.data_dir)
    server.start()
    cluster.agree()
    assert server.cli("restore", file).code == 0
    assert server.state()["same"] == (b"1", revision)

    server.put("of the new cluster", b"")
    assert "Check --address" in server.cli("restore", file, "--replace").error
    assert server.cli("restore", file, "--replace", "--force", "--format", "json").json["deleted"] == 1
