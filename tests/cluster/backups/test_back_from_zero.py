"""Founders with --backup-to restore the latest backup before they serve, on real servers."""

import asyncio
import shutil
import signal
import threading
from pathlib import Path

import pytest

from actors.edge.backups.lease import NAME, OwnershipLease, decode
from storage.backup.catalog import name_of
from storage.backup.file_format import BackupWriter, Head
from storage.backup.folder_target import FolderTarget
from storage.kv.messages.protocol import get, put
from tests.cluster.harness import generate
from tests.support.api_adapters import ADAPTERS, Secured
from tests.support.cluster import Cluster
from tests.support.command import PROGRAM, run
from tests.support.guests import APP
from tests.support.server import Server
from tests.support.waiting import wait_until
from transport import keys as key_files
from transport.client.errors import ClientError

pytestmark = pytest.mark.cluster

GONE = "0123456789abcdef"
"""The id of a cluster that has ended."""


@pytest.fixture
def target(tmp_path):
    """An empty folder for backups."""
    folder = tmp_path / "backups"
    folder.mkdir()
    return folder


def founders(cluster: Cluster, target: Path, count: int, *options: str, first: int = 0) -> list[Server]:
    """Started servers with the same settings."""
    ports = [cluster.port(first + index) for index in range(count)]
    together = ["--bootstrap-expect", str(count), *(word for port in ports for word in ("--peer", f"127.0.0.1:{port}"))]
    options = ("--backup-to", str(target), "--backup-every", "1s", *options, *(together if count > 1 else ()))
    servers = [Server(cluster.folder, f"s{port}", port, *options, key=cluster.key) for port in ports]
    cluster.servers += servers
    for server in servers:
        server.start()
    return servers


def leave_behind(target: Path, number: int, content, *, app: str = "", keys=(), **marks) -> Path:
    """A backup of a cluster that has ended in order, and its ownership lease."""
    head = Head(7, GONE, 1e9, "", app, **marks)
    path = target / name_of(head, number, "0f")
    with path.open("wb") as file:
        writer = BackupWriter(file, head)
        (writer.add_chunks if app else writer.add)(content)
        writer.end()
    lease = OwnershipLease(
        GONE, 1, (), keys, app or "KeyValueStore", 1, number, path.name, number, released=True, ended=True
    )
    (target / NAME).write_bytes(lease.encode())
    return path


def lease_at(target: Path) -> OwnershipLease:
    """The ownership lease as it is now."""
    return decode((target / NAME).read_bytes(), "the target")


def wait_ready(*servers: Server) -> None:
    """Wait until each of these is ready."""
    for server in servers:
        server.wait_ready()


def wait_alarm(server: Server, text: str) -> None:
    """Wait until `health` has an alarm with this text."""
    wait_until(f"{server} says {text!r}", lambda: any(text in line for line in server.ask("health")["alarms"]))


def wait_saved(target: Path, value: bytes) -> None:
    """Wait until the backup that the ownership lease names has this value."""
    wait_until(f"{value!r} is backed up", lambda: value in (target / lease_at(target).latest).read_bytes())


def check_serves_nobody(server: Server) -> None:
    """Every kind of request for the state is refused."""
    assert not server.ask("health")["ready"]
    with server.client(0.3) as client:
        for call in (
            lambda: client.read(get("seat")),
            lambda: client.read_stale(get("seat")),
            lambda: client.propose(put("seat", b"bob")),
            lambda: client.call("backup", {"view": 1, "start": ""}),
        ):
            with pytest.raises(ClientError):
                call()


def lose(*servers: Server) -> None:
    """Kill servers, and delete their disks."""
    for server in servers:
        server.kill()
    for server in servers:
        shutil.rmtree(server.data_dir)


def test_a_lone_founder_restores_and_says_how_old_and_final_the_backup_was(cluster, target):
    """Its very first answer has the key, and its own backups follow the restored one."""
    leave_behind(target, 4, [("seat", b"ann")], final=True)
    (server,) = founders(cluster, target, 1)
    assert wait_until("the first answer", lambda: server.get_stale("seat")).answer == b"ann"
    server.wait_log(r"restored 1 key, .* days ago \(2001-09-09 .*; it was a final backup, so no writes are lost")
    server.put("other seat", "bob")
    wait_saved(target, b"bob")
    assert lease_at(target).latest_number > 4


async def test_calls_at_every_port_wait_for_the_restore(tmp_path, target, monkeypatch):
    """They come while the download hangs.  None finds the store empty, and no write is lost under the backup."""
    key, download = key_files.generate(), FolderTarget._download
    has_begun, may_end = threading.Event(), threading.Event()

    def slow_download(*arguments):
        has_begun.set()
        may_end.wait()
        return download(*arguments)

    monkeypatch.setattr(FolderTarget, "_download", slow_download)
    monkeypatch.setattr(key_files, "generate", lambda: key)
    leave_behind(target, 1, [("seat", b"ann")], keys=(key_files.parse(key.encode(), "it").fingerprint,))
    server = Secured(tmp_path)
    async with server.stack:
        server.stack.callback(may_end.set)
        await server.start_unused(backup_to=str(target))
        await asyncio.to_thread(has_begun.wait)
        adapters = [await server.connect(adapter, adapter.__name__) for adapter in ADAPTERS]
        calls = [
            *(adapter.get("seat") for adapter in adapters),
            *(adapter.put(adapter.name, b"mine") for adapter in adapters),
        ]
        answers = asyncio.gather(*calls, adapters[0].lock("stage"))
        while (await server.node._ask("requests"))["retried"] < 2 * len(calls):
            assert not answers.done(), answers.result()
            await asyncio.sleep(0.01)
        assert not (await server.node.health())["ready"]
        may_end.set()
        assert (await answers)[: len(adapters)] == [b"ann"] * len(adapters)
        assert [await adapter.get(adapter.name) for adapter in adapters] == [b"mine"] * len(adapters)


@pytest.mark.slow
def test_three_that_lose_their_disks_come_back_with_the_last_backup(cluster, target):
    """They were killed, so the new ones wait until the ownership lease is stale."""
    servers = founders(cluster, target, 3)
    wait_ready(*servers)
    servers[0].put("seat", "ann")
    wait_saved(target, b"ann")
    lose(*servers)
    for server in servers:
        server.start()
    wait_alarm(servers[0], "holds the ownership lease")
    for server in servers:
        assert wait_until("the first answer", lambda server=server: server.get_stale("seat")).answer == b"ann"
        server.wait_log("it was not a final backup")


@pytest.mark.slow
def test_a_damaged_backup_keeps_every_port_closed_across_leaders_and_restarts(cluster, target):
    """No backup is written meanwhile, and two of three go on once the file is whole."""
    leave_behind(target, 1, [("seat", b"ann")])
    damaged = leave_behind(target, 2, [("seat", b"eve")])
    whole = damaged.read_bytes()
    damaged.write_bytes(whole[:-9])
    servers = founders(cluster, target, 3)
    for server in servers:
        wait_alarm(server, "is damaged")
        check_serves_nobody(server)
    servers[0].has_no_leader_for("until it has restored", lambda client: client.read(get("seat")))
    for server in servers:
        server.kill()
    for server in servers[1:]:
        server.start()
    wait_alarm(servers[1], "is damaged")
    check_serves_nobody(servers[1])
    assert len([*target.glob("*.backup")]) == 2
    damaged.write_bytes(whole)
    wait_ready(*servers[1:])
    assert servers[2].get("seat") == b"eve"


@pytest.mark.long
@pytest.mark.parametrize("blow", ["leader", "all", "all with their disks"])
def test_a_programs_state_is_restored_although_servers_are_killed_in_the_midst(cluster, target, blow):
    """Its class takes seconds to load the backup."""
    leave_behind(target, 1, [b"ann", b"slow"], app="Guests")
    servers = founders(cluster, target, 3, *APP)
    leader = wait_until("the restore", lambda: next((one for one in servers if "restoring " in one.log_text()), None))
    killed = [leader] if blow == "leader" else servers
    if blow == "all with their disks":
        lose(*killed)
    else:
        for server in killed:
            server.kill()
    assert lease_at(target).restoring
    for server in killed:
        server.start()
    for server in servers:
        with server.client() as client:
            assert wait_until("the first answer", lambda client=client: client.read_stale(b"")).answer == b"ann,slow"
    wait_ready(*servers)


def missing_folder(target: Path):
    """Like those below, it returns what the server says, and the way out."""
    away = target.rename(target.with_name("away"))
    return "there is no folder", lambda: away.rename(target)


def damaged_lease(target: Path):
    """The ownership lease is an empty file."""
    (target / NAME).write_bytes(b"")
    return f"{NAME} at {target} is damaged", (target / NAME).unlink


def backup_gone(target: Path):
    """The ownership lease names a backup that was deleted."""
    leave_behind(target, 2, [("seat", b"eve")]).unlink()
    return "is missing from", (target / NAME).unlink


def other_key(target: Path):
    """The ownership lease is of a cluster with a key."""
    leave_behind(target, 2, [("seat", b"ann")], keys=("feedfacefeedface",))
    return "with key feedfacefeedface, but this server has no key", (target / NAME).unlink


def in_doubt(target: Path):
    """The latest backup is a copy of the store that is in doubt."""
    path = leave_behind(target, 2, [("seat", b"eve")], doubt="it differs")
    return "a copy of the store that is in doubt", lambda: (path.unlink(), (target / NAME).unlink())


def damaged_backup(target: Path):
    """A byte of the latest backup has changed."""
    path = leave_behind(target, 2, [("seat", b"eve")])
    path.write_bytes(path.read_bytes().replace(b"eve", b"ewe"))
    return "does not match its checksum", lambda: (path.unlink(), (target / NAME).unlink())


_LONG = (damaged_lease, backup_gone, other_key, in_doubt, damaged_backup)


@pytest.mark.parametrize(
    "spoil",
    [
        pytest.param(missing_folder, marks=pytest.mark.slow),
        *(pytest.param(one, marks=pytest.mark.long) for one in _LONG),
    ],
)
def test_a_target_in_trouble_is_not_empty_and_the_way_out_works(cluster, target, spoil):
    """The running server goes on by itself once the operator has done what it says."""
    leave_behind(target, 1, [("seat", b"ann")])
    why, repair = spoil(target)
    (server,) = founders(cluster, target, 1)
    wait_alarm(server, why)
    check_serves_nobody(server)
    repair()
    wait_ready(server)
    assert server.get("seat") == b"ann"


@pytest.mark.long
@pytest.mark.parametrize("spoil", [missing_folder, damaged_backup])
def test_ctrl_c_ends_a_founder_that_has_not_restored_and_its_next_start_does(cluster, target, spoil):
    """It has founded no cluster, or one that serves nobody.  It neither writes a backup nor speaks of a final one."""
    leave_behind(target, 1, [("seat", b"ann")])
    why, repair = spoil(target)
    (server,) = founders(cluster, target, 1)
    wait_alarm(server, why)
    server.signal(signal.SIGINT)
    assert server.wait_exit() == 0
    assert "final backup is stored" not in server.log_text()
    repair()
    assert len([*target.glob("*.backup")]) == 1
    server.start()
    wait_ready(server)
    assert server.get("seat") == b"ann"


@pytest.mark.long
def test_after_a_key_rotation_only_founders_with_the_new_key_restore(cluster, target, tmp_path):
    """The owner keeps its ownership lease through the rotation."""
    old, new = generate(tmp_path / "old.key"), generate(tmp_path / "new.key")
    cluster.key = old
    (owner,) = founders(cluster, target, 1)
    wait_ready(owner)
    assert run("keys", "rotate", str(new), "--address", owner.address, "--key", str(old)).code == 0
    wait_until("the ownership lease names both keys", lambda: len(lease_at(target).keys) == 2)
    owner.key = new
    assert run("keys", "rotate", "--finish", "--address", owner.address, "--key", str(new)).code == 0
    owner.put("seat", "ann")
    assert owner.stop() == 0

    (outdated,) = founders(cluster, target, 1, first=1)
    wait_alarm(outdated, "belong to a cluster with key")
    cluster.key = new
    (heir,) = founders(cluster, target, 1, first=2)
    heir.wait_log("it was a final backup, so no writes are lost")
    assert heir.get("seat") == b"ann"


@pytest.mark.long
def test_an_owner_that_was_paused_writes_nothing_over_its_successor(cluster, target):
    """Not even when the successor has died."""
    (old,) = founders(cluster, target, 1)
    wait_ready(old)
    old.put("seat", "ann")
    wait_saved(target, b"ann")
    old.pause()
    wait_until("it stands", lambda: Path(f"/proc/{old.pid}/stat").read_text().rpartition(") ")[2][0] == "T")
    (new,) = founders(cluster, target, 1, first=1)
    wait_ready(new)
    new.put("other seat", "bob")
    wait_saved(target, b"bob")
    new.kill()
    before = lease_at(target), max(target.glob("*.backup"))
    old.resume()
    old.has_no_leader_for("target", lambda client: client.propose(put("seat", b"eve")))
    wait_alarm(old, "belongs to cluster")
    old.stop()
    assert (lease_at(target), max(target.glob("*.backup"))) == before


@pytest.mark.long
def test_a_recovered_cluster_goes_on_backing_up(cluster, target):
    """It has a new id, and inherits the ownership lease."""
    survivor, *others = founders(cluster, target, 3)
    wait_ready(survivor, *others)
    survivor.put("seat", "ann")
    wait_until("its copy has the seat", lambda: survivor.get_stale("seat").answer)
    before = lease_at(target).cluster_id
    lose(*others)
    survivor.kill()
    outcome = run("recover", "--data-dir", str(survivor.data_dir), "--yes")
    assert outcome.code == 0, outcome
    survivor.start()
    wait_ready(survivor)
    survivor.put("other seat", "bob")
    wait_saved(target, b"bob")
    assert lease_at(target).cluster_id == survivor.status()["cluster_id"] != before


@pytest.mark.long
def test_a_cluster_gets_a_target_during_its_upgrade_and_keeps_its_data(cluster, target, previous):
    """A backup of another cluster lies there, and is not restored."""
    leave_behind(target, 5, [("seat", b"eve")])
    (target / NAME).unlink()
    cluster.program = previous
    cluster.form().leader().put("seat", "ann")
    for server in cluster.servers:
        server.stop()
        server.program, server.options = PROGRAM, (*server.options, "--backup-to", str(target))
        server.start()
        wait_ready(server)
        assert server.get("seat") == b"ann"
    wait_saved(target, b"ann")
    assert lease_at(target).latest_number > 5
