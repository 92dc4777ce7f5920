"""A cluster seeds its lease ids once, and begins one new epoch after a recovery."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from actors.raft.core.configuration import Configuration, ConfigurationEntry, decode_beginning
from actors.raft.core.entries import configuration_of, is_configuration
from storage.levels import EPOCHS_FROM_LEVEL, LEVEL, SERVED_LEVEL
from tests.unit.actors.raft.core_harness import Stage


def beginnings(stage: Stage) -> list[ConfigurationEntry]:
    """The configuration entries in a follower's log."""
    journal = stage.state("s1").journal
    entries = journal.entries(journal.anchor_index + 1, stage.last_index("s1"))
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


@contextmanager
def as_earlier_release(stage: Stage, level: int, *ids: str) -> Iterator[None]:
    """Have these servers serve at an old level, until they are restarted."""
    for id_ in ids:
        stage.state(id_).known_level = level
    with (
        patch("actors.raft.core.membership_changes.SERVED_LEVEL", 1),
        patch("actors.raft.core.follower.SERVED_LEVEL", 1),
    ):
        yield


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


def test_the_first_leader_seeds_the_lease_ids_once_and_waits_for_no_dead_founder() -> None:
    stage = founded(LEVEL)
    stage.cut_off.add("s2")
    stage.elect("s0")
    assert stage.change("s0", "add_standby", "s3") == ""
    stage.pass_time(0.5)

    assert [bool(one.lease_seed) for one in beginnings(stage)] == [True, False]


@pytest.mark.parametrize("level", range(1, SERVED_LEVEL))
def test_the_first_entry_raises_older_data_without_the_absent_servers(level: int) -> None:
    """Only a log that has no seed yet gets one, because its leases must keep their ids."""
    stage = founded(level)
    with as_earlier_release(stage, level, "s0", "s1", "s2"):
        stage.elect("s0")
        stage.pass_time(0.5)
    stage.cut_off.add("s2")
    for id_ in ("s0", "s1"):
        stage.restart(id_)
    stage.elect("s0")
    stage.pass_time(0.5)

    old, raised = beginnings(stage)
    assert (old.level, raised.level, bool(raised.lease_seed)) == (level, SERVED_LEVEL, level < EPOCHS_FROM_LEVEL)
    assert stage.state("s1").engine.commit == stage.last_index("s0")


def test_a_server_takes_no_entries_from_a_leader_below_the_served_level(caplog: pytest.LogCaptureFixture) -> None:
    stage = founded(SERVED_LEVEL - 1)
    with patch("actors.raft.core.membership_changes.SERVED_LEVEL", 1):
        stage.state("s0").known_level = SERVED_LEVEL - 1
        stage.elect("s0")
        stage.pass_time(0.5)

    assert stage.last_index("s1") < stage.last_index("s0")
    assert "Stop all servers" in stage.state("s1").why_no_entries("s0")
    assert caplog.text.count("Stop all servers") == 2
