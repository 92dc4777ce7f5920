"""In a quiet cluster a deadline keeps counting down over changes of leader, and never runs ahead of the true time."""

from __future__ import annotations

import pytest

from actors.raft.store.log_clock import STAMP_S
from storage.state_machine import Timed
from tests.unit.actors.raft.core_harness import Stage, Values

STEP_S = 0.05


class Expiring(Values, Timed):
    """A state with a lease of an hour."""

    @property
    def next_end_ms(self) -> int:
        """When it ends."""
        return 3_600_000


def quiet_cluster(voters: int = 3) -> Stage:
    """Led by s0."""
    stage = Stage(voters)
    for id_, server in stage.servers.items():
        server.make_machine = Expiring
        stage.restart(id_)
    stage.elect("s0")
    return stage


def leader(stage: Stage) -> str:
    """Wait for a leader that the others can reach."""
    for _ in range(200):
        for id_, server in stage.servers.items():
            if server.leads and id_ not in stage.cut_off:
                return id_
        stage.pass_time(STEP_S)
    raise AssertionError("nobody leads")


def log_s(stage: Stage) -> float:
    """The time that the leader would give an entry now."""
    return stage[leader(stage)].log_clock._now_ms(stage.now) / 1000


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("led_s", [0.9, 7.8])
@pytest.mark.parametrize("how", ["transfer", "kill", "restart"])
def test_a_change_of_leader_loses_only_the_time_after_the_last_heartbeat(how: str, led_s: float) -> None:
    """Also when leaders change more often than they write the time down."""
    stage = quiet_cluster()
    for _ in range(4):
        old, before_s, began = leader(stage), log_s(stage), stage.now
        stage.pass_time(led_s)
        if how == "transfer":
            assert not stage[old].core.transfer(stage.now, "s1" if old == "s0" else "s0")
            stage.step(old)
            stage.settle()
        else:
            stage.restart(old)
            stage.cut_off = {old} if how == "kill" else set()

        counted_s = log_s(stage) - before_s

        lost_s = STAMP_S if leader(stage) == old else stage.timing.heartbeat_s
        assert led_s - lost_s - 2 * STEP_S <= counted_s <= min(stage.now - began, led_s + STEP_S) + 0.001
        stage.cut_off.clear()
        stage.pass_time(STAMP_S if how == "kill" else 0)


@pytest.mark.parametrize("voters", [1, 3])
def test_a_restart_of_all_servers_keeps_the_time_but_for_a_second(voters: int) -> None:
    """The minute in which they are down does not count."""
    stage = quiet_cluster(voters)
    stage.pass_time(7.5)
    before_s = log_s(stage)
    stage.now += 60
    for id_ in stage.servers:
        stage.restart(id_)

    assert before_s - STAMP_S <= log_s(stage) <= before_s


def test_a_follower_that_stood_still_does_not_count_that_time() -> None:
    """It reads a heartbeat of a leader that died a minute ago."""
    stage = quiet_cluster()
    stage.beat("s0")
    before_s = log_s(stage)
    stage.restart("s0")
    stage.now += 60
    stage.settle()
    stage.cut_off.add("s0")

    assert log_s(stage) <= before_s
