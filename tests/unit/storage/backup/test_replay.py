"""A base and the log give a state that the cluster once had, or say what is missing."""

import asyncio
import random
import tempfile
import tracemalloc

import pytest

from storage.backup import overlay, replay
from storage.backup.chain import moment_text
from storage.backup.file_format import BackupReader
from storage.backup.folder_target import FolderTarget
from storage.backup.replay import BrokenLogError, DamagedBaseError
from storage.backup.segments import LogError, Segment, merge, part_name, segments_in
from storage.backup.target import Target, TargetError
from storage.kv.state.deadlines import LOG_TIME_BASE
from storage.kv.state.keyspace import PendingDelete
from storage.kv.state.stored_values import next_stored, with_deadline
from tests.support.shipped import START, Shipped


@pytest.fixture
def log(tmp_path):
    """A base with a=0 at second 0, and then a=1 to a=5 at their seconds."""
    log = Shipped(tmp_path)
    log.rows["a"] = "0"
    log.base()
    for number in range(1, 6):
        log.write(a=str(number))
    return log


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(3))
def test_each_moment_of_a_random_log_comes_back_though_memory_holds_few_changes(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(overlay, "HELD_BYTES_MAX", 2000)
    rng, log, states = random.Random(seed), Shipped(tmp_path), {}
    keys = [*"abcdefghijklmnop", "é", "\ufffdx80", "\U0001f600"]
    log.take_over("first")
    for step in range(20):
        log.write(**{key: rng.choice([None, "", str(step)]) for key in rng.sample(keys, 4)})
        states[log.now] = dict(log.rows)
        if rng.random() < 0.1:
            log.base()
        if rng.random() < 0.1:
            log.take_over(f"heir{step}")
    log.merge(1, 9)
    log.merge(10, 18)
    for at, rows in states.items():
        assert log.restored(at + rng.choice([0, 0.99])) == rows
        assert (log.found.head.made_at, log.found.lacks) == (at, "")


@pytest.mark.slow
def test_small_buffers_keep_most_of_the_log_out_of_memory(log):
    for number in range(80):
        log.write(**{f"{number}/{row}": "x" * 20_000 for row in range(10)})

    async def count_keys():
        async with replay.fetched(FolderTarget(log.folder), tempfile.TemporaryFile, buffer_bytes=1 << 20) as found:
            return sum(map(len, found.read().pairs()))

    tracemalloc.start()
    try:
        assert asyncio.run(count_keys()) == len(log.rows)
        assert tracemalloc.get_traced_memory()[1] < 12_000_000  # of 16 MB
    finally:
        tracemalloc.stop()


def test_a_base_from_later_in_the_same_second_is_not_taken(log):
    log.now -= 0.5
    log.write(a="late")
    log.base()
    assert log.restored(START + 5.25) == {"a": "5"}


def test_a_slow_clock_does_not_bring_later_changes_into_an_earlier_moment(log):
    log.base()
    log.now -= 3600
    log.write(b="late")
    log.base()
    assert log.restored(START + 2) == {"a": "2"}
    assert log.restored() == {"a": "5", "b": "late"}


def test_a_clock_in_the_future_hides_no_moment_after_the_next_base(log):
    log.now += 3e9
    log.base()
    log.now -= 3e9
    log.base()
    log.write(a="6")
    assert log.restored(START + 2e9) == {"a": "6"}
    assert log.found.base.number == 3


def test_a_large_delete_is_whole_also_for_a_successor(log):
    log.write(b1="x", b2="x", b3="x")
    log.frame({b"b1": None}, sweeps=[sweep := PendingDelete(b"b2", b"c", log.revision)])
    log.frame({b"b3": next_stored(None, log.revision + 1, b"new")}, sweeps=[sweep])
    assert log.restored() == {"a": "5", "b3": "new"}
    log.take_over("heir")
    log.write(a="6")
    assert log.restored() == {"a": "6", "b3": "new"}


def test_leases_keep_their_ttl_and_claims_the_time_that_they_had_left(log):
    plain, leased = (next_stored(None, log.revision + 1, b"", lease) for lease in (0, 7))
    changes = {
        b"claim": with_deadline(plain, LOG_TIME_BASE + 9000),
        b"lock": leased,
        b"row": with_deadline(plain, 10**12),
    }
    log.frame(changes, ttls_ms={7: 30_000}, time_ms=1000)
    log.frame({}, time_ms=4000)
    log.take_over("heir")
    log.frame({}, time_ms=10)
    backup = BackupReader(log.replay(), "it")
    backup.check()
    assert (backup.ttls_ms, backup.deadlines) == ({"lock": 30_000}, {"claim": 5000, "row": 10**12})


def test_nothing_after_a_gap_is_taken_until_its_base_is_there(log):
    log.rows = {"other": "state"}
    log.frame({}, kind="break")
    log.write(b="1")
    assert log.restored() == {"a": "5"}
    assert moment_text(START + 6) in log.found.lacks
    log.base(log_from=7)
    log.write(b="2")
    assert (log.restored(), log.found.lacks) == ({"other": "state", "b": "2"}, "")


def test_disks_that_were_put_back_do_not_mix_two_histories(log):
    log.base()
    log.frame({}, kind="break", step=-1)
    log.write(b="1")
    log.write(c="1")
    assert log.restored() == {"a": "5"}
    assert log.found.lacks


def test_a_successor_goes_on_from_before_a_gap_without_a_base(log):
    log.frame({}, kind="break")
    log.write(b="lost")
    log.take_over("heir")
    log.write(c="1")
    assert (log.restored(), log.found.lacks) == ({"a": "5", "c": "1"}, "")


def test_the_late_base_of_a_replaced_owner_does_not_hide_its_successor(log):
    old = Shipped(log.folder, number=log.number, revision=log.revision + 1, rows={"a": "unshipped"})
    log.take_over("heir")
    log.write(b="1")
    old.base()
    assert (log.restored(), log.found.lacks) == ({"a": "5", "b": "1"}, "")


def test_a_backup_without_a_log_or_revisions_is_carried_on(tmp_path):
    log = Shipped(tmp_path, rows={"a": "0"})
    log.base(log_from=0, has_heads=False)
    log.take_over("heir")
    log.write(b="1")
    assert log.restored() == {"a": "0", "b": "1"}


@pytest.mark.parametrize("number", [1, 3, 5])
def test_a_missing_segment_is_named_and_the_moment_before_it_can_be_restored(log, number):
    log.path(number).unlink()
    with pytest.raises(BrokenLogError, match=f"log/0+{number} is missing") as raised:
        log.restored()
    assert log.restored(raised.value.moment) == {"a": str(number - 1)}
    assert "is missing" in log.found.lacks


def test_a_damaged_base_is_named(log):
    base = log.base()
    log.write(a="6")
    base.write_bytes(base.read_bytes()[:-1])
    with pytest.raises(DamagedBaseError, match=base.name):
        log.restored()
    base.unlink()
    assert log.restored() == {"a": "6"}


def test_no_changed_or_missing_byte_of_a_part_goes_unnoticed(log):
    path = log.merge(1, 2)
    data = path.read_bytes()
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 2]) + data[at + 1 :]):
            with pytest.raises(LogError, match=path.name):
                list(segments_in(path.name, damaged))


def test_merging_refuses_a_gap(log):
    with pytest.raises(LogError, match="2 is missing"):
        merge([(part_name(number), log.path(number).read_bytes()) for number in (1, 3)])


def test_a_number_that_a_paused_writer_has_created_again_is_passed_over(log):
    log.merge(1, 4)
    log.path(1).write_bytes(Segment(1, "first", 1, []).encode())
    assert log.restored() == {"a": "5"}


def _merge(log):
    log.merge(1, 4)


def _prune(log):
    log.base()
    log.path(1).unlink()


def _fail(log):
    raise TargetError("503")


@pytest.mark.parametrize("meanwhile", [_merge, _prune, _fail])
def test_a_restore_outlasts_what_happens_after_its_listing(log, monkeypatch, meanwhile):
    read, pending = Target.read, [meanwhile]

    async def read_later(*arguments):
        if pending:
            pending.pop()(log)
        return await read(*arguments)

    monkeypatch.setattr(Target, "read", read_later)
    monkeypatch.setattr(replay._PAUSES, "max", 0)
    assert log.restored() == {"a": "5"}
    assert not pending
