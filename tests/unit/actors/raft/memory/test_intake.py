"""A follower that is short of memory: when it pauses, and what its leader does meanwhile."""

from actors.raft.core.messages import Append
from actors.raft.core.stalled_peers import CHUNK_S
from actors.raft.memory.flow_control import must_pause
from tests.unit.actors.raft.core_harness import Stage

ALLOWANCE = 10_000


def led() -> Stage:
    stage = Stage()
    stage.elect("s0")
    stage.pass_time(1)
    return stage


def write(stage: Stage, size: int) -> None:
    assert stage["s0"].propose(stage.now, b"%*d" % (size, stage.last_index("s0")))
    stage.step("s0")


def test_it_takes_an_allowance_beyond_its_snapshot() -> None:
    stage = led()
    index = stage["s2"].applied
    write(stage, ALLOWANCE // 2)
    stage.pass_time(1)
    assert not must_pause(stage.state("s2"), ALLOWANCE, index)
    write(stage, ALLOWANCE // 2)
    stage.pass_time(1)
    assert must_pause(stage.state("s2"), ALLOWANCE, index)
    assert not must_pause(stage.state("s2"), ALLOWANCE, None)
    assert not must_pause(stage.state("s0"), ALLOWANCE, index)


def test_it_pauses_for_committed_entries_only() -> None:
    """A new leader commits the others only by a further entry, so that pause would never end."""
    stage = led()
    write(stage, 2 * ALLOWANCE)
    stage.deliver(lambda letter: letter.target == "s2")
    assert stage.last_index("s2") > stage.commit("s2")
    assert not must_pause(stage.state("s2"), ALLOWANCE, None)
    stage["s2"].core.follower.hear_commit(stage.last_index("s2"))
    assert must_pause(stage.state("s2"), ALLOWANCE, None)
    stage["s2"].core.quarantine(stage.now, "it differs")
    assert not must_pause(stage.state("s2"), ALLOWANCE, None)


def test_a_pause_acknowledges_nothing_and_causes_no_copies() -> None:
    stage = led()
    stage.cut_off.add("s1")
    stage["s2"].core.follower.is_paused = True
    before = stage.commit("s0")
    stage.propose("s0", 3)
    stage.settle()
    stage.beat("s0")
    stage.deliver()
    stage.deliver()
    assert not [one for one in stage.letters(Append, target="s2") if one.entries]
    stage.pass_time(3)
    assert stage["s0"].leads
    assert stage.commit("s0") == stage.last_index("s2") == before

    stage["s2"].core.follower.is_paused = False
    stage.pass_time(1)
    assert len(stage["s2"].values) == 3


def test_it_takes_no_more_of_a_burst_than_it_has_room_for() -> None:
    stage = led()
    follower, before = stage["s2"].core.follower, stage.last_index("s2")
    follower.room_bytes = ALLOWANCE
    for _ in range(5):
        write(stage, ALLOWANCE * 2 // 3)
    stage.pass_time(1)
    assert stage.last_index("s2") == before + 2

    follower.room_bytes = 10 * ALLOWANCE
    stage.pass_time(1)
    assert stage.last_index("s2") == before + 5


def test_a_pause_counts_as_a_failure_only_if_it_lasts() -> None:
    stage = led()
    lag = stage["s0"].core.leader.progress["s2"].lag
    stage["s2"].core.follower.is_paused = True
    stage.propose("s0")
    stage.pass_time(CHUNK_S / 2)
    assert not lag.is_stalled
    stage.pass_time(CHUNK_S)
    assert lag.is_stalled
