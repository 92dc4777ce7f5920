"""Files that somebody removes, replaces or overwrites: nothing that was acknowledged is lost without a word."""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest

from storage.disk.data_check import check_data_dir
from storage.disk.data_dir import DataDir
from storage.disk.raft_db import RaftDb
from storage.disk.raft_messages import RaftLoaded
from storage.disk.sqlite_file import SqliteFile
from storage.disk.wal import FilePair
from storage.errors import CorruptFile, FileGone, StorageError, SyncError
from tests.unit.storage.disk.journals import content_of, entries, new_journal, stored, turn

Meddle = Callable[[Path], object]

PAGES_TO_CHECKPOINT = 500


@pytest.fixture
def older(tmp_path: Path) -> Path:
    """Copies of both files of the journal in `journal`, from before its last checkpoints."""
    return tmp_path / "older"


@pytest.fixture
def journal(tmp_path: Path, older: Path) -> Iterator[RaftDb]:
    """An open journal with some checkpoints behind it, and the last writes in the log alone."""
    folder = tmp_path / "data"
    folder.mkdir()
    db = new_journal(folder)
    db.write(turn(hard_state=1, append=entries(2, 9)))
    older.mkdir()
    for file in folder.iterdir():
        shutil.copy(file, older)
    for first in range(10, 40, 10):
        db.write(turn(append=entries(first, first + 9, size=PAGES_TO_CHECKPOINT * 4096 // 9)))
    db.write(turn(append=entries(40, 49)))
    yield db
    with suppress(StorageError):
        db.close()


def killed(db: RaftDb, tmp_path: Path) -> Path:
    """What a kill of the process leaves at this moment."""
    shutil.copytree(db._path.parent, tmp_path / "killed")
    return tmp_path / "killed"


def log_of(folder: Path) -> Path:
    """Where SQLite keeps it."""
    return folder / "raft.db-wal"


def put(file: Path, folder: Path) -> None:
    """Another file in the place of one that is there, which is not overwritten."""
    copy = folder / "copy"
    shutil.copy(file, copy)
    copy.rename(folder / file.name)


def put_without_log(file: Path, folder: Path) -> None:
    """The same, by somebody who knows what a write-ahead log is."""
    put(file, folder)
    log_of(folder).unlink()


def put_both(older: Path, folder: Path) -> None:
    """A whole older state."""
    put(older / "raft.db", folder)
    put(log_of(older), folder)


LOG_GONE: dict[str, Callable[[Path, Path], object]] = {
    "removed": lambda folder, older: log_of(folder).unlink(),
    "moved away": lambda folder, older: log_of(folder).rename(folder / "elsewhere"),
    "replaced": lambda folder, older: put(log_of(older), folder),
}


class TestWhileTheServerRuns:
    """Found at the next write, and within a second without one."""

    @pytest.mark.slow_after(3)
    @pytest.mark.parametrize("how", LOG_GONE)
    @pytest.mark.parametrize("writes", [0, 1, 3])
    def test_a_log_that_is_gone_costs_nothing(
        self, tmp_path: Path, journal: RaftDb, older: Path, how: str, writes: int
    ) -> None:
        """SQLite still has it open: all of it comes into the file, and the next writes into a new log."""
        LOG_GONE[how](journal._path.parent, older)
        journal.check_intact()
        for index in range(50, 50 + writes):
            journal.write(turn(append=entries(index, index)))

        expected = content_of(journal)
        assert expected.entries[-1][1] == 49 + writes
        assert stored(killed(journal, tmp_path)) == expected

    def test_removing_the_log_repeatedly_loses_no_write(self, tmp_path: Path, journal: RaftDb) -> None:
        for index in range(50, 60):
            log_of(journal._path.parent).unlink()
            journal.write(turn(append=entries(index, index)))

        assert stored(killed(journal, tmp_path)) == content_of(journal)

    @pytest.mark.parametrize("how", ["log emptied", "log overwritten", "file emptied", "file overwritten"])
    def test_what_was_overwritten_takes_nothing_more_and_is_not_started_again(
        self, tmp_path: Path, journal: RaftDb, older: Path, how: str
    ) -> None:
        """As `cp` does it, which keeps the file and replaces what is in it. What is lost is not gone on with."""
        folder = journal._path.parent
        victim = folder / ("raft.db-wal" if "log" in how else "raft.db")
        victim.write_bytes(b"" if "emptied" in how else (older / victim.name).read_bytes())

        for _ in range(2):
            with pytest.raises(FileGone, match=rf"{victim.name} was overwritten or emptied while the server used it"):
                journal.write(turn(append=entries(50, 50)))
        journal.close()

        with pytest.raises(CorruptFile):
            RaftDb(folder / "raft.db")

    def test_a_disk_that_does_not_say_has_lost_nothing(self, journal: RaftDb, monkeypatch: pytest.MonkeyPatch) -> None:
        """An I/O error, or a folder above that was closed to the server's user, is not a file that was removed."""
        path, stat = journal._path, os.stat
        for number, error in ((errno.EIO, SyncError), (errno.EACCES, None)):

            def refuse(file: Any, *, number: int = number, **options: Any) -> os.stat_result:
                if file == path:
                    raise OSError(number, os.strerror(number))
                return stat(file, **options)

            monkeypatch.setattr(os, "stat", refuse)
            with pytest.raises(error, match="Input/output error; check the disk") if error else nullcontext():
                journal.check_intact()
        monkeypatch.undo()
        journal.write(turn(append=entries(50, 50)))

    def test_a_file_that_was_moved_can_be_put_back(self, journal: RaftDb) -> None:
        """It has all that was acknowledged."""
        path = journal._path
        expected = content_of(journal)
        path.rename(path.with_name("elsewhere"))
        with pytest.raises(FileGone, match=r"raft\.db was removed or replaced while the server used it"):
            journal.check_intact()
        journal.close()

        path.with_name("elsewhere").rename(path)
        assert stored(path.parent) == expected


AFTER_A_KILL: dict[str, tuple[Callable[[Path, Path], object], str]] = {
    "the log removed": (lambda folder, older: log_of(folder).unlink(), "older than what was last written"),
    "the log emptied": (lambda folder, older: log_of(folder).write_bytes(b""), "older than what was last written"),
    "an older log": (lambda folder, older: put(log_of(older), folder), "does not belong to the raft.db"),
    "an older file": (lambda folder, older: put(older / "raft.db", folder), "does not belong to the raft.db"),
    "an older file without a log": (
        lambda folder, older: put_without_log(older / "raft.db", folder),
        "older than what was last written",
    ),
    "both older": (
        lambda folder, older: put_both(older, folder),
        "older than what was last written",
    ),
}


class TestAfterAKill:
    """The log holds what was acknowledged last, and SQLite would open any file with any log, or without."""

    @pytest.mark.slow_after(1)
    @pytest.mark.parametrize("what", AFTER_A_KILL)
    def test_a_file_and_a_log_that_do_not_match_are_refused(
        self, tmp_path: Path, journal: RaftDb, older: Path, what: str
    ) -> None:
        folder = killed(journal, tmp_path)
        meddle, complaint = AFTER_A_KILL[what]
        meddle(folder, older)

        for _ in range(2):
            with pytest.raises(CorruptFile, match=complaint):
                RaftDb(folder / "raft.db")

    @pytest.mark.parametrize("is_log_empty", [False, True])
    def test_a_copy_of_the_file_alone_opens_only_on_purpose(self, tmp_path, journal, is_log_empty):
        copy = tmp_path / "copy"
        copy.mkdir()
        shutil.copy(journal._path, copy)
        if is_log_empty:
            log_of(copy).touch()

        for _ in range(2):
            with pytest.raises(CorruptFile, match=r"raft\.db-wal was left behind.*`echo 0 > raft\.db-generation`"):
                RaftDb(copy / "raft.db")
        (copy / "raft.db-generation").write_text("0\n")
        for _ in range(2):  # The word is needed only once, even if nothing is written.
            assert stored(copy).entries == content_of(journal).entries[:-10]
        db = RaftDb(copy / "raft.db")
        for index in range(40, 44):
            db.write(turn(append=entries(index, index)))
        assert stored(killed(db, tmp_path)) == content_of(db)
        db.close()

    def test_a_copy_opens_after_another_program_has_only_folded_the_log(self, tmp_path, journal):
        """The previous release does that if it starts and stops without a write."""
        folder = killed(journal, tmp_path)
        with closing(sqlite3.connect(folder / "raft.db")) as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        (folder / "raft.db-generation").unlink()

        assert [file.name for file in folder.iterdir()] == ["raft.db"]
        assert stored(folder) == content_of(journal)

    def test_check_reports_a_lost_log(self, tmp_path: Path) -> None:
        """Of both files."""
        data_dir = DataDir.open(tmp_path / "data")
        for _ in range(2):
            data_dir.identify("one")
        shutil.copytree(tmp_path / "data", tmp_path / "killed")
        data_dir.close()
        log = tmp_path / "killed" / "serf.db-wal"
        assert log.stat().st_size > 0
        log.unlink()

        (finding,) = check_data_dir(tmp_path / "killed").findings
        assert finding.file == "serf.db"
        assert "older than what was last written" in finding.what

    def test_a_log_without_its_file_is_no_part_of_a_new_one(self, tmp_path: Path, journal: RaftDb) -> None:
        """Who removes raft.db and serf.db, to begin anew, may leave it."""
        folder = killed(journal, tmp_path)
        (folder / "raft.db").unlink()
        RaftDb.create(folder / "raft.db", "server-2")

        db = RaftDb(folder / "raft.db")
        assert (db.server_id, db.is_fresh) == ("server-2", True)
        db.close()


def test_a_power_cut_never_leaves_a_mark_without_its_log(tmp_path, monkeypatch):
    """In the worst cut, the mark has reached the disk, and nothing else that was not synced."""
    folder, cuts, is_named = tmp_path / "data", [], []
    folder.mkdir()
    mark, sync_name = FilePair.mark, SqliteFile._sync_name_of_log

    def mark_and_cut(pair, generation):
        mark(pair, generation)
        cuts.append(tmp_path / f"cut-{len(cuts)}")
        cuts[-1].mkdir()
        for name in ["raft.db", *["raft.db-wal"] * len(is_named)]:
            shutil.copy(folder / name, cuts[-1])

    monkeypatch.setattr(FilePair, "mark", mark_and_cut)
    monkeypatch.setattr(SqliteFile, "_sync_name_of_log", lambda file: (sync_name(file), is_named.append(True)))
    new_journal(folder).close()
    for first in (2, 5):
        is_named.clear()
        db = RaftDb(folder / "raft.db")
        db.write(turn(hard_state=1, append=entries(first, first)))
        db.write(turn(append=entries(first + 1, first + 1, size=PAGES_TO_CHECKPOINT * 4096)))
        log_of(folder).unlink()
        is_named.clear()
        db.write(turn(append=entries(first + 2, first + 2)))
        db.close()
    monkeypatch.undo()

    assert [stored(cut).entries[-1][1] for cut in cuts[-6:]] == [2, 3, 4, 5, 6, 7]


def test_after_a_clean_stop_an_older_copy_is_opened(tmp_path: Path, journal: RaftDb, older: Path) -> None:
    """Whether it may be is for the operator to know: the data directory holds nothing that speaks against it."""
    folder = journal._path.parent
    journal.close()
    assert [file.name for file in folder.iterdir()] == ["raft.db"]
    shutil.copy(older / "raft.db", folder)
    shutil.copy(log_of(older), folder)

    assert stored(folder).entries == entries(2, 9)


def test_a_release_that_knows_no_generations_comes_between(tmp_path: Path, journal: RaftDb) -> None:
    """It folds the log, writes on, and leaves the numbers as they are: nothing is to be refused afterwards."""
    folder = killed(journal, tmp_path)
    expected: RaftLoaded = content_of(journal)
    connection = sqlite3.connect(folder / "raft.db")
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    connection.execute("UPDATE state SET one = one")
    connection.commit()
    between = tmp_path / "between"
    shutil.copytree(folder, between)
    connection.close()

    assert stored(between) == stored(folder) == expected
