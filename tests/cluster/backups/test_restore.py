"""What programs find after a restore of the store: the same keys, all at once, and no second holder of a lock."""

import pytest

from commands.common.remote import Remote
from commands.restore.batches import restore_batches
from commands.restore.keys import restore_keys
from quorate import NotFound, SyncClient
from storage.backup.file_format import BackupReader, BackupWriter, Head
from storage.backup.upload import BackupSummary
from storage.kv.messages.commit_protocol import Commit, TimedCommit
from storage.kv.messages.etcd_protocol import DeleteRangeRequest, RangeRequest
from storage.kv.messages.protocol import encode, etcd_result
from tests.support.bank import Bank
from tests.support.command import run
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cluster


def fields(server, key):
    """A key as etcd shows it, or None."""
    with server.client() as client:
        return next(iter(etcd_result(client.read(encode(RangeRequest(key.encode())))).kvs), None)


def written(path, count, *later_pairs):
    """A backup as 0.2.0 writes it."""
    with path.open("wb") as file:
        backup = BackupWriter(file, Head(5, "0a" * 8, 0.0, "0.2.0"))
        backup.add([(f"k/{number:05}", b"saved") for number in range(count)] + [*later_pairs])
        backup.end()
    return str(path)


def test_keys_come_back_as_they_were_but_no_holder_of_a_lock(cluster, tmp_path):
    """One holder has lost its lease since the backup. Another has released its lock, and keeps its lease."""
    server, file = cluster.form(1).leader(), str(tmp_path / "b")
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        kv = client.kv
        ended, idle, live = (kv.grant(600) for _ in range(3))
        lost, released, held = (f"lock/a/{lease:016x}" for lease in (ended, idle, live))
        for key, lease in ("c", 0), ("b", 0), ("c", 0), ("s", ended), ("flag", idle), (lost, ended), (released, idle):
            kv.put(key, "", lease=lease)
        saved = [fields(server, key) for key in "bcs"]
        assert server.cli("backup", file).code == 0
        kv.revoke(ended)
        for key in ("c", "flag", released):
            kv.delete(key)
        token = kv.put(held, "", lease=live)

        assert server.cli("restore", file, "--replace").code == 0
        assert [fields(server, key) for key in "bcs"] == saved
        assert token == fields(server, held).create_revision < fields(server, lost).create_revision
        assert fields(server, released) is None
        assert fields(server, "flag").lease not in (0, idle)
        kv.renew(live)
        with pytest.raises(NotFound):
            kv.renew(ended)


@pytest.mark.long
def test_a_restore_is_unseen_until_its_end_and_outlives_its_leader(cluster, tmp_path, monkeypatch):
    """The old leader comes back from a snapshot that has the first part."""
    leader = cluster.form(3).leader()
    leader.put("old", "")

    def midway(*_):
        assert [*cluster.leader().state()] == ["old"]
        if leader.is_running:
            leader.ask("raft.snapshot")
            leader.kill()

    monkeypatch.setattr("commands.backups.backup_source.ProgressLine.show", midway)
    with open(written(tmp_path / "b", 10_000), "rb") as file:
        survey = BackupSummary(BackupReader(file, "it"))
        assert restore_keys(Remote(leader.address, None, 5.0, "table"), file, survey, force=True, replace=True) == 1
    leader.start()
    cluster.agree()
    assert len(cluster.same_state()) == 10_000


@pytest.mark.slow
@pytest.mark.parametrize("restore", [restore_keys, restore_batches])
def test_a_restore_waits_for_a_large_delete(cluster, tmp_path, monkeypatch, restore):
    """The restored keys are the last that the delete reaches. With a deadline in the store, batches go as commits."""
    server, audit = cluster.form(1).leader(), Remote.audit
    server.put(counter := "replicated/shop/default/.keys/orders", "32")
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        client.propose(encode(TimedCommit(writes={"timed": b""}, expiries={"timed": 600_000})))
        for batch in range(30):
            client.propose(encode(Commit(writes={f"j/{batch:02}/{number:04}": b"" for number in range(5_000)})))

    def delete_at_start(remote, action, stage, **details):
        audit(remote, action, stage, **details)
        if stage == "begun":
            with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
                client.propose(encode(DeleteRangeRequest(b"j", b"s")))

    monkeypatch.setattr(Remote, "audit", delete_at_start)
    # The spare parts that search the store for counters would give the delete time to finish.
    monkeypatch.setattr("commands.restore.keys.PART_KEYS_MAX", 1_000_000)
    with open(written(tmp_path / "b", 2, (counter, b"32")), "rb") as file:
        survey = BackupSummary(BackupReader(file, "it"))
        restore(Remote(server.address, None, DEADLINE_S, "table"), file, survey, force=True, replace=False, owner="")
    assert [*server.state()] == ["k/00000", "k/00001", counter, "timed"]


@pytest.mark.long
def test_a_key_file_restores_what_it_may_write(cluster, tmp_path):
    """One for some prefixes must not compact the history of others."""
    cluster.key = key = tmp_path / "cluster.key"
    run("keys", "generate", str(key))
    server, file = cluster.form(1).leader(), written(tmp_path / "b", 3)

    def restore_as(name, *limits):
        run("keys", "generate", str(tmp_path / name), "--client-of", str(key), "--role", *limits)
        return run("restore", file, "--force", "--address", server.address, "--key", str(tmp_path / name))

    assert "may read, not write" in restore_as("reader", "read").error
    assert "begin with" in restore_as("stranger", "write", "--prefix", "other/").err
    assert restore_as("tenant", "write", "--prefix", "k/").code == 0
    assert server.put("next", "") == 2
    assert restore_as("writer", "write").code == 0
    assert server.put("next", "") > 1 << 50


@pytest.mark.slow
def test_a_tenants_restored_queue_keeps_its_order(cluster, tmp_path):
    """Its items are numbered above the store's revision."""
    cluster.key = key = tmp_path / "cluster.key"
    tenant, file = str(tmp_path / "tenant.key"), tmp_path / "b"
    run("keys", "generate", str(key))
    run("keys", "generate", tenant, "--client-of", str(key), "--role", "write", "--prefix", "replicated/bank/")
    with file.open("wb") as output:
        backup = BackupWriter(output, Head(99, "0a" * 8, 0.0, "0.3.0"))
        backup.add([(f"replicated/bank/default/outbox/{99:019}00000", b'"old"')])
        backup.end()
    server = cluster.add()
    server.start()
    cluster.agree()
    restore = "restore", str(file), "--force", "--address", server.address, "--key", tenant
    again = run(*restore)
    assert (again.code, "warning" in again.err) == (0, False)
    with SyncClient(server.address, key=tenant, timeout_s=DEADLINE_S) as client:
        bank = Bank.on(client)
        bank.post("new")
        assert bank.next_mail() == "old"


@pytest.mark.long
def test_a_subclass_of_the_store_begins_a_new_epoch_too(cluster, tmp_path):
    """Its keys arrive as ordinary writes, since its `apply` has to see them."""
    server = cluster.add("--app", "tests.cluster.fakes:Shop")
    server.start()
    cluster.agree()
    assert server.cli("restore", written(tmp_path / "b", 3)).code == 0
    assert fields(server, "k/00000").mod_revision > 1 << 50
    assert "not known any more" in server.cli("kv", "get", "k/00000", "--revision", "5").error

    file = str(tmp_path / "state")
    assert server.cli("backup", "--state", file).code == 0
    lost = server.put("lost", "")
    assert server.cli("restore", "--replace", file).code == 0
    assert server.put("next", "") > lost


@pytest.mark.long
def test_an_earlier_release_restores_a_backup_of_this_one(cluster, previous, tmp_path):
    """That is the way back after the level has risen. This release's command does it too."""
    server, file = cluster.add(), str(tmp_path / "b")
    server.start()
    cluster.agree()
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        client.kv.put("leased", "", lease=client.kv.grant(600))
        client.kv.put("k", "saved")
    assert server.cli("backup", file).code == 0
    old = cluster.add()
    old.program, old.options = previous, ()
    old.start()
    cluster.agree([old])
    assert run("restore", file, "--address", old.address, program=previous).code == 0
    assert fields(old, "leased").lease
    old.put("k", "changed")
    assert run("restore", file, "--replace", "--force", "--address", old.address).code == 0
    assert old.get("k") == b"saved"


@pytest.mark.slow
def test_replacing_in_batches_needs_no_room_for_a_counter_that_is_ahead(cluster, tmp_path):
    server, counter = cluster.add("--quota", "100k"), "replicated/shop/default/.keys/orders"
    server.start()
    cluster.agree()
    with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
        client.kv.put_many({counter: b"64", "unwanted": b"", "z": (large := b"x" * 200_000)})
    with open(written(tmp_path / "b", 0, (counter, b"32"), ("z", large)), "rb") as file:
        remote, survey = Remote(server.address, None, DEADLINE_S, "table"), BackupSummary(BackupReader(file, "it"))
        assert restore_batches(remote, file, survey, force=True, replace=True, owner="") == 1
    assert fields(server, counter).value == b"64"
