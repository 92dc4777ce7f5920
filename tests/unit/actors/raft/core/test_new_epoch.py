"""A cluster seeds its lease ids once, and begins one new epoch after a recovery."""

from msgspec.structs import replace

from actors.raft.core.configuration import Beginning, Configuration, decode_beginning
from actors.raft.core.entries import configuration_of, is_configuration
from storage.levels import LEVEL
from tests.unit.actors.raft.core_harness import Stage


def beginnings(stage: Stage) -> list[Beginning]:
    """The configuration entries in a follower's log."""
    entries = stage.state("s1").journal.entries(2, stage.last_index("s1"))
    return [decode_beginning(configuration_of(data)) for data, _, _ in entries if is_configuration(data)]


def founded(level: int, *, recovered: bool = False) -> Stage:
    """Three voters before their first election, and a stranger."""
    stage = Stage(voters=3, strangers=1)
    first = Configuration(stage["s0"].configuration.servers, level, recovered)
    for id_ in first.voters:
        disk = stage[id_].disk
        assert disk.snapshot is not None
        disk.snapshot = replace(disk.snapshot, configuration=first.encode())
        stage.restart(id_)
    return stage


def test_only_the_first_leader_after_a_recovery_begins_an_epoch() -> None:
    """Neither the next configuration nor the next leader repeats it."""
    stage = founded(LEVEL, recovered=True)
    stage["s0"].core.changes.wall_us = lambda: 77
    stage.elect("s0")
    assert stage.change("s0", "add_standby", "s3") == ""
    stage.pass_time(0.5)
    stage.cut_off.add("s0")
    stage.pass_time(5.0)

    assert stage.term("s1") > stage.term("s0")
    assert [one.recovered_us for one in beginnings(stage)] == [77, None]


def test_the_first_commands_wait_for_the_seed() -> None:
    """The seed comes once, when the last founder has answered."""
    stage = founded(1)
    stage.cut_off.add("s2")
    stage.elect("s0")
    assert stage["s0"].core.changes.awaits_first_level
    stage.cut_off.clear()
    stage.pass_time(0.5)

    assert not stage["s0"].core.changes.awaits_first_level
    assert stage.change("s0", "add_standby", "s3") == ""
    stage.pass_time(0.5)
    assert [bool(one.lease_seed) for one in beginnings(stage)] == [False, True, False]


def test_they_do_not_wait_long_for_a_dead_founder() -> None:
    """A majority still serves."""
    stage = founded(1)
    stage.cut_off.add("s2")
    stage.elect("s0")
    stage.pass_time(1.5)

    assert not stage["s0"].core.changes.awaits_first_level


def test_a_rise_above_level_3_keeps_the_lease_ids() -> None:
    """Only the entry that brings level 3 seeds them."""
    stage = founded(3)
    stage.elect("s0")
    stage.pass_time(0.5)

    assert [(one.level, bool(one.lease_seed)) for one in beginnings(stage)] == [(3, True), (LEVEL, False)]
