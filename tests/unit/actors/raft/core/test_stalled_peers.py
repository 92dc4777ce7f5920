"""Followers that answer but do not store: when their leader counts them as failed, and when it does not."""

from __future__ import annotations

import pytest

from actors.raft.core import leader
from actors.raft.core.stalled_peers import BEHIND_S, CHUNK_S
from actors.raft.status import raft_view
from tests.unit.actors.raft.core_harness import Stage


def led(voters: int = 3) -> Stage:
    """Servers that s0 leads."""
    stage = Stage(voters)
    stage.elect("s0")
    stage.pass_time(1.0)
    return stage


def stalled(stage: Stage) -> list[str]:
    """The servers that s0 counts as stalled."""
    return [server.id for server in raft_view(stage["s0"].core).servers if server.is_stalled]


def write_for(stage: Stage, seconds: float) -> set[str]:
    """Ten writes a second; returns who was stalled at any time."""
    seen: set[str] = set()
    for _ in range(round(seconds * 10)):
        stage.propose("s0")
        stage.pass_time(0.1)
        seen.update(stalled(stage))
    return seen


def test_a_follower_whose_disk_hangs_is_stalled_until_it_catches_up(caplog: pytest.LogCaptureFixture) -> None:
    """The leader warns once, and does not hand over to it."""
    stage = led()
    stage.slow_disks.add("s2")
    assert not write_for(stage, 1.5)
    assert write_for(stage, 5.0) == {"s2"}
    assert caplog.text.count("counts as failed") == 1
    assert "cannot lead until it stores" in stage["s0"].core.transfer(stage.now, "s2")

    stage.catch_up_disk("s2")
    stage.pass_time(0.5)
    assert not stalled(stage)


def test_one_write_to_an_idle_cluster_shows_a_hung_disk() -> None:
    """The leader adds one empty entry, to see that the majority still stores."""
    stage = led()
    stage.slow_disks.add("s2")
    before = stage.last_index("s0")
    stage.pass_time(10.0)
    assert (stalled(stage), stage.last_index("s0")) == ([], before)

    stage.propose("s0")
    stage.pass_time(30.0)
    assert (stalled(stage), stage.last_index("s0")) == (["s2"], before + 2)


@pytest.mark.parametrize("is_idle", [False, True])
def test_a_stall_of_all_disks_is_held_against_nobody(is_idle: bool) -> None:
    """Not even against the follower that lacked a committed entry when it began, and whose disk goes on last."""
    stage = led()
    stage.slow_disks.add("s2")
    write_for(stage, 0.2)
    stage.slow_disks.update(("s0", "s1"))
    if is_idle:
        stage.pass_time(15.0)
    else:
        assert not write_for(stage, 15.0)
    assert not stalled(stage)

    for id_ in ("s0", "s1"):
        stage.catch_up_disk(id_)
    assert not write_for(stage, 1.0)


def test_a_slow_follower_under_load_is_never_stalled() -> None:
    """It is always behind, and each of its syncs takes a second and a half."""
    stage = led()
    for _ in range(10):
        stage.slow_disks.add("s2")
        assert not write_for(stage, 1.5)
        stage.catch_up_disk("s2")
        stage.settle()


@pytest.mark.slow
def test_a_follower_that_stores_too_little_stays_stalled(monkeypatch: pytest.MonkeyPatch) -> None:
    """It ends a write every second, but ever older ones."""
    monkeypatch.setattr(leader, "WINDOW_MESSAGES", 1)
    monkeypatch.setattr(leader, "BATCH_BYTES", 1)
    stage = led()
    stage.slow_disks.add("s2")
    verdicts = []
    for _ in range(int(3 * BEHIND_S)):
        if stage["s2"].disk.on_its_way:
            stage.write("s2")
        verdicts.append(bool(write_for(stage, 1.0)))
    assert verdicts == sorted(verdicts)
    assert (verdicts[int(BEHIND_S) - 1], verdicts[-1]) == (False, True)


def test_a_follower_that_was_away_has_time_for_its_snapshot() -> None:
    """A disk that takes no chunk at all is found out too."""
    stage = led()
    stage.cut_off.add("s2")
    assert not write_for(stage, 5.0)
    stage["s0"].snapshot(stage.now, tail=0)
    stage.slow_disks.add("s2")
    stage.cut_off.clear()

    assert not write_for(stage, CHUNK_S - 5.0)
    assert stage["s0"].core.sender.progress_of("s2")
    assert write_for(stage, 10.0) == {"s2"}


def test_a_hung_disk_gains_no_time_when_the_log_moves_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """Under load, the leader soon has only a snapshot for it."""
    monkeypatch.setattr(leader, "WINDOW_MESSAGES", 1)
    stage = led()
    stage.slow_disks.add("s2")
    write_for(stage, 0.5)
    stage["s0"].snapshot(stage.now, tail=0)

    assert write_for(stage, 3.0) == {"s2"}
    assert stage["s0"].core.sender.progress_of("s2")


def test_a_new_leader_does_not_count_on_a_hung_disk() -> None:
    """The follower cannot store the new term, so it is silent."""
    stage = led()
    stage.slow_disks.add("s2")
    write_for(stage, 3.0)
    assert stage["s0"].core.transfer(stage.now, "") == ""
    stage.step("s0")
    stage.pass_time(3.0)

    assert stage["s1"].core.leader.working_peers() == ["s0"]


def test_a_probe_shows_which_disks_of_an_idle_cluster_store() -> None:
    """Probes in quick succession make one entry."""
    stage = led()
    stage.slow_disks.add("s2")
    stage.pass_time(10.0)
    before = stage.last_index("s0")
    for _ in range(3):
        stage["s0"].core.probe_disks(stage.now)
        stage.step("s0")
        stage.pass_time(0.1)

    assert stage.last_index("s0") == before + 1
    assert [server.stored_s_ago < 1.0 for server in raft_view(stage["s0"].core).servers] == [True, True, False]
