"""How an operator knows that backups are made and whole, also on a network share."""

import errno
import fcntl
import os
import time
from unittest.mock import Mock

import pytest

from storage.backup.file_format import BackupWriter, Head
from tests.support.command import typed

pytestmark = pytest.mark.operating


def test_a_share_takes_backups_and_only_stored_ones_count(cluster, tmp_path, monkeypatch):
    """It has no locks, and cannot sync a folder.  An I/O error of that sync is still a failure."""
    server, share = cluster.form(1).leader(), tmp_path / "share"
    server.put("k", "v")
    line = "backup", "--keep", "1", str(share), "--address", server.address, "--timeout", "60"
    code, fsync, began = errno.EIO, os.fsync, time.time()

    def sync_only_files(descriptor):
        if os.path.isdir(descriptor):
            raise OSError(code, os.strerror(code))
        fsync(descriptor)

    def backed_up_at():
        return server.ask("metrics")["backup_timestamp_seconds"][0][1]

    monkeypatch.setattr(os, "fsync", sync_only_files)
    monkeypatch.setattr(fcntl, "flock", Mock(side_effect=OSError(errno.ENOLCK, "No locks available")))
    assert "Input/output error" in typed(*line).err
    assert backed_up_at() == 0

    code = errno.EINVAL
    assert typed(*line).code == 0
    assert began <= backed_up_at() <= time.time()
    (made,) = share.glob("*.backup")
    assert "is sound: 1 key" in typed("check", str(made)).out


def test_check_tells_a_whole_backup_from_a_damaged_one_and_from_other_files(tmp_path):
    """It needs neither a server nor the program's class."""
    path = tmp_path / "b"
    with path.open("wb") as file:
        writer = BackupWriter(file, Head(7, "c" * 32, 86_400.0, "0.3.0", "shop:Stock"))
        writer.add_chunks([b"apples"])
        writer.end()
    whole = path.read_bytes()
    report = typed("check", str(path), "--format", "json").json
    assert (report["app"], report["revision"], report["made_at"]) == ("shop:Stock", 7, 86_400)

    for content, code, why in [
        (whole[:-1], 1, "cut off"),
        (whole.replace(b"apples", b"applez"), 1, "checksum"),
        (b"notes", 2, "is not a backup"),
    ]:
        path.write_bytes(content)
        done = typed("check", str(path))
        assert (done.code, why in done.error) == (code, True)
