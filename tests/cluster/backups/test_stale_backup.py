"""`backup --consistency stale` saves the copy of a server that has no quorum, and says what it may lack."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from storage.backup.file_format import BackupReader
from tests.support.cluster import Cluster
from tests.support.command import run
from tests.support.guests import APP
from tests.support.server import Server
from transport.client.errors import OutcomeUnknown

pytestmark = pytest.mark.cluster

STALE = "--consistency", "stale"


def lose(lost: Server, survivor: Server) -> None:
    """Kill one of two voters, and delete its disk."""
    lost.kill()
    shutil.rmtree(lost.data_dir)
    survivor.wait_status("it has no quorum", lambda status: not status["quorum"] and status["role"] != "leader")


@pytest.mark.slow
def test_a_survivor_is_saved_and_its_empty_replacement_is_not(cluster: Cluster, tmp_path: Path) -> None:
    """`check` and `restore` repeat the warning, and a new cluster gets the keys."""
    survivor, lost = cluster.form(2).servers
    file = str(tmp_path / "backup")
    survivor.put("seat", "ann")
    cluster.same_state()
    lose(lost, survivor)
    lost.start()
    lost.wait_status("it has joined", lambda status: bool(status["cluster_id"]))

    # The command asks both servers, and gives the reason of the last one.
    refused = survivor.fails_with("a quorum needs 2", "backup", file)
    assert (refused.code, "--consistency stale" in refused.error) == (4, True)
    lost.fails_with("s1 has no data", "backup", file, *STALE)
    assert not Path(file).exists()
    made = run("backup", file, *STALE, "--address", f"{lost.address},{survivor.address}")
    assert made.code == 0, made
    assert "read from s0 alone, and may be missing the writes of the last" in made.err
    assert json.loads(run("check", file, "--format", "json").out)["stale"]["server"] == "s0"

    new = Server(tmp_path, "new", cluster.port(2))
    cluster.servers.append(new)
    new.start()
    cluster.agree([new])
    assert "the backup is stale" in new.cli("restore", file).err
    assert new.get("seat") == b"ann"


@pytest.mark.slow
def test_a_programs_own_state_is_saved_without_its_unapplied_entries(cluster: Cluster, tmp_path: Path) -> None:
    """The leader has stored one more command, and the mark counts it."""
    for _ in range(2):
        cluster.add(*APP).start()
    cluster.agree()
    survivor, (lost,), file = cluster.leader(), cluster.followers(), tmp_path / "backup"
    with survivor.client() as client:
        client.propose(b"ann")
        lost.pause()
        with pytest.raises(OutcomeUnknown):
            client.propose(b"bob", timeout_s=3)
    survivor.wait_status("it has stored the command", lambda said: said["durable_index"] > said["commit_index"])
    lose(lost, survivor)

    assert "that the server had not yet applied" in survivor.cli("backup", str(file), *STALE).err
    with file.open("rb") as opened:
        assert [*BackupReader(opened, "it").chunks()] == [[b"ann"]]


@pytest.mark.slow
def test_a_stale_backup_takes_the_right_to_read_all_keys(tmp_path: Path) -> None:
    """A key file for some prefixes gets no file at all."""
    key, reader, narrow, file = (str(tmp_path / name) for name in ("key", "reader", "narrow", "backup"))
    assert run("keys", "generate", key).code == 0
    assert run("keys", "generate", reader, "--client-of", key, "--role", "read").code == 0
    assert run("keys", "generate", narrow, "--client-of", key, "--role", "read", "--prefix", "a/").code == 0
    cluster = Cluster(tmp_path, key=Path(key))
    try:
        survivor, lost = cluster.form(2).servers
        survivor.put("b/secret", "1")
        cluster.same_state()
        lose(lost, survivor)
        line = "backup", file, *STALE, "--address", survivor.address, "--key"
        assert "only allows keys that begin with" in run(*line, narrow).error
        assert not Path(file).exists()
        assert "backed up 1 key" in run(*line, reader).out
    finally:
        cluster.close()


@pytest.mark.slow
def test_stale_backups_neither_remove_others_nor_count_for_the_alert(cluster: Cluster, tmp_path: Path) -> None:
    """The server may have been cut off for days."""
    (server,) = cluster.form(1).servers
    folder = tmp_path / "backups"
    assert server.cli("backup", str(folder), "--keep", "1", *STALE).code == 0
    assert server.ask("metrics")["backup_timestamp_seconds"] == [[[], 0.0]]
    assert server.cli("backup", str(folder), "--keep", "1").code == 0
    assert server.cli("backup", str(folder), "--keep", "1", *STALE).code == 0
    assert sorted("stale" in path.name for path in folder.glob("*.backup")) == [False, True]
