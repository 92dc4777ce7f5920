"""A server that gets or loads a snapshot: the log waits for it, and the lead goes to others."""

from actors.raft.core.messages import SnapshotChunk
from tests.unit.actors.raft.core_harness import Stage, first_chunks, lagging_stage


def loading_stage() -> Stage:
    """s0 leads. s2 has started again with the whole log, and loads its snapshot until the test ends that."""
    stage = Stage()
    stage.elect("s0")
    stage.propose("s0", 5)
    stage.pass_time(1)
    stage["s2"].snapshot(stage.now, tail=0)
    stage.step("s2")
    stage["s2"].restore = lambda _snapshot: None
    stage.restart("s2")
    stage.pass_time(1)
    assert stage["s2"].is_restoring
    return stage


def test_the_lead_is_handed_to_the_server_that_has_loaded() -> None:
    """Among equals it would be s2."""
    stage = loading_stage()
    assert stage["s0"].core.transfer(stage.now, "s2") == "name-s2 cannot lead until it has loaded its store"
    assert stage["s0"].core.transfer(stage.now, "") == ""
    stage.pass_time(1)
    assert stage["s1"].leads

    stage["s2"].finish_restore(stage.state("s2").snapshot)
    stage.step("s2")
    stage.tick("s2")
    stage.settle()
    assert stage["s1"].core.transfer(stage.now, "s2") == "", "the leader knows before its next heartbeat"


def test_a_stopping_leader_may_choose_it_and_does_not_get_the_lead_back() -> None:
    """Else it could not leave."""
    stage = loading_stage()
    assert stage["s0"].core.transfer(stage.now, "s2", is_stopping=True) == ""
    stage.pass_time(3)
    assert stage["s2"].leads


def test_it_votes_and_lets_the_other_stand() -> None:
    """Though its own timer ends first."""
    stage = loading_stage()
    stage.cut_off.add("s0")
    stage.call_election("s2")
    stage.pass_time(5)
    assert stage["s1"].leads
    assert stage["s2"].core.election.campaigns == 0


def test_with_the_longest_log_it_leads_until_another_has_that() -> None:
    """No other server could be elected."""
    stage = loading_stage()
    stage.cut_off = {"s1"}
    stage.propose("s0")
    stage.settle()
    stage.cut_off = {"s0"}
    stage.pass_time(10)
    assert stage["s1"].leads
    assert len(stage["s1"].values) == 6


def test_the_log_after_a_snapshot_on_its_way_is_kept_within_bounds() -> None:
    """The leader makes its next snapshot meanwhile, and the peer needs no second one."""
    stage = lagging_stage()
    assert stage["s0"].propose(stage.now, bytes(100_000))
    stage.cut_off.add("s2")
    stage.pass_time(0.1)
    stage["s0"].snapshot(stage.now, tail=0)
    stage.step("s0")
    stage.cut_off.clear()
    first_chunks(stage)
    sent = stage.letters(SnapshotChunk)[0].index
    stage.propose("s0", 10)
    while stage.deliver(lambda letter: letter.target != "s2"):
        pass
    assert stage["s0"].core.sender.keep_from(sent + 10, size=1_000, tail_entries=0) == sent + 10
    stage["s0"].snapshot(stage.now, tail=0)
    stage.pass_time(5)
    assert stage["s2"].values == stage["s0"].values
    assert stage.state("s2").snapshot.index == sent
