"""Going back to a moment of the target's log, and forth again, on real servers."""

import shlex
import shutil
import time
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from actors.edge.backups.lease import NAME, decode
from commands.backups.restore_upload import ClusterConnection
from commands.common.remote import Remote
from commands.restore.keys import restore_keys
from quorate import Duplicate, Replicated, SyncClient, Table, command, query
from storage.backup.chain import moment_text
from storage.backup.file_format import BackupReader
from storage.backup.segments import FOLDER, part_name
from storage.backup.staging import CommitUpload
from storage.backup.upload import BackupSummary
from storage.kv.messages.protocol import put
from tests.support.command import run
from tests.support.going_back import PATIENTLY, founder, shipped, undo
from tests.support.guests import APP
from tests.support.pages import commands
from tests.support.releases import LEVEL_4, program_of
from tests.support.shipped import Shipped
from tests.support.waiting import DEADLINE_S, wait_until
from transport.client.errors import Refused

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def target(tmp_path):
    (tmp_path / "our backups").mkdir()
    return tmp_path / "our backups"


def wait_ready(server):
    server.wait_ready()


def test_a_mistake_is_taken_back_and_so_is_that_restore(cluster, target):
    """Nothing is shipped here unless the command asks for it."""
    server = founder(cluster, target, "--ship-every", "1h")
    wait_ready(server)
    server.put("seat", "Ann")
    before = shipped(server)
    ours = {"s3://acme/shop": str(target), "2026-03-01 14:05 UTC": before}
    lines = commands("docs/operations/restore.md#Restore the store to an earlier time")
    check, restore = ([ours.get(word, word) for word in shlex.split(line)[1:]] for line in lines)
    assert "can restore" in run(*check).out
    server.put("seat", "nobody")
    back = server.cli(*restore, *PATIENTLY)
    assert server.get("seat") == b"Ann", back
    assert Shipped(target).restored() == {"seat": "Ann"}
    undo(back.err)
    assert server.get("seat") == b"nobody"

    away = target.rename(target.with_name("away"))
    server.put("seat", "Bob")
    done = server.cli("restore", str(away), "--at", before, "--replace", "--timeout", "3")
    assert "may be missing if you undo" in done.err
    assert "has not reached the backup target" in done.err
    assert server.get("seat") == b"Ann"
    away.rename(target)


def test_the_line_that_undoes_a_restore_names_the_backup_key(cluster, target, tmp_path):
    key = str(tmp_path / "backup.key")
    run("keys", "generate", key)
    server = founder(cluster, target, "--backup-key", key)
    wait_ready(server)
    server.put("seat", "Ann")
    shipped(server)
    back = server.cli("restore", str(target), "--replace", "--backup-key", key, *PATIENTLY)
    undo = shlex.split(back.err.partition("to undo it: quorate ")[2].splitlines()[0])
    assert run(*undo, *PATIENTLY).code == 0


def test_a_target_of_release_0_4_is_carried_on_and_founders_name_a_missing_end(cluster, target, tmp_path):
    old = founder(cluster, target, program=program_of(tmp_path / "release", LEVEL_4))
    wait_ready(old)
    old.put("first", "Ann")
    assert old.stop() == 0

    heir = founder(cluster, target)
    wait_ready(heir)
    heir.put("second", "Bob")
    shipped(heir)
    assert heir.stop() == 0
    # As if it had had no time for a base of its own.
    lease = decode((target / NAME).read_bytes(), "the target")
    for base in target.glob(f"*-{lease.cluster_id[:8]}-*.backup"):
        base.unlink()
    (target / NAME).write_bytes(replace(lease, latest="", latest_number=0).encode())
    last = target / FOLDER / part_name(lease.shipped)
    aside = last.rename(tmp_path / "aside")

    third = founder(cluster, target)
    wait_until("it names the end", lambda: f"{FOLDER}/{last.name} is missing" in str(third.ask("health")["alarms"]))
    aside.rename(last)
    third.wait_log("restored 2 keys, .* and the log at .* no writes are lost")
    assert (third.get("first"), third.get("second")) == (b"Ann", b"Bob")


def test_an_undo_has_the_last_write_before_the_restore(cluster, target, tmp_path, monkeypatch, capsys):
    server, send = founder(cluster, target), ClusterConnection._send
    wait_ready(server)
    server.put("seat", "Ann")
    assert server.cli("backup", str(tmp_path / "one"), *PATIENTLY).code == 0

    def write_and_send(self, step, *patience):
        if isinstance(step, CommitUpload):
            server.put("seat", "Bob")
        return send(self, step, *patience)

    with (tmp_path / "one").open("rb") as file, monkeypatch.context() as patch:
        patch.setattr(ClusterConnection, "_send", write_and_send)
        remote = Remote(server.address, None, DEADLINE_S, "table")
        restore_keys(remote, file, BackupSummary(BackupReader(file, "it")), force=False, replace=True)
    assert server.get("seat") == b"Ann"
    undo(capsys.readouterr().err)
    assert server.get("seat") == b"Bob"


def test_an_undo_names_both_keys_and_a_limited_key_ships_only_if_it_may_write(cluster, target, tmp_path):
    cluster.key, backup_key = tmp_path / "cluster.key", ("--backup-key", str(tmp_path / "backup.key"))
    run("keys", "generate", str(cluster.key))
    run("keys", "generate", backup_key[1])
    for role in ("read", "write"):
        limits = "--client-of", str(cluster.key), "--role", role, "--prefix", "shop/"
        run("keys", "generate", str(tmp_path / role), *limits)
    server = founder(cluster, target, *backup_key, "--ship-every", "1h")
    wait_ready(server)
    server.put("shop/seat", "Ann")
    restore = "restore", str(target), "--at", shipped(server), "--force", *backup_key, *PATIENTLY
    server.put("shop/seat", "Bob")
    undo(server.cli(*restore).err)
    assert server.get("shop/seat") == b"Bob"

    done = run(*restore, "--address", server.address, "--key", str(tmp_path / "write"))
    assert (done.code, server.get("shop/seat")) == (0, b"Ann"), done
    undo(done.err.replace("KEY_FOR_ALL_PREFIXES", shlex.quote(str(cluster.key))))
    assert server.get("shop/seat") == b"Bob"
    with pytest.raises(Refused):
        Remote(server.address, tmp_path / "read", DEADLINE_S, "table").ask("backup.ship")


@dataclass
class User:
    email: str


class Site(Replicated, name="site-of-moments"):
    users: Table[int, User] = Table(unique=["email"])

    @command
    def sign_up(self, user: int, email: str) -> None:
        self.users[user] = User(email)

    @query
    def owners(self, email: str) -> list[int]:
        return [user for user, _ in self.users.by("email").find(email)]


def test_unique_values_come_back_from_zero_and_only_the_successor_goes_back_without_force(cluster, target, tmp_path):
    def check(server, taken, free):
        with SyncClient(server.address, timeout_s=DEADLINE_S) as client:
            site = Site.on(client)
            assert (site.owners(taken), site.owners(free)) == ([1], [])
            with pytest.raises(Duplicate):
                site.sign_up(2, taken)
            site.sign_up(2, free)

    first = founder(cluster, target)
    wait_ready(first)
    with SyncClient(first.address, timeout_s=DEADLINE_S) as client:
        Site.on(client).sign_up(1, "old")
        back = "restore", str(target), "--at", shipped(first), "--replace", *PATIENTLY
        Site.on(client).sign_up(1, "new")
    shipped(first)
    first.kill()
    (target / NAME).unlink()  # so that founders need not wait until it is stale
    heir = founder(cluster, target)
    wait_ready(heir)
    check(heir, "new", "old")
    assert heir.cli(*back).code == 0
    check(heir, "old", "new")

    (tmp_path / "other").mkdir()
    other = founder(cluster, tmp_path / "other")
    wait_ready(other)
    other.put("its own", "key")
    assert "add --force" in other.cli(*back).err


def test_an_own_state_machine_comes_back_from_encrypted_backups(cluster, target, tmp_path):
    key = "--backup-key", str(tmp_path / "backup.key")
    run("keys", "generate", key[1])

    def add(server, guest):
        wait_ready(server)
        with server.client(DEADLINE_S) as client:
            return client.propose(guest)

    first = founder(cluster, target, *APP, *key)
    assert add(first, b"Annabelle") == b"1"
    assert first.stop() == 0
    assert not [base for base in target.glob("*.backup") if b"Annabelle" in base.read_bytes()]
    before, heir = moment_text(time.time()), founder(cluster, target, *APP, *key)
    assert add(heir, b"Bob") == b"2"
    assert heir.cli("restore", str(target), "--at", before, "--replace", *key, *PATIENTLY).code == 0
    assert add(heir, b"Cid") == b"2"


@pytest.mark.long
def test_a_restore_keeps_the_unshipped_writes_before_its_time_or_refuses(cluster, target):
    server = founder(cluster, target, "--ship-every", "1h")
    wait_ready(server)
    wait_until("the first base, which ships too, is made", lambda: server.ask("status")["backups"]["latest"])

    def restore_to_after(value, place):
        server.put("seat", value)
        wait_until("the write is dated", lambda: server.ask("status")["backups"]["unshipped_s"])
        return server.cli("restore", str(place), "--at", "now", "--replace", "--timeout", "3")

    assert (restore_to_after("Ann", target).code, server.get("seat")) == (0, b"Ann")
    away = target.rename(target.with_name("away"))
    refused = restore_to_after("Bob", away)
    assert (refused.code, server.get("seat")) == (1, b"Bob"), refused
    advised = refused.err.partition("use --at ")[2].partition("\n")[0]
    done = server.cli("restore", str(away), "--at", advised, "--replace", "--timeout", "3")
    assert (done.code, server.get("seat")) == (0, b"Ann")
    away.rename(target)


@pytest.mark.long
@pytest.mark.parametrize("app", [(), APP], ids=["store", "own state machine"])
def test_a_stopped_server_that_is_behind_its_target_is_recovered_only_by_force(cluster, target, tmp_path, app):
    key = "--backup-key", str(tmp_path / "backup.key")
    run("keys", "generate", key[1])
    server = founder(cluster, target, *app, *key)

    def write_and_stop(guest):
        wait_ready(server)
        with server.client(DEADLINE_S) as client:
            client.propose(guest if app else put("seat", guest))
        assert server.stop() == 0

    def recover(folder, place, *options):
        return run("recover", "--data-dir", str(folder), "--backup-to", str(place), *key, "--yes", *options)

    write_and_stop(b"Ann")
    behind, also_behind = (shutil.copytree(server.data_dir, tmp_path / name) for name in ("one", "two"))
    server.start()
    write_and_stop(b"Bob")
    for done, code, words in [
        (recover(behind, target), 2, "add --force"),
        (recover(behind, target, "--force"), 0, "warning: the backup target has later writes"),
        (recover(also_behind, tmp_path / "unmounted"), 2, "add --force"),
        (
            recover(also_behind, tmp_path / "unmounted", "--force"),
            0,
            "warning: the backup target may have later writes",
        ),
    ]:
        assert (done.code, words in done.err) == (code, True), done
    done = recover(server.data_dir, target)
    assert (done.code, done.err) == (0, "")
