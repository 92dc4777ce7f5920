"""What a server has deleted does not stay on its disk for ever, and no write waits for that."""

from __future__ import annotations

import shutil
import subprocess
from itertools import pairwise
from pathlib import Path

import pytest

from storage.disk import sqlite_file
from storage.disk.data_dir import DataDir
from storage.disk.raft_db import RaftDb
from storage.disk.raft_messages import HardState
from storage.disk.serf_db import KnownMember, SerfDb, SerfWrite
from storage.disk.sqlite_file import PERIOD_LOOKS, can_give_back, has_deleted_data
from tests.support.releases import unpack
from tests.unit.actors.harness import house
from tests.unit.actors.runtime.virtual_time import story
from tests.unit.storage.disk.journals import content_of, entries, new_journal, snapshot, stored, turn

MIB = 1 << 20
SECRET = b"erased@example.org "


def size_of(folder: Path, name: str = "raft.db") -> int:
    """With its write-ahead log."""
    return sum(file.stat().st_size for file in folder.glob(f"{name}*"))


def fill(db: RaftDb, first: int = 2, *, mib: int = 40) -> int:
    """So many entries of a mebibyte each; returns the last index."""
    for index in range(first, first + mib):
        db.write(turn(append=entries(index, index, size=MIB)))
    return first + mib - 1


def tidy(db: RaftDb | SerfDb) -> None:
    """The least that a server does in a second."""
    db.check_intact()
    if db.can_shrink:
        db.prepare_shrink()()


@pytest.mark.slow
@story
async def test_a_store_that_was_emptied_gets_small_without_a_write(tmp_path: Path) -> None:
    """The log behind the last snapshot is deleted, and the disk has its room again within minutes."""
    async with house(tmp_path) as built:
        built.write(1, hard_state=HardState(1, None), append=entries(2, 41, size=MIB))
        built.write(2, snapshot=snapshot(41, 1, 41, 1))
        assert [error for _, _, error in await built.settle()] == ["", ""]
        assert size_of(tmp_path) > 40 * MIB

        await built.stage.settle(130)
        assert size_of(tmp_path) < 15 * MIB
        built.write(3, append=entries(42, 43))
        assert await built.settle() == [(1, 3, "")]

    found = stored(tmp_path)
    assert (found.snapshot, found.entries) == (snapshot(41, 1, 41, 1), entries(42, 43))


@pytest.mark.slow
def test_writes_go_on_while_the_file_shrinks(tmp_path: Path) -> None:
    """What moves is still there, whichever page of the file it lay in."""
    db = new_journal(tmp_path)
    db.write(turn(hard_state=1))
    last = fill(db)
    chunks = [bytes([number]) * (MIB // 4) for number in range(40)]
    for number, chunk in enumerate(chunks):
        db.stage(number, chunk)
    db.write(turn(snapshot=snapshot(last, 1, last, 1, chunks=[], staged=40)))
    before = size_of(tmp_path)
    for _ in range(2 * PERIOD_LOOKS + 120):
        tidy(db)
        last += 1
        db.write(turn(append=entries(last, last)))

    assert size_of(tmp_path) < before / 2
    expected = content_of(db)
    assert expected.snapshot is not None
    assert expected.snapshot.chunks == chunks
    assert expected.entries[-1][1] == last
    db.close()
    assert stored(tmp_path) == expected


@pytest.mark.slow
def test_a_long_list_of_free_pages_gets_smaller_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A full step held the event loop for 30 ms for each free gigabyte.  The file still gets small."""
    monkeypatch.setattr(sqlite_file, "_SHORT_LIST_PAGES", 2_000)
    db = new_journal(tmp_path)
    db.write(turn(hard_state=1))
    last = fill(db)
    db.write(turn(snapshot=snapshot(last, 1, last, 1)))
    pages = []
    for _ in range(2 * PERIOD_LOOKS + 300):
        tidy(db)
        pages += db._file.connection.execute("PRAGMA page_count").fetchone()
    db.close()

    steps = [before - after for before, after in pairwise(pages) if after < before]
    assert steps[0] < 40
    assert max(steps) >= 128
    assert size_of(tmp_path) < 6 * MIB


def test_room_that_is_needed_again_soon_is_kept(tmp_path: Path) -> None:
    """A log that grows and is cut off again would otherwise be moved about for nothing."""
    db = new_journal(tmp_path)
    db.write(turn(hard_state=1))
    last = 1
    sizes = set()
    for _ in range(4):
        last = fill(db, last + 1, mib=10)
        db.write(turn(snapshot=snapshot(last, 1, last, 1)))
        for _ in range(PERIOD_LOOKS // 2):
            tidy(db)
        sizes.add((tmp_path / "raft.db").stat().st_size // MIB)
    db.close()

    assert min(sizes) >= 10


def test_serf_db_shrinks_after_members_are_forgotten(tmp_path: Path) -> None:
    """serf.db as well."""
    SerfDb.create(tmp_path / "serf.db", "s1")
    db = SerfDb(tmp_path / "serf.db")
    members = [KnownMember(f"{n:05}", "n" * 500, "a" * 500, "failed", 1, {"t": "x" * 2000}) for n in range(5000)]
    db.write(SerfWrite(upsert=members))
    db.write(SerfWrite(remove=[member.id for member in members]))
    assert size_of(tmp_path, "serf.db") > 10 * MIB

    for _ in range(2 * PERIOD_LOOKS + 120):
        tidy(db)
    db.write(SerfWrite(remove=["none"]))
    assert (tmp_path / "serf.db").stat().st_size < 5 * MIB
    assert db.load().members == []
    db.close()


def write_and_erase(db: RaftDb) -> None:
    """Entries of all sizes have the secret, and a snapshot replaces them."""
    db.write(turn(hard_state=1))
    for index in range(2, 200):
        db.write(turn(append=[(SECRET * (1 + index**2 % 1500), index, 1)]))
    db.write(turn(snapshot=snapshot(199, 1, 199, 1)))
    for _ in range(20):
        tidy(db)


def traces_in(folder: Path) -> int:
    return sum(file.read_bytes().count(SECRET) for file in folder.glob("raft.db*"))


@pytest.mark.slow
@pytest.mark.parametrize("is_earlier_release", [False, True])
def test_deleted_entries_leave_no_trace(tmp_path: Path, is_earlier_release: bool) -> None:
    """What an earlier release has left goes at the next start, and no later start rewrites the file."""
    data_dir = DataDir.open(tmp_path)
    db = data_dir.open_raft()
    if is_earlier_release:
        db._file.connection.execute("PRAGMA secure_delete = OFF")
    write_and_erase(db)
    expected = content_of(db)
    data_dir.close()
    assert bool(traces_in(tmp_path)) == has_deleted_data(tmp_path / "raft.db") == is_earlier_release
    inode = (tmp_path / "raft.db").stat().st_ino

    data_dir = DataDir.open(tmp_path)
    assert content_of(data_dir.open_raft()) == expected
    data_dir.close()

    assert (traces_in(tmp_path), has_deleted_data(tmp_path / "raft.db")) == (0, False)
    assert ((tmp_path / "raft.db").stat().st_ino != inode) == is_earlier_release


class TestFilesOfAnEarlierRelease:
    """They are made anew at the first start, and that release opens them again."""

    @pytest.fixture
    def left(self, tmp_path: Path) -> list[Path]:
        """The data directories that it has left, some by a kill."""
        unpack(tmp_path / "left")
        return sorted(file.parent for file in tmp_path.glob("left/*/*/raft.db"))

    @pytest.mark.slow
    def test_they_hold_what_they_held_and_can_shrink(
        self, tmp_path: Path, left: list[Path], old: tuple[str, str]
    ) -> None:
        for folder in left:
            (folder / "raft.db.new").write_bytes(b"left by a kill")
            expected = stored(shutil.copytree(folder, tmp_path / "copy" / folder.parent.name / folder.name))
            assert not can_give_back(folder / "raft.db")
            data_dir = DataDir.open(folder)
            assert content_of(data_dir.open_raft()) == expected
            data_dir.close()

            assert all(can_give_back(folder / name) for name in ("raft.db", "serf.db"))
            assert not list(folder.glob("*.new*"))
            # That release does not run with the old SQLite that make package preloads.
            check = ["env", "-u", "LD_PRELOAD", *old, "check", str(folder)]
            checked = subprocess.run(check, capture_output=True, text=True, check=False)
            assert checked.returncode == 0, checked

    def test_files_stay_unchanged_if_the_disk_has_no_room(
        self, left: list[Path], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
    ) -> None:
        """The server starts, and says what to do."""
        usage = shutil.disk_usage(left[0])
        monkeypatch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=100))
        expected = stored(shutil.copytree(left[0], left[0].with_name("copy")))
        data_dir = DataDir.open(left[0])
        assert content_of(data_dir.open_raft()) == expected
        data_dir.close()

        assert not can_give_back(left[0] / "raft.db")
        assert "Free some space, and start the server again" in caplog.text
