"""Checkpoints and syncs of directories that fail: each is said, and nothing acknowledged depends on it."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from storage.disk.data_dir import DataDir, make_folder
from storage.disk.keyring_file import write_keyring
from storage.disk.raft_db import RaftDb
from storage.disk.serf_db import SerfWrite
from storage.disk.sqlite_file import rewrite
from storage.errors import FullAtSync, SyncError, WriteError
from tests.unit.storage.disk.fakes import FULL, SYNC_FAILED, WRITE_FAILED, RefusingDisk
from tests.unit.storage.disk.journals import entries, journal, new_journal, turn

LONG = 3 << 20
"""An entry of this size makes a checkpoint due."""


@contextmanager
def directories_fail(code: int = errno.EIO) -> Iterator[None]:
    """Syncs of files work."""
    real = os.fsync

    def fsync(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(code, os.strerror(code))
        real(descriptor)

    with mock.patch("os.fsync", fsync):
        yield


@pytest.mark.parametrize("code", [FULL, WRITE_FAILED, SYNC_FAILED])
def test_a_failed_checkpoint_keeps_its_commit_and_refuses_the_next(
    tmp_path: Path, code: int, caplog: pytest.LogCaptureFixture
) -> None:
    """It is logged once, however often it is tried."""
    with journal(tmp_path) as db:
        db.write(turn(hard_state=1))
        disk = RefusingDisk(db)
        disk.checkpoint_code = code
        db.write(turn(append=entries(2, 2, size=LONG)))
        db.fold_log()
        with pytest.raises(WriteError, match="a checkpoint has failed"):
            db.write(turn(append=entries(3, 3)))
        assert caplog.text.count("a checkpoint has failed") == 1

        disk.checkpoint_code = None
        db.fold_log()
        db.write(turn(append=entries(3, 3)))
        assert [index for _, index, _ in db.load().entries] == [2, 3]


def test_sqlite_begins_no_checkpoint_by_itself(tmp_path: Path) -> None:
    """It would not say if one failed."""
    with journal(tmp_path) as db:
        db.write(turn(hard_state=1))
        before = (tmp_path / "raft.db").stat().st_size
        db.prepare_write(turn(append=entries(2, 2, size=LONG)))()
        assert db.has_long_log()
        assert (tmp_path / "raft.db").stat().st_size == before


def test_the_log_of_serf_db_stays_short(tmp_path: Path) -> None:
    """Its commits make their own checkpoints."""
    data_dir = DataDir.open(tmp_path)
    serf = data_dir.open_serf()
    for number in range(12):
        serf.write(SerfWrite(tags={"large": f"{number:02}" * 250_000}))
    assert (tmp_path / "serf.db-wal").stat().st_size < 3 << 20
    data_dir.close()


def test_pages_that_the_kernel_drops_do_not_cost_the_log(tmp_path: Path) -> None:
    """After a failed sync the file shows the new generation, and later the old one. Only the log has the entry."""
    db = new_journal(tmp_path)
    db.write(turn(hard_state=1))
    disk = RefusingDisk(db)
    disk.checkpoint_code = SYNC_FAILED
    db.write(turn(append=entries(2, 2, size=LONG)))
    with (tmp_path / "raft.db").open("r+b", buffering=0) as file:
        old = os.pread(file.fileno(), 4, 40)
        for generation in ((int.from_bytes(old) + 1).to_bytes(4), old):
            os.pwrite(file.fileno(), generation, 40)
            db.check_intact()
    disk.checkpoint_code = None
    db.close()

    with journal(tmp_path) as db:
        assert db.load().entries == entries(2, 2, size=LONG)


def test_a_failed_checkpoint_at_closing_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The directory is given back all the same."""
    data_dir = DataDir.open(tmp_path)
    RefusingDisk(data_dir.open_serf()).checkpoint_code = SYNC_FAILED
    data_dir.close()
    assert "the checkpoint at closing has failed" in caplog.text
    DataDir.open(tmp_path).close()


@pytest.mark.parametrize(("code", "kind"), [(errno.EIO, SyncError), (errno.ENOSPC, FullAtSync)])
@pytest.mark.parametrize("is_removed", [False, True], ids=["first log", "log that replaces a removed one"])
def test_no_commit_is_acknowledged_before_its_logs_name_is_on_the_disk(
    tmp_path: Path, code: int, kind: type[Exception], is_removed: bool
) -> None:
    """SQLite syncs the directory, and ignores the result."""
    with journal(tmp_path) as db:
        if is_removed:
            db.write(turn(hard_state=1))
            (tmp_path / "raft.db-wal").unlink()
        with directories_fail(code), pytest.raises(kind, match=os.strerror(code)):  # noqa: PT012
            db.check_intact()
            db.write(turn(hard_state=2))


def test_a_note_that_cannot_be_kept_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Writes go on without it."""
    with journal(tmp_path) as db:
        (tmp_path / "raft.db-generation").mkdir()
        for term in (1, 2, 3):
            db.write(turn(hard_state=term))
    assert caplog.text.count("raft.db-generation cannot be written") == 1


def test_a_rewritten_file_is_not_used_until_its_name_is_on_the_disk(tmp_path: Path) -> None:
    """A power failure could bring back the old file beside the new one's log."""
    RaftDb.create(tmp_path / "raft.db", "server-1")
    with directories_fail(), pytest.raises(OSError, match="Input/output error"):
        rewrite(tmp_path / "raft.db")


def test_a_folder_whose_name_is_not_on_the_disk_is_made_again(tmp_path: Path) -> None:
    """The next start syncs only the folders that it makes."""
    with directories_fail(), pytest.raises(OSError, match="Input/output error"):
        make_folder(tmp_path / "data")
    assert not (tmp_path / "data").exists()


def test_a_keyring_whose_name_is_not_on_the_disk_is_not_called_unchanged(tmp_path: Path) -> None:
    """It has taken the old one's place."""
    with directories_fail(), pytest.raises(WriteError, match="the old keys or the new ones"):
        write_keyring(tmp_path, b"ring")
