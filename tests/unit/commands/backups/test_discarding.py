"""`restore`, `recover` and the advice of founders drop no write without saying so."""

import asyncio
import io
import os
import re
import shutil
from contextlib import nullcontext

import pytest

from actors.edge.backups.founding import how_to_repair
from actors.edge.backups.lease import NAME, OwnershipLease
from actors.edge.backups.recovery_point import recovery_point_of
from commands.backups.locations import state_at
from commands.backups.moment import moment_of
from commands.backups.restore_upload import ShipAnswer
from storage.backup.chain import moment_text
from storage.backup.file_format import BackupError
from storage.backup.folder_target import FolderTarget
from storage.backup.replay import BrokenLogError
from storage.backup.segments import ChangeSet, Segment
from tests.support.shipped import START, Shipped


@pytest.fixture
def log(tmp_path):
    """It counts the seconds after START, up to 6."""
    log = Shipped(tmp_path / "target")
    log.folder.mkdir()
    log.base()
    for second in range(1, 7):
        log.write(count=str(second))
    return log


def read(log, at, saved=None):
    with state_at(FolderTarget(log.folder), at, saved):
        pass


def time_after(words, text):
    return moment_of(re.findall(rf"{words} (\S+Z)", text)[0], START + 100)


@pytest.mark.parametrize("lacks_from", [0, START + 20])
@pytest.mark.parametrize("at", [None, START + 30])
def test_a_restore_beyond_what_can_be_shipped_is_refused_with_a_time_that_works(log, at, lacks_from):
    saved = ShipAnswer("ExpiredToken", lacks_from=lacks_from)
    with pytest.raises(BackupError, match="ExpiredToken") as refusal:
        read(log, at, saved)
    assert time_after("--at", str(refusal.value)) == START + 6
    read(log, START + 6, saved)


def test_an_outage_does_not_hold_back_a_restore_to_a_time_before_it(log, capsys):
    read(log, START + 19, ShipAnswer("ExpiredToken", lacks_from=START + 20))
    read(log, START + 3.5, ShipAnswer("ExpiredToken"))
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("frame", "at"),
    [({"kind": "break"}, None), ({"kind": "break"}, START + 30), ({"is_undated": True}, START + 10)],
)
def test_a_time_whose_state_the_log_lacks_is_refused_with_a_time_that_works(log, capsys, frame, at):
    log.now += 20
    log.frame({}, **frame)
    with pytest.raises(BackupError, match="cannot give the state") as refusal:
        read(log, at)
    read(log, time_after("--at", str(refusal.value)))
    assert f"found the state of {moment_text(START + 6)}" in capsys.readouterr().err


def test_an_older_backup_does_not_stand_in_for_a_missing_one(log):
    shutil.rmtree(log.path(1).parent)
    latest = log.base(log_from=0)
    lease = OwnershipLease(log.cluster, 1, (), (), "", latest=latest.name, latest_number=2)
    (log.folder / NAME).write_bytes(lease.encode())
    read(log, None)
    latest.unlink()
    for at in None, START + 30:
        with pytest.raises(BackupError, match="is missing"):
            read(log, at)
    read(log, START + 3)


@pytest.mark.parametrize(("second", "ended", "warns"), [(60, False, False), (90, False, True), (90, True, False)])
def test_a_time_after_the_servers_fell_silent_draws_a_warning(log, capsys, second, ended, warns):
    (log.folder / NAME).write_bytes(OwnershipLease(log.cluster, 1, (), (), "", ended=ended).encode())
    os.utime(log.folder / NAME, (START + 60, START + 60))
    read(log, START + second)
    assert ("warning" in capsys.readouterr().err) == warns


@pytest.mark.parametrize(
    ("last_entry", "later", "is_beyond"),
    [
        ((2, 49), {"index": 50}, True),
        ((2, 50), {"index": 50}, False),
        ((1, 70), {"index": 50}, True),
        ((3, 51), {"index": 50}, False),
        ((2, 39), {}, True),
        ((2, 40), {}, None),
        ((2, 39), {"index": 50, "awaits_base": 9}, True),
        ((2, 40), {"index": 50, "awaits_base": 9}, False),
    ],
)
def test_a_survivors_log_is_compared_with_what_the_target_can_restore(log, last_entry, later, is_beyond):
    for number, fields in (7, {"index": 40}), (8, later):
        frames = [ChangeSet(START + number, number, number + 1)]
        log.path(number).write_bytes(Segment(number, log.cluster, 2, frames, **fields).encode())
    reach = asyncio.run(recovery_point_of(FolderTarget(log.folder), log.cluster, lambda: nullcontext(io.BytesIO()), 60))
    assert reach.is_beyond(*last_entry) is is_beyond


def advice_after_damage(log, merged):
    merged.write_bytes(merged.read_bytes()[:-1])
    with pytest.raises(BrokenLogError) as damage:
        log.restored()
    return how_to_repair(damage.value)


def test_advice_after_damage_in_a_merged_object_gives_up_what_it_says(log, tmp_path):
    merged = log.merge(2, 5)
    advice = advice_after_damage(log, merged)
    copy = Shipped(shutil.copytree(log.folder, tmp_path / "copy"))
    for path in [*merged.parent.iterdir()]:
        if path.name >= re.findall(r"from (\S+) on", advice)[0]:
            path.unlink()
    assert f"give up the changes after {moment_text(START + 1)}" in advice
    assert Shipped(log.folder).restored() == {"count": "1"}
    assert copy.restored(time_after("--at", advice)) == {"count": "4"}


def test_nothing_is_given_up_while_the_parts_of_a_damaged_merge_are_there(log):
    parts = {path: path.read_bytes() for path in map(log.path, range(2, 6))}
    merged = log.merge(2, 5)
    for path, data in parts.items():
        path.write_bytes(data)
    assert advice_after_damage(log, merged).startswith("move the file away")
    merged.unlink()
    assert log.restored() == {"count": "6"}
