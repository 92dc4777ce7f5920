"""The disk as on macOS: Apple's SQLite, full syncs, and the layout of its locks."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import sqlite3
import stat
import struct
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from storage.disk.sqlite_file import SqliteFile
from storage.errors import CorruptFile, SyncError
from transport.system.disk import full_sync, is_byte_locked, lock_byte

SCHEMA = ("CREATE TABLE notes (id INTEGER PRIMARY KEY, text TEXT NOT NULL CHECK (id > 0))",)
F_FULLFSYNC = 51


class Defensive(sqlite3.Connection):
    """Ignores what Apple's SQLite does."""

    def execute(self, sql: str, *parameters: Any) -> sqlite3.Cursor:
        return super().execute("" if sql.startswith("PRAGMA schema_version =") else sql, *parameters)


def opened(folder: Path) -> SqliteFile:
    if not (folder / "notes.db").exists():
        SqliteFile.create(folder / "notes.db", SCHEMA, lambda _: None)
    return SqliteFile(folder / "notes.db", SCHEMA)


def write(file: SqliteFile) -> None:
    with file.transaction():
        file.connection.execute("INSERT INTO notes (text) VALUES ('a')")


def test_apples_sqlite_survives_a_kill_and_notices_a_lost_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Defensive))
    (tmp_path / "live").mkdir()
    with closing(opened(tmp_path / "live")) as file:
        for _ in range(3):
            file.fold_log()
            write(file)
        for name in ("killed", "robbed"):
            shutil.copytree(tmp_path / "live", tmp_path / name)
    with closing(opened(tmp_path / "killed")) as file:
        assert file.connection.execute("SELECT count(*) FROM notes").fetchone() == (3,)
    (tmp_path / "robbed/notes.db-wal").unlink()
    with pytest.raises(CorruptFile, match="older than what was last written"):
        opened(tmp_path / "robbed")


@pytest.fixture
def drive(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Notes the full syncs, which fail with its `error` if it has one."""
    drive = SimpleNamespace(synced=[], error=0)

    def control(descriptor: int, command: int) -> None:
        assert command == F_FULLFSYNC
        if drive.error:
            raise OSError(drive.error, os.strerror(drive.error))
        drive.synced.append(os.fstat(descriptor))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    return drive


def test_a_commit_returns_only_after_a_full_sync(tmp_path: Path, drive: SimpleNamespace) -> None:
    with closing(opened(tmp_path)) as file:
        assert [stat.S_ISDIR(one.st_mode) for one in drive.synced] == [False, True]
        for pragma in ("fullfsync", "checkpoint_fullfsync"):
            assert file.connection.execute(f"PRAGMA {pragma}").fetchone() == (1,)
        write(file)
        drive.synced.clear()
        write(file)
        assert [one.st_ino for one in drive.synced] == [(tmp_path / "notes.db-wal").stat().st_ino]
        drive.error = errno.EIO
        with pytest.raises(SyncError):
            write(file)


def test_a_share_without_full_syncs_gets_plain_ones_and_a_warning(
    tmp_path: Path, drive: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    plain: list[int] = []
    monkeypatch.setattr(os, "fsync", plain.append)
    drive.error = errno.ENOTSUP
    with (tmp_path / "file").open("wb") as file:
        full_sync(file.fileno())
        assert plain == [file.fileno()]
    assert "no full sync" in caplog.text


def test_a_lock_has_the_layout_and_the_commands_of_darwin(monkeypatch: pytest.MonkeyPatch) -> None:
    """<sys/fcntl.h> has l_start, l_len, l_pid, l_type and l_whence, in 24 bytes."""
    flock, asked = struct.Struct("=qqihh"), []

    def control(_descriptor: int, command: int, request: bytes) -> bytes:
        asked.append((command, *flock.unpack(request)))
        return flock.pack(3, 1, -1, fcntl.F_UNLCK, 0)

    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(sysname="Darwin"))
    monkeypatch.setattr(fcntl, "fcntl", control)
    assert lock_byte(0, 3, shared=True)
    assert not is_byte_locked(0, 3)
    assert asked == [(90, 3, 1, 0, fcntl.F_RDLCK, 0), (92, 3, 1, 0, fcntl.F_WRLCK, 0)]
