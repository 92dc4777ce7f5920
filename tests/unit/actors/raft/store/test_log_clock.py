"""The replicated clock: it never goes back when another server leads, and compares no two clocks."""

from __future__ import annotations

import pytest

from actors.raft.apply.applier import Applier
from actors.raft.core.entries import time_of
from actors.raft.store.log_clock import STALLED_S, LogClock
from storage.kv.store import KeyValueStore
from tests.unit.actors.raft.core_harness import Stage


def clock_of(stage: Stage, id_: str) -> LogClock:
    """A clock beside a server, with a state machine that keeps leases."""
    return LogClock(stage[id_].core, Applier(KeyValueStore()))


def append(stage: Stage, id_: str, clock: LogClock) -> int | None:
    """The leader appends an entry with its time; everybody gets it."""
    data = clock.entry(stage.now, [])
    stage[id_].core.propose(stage.now, data)
    stage.step(id_)
    stage.settle()
    return time_of(data)


def test_time_passes_while_a_server_leads() -> None:
    """By its own monotonic clock, from where the log was."""
    stage = Stage()
    stage.elect("s0")
    clock = clock_of(stage, "s0")
    assert append(stage, "s0", clock) == 0
    stage.now += 2.5
    assert append(stage, "s0", clock) == 2_500


def test_a_stalled_commit_does_not_count_even_before_the_first_lease() -> None:
    """The entry may be a grant, or a reservation. The quiet time after its commit counts."""
    stage = Stage()
    stage.elect("s0")
    clock = clock_of(stage, "s0")
    stage["s0"].core.propose(stage.now, clock.entry(stage.now, []))
    stage.now += 60.0
    stage.step("s0")
    stage.settle()
    stage.now += 2.0
    assert append(stage, "s0", clock) == pytest.approx(1000 * (STALLED_S + 2.0), abs=1)


def test_a_new_leader_goes_on_from_the_log() -> None:
    """Not from its own clock: the time in which nobody led does not count, and none is lost or taken back."""
    stage = Stage()
    stage.elect("s0")
    clock = clock_of(stage, "s0")
    append(stage, "s0", clock)
    stage.now += 7.0
    assert append(stage, "s0", clock) == 7_000
    stage.now += 60.0
    stage.elect("s1")
    successor = clock_of(stage, "s1")
    assert append(stage, "s1", successor) == 7_000
    stage.now += 1.0
    assert append(stage, "s1", successor) == 8_000


def test_the_time_is_not_known_before_the_snapshot_is_restored() -> None:
    """A server may lead by then, and its log may have nothing that says how late it was (simulator, seed 1956)."""
    stage = Stage()
    stage.elect("s0")
    append(stage, "s0", clock_of(stage, "s0"))
    stage["s0"].snapshot(stage.now, 0)
    stage.step("s0")
    stage.settle()
    assert stage["s0"].core.state.journal.anchor_index > 1

    applier = Applier(KeyValueStore())
    clock = LogClock(stage["s0"].core, applier)
    assert not clock.is_known
    applier.replace(KeyValueStore(), stage["s0"].core.state.journal.anchor_index)
    assert clock.is_known
