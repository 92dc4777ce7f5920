"""Disks that stall, hang or are all slow, under clients' writes on a good network: when the lead moves."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import pytest
from attrs import evolve

from actors.config import RaftTiming
from tests.simulation.simulation import Simulation
from tests.simulation.weather import CALM, Weather

WEATHER = evolve(CALM, timing=RaftTiming(), disk_s=0.002, turn_s=0.002, think_s=0.1, attempt_s=1.0)


class CalmRun(Simulation):
    """A run without a storm."""

    HAS_EXTRAS = False

    def _draw_weather(self, rng: random.Random) -> Weather:
        return WEATHER

    def writes_within(self, seconds: float) -> int:
        before = self.counts["client: write"]
        self.clock.run_until(self.clock.now + seconds)
        return self.counts["client: write"] - before

    @property
    def leadership(self) -> tuple[str, int]:
        (leader,) = self.leaders()
        return leader.id, leader.server.term


@contextmanager
def serving() -> Iterator[CalmRun]:
    """Three servers with clients. In the end all is judged as after a storm."""
    run = CalmRun(1)
    run.network.heal()
    with run.virtual_world():
        for one in (*run.processes.values(), *run.clients):
            one.start()
        assert run.writes_within(3.0)
        yield run
        run._calm()
        run._check_history()


@pytest.mark.slow
def test_a_stall_keeps_the_leader_and_a_stuck_disk_does_not() -> None:
    """Writes go on under the successor while the disk still hangs."""
    with serving() as run:
        leader, term = run.leadership
        run.judge.disks[leader].stuck_until = run.clock.now + 1.0
        assert run.writes_within(4.0)
        assert run.leadership == (leader, term)

        run.judge.disks[leader].stuck_until = run.clock.now + 8.0
        run.writes_within(3.5)
        assert run.writes_within(4.0)
        assert run.leadership[0] != leader
        assert run.leadership[1] == term + 1


@pytest.mark.slow
def test_slow_disks_do_not_pass_the_lead_around() -> None:
    """Each sync takes 2 to 6 s, so the leader's is often seconds behind the others'."""
    with serving() as run:
        leader, term = run.leadership
        committed = run.servers[leader].commit
        with mock.patch.object(run, "sync_s", side_effect=lambda: run.rng.uniform(2.0, 6.0)):
            run.writes_within(60.0)
        assert run.leadership == (leader, term)
        assert run.servers[leader].commit > committed + 5
        run.writes_within(6.0)
