"""Entries that take seconds to apply cause no election, and a leader that really fails is replaced as soon as ever."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from unittest import mock

import pytest
from attrs import evolve

from actors.config import RaftTiming
from actors.raft.core.long_entries import LARGE_BYTES, SLOWER
from actors.raft.core.messages import Propose
from storage.disk.log_table import Entry
from storage.envelope import RAW
from storage.kv.messages.protocol import put
from tests.simulation.process import Process
from tests.simulation.simulation import Simulation
from tests.simulation.weather import CALM, Weather

TIMING = RaftTiming()
WEATHER = evolve(CALM, timing=TIMING, disk_s=0.002, turn_s=0.002, clients=1, think_s=0.1, attempt_s=1.0)
USUAL_FAILOVER_S = TIMING.election_max_s + 2 * TIMING.heartbeat_s
SEEDS = range(3)


class BusyRun(Simulation):
    """Three servers on a good network, which take a set time for each large entry."""

    HAS_EXTRAS = False

    def _draw_weather(self, rng: random.Random) -> Weather:
        return WEATHER

    def run_for(self, seconds: float) -> None:
        self.clock.run_until(self.clock.now + seconds)

    @property
    def leader(self) -> Process:
        (leader,) = self.leaders()
        return leader

    @property
    def terms(self) -> set[int]:
        return {server.term for server in self.servers.values()}

    def write_large(self, takes_s: Sequence[float], count: int = 1) -> None:
        """Propose large entries. takes_s: how long each takes on the leader, and on the two followers."""
        leader = self.leader
        followers = [process for process in self.processes.values() if process is not leader]
        for process, seconds in zip([leader, *followers], takes_s, strict=True):
            process.server.apply_s = partial(_cost_if_large, seconds)
        for number in range(count):
            command = RAW + put(f"large/{number}", bytes(LARGE_BYTES))
            propose = partial(leader.from_gateway, Propose([((1 << 40) + number, command)]))
            leader.later(0.001 * number, propose)

    def until_replaced_s(self, leader: Process) -> float:
        """How long it takes from now until another server leads."""
        began = self.clock.now
        while not any(process.leads for process in self.processes.values() if process is not leader):
            assert self.clock.now < began + 30, "nobody takes over"
            self.run_for(0.01)
        return self.clock.now - began


def _cost_if_large(seconds: float, entry: Entry) -> float:
    return seconds if len(entry[0]) >= LARGE_BYTES else 0.0


@contextmanager
def serving(seed: int, *, has_callers: bool = False) -> Iterator[BusyRun]:
    """A cluster under a client's calls. has_callers: whether the followers commit by themselves."""
    run = BusyRun(seed)
    run.network.heal()
    run.network.bytes_per_s = float("inf")
    with run.virtual_world():
        for process in run.processes.values():
            process.has_callers = has_callers
            process.start()
        run.clients[0].start()
        run.run_for(3.0)
        yield run


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("has_callers", [False, True], ids=["told", "followers commit"])
@pytest.mark.parametrize("takes_s", [(3, 3, 3), (3, 1, 1), (1, 3, 3), (2, 1, 3)], ids=str)
@pytest.mark.parametrize("count", [1, 6])
@pytest.mark.parametrize("seed", SEEDS)
def test_long_entries_cause_no_election(seed: int, count: int, takes_s: Sequence[float], has_callers: bool) -> None:
    """With several entries in a row, the slowest server falls further behind with each entry."""
    with serving(seed, has_callers=has_callers) as run:
        leader, terms = run.leader, run.terms
        run.write_large(takes_s, count)
        run.run_for(count * max(takes_s) + 3.0)
        assert (run.leader, run.terms) == (leader, terms)
        assert not any(progress.lag.is_stalled for progress in leader.server.core.leader.progress.values())
        for server in run.servers.values():
            assert server.applier.store is not None
            assert server.applier.store.keyspace.stored_values.count(b"large/", b"large0") == count
        run._calm()
        run._check_history()


@pytest.mark.parametrize("seed", SEEDS)
def test_a_leader_that_freezes_after_a_long_entry_gets_no_extra_time(seed: int) -> None:
    """Its first heartbeat after the entry ends the allowance."""
    with serving(seed) as run:
        leader = run.leader
        run.write_large((3, 3, 3))
        run.run_for(3.3)
        leader.pause()
        assert run.until_replaced_s(leader) < USUAL_FAILOVER_S


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_leader_that_freezes_under_a_steady_load_gets_no_extra_time(seed: int) -> None:
    """The followers spend all their time on a backlog of entries, but none of these entries is long."""
    with serving(seed) as run:
        leader = run.leader
        for server in run.servers.values():
            server.apply_s = lambda _: 0.02
        for number in range(300):
            propose = Propose([((1 << 40) + number, RAW + put(f"small/{number}", b""))])
            leader.later(0.005 * number, partial(leader.from_gateway, propose))
        run.run_for(1.0)
        with mock.patch.object(leader, "resume"):
            leader.pause()
            assert run.until_replaced_s(leader) < USUAL_FAILOVER_S


@pytest.mark.parametrize("seed", SEEDS)
def test_a_leader_that_dies_in_a_long_entry_is_replaced_when_the_others_have_applied_it(seed: int) -> None:
    """A refused connection ends the allowance."""
    with serving(seed) as run:
        leader = run.leader
        run.write_large((3, 3, 3))
        run.run_for(1.0)
        run.crash(leader, 0, is_torn=False, refused_share=1.0)
        assert run.until_replaced_s(leader) < 2.0 + TIMING.election_min_s


@pytest.mark.parametrize("seed", SEEDS)
def test_a_leader_that_hangs_in_a_long_entry_is_replaced_after_the_allowance(seed: int) -> None:
    """The followers cannot tell it from a slow leader until then."""
    with serving(seed) as run:
        leader = run.leader
        run.write_large((1000, 1, 1))
        assert SLOWER < run.until_replaced_s(leader) < SLOWER + USUAL_FAILOVER_S


def test_a_leader_whose_followers_hang_in_a_long_entry_steps_down() -> None:
    """The allowance for followers ends too."""
    with serving(0) as run:
        leader = run.leader
        run.write_large((1, 1000, 1000))
        run.run_for(1 + SLOWER + USUAL_FAILOVER_S)
        assert not leader.leads
