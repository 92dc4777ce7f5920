"""The cluster's level: raised when every server knows the next one, kept by restarts and snapshots, closed to others.

Servers of a made-up next release know one level more than today's.
"""

from __future__ import annotations

import logging

import pytest

from actors.raft.core.messages import Append, AppendReply, Heartbeat, HeartbeatReply
from storage.levels import LEVEL
from tests.unit.actors.raft.core_harness import Letter, Stage

NEXT_LEVEL = LEVEL + 1


def upgrade(stage: Stage, *ids: str) -> None:
    """Start these servers again, with the next release."""
    for id_ in ids:
        stage[id_].known_level = NEXT_LEVEL
        stage.restart(id_)


def levels(stage: Stage) -> set[int]:
    """What the servers have in their configurations."""
    return {one.configuration.level for one in stage.servers.values()}


def raised(standbys: int = 0, strangers: int = 0) -> Stage:
    """Three servers or more at the next level, led by s0; strangers run today's release."""
    stage = Stage(voters=3, standbys=standbys, strangers=strangers)
    upgrade(stage, *(f"s{number}" for number in range(3 + standbys)))
    stage.elect("s0")
    stage.pass_time(1.0)
    assert stage["s0"].configuration.level == NEXT_LEVEL
    return stage


def test_the_level_waits_for_every_server(caplog: pytest.LogCaptureFixture) -> None:
    """A standby too; and the log says for whom it waits."""
    caplog.set_level(logging.INFO)
    stage = Stage(voters=3, standbys=1)
    upgrade(stage, "s0", "s1", "s2")
    stage.elect("s0")
    stage.pass_time(5.0)
    assert levels(stage) == {LEVEL}
    assert caplog.text.count(f"the cluster stays at level {LEVEL} until name-s3 has a newer release") == 1

    upgrade(stage, "s3")
    stage.pass_time(1.0)

    assert levels(stage) == {NEXT_LEVEL}
    assert f"the cluster is at level {NEXT_LEVEL} from now on" in caplog.text
    assert {one.disk.level for one in stage.servers.values()} == {NEXT_LEVEL}


@pytest.mark.parametrize("holder", ["s0", "s1", "s3"], ids=["leader", "follower", "standby"])
def test_one_server_with_a_limit_holds_the_level_until_the_limit_is_lifted(holder):
    stage = Stage(voters=3, standbys=1)
    upgrade(stage, *stage.servers)
    stage[holder].core.state.max_level = LEVEL
    stage.elect("s0")
    stage.pass_time(5.0)
    assert levels(stage) == {LEVEL}

    stage[holder].core.state.max_level = NEXT_LEVEL + 1
    stage.pass_time(1.0)
    assert levels(stage) == {NEXT_LEVEL}


def test_a_limit_below_the_clusters_level_keeps_no_server_out():
    stage = raised(strangers=1)
    upgrade(stage, "s3")
    for server in stage.servers.values():
        server.core.state.max_level = LEVEL
    assert stage.change("s0", "add_standby", "s3") == ""
    stage.propose("s0")
    stage.pass_time(2.0)

    assert stage["s3"].values == stage["s0"].values != []
    assert levels(stage) == {NEXT_LEVEL}


def test_an_old_leader_leaves_the_level_alone() -> None:
    """It cannot lead what it does not know."""
    stage = Stage(voters=3)
    upgrade(stage, "s1", "s2")
    stage.elect("s0")
    stage.pass_time(5.0)
    assert levels(stage) == {LEVEL}


def test_the_level_outlives_restarts_leaders_and_changes() -> None:
    """It stands in the log, and is said again by each configuration after it."""
    stage = raised(standbys=1)
    for id_ in stage.servers:
        stage.restart(id_)
    stage.elect("s1")
    stage.propose("s1")
    stage.pass_time(1.0)
    assert stage.change("s1", "promote", "s3") == ""
    stage.pass_time(1.0)

    assert levels(stage) == {NEXT_LEVEL}
    assert len({tuple(one.values) for one in stage.servers.values()}) == 1


def test_the_level_travels_in_a_snapshot() -> None:
    """A new server of the next release has it from there, on its disk too; the log that raised it is gone."""
    stage = raised(strangers=1)
    stage.propose("s0", 5)
    stage.settle()
    stage["s0"].snapshot(stage.now, 0)
    stage.step("s0")
    upgrade(stage, "s3")
    assert stage.change("s0", "add_standby", "s3") == ""
    stage.pass_time(2.0)

    assert stage["s3"].values == stage["s0"].values
    assert stage["s3"].configuration.level == stage["s3"].disk.level == NEXT_LEVEL


def test_a_server_that_does_not_know_the_level_takes_nothing(caplog: pytest.LogCaptureFixture) -> None:
    """Neither entries nor a snapshot, of which it would make something else; both sides say what to do."""
    stage = raised(strangers=1)
    assert stage.change("s0", "add_standby", "s3") == ""
    for _ in range(40):
        stage.propose("s0")
        stage["s0"].snapshot(stage.now, 0)
        stage.settle()
        stage.beat("s0")

    assert stage["s3"].values == []
    assert not stage["s3"].configuration.servers
    for said in (
        (
            f"leads a cluster at level {NEXT_LEVEL}, but this release only supports level {LEVEL}. "
            "This server cannot accept log entries"
        ),
        f"name-s3 cannot accept log entries, because its release only supports level {LEVEL} and the cluster is at",
    ):
        assert caplog.text.count(said) == 1

    upgrade(stage, "s3")
    stage.pass_time(5.0)
    assert stage["s3"].values == stage["s0"].values != []


def test_a_leader_whose_term_is_over_is_told_so_whatever_its_level() -> None:
    """Also by a server that would take nothing of its log."""
    stage = raised(strangers=1)
    old_term = stage.term("s0")
    assert stage.change("s0", "add_standby", "s3") == ""
    stage.pass_time(1.0)
    stage.cut_off.add("s0")
    stage.elect("s1")
    stage.cut_off.clear()

    stage.hand(Letter("s0", "s3", Append(old_term, 1, 0, 0, 0, [], level=NEXT_LEVEL)))

    assert [reply.term for reply in stage.letters(AppendReply, "s3", "s0")] == [stage.term("s1")]


def test_a_server_that_goes_back_as_the_level_is_raised_takes_nothing() -> None:
    """The leader still takes it for one of the next release; what it sends says for whom it is."""
    stage = Stage(voters=3)
    upgrade(stage, "s0", "s1")
    stage.elect("s0")
    upgrade(stage, "s2")
    while stage["s0"].configuration.level == LEVEL:
        stage.beat("s0")
        stage.deliver(lambda letter: isinstance(letter.message, HeartbeatReply) or letter.source != "s0")
        stage.deliver(lambda letter: isinstance(letter.message, Heartbeat))
    stage["s2"].known_level = LEVEL
    stage.restart("s2")
    stage.propose("s0")
    stage.pass_time(1.0)

    assert len(stage["s1"].values) == 1
    assert stage["s2"].values == []


def test_a_raise_that_nobody_else_got_is_taken_back() -> None:
    """Its leader is cut off with it: then its file is one for today's release again."""
    stage = Stage(voters=3)
    upgrade(stage, "s0", "s1", "s2")
    stage.elect("s0")
    while stage["s0"].configuration.level == LEVEL:
        stage.beat("s0")
        stage.lose(lambda letter: isinstance(letter.message, Append))
        stage.deliver()
    assert stage["s0"].disk.level == NEXT_LEVEL
    stage.cut_off.add("s0")
    stage.mail.clear()
    for id_ in ("s1", "s2"):
        stage[id_].known_level = LEVEL
        stage.restart(id_)
    stage.elect("s1")
    stage.cut_off.clear()
    stage.pass_time(1.0)

    assert levels(stage) == {LEVEL}
    assert stage["s0"].disk.level == LEVEL
