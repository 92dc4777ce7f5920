"""A recovery on the disk: of sound, unused directories alone, with a copy of what was there before."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from storage.disk.data_check import check_data_dir
from storage.disk.data_dir import DataDir
from storage.disk.raft_db import RaftDb
from storage.disk.recovery import UnsoundError, recovered_server, stopped_server, unshipped_copies
from storage.disk.serf_db import KnownMember, SerfWrite
from storage.errors import DataDirError, StorageError
from tests.unit.storage.disk.journals import entries, stored, turn

STAYS = KnownMember("id-2", "n2", "h2:1", "alive", 7)
GOES = KnownMember("id-3", "n3", "h3:1", "failed", 9)
ENTRY = b"the new configuration"
TERM = 1_000_002


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The data directory of a server that has stopped, with two other members."""
    path = tmp_path / "data"
    data_dir = DataDir.open(path)
    data_dir.identify("n1")
    data_dir.open_raft().write(turn(hard_state=2, cluster_id="c1", append=entries(2, 30), commit=25))
    data_dir.open_serf().write(SerfWrite(cluster_id="c1", upsert=[STAYS, GOES]))
    data_dir.close()
    return path


def recover(folder: Path, *others: KnownMember) -> Path:
    """Do it; returns where the copy is."""
    with stopped_server(folder) as stopped:
        copy = stopped.back_up()
        stopped.write("c2", TERM, ENTRY, list(others))
    return copy


def test_the_log_is_kept_with_one_more_entry(folder: Path) -> None:
    """In the new term, in which nobody has voted; the directory is sound, and another cluster's."""
    before = stored(folder)
    recover(folder)
    after = stored(folder)

    assert after.entries == [*before.entries, (ENTRY, 31, TERM)]
    assert (after.hard_state.term, after.hard_state.voted_for) == (TERM, None)
    assert (after.cluster_id, after.commit) == ("c2", before.commit)
    assert check_data_dir(folder).findings == []


def test_an_automatic_copy_replaces_only_copies_that_are_known_to_be_shipped(folder: Path) -> None:
    with stopped_server(folder) as stopped:
        by_a_person = stopped.back_up()
        copy = stopped.back_up()
        of_earlier_release = copy.rename(copy.with_suffix(".auto"))
        stopped.back_up_once(is_shipped=True)
        unshipped = stopped.back_up_once(is_shipped=False)
        stopped.back_up_once(is_shipped=True)
        latest = stopped.back_up_once(is_shipped=True)

    assert sorted(folder.glob("before-*")) == [by_a_person, of_earlier_release, unshipped, latest]
    assert unshipped_copies(folder) == [of_earlier_release, unshipped]
    assert not unshipped.match("before-recovery-*.auto*"), "an earlier release would delete it"


@pytest.mark.parametrize("is_shipped", [True, False])
def test_an_automatic_copy_can_be_recovered_in_another_folder(folder: Path, is_shipped: bool) -> None:
    with stopped_server(folder) as stopped:
        old = shutil.copytree(stopped.back_up_once(is_shipped=is_shipped), folder.parent / "old")
    recover(old)

    assert stored(old).entries[:-1] == stored(folder).entries
    DataDir.open(old).close()


def test_members_that_stay_are_found_where_they_are_now(folder: Path) -> None:
    """Those that were given up are forgotten; one that was never met is known from now on."""
    recover(
        folder, KnownMember("id-2", "n2", "elsewhere:1", "failed", 0), KnownMember("id-4", "n4", "h4:1", "failed", 0)
    )
    with stopped_server(folder) as stopped:
        found = {member.id: (member.address, member.incarnation) for member in stopped.serf.members}

    assert found == {"id-2": ("elsewhere:1", 7), "id-4": ("h4:1", 0)}
    assert stopped.serf.cluster_id == "c2"


def undo(folder: Path) -> Path:
    """Undo the last one; returns where the copy of what was there until now is."""
    with recovered_server(folder) as recovered:
        return recovered.undo()


class TestUndoing:
    """What was there before is there again, whatever was written since and however it ended."""

    def test_after_a_kill_of_the_server_that_was_recovered(self, folder: Path, tmp_path: Path) -> None:
        """Its logs are newer than the files that come back, and go with those that they belong to."""
        before = stored(folder)
        recover(folder)
        data_dir = DataDir.open(folder)
        data_dir.identify("n1")
        data_dir.open_raft().write(turn(hard_state=TERM + 1, append=entries(32, 40, term=TERM + 1)))
        since = data_dir.open_raft().load()
        data_dir.open_raft().write(turn(commit=35))
        killed = tmp_path / "killed"
        shutil.copytree(folder, killed)
        data_dir.close()

        kept = undo(killed)

        assert check_data_dir(killed).findings == []
        assert stored(killed) == before
        assert sorted(path.name for path in killed.iterdir()) == [kept.name, "lock", "raft.db", "serf.db"]
        assert stored(kept) == replace(since, commit=35)

    def test_after_a_recovery_that_was_interrupted(self, folder: Path) -> None:
        """One file had been written and the other had not: no server starts with that, and no recovery either."""
        before = stored(folder)
        with stopped_server(folder) as stopped:
            stopped.back_up()
        raft = RaftDb(folder / "raft.db")
        raft.recover("c2", TERM, ENTRY)
        raft.close()
        assert "recover --undo" in check_data_dir(folder).findings[0].what
        with pytest.raises(UnsoundError, match="with --undo"), stopped_server(folder):
            pass

        undo(folder)

        assert check_data_dir(folder).findings == []
        assert stored(folder) == before

    @pytest.mark.parametrize("apart_s", [60, 0, -3600])
    def test_of_two_recoveries_one_after_the_other(self, folder: Path, monkeypatch, apart_s) -> None:
        """The last one first, whatever the clock said; then there is none left."""
        states = []
        for number in "12":
            monkeypatch.setattr("time.time", lambda: 1_800_000_000 + apart_s * len(states))
            states.append(stored(folder))
            with stopped_server(folder) as stopped:
                stopped.back_up()
                stopped.write(f"c{number}", TERM * int(number), ENTRY, [])
        while states:
            undo(folder)
            assert stored(folder) == states.pop()

        with pytest.raises(DataDirError, match="no recovery to undo"):
            undo(folder)

    def test_it_can_be_done_again_when_it_was_interrupted(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        """At whichever file: the copy goes last."""
        before = stored(folder)
        recover(folder)
        whole = Path.replace
        for number in (1, 2):
            calls = iter(range(9))

            def fail(self: Path, target: Path, last: int = number, calls: Iterator[int] = calls) -> Path:
                if next(calls) == last - 1:
                    raise OSError(28, "No space left on device")
                return whole(self, target)

            monkeypatch.setattr(Path, "replace", fail)
            with pytest.raises(StorageError, match="No space left on device; run the command again"):
                undo(folder)
        monkeypatch.setattr(Path, "replace", whole)

        undo(folder)
        assert stored(folder) == before

    def test_a_damaged_copy_changes_nothing(self, folder: Path) -> None:
        copy = recover(folder)
        recovered = stored(folder)
        (copy / "serf.db").write_bytes(b"")

        with pytest.raises(UnsoundError, match=f"{copy.name} is damaged"):
            undo(folder)
        assert stored(folder) == recovered

    def test_files_that_were_moved_back_by_hand(self, folder: Path) -> None:
        """That was the way to do it once: it is said what is left to be done."""
        copy = recover(folder)
        for name in ("raft.db", "serf.db"):
            (copy / name).replace(folder / name)

        with pytest.raises(DataDirError, match="remove all -wal and -generation files"):
            undo(folder)


def test_a_directory_in_use_or_none_is_refused(folder: Path, tmp_path: Path) -> None:
    """While a server has it, nobody recovers it; and there has to be something to recover."""
    data_dir = DataDir.open(folder)
    with pytest.raises(DataDirError, match="in use"), stopped_server(folder):
        pass
    data_dir.close()
    (tmp_path / "empty").mkdir()
    with pytest.raises(DataDirError, match="not the data directory"), stopped_server(tmp_path / "empty"):
        pass
    assert list((tmp_path / "empty").iterdir()) == []


def test_damage_is_refused(folder: Path) -> None:
    """What is not as it was written makes no cluster, and stays as it is."""
    raft = RaftDb(folder / "raft.db")
    raft._file.connection.execute("UPDATE entries SET data = x'00' WHERE idx = 7")
    raft.close()
    content = (folder / "raft.db").read_bytes()

    with pytest.raises(UnsoundError, match="log entry 7"), stopped_server(folder):
        pass

    assert (folder / "raft.db").read_bytes() == content
