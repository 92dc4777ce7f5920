"""A follower commits what it and its leader have synced, and no read falls behind that."""

import pytest

from actors.raft.core.messages import Append, AppendReply, Heartbeat, Read, ReadIndexReply, Synced
from actors.raft.turn import answer_local
from tests.unit.actors.raft.core_harness import Letter, Stage
from transport.protocol import ATTESTED, decode_attestation


def with_callers(*ids, voters=3, standbys=0, spread_s=0.0):
    """s0 leads, every server has applied v1, and these have callers."""
    stage = Stage(voters, standbys, spread_s=spread_s)
    stage.elect("s0")
    stage.propose("s0")
    stage.settle()
    stage.pass_time(0.4)
    for id_ in ids:
        stage[id_].core.follower.want_commits(stage.now + 1000)
        stage.step(id_)
    stage.settle()
    return stage


def hold_acknowledgements(stage):
    while stage.deliver(lambda letter: not isinstance(letter.message, AppendReply)):
        pass


def ahead(**size):
    """s1 has applied v2. No other follower has got it, and the leader has no acknowledgement."""
    stage = with_callers("s1", **size)
    stage.propose("s0")
    stage.lose(lambda letter: letter.target != "s1")
    stage.deliver()
    assert (stage["s0"].values, stage["s1"].values) == ([b"v1"], [b"v1", b"v2"])
    return stage


@pytest.mark.parametrize(("voters", "ids"), [(2, ["s1"]), (3, ["s1"]), (3, ["s2"]), (3, ["s1", "s2"])])
def test_each_follower_with_callers_commits_a_lone_entry_on_arrival(voters, ids):
    stage = with_callers(*ids, voters=voters, spread_s=0.01)
    for value in b"v2", b"v3":
        stage.propose("s0")
        stage.deliver()
        assert [id_ for id_, one in stage.servers.items() if value in one.values] == ids
        stage.settle()


def test_an_announcement_takes_the_place_of_the_news_of_the_commit():
    stage = ahead()
    stage.deliver()
    assert not stage["s0"].proposals
    assert not stage.mail


@pytest.mark.parametrize(("voters", "standbys", "ids"), [(3, 0, []), (4, 0, ["s1"]), (5, 0, ["s1"]), (3, 1, ["s3"])])
def test_nothing_is_announced_without_callers_or_a_majority(voters, standbys, ids):
    stage = with_callers(*ids, voters=voters, standbys=standbys)
    stage.propose("s0")
    assert not stage.letters(Synced)


def test_a_new_leader_announces_nothing_before_its_first_commit():
    stage = with_callers("s1")
    stage.cut_off = {"s0"}
    stage.call_election("s2")
    for _ in range(3):
        hold_acknowledgements(stage)
        stage.beat("s2")
    assert "s1" in stage["s2"].core.leader.told_commits
    assert stage.commit("s1") < stage.last_index("s1")


@pytest.mark.parametrize("slow", ["s0", "s1"])
def test_a_follower_waits_for_both_disks(slow):
    stage = with_callers("s1")
    stage.slow_disks.add(slow)
    stage.propose("s0")
    hold_acknowledgements(stage)
    assert stage["s1"].values == [b"v1"]
    stage.catch_up_disk(slow)
    hold_acknowledgements(stage)
    assert stage["s1"].values == [b"v1", b"v2"]


def test_an_announcement_that_overtakes_its_entry_is_kept_for_it():
    stage = with_callers("s1")
    stage.propose("s0")
    stage.deliver(lambda letter: isinstance(letter.message, Synced))
    stage.deliver()
    assert stage["s1"].values == [b"v1", b"v2"]


def stored():
    """The followers have synced v2, and nothing is announced."""
    stage = with_callers()
    stage.propose("s0")
    stage.deliver()
    stage.lose()
    return stage, stage.term("s0"), stage.last_index("s0")


def test_a_restarted_follower_commits_nothing_that_it_has_not_compared():
    stage, term, index = stored()
    stage.restart("s1")
    stage.hand(Letter("s0", "s1", Synced(term, index)))
    assert stage.commit("s1") < index


def test_a_follower_that_its_leader_contradicts_commits_nothing():
    stage, term, index = stored()
    stage.state("s1").divergence.begin("s0", "it contradicts")
    stage.hand(Letter("s0", "s1", Synced(term, index)))
    assert stage.commit("s1") < index


def test_an_announcement_of_an_earlier_term_commits_nothing():
    stage, term, index = stored()
    stage.hand(Letter("s2", "s1", Synced(term - 1, index)))
    assert stage.commit("s1") < index


def test_an_entry_of_an_earlier_term_is_not_committed_by_counting():
    stage, term, index = stored()
    stage.hand(Letter("s2", "s1", Append(term + 1, 1, index, term, 0, [])))
    stage.hand(Letter("s2", "s1", Synced(term + 1, index + 1)))
    assert stage.commit("s1") < index


@pytest.mark.parametrize("reader", ["s0", "s1", "s2", "s3"])
def test_a_read_anywhere_waits_for_what_a_follower_has_committed(reader):
    stage = with_callers("s1", standbys=1)
    stage.propose("s0")
    hold_acknowledgements(stage)
    stage.read(reader)
    hold_acknowledgements(stage)
    assert not stage[reader].reads_answered
    stage.settle()
    assert (stage[reader].reads_answered, stage[reader].values) == (1, [b"v1", b"v2"])


def test_a_follower_that_has_forgotten_its_commit_gets_no_older_index():
    stage = ahead()
    stage.lose()
    stage.restart("s1")
    stage.hand(Letter("s0", "s1", Heartbeat(stage.term("s0"), 0, stage.commit("s0"))))
    stage.read("s1")
    stage.deliver()
    assert not stage.letters(ReadIndexReply)
    stage.pass_time(0.3)
    assert (stage["s1"].reads_answered, stage["s1"].values) == (1, [b"v1", b"v2"])


def test_a_followers_read_does_not_wait_for_an_entry_that_it_had_not_synced():
    stage = with_callers("s1")
    stage.propose("s0")
    stage.read("s1")
    hold_acknowledgements(stage)
    assert stage["s1"].reads_answered == 1


@pytest.mark.parametrize(("steps_down", "expected"), [(False, b"v2"), (True, b"")])
def test_an_attested_read_waits_for_what_a_follower_has_committed(steps_down, expected):
    stage = ahead()
    leader = stage["s0"]
    answer_local(Read([(7, b"", ATTESTED)]), leader.core, leader.applier)
    if steps_down:
        leader.core.abdicate(stage.now)
    leader.core.receive(stage.now, "s1", *stage.letters(AppendReply))
    leader.turn(stage.now, 10)
    (answer,) = [answer for key, _, answer in leader.take_answers() if key == 7]
    attestation, value = decode_attestation(answer)
    assert (value, bool(attestation.voters)) == (expected, not steps_down)


@pytest.mark.parametrize(("kind", "target"), [("remove", "s1"), ("demote", "s1"), ("promote", "s3")])
def test_an_announcement_binds_reads_after_the_configuration_has_changed(kind, target):
    stage = ahead(standbys=1)
    assert stage.change("s0", kind, target) == ""
    assert not stage.letters(Synced)
    stage.read("s0")
    hold_acknowledgements(stage)
    assert not stage["s0"].reads_answered
    stage.pass_time(0.4)
    assert stage["s0"].reads_answered == 1


def test_a_seal_covers_what_a_follower_has_committed_and_fails_held_reads():
    stage = ahead()
    stage.read("s2")
    hold_acknowledgements(stage)
    assert stage["s0"].core.seal(stage.now, stage.term("s0"), "closed")
    stage.pass_time(0.3)
    assert (stage["s0"].values, stage["s2"].reads_failed) == ([b"v1", b"v2"], 1)


@pytest.mark.parametrize(("lost", "survivor"), [("s0", "s1"), ("s1", "s0")])
def test_a_followers_commit_outlasts_a_power_cut_and_the_loss_of_either_disk(lost, survivor):
    stage = ahead()
    stage.lose()
    stage.cut_off = {lost}
    for id_ in stage.servers:
        stage.restart(id_)
    stage.call_election("s2")
    stage.settle()
    assert not stage["s2"].leads
    stage.elect(survivor)
    assert stage["s2"].values == [b"v1", b"v2"]


def test_the_first_read_after_a_transfer_has_a_followers_commit():
    stage = ahead()
    stage.cut_off = {"s1"}
    assert stage["s0"].core.transfer(stage.now, "s2") == ""
    stage.beat("s0")
    while not stage["s2"].leads:
        assert stage.deliver()
    stage.read("s2")
    stage.settle()
    assert (stage["s2"].reads_answered, stage["s2"].values) == (1, [b"v1", b"v2"])


@pytest.mark.parametrize("id_", ["s0", "s2"])
def test_a_copy_ages_while_it_lacks_a_followers_commit(id_):
    stage = ahead()
    committed_at = stage.now
    for _ in range(5):
        stage.beat("s0")
        hold_acknowledgements(stage)
    assert stage[id_].core.leader.fresh_at() <= committed_at
    stage.pass_time(0.4)
    assert stage[id_].core.leader.fresh_at() > committed_at


def test_nothing_is_announced_to_a_follower_that_has_fallen_silent():
    stage = with_callers("s1")
    stage.cut_off = {"s1"}
    stage.pass_time(stage.timing.election_max_s + 0.3)
    stage.propose("s0")
    assert not stage.letters(Synced)
