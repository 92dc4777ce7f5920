"""Writes that take long: what gathers behind them, and when a leader hands over."""

from __future__ import annotations

import pytest

from actors.raft.core import state
from actors.raft.core.messages import AppendReply
from storage.disk.raft_messages import RaftWrite
from tests.unit.actors.raft.core_harness import Stage


def led(voters: int = 3, standbys: int = 0, strangers: int = 0) -> Stage:
    """Servers that s0 leads in term 1."""
    stage = Stage(voters, standbys, strangers)
    stage.elect("s0")
    return stage


def leaders(stage: Stage) -> list[tuple[str, int]]:
    """The servers that lead, with their terms."""
    return [(id_, one.term) for id_, one in stage.servers.items() if one.leads]


def stick(stage: Stage, *ids: str) -> None:
    """These disks end no write any more, and the leader has one."""
    stage.slow_disks.update(ids)
    stage.propose("s0")


def test_a_stall_of_a_second_causes_no_election() -> None:
    """The write that waited is committed in the same term."""
    stage = led()
    stick(stage, "s0")
    stage.pass_time(1.5)
    stage.catch_up_disk("s0")
    stage.pass_time(5.0)

    assert leaders(stage) == [("s0", 1)]
    assert stage["s0"].values == [b"v1"]


@pytest.mark.parametrize("voters", [3, 5])
def test_a_leader_whose_disk_is_stuck_hands_over(voters: int, caplog: pytest.LogCaptureFixture) -> None:
    """In one election. The others commit what it has sent them, and it follows."""
    stage = led(voters)
    stick(stage, "s0")
    stage.pass_time(2.5)

    ((successor, term),) = leaders(stage)
    assert (successor != "s0", term) == (True, 2)
    assert "handing over the leadership, because this server's disk is stuck" in caplog.text
    stage.propose(successor)
    stage.pass_time(30.0)
    assert stage[successor].values == [b"v1", b"v2"]

    stage.catch_up_disk("s0")
    stage.pass_time(2.0)
    assert leaders(stage) == [(successor, 2)]
    assert stage["s0"].disk.state.last_index == stage.last_index(successor)


def test_the_lead_stays_where_all_disks_are_slow() -> None:
    """Even if the leader's is the slowest, by more than a stuck write's time."""
    stage = led()
    for _ in range(3):
        stick(stage, "s0", "s1", "s2")
        stage.pass_time(3.0)
        stage.catch_up_disk("s1")
        stage.catch_up_disk("s2")
        stage.pass_time(4.0)
        stage.catch_up_disk("s0")

    assert leaders(stage) == [("s0", 1)]
    assert len(stage["s0"].values) == 3


@pytest.mark.parametrize("other", ["stuck", "cut off", "a standby"])
def test_the_lead_stays_where_no_majority_could_do_without_this_disk(other: str) -> None:
    """A successor would commit nothing either, and this leader still answers reads."""
    stage = led(2, standbys=1) if other == "a standby" else led()
    if other == "cut off":
        stage.cut_off.add("s2")
    stick(stage, "s0", *(["s2"] if other == "stuck" else []))
    stage.pass_time(30.0)
    stage.read("s0")
    stage.pass_time(0.2)

    assert leaders(stage) == [("s0", 1)]
    assert stage["s0"].reads_answered == 1


def test_a_leader_that_is_stuck_at_a_change_hands_over_later() -> None:
    """The others get no change that is not on its disk, so nothing shows that theirs are faster."""
    stage = led(strangers=1)
    stage.slow_disks.add("s0")
    assert stage.change("s0", "add_standby", "s3") == ""
    stage.pass_time(15.0)
    assert leaders(stage) == [("s0", 1)]

    stage.pass_time(10.0)
    assert leaders(stage) in ([("s1", 2)], [("s2", 2)])


def test_a_stuck_follower_sends_readers_elsewhere() -> None:
    """Not during a short stall, and not after it."""
    stage = led()
    stick(stage, "s1")
    for waited_s, answered, failed in ((1.0, 1, 0), (2.0, 1, 1)):
        stage.pass_time(waited_s)
        stage.read("s1")
        stage.settle()
        assert (stage["s1"].reads_answered, stage["s1"].reads_failed) == (answered, failed)

    stage.catch_up_disk("s1")
    stage.read("s1")
    stage.settle()
    assert stage["s1"].reads_answered == 2


def test_what_comes_during_a_write_shares_the_next() -> None:
    """A follower's entries share one sync, and a leader's proposals one entry too."""
    stage = led()
    stage.slow_disks.add("s1")
    for _ in range(5):
        stage.propose("s0")
        stage.settle()
    assert [len(write.append) for write in _writes(stage, "s1")] == [1, 4]

    stick(stage, "s0")
    for key in range(100, 105):
        stage["s0"].proposing.waiting.append((key, b"gathered"))
        stage.step("s0")
    last = stage.last_index("s0")
    stage.write("s0")
    stage.step("s0")
    assert stage.last_index("s0") == last + 1
    assert stage["s0"].disk.on_its_way[0].append[0][0].count(b"gathered") == 5


def _writes(stage: Stage, id_: str) -> list[RaftWrite]:
    """Let a slow disk do its writes one by one."""
    done = []
    while waiting := stage[id_].disk.on_its_way:
        assert len(waiting) == 1
        done.append(waiting[0])
        stage.write(id_)
        stage.step(id_)
    return done


def test_only_so_many_answers_wait_for_a_stuck_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader asks again at each heartbeat, for as long as the disk hangs."""
    monkeypatch.setattr(state, "PROMISES_MAX", 10)
    stage = led()
    stick(stage, "s1")
    stage.pass_time(10.0)
    stage.catch_up_disk("s1")
    assert len(stage.letters(AppendReply, source="s1")) == 10

    stage.pass_time(1.0)
    assert stage.state("s0").engine.match_index["s1"] == stage.last_index("s0")


def test_the_time_for_a_long_entry_is_not_held_against_the_disk() -> None:
    """The write may have ended long ago, but the leader hears of that only after the entry."""
    stage = Stage()
    stage.elect("s0")
    stage.slow_disks.add("s0")
    stage.propose("s0")
    stage.settle()
    stage.tick("s0")
    core = stage["s0"].core
    stage.now += 5.0
    core.took(stage.now, core.applied_index, 5.0)
    stage.tick("s0")
    assert stage["s0"].leads
    assert not core.stuck_disk.is_stuck

    stage.settle()
    stage.pass_time(3.0)
    assert not stage["s0"].leads
